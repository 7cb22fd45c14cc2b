"""Steps that fail only together, and changes that wait for another leader."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

import pytest
from msgspec.structs import replace

from controller import tables
from controller.daemon import ControllerDaemon
from controller.model.apps import NewApp
from controller.model.endpoints.app_config import APPLY_CONFIG, PLAN_CONFIG
from controller.model.endpoints.changes import WATCH_CHANGE
from controller.model.endpoints.routes import ADD_ROUTE, LIST_ROUTES
from controller.model.errors import BudgetExceeded, LimitExceeded
from controller.model.quotas import Quota
from controller.model.resources import NewResource
from controller.model.routes import NewRoute
from controller.state.admission.usage import APP_DATABASES_MAX
from discovery.client import Store
from hostd.tables import CONTROLLER_LEADER
from hostd.types.limits import MIB
from router.errors import RouteExists
from router.routes import AUTOMATIC_PORTS
from tests.controller.client import FullControllerClient
from tests.controller.conftest import running_app
from tests.controller.fake_host import FakeHost
from tests.controller.server.changes.helpers import apply_request, error_code_of

SERVER = {"provider": "postgres", "is_dedicated": True, "memory_bytes": 512 * MIB}


@pytest.fixture(autouse=True)
async def team(controller: ControllerDaemon, client: FullControllerClient, host: FakeHost) -> None:
    """The team runs one job, and has room for one more job or server."""
    team = await controller.backend.directory.add_team("sales")
    await controller.backend.directory.move_app(await running_app(client, host, 1), team)
    await tables.QUOTAS.put(controller.store.raw, team.id, Quota(job_count=2, memory_bytes=2048 * MIB))


async def check(client: FullControllerClient, name: str = "example", **settings: object) -> None:
    await client.send(PLAN_CONFIG(body=replace(apply_request(name, **settings), team="sales")))


@pytest.mark.parametrize("name", ["example", "new"])
async def test_databases_count_together(client: FullControllerClient, name: str) -> None:
    await check(client, name, resources={"A_URL": SERVER})
    request = replace(apply_request(name, resources={"A_URL": SERVER, "B_URL": SERVER}), team="sales")
    with pytest.raises(LimitExceeded):
        await client.send(APPLY_CONFIG(body=request))
    shared = {f"DB{index}_URL": {"provider": "postgres"} for index in range(APP_DATABASES_MAX + 1)}
    with pytest.raises(BudgetExceeded):
        await check(client, name, resources=shared)


async def test_attachment_counts_with_jobs_and_resize(
    controller: ControllerDaemon, client: FullControllerClient
) -> None:
    new = NewResource(provider="postgres", name="orders-db", is_dedicated=True, memory_bytes=512 * MIB)
    await controller.backend.resources.add(await client.create_app(NewApp(name="other")), new)
    orders = SERVER | {"name": "orders-db"}
    await check(client, resources={"A_URL": orders})
    await check(client, processes={"web": {"count": 2}})
    with pytest.raises(LimitExceeded, match="memory=2560M"):
        await check(client, resources={"A_URL": orders}, processes={"web": {"count": 2}})
    with pytest.raises(LimitExceeded, match="its quota is 2G"):
        await check(client, resources={"A_URL": orders | {"memory_bytes": 2048 * MIB}})


async def test_routes_of_one_plan_conflict(client: FullControllerClient) -> None:
    automatic, fixed = {"kind": "tcp"}, {"kind": "tcp", "port": AUTOMATIC_PORTS[0]}
    await check(client, "new", routes=[fixed, automatic])
    with pytest.raises(RouteExists, match="to new"):
        await check(client, "new", routes=[automatic, fixed])


async def take_leadership(store: Store) -> None:
    """Hold the leader's key and run no changes."""
    await store.put(CONTROLLER_LEADER.key(), b"other", lease=await store.lease_grant(600))
    await asyncio.sleep(1)


@pytest.mark.parametrize("has_new_route", [False, True])
async def test_resumed_apply_prunes_only_what_was_confirmed(
    client: FullControllerClient, raw_store: Store, has_new_route: bool
) -> None:
    await client.send(ADD_ROUTE("example", body=NewRoute(kind="tcp", port=3100)))
    request = replace(apply_request(processes={"web": {"command": ["up-after", "5"]}}), prunes=True)
    keys = tuple(item.key for item in (await client.send(PLAN_CONFIG(body=request))).changes)
    change = await client.send(APPLY_CONFIG(body=replace(request, confirmed=keys)))
    async with aclosing(client.stream(WATCH_CHANGE(change.id))) as events:
        await anext(events)
    await take_leadership(raw_store)
    if has_new_route:
        await client.send(ADD_ROUTE("example", body=NewRoute(kind="tcp", port=3101)))
    await CONTROLLER_LEADER.delete(raw_store)
    assert await error_code_of(client, change) == ("release_outdated" if has_new_route else None)
    ports = {route.port for route in await client.send(LIST_ROUTES("example")) if route.kind == "tcp"}
    assert ports == ({3100, 3101} if has_new_route else set())
