"""Tests the mechanism that the framework adapters share, without a framework."""

from __future__ import annotations

import asyncio
import json
import sys
from typing import Any

import pytest
from conformance._cluster import EDIT_NOTE, FakeCluster
from conformance._trial import RecordingClient
from pydantic import SecretStr

from haltgate import Denied
from haltgate._adapters.arguments import Arguments, schema_validator, tool_name, with_defaults
from haltgate._adapters.authorizer import Authorizer, Execution, Origin
from haltgate.testing import Scripted, allow


def test_different_tools_have_different_names() -> None:
    names = [
        tool_name("pay"),
        tool_name("pay", namespace="bank"),
        tool_name("pay", mcp_server="bank"),
        tool_name("pay", namespace="mcp.bank"),
        tool_name("bank.pay", namespace="mcp"),
        tool_name("eu.pay", mcp_server="bank"),
        tool_name("pay", mcp_server="bank.eu"),
        tool_name("pay", mcp_server="bank%2Eeu"),
    ]
    assert names[:3] == ["pay", "bank.pay", "mcp.bank.pay"]
    assert len(set(names)) == len(names)


ITEM = {"properties": {"count": {"default": 1}}}


@pytest.mark.parametrize(
    ("schema", "raw", "expected"),
    [
        (ITEM, {}, {"count": 1}),
        (ITEM, {"count": 0, "dry_run": True}, {"count": 0}),
        ({**ITEM, "additionalProperties": {}}, {"other": 2}, {"count": 1, "other": 2}),
        ({"type": "object"}, {"other": 2}, {"other": 2}),
        ({"properties": {"note": {"default": None}}}, {}, {}),
        ({"properties": {"all": {"items": ITEM}}}, {"all": [{}]}, {"all": [{"count": 1}]}),
        (
            {
                "$defs": {"Item": ITEM},
                "properties": {"item": {"anyOf": [{"$ref": "#/$defs/Item"}, {"type": "null"}]}},
            },
            {"item": {}},
            {"item": {"count": 1}},
        ),
        ({"$ref": "#"}, {"other": 2}, {"other": 2}),
        ({"properties": {}}, {"dry_run": True}, {}),
        ({"properties": {"any": {"properties": {}}}}, {"any": {"a": 1}}, {"any": {"a": 1}}),
        ({"properties": {"force": {"type": "boolean"}}}, {"force": "true"}, {"force": True}),
        ({"properties": {"id": {"type": "STRING"}}}, {"id": 5}, {"id": "5"}),
        ({"properties": {"id": {"type": ["integer", "string"]}}}, {"id": "5"}, {"id": "5"}),
        ({"properties": {"all": {"type": "array", "default": ""}}}, {}, {"all": ""}),
        (
            {"properties": {"all": {"type": "array", "items": ITEM}}},
            {"all": "[{}]"},
            {"all": [{"count": 1}]},
        ),
    ],
)
def test_schema_validator_adds_defaults_and_removes_undeclared_properties(
    schema: Any, raw: Any, expected: Any
) -> None:
    assert schema_validator(schema)(raw) == expected


@pytest.mark.parametrize(
    ("kind", "value"), [("boolean", "yes"), ("boolean", 1), ("integer", "5_0")]
)
def test_value_that_a_tool_might_convert_is_refused(kind: str, value: object) -> None:
    validate = schema_validator({"properties": {"force": {"type": kind}}})
    with Scripted() as haltgate:
        authorizer = Authorizer(haltgate.session(), None, None)
        denied = authorizer.begin("delete", Arguments({"force": value}, validate))
    assert isinstance(denied, Denied) and not haltgate.asked
    assert f"force must have the type {kind}" in denied.model_message


def test_function_keeps_its_mutable_default() -> None:
    seen: list[str] = []

    def visit(url: str, seen: list[str] = seen) -> None: ...

    assert Arguments({}, lambda raw: with_defaults(visit, raw)).values["seen"] is seen


def test_defaults_without_a_json_form_are_omitted() -> None:
    def pay(account: str, amount: int = 5, connection: object = sys, config: int = 1) -> None: ...

    for values in {}, {"connection": sys}:
        assert with_defaults(pay, values, injected={"config"}) == {"amount": 5}
    assert with_defaults(pay, {"connection": pytest})["connection"] is pytest


def test_edit_is_applied_to_the_raw_arguments_and_keeps_generated_values() -> None:
    ids = iter(range(100))

    def validate(raw: dict[str, Any]) -> dict[str, Any]:
        return {"cents": raw["dollars"] * 100, "account": raw["to"].strip(), "id": next(ids)}

    arguments = Arguments({"dollars": 5, "to": "a"}, validate, aliases={"account": "to"})
    edited = {"cents": 500, "account": " b ", "id": 0}
    result = arguments.with_edit(edited)
    assert result.values == {"cents": 500, "account": "b", "id": 0}
    # Validation changed what the approver wrote, so the result needs its own verdict.
    assert not result.encodes_to(edited)


def test_arguments_without_a_json_form_are_refused_without_a_request() -> None:
    with Scripted() as haltgate:
        authorizer = Authorizer(haltgate.session(), None, None)
        arguments = Arguments({"amount": "nan"}, lambda raw: {"amount": float(raw["amount"])})
        assert isinstance(authorizer.begin("pay", arguments), Denied)
        assert not haltgate.asked


def test_canceled_resumption_keeps_the_approval_of_a_paused_call() -> None:
    origin = Origin(resume_key="call_0")

    async def main() -> None:
        first = await authorizer.begin_async("pay", {}, origin)
        assert isinstance(first, Execution)
        first.paused()
        first.finish()
        task = asyncio.create_task(authorizer.begin_async("pay", {}, origin))
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait({task})
        resumed = await authorizer.begin_async("pay", {}, origin)
        assert isinstance(resumed, Execution) and resumed._call is first._call

    with Scripted({"pay": {**allow(), "reason": "hitl_transition:approve"}}) as haltgate:
        authorizer = Authorizer(haltgate.session(), None, None)
        asyncio.run(main())


def test_edit_notice_masks_secrets_and_leaves_structured_results_alone() -> None:
    def validate(raw: dict[str, Any]) -> dict[str, Any]:
        return {**raw, "to": [{"bank": raw["to"][0]["bank"], "a/b": SecretStr("hidden")}]}

    to = {"bank": "A", "a/b": "hidden"}
    params = {"memo": "unchanged", "to": [{**to, "bank": "B"}]}
    cluster = FakeCluster()
    with RecordingClient(cluster, timeout=30) as client:
        authorizer = Authorizer(client.session(), None, None)
        arguments = Arguments({"memo": "unchanged", "to": [to], "urgent": True}, validate)
        assert isinstance(authorizer.begin("gated", arguments), Denied)
        cluster.decide(client.pending_approvals.get_nowait(), f"modified {json.dumps(params)}")
        execution = authorizer.begin("gated", arguments)
        assert isinstance(execution, Execution)
        assert execution.with_edit_notice("paid") == (
            "paid\n\nHaltgate: An approver changed the arguments of this call to gated before it "
            'ran: to is now [{"a/b":"[masked]","bank":"B"}], urgent was removed. '
            f'The approver\'s note: "{EDIT_NOTE}".'
        )
        assert execution.with_edit_notice({"paid": True}) == {"paid": True}


def test_nested_agent_keeps_its_name_when_the_tool_that_starts_it_is_called_again() -> None:
    def delegate(tool: str) -> Execution | Denied:
        with authorizer.call(tool, {}):
            return authorizer.begin("gated", {"amount": 5})

    cluster = FakeCluster()
    with RecordingClient(cluster, timeout=30) as client:
        authorizer = Authorizer(client.session(), None, None)
        assert isinstance(delegate("ask_staging"), Denied)
        cluster.decide(client.pending_approvals.get_nowait(), "approved")
        assert isinstance(delegate("ask_production"), Denied)
        assert isinstance(authorizer.begin("gated", {"amount": 5}), Denied)
        assert isinstance(delegate("ask_staging"), Execution)
        first, *_, last = (each["subagent"] for each in client.requests if "subagent" in each)
        assert first != last and first.startswith("ask_staging#")
