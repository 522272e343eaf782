"""Two real, unmodified OpenID Connect providers: Glewlwyd and the npm package oidc-provider.

Each has one confidential client with one redirect URI, requires PKCE and rotates refresh tokens.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import sqlite3
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from pathlib import Path
from typing import Any
from urllib.request import HTTPCookieProcessor, Request, build_opener

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from playwright.sync_api import Page
from support.web_servers import free_port, serving

CLIENT_ID, CLIENT_SECRET = "haltgate", "test-client-secret"
PASSWORD = "correct horse battery"
DEPARTMENT = "4100"
# `setpriv` kills a server even if the test process is killed.
END_WITH_TEST = ("setpriv", "--pdeathsig", "KILL")


def email(name: str) -> str:
    return f"{name}@acme.example"


class IdentityProvider(ABC):
    """A provider on `localhost`, which a browser treats as another site than 127.0.0.1."""

    issuer_path = ""

    def __init__(self) -> None:
        self.port, self._http = free_port(), build_opener(HTTPCookieProcessor())
        self.origin = f"http://localhost:{self.port}"
        self.issuer = self.origin + self.issuer_path

    @abstractmethod
    def running(self, directory: Path, redirect_uri: str) -> AbstractContextManager[None]:
        """Runs the provider for the duration of the block."""

    @abstractmethod
    def add_user(self, name: str, groups: list[str]) -> None:
        """Adds a user whose verified address is `email(name)`."""

    @abstractmethod
    def remove_user(self, name: str) -> None: ...

    @abstractmethod
    def authenticate(self, page: Page, name: str) -> None:
        """Completes the provider's pages for a user who has not signed in there before."""

    @abstractmethod
    def resume_session(self, page: Page) -> None:
        """Completes the provider's pages in a browser that has a session there."""

    def _request(self, method: str, path: str, body: Any = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        url, headers = f"http://127.0.0.1:{self.port}{path}", {"content-type": "application/json"}
        with self._http.open(Request(url, data, headers, method=method)) as response:
            return json.loads(response.read() or "null")


class OidcProvider(IdentityProvider):
    @contextmanager
    def running(self, directory: Path, redirect_uri: str) -> Iterator[None]:
        installation = os.environ.get("OIDC_PROVIDER")
        if not installation:
            pytest.fail("set OIDC_PROVIDER to a directory with the npm package oidc-provider")
        (directory / "node_modules").symlink_to(f"{installation}/node_modules")
        script = shutil.copy(Path(__file__).with_name("oidc_provider.mjs"), directory)
        arguments = self.issuer, CLIENT_ID, CLIENT_SECRET, redirect_uri
        with serving(self.port, *END_WITH_TEST, "node", script, *arguments):
            yield

    def add_user(self, name: str, groups: list[str]) -> None:
        claims = {"email": email(name), "groups": groups, "department": DEPARTMENT}
        self._request("PUT", f"/users/{name}", claims | {"email_verified": True})

    def remove_user(self, name: str) -> None:
        self._request("DELETE", f"/users/{name}")

    def authenticate(self, page: Page, name: str) -> None:
        page.get_by_placeholder("Enter any login").fill(name)
        page.get_by_placeholder("and password").fill(PASSWORD)
        page.get_by_role("button", name="Sign-in").click()
        page.get_by_role("button", name="Continue").click()

    def resume_session(self, page: Page) -> None:
        """This provider redirects without showing a page."""


class Glewlwyd(IdentityProvider):
    """Debian's package, with its own database and configuration."""

    issuer_path = "/api/oidc"
    SHARE = Path("/usr/share/glewlwyd")
    SCHEMA = Path("/usr/share/dbconfig-common/data/glewlwyd/install/sqlite3")

    @contextmanager
    def running(self, directory: Path, redirect_uri: str) -> Iterator[None]:
        if not self.SCHEMA.exists():
            pytest.fail("install Debian's package glewlwyd with `scripts/setup console`")
        with serving(self.port, *END_WITH_TEST, "glewlwyd", "-c", self._write_files(directory)):
            self._add_user_properties("groups", "department", "email_verified")
            self._add_plugin()
            client = {
                "client_id": CLIENT_ID,
                "name": "Haltgate",
                "confidential": True,
                "password": CLIENT_SECRET,
                "redirect_uri": [redirect_uri],
                "authorization_type": ["code", "refresh_token"],
                "token_endpoint_auth_method": ["client_secret_basic"],
                "scope": [],
            }
            self._admin("POST", "/client/", client)
            yield

    def add_user(self, name: str, groups: list[str]) -> None:
        user = {
            "username": name,
            "password": PASSWORD,
            "scope": ["openid"],
            "email": email(name),
            "email_verified": "yes",
            "groups": groups,
            "department": DEPARTMENT,
        }
        self._admin("POST", "/user/", user)

    def remove_user(self, name: str) -> None:
        self._admin("DELETE", f"/user/{name}")

    def authenticate(self, page: Page, name: str) -> None:
        page.get_by_placeholder("Your username").fill(name)
        page.get_by_placeholder("Your password").fill(PASSWORD)
        page.get_by_role("button", name="OK").click()
        grant = page.get_by_role("button", name="Grant access")
        grant.wait_for()
        for checkbox in page.get_by_role("checkbox", disabled=False).all():
            checkbox.check()
        grant.click()
        self.resume_session(page)

    def resume_session(self, page: Page) -> None:
        page.get_by_role("button", name="Continue").click()

    def _write_files(self, directory: Path) -> Path:
        """Creates the database and the web root, and returns the configuration file."""
        with closing(sqlite3.connect(directory / "glewlwyd.db")) as database:
            database.executescript(f"PRAGMA synchronous = OFF; {self.SCHEMA.read_text()}")
        # Glewlwyd does not follow links out of its web root. In Debian 12, `config.json` also
        # links to the directory that contains that file.
        webapp, settings = directory / "webapp", self.SHARE / "webapp/config.json"
        ignore = shutil.ignore_patterns("config.json")
        shutil.copytree(self.SHARE / "webapp", webapp, ignore=ignore)
        shutil.copy(settings / "config.json" if settings.is_dir() else settings, webapp)
        template = (self.SHARE / "templates/glewlwyd-debian.conf.properties").read_text()
        defaults = re.sub(r"(?m)^(port|external_url|log_mode|log_level|@include)\b.*", "", template)
        config = directory / "glewlwyd.conf"
        config.write_text(
            f"""{defaults}
            port = {self.port}
            bind_address = "127.0.0.1"
            external_url = "{self.origin}"
            static_files_path = "{webapp}/"
            log_mode = "console"
            log_level = "WARNING"
            database = {{ type = "sqlite3"; path = "{directory}/glewlwyd.db"; }}
            """
        )
        return config

    def _add_user_properties(self, *names: str) -> None:
        module = self._admin("GET", "/mod/user/database")
        for name in names:
            options = {"multiple": name == "groups", "read": True, "write": True}
            module["parameters"]["data-format"][name] = options | {"profile-write": False}
        self._admin("PUT", "/mod/user/database", module)
        self._admin("PUT", "/mod/user/database/reset")

    def _add_plugin(self) -> None:
        key, pem = rsa.generate_private_key(65537, 2048), serialization.Encoding.PEM
        private = key.private_bytes(
            pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        public = key.public_key().public_bytes(pem, serialization.PublicFormat.SubjectPublicKeyInfo)

        def claim(name: str, **options: str) -> dict[str, Any]:
            return {"name": name, "user-property": name, "mandatory": True, **options}

        parameters = {
            "iss": self.issuer,
            "jwt-type": "rsa",
            "jwt-key-size": "256",
            "key": private.decode(),
            "cert": public.decode(),
            "access-token-duration": 3600,
            "refresh-token-duration": 1209600,
            "code-duration": 600,
            "refresh-token-rolling": True,
            "refresh-token-one-use": "always",
            "allow-non-oidc": False,
            "auth-type-code-enabled": True,
            "auth-type-refresh-enabled": True,
            "auth-type-id-token-enabled": True,
            "auth-type-token-enabled": False,
            "auth-type-none-enabled": False,
            "auth-type-password-enabled": False,
            "auth-type-client-enabled": False,
            "pkce-allowed": True,
            "pkce-required": True,
            "subject-type": "public",
            "allowed-scope": ["openid"],
            "email-claim": "mandatory",
            "claims": [
                claim("groups", type="string"),
                claim("department", type="string"),
                # Glewlwyd does not send this claim by default, and `{email}` requires it.
                claim("email_verified", type="boolean")
                | {"boolean-value-true": "yes", "boolean-value-false": "no"},
            ],
        }
        plugin = {"module": "oidc", "name": "oidc", "display_name": "OpenID Connect"}
        self._admin("POST", "/mod/plugin/", plugin | {"parameters": parameters})

    def _admin(self, method: str, path: str, body: Any = None) -> Any:
        # An admin's session expires after ten minutes. These are the schema's initial credentials.
        self._request("POST", "/api/auth/", {"username": "admin", "password": "password"})
        return self._request(method, f"/api{path}", body)
