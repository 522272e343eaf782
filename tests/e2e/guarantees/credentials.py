"""The credentials from a trusted issuer, which replace the API key of a path."""

from __future__ import annotations

from support.cluster import DevNode
from support.issuer import Browser, MockIssuer, set_issuer

from e2e.guarantees.call_paths import CallPath


class Jwt(CallPath):
    attributes = ("team", "user")

    def new_key(self) -> str:
        return self.services.issuer.pod_token(sub=self.name)

    def revoke_key(self) -> None:
        delete_issuer(self, "workloads")


class PersonalKey(CallPath):
    attributes = ("team", "user")

    def new_key(self) -> str:
        """Signs in, and issues a key with the new login."""
        issuer = self.services.issuer
        issuer.add_user(self.name, sub=self.name)
        started = self.node.request("/v1/login", {}).body
        login, code = started["token"], started["code"]
        Browser(str(self.node.ca), self.name).answer(started["url"], code)
        profile = self.post(f"/v1/login/poll?code={code}", {}, key=login)
        assert profile.get("user") == self.name, profile
        issued = self.post("/v1/admin/credentials/issue", {"ttl_seconds": 3600}, key=login)
        return str(issued["key"])


def combine(credential: type[CallPath], path: type[CallPath]) -> type[CallPath]:
    return type(credential.__name__ + path.__name__, (credential, path), {})


def trust_issuer(node: DevNode, issuer: MockIssuer, name: str) -> None:
    """Sets the issuer `workloads` or `people`. The subject is the agent, the team and the user."""
    settings = issuer.login_settings if name == "people" else issuer.workload_settings
    text = settings(agent="{sub}", team="{sub}", user="{sub}", roles=None)
    set_issuer(node.directory, node.endpoints, name, text)


def delete_issuer(path: CallPath, name: str) -> None:
    """Deletes an issuer until the end of the test."""
    path.node.cli("access", "issuer", "delete", name)
    path.cleanup.callback(trust_issuer, path.node, path.services.issuer, name)
