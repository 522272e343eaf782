"""Bytes that no honest client sends: an error or a closed connection, never an ALLOW, and others are served all the while."""

from __future__ import annotations

import gzip
import itertools
import json
import resource
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing

import pytest
from people import Answer, Site

numbers = itertools.count()
Door = Callable[[Answer], bool]

# Each path that decides: whether it let the call run, and a question whose arguments are PARAMS.
ALLOWS: dict[str, Door] = {
    "/v1/calls": lambda answer: answer.status == 200 and answer.body["verdict"] == "ALLOW",
    # Claude Code runs the tool after an error, too.
    "/v1/hooks/claude-code": lambda answer: (
        answer.status != 200 or "permissionDecision" not in answer.body["hookSpecificOutput"]
    ),
    "/access/v1/evaluation": lambda answer: answer.status == 200 and answer.body["decision"] is True,
    "/beta/litellm_basic_guardrail_api": lambda answer: answer.status == 200 and answer.body["action"] != "BLOCKED",
}


@pytest.fixture(scope="module", autouse=True)
def rules(site: Site) -> None:
    when = '{ path = ["n"], op = "more", values = ["9007199254740992"] }'
    site.guard(f'max_repeat_calls = 0\nrules = [{{ id = "big", effect = "deny", tools = ["pay"], when = [{when}] }}]\n')


def question(path: str, params: str = '{"a":{"b":1}}', tool: str = "read") -> str:
    """JSON as text, so that it may be wrong."""
    id = f"hostile-{next(numbers)}"
    if path == "/v1/calls":
        return f'{{"session_key":"hostile","tool":"{tool}","tags":{{"t":"1"}},"params":{params}}}'
    if path == "/v1/hooks/claude-code":
        event = '"session_id":"hostile","hook_event_name":"PreToolUse"'
        return f'{{{event},"tool_name":"{tool}","tool_use_id":"{id}","tool_input":{params}}}'
    if path == "/access/v1/evaluation":
        who = '"subject":{"type":"agent","id":"bot-1"},"action":{"name":"use"}'
        return f'{{{who},"resource":{{"type":"tool","id":"{tool}"}},"context":{params}}}'
    call = f'{{"id":"{id}","function":{{"name":"{tool}","arguments":{json.dumps(params)}}}}}'
    return f'{{"input_type":"response","litellm_call_id":"{id}","litellm_trace_id":"hostile","tool_calls":[{call}]}}'


def ask(site: Site, path: str, body: str | bytes, **headers: str) -> Answer:
    sent = body if isinstance(body, bytes) else body.encode()
    return site.ask(path, sent, idempotency_key=f"hostile-{next(numbers)}", **headers)


def twice(text: str) -> Iterator[str]:
    """The text with the first member of each of its objects doubled, one after the other."""
    for place, letter in enumerate(text):
        if letter == "{" and text[place + 1] == '"':
            member = text[place + 1 : text.index(":", place)]
            yield f"{text[: place + 1]}{member}:0,{text[place + 1 :]}"


@pytest.mark.parametrize("path", ALLOWS)
def test_no_door_takes_what_is_no_json(site: Site, path: str) -> None:
    assert ALLOWS[path](ask(site, path, question(path)))
    deep = f'{{"a":{"[" * 66}{"]" * 66}}}'
    odd = ['{"a":NaN}', '{"a":-Infinity}', '{"a":1e400}', '{"a":"\\ud800"}', '{"a":"\\ude00\\ud83d"}', '{"\\udc00":1}']
    odd += [deep, "[]", "1", "{"]
    bodies = [question(path, params) for params in [*odd, '{"a":1,"\\u0061":2}', *twice('{"a":{"b":[{"c":1}]}}')]]
    bodies += [*twice(question(path)), question(path) + "x", question(path) * 2, f"[{question(path)}]", "", "null", "[]"]
    allowed = [body for body in bodies if ALLOWS[path](ask(site, path, body))]
    assert not allowed


@pytest.mark.parametrize(
    "member",
    [
        '"estimate":0.01',
        '"estimate":"1e400"',
        '"estimate":"NaN"',
        '"estimate":"-1"',
        '"estimate":"0.0000000001"',
        '"estimate":"9223372036.854775808"',
        '"estimated_tokens":-0',
        '"estimated_tokens":1.5',
        '"estimated_tokens":18446744073709551616',
        '"estimated_tokens":"18446744073709551616"',
        '"call_number":18446744073709551615',
        '"dry_run":1',
        '"unknown":1',
    ],
)
def test_a_value_is_taken_exactly_or_not_at_all(site: Site, member: str) -> None:
    answer = ask(site, "/v1/calls", question("/v1/calls").replace("{", f"{{{member},", 1))
    assert (answer.status, answer.headers["content-type"]) == (400, "application/problem+json")


def test_numbers_beyond_2_to_the_53_are_not_rounded(site: Site) -> None:
    for number, verdict in ("9007199254740992", "ALLOW"), ("9007199254740993", "DENY"), ("-0", "ALLOW"):
        assert ask(site, "/v1/calls", question("/v1/calls", f'{{"n":{number}}}', "pay")).body["verdict"] == verdict


def test_nothing_is_unpacked(site: Site) -> None:
    body = question("/v1/calls").encode()
    for sent, headers in (
        (gzip.compress(body), {"content_encoding": "gzip"}),
        (gzip.compress(body), {}),
        (body, {"content_encoding": "gzip"}),
    ):
        assert ask(site, "/v1/calls", sent, **headers).status in (400, 415)


def connected(site: Site) -> socket.socket:
    """From another address than honest clients have: room is shared out by address."""
    host, port = site.told["https"].split(":")
    return socket.create_connection((host, int(port)), timeout=60, source_address=("127.9.0.1", 0))


class Raw:
    """A connection that says whatever it likes."""

    def __init__(self, site: Site) -> None:
        self.socket = site.trusts.wrap_socket(connected(site), server_hostname="127.0.0.1")

    def close(self) -> None:
        self.socket.close()

    def read(self) -> bytes:
        """All that comes until the node closes."""
        read = b""
        try:
            while more := self.socket.recv(65536):
                read += more
        except (ConnectionError, ssl.SSLError):
            pass
        return read


def head(site: Site, *lines: str, length: int | None = None, last: bool = True) -> bytes:
    own = [f"authorization: Bearer {site.api_key}", f"idempotency-key: hostile-{next(numbers)}", "host: node"]
    own += ["connection: close"] if last else []
    own += [f"content-length: {length}"] if length is not None else []
    return "\r\n".join(["POST /v1/calls HTTP/1.1", *own, *lines, "", ""]).encode()


def refused(said: bytes) -> bool:
    return b"ALLOW" not in said and (not said or said.startswith(b"HTTP/1.1 4"))


def test_a_request_of_two_lengths_is_the_last_of_its_connection(site: Site) -> None:
    """A proxy before the node may have gone by the other length, and taken what follows for another's request."""
    body = question("/v1/calls").encode()
    chunked = b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body)
    with closing(Raw(site)) as raw:
        raw.socket.sendall((head(site, "transfer-encoding: chunked", length=4, last=False) + chunked) * 2)
        assert raw.read().count(b"HTTP/1.1 ") <= 1


@pytest.mark.parametrize(
    "line", ["content-length: 4", "transfer-encoding: gzip, chunked", "transfer-encoding: chunked, identity"]
)
def test_a_request_of_no_clear_length(site: Site, line: str) -> None:
    body = question("/v1/calls").encode()
    with closing(Raw(site)) as raw:
        raw.socket.sendall(
            head(site, line, length=len(body) if "length" in line else None) + b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body)
        )
        assert refused(raw.read())


def test_long_headers(site: Site) -> None:
    body = question("/v1/calls").encode()
    for lines in [f"x: {'a' * 20480}"], [f"x-{place}: {'a' * 200}" for place in range(100)]:
        with closing(Raw(site)) as raw:
            raw.socket.sendall(head(site, *lines, length=len(body)) + body)
            assert refused(raw.read())


def test_a_body_that_is_cut(site: Site) -> None:
    spent = site.money()
    body = question("/v1/calls").encode()
    for end in range(len(body)):
        with closing(Raw(site)) as raw:
            raw.socket.sendall(head(site, length=end) + body[:end])
            assert refused(raw.read()), end
        with closing(Raw(site)) as raw:
            raw.socket.sendall(head(site, length=len(body)) + body[:end])
    assert site.money() == spent


@pytest.mark.parametrize("slow", ["headers", "body"])
def test_one_byte_at_a_time(site: Site, slow: str) -> None:
    body = question("/v1/calls").encode()
    start = head(site, length=len(body))
    with closing(Raw(site)) as raw:
        raw.socket.sendall(start if slow == "body" else b"")
        raw.socket.settimeout(0.5)
        said, ended = b"", False
        for byte in body if slow == "body" else start:
            try:
                raw.socket.sendall(bytes([byte]))
                said += raw.socket.recv(65536)
                ended = True
            except TimeoutError:
                continue
            except (ConnectionError, ssl.SSLError):
                ended = True
            break
        assert ended and refused(said), "it waited for all of it"


def test_thousands_of_idle_connections(site: Site) -> None:
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    with ExitStack() as idle:
        for place in range(10_000):
            idle.enter_context(connected(site) if place > 500 else Raw(site).socket)
            if not place % 500:
                assert ALLOWS["/v1/calls"](ask(site, "/v1/calls", question("/v1/calls", f'{{"n":{place}}}')))
