"""Tests the JSON form of Python arguments, and the conversion of an approver's edit back to them."""

from __future__ import annotations

import copy
import json
import re
import subprocess
import sys
import threading
from dataclasses import dataclass, field
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Literal, NamedTuple
from uuid import UUID

import numpy
import pytest
from pydantic import (
    AnyUrl,
    Base64Bytes,
    BaseModel,
    ConfigDict,
    Field,
    PrivateAttr,
    RootModel,
    Secret,
    SecretBytes,
    SecretStr,
    field_serializer,
    field_validator,
)

from haltgate import Denied
from haltgate._edits import apply_edit
from haltgate._params import dump_json, encode_params


class Color(Enum):
    RED = "red"
    BLUE = "blue"


class Alert(Enum):
    RED = "red"


class Level(IntEnum):
    LOW = 1


class Point(NamedTuple):
    x: int
    y: int


@dataclass(frozen=True)
class Refund:
    amount: Decimal


@dataclass(frozen=True)
class Charge:
    amount: Decimal


@dataclass
class Job:
    name: str
    retries: int = field(default=0, init=False)


class Transfer(BaseModel):
    model_config = ConfigDict(extra="allow")

    account: SecretStr = SecretStr("a")
    route: str = Field(default="r", exclude=True)
    note: str = "n"
    amount: int = Field(default=1, le=100)
    payload: Base64Bytes = b""
    _origin: str = PrivateAttr(default="o")
    _lock: Any = PrivateAttr(default_factory=threading.Lock)

    @field_serializer("note")
    def hide_note(self, note: str) -> str:
        return "hidden"


class Shouted(BaseModel):
    text: str

    @field_validator("text")
    @classmethod
    def shout(cls, text: str) -> str:
        return text.upper()


def text(value: object) -> str:
    return dump_json(encode_params({"x": value}).values)


def transfer(**fields: Any) -> Transfer:
    return Transfer(**fields)


def with_origin(origin: str) -> Transfer:
    model = Transfer()
    model._origin = origin
    return model


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ((1, "a"), [1, "a"]),
        ({3, 1, 2}, [1, 2, 3]),
        ({1: "a", None: "b", Color.RED: "c"}, {"1": "a", "null": "b", "red": "c"}),
        (Color.RED, "red"),
        (Level.LOW, 1),
        (date(2026, 1, 2), "2026-01-02"),
        (datetime(2026, 1, 2, 3, tzinfo=timezone.utc), "2026-01-02T03:00:00+00:00"),
        (time(3, 4), "03:04:00"),
        (timedelta(minutes=1, milliseconds=500), 60.5),
        (Decimal("5.00"), 5),
        (Decimal("19.99"), 19.99),
        (Decimal(10**30 + 1), 10**30 + 1),
        (UUID(int=1), "00000000-0000-0000-0000-000000000001"),
        (Path("/etc/passwd"), "/etc/passwd"),
        (ip_address("10.0.0.1"), "10.0.0.1"),
        (b"rm -rf", "rm -rf"),
        (b"\xff", "/w=="),
        (Point(1, 2), [1, 2]),
        (Job("a"), {"name": "a", "retries": 0}),
        (numpy.int64(7), 7),
        (numpy.float32(0.5), 0.5),
        (numpy.bool_(True), True),
        (numpy.array([[1, 2]]), [[1, 2]]),
        (AnyUrl("https://a.example/b"), "https://a.example/b"),
        (RootModel[list[int]]([1]), [1]),
        (SecretBytes(b"key"), "key"),
    ],
    ids=repr,
)
def test_value_has_the_form_that_a_rule_expects(value: object, expected: object) -> None:
    assert json.dumps(json.loads(text(value))["x"]) == json.dumps(expected, sort_keys=True)


def test_plain_json_is_unchanged() -> None:
    params = {"b": [1, 1.0, True, None, "é"], "a": {"$gt": 5}, "__types__": "mine"}
    encoded = encode_params(params)
    assert json.dumps(encoded.values) == json.dumps(params) and not encoded.secret_paths


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({1: "a", "1": "b"}, {1: "b", "1": "a"}),
        ({1: "a", "1": "b"}, {"1": "b"}),
        ({1: "a"}, {"1": "a"}),
        (b"\xff", "/w=="),
        (Color.RED, Alert.RED),
        (Refund(Decimal(5)), Charge(Decimal(5))),
        (re.compile("a"), re.compile("a", re.IGNORECASE)),
        (Transfer(account=SecretStr("a")), Transfer(account=SecretStr("b"))),
        (Transfer(route="a"), Transfer(route="b")),
        (Transfer(note="a"), Transfer(note="b")),
        (transfer(extra="a"), transfer(extra="b")),
        (Transfer(), Transfer(note="n")),
        (with_origin("a"), with_origin("b")),
        (Secret[int](1), Secret[int](2)),
        (Decimal("0.1"), Decimal("0.10000000000000000001")),
        (Decimal("0.10000000000000000001"), Decimal("0.10000000000000000002")),
    ],
)
def test_different_values_have_different_digests(first: object, second: object) -> None:
    # Like the cluster's digest, `json.loads` rounds a fraction to the nearest float.
    assert json.loads(text(first)) != json.loads(text(second))


def test_long_decimal_is_sent_with_all_of_its_digits() -> None:
    amount = Decimal("100.000000000000000000001")
    encoded = copy.deepcopy(encode_params({"x": [amount]}).values)
    assert json.loads(dump_json(encoded), parse_float=Decimal)["x"] == [amount]


def test_secrets_are_located_by_json_pointer() -> None:
    params = {"a/b": [SecretStr("s")], "model": Transfer(), "keys": Secret[Any]({7: "s"})}
    encoded = encode_params(params)
    assert encoded.values["a/b"] == ["s"]
    assert set(encoded.secret_paths) == {
        "/a~1b/0",
        "/model/account",
        "/model/_origin",
        "/keys",
        "/__types__/~1keys",
    }


def circular() -> list[Any]:
    items: list[Any] = []
    items.append(items)
    return items


@pytest.mark.parametrize(
    "value",
    [
        object(),
        iter([1]),
        float("nan"),
        Decimal("NaN"),
        Decimal("1e999999"),
        numpy.float32("nan"),
        "\udcff",
        {"\udcff": 1},
        {SecretStr("key"): 1},
        {1: "a", "1": "b", "1 (int)": "c"},
        pytest.param(10**5000, id="huge integer"),
        pytest.param(circular(), id="circular"),
    ],
)
def test_value_without_a_json_form_is_denied(value: object) -> None:
    with pytest.raises(Denied, match="the argument x") as denied:
        encode_params({"x": value})
    assert denied.value.model_message.encode()


def test_encoding_imports_neither_pydantic_nor_numpy() -> None:
    code = (
        "import sys, pathlib; from haltgate._params import encode_params;"
        "encode_params({'x': pathlib.Path()}); assert not {'pydantic', 'numpy'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.parametrize(
    ("old", "hint", "new", "expected"),
    [
        (Decimal(500), Any, 19.99, Decimal("19.99")),
        (date(2026, 1, 2), Any, "2027-03-04", date(2027, 3, 4)),
        (None, date | None, "2027-03-04", date(2027, 3, 4)),
        (date(2026, 1, 2), date | None, None, None),
        (Color.RED, Any, "blue", Color.BLUE),
        (UUID(int=1), Any, str(UUID(int=2)), UUID(int=2)),
        (Path("/a"), Any, "/b", Path("/b")),
        (b"a", Any, "b", b"b"),
        (b"\xff", Any, "/g==", b"\xfe"),
        (timedelta(1), Any, 90, timedelta(seconds=90)),
        (1.5, float, 2, 2.0),
        ("a", Literal["a", "b"], "b", "b"),
        ((Path("/a"),), Any, ["/a", "/b"], (Path("/a"), Path("/b"))),
        ([], list[Path], ["/b"], [Path("/b")]),
        ({1, 2}, Any, [2], {2}),
        ({1: Decimal(1)}, Any, {"1": 2, "3": 4}, {1: Decimal(2), 3: 4}),
        (Point(1, 2), Any, [1, 3], Point(1, 3)),
        (Refund(Decimal(5)), Any, {"amount": 3}, Refund(Decimal(3))),
        ([Refund(Decimal(5)), Charge(Decimal(6))], Any, [{"amount": 6}], [Charge(Decimal(6))]),
    ],
    ids=repr,
)
def test_edit_gets_the_type_of_its_argument(old: Any, hint: Any, new: Any, expected: Any) -> None:
    assert repr(apply_edit({"x": old}, {"x": new}, {"x": hint})["x"]) == repr(expected)


def test_edit_of_one_field_keeps_the_other_values() -> None:
    original = {"transfer": transfer(account="secret", payload="/w==", extra=1), "tags": ("a",)}
    edited = encode_params(original).values
    edited["transfer"]["amount"] = 7
    result = apply_edit(original, edited)
    assert result.keys() == original.keys() and result["tags"] is original["tags"]
    model = result["transfer"]
    assert (model.amount, model.payload, model.extra) == (7, b"\xff", 1)
    assert model.account.get_secret_value() == "secret"
    assert encode_params(original).values["transfer"]["amount"] == 1


@pytest.mark.parametrize(
    ("old", "hint", "new"),
    [
        (date(2026, 1, 2), Any, "tomorrow"),
        (Color.RED, Any, "green"),
        (Decimal(5), Any, "3"),
        (Decimal(5), Any, True),
        (5, int, "3"),
        (5, int, 2.5),
        ("a", Literal["a", "b"], "c"),
        (Path("/a"), Any, "/b/./c"),
        ((1, 2), tuple[int, int], [1]),
        (Refund(Decimal(5)), Any, {}),
        (Transfer(), Any, encode_params({"x": Transfer()}).values["x"] | {"amount": 101}),
        # The tool would receive "B", but the cluster evaluates "b".
        (Shouted(text="a"), Any, {"text": "b"}),
        # The approver removed one item and changed the other, whose class is therefore unknown.
        ([Refund(Decimal(5)), Charge(Decimal(6))], Any, [{"amount": 7}]),
    ],
    ids=repr,
)
def test_edit_that_does_not_fit_its_argument_is_refused(old: Any, hint: Any, new: Any) -> None:
    with pytest.raises(Denied) as denied:
        apply_edit({"x": old}, {"x": new}, {"x": hint})
    assert denied.value.reason == "invalid_edit"


@pytest.mark.parametrize("value", [float("inf"), float("-inf"), Decimal("Infinity")])
def test_infinity_is_beyond_every_threshold(value: float) -> None:
    largest = sys.float_info.max if value > 0 else -sys.float_info.max
    assert encode_params({"x": value}).values == {"x": largest, "__types__": {"/x": "infinity"}}
