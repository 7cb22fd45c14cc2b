"""Run a backup store, with the keys of two databases."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import asyncssh
import pytest

from controller.appliances.providers.backup_store import BackupStoreProvider
from controller.appliances.providers.base import LocalMember
from controller.model.resources import ApplianceConfig, ApplianceSecrets, Database, Login
from discovery.client import Store
from tests.support.ports import free_port
from tests.support.waiting import async_wait_until


def new_key() -> str:
    return asyncssh.generate_private_key("ssh-ed25519").export_private_key().decode()


HOST_KEY = new_key()
DATABASE_ONE, DATABASE_TWO = (Database(name=name, logins=(Login(name, new_key()),)) for name in ("one", "two"))


class RunningBackupStore:
    def __init__(self, directory: Path, store: Store, number: int = 1) -> None:
        self.provider, self.port, self.directory = BackupStoreProvider(), free_port(), directory
        secrets = ApplianceSecrets(
            admin_password="", certificate="", private_key="", ssh_private_key=HOST_KEY, ssh_public_key=""
        )
        config = ApplianceConfig(
            id="id",
            name="store",
            provider="backups",
            port=1,
            secrets=secrets,
            volume_bytes=0,
            members={1: "127.0.0.1"},
            databases=(DATABASE_ONE, DATABASE_TWO),
        )
        self.member = LocalMember(
            number=number,
            config=config,
            store=store,
            data_dir=directory,
            run_dir=directory,
            host_ip="127.0.0.1",
            ports=(self.port,),
            memory_bytes=0,
        )

    def connect(self, login: Login = DATABASE_ONE.logins[0]) -> Any:
        return asyncssh.connect(
            "127.0.0.1",
            self.port,
            config=None,
            agent_path=None,
            x509_trusted_certs=None,
            x509_trusted_cert_paths=[],
            username=login.username,
            client_keys=[asyncssh.import_private_key(login.password)],
            known_hosts=([asyncssh.import_private_key(HOST_KEY).convert_to_public()], [], []),
        )

    @contextlib.asynccontextmanager
    async def sftp(self) -> AsyncIterator[asyncssh.SFTPClient]:
        async with self.connect() as connection, connection.start_sftp_client() as sftp:
            yield sftp

    async def apply(self, database: Database) -> None:
        await self.provider.ensure_database(self.member, database)


@pytest.fixture
async def server(tmp_path: Path, raw_store: Store) -> AsyncIterator[RunningBackupStore]:
    server = RunningBackupStore(tmp_path, raw_store)
    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(server.provider.serve(server.member))
        await async_wait_until("the store listens", lambda: server.member.role == "primary")
        yield server
        task.cancel()


async def write(sftp: asyncssh.SFTPClient, path: str, data: bytes = b"data") -> None:
    async with sftp.open(path, "wb") as file:
        await file.write(data)
