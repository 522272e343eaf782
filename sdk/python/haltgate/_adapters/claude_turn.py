"""The metering of the model calls that Claude Code makes for the Claude Agent SDK.

Claude Code is a separate process and has no hook for model calls. It does run a hook after a prompt
and after each batch of tools, and its next step is then a request to the model. `Turn` authorizes
that request in the hook, and reads its usage from the stream events that Claude Code forwards.

The model's name is known only from a response. The first request, and the requests of subagents,
are therefore only checked beforehand, and are authorized when their response arrives.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

from haltgate._adapters.authorizer import Authorizer
from haltgate._adapters.metering import Meter, attribute, check_run, count
from haltgate._models.usage import Usage, estimate_input_tokens
from haltgate.verdict import Denied


class Turn:
    """The state of the current turn of one Claude Code process."""

    DENIAL_KEY = "haltgate_denial"
    """The key of a result message that holds the denial that ended the turn."""

    def __init__(self, authorizer: Authorizer, options: Any, query: Any) -> None:
        self.denial: Denied | None = None
        """The reason why the turn must end, if any."""
        self._authorizer, self._options, self._query = authorizer, options, query
        self._meter: Meter | None = None
        # The model and the usage of the main agent's latest response, and the response's ID.
        self._model: str | None = None
        self._usage: dict[str, Any] = {}
        self._is_responding = False
        # The ID of the latest response, by the tool call that started its subagent.
        self._response_ids: dict[str | None, str] = {}
        self._read_messages = query.transport.read_messages
        query.transport.read_messages = self._read

    async def before_request(self, new_input: object, subagent: str | None) -> None:
        """Sets `denial` unless the next request may be sent."""
        try:
            if subagent or not self._model or self._meter:
                await self._authorizer.session._run_async(check_run(self._authorizer))
            elif not self.denial:
                last = _usage(self._usage, self._model)
                tokens = last.input_tokens + last.output_tokens
                self._meter = await self._begin(self._model, new_input, tokens)
        except Denied as denied:
            self.denial = self.denial or denied

    def abandon(self) -> None:
        """Reports the open request in the background, because Claude Code has exited."""
        if meter := self._take_meter():
            meter.abandon()

    async def _read(self) -> AsyncIterator[dict[str, Any]]:
        async for message in self._read_messages():
            try:
                await self._observe(message)
            except Denied as denied:
                if not self.denial:
                    self.denial = denied
                    # The answer to the interrupt arrives through this loop.
                    self._query.spawn_task(self._interrupt())
            if message.get("type") != "stream_event" or self._options.include_partial_messages:
                yield message

    async def _observe(self, message: dict[str, Any]) -> None:
        kind, parent = message.get("type"), message.get("parent_tool_use_id")
        if kind == "stream_event" and not parent:
            await self._observe_event(message["event"])
        elif kind == "assistant":
            response = message["message"]
            if self._response_ids.get(parent) != response.get("id"):
                self._response_ids[parent] = response.get("id")
                await self._report_unstreamed(response, parent)
        elif kind == "result":
            await self._settle()
            self._response_ids.clear()
            if self.denial:
                message[self.DENIAL_KEY], self.denial = self.denial, None

    async def _observe_event(self, event: dict[str, Any]) -> None:
        if event["type"] == "message_start":
            if self._is_responding:
                # Claude Code has repeated a request whose stream failed.
                await self._settle()
            response = event["message"]
            self._model, self._usage = response["model"], dict(response.get("usage") or {})
            self._response_ids[None], self._is_responding = response["id"], True
            tokens = _usage(self._usage, self._model).input_tokens
            self._meter = self._meter or await self._begin(self._model, None, tokens)
        elif event["type"] == "message_delta":
            # The counts are totals, and a count that is absent has not changed.
            self._usage |= {name: n for name, n in (event.get("usage") or {}).items() if n}
            if self._meter:
                self._meter.done(_usage(self._usage, self._model))
        elif event["type"] == "message_stop":
            await self._settle()
        if self._meter:
            self._meter.received(
                attribute(event, "delta.text") or attribute(event, "delta.partial_json")
            )
            self._meter.raise_if_stopped()

    async def _report_unstreamed(self, response: dict[str, Any], parent: str | None) -> None:
        """Reports a response that had no stream events, and whose output count can be partial."""
        counts = dict(response.get("usage") or {})
        # Claude Code's own error messages have no usage.
        if _usage(counts, None).input_tokens:
            seen = estimate_input_tokens(response.get("content"))
            counts["output_tokens"] = max(count(counts, "output_tokens"), seen)
            usage = _usage(counts, response.get("model"), estimated=True)
            meter = None if parent else self._take_meter()
            meter = meter or await self._begin(usage.model, None, usage.input_tokens)
            meter.done(usage)
            await meter.__aexit__(None, None, None)

    async def _begin(self, model: str | None, prompt: object, input_tokens: int) -> Meter:
        return await Meter(
            self._authorizer,
            model,
            prompt,
            input_tokens=input_tokens,
            can_limit=False,
            client={**os.environ, **self._options.env}.get("ANTHROPIC_BASE_URL"),
        ).__aenter__()

    async def _settle(self) -> None:
        if meter := self._take_meter():
            await meter.__aexit__(None, None, None)

    def _take_meter(self) -> Meter | None:
        meter, self._meter = self._meter, None
        if meter and not self._is_responding:
            meter.not_started()
        self._is_responding = False
        return meter

    async def _interrupt(self) -> None:
        # The turn or the process may already have ended.
        with suppress(Exception):
            await self._query.interrupt()


def _usage(counts: dict[str, Any], model: str | None, estimated: bool = False) -> Usage:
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
        estimated=estimated,
    )
