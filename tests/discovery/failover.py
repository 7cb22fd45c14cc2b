"""`python -m tests.discovery.failover --runs 50`: how long nothing can be written after a leader's `kill -9`.

Three daemons with default settings. Each run kills the one that leads and measures until the first write is
acknowledged, asked for through both of the others every 10 ms; then the dead one is started again and has to catch up.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import statistics
import sys
import tempfile
import time
from pathlib import Path

from discovery.client import Store
from discovery.wire.errors import ServiceError
from tests.discovery.raft.test_cluster import DaemonCluster

_PAUSE_S = 0.01
_ANSWER_S = 2.0


async def _until_written(address: str, key: str) -> None:
    while True:
        with contextlib.suppress(ServiceError, TimeoutError):
            async with asyncio.timeout(_ANSWER_S), Store(address) as store:
                await store.put(key, b"x")
                return
        await asyncio.sleep(_PAUSE_S)


async def _run_once(cluster: DaemonCluster, number: int) -> float:
    await cluster.put("before", b"x")
    leader = cluster.leader()
    cluster.processes[leader].kill()
    began_s = time.monotonic()
    async with asyncio.TaskGroup() as tasks:
        asking = [
            tasks.create_task(_until_written(process.address, f"after/{number}"))
            for id, process in cluster.processes.items()
            if id != leader
        ]
        await asyncio.wait(asking, return_when=asyncio.FIRST_COMPLETED)
        took_s = time.monotonic() - began_s
        for task in asking:
            task.cancel()
    cluster.processes[leader].start()
    while await cluster.get(leader, f"after/{number}") is None:
        await asyncio.sleep(_PAUSE_S)
    return took_s


async def measure(runs: int, limit_s: float) -> list[float]:
    """Return the times of up to `runs` failovers, in seconds, sorted."""
    with tempfile.TemporaryDirectory() as folder:
        cluster = DaemonCluster(Path(folder))
        end_s = time.monotonic() + limit_s
        try:
            cluster.start()
            await cluster.put("first", b"x")
            await cluster.all_voting()
            times: list[float] = []
            while len(times) < runs and time.monotonic() < end_s:
                times.append(await _run_once(cluster, len(times)))
            return sorted(times)
        finally:
            for process in cluster.processes.values():
                if process.child is not None and process.child.poll() is None:
                    process.kill()


def main() -> int:
    """Print median, 99th percentile and the worst; 1 if they are not below 1 s and 3 s."""
    parser = argparse.ArgumentParser(prog="python -m tests.discovery.failover", description=(__doc__ or "")[:120])
    parser.add_argument("--runs", type=int, default=50)
    parser.add_argument("--limit-s", type=float, default=600.0, help="end after this long, with what there is")
    given = parser.parse_args()
    times = asyncio.run(measure(given.runs, given.limit_s))
    median, high = statistics.median(times), times[min(len(times) - 1, int(len(times) * 0.99))]
    print(f"{len(times)} failovers: median {median:.2f} s, p99 {high:.2f} s, worst {times[-1]:.2f} s")
    return 0 if median < 1.0 and high < 3.0 else 1


if __name__ == "__main__":
    sys.exit(main())
