"""AuthZEN 1.0, as its specification has it."""

from __future__ import annotations

import itertools
import json
import os
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest
from people import PRICE, Site

jsonschema = pytest.importorskip("jsonschema", reason="needs jsonschema")

ONE, LIST = "/access/v1/evaluation", "/access/v1/evaluations"
RULES = """
rules = [
  { id = "denied", effect = "deny", tools = ["denied"] },
  { id = "asked", effect = "ask", tools = ["asked"] },
]
"""
# By the words of 1.0. The schemas of its drafts 01 and 05 take no `reason` in a context, which the examples of 05 have.
DECISION = {
    "type": "object",
    "required": ["decision"],
    "properties": {"decision": {"type": "boolean"}, "context": {"type": "object"}},
    "additionalProperties": False,
}
SHAPES = {
    ONE: DECISION,
    LIST: {
        "type": "object",
        "required": ["evaluations"],
        "properties": {"evaluations": {"type": "array", "items": DECISION}},
        "additionalProperties": False,
    },
}


@pytest.fixture(scope="module", autouse=True)
def rules(site: Site) -> None:
    site.guard(RULES)


numbers = itertools.count()


def question(tool: str = "search", agent: str = "bot-1", **more: Any) -> dict[str, Any]:
    subject, resource = {"type": "agent", "id": agent}, {"type": "tool", "id": tool}
    return {"subject": subject, "action": {"name": "use"}, "resource": resource, "context": {"n": next(numbers)}, **more}


def decided(site: Site, path: str, body: Any, **headers: str) -> Any:
    answer = site.ask(path, body, **headers)
    assert (answer.status, answer.headers["content-type"]) == (200, "application/json"), answer
    jsonschema.validate(answer.body, SHAPES[path])
    return answer.body


@pytest.mark.parametrize("tool, decision", [("search", True), ("denied", False), ("asked", False)])
def test_a_decision(site: Site, tool: str, decision: bool) -> None:
    answer = decided(site, ONE, question(tool, context={"amount": 3}, unknown={"member": 1}))
    assert answer["decision"] == decision
    assert answer["context"]["reason"]


@pytest.mark.parametrize(
    "semantic, decisions",
    [
        ("", [True, False, True]),
        ("execute_all", [True, False, True]),
        ("deny_on_first_deny", [True, False]),
        ("permit_on_first_permit", [True]),
    ],
)
def test_the_semantics(site: Site, semantic: str, decisions: list[bool]) -> None:
    tools = [{"resource": {"type": "tool", "id": tool}} for tool in ("search", "denied", "read")]
    options = {"evaluations_semantic": semantic, "unknown": 1} if semantic else {}
    common = {name: part for name, part in question().items() if name != "resource"}
    answer = decided(site, LIST, {**common, "evaluations": tools, "options": options})
    assert [each["decision"] for each in answer["evaluations"]] == decisions


def test_a_list_of_nothing_is_one_question(site: Site) -> None:
    answer = site.ask(LIST, question("denied"))
    jsonschema.validate(answer.body, DECISION)
    assert answer.body["decision"] is False


def test_equal_questions_of_many_users_are_no_loop(site: Site) -> None:
    """Nor does one of them that waits for a person stop the others."""
    same = {**question("calendar"), "context": {}}
    assert site.ask(ONE, question("asked")).body["context"]["approval"]
    assert all(site.ask(ONE, same).body["decision"] for _ in range(12))


def test_a_request_is_decided_and_charged_once(site: Site) -> None:
    before = sum(site.money())
    for _ in range(2):
        answer = site.ask(ONE, question(context={"once": 1}), x_request_id="once")
        assert answer.body["decision"] is True and answer.headers["x-request-id"] == "once"
    assert sum(site.money()) == before + PRICE
    assert site.ask(ONE, question(context={"once": 2}), x_request_id="once").body.get("decision") is not True


@pytest.mark.parametrize(
    "status, body, headers",
    [
        (403, question(agent="bot-2"), {}),
        (401, question(), {"authorization": "Bearer hg_wrong"}),
        (400, {**question(), "action": None}, {}),
        (400, {"subject": {"type": "agent", "id": "bot-1"}, "resource": {"type": "tool", "id": "search"}}, {}),
        (400, {**question(), "subject": {"id": "bot-1"}}, {}),
        (400, {**question(), "context": "text"}, {}),
        (400, [], {}),
    ],
)
def test_what_is_no_question_is_an_error(site: Site, status: int, body: Any, headers: dict[str, str]) -> None:
    for path in SHAPES:
        answer = site.ask(path, body, x_request_id="wrong", **headers)
        assert (answer.status, answer.headers["x-request-id"]) == (status, "wrong"), answer


def test_an_evaluation_that_fails_is_denied_beside_the_others(site: Site) -> None:
    before = sum(site.money())
    list = [question(), question(agent="bot-2"), {"subject": question()["subject"]}]
    answer = decided(site, LIST, {"evaluations": list})
    assert [each["decision"] for each in answer["evaluations"]] == [True, False, False]
    assert sum(site.money()) == before + PRICE


def test_the_snippet_of_its_page(site: Site) -> None:
    (curl,) = re.findall(r"```sh\n(.*?)```", (Path(__file__).parents[4] / "docs/integrations/authzen.md").read_text(), re.S)
    pasted, key = curl.replace("https://HOST:8443", site.url), {"HALTGATE_API_KEY": site.api_key}
    assert json.loads(subprocess.check_output(pasted, shell=True, cwd=site.folder, env=os.environ | key))["decision"] is True


def test_its_configuration(site: Site) -> None:
    told = site.ask("/.well-known/authzen-configuration").body
    assert told["policy_decision_point"] == site.url
    assert told["access_evaluation_endpoint"] == site.url + ONE
    assert told["access_evaluations_endpoint"] == site.url + LIST


def test_a_client_of_others(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    decern = pytest.importorskip("decern", reason="needs decern, a client of AuthZEN 1.0")
    monkeypatch.setenv("SSL_CERT_FILE", site.ca)
    client = decern.Client(site.url, timeout=60, token=site.api_key)
    for tool, allowed in ("search", True), ("denied", False), ("asked", False):
        asked = question(tool)
        assert client.evaluate(asked["subject"], "use", asked["resource"], {"n": 1}).allowed is allowed
