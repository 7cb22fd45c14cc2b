"""`DeadlineTimer` and the read timeouts that rely on it."""

from __future__ import annotations

import asyncio
from pathlib import Path

from discovery import clock
from discovery.raft.read_index import ReadIndexQueue
from discovery.raft.timer import DeadlineTimer
from discovery.raft.transport.rpc import RpcClient
from tests.discovery.raft.harness import CoreNode, FakeClock


async def test_timer_fires_at_the_earliest_deadline_and_can_be_reused() -> None:
    timer_events: asyncio.Queue[None] = asyncio.Queue()
    timer = DeadlineTimer(lambda: timer_events.put_nowait(None))
    for _ in range(2):
        for delay_s in (60.0, 0.01, 30.0):
            timer.set(clock.monotonic_s() + delay_s)
        async with asyncio.timeout(5):
            await timer_events.get()


async def test_each_read_times_out_at_its_own_deadline(tmp_path: Path) -> None:
    node = CoreNode(tmp_path / "a", "a", ["b", "c"], FakeClock())
    reads = ReadIndexQueue(node.core, RpcClient(lambda *_: False), lambda: None)
    late_read, *early_reads = (reads.index(clock.monotonic_s() + delay_s) for delay_s in (60.0, 0.1, 0.01))
    async with asyncio.timeout(5):
        results = await asyncio.gather(*early_reads, return_exceptions=True)
    assert [type(result) for result in results] == [TimeoutError, TimeoutError]
    assert late_read.cancel(), "the read with the late deadline must still be pending"
    node.wal.close()
