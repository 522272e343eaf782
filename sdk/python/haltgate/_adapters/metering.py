"""The metering of model calls that all framework adapters share.

An adapter creates a `Meter` for each request that its framework is about to send to a model. It
enters the meter, writes `Meter.limit` into the request, sends the request, and passes the usage to
`Meter.done`. If the model rejects the default output limit, the meter lowers `Meter.limit` and
sends the request again, so an adapter must read the limit for each attempt.

The HTTP layer takes over the meter's call if it sees the request (see `ModelCall._take_over`), so a
meter reports only the other requests. One to the proxy of `haltgate run` is only checked with a dry
run, because the proxy counts it.

If the meter's hold is too small, the HTTP layer replaces the call, and both count toward limits on
calls. The session's later holds for that model therefore cover a request like the one that the
layer saw (see `_ExpectedRequest`).

Model hooks often surround retries and fallbacks, so an adapter meters at the innermost point that
its framework offers. It raises a stop as an exception that the framework does not retry, because a
tool result would need another model call.
"""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, AsyncIterable, Callable, Iterator, Mapping
from contextlib import AbstractContextManager, suppress
from contextvars import copy_context
from typing import TYPE_CHECKING, Any, TypeVar
from urllib.parse import urlsplit

from haltgate._adapters.authorizer import Authorizer, cancel_on_halt
from haltgate._adapters.interception import assigned
from haltgate._http import hooks
from haltgate._http.background import BackgroundRequest, is_asyncio
from haltgate._models.call import (
    DEFAULT_OUTPUT_TOKENS,
    FALLBACK_OUTPUT_TOKENS,
    LIMIT_ERROR,
    ModelCall,
    enclosing_call,
    proxied_session,
    warn_once,
)
from haltgate._models.constants import (
    BYTES_PER_ESTIMATED_TOKEN,
    TIMEOUT_STATUSES,
    USEFUL_OUTPUT,
)
from haltgate._models.estimate import text_tokens
from haltgate._models.run_proxy import https_proxy, is_proxied, proxy_url, shares_budgets
from haltgate._models.usage import Usage, _lost_output, estimate_input_tokens
from haltgate._transport.client_logic import Steps, encode_json, new_attempt_token, new_id
from haltgate._transport.http import log
from haltgate._transport.requests import CallRequest
from haltgate.verdict import Denied, RunStopped, Unavailable, stops_run

if TYPE_CHECKING:
    from typing_extensions import Self

T = TypeVar("T")

UNKNOWN_MODEL = "unknown"
"""The name of a model that the framework does not name. It has the fallback price."""
# An adapter sees a request before it is put into the provider's format, which adds IDs and markup
# to each message and tool. Providers also add their own instructions on how to use tools.
_TOKENS_PER_ITEM = 32
_TOKENS_PER_REQUEST = 512
# A request waits this many seconds for a rate limit, as a provider's SDK would.
_MAX_RATE_LIMIT_WAIT = 60.0
# The prefixes with which LiteLLM and Google's SDK qualify the name of a model.
_MODEL_PREFIXES = ("openai/", "anthropic/", "gemini/", "models/")
# The attributes in which the frameworks' models keep a provider's client, and a client its URL.
_CLIENT_PATHS = ("root_client", "_client", "client", "api_client", "anthropic_client", "")
_URL_PATHS = ("base_url", "_api_client._http_options.base_url", "meta.endpoint_url", "api_base")
# The frameworks' names for hosted providers whose models may have no URL that an adapter can find.
_HOSTED_PROVIDER = re.compile("google|vertex|bedrock|cohere|xai")


class Meter:
    """A sync or async context manager that authorizes a model request and reports its usage."""

    def __init__(
        self,
        authorizer: Authorizer,
        model: object,
        prompt: object,
        *,
        limit: float | None = None,
        can_limit: bool = True,
        thinking: object = None,
        provider: str | None = None,
        subagent: str | None = None,
        client: object = None,
        input_tokens: int = 0,
        sees_retries: bool = False,
    ) -> None:
        """Describes the request.

        Args:
            model: The model's name, if it is known.
            prompt: Everything that the model will read.
            limit: The output limit that the application has set, if any.
            can_limit: Whether the adapter can write a limit into the request.
            thinking: Anthropic's `thinking` option. The output limit must exceed its budget.
            client: The framework's model object, or the URL to which it sends requests.
            input_tokens: The input tokens that `prompt` does not contain.
            sees_retries: Whether the adapter also charges the retries of the provider's client.
        """
        hooks.install_once()
        self._authorizer, self._session = authorizer, authorizer.session
        self._model = _model_name(model) or UNKNOWN_MODEL
        estimate = estimate_input_tokens(prompt)
        self._input_tokens = input_tokens + estimate
        parts = prompt if isinstance(prompt, list) else []
        items = sum(len(part) for part in parts if isinstance(part, list))
        overhead = _TOKENS_PER_REQUEST + items * _TOKENS_PER_ITEM
        self._client, self._is_proxied = client, _is_proxied(client)
        self._model_key = self._model, provider, type(client)
        self._own_limit, self._can_limit = int(limit) if limit else None, can_limit
        budget = count(thinking, "budget_tokens")
        self._fallback_limit = budget + FALLBACK_OUTPUT_TOKENS
        self._options: dict[str, Any] = {
            "input_tokens": self._input_tokens + overhead,
            "max_input_tokens": input_tokens + (estimate + overhead) * BYTES_PER_ESTIMATED_TOKEN,
            "max_output_tokens": self._own_limit or budget + DEFAULT_OUTPUT_TOKENS,
            "min_output_tokens": budget + USEFUL_OUTPUT,
            "provider": provider,
            "subagent": authorizer.subagent_field(subagent),
            # Frameworks enable Anthropic's prompt cache in many ways, so the hold assumes it.
            "cache_write": "default" if "claude" in self._model else "none",
            "wait": authorizer.wait,
        }
        self._call: ModelCall | None = None
        self._has_usage, self._sees_retries = False, sees_retries
        self.is_truncated = False
        """Whether the response reached a limit that the budget lowered. Exiting then raises."""
        # An estimate of the output that has arrived, or `None` if none has.
        self._output_tokens: int | None = None
        self.limit: int | None = None
        """The output limit to write into the request, or `None` to leave the request unchanged."""

    def __enter__(self) -> Self:
        with self._authorizer.stopping():
            self._session._transport._run(self._authorize())
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._session._transport._run(self._settle(error))
        self._raise_if_stopped_by(error)

    async def __aenter__(self) -> Self:
        with self._authorizer.stopping():
            await self._session._run_async(self._authorize())
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        await self._session._run_async(self._settle(error))
        self._raise_if_stopped_by(error)

    def send_sync(self, request: Callable[[], T]) -> T:
        """Returns the result of `request()`."""
        while True:
            try:
                with self._sending():
                    return request()
            except Exception as error:
                if not self._lower_rejected_limit(error):
                    raise

    async def send(
        self, request: Callable[[], Any], usage: Callable[[Any], Usage] | None = None
    ) -> Any:
        """Awaits `request()`, and cancels it if the session is halted.

        Args:
            usage: Returns the usage of the result. Pass it only if `request` neither streams nor
                runs tools or middleware, because a canceled request then finishes in the background.
        """
        while True:
            try:
                with self._sending():
                    if not is_asyncio():
                        return await request()
                    async with cancel_on_halt(self._session):
                        # A model without a URL may run local code, such as a coding agent.
                        if usage and self._call and _url(self._client):
                            return await self._send_in_task(self._call, request, usage)
                        return await request()
            except Exception as error:
                if not self._lower_rejected_limit(error):
                    raise

    async def stream(
        self,
        chunks: AsyncIterable[T],
        output: Callable[[T], object],
        resend: Callable[[], AsyncIterable[T]] | None = None,
    ) -> AsyncGenerator[T, None]:
        """Yields `chunks` until the session is halted.

        Args:
            output: Returns the content of a chunk.
            resend: Sends the request again with the current `limit`, and returns its chunks.
        """
        iterator = aiter(chunks)
        try:
            while True:
                with self._sending():
                    try:
                        chunk = await anext(iterator)
                    except StopAsyncIteration:
                        return
                    except Exception as error:
                        if not (resend and self._lower_rejected_limit(error)):
                            raise
                        iterator = aiter(resend())
                        continue
                self.received(output(chunk))
                self.raise_if_stopped()
                yield chunk
        finally:
            if close := getattr(iterator, "aclose", None) or getattr(iterator, "close", None):
                await close()

    def received(self, output: object, is_whole: bool = False) -> None:
        """Records a response or a part of one. Its size is charged if no usage arrives."""
        if not output or isinstance(output, str):
            tokens = text_tokens(str(output or ""))
        else:
            tokens = estimate_input_tokens(output) - estimate_input_tokens(None)
        self._output_tokens = tokens + (0 if is_whole else self._output_tokens or 0)
        # The call keeps the estimate, because garbage collection can report it before the exit.
        if call := self._call:
            seen = self._output_tokens
            tokens = seen + _lost_output(None, seen)
            # Only a limit that the request carried has restricted the provider.
            tokens = min(tokens, self.limit or self._own_limit or tokens)
            usage = Usage(self._input_tokens, max(tokens, seen), estimated=True)
            call._current_usage = lambda: usage

    def done(self, usage: Usage) -> None:
        """Sets the usage. Frameworks fill missing usage with zeros, which are therefore ignored."""
        if self._call and (usage.input_tokens or usage.output_tokens):
            self._has_usage = True
            self._call.done(usage)
            self.limit = self._call._replaced_limit or self.limit
            self.is_truncated = bool(
                self.limit
                and self.limit < self._options["max_output_tokens"]
                and usage.output_tokens >= self.limit
            )

    async def after_denial(self, denied: Denied) -> ModelCall | None:
        """Returns the call that charges the request, if it had been sent before it was denied."""
        if self._is_proxied and shares_budgets(self._session):
            return None
        call = self._session.model_call(self._model, input_tokens=1, max_output_tokens=0)
        try:
            await self._session._run_async(call._adopt_denial(denied))
        except Unavailable as error:
            log.warning("a request to %s was sent, but was NOT charged: %s", self._model, error)
            return None
        return call

    def announce(self) -> None:
        """Lets the HTTP layer find the call, for a callback that does not send the request."""
        if self._call:
            self._call._announce(may_be_batch=True)

    def not_started(self) -> None:
        """Records that the request was not sent."""
        if self._call:
            self._has_usage = True
            self._call.not_started()

    def raise_if_stopped(self) -> None:
        """Raises `RunStopped` if the session has been halted since the request was allowed."""
        if self._call:
            with self._authorizer.stopping():
                self._call.raise_if_stopped()

    async def _send_in_task(
        self, call: ModelCall, request: Callable[[], Any], usage: Callable[[Any], Usage]
    ) -> Any:
        async def attempt() -> Any:
            try:
                result = await request()
            except Exception as error:
                if call._is_in_background and _is_rejection(error):
                    call.not_started()
                raise
            self.done(usage(result))
            self._warn_if_unseen(call)
            return result, copy_context()

        result, context = await BackgroundRequest(call).run_for_adapter(attempt())
        # A framework can read the variables that its model has set.
        for variable, value in context.items():
            variable.set(value)
        return result

    def _sending(self) -> AbstractContextManager[None]:
        """Returns the context in which to send the request, so that the HTTP layer finds it."""
        if self._call:
            return assigned(enclosing_call, self._call)
        return assigned(proxied_session, self._session)

    def _authorize(self) -> Steps[None]:
        if self._is_proxied and shares_budgets(self._session):
            return (yield from check_run(self._authorizer, self._model))
        call = self._session.model_call(self._model, **self._options)
        call._claim()
        call._rate_limit_wait = _MAX_RATE_LIMIT_WAIT
        call._model_key, call._visible_input_tokens = self._model_key, self._input_tokens
        if expected := self._session._expected_requests.get(self._model_key):
            yield from call._expect(expected)
        yield from call._authorize()
        self._call = call
        limit = min(call.max_output_tokens, self._options["max_output_tokens"])
        if self._can_limit and limit != self._own_limit and not call._is_unlimited:
            self.limit = limit

    def _lower_rejected_limit(self, error: Exception) -> bool:
        """Lowers the default output limit if the model rejected it, and returns whether it did.

        A rejected request is free, so the same hold covers the next attempt.
        """
        if self._has_response() or self._own_limit or (self.limit or 0) <= self._fallback_limit:
            return False
        if self._session.halted or not (_is_rejection(error) and _is_limit_error(error)):
            return False
        self.limit = self._options["max_output_tokens"] = self._fallback_limit
        return True

    def _has_response(self) -> bool:
        return self._has_usage or self._output_tokens is not None

    def _settle(self, error: BaseException | None) -> Steps[None]:
        if self._call and not self._call._is_in_background:
            self._call._is_announced = False
            # After any other error, a request without a response costs its whole hold.
            if error is not None and not self._has_response() and _is_rejection(error):
                self._call.not_started()
            self._warn_if_unseen(self._call)
            yield from self._call._settle(error)

    def _warn_if_unseen(self, call: ModelCall) -> None:
        """Warns if a server has answered a request that the HTTP layer did not meter."""
        is_charged = call._is_counting and "execution" not in (call._outcome or {})
        if self._sees_retries or not (is_charged and self._has_response()):
            return
        if _url(self._client) or _HOSTED_PROVIDER.search(str(self._options["provider"])):
            warn_once(
                "Haltgate cannot meter the HTTP requests of a model, so if its client retries one, "
                "only the last attempt is charged; turn off the client's retries (max_retries=0), "
                "or use a supported API through httpx, requests, aiohttp or botocore"
            )

    def _raise_if_stopped_by(self, error: BaseException | None) -> None:
        """Raises `RunStopped` if a stop or the budget ended the request, whatever `error` says."""
        if error is not None and not isinstance(error, Exception):
            return
        with self._authorizer.stopping():
            if self.is_truncated:
                # The framework would otherwise take the incomplete response for the final answer.
                message = (
                    f"Haltgate stopped the run, because its budget paid for only {self.limit} "
                    f"tokens of the response from {self._model} (budget_exhausted)"
                )
                raise RunStopped(message, reason="budget_exhausted", model_message=message)
            for cause in _causes(error):
                if isinstance(cause, RunStopped):
                    raise cause
                if self._is_proxied and _status(cause) == 402 and "haltgate" in str(cause).lower():
                    raise RunStopped(str(cause), reason="proxy_refused", model_message=str(cause))


def check_run(authorizer: Authorizer, model: str = UNKNOWN_MODEL) -> Steps[None]:
    """Raises `RunStopped` if the run is stopped. The check is a dry run, which counts nothing."""
    body = encode_json({"model": model, "model_call": {"input_tokens": 1}, "dry_run": True})
    request = CallRequest(new_id(), new_attempt_token(), body)
    try:
        verdict = yield from authorizer.session._ask(request, 0)
    except Unavailable as error:
        # The cluster returns this error only if the run is not stopped.
        if error.reason == "BUDGET_HELD":
            return
        raise
    reason = verdict.reason.removeprefix("dry_run:")
    if stops_run(verdict):
        message = f"Haltgate stopped this run ({reason})"
        raise RunStopped(message, reason=reason, model_message=f"{message}.", verdict=verdict)


def attribute(value: object, path: str) -> Any:
    """Returns the attribute or key at a dotted path, or `None` if any part of it is missing."""
    # A property that creates a client on first use can raise anything.
    with suppress(Exception):
        for name in filter(None, path.split(".")):
            value = value[name] if isinstance(value, Mapping) else getattr(value, name)
        return value
    return None


def count(value: object, path: str) -> int:
    """Returns the token count at a dotted path, or 0 if there is none."""
    tokens = attribute(value, path)
    return tokens if isinstance(tokens, int) else 0


def _model_name(model: object) -> str:
    name = model if isinstance(model, str) else ""
    return next(
        (name.removeprefix(each) for each in _MODEL_PREFIXES if name.startswith(each)), name
    )


def _url(client: object) -> object:
    urls = (attribute(client, f"{owner}.{url}") for owner in _CLIENT_PATHS for url in _URL_PATHS)
    return client if isinstance(client, str) else next(filter(None, urls), None)


def _is_proxied(client: object) -> bool:
    """Returns whether a model's requests go to the proxy of `haltgate run`.

    A model whose URL cannot be found is assumed to follow the variables that `haltgate run` sets.
    """
    if not (proxy := proxy_url()):
        return False
    url = _url(client)
    has_own_url = not url or urlsplit(str(url)).netloc == urlsplit(proxy).netloc
    return has_own_url or is_proxied(str(url), https_proxy())


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yields `error` and the exceptions that it wraps."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__


def _is_rejection(error: BaseException) -> bool:
    """Returns whether an error shows that the provider did not start to generate a response."""
    if attempts := _grouped_errors(error):
        return all(map(_is_rejection, attempts))
    return any(
        (_status(cause) >= 400 and _status(cause) not in TIMEOUT_STATUSES)
        or type(cause).__name__ in ("ConnectError", "ConnectTimeout")
        for cause in _causes(error)
    )


def _is_limit_error(error: BaseException) -> bool:
    """Returns whether a provider rejected a request because of its output limit."""
    if attempts := _grouped_errors(error):
        return any(map(_is_limit_error, attempts))
    return any(_status(cause) == 400 and LIMIT_ERROR.search(str(cause)) for cause in _causes(error))


def _grouped_errors(error: BaseException) -> tuple[BaseException, ...]:
    """Returns the members of an exception group, which a model with fallbacks raises."""
    members = getattr(error, "exceptions", None)
    return members if isinstance(members, tuple) else ()


def _status(error: BaseException) -> int:
    paths = (
        "status_code",
        "response.status_code",
        "response.ResponseMetadata.HTTPStatusCode",
        "code",
    )
    return next(filter(None, (count(error, path) for path in paths)), 0)
