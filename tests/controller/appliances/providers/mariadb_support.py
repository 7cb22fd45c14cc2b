"""Fixtures for a real MariaDB server."""

from __future__ import annotations

import pwd
from collections.abc import AsyncIterator, Iterator

import pytest

from controller.appliances.providers import mariadb
from controller.appliances.providers.commands import run_program
from controller.appliances.providers.mariadb import MariadbCli, MariadbProvider
from controller.model.resources import JOB_UID
from tests.controller.appliances.providers.backup_store_support import RunningBackupStore
from tests.controller.appliances.providers.snapshot_servers import SnapshotServer, serving
from tests.support.image_programs import image_programs

PROVIDER = MariadbProvider()


@pytest.fixture(scope="module")
def mariadb_image() -> Iterator[None]:
    with image_programs("mariadb"), pytest.MonkeyPatch.context() as patch:
        patch.setattr(mariadb, "_os_user", lambda: pwd.getpwuid(JOB_UID).pw_name)
        yield


@pytest.fixture
async def origin(mariadb_image: None, server: RunningBackupStore) -> AsyncIterator[SnapshotServer]:
    async with serving(PROVIDER, server) as origin:
        yield origin


async def sql(url: str, statements: str) -> str:
    client = MariadbCli.for_url(url)
    args = client.command("mariadb", "--comments", "--skip-column-names", "--binary-as-hex")
    return (await run_program(args, env=client.env, input_text=statements, timeout_s=900)).strip()
