"""Fixtures for a real Valkey server."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator

import pytest

from controller.appliances.providers.valkey import ValkeyProvider
from tests.controller.appliances.providers.backup_store_support import RunningBackupStore
from tests.controller.appliances.providers.snapshot_servers import SnapshotServer, serving
from tests.support.image_programs import image_programs

LIBRARY = "#!lua name=tools\nredis.register_function('one', function() return 1 end)"


@pytest.fixture(scope="module")
def valkey_image() -> Iterator[None]:
    with image_programs("valkey"):
        yield


@pytest.fixture
async def origin(valkey_image: None, server: RunningBackupStore) -> AsyncIterator[SnapshotServer]:
    async with serving(ValkeyProvider(), server) as origin:
        yield origin
