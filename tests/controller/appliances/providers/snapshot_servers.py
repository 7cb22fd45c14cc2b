"""Valkey and MariaDB from their images, run by their providers, with restic and a real backup store."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import tempfile
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from controller.appliances.providers.base import LocalMember
from controller.appliances.providers.snapshots import SnapshotProvider
from controller.model.errors import EngineFailed
from controller.model.resources import Database, RepositoryAccess
from controller.state.resources import records
from hostd.types.limits import MIB
from hostd.types.network import INTERNAL_ROUTER_HOST
from tests.controller.appliances.providers.backup_store_support import DATABASE_ONE, RunningBackupStore
from tests.controller.appliances.providers.postgres_servers import repository_in
from tests.controller.state.resources.inventories import local_member
from tests.support.ports import free_port
from tests.support.s3 import best_engine, s3_server


@dataclass
class SnapshotServer:
    provider: SnapshotProvider
    member: LocalMember
    _task: asyncio.Task[None] = field(init=False)

    async def start(self) -> None:
        member = self.member
        member.role = "starting"
        task = self._task = asyncio.ensure_future(self.provider.serve(member))  # A fixture ends in another task.
        task.add_done_callback(lambda _: member.notifier.notify())
        await member.notifier.wait_until(lambda: member.role == "primary" or task.done(), None)
        await self.configure()

    async def stop(self) -> None:
        self._task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._task

    async def kill(self) -> None:
        os.kill(self.provider.server_pid, signal.SIGKILL)
        with pytest.raises(EngineFailed, match="exited"):
            await self._task
        self._task = asyncio.ensure_future(asyncio.sleep(0))

    @property
    def database(self) -> Database:
        return self.member.config.databases[0]

    @property
    def url(self) -> str:
        return self.provider.url(self.database, self.member.ports[0]).replace(INTERNAL_ROUTER_HOST, "127.0.0.1")

    async def configure(self, **fields: Any) -> None:
        self.member.config = replace(self.member.config, **fields)
        self.member.notifier.notify()
        await self.provider.ensure_database(self.member, self.database)

    async def back_up(self) -> None:
        assert self.member.config.repository
        await self.provider.back_up(self.member, self.member.config.repository, is_full=True)

    async def restore(self, url: str, target_at: float = 0) -> None:
        await self.provider.restore(self.member.config, self.database.name, target_at, url)

    async def load(self, dump: bytes) -> None:
        with tempfile.TemporaryFile() as file:
            file.write(dump)
            file.seek(0)
            await self.provider.load(self.url, file.fileno(), replaces_data=True)


@contextlib.asynccontextmanager
async def serving(
    provider: SnapshotProvider, store: RunningBackupStore, **config_fields: Any
) -> AsyncIterator[SnapshotServer]:
    with tempfile.TemporaryDirectory() as name:
        port, repository = free_port(), repository_in(store, DATABASE_ONE)
        defaults = {"repository": repository, "databases": (records.new_database(0),), "is_spare": True, "port": port}
        member = local_member(Path(name), store.member.store, **(defaults | config_fields))
        member.ports, member.memory_bytes = (port,), 256 * MIB
        server = SnapshotServer(provider, member)
        try:
            await server.start()
            yield server
        finally:
            await server.stop()


def with_new_passphrase(access: RepositoryAccess) -> RepositoryAccess:
    former = (*(access.former_passphrases or ()), access.passphrase)
    return replace(access, passphrase=access.passphrase + "+", former_passphrases=former)


@pytest.fixture(params=["backup store", "bucket"])
def repository(
    request: pytest.FixtureRequest, server: RunningBackupStore, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[RepositoryAccess]:
    if request.param == "bucket":
        with s3_server(tmp_path_factory.mktemp("s3"), has_tls=True, engine=best_engine()) as s3:
            yield RepositoryAccess(name="one", passphrase="phrase", bucket=s3.access(prefix="hostd/backups/one"))
    else:
        yield repository_in(server, DATABASE_ONE)
