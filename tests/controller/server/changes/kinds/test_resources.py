"""Commands on a resource, which the controller carries out without their client."""

from __future__ import annotations

import asyncio

import pytest

from controller.daemon import ControllerDaemon
from controller.model.apps import App, NewApp
from controller.model.auth import RoleGrant
from controller.model.endpoints.changes import LIST_CHANGES
from controller.model.endpoints.resources import GET_RESOURCE, LIST_SERVER_JOBS
from controller.model.releases import ProcessType
from controller.model.resource_commands import (
    AddResource,
    AttachResource,
    RemoveResource,
    ResizeResource,
    ResourceCommand,
    RestartResource,
    RotateResource,
)
from controller.model.resources import ApplianceResize, NewAttachment, NewResource
from controller.state.resources.inventory import InventoryStore
from controller.state.store import ControllerStore
from discovery.wire.errors import Forbidden, NotFound
from hostd.tables import CONTROLLER_LEADER
from hostd.types.limits import MIB
from tests.controller.client import FullControllerClient
from tests.controller.fake_host import FakeHost
from tests.controller.fork_cluster import FakeAgents, agents, connect, deploy  # noqa: F401 — a fixture
from tests.controller.server.changes.helpers import error_code_of, outcome_of
from tests.controller.server.changes.support import submit
from tests.controller.state.resources.inventories import add_appliance, add_resource
from tests.support.users import sign_in

NAME = "shop-redis"
ADD = AddResource(app="shop", new=NewResource(provider="redis"))


async def new_app(client: FullControllerClient, name: str) -> App:
    return await deploy(client, await client.create_app(NewApp(name=name)), {"web": ProcessType(args=("serve",))})


@pytest.fixture
async def shop(client: FullControllerClient, agents: FakeAgents) -> App:  # noqa: F811
    return await new_app(client, "shop")


def urls_of(host: FakeHost, *app_names: str) -> set[str]:
    specs = [job.spec for job in host.up_jobs() if job.spec.labels["app_name"] in app_names]
    return {spec.env.get("REDIS_URL", "") for spec in specs}


@pytest.mark.parametrize("delay_s", [0.05, 1, 3])
async def test_app_gets_and_loses_its_url_without_the_client_and_the_first_leader(
    client: FullControllerClient, store: ControllerStore, host: FakeHost, shop: App, delay_s: float
) -> None:
    for command in (ADD, RemoveResource(app="shop", resource=NAME, purges=True)):
        change = await submit(client, command)
        await asyncio.sleep(delay_s)
        await store.raw.delete(CONTROLLER_LEADER.key())
        assert await error_code_of(client, change) is None
        assert urls_of(host, "shop") == {(await store.resource_env(shop.id)).get("REDIS_URL", "")}
        assert (urls_of(host, "shop") != {""}) == (command is ADD)
    removed, added, _first = await client.releases("shop")
    assert (added.reason, removed.reason) == ("add a redis resource", f"remove {NAME}")


async def test_rotation_revokes_the_old_login_only_after_every_app_was_deployed(
    client: FullControllerClient, store: ControllerStore, host: FakeHost, shop: App
) -> None:
    worker = await new_app(client, "worker")
    for command in (ADD, AttachResource(app="worker", resource=NAME, new=NewAttachment())):
        assert await error_code_of(client, await submit(client, command)) is None
    old_urls = urls_of(host, "shop", "worker")
    change = await submit(client, RotateResource(resource=NAME))
    while not (
        jobs := [
            job
            for job in host.up_jobs()
            if job.spec.labels["app"] == worker.id and {job.spec.env["REDIS_URL"]} != old_urls
        ]
    ):
        await asyncio.sleep(0.2)
    host.end(jobs[0].spec.id)
    error = (await outcome_of(client, change)).error
    assert error
    assert "both logins still work" in error.hint
    assert (await client.send(GET_RESOURCE(NAME))).is_rotating
    assert await error_code_of(client, await submit(client, RotateResource(resource=NAME))) is None
    assert not (await client.send(GET_RESOURCE(NAME))).is_rotating
    assert urls_of(host, "shop", "worker") == {(await store.resource_env(shop.id))["REDIS_URL"]} != old_urls


async def test_old_login_works_until_the_old_jobs_have_finished_their_work(
    client: FullControllerClient, host: FakeHost, shop: App
) -> None:
    assert await error_code_of(client, await submit(client, ADD)) is None
    old_ids = [job.spec.id for job in host.up_jobs() if job.spec.labels["app"] == shop.id]
    host.stop_delay_s = 40
    change = await submit(client, RotateResource(resource=NAME))
    while (statuses := {host.jobs[id].status for id in old_ids}) != {"done"}:
        if "stopping" in statuses:
            assert (await client.send(GET_RESOURCE(NAME))).is_rotating
        await asyncio.sleep(0.5)
    assert await error_code_of(client, change) is None
    assert not (await client.send(GET_RESOURCE(NAME))).is_rotating


@pytest.mark.parametrize(
    "command",
    [RestartResource(resource=NAME), ResizeResource(resource=NAME, limits=ApplianceResize(memory_bytes=900 * MIB))],
)
async def test_change_ends_only_when_the_server_is_up_in_a_new_job(
    client: FullControllerClient, host: FakeHost, shop: App, command: ResourceCommand
) -> None:
    await outcome_of(client, await submit(client, ADD))
    (old_job,) = await client.send(LIST_SERVER_JOBS(NAME))
    host.start_delay_s = 5
    assert await error_code_of(client, await submit(client, command)) is None
    (job,) = await client.send(LIST_SERVER_JOBS(NAME))
    assert job.state == "up"
    assert job.id != old_job.id


async def test_caller_without_the_right_cannot_occupy_the_lock(
    controller: ControllerDaemon, client: FullControllerClient, shop: App
) -> None:
    await outcome_of(client, await submit(client, ADD))
    other = await client.create_app(NewApp(name="other"))
    commands: list[ResourceCommand] = [ADD, RemoveResource(app="shop", resource=NAME), RotateResource(resource=NAME)]
    commands += [RestartResource(resource=NAME), AttachResource(app="other", resource=NAME, new=NewAttachment())]
    for name, grant in (("viewer", RoleGrant(role="viewer")), ("neighbour", RoleGrant(role="admin", app_id=other.id))):
        async with connect(controller, await sign_in(controller, name, grant)) as user:
            for command in commands:
                with pytest.raises((Forbidden, NotFound)):
                    await submit(user, command)
    assert len(await client.send(LIST_CHANGES())) == 1


async def test_admin_of_an_app_cannot_lock_its_neighbours_on_a_shared_server(
    controller: ControllerDaemon, client: FullControllerClient, store: ControllerStore, shop: App
) -> None:
    await InventoryStore(store.raw).update(
        lambda i: add_resource(i, add_appliance(i, is_shared=True), "shared", attachments={shop.id: "DATABASE_URL"})
    )
    resize = ResizeResource(resource="shared", limits=ApplianceResize(memory_bytes=900 * MIB))
    async with connect(controller, await sign_in(controller, "ann", RoleGrant(role="admin", app_id=shop.id))) as user:
        for command in (RestartResource(resource="shared"), resize):
            with pytest.raises(Forbidden, match="shared by all teams"):
                await submit(user, command)
    assert not await client.send(LIST_CHANGES())
