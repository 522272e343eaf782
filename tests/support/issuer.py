"""A mock OpenID Connect provider, and a cluster that can reach it.

Example:
    with MockIssuer() as issuer, IssuerCluster(issuer) as cluster:
        cluster.set_issuer("kubernetes", issuer.workload_settings())
        cluster.call(issuer.pod_token("payments"))
        cluster.set_issuer("company", issuer.login_settings())
        issuer.add_user("ada", groups=["operators"])
        login_token = cluster.sign_in("ada")["token"]

There are no forms. Opening an authorization link signs in `issuer.current_user`.
"""

from __future__ import annotations

import base64
import hashlib
import html
import json
import re
import secrets
import shutil
import ssl
import subprocess
import tempfile
import threading
import time
from collections import Counter
from contextlib import closing
from http.client import HTTPConnection, HTTPSConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlencode, urljoin, urlsplit

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa

from support.cluster import LONG_DEADLINE, ClusterAdmin, HttpResponse
from support.local_cluster import LocalCluster
from support.paths import BINARY

AUDIENCE, CLIENT_ID = "haltgate", "haltgate-login"
ROLES = {
    "approvers": "approver",
    "operators": "operator",
    "auditors": "auditor",
    "admins": "admin",
    "platform": "cluster/admin",
}
"""The role that `login_settings` gives to each group."""


def base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def pkce_challenge(verifier: str) -> str:
    return base64url(hashlib.sha256(verifier.encode()).digest())


def to_toml(value: Any) -> str:
    if isinstance(value, dict):
        return "{" + ", ".join(f'"{key}" = {to_toml(item)}' for key, item in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(to_toml, value)) + "]"
    return json.dumps(value)


class MockIssuer(ThreadingHTTPServer):
    """An issuer on a loopback port. Each code and each refresh token works once."""

    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.node_settings = f'[[issuer_connections]]\nurl = "{self.url}"\n'
        self.users: dict[str, dict[str, Any]] = {}
        self.current_user = ""
        self.is_down = False
        self.refresh_returns_id_token = True
        self.sends_refresh_tokens = True
        self.refresh_tokens: list[str] = []
        """All refresh tokens that the issuer has sent."""
        self.scopes_supported: list[str] | None = None
        self.grant_changes: dict[str, str] = {}
        """The fields of authorization requests that an attacker replaces."""
        self.requests: Counter[str] = Counter()
        """The number of requests for each path, such as `/keys`."""
        self._grants: dict[str, dict[str, str]] = {}
        self.rotate_key()
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def workload_settings(self, **changes: Any) -> str:
        """Returns an issuer file that trusts the pods in `payments` and `search`."""
        settings = {
            "audience": AUDIENCE,
            "require": {"kubernetes.io.namespace": ["payments", "search"]},
            "agent": "{kubernetes.io.namespace}.{kubernetes.io.serviceaccount.name}",
            "team": "{kubernetes.io.namespace}",
        }
        return self._file(settings | changes)

    def login_settings(self, **changes: Any) -> str:
        """Returns a login issuer's file. A change with the value `None` removes its key."""
        settings = {
            "client_id": CLIENT_ID,
            "allow_everyone": True,
            "user": "{preferred_username}",
            "team": "{team}",
            "roles": [{"claim": "groups", "value": name, "role": ROLES[name]} for name in ROLES],
        }
        return self._file(settings | changes)

    def _file(self, settings: dict[str, Any]) -> str:
        items = {"url": self.url, "organization": "acme", **settings}.items()
        return "".join(f"{key} = {to_toml(value)}\n" for key, value in items if value is not None)

    def rotate_key(self) -> None:
        """Withdraws the signing key and publishes a new one."""
        self.key_id, self._key = secrets.token_hex(8), rsa.generate_private_key(65537, 2048)

    def token(self, ttl: int = 3600, header: dict[str, Any] | None = None, **claims: Any) -> str:
        """Returns a new JWT that expires in `ttl` seconds. Claims that are `None` are omitted."""
        now = int(time.time())
        standard = {"iss": self.url, "aud": [AUDIENCE], "sub": "job", "iat": now, "exp": now + ttl}
        claims = {**standard, "jti": secrets.token_hex(8), **claims}
        parts = [
            {"alg": "RS256", "kid": self.key_id, **(header or {})},
            {name: value for name, value in claims.items() if value is not None},
        ]
        message = ".".join(base64url(json.dumps(part).encode()) for part in parts)
        signature = self._key.sign(message.encode(), padding.PKCS1v15(), hashes.SHA256())
        return f"{message}.{base64url(signature)}"

    def pod_token(self, namespace: str = "payments", account: str = "bot", **options: Any) -> str:
        """Returns the token of a Kubernetes ServiceAccount. The options are those of `token`."""
        claims: dict[str, Any] = {
            "sub": f"system:serviceaccount:{namespace}:{account}",
            "kubernetes.io": {"namespace": namespace, "serviceaccount": {"name": account}},
        }
        return self.token(**claims | options)

    def add_user(self, name: str, **claims: Any) -> None:
        """Adds or replaces a user, and selects that user."""
        standard = {"sub": f"id-{name}", "preferred_username": name, "team": "dev", "groups": []}
        self.users[name], self.current_user = standard | claims, name

    def remove_user(self, name: str) -> None:
        del self.users[name]

    def grant(self, **fields: str) -> str:
        """Returns a new code or token for `fields`."""
        secret = secrets.token_hex(16)
        self._grants[secret] = fields
        return secret

    def respond(self, path: str, fields: dict[str, str], bearer: str) -> tuple[int, Any]:
        """Returns the status, and either the body or the target of a redirect."""
        self.requests[path] += 1
        if self.is_down:
            return 503, {}
        if path == "/.well-known/openid-configuration":
            names = ["authorization", "token", "userinfo"]
            endpoints = {f"{name}_endpoint": f"{self.url}/{name}" for name in names}
            scopes = {"scopes_supported": self.scopes_supported} if self.scopes_supported else {}
            return 200, {"issuer": self.url, "jwks_uri": f"{self.url}/keys", **endpoints, **scopes}
        if path == "/keys":
            modulus = base64url(self._key.public_key().public_numbers().n.to_bytes(256, "big"))
            return 200, {"keys": [{"kty": "RSA", "kid": self.key_id, "n": modulus, "e": "AQAB"}]}
        if path == "/authorization":
            result = {"error": "access_denied", "error_description": "No such user"}
            if self.scopes_supported and set(fields["scope"].split()) - set(self.scopes_supported):
                result = {"error": "invalid_scope"}
            elif (user := fields.pop("login_hint", self.current_user)) in self.users:
                result = {"code": self.grant(user=user, **fields | self.grant_changes)}
            return 303, f"{fields['redirect_uri']}?{urlencode(result | {'state': fields['state']})}"
        if path == "/userinfo":
            return 200, self.users[self._grants[bearer]["user"]]
        return self._exchange(fields) if path == "/token" else (404, {})

    def _exchange(self, form: dict[str, str]) -> tuple[int, Any]:
        grant = self._grants.pop(form.get("code") or form["refresh_token"], {})
        is_valid = "code" not in form or (
            grant.get("code_challenge") == pkce_challenge(form["code_verifier"])
            and grant["redirect_uri"] == form["redirect_uri"]
        )
        user = grant.get("user", "")
        if not is_valid or user not in self.users:
            return 400, {"error": "invalid_grant"}
        tokens = {"access_token": self.grant(user=user)}
        if self.sends_refresh_tokens:
            tokens["refresh_token"] = self.grant(user=user)
            self.refresh_tokens.append(tokens["refresh_token"])
        if self.refresh_returns_id_token or "refresh_token" not in form:
            tokens["id_token"] = self.token(
                aud=CLIENT_ID, nonce=grant.get("nonce"), **self.users[user]
            )
        return 200, tokens


class _Handler(BaseHTTPRequestHandler):
    server: MockIssuer

    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        form = self.rfile.read(int(self.headers.get("content-length", 0))).decode()
        bearer = self.headers.get("authorization", "").removeprefix("Bearer ")
        status, result = self.server.respond(path, dict(parse_qsl(form or query)), bearer)
        body = json.dumps(result).encode()
        self.send_response(status)
        if status == 303:
            self.send_header("location", result)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self) -> None:
        self.do_GET()

    def log_message(self, *_: Any, **__: Any) -> None:
        pass


class IssuerCluster(ClusterAdmin):
    """A cluster that can reach `issuer`, with a budget of $5 for `acme` and the client `admin2`."""

    def __init__(self, issuer: MockIssuer, nodes: int = 1, settings: str = "") -> None:
        self.binary, self.directory = BINARY, Path(tempfile.mkdtemp(prefix="haltgate-"))
        self.issuer, self.log = issuer, self.directory / "nodes.log"
        self.local = LocalCluster(self.directory, issuer.node_settings + settings, nodes)
        self.endpoints, self.info = self.local.endpoints, self.local.nodes[1]
        self.https = [node["https"] for node in self.local.nodes.values()]
        self.url, self.ca = f"https://{self.https[0]}", str(self.directory / "ca.crt")
        self.tls = ssl.create_default_context(cafile=self.ca)
        for node in self.local.nodes:
            self.local.start(node, LONG_DEADLINE, log=self.log)
        self.local.initialize()
        self.set_budget("org/acme", "5.00")
        self.api_key = self.cli("access", "api-key", "issue", "org/acme/agent/bot-1")["key"]
        add_second_admin(self.directory)

    def __enter__(self) -> IssuerCluster:  # noqa: PYI034 (`Self` needs Python 3.11)
        return self

    def __exit__(self, *_: object) -> None:
        self.local.kill_all()
        shutil.rmtree(self.directory)

    def set_issuer(self, name: str, settings: str) -> None:
        set_issuer(self.directory, self.endpoints, name, settings)

    def make_refresh_due(self, **changes: Any) -> None:
        """Makes all logins need a refresh, by removing a role from the issuer `company`.

        `changes` are those of its current settings. Personal keys are not affected.
        """
        settings = self.issuer.login_settings(**changes)
        extra = to_toml({"claim": "groups", "value": "extra", "role": "cluster/auditor"})
        self.set_issuer("company", settings.replace("roles = [", f"roles = [{extra}, "))
        self.set_issuer("company", settings)

    def request(
        self, path: str, body: Any = None, token: str = "", node: int = 0, **extra: str
    ) -> HttpResponse:
        """Sends a request to the node with this index. It is a POST request if it has a body."""
        headers = {"idempotency-key": secrets.token_hex(16), "content-type": "application/json"}
        headers |= {name.replace("_", "-"): value for name, value in extra.items()}
        if token:
            headers["authorization"] = f"Bearer {token}"
        method = "GET" if body is None else "POST"
        payload = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        with closing(HTTPSConnection(self.https[node], context=self.tls, timeout=60)) as connection:
            connection.request(method, path, payload, headers)
            response = connection.getresponse()
            data = response.read()
        is_json = "json" in response.headers.get("content-type", "")
        return HttpResponse(
            response.status, response.headers, json.loads(data) if is_json else data
        )

    def call(self, token: str, node: int = 0, **fields: Any) -> HttpResponse:
        """Requests the verdict for a tool call."""
        call = {"session_key": "run", "tool": "search", "params": {"query": secrets.token_hex(4)}}
        return self.request("/v1/calls", call | fields, token, node)

    def try_sign_in(self, user: str, node: int = 0) -> HttpResponse:
        """Signs `user` in as `haltgate login` does. A successful response has the `token`."""
        # A cluster that trusts this header applies no limit for one address.
        address = f"10.{secrets.randbelow(256)}.{secrets.randbelow(256)}.1"
        started = self.request("/v1/login", {}, node=node, x_forwarded_for=address)
        if started.status != 200:
            return started
        token, code = started.body["token"], started.body["code"]
        browser = Browser(self.ca, user)
        browser.headers["x-forwarded-for"] = address
        browser.answer(started.body["url"], code)
        response = self.request(f"/v1/login/poll?code={code}", {}, token, node)
        if response.status == 200:
            response.body["token"] = token
        return response

    def sign_in(self, user: str, node: int = 0) -> Any:
        """Returns the token and the profile of a successful sign-in."""
        response = self.try_sign_in(user, node)
        assert response.status == 200, response.body
        return response.body

    def personal_key(self, login_token: str) -> str:
        response = self.request("/v1/admin/credentials/issue", {"ttl_seconds": 3600}, login_token)
        assert response.status == 200, response.body
        return str(response.body["key"])


class Browser:
    """A browser whose user is signed in to a `MockIssuer` as `user`, or as its current user.

    Each browser has its own loopback address, because a node limits the requests of an address.
    """

    def __init__(self, ca: str, user: str = "") -> None:
        self.tls, self.user, self.cookies = ssl.create_default_context(cafile=ca), user, {"": ""}
        self.address = "127." + ".".join(str(1 + secrets.randbelow(254)) for _ in range(3))
        self.headers: dict[str, str] = {}

    def open(self, url: str, form: dict[str, str] | None = None, **headers: str) -> HttpResponse:
        """Loads a page, and follows its redirects."""
        parts = urlsplit(url)
        query = parts.query + (
            f"&login_hint={self.user}" if self.user and "client_id" in url else ""
        )
        options: dict[str, Any] = {"timeout": 60, "source_address": (self.address, 0)}
        connection = HTTPConnection(parts.netloc, **options)
        if parts.scheme == "https":
            connection = HTTPSConnection(parts.netloc, context=self.tls, **options)
        sent = self.headers | {name.replace("_", "-"): value for name, value in headers.items()}
        sent["cookie"] = "; ".join(f"{name}={text}" for name, text in self.cookies.items() if text)
        with closing(connection):
            body = form and urlencode(form)
            connection.request(
                "POST" if form else "GET", f"{parts.path}?{query}", body or None, sent
            )
            response = connection.getresponse()
            text = html.unescape(response.read().decode())
        for line in response.headers.get_all("set-cookie", []):
            name, _, value = line.split(";")[0].partition("=")
            self.cookies[name] = value
        if target := response.headers.get("location"):
            return self.open(urljoin(url, target))
        return HttpResponse(response.status, response.headers, text)

    def answer(self, url: str, code: str = "", issuer: str = "") -> HttpResponse:
        """Opens the page that the CLI printed, types the code of a login, and continues."""
        page = self.open(url, {"code": code} if url.endswith("/login") else None)
        link = re.search(rf'href="(/console/oidc\?issuer={issuer}[^"]*)"', page.body)
        return self.open(urljoin(url, link[1])) if link else page


def add_second_admin(directory: Path) -> None:
    """Adds the client `admin2` to the cluster that `haltgate dev` created in `directory`."""
    options = [f"--dir={directory}", "--name=admin2"]
    subprocess.check_output([BINARY, "access", "pki", "issue", "cluster/admin/second", *options])
    for file in ["admin2.crt", "admin2.key"]:
        (directory / file).rename(directory / "clients" / file)


def set_issuer(directory: Path, endpoints: str, name: str, settings: str) -> None:
    """Sets an issuer as `admin`, and confirms it as `admin2` if that is necessary."""
    (directory / "issuer.toml").write_text(settings)
    command = [BINARY, "access", "issuer", "set", name, "issuer.toml", f"--endpoints={endpoints}"]
    for user in ["admin", "admin2"]:
        files = ["--ca=ca.crt", f"--cert=clients/{user}.crt", f"--key=clients/{user}.key"]
        process = subprocess.run(
            [*command, *files, "--timeout=60s"],
            cwd=directory,
            capture_output=True,
            text=True,
            check=False,
        )
        if process.returncode != 3:
            break
    assert process.returncode == 0, process.stderr
