"""The metering of the model calls that Claude Code makes for the Claude Agent SDK.

Claude Code is a separate process and has no hook for model calls. It does run a hook after a prompt
and after each batch of tools, and its next step is then a request to the model. `Turn` authorizes
that request in the hook, and reads its usage from the stream events that Claude Code forwards.

The model's name is known only from a response. The first request, and the requests of subagents,
are therefore only checked beforehand, and are authorized when their response arrives. A request
that gets neither a response nor an HTTP error is charged an estimate of its input.
"""

from __future__ import annotations

import os
import re
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import replace
from math import inf
from time import monotonic
from typing import Any, Literal

from haltgate._adapters.authorizer import Authorizer
from haltgate._adapters.metering import UNKNOWN_MODEL, Meter, attribute, check_run, count
from haltgate._models.call import ModelCall
from haltgate._models.constants import UNDELIVERED_OUTPUT
from haltgate._models.estimate import text_tokens
from haltgate._models.usage import Usage, estimate_input_tokens
from haltgate._transport.http import log
from haltgate.verdict import Denied

# Claude Code does not show what it adds to a prompt. These sizes were measured and rounded up.
_BASE_TOKENS = 500
_PRESET_PROMPT_TOKENS = 7500
_TOKENS_PER_TOOL = 1000
# If there are many tools, Claude Code loads most of them on demand.
_MAX_LOADED_TOOLS = 30
# After these errors, the provider has not received the request.
_UNSENT = re.compile("ECONNREFUSED|ENOTFOUND|EAI_AGAIN|E(HOST|NET)UNREACH|certificate")


class Turn:
    """The state of the current turn of one Claude Code process."""

    DENIAL_KEY = "haltgate_denial"
    """The key of a result message that holds the denial that ended the turn."""

    def __init__(self, authorizer: Authorizer, options: Any, query: Any) -> None:
        self.denial: Denied | None = None
        """The reason why the turn must end, if any."""
        self._authorizer, self._options, self._query = authorizer, options, query
        self._meter: Meter | ModelCall | None = None
        # The model and the usage of the main agent's latest response, and the response's ID.
        self._model: str | None = None
        self._usage: dict[str, Any] = {}
        # The model that Claude Code has announced, and the input that it adds to a first request.
        self._first_model: str | None = None
        self._initial_input_tokens = 0
        # The input since the latest response, and the output received so far.
        self._new_tokens = self._received_tokens = 0
        self._progress: Literal["none", "started", "counted"] = "none"
        # When the waiting request was sent or will be retried, and how many got no response.
        self._sent_at, self._unanswered = inf, 0
        # The ID of the latest response, by the tool call that started its subagent.
        self._response_ids: dict[str | None, str] = {}
        self._is_closed = self._has_result = False
        self._read_messages = query.transport.read_messages
        query.transport.read_messages = self._read

    async def before_request(self, new_input: object, subagent: str | None) -> None:
        """Sets `denial` unless the next request may be sent."""
        if not subagent:
            self._new_tokens += estimate_input_tokens(new_input)
        try:
            if subagent or not self._model or self._meter:
                await self._authorizer.session._run_async(check_run(self._authorizer))
            elif not self.denial:
                last = _usage(self._usage, self._model)
                tokens = last.input_tokens + last.output_tokens
                self._meter = await self._begin(self._model, new_input, tokens)
        except Denied as denied:
            self.denial = self.denial or denied

    async def close(self) -> None:
        """Reports the open request, because Claude Code has exited."""
        self._is_closed = True
        await self._settle()

    async def _read(self) -> AsyncIterator[dict[str, Any]]:
        async for message in self._read_messages():
            try:
                await self._observe(message)
            except Denied as denied:
                self._stop(denied)
            if message.get("type") != "stream_event" or self._options.include_partial_messages:
                yield message

    async def _observe(self, message: dict[str, Any]) -> None:
        kind, parent = message.get("type"), message.get("parent_tool_use_id")
        self._has_result = kind == "result"
        if kind == "stream_event" and not parent:
            await self._observe_event(message["event"])
        elif kind == "system" and not parent:
            await self._observe_system(message)
        elif kind == "assistant":
            if message.get("error") and not parent:
                self._observe_error(message)
            response, latest = message["message"], self._response_ids.get(parent)
            # Claude Code repeats the received part of a broken stream under a longer ID.
            if not (latest and response.get("id", "").endswith(latest)):
                self._response_ids[parent] = response.get("id")
                await self._report_unstreamed(response, parent)
        elif kind == "result":
            await self._settle()
            self._response_ids.clear()
            if self.denial:
                message[self.DENIAL_KEY], self.denial = self.denial, None

    async def _observe_system(self, message: dict[str, Any]) -> None:
        kind = message.get("subtype")
        if kind == "init":
            # The name can have a suffix such as `[1m]`.
            self._first_model = message.get("model", "").partition("[")[0]
            prompt = self._options.system_prompt
            preset = _PRESET_PROMPT_TOKENS if attribute(prompt, "type") == "preset" else 0
            tools = min(len(message.get("tools", ())), _MAX_LOADED_TOOLS) * _TOKENS_PER_TOOL
            added = _BASE_TOKENS + preset + tools
            self._initial_input_tokens = added + estimate_input_tokens(prompt)
        elif kind == "api_retry":
            if self._progress != "none":
                await self._settle()
            elif self._sent_at < inf and not message.get("error_status"):
                self._unanswered += 1
            self._sent_at = monotonic() + message.get("retry_delay_ms", 0) / 1000
        elif message.get("status") == "requesting" and self._progress == "none":
            self._sent_at = -inf

    def _observe_error(self, message: dict[str, Any]) -> None:
        """Records that the last attempt of a request has failed."""
        may_be_billed = self._sent_at < inf and message["error"] in ("server_error", "unknown")
        # Only the last attempt shows its error, which the earlier ones probably had too.
        if _UNSENT.search(str(message["message"].get("content"))):
            self._unanswered = 0
        elif may_be_billed and not message.get("api_error_status"):
            # No message shows whether an unstreamed request has failed too, so assume that one has.
            variables = {**os.environ, **self._options.env}
            can_fall_back = not variables.get("CLAUDE_CODE_DISABLE_NONSTREAMING_FALLBACK")
            self._unanswered += 1 + can_fall_back
        self._sent_at = inf

    async def _observe_event(self, event: dict[str, Any]) -> None:
        if event["type"] == "message_start":
            self._sent_at = inf
            if self._progress != "none":
                # Claude Code has repeated a request whose stream failed.
                await self._settle()
            response = event["message"]
            self._model, self._usage = response["model"], dict(response.get("usage") or {})
            self._response_ids[None], self._progress = response["id"], "started"
            self._new_tokens = self._received_tokens = 0
            self._meter = self._meter or await self._authorize_sent_request(self._current_usage())
        elif event["type"] == "content_block_delta":
            parts = (event["delta"].get(name, "") for name in ("text", "thinking", "partial_json"))
            self._received_tokens += text_tokens("".join(parts))
        elif event["type"] == "message_delta":
            # The counts are totals, and a count that is absent has not changed.
            self._usage |= {name: n for name, n in (event.get("usage") or {}).items() if n}
            # After an interrupt, Claude Code adds this event itself, without the output count.
            if attribute(event, "delta.stop_reason"):
                self._progress = "counted"
        elif event["type"] == "message_stop":
            await self._settle()
        if self._meter:
            # Keep the usage current, in case a finalizer reports the call.
            self._meter.done(self._current_usage())
            self._meter.raise_if_stopped()

    def _current_usage(self) -> Usage:
        """Returns the usage of the main agent's open request, as far as it is known."""
        last = _usage(self._usage, self._model)
        if self._progress == "counted":
            return last
        output = max(last.output_tokens, self._received_tokens)
        if self._progress == "started":
            return replace(last, output_tokens=output + UNDELIVERED_OUTPUT, estimated=True)
        tokens = (last.input_tokens or self._initial_input_tokens) + output + self._new_tokens
        reads = last.cache_read_tokens + last.cache_write_tokens
        return Usage(
            tokens,
            UNDELIVERED_OUTPUT,
            cache_read_tokens=reads,
            cache_write_tokens=reads and tokens - reads,
            model=self._model or self._first_model,
            estimated=True,
        )

    async def _report_unstreamed(self, response: dict[str, Any], parent: str | None) -> None:
        """Reports a response that had no stream events, and whose output count can be partial."""
        usage = _usage(response.get("usage") or {}, response.get("model"))
        # Claude Code's own error messages have no usage.
        if not usage.input_tokens:
            return
        if parent or not response.get("stop_reason"):
            seen = estimate_input_tokens(response.get("content"))
            usage = replace(usage, output_tokens=max(usage.output_tokens, seen), estimated=True)
        if parent:
            await self._charge(usage, None)
        else:
            # The main agent asks for such a response only after a stream has failed.
            await self._settle(usage)

    async def _charge(self, usage: Usage, meter: Meter | ModelCall | None) -> None:
        if meter := meter or await self._authorize_sent_request(usage):
            meter.done(usage)
            await meter.__aexit__(None, None, None)

    async def _authorize_sent_request(self, usage: Usage) -> Meter | ModelCall | None:
        """Authorizes a request even if the budget does not cover it. A denial ends the turn."""
        model = usage.model or UNKNOWN_MODEL
        try:
            return await self._begin(model, None, usage.input_tokens)
        except Denied as denied:
            self._stop(denied)
            if denied.verdict is not None and denied.verdict.reason_class == "unaffordable":
                with suppress(Denied):
                    return await self._authorizer.session.model_call(
                        model, input_tokens=1, max_output_tokens=0, wait=0
                    ).__aenter__()
            log.warning(
                "a request to %s with about %d input and %d output tokens was NOT charged, because "
                "it was denied after Claude Code had sent it (%s)",
                model,
                usage.input_tokens,
                usage.output_tokens,
                denied.reason,
            )
            return None

    async def _begin(self, model: str | None, prompt: object, input_tokens: int) -> Meter:
        return await Meter(
            self._authorizer,
            model,
            prompt,
            input_tokens=input_tokens,
            can_limit=False,
            client={**os.environ, **self._options.env}.get("ANTHROPIC_BASE_URL"),
        ).__aenter__()

    async def _settle(self, unstreamed: Usage | None = None) -> None:
        """Reports the main agent's requests. The one whose usage is best known gets the hold."""
        meter, usages = self._meter, [unstreamed] if unstreamed else []
        if meter and self._progress != "none":
            usages.append(self._current_usage())
        unanswered = self._unanswered + (self._sent_at <= monotonic())
        self._meter, self._progress, self._sent_at, self._unanswered = None, "none", inf, 0
        for usage in usages + [self._current_usage()] * unanswered:
            await self._charge(usage, meter)
            meter = None
        if meter:
            meter.not_started()
            await meter.__aexit__(None, None, None)

    def _stop(self, denied: Denied) -> None:
        if not (self.denial or self._is_closed or self._has_result):
            # The answer to the interrupt arrives through `_read`.
            self._query.spawn_task(self._interrupt())
        self.denial = self.denial or denied

    async def _interrupt(self) -> None:
        # The turn or the process may already have ended.
        with suppress(Exception):
            await self._query.interrupt()


def _usage(counts: dict[str, Any], model: str | None) -> Usage:
    reads = count(counts, "cache_read_input_tokens")
    writes = count(counts, "cache_creation_input_tokens")
    return Usage(
        count(counts, "input_tokens") + reads + writes,
        count(counts, "output_tokens"),
        cache_read_tokens=reads,
        cache_write_tokens=writes,
        details={
            "cache_write_1h_tokens": count(counts, "cache_creation.ephemeral_1h_input_tokens")
        },
        model=model,
    )
