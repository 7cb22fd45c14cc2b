"""Three daemon processes form a cluster and recover from kills without intervention."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.client import VALUE_MAX_BYTES, Store
from discovery.wire.errors import ServiceError
from hostd.node.ca import CertificateAuthority
from tests.discovery.conftest import DaemonProcess
from tests.discovery.members import write_member_certificate
from tests.support.ports import free_ports
from tests.support.waiting import async_wait_until

TIMEOUT_S = 60.0


class DaemonProcessCluster:
    """One daemon process for each member ID."""

    def __init__(self, directory: Path, ids: str = "abc") -> None:
        ca = CertificateAuthority.create()
        addresses = {id: f"127.0.0.1:{port}" for id, port in zip(ids, free_ports(len(ids)), strict=True)}
        self.processes: dict[str, DaemonProcess] = {}
        for id in ids:
            ca_file, bundle = write_member_certificate(ca, directory / "tls", id)
            (directory / id).mkdir()
            flags = {
                "member-id": id,
                "raft-address": addresses[id],
                "tls-ca": str(ca_file),
                "tls-cert": str(bundle),
                "initial-members": ",".join(f"{member}={address}" for member, address in addresses.items()),
            }
            self.processes[id] = DaemonProcess(directory / id, [f"--{name}={text}" for name, text in flags.items()])

    def start(self) -> None:
        for process in self.processes.values():
            process.start(is_expected_up=False)
        for process in self.processes.values():
            process.wait_ready()

    async def put(self, key: str, value: bytes) -> str:
        """Write through the first daemon that accepts the request, and return its ID."""
        deadline_s = time.monotonic() + TIMEOUT_S
        while True:
            for id, process in self.processes.items():
                if process.child is None or process.child.poll() is not None:
                    continue
                try:
                    async with Store(process.address) as store:
                        await store.put(key, value)
                    return id
                except ServiceError:
                    if time.monotonic() > deadline_s:
                        raise
            await asyncio.sleep(0.02)

    async def get(self, id: str, key: str) -> bytes | None:
        deadline_s = time.monotonic() + TIMEOUT_S
        while True:
            try:
                async with Store(self.processes[id].address) as store:
                    item = await store.get(key)
                return None if item is None else item.value
            except ServiceError:
                if time.monotonic() > deadline_s:
                    raise
                await asyncio.sleep(0.05)

    async def wait_all_voting(self) -> None:
        """Wait until the first leader has promoted the other two members."""
        await async_wait_until(
            "two members are promoted",
            lambda: sum(process.log.count("was promoted to voter") for process in self.processes.values()) >= 2,
            TIMEOUT_S,
        )

    def leader(self) -> str:
        """Return the member that most recently logged that it became the leader."""
        log_positions = {id: process.log.rfind("this member is the leader") for id, process in self.processes.items()}
        timestamps = {
            id: self.processes[id].log[:position].rpartition("\n")[2]
            for id, position in log_positions.items()
            if position >= 0
        }
        return max(timestamps, key=timestamps.__getitem__)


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
