"""A backup that takes longer than the backup store's keepalives allow, with the image's pgBackRest."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from controller.appliances.providers import backup_store
from controller.appliances.providers.backup_store import RepositorySftpServer
from tests.controller.appliances.providers.backup_store_support import server as server
from tests.controller.appliances.providers.postgres_servers import ImageServer
from tests.controller.appliances.providers.postgres_servers import origin as origin
from tests.controller.appliances.providers.postgres_servers import postgres_image as postgres_image

pytestmark = [pytest.mark.slow, pytest.mark.needs_root, pytest.mark.real_time, pytest.mark.timeout(1800)]
KEEPALIVE_INTERVAL_S = 0.5
COPY_DELAY_S = 12 * KEEPALIVE_INTERVAL_S


@pytest.fixture(autouse=True)
def short_keepalive_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backup_store, "KEEPALIVE_INTERVAL_S", KEEPALIVE_INTERVAL_S)


async def test_main_process_keeps_its_connection_while_a_worker_copies(
    origin: ImageServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    delayed_paths: list[bytes] = []
    close = RepositorySftpServer.close

    async def close_slowly(self: RepositorySftpServer, file: Any) -> None:
        if not delayed_paths and b"/bundle/" in file.name:
            delayed_paths.append(file.name)
            await asyncio.sleep(COPY_DELAY_S)
        await close(self, file)

    monkeypatch.setattr(RepositorySftpServer, "close", close_slowly)
    await origin.back_up()
    assert delayed_paths
    assert len((await origin.archive()).backups) == 1
