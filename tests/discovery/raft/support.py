"""Shared helpers for the tests in tests/discovery/raft."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

from discovery.client import Store
from discovery.raft.member import Member
from discovery.store.operations import PutRequest, RangeRequest
from discovery.wire.errors import ServiceError
from hostd.node.ca import CertificateAuthority
from tests.discovery.conftest import DaemonProcess
from tests.discovery.members import InProcessCluster, write_member_certificate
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


def put(key: str, value: bytes = b"v") -> PutRequest:
    return PutRequest(key=key.encode(), value=value)


async def read_value(member: Member, key: str, *, serializable: bool = False) -> bytes | None:
    records = (await member.read(RangeRequest(key=key.encode()), serializable=serializable)).records
    return records[0].value if records else None


async def assert_converged(cluster: InProcessCluster) -> None:
    """Wait until all members have applied the same index, and check that their states are equal."""
    await async_wait_until(
        "all members have applied the same index",
        lambda: len({member.applied_index for member in cluster.live.values()}) <= 1,
    )
    snapshots = [member.state.snapshot() for member in cluster.live.values()]
    assert all(snapshot == snapshots[0] for snapshot in snapshots)
