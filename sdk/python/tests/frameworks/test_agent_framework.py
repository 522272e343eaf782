"""Tests the adapter for Microsoft Agent Framework."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest
from agent_framework import ChatContext

from haltgate import Session
from haltgate.agent_framework import HaltgateMiddleware

pytestmark = pytest.mark.suite("frameworks", environment="agent-framework")


def test_canceled_request_cannot_change_the_context_later(session: Session) -> None:
    async def main() -> None:
        async def call_next() -> None:
            task.cancel()
            await response

        response = asyncio.Future()
        client = SimpleNamespace(model="m", base_url="http://127.0.0.1:2/v1")
        context = ChatContext(client, [], {})
        task = asyncio.create_task(HaltgateMiddleware(session)._chat.process(context, call_next))
        with pytest.raises(asyncio.CancelledError):
            await task
        assert response.cancelled()

    asyncio.run(main())
