"""Starts `haltgate proxy` for tests, and builds requests for each provider API."""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
from contextlib import suppress
from http.client import HTTPConnection, HTTPResponse, IncompleteRead
from pathlib import Path
from typing import Any

from support.cluster import ClusterAdmin
from support.paths import BINARY

PROVIDER_KEY = "sk-provider-key-that-only-the-proxy-has"
MODELS = {
    "chat": "gpt-4o",
    "responses": "gpt-4o",
    "messages": "claude-sonnet-4-5",
    "gemini": "gemini-2.5-pro",
}


class ProxyProcess:
    """A proxy with managed credentials, whose three upstreams are all the server at `upstream`."""

    def __init__(
        self, urls: str, ca: str | Path, upstream: str, settings: str = "", **variables: str
    ) -> None:
        self._directory = tempfile.TemporaryDirectory(prefix="haltgate-proxy-")
        config, self.log = (Path(self._directory.name, name) for name in ("proxy.toml", "log"))
        for api, path in ("openai", "/v1"), ("anthropic", ""), ("gemini", ""):
            settings += f'\n[[upstreams]]\nname = "{api}"\napi = "{api}"\n'
            settings += f'url = "{upstream}{path}"\napi_key_env = "PROVIDER_KEY"\n'
        config.write_text(f'listen = "127.0.0.1:0"\n{settings}')
        variables |= {"HALTGATE_URL": urls, "HALTGATE_CA": str(ca), "PROVIDER_KEY": PROVIDER_KEY}
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                ["setpriv", "--pdeathsig", "KILL", BINARY, "proxy", "--config", config],
                env={"PATH": os.environ["PATH"], **variables},
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )
        assert self.process.stdout
        line = self.process.stdout.readline()
        assert line.startswith("listening on "), self.log.read_text()
        self.url = line.split()[2]

    def __enter__(self) -> ProxyProcess:  # noqa: PYI034 (`Self` needs Python 3.11)
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.communicate()
        self._directory.cleanup()

    def open(self, key: str, path: str, body: Any = None, session: str = "") -> HTTPResponse:
        """Sends a request, and returns as soon as the response's headers have arrived."""
        connection = HTTPConnection(self.url.removeprefix("http://"), timeout=90)
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        connection.connect()
        # The proxy can reject an oversized body and close the connection before the upload ends.
        with suppress(ConnectionError):
            connection.request("GET" if body is None else "POST", path, data, headers(key, session))
        return connection.getresponse()

    def send(self, key: str, path: str, body: Any = None, session: str = "") -> tuple[int, str]:
        """Sends a request, and returns the status and the body of the response."""
        response = self.open(key, path, body, session)
        return response.status, read_rest(response)


def headers(key: str, session: str = "") -> dict[str, str]:
    run = {"x-haltgate-session": session} if session else {}
    return {"authorization": f"Bearer {key}", "content-type": "application/json", **run}


def read_rest(response: HTTPResponse) -> str:
    """Reads a response to its end, or to the point at which the connection was dropped."""
    data = b""
    with response, suppress(IncompleteRead, ConnectionError):
        while chunk := response.read1():
            data += chunk
    return data.decode()


def model_request(
    api: str, stream: bool = False, *, prompt: str = "Hello.", limit: int = 1000, model: str = ""
) -> tuple[str, dict[str, Any]]:
    """Returns the path and the body of a minimal request to one of the APIs in `MODELS`."""
    model = model or MODELS[api]
    if api == "gemini":
        method = "streamGenerateContent?alt=sse" if stream else "generateContent"
        return f"/gemini/v1beta/models/{model}:{method}", {
            "contents": [{"role": "user", "parts": [{"text": prompt}]}],
            "generationConfig": {"maxOutputTokens": limit},
        }
    body = {"model": model, "stream": stream}
    if api == "responses":
        return "/openai/v1/responses", {**body, "input": prompt, "max_output_tokens": limit}
    path = "/openai/v1/chat/completions" if api == "chat" else "/anthropic/v1/messages"
    return path, {**body, "messages": [{"role": "user", "content": prompt}], "max_tokens": limit}


def issue_key(admin: ClusterAdmin, agent: str, budget: str = "unlimited") -> str:
    """Creates an account and an API key for a new agent, so that tests can share a cluster."""
    admin.cli("budget", "set", f"org/acme/agent/{agent}", budget)
    return str(admin.cli("api-key", "issue", f"org/acme/agent/{agent}")["key"])
