"""The agents of the soak test. Each tracks its costs independently of Haltgate."""

from __future__ import annotations

import time
import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable
from decimal import Decimal
from typing import Any

import anthropic
import openai
from google import genai
from support.model_server import ModelRequest, ModelServer, Reply, ToolCall
from support.proxy_process import MODELS

from haltgate import Denied, Haltgate

TOOL_PRICE = Decimal("0.01")
# The list prices of `MODELS` per million input and output tokens.
PRICES = {"openai": ("2.50", "10"), "anthropic": ("3", "15"), "gemini": ("2", "12")}
OUTPUT_LIMIT = 500


class Agent(ABC):
    """Makes calls on a separate thread, and fails if one is allowed during a halt."""

    def __init__(self, name: str, pause: float) -> None:
        self.name, self.pause = name, pause
        self.completed = self.failed = self.refused_in_halt = 0
        self.last_error: Exception | None = None
        self.is_working = False
        self.is_halted = False
        """True from when the kill switch has been engaged until just before it is released."""

    @abstractmethod
    def run_task(self) -> None:
        """Makes several calls in a new session."""

    @abstractmethod
    def cost(self) -> Decimal:
        """Returns the actual cost of the work so far."""

    def work(self) -> None:
        while self.is_working:
            self.run_task()

    def attempt(self, call: Callable[[], object], *errors: type[Exception]) -> None:
        time.sleep(self.pause)
        was_halted = self.is_halted
        try:
            call()
        except errors as error:
            self.last_error = error
            if was_halted:
                self.refused_in_halt += 1
            else:
                self.failed += 1
        else:
            assert not (was_halted and self.is_halted), f"{self.name} made a call during a halt"
            self.completed += 1


class ToolAgent(Agent):
    """Calls a tool through the Python SDK."""

    def __init__(self, name: str, pause: float, client: Haltgate) -> None:
        super().__init__(name, pause)
        self.client = client
        self.executed: list[str] = []
        """The IDs of the calls that have run."""

    def run_task(self) -> None:
        session = self.client.session()

        def search() -> None:
            call = uuid.uuid4().hex
            with session.call("search", {"query": call}, id=call, estimate=TOOL_PRICE):
                self.executed.append(call)

        for _ in range(20):
            self.attempt(search, Denied)
        session.end()

    def cost(self) -> Decimal:
        return len(self.executed) * TOOL_PRICE


class ModelAgent(Agent):
    """Calls a model through the proxy, with the official client of the provider `name`."""

    def __init__(self, name: str, pause: float, provider: ModelServer, url: str, key: str) -> None:
        super().__init__(name, pause)
        self.provider = provider
        self.client: Any
        if name == "openai":
            self.client = openai.OpenAI(base_url=f"{url}/openai/v1", api_key=key)
        elif name == "anthropic":
            self.client = anthropic.Anthropic(base_url=f"{url}/anthropic", api_key=key)
        else:
            self.client = genai.Client(api_key=key, http_options={"base_url": f"{url}/gemini"})

    def run_task(self) -> None:
        headers = {"x-haltgate-session": uuid.uuid4().hex}
        for _ in range(2):
            # The clients share no exception class, and pass on those of their HTTP libraries.
            self.attempt(lambda: self.send(headers, stream=False), Exception)
            self.attempt(lambda: list(self.send(headers, stream=True)), Exception)

    def send(self, headers: dict[str, str], stream: bool) -> Any:
        prompt = f"Summarize the document {uuid.uuid4()}."
        if self.name == "gemini":
            models = self.client.models
            generate = models.generate_content_stream if stream else models.generate_content
            config = {"max_output_tokens": OUTPUT_LIMIT, "http_options": {"headers": headers}}
            return generate(model=MODELS["gemini"], contents=prompt, config=config)
        is_chat = self.name == "openai"
        return (self.client.chat.completions if is_chat else self.client.messages).create(
            model=MODELS["chat" if is_chat else "messages"],
            messages=[{"role": "user", "content": prompt}],
            max_tokens=OUTPUT_LIMIT,
            stream=stream,
            extra_headers=headers,
        )

    def cost(self) -> Decimal:
        return self.provider.bill.cost(*PRICES[self.name])


def provider_script(request: ModelRequest) -> Reply:
    """Varies the length of the replies, and adds some tool calls, errors and lost connections."""
    number = request.number
    return Reply(
        f"This is reply number {number}.",
        tool_calls=[ToolCall("search", {"page": number})] if number % 3 == 0 else [],
        output_tokens=300 + number * 137 % 200,
        chunk_delay=0.02,
        status=429 if number % 53 == 0 else 200,
        fault="disconnect" if number % 47 == 0 else None,
    )
