"""Shared helpers for the tests in tests/discovery/proxy."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from discovery.proxy.agent import Agent
from discovery.wire.http import server
from tests.discovery.conftest import TIMEOUT_S
from tests.support.waiting import async_wait_until


async def wait_connected(agent: Agent) -> None:
    await async_wait_until("the agent is connected", lambda: agent.mirror.is_connected, TIMEOUT_S)


@asynccontextmanager
async def running_agent(socket: Path, *addresses: str) -> AsyncIterator[Agent]:
    agent = Agent.create(addresses, "agent-1")
    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(agent.run())
        async with server.listen_unix(agent.application(), socket):
            yield agent
        task.cancel()
