"""Tests `Session.wrap` with the providers' real SDKs, a scripted model server and a fake node."""

from __future__ import annotations

import asyncio
import gc
import inspect
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import anthropic
import openai
import pydantic
import pytest
from fake_node import FakeNode, problem_response, verdict_response
from google import genai
from support.model_server import ModelServer, Reply, ToolCall

from haltgate import Denied, Haltgate, RunStopped, Session, Unavailable, Usage

pytestmark = pytest.mark.suite("python", environment="providers")

TEXT = '{"answer": "one two three four five six"}'
CHAT: Any = {"model": "m", "messages": [{"role": "user", "content": "A marked prompt."}]}
MESSAGE: Any = {**CHAT, "max_tokens": 8000}
RESPONSE: Any = {"model": "m", "input": "A marked prompt."}
NO_THINKING: Any = {"thinking_config": {"thinking_budget": 0}}
GEMINI: Any = {"model": "m", "contents": "A marked prompt."}
OTHER = {"model": "other"}
ADVISOR = {"type": "advisor_20260301", "name": "advisor", **OTHER}


class Answer(pydantic.BaseModel):
    answer: str


# The name of each form starts with its SDK. It ends with "stream" if the response is streamed.
FORMS: dict[str, Callable[[Any], Any]] = {
    "openai chat": lambda c: c.chat.completions.create(**CHAT),
    "openai chat parse": lambda c: c.chat.completions.parse(**CHAT, response_format=Answer),
    "openai chat raw": lambda c: c.chat.completions.with_raw_response.create(**CHAT),
    "openai chat options": lambda c: c.with_options(timeout=30).chat.completions.create(**CHAT),
    "openai chat stream": lambda c: c.chat.completions.create(**CHAT, stream=True),
    "openai chat helper stream": lambda c: c.chat.completions.stream(**CHAT),
    "openai responses": lambda c: c.responses.create(**RESPONSE),
    "openai responses parse": lambda c: c.responses.parse(**RESPONSE, text_format=Answer),
    "openai responses stream": lambda c: c.responses.create(**RESPONSE, stream=True),
    "openai responses helper stream": lambda c: c.responses.stream(**RESPONSE),
    "anthropic": lambda c: c.messages.create(**MESSAGE),
    "anthropic beta": lambda c: c.beta.messages.create(**MESSAGE),
    "anthropic parse": lambda c: c.messages.parse(**MESSAGE, output_format=Answer),
    "anthropic raw": lambda c: c.with_raw_response.messages.create(**MESSAGE),
    "anthropic options": lambda c: c.with_options(max_retries=5).messages.create(**MESSAGE),
    "anthropic stream": lambda c: c.messages.create(**MESSAGE, stream=True),
    "anthropic helper stream": lambda c: c.messages.stream(**MESSAGE),
    "anthropic beta helper stream": lambda c: c.beta.messages.stream(**MESSAGE),
    "google": lambda c: c.models.generate_content(**GEMINI, config=NO_THINKING),
    "google chat": lambda c: c.chats.create(model="m").send_message("A marked prompt."),
    "google stream": lambda c: c.models.generate_content_stream(**GEMINI, config=NO_THINKING),
}
PLAIN = ["openai chat", "openai responses", "anthropic", "google"]
STREAMS = [f"{form} stream" for form in PLAIN]
both_modes = pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])


def new_client(form: str, url: str, is_async: bool = False) -> Any:
    if form.startswith("google"):
        return genai.Client(api_key="key", http_options={"base_url": url})
    if form.startswith("openai"):
        return (openai.AsyncOpenAI if is_async else openai.OpenAI)(
            api_key="k", base_url=f"{url}/v1"
        )
    return (anthropic.AsyncAnthropic if is_async else anthropic.Anthropic)(
        api_key="k", base_url=url
    )


def generate(client: Any, **http_options: Any) -> Any:
    return client.models.generate_content(**GEMINI, config={"http_options": http_options})


def post(client: Any, query: str, body: Any) -> Any:
    """Sends a Gemini request that the SDK's public methods would normalize."""
    return client._api_client.request("post", f"models/m:generateContent{query}", body)


def run(form: str, client: Any, is_async: bool, each: Callable[[Any], object] = id) -> None:
    """Sends a request, and passes its response or each of its events to `each`.

    A stream is closed early if `each` returns `False`.
    """

    async def run_async() -> None:
        result = FORMS[form](client.aio if form.startswith("google") else client)
        result = await result if inspect.isawaitable(result) else result
        if not form.endswith("stream"):
            each(result)
        elif form.startswith("google"):
            await consume(result)
        else:
            async with result as stream:
                await consume(stream)

    async def consume(stream: AsyncIterator[Any]) -> None:
        async for event in stream:
            if each(event) is False:
                break

    if is_async:
        return asyncio.run(run_async())
    result = FORMS[form](client)
    if not form.endswith("stream"):
        each(result)
    elif form.startswith("google"):
        all(each(event) is not False for event in result)
    else:
        with result as stream:
            all(each(event) is not False for event in stream)


@pytest.fixture
def server() -> Iterator[ModelServer]:
    with ModelServer(Reply(TEXT)) as server:
        yield server


@both_modes
@pytest.mark.parametrize("form", FORMS)
def test_every_form_is_limited_and_metered(
    node: FakeNode, session: Session, server: ModelServer, form: str, is_async: bool
) -> None:
    node.handler = lambda request: verdict_response(request, max_output_tokens=700)
    server.script = Reply(
        TEXT, (), 900, 50, cache_read_tokens=300, reasoning_tokens=20, model="m-1", compress=True
    )
    received: list[Any] = []
    run(form, session.wrap(new_client(form, server.url, is_async)), is_async, received.append)
    assert received
    assert [request.max_output_tokens for request in server.requests] == [700]
    (outcome,) = node.outcomes
    names = "model", "tokens_in", "tokens_cached", "tokens_out", "usage_estimated"
    assert [outcome.get(name) for name in names] == ["m-1", 900, 300, 50, None]
    assert "marked" not in repr([node.calls, node.other_requests])


@both_modes
@pytest.mark.parametrize("form", PLAIN + STREAMS)
def test_denial_is_neither_retried_nor_wrapped(
    node: FakeNode, session: Session, server: ModelServer, form: str, is_async: bool
) -> None:
    node.handler = lambda request: verdict_response(
        request, "DENY", reason="budget_exhausted", reason_class="exhausted"
    )
    with pytest.raises(RunStopped, match="budget_exhausted"):
        run(form, session.wrap(new_client(form, server.url, is_async)), is_async)
    assert (len(node.calls), server.requests) == (1, [])


def test_nothing_is_sent_without_a_verdict(
    node: FakeNode, session: Session, server: ModelServer
) -> None:
    node.handler = lambda request: problem_response("AUTHENTICATION_FAILED", 401)
    with pytest.raises(Unavailable):
        run("anthropic", session.wrap(new_client("anthropic", server.url)), False)
    assert server.requests == []


def test_close_waits_for_a_report_that_another_thread_is_preparing(
    node: FakeNode, client: Haltgate
) -> None:
    is_preparing, is_closed = threading.Event(), threading.Event()

    def slow_usage() -> Usage:
        is_preparing.set()
        is_closed.wait(0.2)
        return Usage(1, 1)

    call = client.session().model_call("m", input_tokens=1, max_output_tokens=10).__enter__()
    call._current_usage = slow_usage
    # The thread that receives a halt does this when it cuts a stream.
    threading.Thread(target=call._abandon).start()
    assert is_preparing.wait(30)
    client.close(30)
    report_count = len(node.outcomes)
    is_closed.set()
    assert report_count == 1


@both_modes
@pytest.mark.parametrize("form", STREAMS)
def test_halt_cuts_a_stalled_stream(
    node: FakeNode, client: Haltgate, server: ModelServer, form: str, is_async: bool
) -> None:
    server.script = Reply(TEXT, fault="stall", fault_after=1)
    wrapped = client.session().wrap(new_client(form, server.url, is_async))
    with pytest.raises(RunStopped, match="run_halted:global"):
        run(form, wrapped, is_async, lambda _: node.send_event("halt", "run_halted:global"))
    server.wait_until(lambda: server.requests[0].disconnected)
    client.close(8)
    assert [outcome["usage_estimated"] for outcome in node.outcomes] == [True]


@both_modes
@pytest.mark.parametrize("form", STREAMS)
def test_abandoned_stream_is_charged_an_estimate(
    node: FakeNode, client: Haltgate, server: ModelServer, form: str, is_async: bool
) -> None:
    server.script = Reply(TEXT, fault="stall")
    session = client.session()
    run(form, session.wrap(new_client(form, server.url, is_async)), is_async, lambda _: False)
    gc.collect()
    client.close(8)
    # A slow collection can outlast an attempt, and the client then sends the same report again.
    outcome, *retries = node.outcomes
    assert all(retry == outcome for retry in retries)
    assert outcome["usage_estimated"]
    assert outcome["tokens_in"] > 0 and 0 < outcome["tokens_out"] < 1000


def test_ending_the_session_reports_and_cuts_an_unread_stream(
    node: FakeNode, client: Haltgate, server: ModelServer
) -> None:
    server.script = Reply(TEXT, gate=threading.Event())
    with client.session() as session:
        stream = FORMS["openai chat stream"](session.wrap(new_client("openai", server.url)))
    client.close(8)
    assert [r.path.rpartition("/")[2] for r in node.other_requests[-2:]] == ["outcome", "end"]
    with pytest.raises(RunStopped, match="session_terminated"):
        list(stream)


@pytest.mark.parametrize(
    ("form", "fault"),
    [(form, "no_usage") for form in PLAIN + STREAMS] + [(form, "truncate") for form in STREAMS],
)
def test_response_without_usage_is_charged_an_estimate(
    node: FakeNode, session: Session, server: ModelServer, form: str, fault: Any
) -> None:
    server.script = Reply(TEXT * 10, fault=fault)
    run(form, session.wrap(new_client(form, server.url)), False)
    (outcome,) = node.outcomes
    assert outcome["usage_estimated"]
    assert outcome["tokens_in"] >= server.bill.input_tokens
    assert server.bill.output_tokens <= outcome["tokens_out"] < 1000


def test_each_retry_is_a_call_and_only_a_rejection_is_free(
    node: FakeNode, client: Haltgate, session: Session, server: ModelServer
) -> None:
    replies = [Reply(status=500, headers={"retry-after-ms": "1"}), Reply(fault="disconnect")]
    server.script = lambda request: replies.pop(0) if replies else Reply(TEXT, output_tokens=9)
    run("anthropic", session.wrap(new_client("anthropic", server.url)), False)
    client.close(8)
    assert node.outcomes[0] == {"execution": "not_started"}
    assert sorted(outcome["tokens_out"] for outcome in node.outcomes[1:]) == [9, 8000]


def test_failed_connection_is_free(node: FakeNode, client: Haltgate, session: Session) -> None:
    wrapped = session.wrap(new_client("openai", "http://127.0.0.1:1").with_options(max_retries=0))
    with pytest.raises(openai.APIConnectionError):
        run("openai chat", wrapped, False)
    client.close(8)
    assert node.outcomes == [{"execution": "not_started"}]


@pytest.mark.parametrize("is_requested", [False, True])
def test_usage_chunk_is_passed_on_only_if_requested(
    session: Session, server: ModelServer, is_requested: bool
) -> None:
    create = session.wrap(new_client("openai", server.url)).chat.completions.create
    chunks = list(create(**CHAT, stream=True, stream_options={"include_usage": is_requested}))
    assert "".join(c.choices[0].delta.content or "" for c in chunks if c.choices) == TEXT
    assert any(not chunk.choices for chunk in chunks) == is_requested


def test_default_limit_is_lowered_for_a_model_that_rejects_it(
    session: Session, server: ModelServer
) -> None:
    error = Reply("max_tokens is too large", status=400)
    server.script = lambda request: error if (request.max_output_tokens or 0) > 4096 else TEXT
    create = session.wrap(new_client("openai", server.url)).chat.completions.create
    create(**CHAT)
    with pytest.raises(openai.BadRequestError):
        create(**CHAT, max_tokens=5000)
    assert [request.max_output_tokens for request in server.requests] == [16_384, 8192, 4096, 5000]


def test_anthropic_options_select_the_hold_and_the_price(
    node: FakeNode, session: Session, server: ModelServer
) -> None:
    node.handler = lambda request: verdict_response(request, max_output_tokens=3000)
    extra = {
        "iterations": [{"type": "compaction", "input_tokens": 1000, "output_tokens": 7}],
        "server_tool_use": {"web_search_requests": 2},
        "speed": "fast",
    }
    server.script = Reply(TEXT, (), 900, 50, 100, 300, 200, extra_usage=extra)
    events = session.wrap(new_client("anthropic", server.url)).messages.create(
        **MESSAGE,
        stream=True,
        thinking={"type": "enabled", "budget_tokens": 6000},
        system=[{"type": "text", "text": "x", "cache_control": {"type": "ephemeral", "ttl": "1h"}}],
        tools=[{"type": "web_search_20250305", "name": "web_search", "max_uses": 3}],
    )
    list(events)
    hold = node.model_calls[0]["model_call"]
    assert (hold["cache_write"], hold["min_output_tokens"]) == ("long", 2048)
    assert (hold["hosted_tools"], hold["usage_details"]) == (["web_search"], {"web_searches": 3})
    assert 1024 <= server.requests[0].body["thinking"]["budget_tokens"] < 3000
    (outcome,) = node.outcomes
    assert [outcome[f"tokens_{name}"] for name in ("in", "out", "cache_write")] == [1900, 57, 300]
    assert outcome["usage_details"] == {
        "cache_write_5m_tokens": 100,
        "cache_write_1h_tokens": 200,
        "web_searches": 2,
    }
    assert outcome["price_context"] == {"service_tier": "standard", "speed": "fast"}


def test_hold_covers_all_candidates_and_stored_input(
    node: FakeNode, session: Session, server: ModelServer
) -> None:
    wrapped = session.wrap(new_client("openai", server.url))
    wrapped.chat.completions.create(**CHAT, n=3, service_tier="priority")
    wrapped.responses.create(**RESPONSE, previous_response_id="resp_1")
    wrapped.embeddings.create(**RESPONSE)
    chat, response, embedding = (body["model_call"] for body in node.model_calls)
    assert (chat["candidates"], chat["price_context"]) == (3, {"service_tier": "priority"})
    assert node.outcomes[0]["price_context"] == {"service_tier": "default"}
    assert response["input_tokens"] > 10_000
    assert embedding["max_output_tokens"] == node.outcomes[2]["tokens_out"] == 0
    assert "usage_estimated" not in node.outcomes[2]


def test_llama_server_fields_are_held_and_limited(
    node: FakeNode, session: Session, server: ModelServer
) -> None:
    node.handler = lambda request: verdict_response(request, max_output_tokens=700)
    create = session.wrap(new_client("openai", server.url)).chat.completions.create
    create(**CHAT, max_tokens=10, extra_body={"n_predict": 9000, "n_cmpl": 4})
    create(**CHAT, extra_body={"n_predict": 9000, "best_of": 2})
    holds = [body["model_call"] for body in node.model_calls]
    assert [(h["max_output_tokens"], h["candidates"]) for h in holds] == [(9000, 4), (16_384, 2)]
    limits = [(each.max_output_tokens, each.body["n_predict"]) for each in server.requests]
    assert limits == [(10, 700), (700, 700)]


def test_hold_covers_audio_and_image_output(
    node: FakeNode, session: Session, server: ModelServer
) -> None:
    chat = session.wrap(new_client("openai", server.url)).chat.completions
    chat.create(**CHAT, modalities=["text", "audio"])
    google = session.wrap(new_client("google", server.url))
    google.models.generate_content(**GEMINI, config={"response_modalities": ["TEXT", "IMAGE"]})
    google.models.generate_content(model="gemini-2.5-flash-image", contents="A cat.")
    generate(google, extra_body={"generationConfig": {"responseModalities": [3]}})
    assert [body["model_call"].get("usage_details") for body in node.model_calls] == [
        {f"output_{modality}_tokens": 1} for modality in ("audio", "image", "image", "audio")
    ]


def test_fallbacks_that_name_no_other_model_are_accepted(
    session: Session, server: ModelServer
) -> None:
    create = session.wrap(new_client("anthropic", server.url)).messages.create
    for fallbacks in "default", [{"model": "m"}]:
        create(**MESSAGE, extra_body={"fallbacks": fallbacks})
    assert len(server.requests) == 2


def test_field_mask_cannot_remove_the_usage(session: Session, server: ModelServer) -> None:
    google = session.wrap(new_client("google", server.url))
    with pytest.raises(Denied, match="query parameter fields"):
        post(google, "?fields=candidates", {"contents": []})
    generate(google, headers={"X-Goog-FieldMask": "candidates"})
    (request,) = server.requests
    assert "x-goog-fieldmask" not in request.headers


def test_output_far_beyond_the_limit_is_charged(
    node: FakeNode, session: Session, server: ModelServer
) -> None:
    node.handler = lambda request: verdict_response(request, max_output_tokens=10)
    # The server cuts a reply only if its token count exceeds the limit.
    server.script = Reply("word " * 500, output_tokens=10, fault="no_usage")
    run("openai chat stream", session.wrap(new_client("openai", server.url)), False)
    assert node.outcomes[0]["tokens_out"] >= 500


def test_automatic_function_calling_meters_each_turn(
    node: FakeNode, session: Session, server: ModelServer
) -> None:
    def lookup() -> str:
        """Looks something up."""
        return "found"

    server.script = lambda r: TEXT if r.tool_results else Reply(tool_calls=[ToolCall("lookup")])
    wrapped = session.wrap(new_client("google", server.url))
    chat = wrapped.chats.create(model="m", config={"tools": [lookup]})
    assert chat.send_message("A marked prompt.").text == TEXT
    assert len(node.outcomes) == 2
    assert "hosted_tools" not in node.model_calls[0]["model_call"]


@pytest.mark.parametrize(
    ("sdk", "send"),
    [
        ("openai", lambda c: c.post("/videos", cast_to=object, body={"prompt": "x"})),
        ("openai", lambda c: c.responses.create(**RESPONSE, background=True)),
        ("openai", lambda c: c.responses.connect().enter()),
        ("openai", lambda c: c.with_options(timeout=5).realtime.connect(model="m").enter()),
        ("openai", lambda c: c.responses.create(**RESPONSE, tools=[{"type": "image_generation"}])),
        ("openai", lambda c: c.responses.create(**RESPONSE, extra_body={"n_predict": 9000})),
        ("openai", lambda c: c.responses.create(**RESPONSE, extra_body={"max_tokens": 9000})),
        ("openai", lambda c: c.responses.create(**RESPONSE, extra_body={"n": 8})),
        ("openai", lambda c: c.chat.completions.create(**CHAT, max_tokens=-1)),
        ("openai", lambda c: c.chat.completions.create(**MESSAGE, extra_body={"n_predict": -1})),
        ("openai", lambda c: c.chat.completions.create(**CHAT, extra_body={"models": ["m", "x"]})),
        ("anthropic", lambda c: c.messages.create(**MESSAGE, extra_body={"fallbacks": [OTHER]})),
        ("anthropic", lambda c: c.messages.create(**MESSAGE, tools=[ADVISOR])),
        ("anthropic", lambda c: c.messages.batches.create(requests=[])),
        ("google", lambda c: c.interactions.create(model="m", input="x")),
        ("google", lambda c: c.aio.live.connect(model="m")),
    ],
)
def test_request_that_cannot_be_metered_is_refused(
    session: Session, server: ModelServer, sdk: str, send: Callable[[Any], object]
) -> None:
    with pytest.raises(Denied, match="not_metered"):
        send(session.wrap(new_client(sdk, server.url)))
    assert server.requests == server.other_requests == []


def test_free_requests_need_no_verdict(
    node: FakeNode, session: Session, server: ModelServer
) -> None:
    session.wrap(new_client("openai", server.url)).models.list()
    session.wrap(new_client("anthropic", server.url)).messages.count_tokens(**CHAT)
    session.wrap(new_client("google", server.url)).models.count_tokens(**GEMINI)
    assert (len(server.other_requests), node.calls) == (3, [])


@pytest.mark.parametrize("form", PLAIN)
def test_original_is_unchanged_and_wrapping_twice_counts_once(
    node: FakeNode, session: Session, server: ModelServer, form: str
) -> None:
    original = new_client(form, server.url)
    with session.wrap(session.wrap(original), subagent="writer") as wrapped:
        assert type(wrapped) is type(original)
        run(form, wrapped, False)
    del wrapped
    gc.collect()
    run(form, original, False)
    assert len(server.requests) == 2
    assert [body["subagent"] for body in node.model_calls] == ["writer"]


def test_copy_with_another_http_client_is_metered(
    node: FakeNode, session: Session, server: ModelServer
) -> None:
    wrapped = session.wrap(new_client("openai", server.url))
    run("openai chat", wrapped.with_options(http_client=openai.DefaultHttpxClient()), False)
    assert len(node.outcomes) == 1


@pytest.mark.parametrize(("prefix", "calls"), [("/secret", 0), ("/secret2", 1)])
def test_request_through_the_proxy_is_not_counted_twice(
    node: FakeNode,
    session: Session,
    server: ModelServer,
    monkeypatch: pytest.MonkeyPatch,
    prefix: str,
    calls: int,
) -> None:
    monkeypatch.setenv("HALTGATE_PROXY_URL", f"{server.url}/secret")
    run("openai chat", session.wrap(new_client("openai", server.url + prefix)), False)
    assert (len(server.requests), len(node.calls)) == (1, calls)


def test_other_objects_cannot_be_wrapped(session: Session) -> None:
    with pytest.raises(TypeError, match="cannot wrap an object of type module"):
        session.wrap(openai)
