"""The fixture `stand_in`, for the code that talks to a node's daemons. Its tests run on virtual time."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from tests.hostd.stand_in import StandInNode
from tests.support.task_faults import forbid_task_bugs
from tests.support.virtual_time import VirtualTimeLoop


def pytest_asyncio_loop_factories(item: pytest.Function) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    return {"loop": VirtualTimeLoop if "stand_in" in item.fixturenames else asyncio.new_event_loop}


@pytest.fixture
async def stand_in(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> AsyncIterator[StandInNode]:
    with tempfile.TemporaryDirectory(prefix="si-", dir="/tmp") as name:  # a socket's path is limited to 107 bytes
        async with AsyncExitStack() as stack:
            node = StandInNode(Path(name), stack, monkeypatch, capsys)
            await node.open()
            yield node
        await asyncio.get_running_loop().shutdown_default_executor()  # A cancelled task's thread may still write.


@pytest.fixture(autouse=True)
def task_bugs() -> Iterator[list[BaseException]]:
    """Fail a test in which a supervised task raised unexpectedly. A test that provokes this clears the list."""
    with forbid_task_bugs() as bugs:
        yield bugs
