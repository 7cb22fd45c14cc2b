"""Servers from the `postgres` image with a member's settings and a real backup store, but without Patroni."""

from __future__ import annotations

import collections
import contextlib
import signal
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import asyncssh
import pytest
from msgspec.structs import replace

from controller.appliances.providers.base import LocalMember
from controller.appliances.providers.commands import run_program, running_process
from controller.appliances.providers.postgres import client, seed, settings
from controller.appliances.providers.postgres.patroni import member_pgbackrest
from controller.appliances.providers.postgres.provider import PostgresProvider
from controller.appliances.providers.snapshots import wait_until_ready
from controller.model.resources import BackupHistory, Database, RepositoryAccess, SeedConfig, SeedReport, SftpAccess
from controller.state.resources import records
from discovery.kit.files import write_private
from hostd.types.limits import MIB
from tests.controller.appliances.providers.backup_store_support import DATABASE_ONE, HOST_KEY, RunningBackupStore
from tests.controller.state.resources.inventories import local_member
from tests.support.image_programs import image_programs
from tests.support.ports import free_port

PROVIDER = PostgresProvider()


async def sql(url: str, statements: str) -> str:
    return await client.query(client.session_env(url), statements)


def repository_in(store: RunningBackupStore, database: Database) -> RepositoryAccess:
    host_key, login = asyncssh.import_private_key(HOST_KEY).export_public_key().decode(), database.logins[0]
    sftp = SftpAccess(
        host="127.0.0.1", port=store.port, username=login.username, private_key=login.password, host_key=host_key
    )
    return RepositoryAccess(name=database.name, passphrase="phrase", sftp=sftp)


@dataclass
class ImageServer:
    member: LocalMember
    repository: RepositoryAccess

    @classmethod
    def create(cls, directory: Path, repository: RepositoryAccess) -> ImageServer:
        member = local_member(directory, repository=repository, port=free_port(), databases=(), has_owner_logins=True)
        member.ports, member.memory_bytes = (member.config.port, 0), 256 * MIB
        return cls(member, repository)

    @property
    def data_dir(self) -> Path:
        return settings.data_directory(self.member)

    async def admin(self, statements: str, database: str = "postgres") -> str:
        env = client.socket_env(self.member.run_dir, self.member.ports[0])
        return await client.query(env | {"PGDATABASE": database}, statements)

    async def ensure(self, database: Database) -> str:
        """Apply a database's state, and return its app's URL."""
        await PROVIDER.ensure_database(self.member, database)
        return PROVIDER.url(database, self.member.ports[0])

    async def add(self, statements: str = "") -> tuple[Database, str]:
        url = await self.ensure(database := records.new_database(10))
        await sql(url, statements)
        return database, url

    async def adopt(self, database: Database) -> str:
        """Give a restored database a new login."""
        return await self.ensure(replace(database, logins=(records.new_login(database.name),)))

    async def archive(self) -> BackupHistory:
        return await PROVIDER.backup_history(self.member, self.repository)

    async def back_up(self) -> None:
        await self.archive()
        await PROVIDER.back_up(self.member, self.repository, is_full=False)

    async def now_s(self) -> float:
        """Return a time that is at least one second after the last backup, whose time is rounded down."""
        return float(await self.admin("SELECT extract(epoch FROM clock_timestamp()) FROM pg_sleep(1)"))

    async def seed(self, repository: RepositoryAccess, **fields: Any) -> SeedReport:
        return await seed.seed_member(self.member, SeedConfig(repository=repository, **fields))

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Start it as a standby and promote it, as Patroni does with existing data. On exit, it crashes."""
        member, pgbackrest = self.member, member_pgbackrest(self.member)
        pgbackrest.configure(self.repository)
        write_private(member.run_dir / "tls.crt", member.config.secrets.certificate)
        write_private(member.run_dir / "tls.key", member.config.secrets.private_key)
        config = settings.patroni_config(member, collections.defaultdict(str), pgbackrest.command)["postgresql"]
        parameters = config["parameters"] | {"port": member.ports[0], "fsync": "off", "max_connections": 220}
        parameters |= {"max_logical_replication_workers": 0, "log_min_messages": "fatal"}
        write_private(self.data_dir / "postgresql.conf", "".join(f"{k} = '{v}'\n" for k, v in parameters.items()))
        write_private(self.data_dir / "pg_hba.conf", "\n".join(settings.HBA_RULES) + "\n")
        (self.data_dir / "standby.signal").touch()
        args = (client.BIN_DIR / "postgres", "-D", self.data_dir)
        async with running_process(args, stop_signal=signal.SIGQUIT) as process:
            await wait_until_ready(process, lambda: self.admin("SELECT pg_promote(); CHECKPOINT"))
            yield

    @contextlib.asynccontextmanager
    async def running_new(self) -> AsyncIterator[None]:
        """Initialize it, and run it with its archive."""
        options = (f"--{name}={value}" for name, value in settings.LOCALE_OPTIONS.items())
        await run_program((client.BIN_DIR / "initdb", "--no-sync", "-Upostgres", "-k", *options, self.data_dir))
        async with self.running():
            password = self.member.config.secrets.admin_password
            await self.admin(f"ALTER ROLE postgres PASSWORD '{password}'; CREATE ROLE replicator LOGIN REPLICATION")
            await self.archive()
            yield


@pytest.fixture(scope="module")
def postgres_image() -> Iterator[None]:
    with image_programs("postgres"):
        yield


@pytest.fixture
async def origin(
    postgres_image: None, server: RunningBackupStore, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[ImageServer]:
    """A running server that archives to the repository `one` of the backup store `server`."""
    origin = ImageServer.create(tmp_path_factory.mktemp("pg"), repository_in(server, DATABASE_ONE))
    async with origin.running_new():
        yield origin
