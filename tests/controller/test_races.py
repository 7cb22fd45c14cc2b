"""Rare orders of events. A seed of the simulation cannot pin one, since each commit changes its run."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

import pytest

from controller import tables
from controller.daemon import ControllerDaemon
from controller.model.apps import NewApp
from controller.model.deployments import NewDeployment
from controller.model.errors import AppExists, AppNotFound, DeploymentInProgress, ReleaseNotFound, ReleaseOutdated
from controller.model.formations import Scale
from controller.model.routes import NewRoute
from controller.state.fleet.hosts import SINGLETON_GRACE_S
from controller.state.provisioning import AppProvisioner
from controller.state.rename import begin_rename
from controller.state.store import ControllerStore
from controller.state.trash import AppTrash
from discovery.client import Services, Store
from discovery.types import Compare, Instance, KeyValue, TransactionResult, WriteOperation
from discovery.wire.errors import Conflict, Unavailable
from hostd.client import HostClient
from hostd.tables import CONTROLLER_LEADER
from hostd.types.platform import HOST_SERVICE
from router.routes import Routes
from router.tables import ROUTES
from tests.controller.client import FullControllerClient
from tests.controller.conftest import DOMAIN, new_release, running_app
from tests.controller.fake_host import FakeHost
from tests.controller.loops.rollouts.support import wait_finished
from tests.controller.state.fleet.support import tracking, web_job
from tests.support.memory_store import MemoryDiscovery
from tests.support.waiting import async_wait_until

Commit = Callable[[], Awaitable[TransactionResult]]


def intercept_write(store: Store, prefix: str, handler: Callable[[Commit], Awaitable[object]]) -> None:
    """Call `handler` before the next write under `prefix`. It gets a function that sends that write."""
    txn = store.txn

    async def intercepted(compares: Sequence[Compare], then: Sequence[WriteOperation]) -> TransactionResult:
        if any(write.key.startswith(prefix) for write in then):
            store.txn = txn  # type: ignore[method-assign]
            await handler(lambda: txn(compares, then))
        return await txn(compares, then)

    store.txn = intercepted  # type: ignore[method-assign]


def fail_write(store: Store, prefix: str) -> asyncio.Future[Commit]:
    """Fail the next write under `prefix`. The future's result applies it late."""
    late_write: asyncio.Future[Commit] = asyncio.Future()

    async def fail(commit: Commit) -> None:
        late_write.set_result(commit)
        raise Unavailable("the connection to the store was lost")

    intercept_write(store, prefix, fail)
    return late_write


@pytest.fixture
def provisioner(store: ControllerStore) -> AppProvisioner:
    return AppProvisioner(store, Routes(store.raw), DOMAIN)


async def test_interrupted_creation_leaves_no_route(store: ControllerStore, provisioner: AppProvisioner) -> None:
    fail_write(store.raw, tables.APPS.prefix)
    with pytest.raises(Unavailable):
        await provisioner.create_app(NewApp(name="shop"))
    assert not await Routes(store.raw).list()


async def test_app_restored_during_a_creation_with_its_name_gets_its_route(
    store: ControllerStore, provisioner: AppProvisioner
) -> None:
    app, trash = await provisioner.create_app(NewApp(name="shop")), AppTrash(store)
    await trash.delete(app.id, "ann")
    intercept_write(store.raw, tables.APPS.prefix, lambda _: trash.restore(app.id, skips_conflicts=True))
    with pytest.raises(AppExists):
        await provisioner.create_app(NewApp(name="shop"))
    assert [route.owner for route in await Routes(store.raw).list()] == [app.id]


async def test_route_is_not_added_to_an_app_that_was_just_deleted(
    store: ControllerStore, provisioner: AppProvisioner
) -> None:
    app = await provisioner.create_app(NewApp(name="shop"))
    intercept_write(store.raw, ROUTES.prefix, lambda _: AppTrash(store).delete(app.id, "ann"))
    with pytest.raises(AppNotFound):
        await provisioner.add_route(app, NewRoute(domain="www.example.test"), lambda _: True)
    assert not await Routes(store.raw).list()


async def test_app_is_not_renamed_until_its_routes_are_restored(
    store: ControllerStore, provisioner: AppProvisioner
) -> None:
    app, trash = await provisioner.create_app(NewApp(name="shop")), AppTrash(store)
    await trash.delete(app.id, "ann")
    fail_write(store.raw, ROUTES.prefix)
    with pytest.raises(Unavailable):
        await trash.restore(app.id)
    with pytest.raises(Conflict, match="restore of shop is in progress"):
        await begin_rename(store, app, "new")
    await trash.move_routes(app.id)
    await begin_rename(store, app, "new")


async def test_scale_does_not_revive_a_release_that_was_just_replaced(
    controller: ControllerDaemon, client: FullControllerClient, host: FakeHost
) -> None:
    app = await running_app(client, host)
    release = await new_release(client, app, "up-after", "1")
    deployment = await client.create_deployment(app.id, NewDeployment(release_id=release.id))
    with pytest.raises(DeploymentInProgress):  # The old release's counts say nothing about the outcome.
        await client.scale(app.id, Scale(processes={"web": 2}))
    await wait_finished(client, deployment)
    with pytest.raises(ReleaseOutdated):
        await controller.store.scale(app, lambda _: {"web": 3})
    assert [formation.release_id for formation in await controller.store.formations(app.id)] == [release.id]


@pytest.mark.parametrize("is_rename", [False, True])
async def test_late_commit_does_not_switch_to_a_release_that_is_being_rolled_back(
    controller: ControllerDaemon, client: FullControllerClient, host: FakeHost, is_rename: bool
) -> None:
    app, raw = await running_app(client, host, 1), controller.store.raw
    release = await new_release(client, app)
    late_write = fail_write(raw, tables.APPS.prefix)
    if is_rename:
        deployment = await client.rename(app.id, "new")
    else:
        deployment = await client.create_deployment(app.id, NewDeployment(release_id=release.id))
    commit = await asyncio.wait_for(late_write, 60)
    await asyncio.sleep(1)  # The rollout has resumed, and checks again that its job stays up.
    intercept_write(raw, tables.FORMATIONS.prefix, lambda _: commit())
    host.end(host.starts[-1].id)
    finished, _ = await wait_finished(client, deployment)
    assert finished.status == "failed"
    after = await client.app(app.id)
    assert (after.name, after.release_id) == (app.name, app.release_id)


async def test_new_leader_starts_no_singleton_until_a_returned_host_has_reported(
    store: ControllerStore, host: FakeHost, discovery: MemoryDiscovery
) -> None:
    returned = FakeHost("two", discovery.directory / "two", discovery.address)
    instance = Instance(
        id="two", service=HOST_SERVICE, host="127.0.0.1", port=1, meta={"url": f"unix://{returned.socket}"}
    )
    async with tracking(store, host) as (_, hosts), Services(discovery.address) as services:
        await services.register(instance, lease=host.lease)
        await hosts.fence()
        await asyncio.sleep(2 * SINGLETON_GRACE_S)
        assert hosts.singleton_delay_s()
        async with returned.serve():
            await async_wait_until("the host has reported", lambda: hosts.node_state("two") == "up")
            assert not hosts.singleton_delay_s()


async def test_singleton_is_rejected_if_the_lease_expires_while_the_leader_is_checked(
    raw_store: Store, host: FakeHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    token, get = await raw_store.lease_grant(600), Store.get
    await CONTROLLER_LEADER.put(raw_store, "", "leader", lease=token)

    async def expire_and_get(store: Store, key: str) -> KeyValue | None:
        if key == CONTROLLER_LEADER.key():
            await raw_store.lease_revoke(host.lease)
        return await get(store, key)

    monkeypatch.setattr(Store, "get", expire_and_get)
    async with Services(host.discoverd) as services:
        (instance,) = await services.instances(HOST_SERVICE)
    async with HostClient(instance.meta["url"], fencing_token=lambda: token) as client:
        with pytest.raises(Unavailable, match="lost its lease"):
            await client.start(web_job("late").spec, registration=instance.created_index)


async def test_release_that_another_controller_removed_cannot_be_used(
    client: FullControllerClient, host: FakeHost, store: ControllerStore
) -> None:
    app = await running_app(client, host)
    for use in (
        lambda id: client.create_deployment(app.id, NewDeployment(release_id=id)),
        lambda id: client.set_release(app.id, id),
        lambda id: client.scale(app.id, Scale(processes={"web": 1}, release_id=id)),
    ):
        cached = await client.release(app.id, (await new_release(client, app)).id)
        assert await store.remove_release(app, cached.id)
        with pytest.raises(ReleaseNotFound):
            await use(cached.id)
