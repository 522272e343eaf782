"""Points a Claude Code process at the proxy, and recognizes the proxy's refusals in its output.

The variables are sent as settings over the process's standard input. That keeps their secrets off
the command line, overrides the user's settings files, and lets them change while the process runs.
"""

from __future__ import annotations

import os
import re
import ssl
from collections.abc import AsyncIterator, Mapping
from typing import Any
from urllib.parse import urlsplit
from urllib.request import proxy_bypass_environment  # type: ignore[attr-defined]

from haltgate._adapters.authorizer import Authorizer
from haltgate._adapters.model_step import stop_reason
from haltgate._models.proxy import SDK_HEADER, proxy_route
from haltgate.verdict import Denied, RunStopped, Unavailable

DENIAL_KEY = "haltgate_denial"
"""The key of a result message that holds the denial that ended the turn."""

_ANTHROPIC = "https://api.anthropic.com"
# The variable and the default for the base URL of each provider, by Claude Code's name for it.
_BASE_URLS = {
    "firstParty": ("ANTHROPIC_BASE_URL", _ANTHROPIC),
    "bedrock": ("ANTHROPIC_BEDROCK_BASE_URL", "https://bedrock-runtime.{AWS_REGION}.amazonaws.com"),
    "mantle": (
        "ANTHROPIC_BEDROCK_MANTLE_BASE_URL",
        "https://bedrock-mantle.{AWS_REGION}.api.aws/anthropic",
    ),
    "vertex": (
        "ANTHROPIC_VERTEX_BASE_URL",
        "https://{CLOUD_ML_REGION}-aiplatform.googleapis.com/v1",
    ),
    "foundry": (
        "ANTHROPIC_FOUNDRY_BASE_URL",
        "https://{ANTHROPIC_FOUNDRY_RESOURCE}.services.ai.azure.com/anthropic",
    ),
}
# With these variables, Claude Code would bypass the proxy, or the proxy could not connect for it.
_UNSUPPORTED_VARIABLES = (
    "ANTHROPIC_UNIX_SOCKET",
    "CLAUDE_CODE_PROVIDER_MANAGED_BY_HOST",
    "CLAUDE_CODE_CLIENT_CERT",
)
_PROXY_VARIABLES = "https_proxy", "HTTPS_PROXY", "http_proxy", "HTTP_PROXY"
_REFUSAL = re.compile(r"Haltgate (?:refused|stopped) this request \((\S+)\).*")
_OUTAGE = re.compile(r"(The Haltgate proxy|Haltgate rejected|Haltgate refused this request:) .*")


class ClaudeProcess:
    """The route of one Claude Code process to the proxy, and the denial of its current turn."""

    def __init__(self, authorizer: Authorizer, env: Mapping[str, str], query: Any) -> None:
        self.denial: Denied | None = None
        """The reason why the turn must end, if any."""
        self._authorizer, self._query = authorizer, query
        # The user's own variables and provider, which the first `redirect` completes.
        self._env, self._provider = {**os.environ, **env}, ""
        self._connection: dict[str, Any] = {}
        self._read_messages = query.transport.read_messages
        query.transport.read_messages = self._read

    async def before_request(self) -> None:
        """Sets `denial` unless the run may continue and its next request will reach the proxy."""
        session = self._authorizer.session
        try:
            if reason := await session._run_async(stop_reason(session)):
                message = f"Haltgate stopped this run ({reason})"
                raise RunStopped(message, reason=reason, model_message=f"{message}.")
            await self.redirect()
        except Denied as denied:
            self.denial = self.denial or denied

    async def redirect(self) -> None:
        """Applies the current route, which changes with the session's ID, its key and its proxy."""
        provider, settings = await self._settings()
        if not self._provider:
            self._env, self._provider = self._env | settings, provider
        _check_provider(provider, self._provider, self._env | settings)
        variables = await self._variables()
        if not variables.items() <= settings.items():
            request = {"subtype": "apply_flag_settings", "settings": {"env": variables}}
            await self._query._send_control_request(request)
            _, settings = await self._settings()
            if names := [name for name in variables if settings.get(name) != variables[name]]:
                raise _not_metered(f"remove {' and '.join(names)} from its managed settings")

    async def _settings(self) -> tuple[str, dict[str, str]]:
        """Returns the process's provider, and the variables that its settings override."""
        response = await self._query._send_control_request({"subtype": "get_settings"})
        return response["applied"]["apiProvider"], response["effective"].get("env", {})

    async def _variables(self) -> dict[str, str]:
        env, session = self._env, self._authorizer.session
        name, default = _BASE_URLS[self._provider]
        upstream = env.get(name) or _default_url(default, env)
        no_proxy = env.get("no_proxy") or env.get("NO_PROXY") or ""
        self._connection = self._connection or _connection(upstream, no_proxy, env)
        subagent = self._authorizer.subagent_field(None)
        route = proxy_route(session, upstream, subagent=subagent, **self._connection)
        url, header = await session._run_async(route)
        lines = env.get("ANTHROPIC_CUSTOM_HEADERS", "").splitlines()
        lines = [line for line in lines if not line.startswith(SDK_HEADER)]
        variables = {
            name: url,
            "ANTHROPIC_CUSTOM_HEADERS": "\n".join([*lines, f"{SDK_HEADER}: {header}"]),
        }
        if upstream == _ANTHROPIC:
            # For another host, Claude Code turns off features that save tokens.
            variables["_CLAUDE_CODE_ASSUME_FIRST_PARTY_BASE_URL"] = "1"
        if self._provider == "foundry":
            # The client accepts either a resource or a URL.
            variables["ANTHROPIC_FOUNDRY_RESOURCE"] = ""
        uses_proxy = any(map(env.get, _PROXY_VARIABLES)) and no_proxy != "*"
        if uses_proxy and urlsplit(url).hostname == "127.0.0.1" and "127.0.0.1" not in no_proxy:
            variables["no_proxy"] = variables["NO_PROXY"] = f"{no_proxy},127.0.0.1".lstrip(",")
        return variables

    async def _read(self) -> AsyncIterator[dict[str, Any]]:
        async for message in self._read_messages():
            if message.get("subtype") == "task_notification" and message.get("status") == "failed":
                self.denial = self.denial or _denial(str(message.get("summary")))
            elif message.get("type") == "result":
                error = str(message.get("result")) if message.get("is_error") else ""
                if denial := self.denial or _denial(error):
                    message[DENIAL_KEY], self.denial = denial, None
            yield message


def _check_provider(provider: str, first: str, env: Mapping[str, str]) -> None:
    """Raises `Denied` unless one base URL takes all of the process's requests to the proxy."""
    if provider != first or provider not in _BASE_URLS:
        raise _not_metered(f"use one of the providers {', '.join(_BASE_URLS)}, and do not switch")
    second_provider = ["CLAUDE_CODE_USE_MANTLE"] if provider == "bedrock" else []
    for name in *_UNSUPPORTED_VARIABLES, *second_provider:
        if env.get(name, "").lower() not in ("", "0", "false"):
            raise _not_metered(f"unset {name}")


def _default_url(template: str, env: Mapping[str, str]) -> str:
    try:
        url = template.format_map(env)
    except KeyError as error:
        raise _not_metered(f"set {error.args[0]}") from None
    # Vertex AI names its global and multi-region hosts differently.
    url = re.sub("//(us|eu)-aiplatform", r"//aiplatform.\1.rep", url)
    return url.replace("//global-aiplatform", "//aiplatform")


def _connection(upstream: str, no_proxy: str, env: Mapping[str, str]) -> dict[str, Any]:
    """Returns the HTTP proxy and the CAs with which Claude Code would connect to `upstream`."""
    is_direct = proxy_bypass_environment(urlsplit(upstream).netloc, {"no": no_proxy})
    proxy = "" if is_direct else next(filter(None, map(env.get, _PROXY_VARIABLES)), "")
    if not os.path.isfile(extra := env.get("NODE_EXTRA_CA_CERTS", "")):
        return {"http_proxy": proxy}
    context = ssl.create_default_context()
    context.load_verify_locations(extra)
    return {"http_proxy": proxy, "ca": context}


def _denial(error: str) -> Denied | None:
    """Returns the denial that an error message of Claude Code quotes, if there is one."""
    if match := _REFUSAL.search(error):
        # A stream that the proxy cuts has no status.
        is_final = " 402" in error or match[0].startswith("Haltgate stopped")
        is_stop = is_final and not match[1].startswith(("escalation:", "policy"))
        kind = RunStopped if is_stop else Denied
        return kind(match[0], reason=match[1], model_message=match[0])
    match = _OUTAGE.search(error)
    return match and Unavailable(match[0], reason="daemon_unavailable", model_message=match[0])


def _not_metered(remedy: str) -> Denied:
    message = f"Haltgate cannot send the model requests of Claude Code to its proxy; {remedy}"
    return Denied(f"{message} (not_metered)", reason="not_metered", model_message=f"{message}.")
