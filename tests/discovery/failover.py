"""Measure how long writes are unavailable after the leader is killed.

The cluster has three daemons with default settings. Each run kills the leader with SIGKILL and retries a write through
both survivors every 10 ms until one succeeds. The killed member then restarts and catches up.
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
from tests.discovery.raft.support import DaemonProcessCluster

_RETRY_DELAY_S = 0.01
_REQUEST_TIMEOUT_S = 2.0


async def _write_with_retries(address: str, key: str) -> None:
    while True:
        with contextlib.suppress(ServiceError, TimeoutError):
            async with asyncio.timeout(_REQUEST_TIMEOUT_S), Store(address) as store:
                await store.put(key, b"x")
                return
        await asyncio.sleep(_RETRY_DELAY_S)


async def _measure_failover_s(cluster: DaemonProcessCluster, number: int) -> float:
    await cluster.put("before", b"x")
    leader = cluster.leader()
    cluster.processes[leader].kill()
    start_s = time.monotonic()
    async with asyncio.TaskGroup() as tasks:
        writers = [
            tasks.create_task(_write_with_retries(process.address, f"after/{number}"))
            for id, process in cluster.processes.items()
            if id != leader
        ]
        await asyncio.wait(writers, return_when=asyncio.FIRST_COMPLETED)
        duration_s = time.monotonic() - start_s
        for task in writers:
            task.cancel()
    cluster.processes[leader].start()
    while await cluster.get(leader, f"after/{number}") is None:
        await asyncio.sleep(_RETRY_DELAY_S)
    return duration_s


async def measure_failovers(run_count: int, limit_s: float) -> list[float]:
    """Return the sorted durations of up to `run_count` failovers, in seconds."""
    with tempfile.TemporaryDirectory() as directory:
        cluster = DaemonProcessCluster(Path(directory))
        end_s = time.monotonic() + limit_s
        try:
            cluster.start()
            await cluster.put("first", b"x")
            await cluster.wait_all_voting()
            durations_s: list[float] = []
            while len(durations_s) < run_count and time.monotonic() < end_s:
                durations_s.append(await _measure_failover_s(cluster, len(durations_s)))
            return sorted(durations_s)
        finally:
            for process in cluster.processes.values():
                if process.child is not None and process.child.poll() is None:
                    process.kill()


def main() -> int:
    """Print the median, 99th percentile and maximum. Return 1 unless the median is under 1 s and p99 under 3 s."""
    parser = argparse.ArgumentParser(prog="python -m tests.discovery.failover", description=__doc__)
    parser.add_argument("--runs", type=int, default=50)
    parser.add_argument("--limit-s", type=float, default=600.0, help="stop after this long and report the runs so far")
    args = parser.parse_args()
    durations_s = asyncio.run(measure_failovers(args.runs, args.limit_s))
    median_s, p99_s = (
        statistics.median(durations_s),
        durations_s[min(len(durations_s) - 1, int(len(durations_s) * 0.99))],
    )
    print(f"{len(durations_s)} failovers: median {median_s:.2f} s, p99 {p99_s:.2f} s, worst {durations_s[-1]:.2f} s")
    return 0 if median_s < 1.0 and p99_s < 3.0 else 1


if __name__ == "__main__":
    sys.exit(main())
