"""The contract that a node serves is what it does."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
from people import Site

SCHEMATHESIS = Path(sys.executable).with_name("schemathesis")


@pytest.mark.skipif(not SCHEMATHESIS.exists(), reason="needs schemathesis")
def test_schemathesis_finds_nothing(site: Site, tmp_path: Path) -> None:
    config = f"--config-file={Path(__file__).with_name('schemathesis.toml')}"
    options = [
        *["--checks=all", "--max-examples=20", "--request-timeout=60", "--no-shrink", "--continue-on-failure", "--warnings=off"],
        # Events never end.
        *["--exclude-path=/v1/sessions/{session}/events", f"--tls-verify={site.ca}"],
        f"--header=Authorization: Bearer {site.api_key}",
    ]
    command = ["nice", "-n", "15", str(SCHEMATHESIS), config, "run", f"{site.url}/v1/openapi.json", *options]
    # Drawn anew each time; a failure prints its seed.
    done = subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True)
    assert not done.returncode, done.stdout


def test_the_contract_is_one(site: Site) -> None:
    committed = json.loads((Path(__file__).parents[4] / "docs/openapi.json").read_text())
    assert site.ask("/v1/openapi.json").body == committed == json.loads(subprocess.check_output([site.binary, "openapi"]))


def test_each_error_has_its_page(site: Site) -> None:
    codes = {
        *["INVALID_REQUEST", "PROTOCOL_VERSION_MISMATCH", "AUTHENTICATION_FAILED", "SESSION_NOT_FOUND", "NOT_FOUND"],
        *["REQUEST_CONFLICT", "FAILED_PRECONDITION", "MESSAGE_TOO_LARGE", "RATE_LIMITED", "INTERNAL", "DAEMON_UNAVAILABLE"],
    }
    call = {"session_key": "pages", "tool": "read", "params": {}}
    problems = [
        site.ask("/v1/calls", {**call, "more": 1}, idempotency_key="1"),
        site.ask("/v1/calls?more=1", call, idempotency_key="1"),
        site.ask("/v1/calls", call, authorization="Bearer hg_wrong"),
        site.ask("/v1/sessions/none"),
        site.ask("/v1/nowhere"),
        site.ask("/v1/calls", {**call, "params": {"long": "x" * (2 << 20)}}, idempotency_key="1"),
    ]
    for problem in problems:
        assert problem.headers["content-type"] == "application/problem+json", problem
        assert problem.body["code"] in codes and problem.body["type"] == f"/problems/{problem.body['code']}"
    for code in codes:
        page = site.ask(f"/problems/{code}")
        assert page.status == 200 and page.body.startswith(code.encode())
