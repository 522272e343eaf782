"""Support for interrupting and resuming the tool calls of a LangGraph task.

LangGraph resumes an interrupted task by running it again from the start, and it matches resume
values to questions by their position. Without this module, that would cause two problems:

- A `ToolNode` runs all calls of a turn in one task. If one call waits for approval, the calls that
  have already finished would run again.
- The value that resumes the graph after an approval would answer the next question that the tool
  asks with `interrupt`.

`ToolStep` therefore saves each finished call with the graph's checkpointer, and returns the saved
result when the task runs again. It also raises Haltgate's interrupt without taking a position, and
discards the value that resumes it. All of this state is in the checkpoint, so another process can
resume the graph.

LangGraph numbers the questions and the subgraphs of a task with counters that parallel calls share.
A call that does not run again would shift the numbers of the others, and give them the wrong answer
or subgraph. Each call therefore saves the numbers that it drew, and gets the same ones again.
"""

from __future__ import annotations

import asyncio
import dataclasses
import json
import threading
import uuid
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from langgraph._internal._constants import (
    CONFIG_KEY_CHECKPOINT_MAP,
    CONFIG_KEY_CHECKPOINTER,
    CONFIG_KEY_RESUME_MAP,
    CONFIG_KEY_RESUMING,
    CONFIG_KEY_SCRATCHPAD,
    CONFIG_KEY_SEND,
    INTERRUPT,
    NULL_TASK_ID,
    PUSH,
    RESUME,
)
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.errors import GraphInterrupt
from langgraph.prebuilt.tool_node import ToolCallRequest
from langgraph.types import Interrupt

from haltgate._transport.http import log

# The key that marks a saved call. Its value is the ID of the task that the call belongs to.
_TASK_KEY = "haltgate_task"
_COUNTERS = ("interrupt_counter", "subgraph_counter")
# Identifies the async call that is running in this context. A tool can run a `ToolNode` itself.
_enclosing_call: ContextVar[object] = ContextVar("haltgate_enclosing_call", default=None)


class _Task:
    """The state that the calls of one attempt of a task share."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.saved: dict[str, dict[str, Any]] | None = None
        """The calls that earlier attempts saved, by `ToolStep.key`, once they are loaded."""
        self.interrupts: list[Any] = []
        """The interrupts that ended the previous attempt, as `_describe` returns them."""
        self.running: dict[asyncio.Future[None], object] = {}
        """A future for each running async call, and the future of the call that contains it."""


class ToolStep:
    """One tool call of a task, which finishes at most once even if the task runs again."""

    def __init__(self, request: ToolCallRequest) -> None:
        config = getattr(request.runtime, "config", None) or {}
        settings, metadata = config.get("configurable", {}), config.get("metadata", {})
        info = getattr(request.runtime, "execution_info", None)
        self._task_id: str = info.task_id if info else ""
        call = request.tool_call
        self.key = _uuid(self._task_id, call["id"], call["name"], call["args"])
        """An ID of the call that stays the same when the task is resumed."""
        self._scratchpad: Any = settings.get(CONFIG_KEY_SCRATCHPAD)
        self._task = _Task()
        if self._scratchpad and info:
            # The scratchpad is the only object that a task's calls share. It has no room for
            # attributes, but this function of it does.
            attempts = vars(self._scratchpad.get_null_resume)
            self._task = attempts.setdefault(f"haltgate_{info.node_attempt}", self._task)
        saver = settings.get(CONFIG_KEY_CHECKPOINTER)
        self._saver = saver if info and isinstance(saver, BaseCheckpointSaver) else None
        self._must_load = bool(self._saver and settings.get(CONFIG_KEY_RESUMING))
        # `create_agent` gives each call its own task, whose result LangGraph already saves.
        has_own_task = (
            metadata.get("ls_integration") == "langchain_create_agent"
            and metadata.get("langgraph_node") == "tools"
            and metadata.get("langgraph_path", [None])[0] == PUSH
        )
        self._must_save = bool(self._saver) and not has_own_task
        namespace = settings.get("checkpoint_ns", "").rpartition("|")[0]
        self._checkpoint: Any = {
            "configurable": {
                **settings,
                "checkpoint_ns": namespace,
                "checkpoint_id": settings.get(CONFIG_KEY_CHECKPOINT_MAP, {}).get(namespace),
            }
        }
        self._settings = settings
        self._saved: dict[str, Any] = {}
        self._numbers: dict[str, list[int]] = {}
        # The answers to the tool's question that arrived while it could not run. See `suspension`.
        self._answer: list[Any] = []
        self._answers_by_id: dict[str, Any] = {}
        self._counters: dict[str, Callable[[], int]] = {}
        # LangGraph stores a resume value for the task only if it is addressed to an ID that
        # LangGraph derives itself, so a value that is addressed to this ID answers no question.
        self._interrupt_id = _uuid(self._task_id).replace("-", "")

    def run(self, handler: Callable[[], Any]) -> Any:
        """Returns the call's saved result, or else runs `handler` and saves its result."""
        saver, task = self._saver, self._task
        with task.lock:
            if saver and self._must_load and task.saved is None:
                checkpoint = saver.get_tuple(self._checkpoint)
                if self._load(checkpoint):
                    saver.put_writes(self._checkpoint, [(RESUME, None)], NULL_TASK_ID)
        if "result" in (saved := self._take_saved()):
            return saved["result"]
        try:
            outcome = {"result": handler()}
        except GraphInterrupt as error:
            if saver:
                saver.put_writes(self._checkpoint, self._interrupted_writes(error), self.key)
            raise
        if saver and self._must_save:
            with _logging_errors():
                saver.put_writes(self._checkpoint, self._writes(outcome), self.key)
        return outcome["result"]

    async def arun(self, handler: Callable[[], Awaitable[Any]]) -> Any:
        """Works like `run`. An interrupt takes effect after the task's other calls have ended."""
        running, parent = self._task.running, _enclosing_call.get()
        ended = asyncio.get_running_loop().create_future()
        running[ended], token = parent, _enclosing_call.set(ended)
        try:
            try:
                return await self._arun(handler)
            finally:
                _enclosing_call.reset(token)
                del running[ended]
                ended.set_result(None)
        except Exception:
            # `ToolNode` does not wait for its other calls after an exception. They would still be
            # running when the task runs again, and would then run twice.
            await asyncio.sleep(0)
            if siblings := [call for call in list(running) if running.get(call) is parent]:
                await asyncio.wait(siblings)
            raise

    async def _arun(self, handler: Callable[[], Awaitable[Any]]) -> Any:
        saver, task = self._saver, self._task
        if saver and self._must_load and task.saved is None:
            checkpoint = await saver.aget_tuple(self._checkpoint)
            # Another call may have loaded the checkpoint in the meantime.
            if task.saved is None and self._load(checkpoint):
                await saver.aput_writes(self._checkpoint, [(RESUME, None)], NULL_TASK_ID)
        if "result" in (saved := self._take_saved()):
            return saved["result"]
        try:
            outcome = {"result": await handler()}
        except GraphInterrupt as error:
            if saver:
                await saver.aput_writes(self._checkpoint, self._interrupted_writes(error), self.key)
            raise
        if saver and self._must_save:
            with _logging_errors():
                await saver.aput_writes(self._checkpoint, self._writes(outcome), self.key)
        return outcome["result"]

    def suspension(self, value: Any) -> GraphInterrupt:
        """Returns the exception that interrupts the graph until an approver has decided.

        The graph may have been resumed with the answer to this tool's own question. That answer is
        kept, or the tool and Haltgate would take turns asking forever.
        """
        if self._task.interrupts and self._saved.get("interrupts") == self._task.interrupts:
            if (answer := self._scratchpad.get_null_resume(True)) is not None:
                self._answer = [answer]
            self._answers_by_id |= self._settings.get(CONFIG_KEY_RESUME_MAP) or {}
        if self._scratchpad and self._scratchpad.resume:
            self._settings[CONFIG_KEY_SEND]([(RESUME, self._scratchpad.resume)])
        return GraphInterrupt((Interrupt(value, self._interrupt_id),))

    def tool_config(self, config: Any) -> Any:
        """Returns `config` with the numbers and answers that the call saved earlier."""
        settings = (config or {}).get("configurable", {})
        if not self._saver or settings.get(CONFIG_KEY_SCRATCHPAD) is not self._scratchpad:
            return config

        def get_null_resume(consume: bool = False) -> Any:
            if not self._answer:
                return self._scratchpad.get_null_resume(consume)
            return self._answer.pop() if consume else self._answer[0]

        scratchpad = dataclasses.replace(
            self._scratchpad, get_null_resume=get_null_resume, **self._counters
        )
        settings = {**settings, CONFIG_KEY_SCRATCHPAD: scratchpad}
        if self._answers_by_id:
            answers = {**self._answers_by_id, **(settings.get(CONFIG_KEY_RESUME_MAP) or {})}
            settings[CONFIG_KEY_RESUME_MAP], self._answers_by_id = answers, {}
        return {**config, "configurable": settings}

    def _load(self, checkpoint: Any) -> bool:
        """Reads the task's saved calls, and returns whether it discarded a resume value."""
        writes = checkpoint.pending_writes if checkpoint else []
        saved = {
            key: value
            for key, _, value in writes
            if isinstance(value, dict) and value.get(_TASK_KEY) == self._task_id
        }
        for name in _COUNTERS:
            # Advance the shared counter past the numbers that belong to saved calls.
            if numbers := [number for call in saved.values() for number in call[name]]:
                while getattr(self._scratchpad, name)() < max(numbers):
                    pass
        for key, channel, value in writes:
            if (key, channel) == (self._task_id, INTERRUPT):
                self._task.interrupts = _describe(value)
        self._task.saved = saved
        was_suspended = any(id == self._interrupt_id for id, _ in self._task.interrupts)
        return was_suspended and self._scratchpad.get_null_resume(True) is not None

    def _take_saved(self) -> dict[str, Any]:
        """Returns what an earlier attempt saved for this call, and prepares its counters."""
        saved = self._saved = (self._task.saved or {}).pop(self.key, {})
        self._answer, self._answers_by_id = saved.get("answer", []), saved.get("answers_by_id", {})
        self._counters = {name: self._counter(name, saved.get(name, [])) for name in _COUNTERS}
        return saved

    def _counter(self, name: str, saved: list[int]) -> Callable[[], int]:
        numbers = self._numbers[name] = list(saved)
        unused = list(saved)

        def draw() -> int:
            if unused:
                return unused.pop(0)
            numbers.append(getattr(self._scratchpad, name)())
            return numbers[-1]

        return draw

    def _interrupted_writes(self, error: GraphInterrupt) -> list[tuple[str, Any]]:
        interrupts = _describe(error.args[0] if error.args else ())
        is_suspended = any(id == self._interrupt_id for id, _ in interrupts)
        if not is_suspended:
            return self._writes({"interrupts": interrupts})
        return self._writes({"answer": self._answer, "answers_by_id": self._answers_by_id})

    def _writes(self, outcome: dict[str, Any]) -> list[tuple[str, Any]]:
        """Returns the write that saves this call, which LangGraph ignores as no task has its ID."""
        # A question keeps its number only once it has been answered.
        answers = len(self._scratchpad.resume)
        answered = [number for number in self._numbers["interrupt_counter"] if number < answers]
        record = {_TASK_KEY: self._task_id, **self._numbers, "interrupt_counter": answered}
        # Checkpointers replace an earlier write only in a few channels, of which this is one.
        return [(RESUME, {**record, **outcome})]


@contextmanager
def _logging_errors() -> Iterator[None]:
    """Keeps a failure to save a result from making a tool that has succeeded look failed."""
    try:
        yield
    except Exception:  # noqa: BLE001 (a checkpointer or its serializer can raise anything)
        log.exception("cannot save a tool's result; a resumed graph will authorize the call again")


def _describe(interrupts: Any) -> list[Any]:
    """Returns the ID and a digest of each interrupt. The calls of a task can share an ID."""
    return [[interrupt.id, _uuid(interrupt.value)] for interrupt in interrupts]


def _uuid(*parts: object) -> str:
    # The text of an arbitrary object can differ between processes, so only its type is used.
    text = json.dumps(
        ["haltgate", *parts], default=lambda value: type(value).__name__, skipkeys=True
    )
    return str(uuid.uuid5(uuid.NAMESPACE_OID, text))
