"""Shared helpers for the tests in tests/controller/loops."""

from __future__ import annotations

import asyncio

from controller import tables
from controller.daemon import ControllerDaemon
from controller.model.apps import App, PortReservation
from controller.model.cron import NewSchedule, Schedule
from controller.model.resources import Inventory
from controller.state.store import ControllerStore
from hostd.tables import APP_NETWORKS, NETWORK_POLICY
from hostd.types.network import NetworkPolicy
from tests.controller.loops.databases.support import ManagedServers
from tests.controller.state.resources.inventories import add_appliance, add_resource
from tests.support.waiting import async_wait_until

HOURLY_SCHEDULE = NewSchedule(name="cleanup", cron_expression="@hourly", args=("exit",))


async def wait_for_runs(controller: ControllerDaemon, *states: str, wait_reason: str = "") -> Schedule:
    """Wait until the runs of the only schedule, newest first, have these states."""
    await async_wait_until("the controller leads", lambda: hasattr(controller, "desired"))
    schedules = controller.desired.schedules.values()
    await async_wait_until(
        f"the runs have the states {states}",
        lambda: any(
            tuple(run.state for run in schedule.runs) == states and wait_reason in schedule.wait_reason
            for schedule in schedules
        ),
        120,
    )
    return next(iter(schedules))


def reachable_ports(policy: NetworkPolicy, app_id: str) -> set[int]:
    ranges = (item for client in policy.clients.get(app_id, ()) for item in policy.open_ports[client])
    return {number for first, last in ranges for number in range(first, last + 1)}


async def enforced_policy(store: ControllerStore) -> NetworkPolicy:
    await asyncio.sleep(2)
    policy = await NETWORK_POLICY.get(store.raw) or NetworkPolicy()
    return NetworkPolicy.of_apps((await APP_NETWORKS.list(store.raw)).complete()) if policy.has_app_records else policy


async def reserve(store: ControllerStore, app_id: str, first: int, last: int, type: str = "web") -> None:
    reservation = PortReservation(first=first, last=last, app_id=app_id, type=type)
    await tables.PORT_RESERVATIONS.put(store.raw, str(first), reservation)


async def add_two_teams(servers: ManagedServers) -> Inventory:
    """Add the apps `shop` and `cart` of one team and `x` of another. `shop` has the database `db`."""
    await servers.store.raw.delete(tables.BUCKET.key())
    for name, team in (("shop", "a"), ("cart", "a"), ("x", "b")):
        await servers.store.create_app(App(id=name, name=name, team_id=team))
    await reserve(servers.store, "x", 60000, 60000)
    await servers.inventory.update(lambda current: add_resource(current, add_appliance(current)))
    await asyncio.sleep(8)
    return await servers.inventory.read()
