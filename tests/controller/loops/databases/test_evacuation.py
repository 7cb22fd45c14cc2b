"""A drain moves the database servers that cannot have a standby."""

from __future__ import annotations

import asyncio

import pytest

from controller.appliances.providers.registry import PROVIDER_NAMES, server_provider
from controller.model.resources import BACKUP_PROVIDER, Appliance, Inventory
from discovery.wire.errors import Unavailable
from hostd.cli.cluster import wait_for_moves
from hostd.diagnosis import moves_in_drain
from tests.controller.loops.databases.support import ManagedServers
from tests.controller.loops.databases.support import servers as servers
from tests.controller.state.fleet.volume_support import FakeCluster
from tests.controller.state.fleet.volume_support import cluster as cluster
from tests.controller.state.resources.inventories import add_appliance, add_resource
from tests.support.waiting import async_wait_until


@pytest.mark.parametrize("provider", [*PROVIDER_NAMES, BACKUP_PROVIDER])
def test_exactly_the_databases_without_standbys_move(provider: str) -> None:
    name = add_appliance(Inventory(), provider=provider).name
    assert moves_in_drain(name) == (provider != BACKUP_PROVIDER and server_provider(provider).members_max == 1)


async def test_server_keeps_running_until_a_node_is_ready_for_it(
    cluster: FakeCluster, servers: ManagedServers, capsys: pytest.CaptureFixture[str]
) -> None:
    def add(inventory: Inventory) -> Appliance:
        appliance = add_appliance(inventory, provider="mysql", preferred_host_id="one")
        add_resource(inventory, appliance, "orders", attachments={})
        return appliance

    await servers.inventory.set_image("mariadb", servers.image)
    appliance = await servers.inventory.update(add)
    job = (await async_wait_until("the server runs", lambda: servers.jobs(appliance)))["member-1"]

    cluster.two.is_disk_full = True
    await cluster.nodes.set_draining("one", True)
    with pytest.raises(Unavailable, match=f"{appliance.name} is still on one: .*two: its disk has no room"):
        await wait_for_moves(servers.store.raw, "one", {appliance.id})
    cluster.two.is_disk_full = False
    await asyncio.sleep(30)
    assert servers.jobs(appliance) == {"member-1": job}

    await cluster.nodes.set_draining("one", True)
    await wait_for_moves(servers.store.raw, "one", {appliance.id})
    assert f"{appliance.name} has moved to two" in capsys.readouterr().out
    assert (servers.jobs(appliance), len(cluster.two.up_jobs()), len(cluster.two.pulls)) == ({}, 1, 1)
    assert cluster.two.unpacked_layers == [job.spec.layers]
