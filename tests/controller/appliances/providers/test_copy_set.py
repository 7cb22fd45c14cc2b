"""Members of a backup store on real sockets and directories. The test plays the router and sends the heartbeats."""

from __future__ import annotations

import asyncio
import os
import random
import shutil
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import asyncssh
import pytest
from msgspec.structs import replace

from controller import tables
from controller.appliances.providers import backup_store, mirroring
from controller.appliances.providers.copy_set import CopyElection
from controller.model.resources import CopySet, Login, MemberReport
from discovery.client import Store
from hostd.types.limits import MIB
from tests.controller.appliances.providers.backup_store_support import (
    DATABASE_ONE,
    HOST_KEY,
    RunningBackupStore,
    new_key,
    write,
)
from tests.support.waiting import async_wait_until

pytestmark = pytest.mark.real_time


class StoreMembers:
    def __init__(self, directory: Path, store: Store) -> None:
        self.store = store
        self.servers = {n: RunningBackupStore(directory / str(n), store, n) for n in (1, 2, 3)}
        self.tasks: dict[int, asyncio.Task[None]] = {}

    def configure(self, **fields: Any) -> None:
        for server in self.servers.values():
            server.member.config = replace(server.member.config, **fields)
            server.member.notifier.notify()

    async def start(self, number: int) -> None:
        server = self.servers[number]
        server.directory.mkdir(exist_ok=True)
        self.configure(members=server.member.config.members | {number: "127.0.0.1"})
        await tables.MEMBER_REPORTS.put(self.store, f"id/members/{number}", MemberReport(job_id="job"))
        self.tasks[number] = asyncio.ensure_future(server.provider.serve(server.member))

    async def stop(self, number: int) -> None:
        self.tasks[number].cancel()
        await asyncio.wait([self.tasks.pop(number)])
        await tables.MEMBER_REPORTS.delete(self.store, f"id/members/{number}")

    async def record(self) -> CopySet:
        return await tables.COPY_SETS.get(self.store, "id/copies") or CopySet(primary=0, in_sync=())

    async def settle(self, primary: int, *standbys: int) -> None:
        roles = {primary: "primary"} | dict.fromkeys(standbys, "standby")

        async def has_settled() -> bool:
            in_sync = (await self.record()).in_sync
            return all(self.servers[n].member.role == role and n in in_sync for n, role in roles.items())

        self.configure(port=self.servers[primary].port)
        await async_wait_until(f"the roles are {roles}", has_settled, 60)

    async def write(self, number: int, path: str, data: bytes = b"data") -> None:
        async with self.servers[number].sftp() as sftp:
            await write(sftp, path, data)

    def files(self, number: int) -> dict[str, bytes | None]:
        root = self.servers[number].directory / "one"
        return {str(p.relative_to(root)): p.read_bytes() if p.is_file() else None for p in root.rglob("*")}


@pytest.fixture
async def pair(tmp_path: Path, raw_store: Store, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[StoreMembers]:
    """Members 1 and 2. The first starts with a volume of release 0.3.0, which has data but no marker or record."""
    monkeypatch.setattr(backup_store, "INTERNAL_ROUTER_HOST", "127.0.0.1")
    monkeypatch.setenv("HOME", "/" + "x" * 300)  # Any access fails, as it does for the job's user.
    members = StoreMembers(tmp_path, raw_store)
    (tmp_path / "1/one").mkdir(parents=True)
    (tmp_path / "1/one/old").write_bytes(b"old")
    try:
        await members.start(1)
        await members.settle(1)
        await members.start(2)
        await members.settle(1, 2)
        yield members
    finally:
        for number in list(members.tasks):
            await members.stop(number)


async def test_each_change_is_on_every_copy_in_sync_before_its_reply_while_a_member_joins(pair: StoreMembers) -> None:
    generator = random.Random(1)
    await pair.write(1, "large", os.urandom(5 * MIB))
    await pair.start(3)
    async with pair.servers[1].sftp() as sftp:
        for _ in range(60):
            name, other = generator.sample("abcd", 2)
            if await sftp.isdir(name):
                await sftp.rmdir(name)
            elif not await sftp.exists(name):
                await (sftp.mkdir(name) if generator.random() < 0.2 else write(sftp, name, b""))
            elif mode := generator.choice(["wb", "r+b", "ab", "", ""]):
                async with sftp.open(name, mode) as file:
                    await file.write(generator.randbytes(generator.choice([4, 70_000])))
            else:
                await (sftp.remove(name) if await sftp.isdir(other) else sftp.rename(name, other))
            in_sync = (await pair.record()).in_sync
            assert 2 in in_sync
            assert all(pair.files(number) == pair.files(1) for number in in_sync)
    await pair.settle(1, 2, 3)
    assert pair.files(3) == pair.files(1)
    await pair.servers[1].apply(replace(DATABASE_ONE, state="deleted"))
    assert not (pair.servers[2].directory / "one").exists()


async def test_standby_takes_over_and_the_old_primary_catches_up(pair: StoreMembers) -> None:
    await pair.write(1, "kept")
    await pair.stop(1)
    await pair.settle(2)
    async with pair.servers[2].sftp() as sftp:
        await sftp.remove("old")
        await sftp.mkdir("old")
        await write(sftp, "old/new")
        await sftp.rename("kept", "renamed")
    assert ((await pair.record()).in_sync, (await pair.record()).outdated) == ((2,), (1,))
    await pair.start(1)
    await pair.settle(2, 1)
    assert pair.files(1) == {"renamed": b"data", "old": None, "old/new": b"data"}


async def test_outdated_and_new_members_wait_for_the_current_copy(pair: StoreMembers) -> None:
    await pair.stop(2)
    await pair.write(1, "new")
    await pair.stop(1)
    before = await pair.record()
    await pair.start(2)
    await pair.start(3)
    await asyncio.sleep(0.5)
    assert await pair.record() == before
    await pair.start(1)
    await pair.settle(1, 2, 3)
    assert [pair.files(number) for number in (1, 2, 3)] == [{"old": b"old", "new": b"data"}] * 3


async def test_primary_whose_volume_was_emptied_gets_the_data_back(pair: StoreMembers) -> None:
    await pair.stop(2)
    await pair.stop(1)
    shutil.rmtree(pair.servers[1].directory)
    await pair.start(1)
    await pair.start(2)
    await pair.settle(2, 1)
    assert pair.files(1) == pair.files(2) == {"old": b"old"}


async def test_deposed_primary_that_has_not_noticed_acknowledges_and_deletes_nothing(
    pair: StoreMembers, monkeypatch: pytest.MonkeyPatch
) -> None:
    first_term, is_current = (await pair.record()).term, CopyElection.is_current
    monkeypatch.setattr(CopyElection, "is_current", lambda self, c: c.term == first_term or is_current(self, c))
    await tables.MEMBER_REPORTS.delete(pair.store, "id/members/1")
    await pair.settle(2)
    async with pair.servers[1].sftp() as sftp:
        for request in (lambda: write(sftp, "new"), lambda: sftp.remove("old"), sftp.listdir):
            with pytest.raises(asyncssh.SFTPFailure, match="no longer the primary"):
                await request()
    async with pair.servers[1].connect(Login("member-2", HOST_KEY)) as connection:
        with pytest.raises(asyncssh.ChannelOpenError):
            await connection.open_unix_connection((await pair.record()).term)
    assert pair.files(2) == {"old": b"old"}


async def test_standby_whose_disk_hangs_is_dropped_before_the_reply_and_rejoins(
    pair: StoreMembers, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_recovered = threading.Event()
    with monkeypatch.context() as patch:
        patch.setattr(mirroring, "sync_path", lambda _: has_recovered.wait(60))
        patch.setattr(mirroring, "REPLY_TIMEOUT_S", 0.2)
        await pair.write(1, "new")
        in_sync = (await pair.record()).in_sync
    has_recovered.set()
    assert in_sync == (1,)
    await pair.settle(1, 2)
    assert pair.files(2) == pair.files(1)


async def test_leaving_primary_hands_over_and_a_new_host_key_needs_no_restart(pair: StoreMembers) -> None:
    pair.configure(leaving_members=(1,))
    await pair.settle(2, 1)
    pair.configure(secrets=replace(pair.servers[1].member.config.secrets, ssh_private_key=new_key()))
    await pair.start(3)
    await pair.settle(2, 1, 3)
    with pytest.raises(asyncssh.HostKeyNotVerifiable):
        await pair.servers[2].connect()


async def test_only_members_can_mirror_and_they_cannot_use_sftp(pair: StoreMembers) -> None:
    primary = pair.servers[1]
    async with primary.connect() as connection:
        with pytest.raises(asyncssh.ChannelOpenError):
            await connection.open_unix_connection((await pair.record()).term)
    for login in (Login("member-2", DATABASE_ONE.logins[0].password), Login("member-9", HOST_KEY)):
        with pytest.raises(asyncssh.PermissionDenied):
            await primary.connect(login)
    async with primary.connect(Login("member-2", HOST_KEY)) as connection, connection.start_sftp_client() as sftp:
        with pytest.raises(asyncssh.SFTPPermissionDenied):
            await sftp.mkdir("/")
