"""Tests the AuthZEN 1.0 endpoints against the specification.

AuthZEN is the OpenID standard API for authorization decisions. Under `RULES`, the tool `denied` is
denied, `asked` needs approval, and other tools are allowed. An allowed call adds `DEFAULT_HOLD` to
the sum of the organization's spent and reserved amounts, which `dev_node.balance()` returns.
"""

from __future__ import annotations

import itertools
import json
import os
import re
import subprocess
from typing import Any

import decern
import jsonschema
import pytest
from support.cluster import DEFAULT_HOLD, DevNode
from support.paths import ROOT

pytestmark = pytest.mark.suite("frameworks", environment="contract")

EVALUATION_PATH, BATCH_PATH = "/access/v1/evaluation", "/access/v1/evaluations"
RULES = """
sessions.shared_session = true
rules = [
  { id = "denied", effect = "deny", tools = ["denied"] },
  { id = "asked", effect = "ask", tools = ["asked"] },
]
"""
# These schemas follow the text of version 1.0. The schemas of drafts 01 and 05 reject `reason` in a
# context, although the examples in draft 05 use it.
DECISION = {
    "type": "object",
    "required": ["decision"],
    "properties": {"decision": {"type": "boolean"}, "context": {"type": "object"}},
    "additionalProperties": False,
}
SCHEMAS = {
    EVALUATION_PATH: DECISION,
    BATCH_PATH: {
        "type": "object",
        "required": ["evaluations"],
        "properties": {"evaluations": {"type": "array", "items": DECISION}},
        "additionalProperties": False,
    },
}


@pytest.fixture(scope="module", autouse=True)
def rules(dev_node: DevNode) -> None:
    dev_node.put_guard(RULES)


numbers = itertools.count()


def evaluation(tool: str = "search", agent: str = "bot-1", **overrides: Any) -> dict[str, Any]:
    """Returns an evaluation request. A counter in its context makes each request distinct."""
    subject, resource = {"type": "agent", "id": agent}, {"type": "tool", "id": tool}
    return {
        "subject": subject,
        "action": {"name": "use"},
        "resource": resource,
        "context": {"n": next(numbers)},
        **overrides,
    }


def evaluate(dev_node: DevNode, path: str, body: Any, **headers: str) -> Any:
    response = dev_node.request(path, body, **headers)
    assert (response.status, response.headers["content-type"]) == (200, "application/json"), (
        response
    )
    jsonschema.validate(response.body, SCHEMAS[path])
    return response.body


@pytest.mark.parametrize("tool, decision", [("search", True), ("denied", False), ("asked", False)])
def test_decision_is_true_only_for_allow(dev_node: DevNode, tool: str, decision: bool) -> None:
    response = evaluate(
        dev_node, EVALUATION_PATH, evaluation(tool, context={"amount": 3}, unknown={"member": 1})
    )
    assert response["decision"] == decision
    assert response["context"]["reason"]


@pytest.mark.parametrize(
    "semantic, decisions",
    [
        ("", [True, False, True]),
        ("execute_all", [True, False, True]),
        ("deny_on_first_deny", [True, False]),
        ("permit_on_first_permit", [True]),
    ],
)
def test_batch_evaluation_semantics(
    dev_node: DevNode, semantic: str, decisions: list[bool]
) -> None:
    tools = [{"resource": {"type": "tool", "id": tool}} for tool in ("search", "denied", "read")]
    options = {"evaluations_semantic": semantic, "unknown": 1} if semantic else {}
    common = {name: part for name, part in evaluation().items() if name != "resource"}
    response = evaluate(dev_node, BATCH_PATH, {**common, "evaluations": tools, "options": options})
    assert [each["decision"] for each in response["evaluations"]] == decisions


def test_batch_without_evaluations_is_a_single_evaluation(dev_node: DevNode) -> None:
    response = dev_node.request(BATCH_PATH, evaluation("denied"))
    jsonschema.validate(response.body, DECISION)
    assert response.body["decision"] is False


def test_identical_requests_do_not_trigger_loop_detection(dev_node: DevNode) -> None:
    """Also checks that a call that is waiting for approval does not block the other users."""
    same = {**evaluation("calendar"), "context": {}}
    assert dev_node.request(EVALUATION_PATH, evaluation("asked")).body["context"]["approval"]
    assert all(dev_node.request(EVALUATION_PATH, same).body["decision"] for _ in range(12))


def test_repeated_request_id_is_decided_and_charged_once(dev_node: DevNode) -> None:
    before = sum(dev_node.balance())
    for decision in True, False:
        response = dev_node.request(
            EVALUATION_PATH, evaluation(context={"once": 1}), x_request_id="once"
        )
        assert response.body["decision"] is decision and response.headers["x-request-id"] == "once"
    assert sum(dev_node.balance()) == before + DEFAULT_HOLD
    assert (
        dev_node.request(
            EVALUATION_PATH, evaluation(context={"once": 2}), x_request_id="once"
        ).body.get("decision")
        is not True
    )


@pytest.mark.parametrize(
    "status, body, headers",
    [
        (403, evaluation(agent="bot-2"), {}),
        (401, evaluation(), {"authorization": "Bearer hg_wrong"}),
        (400, {**evaluation(), "action": None}, {}),
        (
            400,
            {
                "subject": {"type": "agent", "id": "bot-1"},
                "resource": {"type": "tool", "id": "search"},
            },
            {},
        ),
        (400, {**evaluation(), "subject": {"id": "bot-1"}}, {}),
        (400, {**evaluation(), "context": "text"}, {}),
        (400, [], {}),
    ],
)
def test_invalid_request_returns_an_error_status(
    dev_node: DevNode, status: int, body: Any, headers: dict[str, str]
) -> None:
    for path in SCHEMAS:
        response = dev_node.request(path, body, x_request_id="wrong", **headers)
        assert (response.status, response.headers["x-request-id"]) == (status, "wrong"), response


def test_invalid_evaluation_does_not_affect_the_rest_of_a_batch(dev_node: DevNode) -> None:
    before = sum(dev_node.balance())
    evaluations = [evaluation(), evaluation(agent="bot-2"), {"subject": evaluation()["subject"]}]
    response = evaluate(dev_node, BATCH_PATH, {"evaluations": evaluations})
    assert [each["decision"] for each in response["evaluations"]] == [True, False, False]
    assert sum(dev_node.balance()) == before + DEFAULT_HOLD


def test_documented_curl_example_is_allowed(dev_node: DevNode) -> None:
    (curl,) = re.findall(
        r"```sh\n(curl.*?)```",
        (ROOT / "docs/integrations/gateways.md").read_text(),
        re.DOTALL,
    )
    pasted, key = (
        curl.replace("https://HOST:8443", dev_node.url),
        {"HALTGATE_API_KEY": dev_node.api_key},
    )
    assert (
        json.loads(
            subprocess.check_output(
                pasted, shell=True, cwd=dev_node.directory, env=os.environ | key
            )
        )["decision"]
        is True
    )


def test_configuration_document_lists_the_endpoints(dev_node: DevNode) -> None:
    configuration = dev_node.request("/.well-known/authzen-configuration").body
    assert configuration["policy_decision_point"] == dev_node.url
    assert configuration["access_evaluation_endpoint"] == dev_node.url + EVALUATION_PATH
    assert configuration["access_evaluations_endpoint"] == dev_node.url + BATCH_PATH


def test_third_party_client_receives_decisions(
    dev_node: DevNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", dev_node.ca)
    client = decern.Client(dev_node.url, timeout=60, token=dev_node.api_key)
    for tool, allowed in ("search", True), ("denied", False), ("asked", False):
        request = evaluation(tool)
        assert (
            client.evaluate(request["subject"], "use", request["resource"], {"n": 1}).allowed
            is allowed
        )
