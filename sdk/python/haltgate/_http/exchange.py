"""Sends one HTTP request as a model call, whichever library the application uses.

The module of each library describes its request as an `Outgoing`, and passes it to `send` or
`send_async`. These decide whether it is a model request, obtain the hold, and report the usage.

An unknown path is refused, so a new API cannot spend money unnoticed. A denial does not derive from
the error class of the provider's SDK, because an application that retries those errors would catch
`RunStopped` too.
"""

from __future__ import annotations

import os
import re
import socket
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, MutableMapping
from contextlib import contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache
from typing import Any, Protocol
from urllib.parse import unquote, urlsplit

from haltgate._adapters.interception import assigned
from haltgate._http.timeouts import LateResponse
from haltgate._models import providers
from haltgate._models.call import ModelCall, stopped_error, warn_once
from haltgate._models.constants import TIMEOUT_STATUSES
from haltgate._models.json_values import parse, text
from haltgate._models.providers import Provider, Route
from haltgate._models.request import ModelRequest, not_metered
from haltgate._models.response import ResponseMeter
from haltgate._models.run_proxy import is_proxied, provider_behind_proxy, shares_budgets
from haltgate._tags import TAGS_HEADER, tags_header
from haltgate._transport.client_logic import Steps, encode_json, new_attempt_token, new_id
from haltgate._transport.http import log
from haltgate._transport.requests import CallRequest
from haltgate.verdict import Denied, RunStopped, stops_run

FIELD_MASK = "x-goog-fieldmask"
"""A header that is removed, because it could hide the usage of a response."""
# After these errors of the libraries, the provider has not received the request or has rejected it.
_FREE_ERRORS = {
    *("ConnectError", "ConnectTimeout", "PoolTimeout", "ProxyError", "UnsupportedProtocol"),
    *("LocalProtocolError", "HTTPStatusError", "ConnectTimeoutError", "EndpointConnectionError"),
    *("ProxyConnectionError", "ClientConnectorError", "ConnectionTimeoutError"),
    *("ClientHttpProxyError", "URLError"),
}
# The number of lower output limits to try if a model rejects the default one.
_MAX_LIMIT_RETRIES = 3
# The host and path of the request that this context is metering. One library can send through
# another, and a wrapped client sends through the original one.
_sending: ContextVar[object] = ContextVar("haltgate_sending", default=None)


class Incoming(Protocol):
    """A response whose body has not been read. An async library has coroutines as methods."""

    status: int
    content_type: str
    original: Any
    """The library's own response."""

    def chunks(self) -> Any:
        """Returns an iterator over the decompressed body."""

    def close(self) -> Any: ...

    def socket(self) -> Any:
        """Returns the socket, if it is still open and carries only this response."""

    def with_body(self, body: bytes | Stream) -> Any:
        """Returns a response of the library that has this body."""


class Outgoing(Protocol):
    """A request that has not been sent.

    An async library has coroutines as `read` and `send`. Its method `track_progress(on_timeout)`
    prepares a `BackgroundRequest`, and returns a function that tells whether the request is
    certainly unsent. It can pass a timeout error to `on_timeout` instead of closing the connection.
    """

    method: str
    url: str
    headers: MutableMapping[str, Any]
    """Both `forward` and `send` send a `TAGS_HEADER` that is set here."""
    can_sign: bool
    """Whether `send` signs a changed body again."""

    def proxy(self) -> str | None:
        """Returns the URL of the HTTP proxy through which the request will pass."""

    def read(self) -> Any:
        """Returns the body, which can still be sent afterward."""

    def forward(self) -> Any:
        """Sends the request unchanged, and returns the library's response."""

    def send(self, body: bytes) -> Any:
        """Sends the request with another body, and returns an `Incoming`."""


@dataclass(frozen=True)
class Metering:
    """How the requests of a client are metered."""

    session: Any
    subagent: str | None = None
    providers: Mapping[str, Provider | None] = field(default_factory=dict)
    """The provider at each URL prefix that the application has named. `None` means no provider."""
    is_model_client: bool = False
    """Whether every host that the client contacts serves models."""
    model_host: str | None = None
    """The host of the model client that is sending. It can also contact others to sign in."""
    counts_unknown_paths: bool = False
    """Whether an open model call already covers a request whose path is not supported."""
    counts_unknown_options: bool = False
    """The same for a request with an option that is not supported."""


def send(request: Outgoing, metering: Metering) -> Any:
    """Returns the library's response, or raises `Denied`."""
    target = Target(request, metering)
    if not (target.is_metered() and (parsed := target.parse(request.read()))):
        return request.forward()
    exchange = _Exchange(target, parsed)
    metering.session._transport._run(exchange.authorize())
    while True:
        watching = nullcontext() if exchange.is_incremental else exchange.late.watching()
        with exchange.sending() as body, watching:
            response: Incoming = request.send(body)
            try:
                if exchange.is_stream(response):
                    return response.with_body(exchange.stream(response, SyncStream))
                content = None if exchange.is_unread else b"".join(response.chunks())
            except BaseException:
                response.close()
                raise
            exchange.read(response, content)
        if not exchange.lower_rejected_limit(response, content):
            exchange.call.__exit__(None, None, None)
            return response.original if content is None else response.with_body(content)


async def send_async(request: Outgoing, metering: Metering) -> Any:
    """Returns the library's response, or raises `Denied`."""
    target = Target(request, metering)
    if not (target.is_metered() and (parsed := target.parse(await request.read()))):
        return await request.forward()
    exchange = _Exchange(target, parsed)
    await metering.session._run_async(exchange.authorize())
    # Synchronous programs do not pay for the import of asyncio.
    from haltgate._http import background

    if exchange.is_incremental or not background.is_asyncio():
        return await _attempt_async(request, exchange, lambda: True)
    task = background.BackgroundRequest(exchange.call)
    return await task.run(request, _attempt_async(request, exchange, lambda: task.has_caller))


async def _attempt_async(
    request: Outgoing, exchange: _Exchange, has_caller: Callable[[], bool]
) -> Any:
    while True:
        with exchange.sending() as body:
            response: Incoming = await request.send(body)
            try:
                if exchange.is_stream(response):
                    if not has_caller():
                        return await response.close()
                    return response.with_body(exchange.stream(response, AsyncStream))
                content = None
                if not exchange.is_unread:
                    content = b"".join([chunk async for chunk in response.chunks()])
            except BaseException:
                await response.close()
                raise
            exchange.read(response, content)
        if not (has_caller() and exchange.lower_rejected_limit(response, content)):
            await exchange.call.__aexit__(None, None, None)
            return response.original if content is None else response.with_body(content)


class Target:
    """Decides whether a request is metered, refused or left alone."""

    def __init__(self, request: Outgoing, metering: Metering) -> None:
        self._request, self.metering, self._url = request, metering, urlsplit(request.url)
        self.address = self._url.hostname, unquote(self._url.path)
        self.is_guess = False
        """Whether only the path suggests that the server has models."""
        self._route: Route | None = None

    def is_metered(self) -> bool:
        """Returns whether the URL is that of a model API, or raises `Denied`."""
        request, session = self._request, self.metering.session
        is_websocket = "upgrade" in request.headers
        is_free = request.method in ("GET", "HEAD", "DELETE", "OPTIONS") and not is_websocket
        # Google's SDK sends the contents of a file to a URL that the provider chooses.
        if is_free or "x-goog-upload-command" in request.headers or _sending.get() == self.address:
            return False
        self._route, must_be_known = self._find_route()
        if not (self._route.api if self._route else must_be_known):
            return False
        reaches_proxy = is_proxied(request.url, request.proxy())
        if reaches_proxy and session._tags:
            request.headers[TAGS_HEADER] = tags_header(self._header(TAGS_HEADER), session._tags)
        if reaches_proxy and (not self._route or shares_budgets(session)):
            # The proxy meters or refuses this request, but it does not know this session.
            if reason := session.halted:
                raise stopped_error(reason)
            return False
        if not (self._route or self.metering.counts_unknown_paths):
            raise not_metered(f"the request {request.method} {self._url.hostname}{self._url.path}")
        return bool(self._route)

    def parse(self, content: bytes) -> ModelRequest | None:
        """Reads the body of a request for which `is_metered` is true, or raises `Denied`."""
        assert self._route
        if self.is_guess and not (
            self._route.model or text(parse(content), "model") or b'; name="model"' in content
        ):
            return None
        is_signed = self._header("authorization").startswith("AWS4-") and not self._request.can_sign
        content_type = self._header("content-type")
        try:
            parsed = ModelRequest(self._route, content, self._url.query, content_type, is_signed)
        except Denied:
            # Any service can have a path such as `/model/NAME/invoke`.
            is_other_service = self.is_guess and self._route.family == "bedrock"
            if is_other_service or self.metering.counts_unknown_options:
                return None
            raise
        parsed.read_cloud_options(self._url.path, self._header)
        return parsed

    def _find_route(self) -> tuple[Route | None, bool]:
        """Returns the route, and whether a request without one could be billed by a provider."""
        method, url, path = self._request.method, self._request.url, self._url.path
        named = self.metering.providers
        prefixes = [each for each in named if not each or f"{url}/".startswith(f"{each}/")]
        if prefixes:
            if not (provider := named[max(prefixes, key=len)]):
                return None, False
        elif provider := providers.provider_at(self._url.hostname or ""):
            route = providers.route(provider, method, path)
            if route or not provider.get("has_shared_hosts"):
                return route, True
            if not (self.metering.is_model_client or providers.route_end(provider, method, path)):
                may_be_billed = method == "POST" and not path.endswith("/token")
                if may_be_billed and not self.metering.counts_unknown_paths:
                    _warn_about_unknown_api(self._url.hostname)
                return None, False
        provider = provider or provider_behind_proxy(url)
        route = providers.route_end(provider, method, path)
        is_model_host = self.metering.model_host == (self._url.hostname or "")
        if prefixes or is_model_host or self.metering.is_model_client:
            return route, not path.endswith("/token")
        # Other services also have paths such as `/messages`.
        self.is_guess = not provider
        is_likely = provider or re.search(r"/v\d|/chat/|/model/|/deployments/", path)
        return route if is_likely else None, False

    def _header(self, name: str) -> str:
        value = self._request.headers.get(name, "")
        return value.decode("latin-1") if isinstance(value, bytes) else str(value)


@cache
def _warn_about_unknown_api(host: str) -> None:
    log.warning(
        "a request to %s was NOT metered, because Haltgate does not know its API; if it calls a "
        "model, use an adapter or session.model_call; otherwise, pass providers={URL: None} to "
        "haltgate.init",
        host,
    )


class _Exchange:
    """The attempts to send a request, which share one model call. The methods perform no I/O."""

    def __init__(self, target: Target, request: ModelRequest) -> None:
        self._target, self._request, self._retries = target, request, 0
        self.is_unread = False
        """Whether the response is audio, which has no usage and is played while it arrives."""
        self.call: ModelCall = target.metering.session.model_call(
            request.model, subagent=target.metering.subagent, **request.model_call_options()
        )
        self.is_incremental = request.is_streamed or request.api == "speech"
        """Whether the response is passed on while it arrives."""
        self.late = LateResponse(self.call)

    def authorize(self) -> Steps[None]:
        """Returns if the request may be sent, and raises `Denied` otherwise."""
        for model in self._request.other_models:
            try:
                yield from self._check_other_model(model)
            except BaseException:
                if (outer := self.call._call_for_same_request()) and not outer._outcome:
                    outer.not_started()
                raise
        yield from self.call._authorize()
        for warning in self._request.warnings:
            warn_once(warning)

    def _check_other_model(self, model: str) -> Steps[None]:
        """Raises `Denied` unless a dry run allows the model without approval."""
        request = {"input_tokens": 0, "provider": self._request.price_provider}
        fields = {"model": model, "tags": self._request.tags or None}
        body = encode_json({**fields, "model_call": request, "dry_run": True})
        call = CallRequest(new_id(), new_attempt_token(), body)
        verdict = yield from self.call._session._ask(call, 0)
        if verdict.reason_class != "allowed":
            reason = verdict.reason.removeprefix("dry_run:")
            message = f"Haltgate refused a request that also uses the model {model} ({reason})"
            kind = RunStopped if stops_run(verdict) else Denied
            raise kind(message, reason=reason, model_message=f"{message}.", verdict=verdict)

    @contextmanager
    def sending(self) -> Iterator[bytes]:
        """Provides the body to send, and reports the call if the block fails."""
        call = self.call
        self._meter = ResponseMeter(self._request, call.max_output_tokens)
        call._current_usage, call._outcome = self._meter.usage, None
        covered_tokens = 0 if call.verdict is None else call.verdict.covered_input_tokens
        limit = None if call._is_unlimited else call.max_output_tokens
        try:
            with assigned(_sending, self._target.address):
                yield self._request.content(limit, covered_tokens)
        except BaseException as error:
            if self.late.finish(self._meter):
                raise
            # requests wraps the errors of urllib3.
            causes = error, *(getattr(each, "reason", None) for each in error.args[:1])
            kinds = {kind.__name__ for each in causes for kind in type(each).__mro__}
            status = getattr(getattr(error, "response", None), "status_code", None)
            if kinds & _FREE_ERRORS and status not in TIMEOUT_STATUSES:
                call.not_started()
            call._abandon(error)
            raise

    def is_stream(self, response: Incoming) -> bool:
        """Reads the head of a response, and returns whether events follow it."""
        if response.status in TIMEOUT_STATUSES:
            self._meter.is_complete = True
            return False
        if not 200 <= response.status < 300:
            self.call.not_started()
            return False
        kind = response.content_type.lower()
        has_events = "event-stream" in kind or "eventstream" in kind
        self.is_unread = self._request.api == "speech" and not has_events
        self._meter.is_stream = has_events or (self._request.is_streamed and "/json" not in kind)
        return self._meter.is_stream and not self.is_unread

    def stream(self, response: Incoming, kind: type[Stream]) -> Stream:
        stream = kind(response, self.call, self._meter)
        self.call._session._open_streams.add(stream)
        self.call.raise_if_stopped()
        return stream

    def read(self, response: Incoming, content: bytes | None) -> None:
        if response.status < 300:
            self._meter.read_body(content or b"")

    def lower_rejected_limit(self, response: Incoming, content: bytes | None) -> bool:
        """Prepares another attempt if the provider rejected the limit that the SDK added."""
        if response.status not in (400, 422) or self._retries >= _MAX_LIMIT_RETRIES:
            return False
        if self.call._is_unlimited:
            return False
        if limit := self._request.limit_after_error(self.call.max_output_tokens, content or b""):
            self.call.max_output_tokens, self._retries = limit, self._retries + 1
        return bool(limit)


class Stream:
    """The body of a streamed response. Its call is reported before its last event is passed on."""

    def __init__(self, response: Incoming, call: ModelCall, meter: ResponseMeter) -> None:
        self._response, self._call, self._meter = response, call, meter
        self._cut_reason: str | None = None

    def cut(self, reason: str) -> None:
        """Stops the stream from any thread, even while the application waits for an event."""
        if self._meter.is_complete or self._call._pid != os.getpid():
            return
        self._cut_reason = reason
        # A custom transport may have no socket.
        with suppress(Exception):
            tcp = self._response.socket()
            # The method of a TLS socket would also discard state that the reader is using.
            kind = socket.socket if isinstance(tcp, socket.socket) else type(tcp)
            kind.shutdown(tcp, socket.SHUT_RDWR)
        self.abandon()

    def abandon(self) -> None:
        """Reports the call without waiting, because garbage collection can close a response."""
        self._call._abandon()

    def _unless_cut(self, events: Iterable[bytes]) -> Iterator[bytes]:
        for event in events:
            self._raise_if_cut()
            yield event

    def _raise_if_cut(self) -> None:
        if self._cut_reason:
            raise stopped_error(self._cut_reason) from None

    @contextmanager
    def _reading(self) -> Iterator[None]:
        """Reports a stream that ends early, and replaces the error that a cut causes."""
        try:
            yield
        except BaseException as error:
            self._call._abandon(error)
            if isinstance(error, Exception):
                self._raise_if_cut()
            raise


class SyncStream(Stream):
    def __iter__(self) -> Iterator[bytes]:
        with self._reading():
            for chunk in self._response.chunks():
                for event in self._unless_cut(self._meter.read_chunk(chunk)):
                    if self._meter.is_complete:
                        self._call.__exit__(None, None, None)
                    yield event
            self._raise_if_cut()
            rest = self._meter.read_end()
            self._call.__exit__(None, None, None)
            yield from rest


class AsyncStream(Stream):
    async def __aiter__(self) -> AsyncIterator[bytes]:
        with self._reading():
            async for chunk in self._response.chunks():
                for event in self._unless_cut(self._meter.read_chunk(chunk)):
                    if self._meter.is_complete:
                        await self._call.__aexit__(None, None, None)
                    yield event
            self._raise_if_cut()
            rest = self._meter.read_end()
            await self._call.__aexit__(None, None, None)
            for event in rest:
                yield event


def without_length(headers: Any, *others: str) -> Any:
    """Removes the headers that describe a body that is replaced, and returns `headers`."""
    for name in "content-length", "content-encoding", *others:
        if name in headers:
            del headers[name]
    return headers
