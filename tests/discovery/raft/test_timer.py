"""One timer for many deadlines, and the requests that rely on it."""

from __future__ import annotations

import asyncio
from pathlib import Path

from discovery.raft.read_index import ReadIndexQueue
from discovery.raft.timer import DeadlineTimer
from discovery.raft.transport.rpc import RpcClient
from discovery.wire import clock
from tests.discovery.raft.shipped import Clock, Ours


async def test_it_rings_at_the_earliest_time_and_can_be_set_again() -> None:
    rung: asyncio.Queue[None] = asyncio.Queue()
    alarm = DeadlineTimer(lambda: rung.put_nowait(None))
    for _ in range(2):
        for in_s in (60.0, 0.01, 30.0):
            alarm.set(clock.monotonic_s() + in_s)
        async with asyncio.timeout(5):
            await rung.get()


async def test_each_read_gives_up_at_its_own_time(tmp_path: Path) -> None:
    ours = Ours(tmp_path / "a", "a", ["b", "c"], Clock())
    reads = ReadIndexQueue(ours.core, RpcClient(lambda *_: False), lambda: None)
    patient, *hasty = (reads.index(clock.monotonic_s() + in_s) for in_s in (60.0, 0.1, 0.01))
    async with asyncio.timeout(5):
        ends = await asyncio.gather(*hasty, return_exceptions=True)
    assert [type(end) for end in ends] == [TimeoutError, TimeoutError]
    assert patient.cancel(), "it still waited"
    ours.journal.close()
