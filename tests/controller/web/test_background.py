"""Tasks that outlive their requests."""

from __future__ import annotations

import asyncio
from functools import partial

from controller.web.background import DetachedTasks
from discovery.kit.supervisor import supervise
from tests.support.task_faults import InjectedFault


async def test_task_runs_once_at_a_time_fails_alone_and_ends_with_the_dashboard() -> None:
    runs = list[int]()

    async def fail(delay_s: int) -> None:
        await asyncio.sleep(delay_s)
        runs.append(delay_s)
        raise InjectedFault

    async with supervise() as supervisor:
        tasks = DetachedTasks(supervisor)
        for name, delay_s in (("a", 1), ("a", 2), ("b", 100)):
            tasks.start(name, partial(fail, delay_s))
        await asyncio.sleep(10)
        assert tasks.names == {"b"}
    assert runs == [1]
