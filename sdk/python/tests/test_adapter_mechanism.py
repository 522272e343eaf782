"""Tests the mechanism that the framework adapters share, without a framework."""

from __future__ import annotations

import sys
from typing import Any

import pytest

from haltgate import Denied
from haltgate._adapter import Authorizer
from haltgate._arguments import Arguments, function_defaults, schema_validator, tool_name
from haltgate.testing import Scripted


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
    ],
)
def test_schema_validator_adds_defaults_and_removes_undeclared_properties(
    schema: Any, raw: Any, expected: Any
) -> None:
    assert schema_validator(schema)(raw) == expected


def test_function_defaults_omit_values_without_a_json_form() -> None:
    def pay(account: str, amount: int = 5, connection: object = sys, config: int = 1) -> None: ...

    assert function_defaults(pay, skip={"config"}) == {"amount": 5}


def test_edit_is_applied_to_the_raw_arguments_and_keeps_generated_values() -> None:
    ids = iter(range(100))

    def validate(raw: dict[str, Any]) -> dict[str, Any]:
        return {"cents": raw["dollars"] * 100, "account": raw["to"].strip(), "id": next(ids)}

    arguments = Arguments({"dollars": 5, "to": "a"}, validate, aliases={"account": "to"})
    edited = {"cents": 500, "account": " b ", "id": 0}
    result = arguments.with_edit(edited)
    assert result.values == {"cents": 500, "account": "b", "id": 0}
    # Validation changed what the approver wrote, so the result needs its own verdict.
    assert not result.has_json_form(edited)


def test_arguments_without_a_json_form_are_refused_without_a_request() -> None:
    with Scripted() as haltgate:
        authorizer = Authorizer(haltgate.session(), None, None)
        arguments = Arguments({"amount": "nan"}, lambda raw: {"amount": float(raw["amount"])})
        assert isinstance(authorizer.begin("pay", arguments), Denied)
        assert not haltgate.asked
