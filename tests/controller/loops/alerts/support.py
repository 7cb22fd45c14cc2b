"""Shared helpers for the tests in tests/controller/loops/alerts."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from msgspec.json import encode
from msgspec.structs import replace

from controller.appliances import store_keys
from controller.client.asynchronous import ControllerClient
from controller.model.alerts import Problem
from controller.model.apps import NewApp
from controller.model.endpoints.alerts import LIST_PROBLEMS
from controller.model.resources import Appliance, Inventory
from hostd.types.cluster import Node
from tests.controller.loops.databases.support import ManagedServers
from tests.controller.state.fleet.volume_support import FakeCluster
from tests.controller.state.resources.inventories import add_appliance, add_resource, applied_status
from tests.support.alert_receivers import HookReceiver
from tests.support.virtual_time import real_time
from tests.support.waiting import async_wait_until

OUTAGE = [("started", "database-down")]
REMAINING_S = 15
"""The time for the controller's part of the 30 s. A probe or a heartbeat needs up to 12 s to fail."""


async def wait_for_kinds(api: ControllerClient, *kinds: str) -> list[Problem]:
    found: list[Problem] = []

    async def has_kinds() -> bool:
        found[:] = await api.send(LIST_PROBLEMS())
        return tuple(problem.kind for problem in found) == kinds

    await async_wait_until(f"the problems are {kinds}", has_kinds, 120)
    return found


async def add_server(
    servers: ManagedServers, *apps: str, hosts: tuple[str, ...] = ("one",), provider: str = "redis"
) -> Appliance:
    """Add a healthy server with the database `APP-db` for each app."""
    ids = {name: (await servers.client.create_app(NewApp(name=name))).id for name in apps}

    def add(inventory: Inventory) -> Appliance:
        appliance = add_appliance(inventory, provider=provider)
        appliance = replace(appliance, members=dict(enumerate(hosts, 1)), last_member=len(hosts))
        inventory.appliances[appliance.name] = appliance
        for name, id in ids.items():
            add_resource(inventory, appliance, f"{name}-db", attachments={id: "DATABASE_URL"})
        return appliance

    await servers.inventory.set_image("valkey", servers.image)
    appliance = await servers.inventory.update(add)
    status = applied_status((await servers.inventory.read()).resources[f"{apps[0]}-db"])
    await servers.store.raw.put(store_keys.appliance_prefix(appliance.id) + "databases", encode(status.databases))
    for number in appliance.members:
        await servers.report(appliance, number, role="primary" if number == 1 else "standby")
    await asyncio.sleep(10)
    return (await servers.inventory.read()).appliances[appliance.name]


async def events_after(hook: HookReceiver, delay_s: float) -> list[tuple[str, str]]:
    await asyncio.sleep(delay_s)
    return hook.events()


async def lose_node_two(servers: ManagedServers, cluster: FakeCluster, *appliances: Appliance) -> None:
    cluster.one.lost_nodes = (Node(id="two", address="127.0.0.1"),)
    await cluster.stop_node_two()
    for appliance in appliances:
        await servers.store.raw.delete(store_keys.heartbeat_key(appliance.id, 1))
        await asyncio.sleep(2.5)


@pytest.fixture
def run_hostd(short_dir: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[list[str]], Awaitable[None]]:
    async def run(command: list[str]) -> None:
        assert command[0] == "hostd"
        with real_time():
            process = await asyncio.create_subprocess_exec(Path(sys.executable).with_name("hostd"), *command[1:])
            assert await process.wait() == 0

    (short_dir / "hostd.toml").write_text(f'state_dir = "{short_dir}/state"\n')
    monkeypatch.setenv("HOSTD_CONFIG", str(short_dir / "hostd.toml"))
    monkeypatch.setenv("HOSTD_RUN_DIR", str(short_dir))
    return run
