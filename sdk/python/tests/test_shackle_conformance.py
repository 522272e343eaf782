"""Tests the SDK's part of `docs/reference/shackle-conformance.md`.

Each shared case is a whole response `body`, or `fields` that replace those of a valid ALLOW. If it
has no `expected` verdict and reason, the client must discard the response and ask again.
"""

from __future__ import annotations

import inspect
import json
from collections.abc import Iterator
from decimal import Decimal
from typing import Any

import pytest
from fake_node import FakeNode, ReceivedRequest, http_response, verdict_body, verdict_response
from support.paths import ROOT

from haltgate import Denied, Haltgate, Session, Unavailable

CASES = json.loads((ROOT / "tests/data/verdicts/cases.json").read_text())


def must_not_run(items: object = None) -> None:
    pytest.fail("the tool ran")


@pytest.mark.parametrize("case", CASES, ids=[case["name"] for case in CASES])
def test_only_a_valid_allow_runs_the_tool(
    node: FakeNode, session: Session, case: dict[str, Any]
) -> None:
    def respond(request: ReceivedRequest) -> bytes:
        if len(node.calls) > 1 and "expected" not in case:
            return verdict_response(request, "DENY", reason="second_attempt")
        body = case.get("body") or json.dumps(verdict_body(request) | case["fields"])
        return http_response(body.encode())

    node.handler = respond
    has_run = False
    try:
        with session.call("pay", {}, wait=0) as call:
            has_run, verdict = True, call.verdict
    except Denied as denial:
        verdict = denial.verdict
    assert verdict is not None
    assert [verdict.verdict, verdict.reason] == case.get("expected", ["DENY", "second_attempt"])
    assert has_run == (verdict.verdict == "ALLOW")


def test_tool_does_not_run_without_a_node() -> None:
    with (
        Haltgate("unix:///nonexistent", api_key="hg_test", timeout=0.2) as client,
        pytest.raises(Unavailable, match="daemon_unavailable"),
    ):
        client.session().guard()(must_not_run)()


def test_estimator_error_stops_the_call(node: FakeNode, session: Session) -> None:
    with pytest.raises(ZeroDivisionError):
        session.guard(estimate=lambda: str(1 / 0))(must_not_run)()
    assert not node.calls


@pytest.mark.parametrize("cost", [None, True, "free", "-0.5", "Infinity", Decimal("NaN"), 1e999])
def test_invalid_estimate_stops_the_call(node: FakeNode, session: Session, cost: Any) -> None:
    with pytest.raises((TypeError, ValueError)):
        session.guard(estimate=lambda: cost)(must_not_run)()
    assert not node.calls


def test_custom_container_must_be_readable_and_stable(session: Session) -> None:
    class Unreadable(list[str]):
        def __iter__(self) -> Iterator[str]:
            raise OSError

    class Changing(list[str]):
        def __iter__(self) -> Iterator[str]:
            self.append("")
            yield str(len(self))

    for items in Unreadable(), Changing():
        with pytest.raises(Denied):
            session.guard()(must_not_run)(items)


def test_wrapper_exposes_the_function_to_frameworks(session: Session) -> None:
    assert inspect.unwrap(session.guard()(must_not_run)) is must_not_run
