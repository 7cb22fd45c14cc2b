"""The servers of forks, in a real controller and store. The tests write the members' reports."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from controller import tables
from controller.loops.network import _routes_used_by
from controller.model.apps import LEGACY_PARENT_META_KEY, App, NewApp
from controller.model.endpoints.resources import GET_BACKUPS, GET_RESOURCE, REQUEST_BACKUP, REQUEST_VERIFICATION
from controller.model.forks import ForkSettings
from controller.model.resources import (
    Appliance,
    CopySource,
    DatabaseStatus,
    Inventory,
    MemberReport,
    NewAttachment,
    NewResource,
    SeedConfig,
    SeedReport,
    database_digest,
)
from controller.state.resources import records
from controller.state.resources.cloning import CHECKPOINT_TIMEOUT_S
from controller.state.resources.observed import ObservedMember
from controller.state.resources.reports import disposable_state
from discovery.wire.errors import Conflict
from hostd.tables import INTERNAL_ROUTES
from tests.controller.loops.databases.support import ManagedServers, add_shared_server, problems, published_config
from tests.controller.loops.databases.support import servers as servers
from tests.controller.state.resources.inventories import add_appliance, add_resource


async def report_serving(servers: ManagedServers, appliance: Appliance) -> None:
    resources = (await servers.inventory.read()).resources_in(appliance)
    statuses = {item.database.name: DatabaseStatus(digest=database_digest(item.database)) for item in resources}
    await tables.DATABASE_STATUSES.put(servers.store.raw, f"{appliance.id}/databases", statuses)
    report = MemberReport(job_id=servers.jobs(appliance)["member-1"].spec.id, role="primary")
    await tables.MEMBER_REPORTS.put(servers.store.raw, f"{appliance.id}/members/1", report)
    await asyncio.sleep(1)


async def fork_database(servers: ManagedServers) -> tuple[App, Appliance]:
    """Copy `shop-db` to the resource `copy-db` of a new fork."""
    app = await servers.client.create_app(NewApp(name="copy"))
    meta = {LEGACY_PARENT_META_KEY: (await servers.store.app("shop")).id}
    await servers.store.change_app(app.id, lambda item: replace(item, fork=ForkSettings(id=app.id), meta=meta))
    new = NewResource(provider="postgres", name="copy-db", variable="DB_URL", source=CopySource(resource="shop-db"))
    info = await servers.controller.backend.resources.add(app := await servers.store.app(app.id), new)
    await asyncio.sleep(CHECKPOINT_TIMEOUT_S + 2)  # The fake host's commands wait for input.
    return app, (await servers.inventory.read()).appliances[info.appliance]


async def add_dedicated_server(servers: ManagedServers) -> Appliance:
    """Return the running server of `shop-db`, which belongs to the app `shop`."""
    await servers.client.create_app(NewApp(name="shop"))
    origin = await servers.add("shop-db")
    servers.host.placeholders.clear()
    await report_serving(servers, origin)
    return origin


@pytest.mark.parametrize(("has_reflinks", "pause_s", "clone_count"), [(True, 0.1, 1), (True, 9, 0), (False, 0.1, 0)])
async def test_dedicated_server_is_cloned_if_possible_and_its_credentials_are_withdrawn(
    servers: ManagedServers, has_reflinks: bool, pause_s: float, clone_count: int
) -> None:
    host, origin = servers.host, await add_dedicated_server(servers)
    host.has_reflinks, host.clone_pause_s = has_reflinks, pause_s
    host.clone_space = replace(host.clone_space, needed_bytes=0 if has_reflinks else 2**30)
    _, appliance = await fork_database(servers)
    (source,), (mount,) = (servers.jobs(item)["member-1"].spec.volumes for item in (origin, appliance))
    assert [(name, new.name) for name, new in host.clones] == [(source.name, mount.name)] * clone_count
    config, access = (
        await published_config(servers, appliance),
        (await published_config(servers, origin)).primary_access,
    )
    assert config.seed == SeedConfig(repository=None, database=config.databases[0].name, primary=access, is_live=True)
    assert config.secrets.admin_password != access.admin_password
    await tables.SEED_REPORTS.put(servers.store.raw, f"{appliance.id}/seed", SeedReport(is_done=True))
    await asyncio.sleep(0.1)
    config = await published_config(servers, appliance)
    assert (bool(config.seed), config.repository, config.is_disposable) == (False, None, True)
    await report_serving(servers, appliance)
    assert (await servers.client.send(GET_RESOURCE("copy-db"))).state == "ready"
    with pytest.raises(Conflict, match="belongs to a fork"):
        await servers.controller.backend.resources.attach(await servers.store.app("shop"), "copy-db", NewAttachment())


async def test_removed_resource_is_deleted_with_its_fork(servers: ManagedServers) -> None:
    origin = await add_dedicated_server(servers)
    app, appliance = await fork_database(servers)
    await servers.controller.backend.resources.detach(app, "copy-db")
    await asyncio.sleep(30)
    assert appliance.name in (await servers.inventory.read()).appliances
    await servers.store.delete_app(app)
    await asyncio.sleep(30)
    assert list((await servers.inventory.read()).appliances) == [origin.name]


def test_copy_fails_with_the_node_of_either_server() -> None:
    up, down = ObservedMember(number=1, host_id="a"), ObservedMember(number=1, host_id="b", node_state="down")
    assert disposable_state(("copying", ""), [up], [up, down]) == ("copying", "")
    assert disposable_state(("unavailable", ""), [down], []) == ("unavailable", "")
    for own, source, subject in ((down, up, "its server"), (up, down, "the original")):
        message = f"the copy failed, because {subject} is unreachable: node b of member-1 is down"
        assert disposable_state(("copying", ""), [own], [source]) == ("failed", message)
    lost = ObservedMember(number=1, host_id="b", node_state="removed")
    assert "fork the original again" in disposable_state(("unavailable", ""), [lost], [])[1]


def test_live_copy_reaches_only_its_source_and_only_until_it_ends() -> None:
    inventory = Inventory()
    origin, copy, store = (add_appliance(inventory) for _ in range(3))
    inventory.appliances[origin.name] = replace(origin, repository=records.add_repository(inventory, store.name))
    add_resource(inventory, origin, "shop-db")
    for source, others in (
        (CopySource(resource="shop-db"), {origin.port}),
        (CopySource(resource="shop-db", is_from_backup=True), {origin.port, store.port}),
        (None, set()),
    ):
        add_resource(inventory, copy, "copy-db", source=source)
        assert _routes_used_by(inventory, copy) == {copy.port, *others}


async def test_tenant_is_dumped_into_a_server_without_backups_that_ends_with_the_fork(servers: ManagedServers) -> None:
    shared, _ = await add_shared_server(servers)
    await report_serving(servers, shared)
    app, appliance = await fork_database(servers)
    assert (appliance.is_disposable, appliance.is_shared, bool(appliance.seed)) == (True, False, False)
    await report_serving(servers, appliance)
    servers.host.end(servers.jobs(appliance)[""].spec.id, exit_status=0)
    await asyncio.sleep(120)
    assert (await servers.client.send(GET_RESOURCE("copy-db"))).state == "ready"
    assert (await published_config(servers, appliance)).repository is None
    assert not await problems(servers, appliance)
    report = await servers.client.send(GET_BACKUPS("copy-db"))
    assert (report.destination, report.backups) == ("none, because a fork has no backups", ())
    for endpoint in (REQUEST_BACKUP, REQUEST_VERIFICATION):
        with pytest.raises(Conflict, match="belongs to a fork, and has no backups"):
            await servers.client.send(endpoint("copy-db"))
    await servers.store.delete_app(app)
    await asyncio.sleep(30)
    inventory = await servers.inventory.read()
    assert (list(inventory.appliances), inventory.resource("copy-db")) == ([shared.name], None)
    assert not await servers.store.volumes(appliance.id)
    assert not await INTERNAL_ROUTES.get(servers.store.raw, str(appliance.port))
