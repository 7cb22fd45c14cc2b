"""Three daemon processes form a cluster and recover from kills without intervention."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.client import VALUE_MAX_BYTES
from tests.discovery.raft.support import DaemonProcessCluster


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[DaemonProcessCluster]:
    daemons = DaemonProcessCluster(tmp_path)
    try:
        yield daemons
    finally:
        for process in daemons.processes.values():
            if process.child is not None and process.child.poll() is None:
                process.kill()


async def test_cluster_survives_killing_the_leader_and_then_all_members(cluster: DaemonProcessCluster) -> None:
    cluster.start()
    await cluster.put("first", b"1")
    for id in cluster.processes:
        assert await cluster.get(id, "first") == b"1"
    await cluster.wait_all_voting()
    leader = cluster.leader()
    cluster.processes[leader].kill()
    assert await cluster.put("second", b"2") != leader
    cluster.processes[leader].start()
    assert await cluster.get(leader, "second") == b"2"
    for process in cluster.processes.values():
        assert process.child is not None
        process.child.send_signal(signal.SIGKILL)
    for process in cluster.processes.values():
        process.kill()
    cluster.start()
    for id in cluster.processes:
        assert await cluster.get(id, "first") == b"1"
        assert await cluster.get(id, "second") == b"2"


async def test_graceful_stop_transfers_leadership(cluster: DaemonProcessCluster) -> None:
    cluster.start()
    await cluster.put("first", b"1")
    await cluster.wait_all_voting()
    leader = cluster.leader()
    assert cluster.processes[leader].stop() == 0
    await cluster.put("second", b"2")
    assert any(f"leadership transfer from {leader}" in process.log for process in cluster.processes.values())


async def test_largest_value_is_replicated(cluster: DaemonProcessCluster) -> None:
    cluster.start()
    await cluster.wait_all_voting()
    value = b"x" * VALUE_MAX_BYTES
    await cluster.put("largest", value)
    for id in cluster.processes:
        assert await cluster.get(id, "largest") == value
