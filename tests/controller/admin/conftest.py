"""Fixtures for the administrative commands."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest

from controller.admin import rootcommand
from hostd.node.ca import ensure_node_certificates
from tests.controller.admin.stand_ins import StandInCluster
from tests.support.memory_store import MemoryDiscovery


@pytest.fixture
async def stand_ins(discovery: MemoryDiscovery) -> AsyncIterator[StandInCluster]:
    ensure_node_certificates(discovery.directory / "tls", "one", ["127.0.0.1"])
    async with AsyncExitStack() as stack, rootcommand.connect(discovery.directory) as clients:
        yield StandInCluster(clients, stack)
