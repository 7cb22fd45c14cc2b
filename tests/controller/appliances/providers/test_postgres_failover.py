"""A failed primary loses its Patroni lease early only while no standby can acknowledge its commits."""

from __future__ import annotations

import asyncio
import re
import secrets
import signal
import subprocess
from collections.abc import AsyncIterator, Mapping
from pathlib import Path

import pytest

from controller.appliances import store_keys
from controller.appliances.providers.base import LocalMember
from controller.appliances.providers.postgres import failover, settings
from controller.appliances.providers.postgres.failover import VOTE_TIMEOUT_S, LeaseRevoker
from controller.model.errors import EngineFailed
from controller.model.resources import ApplianceConfig, ApplianceSecrets
from discovery.client import Store
from tests.support.virtual_time import real_time
from tests.support.waiting import async_wait_until

PRIMARY, STANDBYS = 1, (2, 3)
HOST_IPS = {1: "192.0.2.1", 2: "192.0.2.2", 3: "192.0.2.3"}
SECRETS = ApplianceSecrets(admin_password="", certificate="CA", private_key="", ssh_private_key="", ssh_public_key="")


class FailoverRig:
    """Three members with real revokers. The test acts as Patroni, and as the servers."""

    def __init__(self, store: Store, directory: Path, group: asyncio.TaskGroup) -> None:
        self.id = secrets.token_hex(16)
        self.upstream_ips: dict[int, str | None] = dict.fromkeys(STANDBYS, HOST_IPS[PRIMARY])
        """The host from which each standby replicates. `None` if it refuses queries. A promoted one has no entry."""
        self.tasks: list[asyncio.Task[None]] = []
        self._store, self._group = store, group
        self._prefix = store_keys.patroni_prefix(self.id)
        config = ApplianceConfig(
            id=self.id, name="db", provider="postgres", port=1, secrets=SECRETS, volume_bytes=0, members=HOST_IPS
        )
        self.members = {
            number: LocalMember(
                number=number,
                config=config,
                store=store,
                data_dir=directory,
                run_dir=directory / str(number),
                host_ip=host_ip,
                ports=(5432,),
                memory_bytes=0,
            )
            for number, host_ip in HOST_IPS.items()
        }

    async def register_members(self) -> None:
        for number, member in self.members.items():
            member.run_dir.mkdir()
            await LeaseRevoker(member).prepare()
            await self._register(number)
            await self._store.put(store_keys.heartbeat_key(self.id, number), b"{}")
        await self.elect(PRIMARY)

    async def _register(self, number: int) -> int:
        lease = await self._store.lease_grant(3600)
        await self._store.put(f"{self._prefix}members/{settings.patroni_name(number)}", b"{}", lease=lease)
        return lease

    async def start_revokers(self, *numbers: int) -> None:
        self.tasks += [self._group.create_task(LeaseRevoker(self.members[number]).run()) for number in numbers]
        await asyncio.sleep(1)  # virtual time, in which their watches start

    async def end_heartbeat(self, number: int) -> None:
        await self._store.delete(store_keys.heartbeat_key(self.id, number))

    async def elect(self, number: int) -> None:
        lease = await self._register(number)
        await self._store.put(self._prefix + "leader", settings.patroni_name(number).encode(), lease=lease)

    async def has_leader(self) -> bool:
        return await self._store.get(self._prefix + "leader") is not None

    async def registered_members(self) -> set[int]:
        keys = {item.key for item in (await self._store.range(self._prefix)).items}
        return {number for number in self.members if f"{self._prefix}members/{settings.patroni_name(number)}" in keys}

    def fenced_members(self) -> set[int]:
        """Return the members that cannot open a replication connection."""
        return {number for number, member in self.members.items() if not settings.replication_ca_file(member).exists()}

    async def show_primary_conninfo(self, env: Mapping[str, str], sql: str) -> str:
        number = int(Path(env["PGHOST"]).name)
        if number not in self.upstream_ips:
            return ""
        if self.upstream_ips[number] is None:
            raise EngineFailed("the database system is starting up")
        return f"user=replicator host={self.upstream_ips[number]} port=5432"

    async def depose_primary(self) -> None:
        await self.start_revokers(*STANDBYS)
        await self.end_heartbeat(PRIMARY)
        await asyncio.sleep(1)


@pytest.fixture
async def rig(raw_store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[FailoverRig]:
    async with asyncio.TaskGroup() as group:
        rig = FailoverRig(raw_store, tmp_path, group)
        # A fence kills every WAL receiver in its PID namespace. Here, that would include those of other tests.
        own_title = f"(?=postgres: {rig.id}:)".encode() + failover._WAL_RECEIVER_TITLE.pattern
        monkeypatch.setattr(failover, "_WAL_RECEIVER_TITLE", re.compile(own_title))
        monkeypatch.setattr(failover, "query", rig.show_primary_conninfo)
        await rig.register_members()
        yield rig
        for task in rig.tasks:
            task.cancel()


async def test_standbys_cannot_reconnect_to_a_deposed_primary_until_they_follow_the_next(rig: FailoverRig) -> None:
    await rig.depose_primary()
    assert not await rig.has_leader()
    assert rig.fenced_members() == {2, 3}
    await asyncio.sleep(VOTE_TIMEOUT_S)
    assert rig.fenced_members() == {2, 3}

    await rig.elect(2)
    await asyncio.sleep(1)
    assert rig.fenced_members() == {2, 3}
    del rig.upstream_ips[2]
    await asyncio.sleep(1)
    assert rig.fenced_members() == {3}
    rig.upstream_ips[3] = HOST_IPS[2]
    await asyncio.sleep(1)
    assert rig.fenced_members() == set()
    assert settings.replication_ca_file(rig.members[3]).read_text() == SECRETS.certificate


async def test_fences_are_lifted_if_the_old_primary_is_elected_again(rig: FailoverRig) -> None:
    await rig.depose_primary()
    await rig.elect(PRIMARY)
    await asyncio.sleep(1)
    assert rig.fenced_members() == set()


async def test_standby_that_refuses_queries_stays_fenced_for_the_duration_of_the_lease(rig: FailoverRig) -> None:
    await rig.depose_primary()
    rig.upstream_ips = {3: None}
    await rig.elect(2)
    await asyncio.sleep(settings.LEASE_TTL_S - 1)
    assert rig.fenced_members() == {3}
    await asyncio.sleep(2)
    assert rig.fenced_members() == set()


async def test_primary_keeps_its_lease_if_a_standby_does_not_fence_it(rig: FailoverRig) -> None:
    await rig.start_revokers(2)
    await rig.end_heartbeat(PRIMARY)
    await asyncio.sleep(VOTE_TIMEOUT_S - 1)
    assert (await rig.has_leader(), rig.fenced_members()) == (True, {2})
    await asyncio.sleep(2)
    assert (await rig.has_leader(), rig.fenced_members()) == (True, set())


async def test_failed_standby_loses_its_lease_without_a_fence(rig: FailoverRig) -> None:
    await rig.start_revokers(PRIMARY, 2)
    await rig.end_heartbeat(3)
    await asyncio.sleep(1)
    assert (await rig.registered_members(), await rig.has_leader(), rig.fenced_members()) == ({1, 2}, True, set())


async def test_restarted_primary_gives_up_the_leader_key_of_its_previous_job(rig: FailoverRig) -> None:
    await LeaseRevoker(rig.members[2]).prepare()
    assert (await rig.registered_members(), await rig.has_leader()) == ({1, 3}, True)
    await LeaseRevoker(rig.members[PRIMARY]).prepare()
    assert (await rig.registered_members(), await rig.has_leader()) == ({3}, False)


async def test_fence_ends_the_wal_receiver_and_no_other_server_process(rig: FailoverRig) -> None:
    def start_process(role: str) -> subprocess.Popen[bytes]:
        """Start a process with a PostgreSQL title. It exits when its input is closed."""
        return subprocess.Popen([f"postgres: {rig.id}: {role}"], executable="cat", stdin=subprocess.PIPE)

    async def is_primary_deposed() -> bool:
        return not await rig.has_leader()

    await rig.start_revokers(*STANDBYS)
    with start_process("walreceiver") as receiver, start_process("checkpointer") as checkpointer, real_time():
        await async_wait_until("the title is set", Path(f"/proc/{receiver.pid}/cmdline").read_bytes)
        await rig.end_heartbeat(PRIMARY)
        await async_wait_until("the primary is deposed", is_primary_deposed)
    assert (receiver.returncode, checkpointer.returncode) == (-signal.SIGTERM, 0)


async def test_member_ignores_the_end_of_its_own_heartbeat(rig: FailoverRig) -> None:
    await rig.start_revokers(2)
    await rig.end_heartbeat(2)
    await asyncio.sleep(1)
    assert await rig.registered_members() == {1, 2, 3}


async def test_votes_of_an_earlier_failover_do_not_count(rig: FailoverRig, raw_store: Store) -> None:
    await rig.depose_primary()
    await rig.elect(PRIMARY)
    await raw_store.put(store_keys.heartbeat_key(rig.id, PRIMARY), b"{}")
    await asyncio.sleep(1)
    rig.tasks[-1].cancel()
    await rig.end_heartbeat(PRIMARY)
    await asyncio.sleep(1)
    assert await rig.has_leader()
    votes = (await raw_store.range(store_keys.appliance_prefix(rig.id) + "fences/")).items
    assert {bool(item.lease) for item in votes} == {True}


async def test_cancelled_vote_is_not_overturned_by_a_late_member(rig: FailoverRig, raw_store: Store) -> None:
    await rig.start_revokers(2)
    await rig.end_heartbeat(PRIMARY)
    await asyncio.sleep(1)
    (vote,) = (await raw_store.range(store_keys.appliance_prefix(rig.id) + "fences/")).items
    await raw_store.put(vote.key.removesuffix("2") + "decision", b"cancel")
    await raw_store.put(vote.key.removesuffix("2") + "3", b"")
    await asyncio.sleep(1)
    assert (await rig.has_leader(), rig.fenced_members()) == (True, set())
