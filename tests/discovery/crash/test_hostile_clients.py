"""A short run of `make hostile-clients`."""

from __future__ import annotations

import pytest

from tests.discovery.crash import hostile_clients

pytestmark = [pytest.mark.slow, pytest.mark.campaign, pytest.mark.needs_root]


async def test_hostile_clients_cannot_exhaust_memory_read_or_write() -> None:
    assert len(await hostile_clients.run(3.0, 300)) == len(hostile_clients.ATTACKS)
