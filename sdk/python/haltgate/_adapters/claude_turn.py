"""The metering of the model calls that Claude Code makes for the Claude Agent SDK.

Claude Code is a separate process and has no hook for model calls. It does run a hook after a prompt
and after each batch of tools, and its next step is then a request to the model. `Turn` authorizes
that request in the hook, and reads its usage from the stream events that Claude Code forwards.

The model's name is known only from a response. The first request, and the requests of subagents,
are therefore only checked beforehand, and are authorized when their response arrives. They are
charged even if they are denied then. A request that gets no response, or a timeout status, is
charged an estimate of its input.
"""

from __future__ import annotations

import os
import re
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass, replace
from math import inf
from time import monotonic
from typing import Any, Literal

from haltgate._adapters.authorizer import Authorizer
from haltgate._adapters.claude_estimates import (
    BASE_TOKENS,
    FALLBACK_WARNING,
    MAX_LOADED_TOOLS,
    MAX_LOST_OUTPUT,
    NO_FALLBACK,
    PRESET_PROMPT_TOKENS,
    SUBAGENT_PROMPT_TOKENS,
    TOKENS_PER_TOOL,
    TOTALS_TIMEOUT,
    TOTALS_WARNING,
    UNSENT_ERROR,
)
from haltgate._adapters.claude_totals import Totals
from haltgate._adapters.metering import Meter, attribute, check_run, count
from haltgate._models.call import ModelCall, warn_each_time, warn_once
from haltgate._models.constants import ESTIMATE_WARNING, TIMEOUT_STATUSES, UNDELIVERED_OUTPUT
from haltgate._models.estimate import text_tokens
from haltgate._models.run_proxy import proxy_url
from haltgate._models.usage import Usage, _lost_output, estimate_input_tokens
from haltgate.verdict import Denied


@dataclass
class _Subagent:
    """A running subagent. Claude Code forwards its responses, but not its stream events."""

    latest: Usage
    """The usage of its latest response, or the estimated size of its system prompt."""
    new_tokens: int
    unanswered: int = 1
    uncharged_output: int = 0
    """The tokens of the blocks that arrived after their response had been charged."""

    def with_uncharged_output(self, usage: Usage) -> Usage:
        output, self.uncharged_output = self.uncharged_output, 0
        return replace(usage, output_tokens=usage.output_tokens + output)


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
        self._subagents: dict[str | None, _Subagent] = {}
        self._env = {**os.environ, **options.env}
        # Whether an unstreamed request can follow a failed stream, and whether one is failing.
        self._can_fall_back = not is_true(self._env.get(NO_FALLBACK, "1"))
        self._is_retrying_stream = False
        self._is_closed = self._has_result = False
        # Whether there may be usage that only the totals of the next result show.
        self._needs_totals = False
        self._may_resume = bool(
            options.resume or options.continue_conversation or options.extra_args
        )
        self._totals = None if self._may_resume else Totals({})
        self._read_messages = query.transport.read_messages
        query.transport.read_messages = self._read

    async def read_initial_totals(self) -> None:
        """Reads the totals that a resumed session starts with. Call this before any request."""
        if self._may_resume:
            self._may_resume = False
            # This request is experimental. If it fails, the first result causes a warning.
            with suppress(Exception):
                request = {"subtype": "get_usage", "skip_behaviors": True}
                response = await self._query._send_control_request(request, TOTALS_TIMEOUT)
                self._totals = Totals(response["session"]["model_usage"])

    async def before_request(self, new_input: object, subagent: str | None) -> None:
        """Sets `denial` unless the next request may be sent."""
        await self.read_initial_totals()
        self._needs_totals = True
        if not subagent:
            self._new_tokens += estimate_input_tokens(new_input)
        try:
            if subagent or not self._model or self._meter:
                await self._authorizer.session._run_async(check_run(self._authorizer))
            elif not self.denial:
                last = _usage(self._usage, self._model)
                tokens = last.input_tokens + last.output_tokens
                self._meter = await self._new_meter(self._model, new_input, tokens).__aenter__()
            if not self.denial and (running := self._subagents.get(subagent)):
                running.unanswered += 1
                running.new_tokens += estimate_input_tokens(new_input)
        except Denied as denied:
            self.denial = self.denial or denied

    async def close(self) -> None:
        """Reports the open requests, because Claude Code has exited."""
        self._is_closed = True
        if self._needs_totals and not proxy_url():
            warn_each_time(TOTALS_WARNING)
        await self._settle()
        for id in list(self._subagents):
            await self._settle_subagent(id, "")

    async def _read(self) -> AsyncIterator[dict[str, Any]]:
        async for message in self._read_messages():
            try:
                await self._observe(message)
            except Denied as denied:
                self._stop(denied)
            if self._is_wanted(message):
                yield message

    def _is_wanted(self, message: dict[str, Any]) -> bool:
        """Returns whether the application's own options ask for a message."""
        if message.get("type") == "assistant" and message.get("parent_tool_use_id"):
            has_tool = any(block["type"] == "tool_use" for block in message["message"]["content"])
            return has_tool or self._options.forward_subagent_text
        return message.get("type") != "stream_event" or self._options.include_partial_messages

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
                await self._report_unstreamed(response, parent, message.get("agent_id"))
            elif running := self._subagents.get(message.get("agent_id")):
                tokens = estimate_input_tokens(response.get("content"))
                running.uncharged_output += tokens
                self._record_charge(Usage(0, tokens, model=response.get("model")))
        elif retry := message.get("subagent_retry"):
            if running := self._subagents.get(retry["agent_id"]):
                running.unanswered += _may_be_billed(retry.get("error_status"))
        elif kind == "conversation_reset":
            self._totals = Totals({})
        elif kind == "result":
            await self._settle()
            totals = message.get("modelUsage")
            if totals or message.get("subtype") != "error_during_execution":
                self._needs_totals = bool(self._subagents)
            if totals:
                await self._charge_internal_requests(totals)
            self._response_ids.clear()
            self._is_retrying_stream = False
            if self.denial:
                message[self.DENIAL_KEY], self.denial = self.denial, None

    async def _charge_internal_requests(self, totals: dict[str, Any]) -> None:
        if not self._totals:
            _warn_about_missed_cost(TOTALS_WARNING)
            self._totals = Totals(totals)
        for usage in self._totals.take_uncharged(totals, bool(self._subagents)):
            # The turn is complete, so a denial of these charges does not withhold its result.
            await self._charge(usage, None, ends_turn=False)

    def _record_charge(self, usage: Usage) -> None:
        """Records the charge for a response. Claude Code's totals omit unanswered requests."""
        if self._totals:
            self._totals.record_charge(usage)

    async def _observe_system(self, message: dict[str, Any]) -> None:
        kind = message.get("subtype")
        # A slash command starts a turn without the hook for prompts.
        self._needs_totals |= kind == "init" or message.get("status") == "compacting"
        if kind == "init":
            # The name can have a suffix such as `[1m]`.
            self._first_model = message.get("model", "").partition("[")[0]
            prompt = self._options.system_prompt
            preset = PRESET_PROMPT_TOKENS if attribute(prompt, "type") == "preset" else 0
            tools = min(len(message.get("tools", ())), MAX_LOADED_TOOLS) * TOKENS_PER_TOOL
            added = BASE_TOKENS + preset + tools
            self._initial_input_tokens = added + estimate_input_tokens(prompt)
        elif kind == "task_started" and message.get("task_type") == "local_agent":
            initial = Usage(self._initial_input_tokens + SUBAGENT_PROMPT_TOKENS, 0)
            tokens = estimate_input_tokens(message.get("prompt"))
            self._subagents.setdefault(message["task_id"], _Subagent(initial, tokens))
        elif kind == "task_notification":
            error = message.get("summary", "") if message.get("status") == "failed" else ""
            await self._settle_subagent(message["task_id"], error)
        elif kind == "api_retry":
            self._is_retrying_stream = not message.get("error_status")
            if self._progress != "none":
                await self._settle()
            elif self._sent_at < inf and _may_be_billed(message.get("error_status")):
                self._unanswered += 1
            self._sent_at = monotonic() + message.get("retry_delay_ms", 0) / 1000
        elif message.get("status") == "requesting" and self._progress == "none":
            self._sent_at = -inf

    def _observe_error(self, message: dict[str, Any]) -> None:
        """Records that the last attempt of a request has failed."""
        if self._can_fall_back and message.get("api_error_status"):
            _warn_about_missed_cost(FALLBACK_WARNING)
        may_be_billed = self._sent_at < inf and message["error"] in ("server_error", "unknown")
        # Only the last attempt shows its error, which the earlier ones probably had too.
        if re.search(UNSENT_ERROR, str(message["message"].get("content"))):
            self._unanswered = 0
        elif may_be_billed and not message.get("api_error_status"):
            # No message shows whether an unstreamed request has failed too, so assume that one has.
            self._unanswered += 1 + self._can_fall_back
        elif self._sent_at < inf:
            self._unanswered += message.get("api_error_status") in TIMEOUT_STATUSES
            # A stream has probably failed again, and only the unstreamed request got the status.
            self._unanswered += self._is_retrying_stream and self._can_fall_back
        self._sent_at = inf

    async def _observe_event(self, event: dict[str, Any]) -> None:
        if event["type"] == "message_start":
            self._sent_at, self._is_retrying_stream = inf, False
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
            lost = _lost_output(last, output)
            return replace(last, output_tokens=output + min(lost, MAX_LOST_OUTPUT), estimated=True)
        tokens = last.input_tokens or self._initial_input_tokens
        last = replace(last, input_tokens=tokens, output_tokens=output)
        return self._estimate_next(last, self._new_tokens)

    def _estimate_next(self, last: Usage, new_tokens: int) -> Usage:
        """Estimates a request without a response from the usage of the one before it."""
        tokens = last.input_tokens + last.output_tokens + new_tokens
        reads = last.cache_read_tokens + last.cache_write_tokens
        return Usage(
            tokens,
            UNDELIVERED_OUTPUT,
            cache_read_tokens=reads,
            cache_write_tokens=reads and tokens - reads,
            model=last.model or self._model or self._first_model,
            estimated=True,
        )

    async def _report_unstreamed(
        self, response: dict[str, Any], parent: str | None, agent: str | None
    ) -> None:
        """Reports a response that had no stream events, and whose output count can be partial."""
        usage = _usage(response.get("usage") or {}, response.get("model"))
        # Claude Code's own error messages have no usage.
        if not usage.input_tokens:
            return
        if parent or not response.get("stop_reason"):
            seen = estimate_input_tokens(response.get("content"))
            usage = replace(usage, output_tokens=max(usage.output_tokens, seen), estimated=True)
        self._record_charge(usage)
        if running := self._subagents.get(agent):
            running.latest, running.new_tokens = usage, 0
            usage = running.with_uncharged_output(usage)
            running.unanswered -= 1
        if parent:
            await self._charge(usage, None)
        else:
            # The main agent asks for such a response only after a stream has failed.
            await self._settle(usage)

    async def _settle_subagent(self, id: str | None, error: str) -> None:
        """Charges the requests without a response of a subagent that has ended."""
        if not (ended := self._subagents.pop(id, None)):
            return
        if re.search(UNSENT_ERROR, error):
            ended.unanswered = 0
        elif status := re.search(r"HTTP (\d+)", error):
            ended.unanswered -= not _may_be_billed(int(status[1]))
        elif error:
            ended.unanswered += self._can_fall_back
        usages = [self._estimate_next(ended.latest, ended.new_tokens)] * ended.unanswered
        if usages:
            _warn_about_missed_cost(ESTIMATE_WARNING)
        if ended.uncharged_output and not usages:
            usages = [Usage(1, 0, model=ended.latest.model, estimated=True)]
        for usage in usages:
            await self._charge(ended.with_uncharged_output(usage), None)

    async def _charge(
        self, usage: Usage, meter: Meter | ModelCall | None, *, ends_turn: bool = True
    ) -> None:
        if meter := meter or await self._authorize_sent_request(usage, ends_turn=ends_turn):
            meter.done(usage)
            await meter.__aexit__(None, None, None)

    async def _authorize_sent_request(
        self, usage: Usage, *, ends_turn: bool = True
    ) -> Meter | ModelCall | None:
        """Returns the call that charges a request with any verdict. A denial can end the turn."""
        meter = self._new_meter(usage.model, None, usage.input_tokens)
        try:
            return await meter.__aenter__()
        except Denied as denied:
            if ends_turn:
                self._stop(denied)
            return await meter.after_denial(denied)

    def _new_meter(self, model: str | None, prompt: object, input_tokens: int) -> Meter:
        return Meter(
            self._authorizer,
            model,
            prompt,
            input_tokens=input_tokens,
            can_limit=False,
            sees_retries=True,
            client=self._env.get("ANTHROPIC_BASE_URL"),
        )

    async def _settle(self, unstreamed: Usage | None = None) -> None:
        """Reports the main agent's requests. The one whose usage is best known gets the hold."""
        meter, usages = self._meter, [unstreamed] if unstreamed else []
        if meter and self._progress != "none":
            usages.append(self._current_usage())
            self._record_charge(usages[-1])
        unanswered = self._unanswered + (self._sent_at <= monotonic())
        if unanswered or self._progress == "started":
            _warn_about_missed_cost(ESTIMATE_WARNING)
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


def is_true(value: str) -> bool:
    """Returns whether Claude Code takes the value of a variable as true."""
    return value.lower() in ("1", "true", "yes", "on")


def _warn_about_missed_cost(warning: str) -> None:
    # The proxy of `haltgate run` sees every request.
    if not proxy_url():
        warn_once(warning)


def _may_be_billed(error_status: int | None) -> bool:
    return not error_status or error_status in TIMEOUT_STATUSES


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
