"""Tasks that outlive their requests."""

from __future__ import annotations

import asyncio
from functools import partial

from controller.web.background import DetachedTasks


async def test_task_runs_once_at_a_time_fails_alone_and_ends_with_the_dashboard() -> None:
    tasks, runs = DetachedTasks(), list[int]()

    async def fail(delay_s: int) -> None:
        await asyncio.sleep(delay_s)
        runs.append(delay_s)
        raise KeyError

    async with tasks.running():
        for name, delay_s in (("a", 1), ("a", 2), ("b", 100)):
            tasks.start(name, partial(fail, delay_s))
        await asyncio.sleep(10)
        assert tasks.names == {"b"}
    assert runs == [1]
