"""The resources of review apps, against a real controller. No database server runs."""

from __future__ import annotations

import asyncio

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from buildpack.errors import PushRefused
from buildpack.receive.review_resources import wait_for_resources
from controller import tables
from controller.client.asynchronous import ControllerClient
from controller.daemon import ControllerDaemon
from controller.model.apps import REVIEW_COPY_META_KEY, REVIEW_TEMPLATE_META_KEY, App, NewApp, NewReviewApp
from controller.model.deployments import NewDeployment
from controller.model.endpoints.forks import GET_FORK, UPDATE_FORK
from controller.model.endpoints.resources import ADD_RESOURCE
from controller.model.endpoints.review_apps import ENSURE_REVIEW_APP
from controller.model.forks import FORK_USERNAME, ForkAllowance, ForkChange
from controller.model.resources import CopySource, Inventory, NewResource
from controller.state.resources.inventory import InventoryStore
from controller.state.resources.service import ResourceService
from controller.state.store import ControllerStore
from discovery.wire.errors import Conflict
from router.routes import Routes
from router.settings import basic_auth_digest
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, PUSH_KEY, new_release


@pytest.fixture
async def parent(client: FullControllerClient, monkeypatch: pytest.MonkeyPatch) -> App:
    async def accept(_service: object, _app: App, _provider: object, new: NewResource) -> tuple[NewResource, str]:
        """Accept a copy's source although its server does not run."""
        return new, ""

    monkeypatch.setattr(ResourceService, "_with_planned_source", accept)
    monkeypatch.setattr(ResourceService, "_require_ready", lambda *_: asyncio.sleep(0))
    meta = {REVIEW_TEMPLATE_META_KEY: "", REVIEW_COPY_META_KEY: "shop-postgres"}
    app = await client.create_app(NewApp(name="shop", meta=meta))
    async with ControllerClient(client.address, key=KEY) as http:
        for new in (
            NewResource(provider="postgres", is_dedicated=True),
            NewResource(provider="redis", variable="CACHE_URL"),
        ):
            await http.send(ADD_RESOURCE("shop", body=new))
    return app


async def test_review_app_gets_its_own_resources_once(
    client: FullControllerClient, store: ControllerStore, parent: App
) -> None:
    for _ in range(2):
        app = await client.ensure_review_app(parent.id, "fix")
    env, parent_env = await store.resource_env(app.id), await store.resource_env(parent.id)
    assert env.keys() == parent_env.keys()
    assert all(env[name] != parent_env[name] for name in ("DATABASE_URL", "CACHE_URL", "PGPASSWORD"))
    inventory = await InventoryStore(store.raw).read()
    postgres, redis = (inventory.resources[item.name] for item in await client.review_resources(app.id))
    assert (postgres.source, redis.source) == (CopySource(resource="shop-postgres"), None)
    assert inventory.appliances[postgres.appliance].is_disposable
    await client.create_deployment(parent.id, NewDeployment(release_id=(await new_release(client, parent)).id))
    assert await client.review_resources(parent.id) == []


async def test_review_app_with_data_is_a_fork_with_a_password_that_lasts_as_long_as_its_branch(
    client: FullControllerClient, store: ControllerStore, parent: App
) -> None:
    release = await new_release(client, parent, env={"SECRET": "real"})
    await client.create_deployment(parent.id, NewDeployment(release_id=release.id))
    async with FullControllerClient(client.address, PUSH_KEY) as pusher:
        app = await pusher.send(ENSURE_REVIEW_APP(parent.id, body=NewReviewApp(branch="fix")))
        info = await client.send(GET_FORK(app.id))
        assert (info.password, info.expires_in_s, info.allowed) == (app.password, None, ("workers",))
        assert (await client.current_release(app.id)).env == {}
        for change in (ForkChange(allow=(ForkAllowance.PUBLIC,)), ForkChange(deny=(ForkAllowance.PUBLIC,))):
            (route,) = await Routes(store.raw).list(app.id)
            digest = basic_auth_digest(route.login_salt, FORK_USERNAME, info.password)
            assert [login.digest for login in route.basic_auth] == ([digest] if change.allow else [])
            await client.send(UPDATE_FORK(app.id, body=change))
        record = await tables.FORKS.get(store.raw, app.id)
        await asyncio.sleep(610)
        assert await tables.FORKS.get(store.raw, app.id) == record
        await pusher.delete_app(app.id)
    await asyncio.sleep(30)
    assert await tables.FORKS.get(store.raw, app.id) is None


async def test_existing_review_app_keeps_working_but_gets_no_copy(
    client: FullControllerClient, controller: ControllerDaemon, store: ControllerStore, parent: App
) -> None:
    await controller.backend.review_apps.ensure(replace(parent, meta={REVIEW_TEMPLATE_META_KEY: ""}), "fix")
    app = await client.send(ENSURE_REVIEW_APP(parent.id, body=NewReviewApp(branch="fix")))
    inventory = await InventoryStore(store.raw).read()
    assert (app.origin and app.origin.is_empty, app.password) == (True, UNSET)
    assert [inventory.resources[item.name].source for item in await client.review_resources(app.id)] == [None, None]


async def test_push_is_refused_after_a_failed_copy_and_the_next_push_retries(
    client: FullControllerClient, store: ControllerStore, parent: App
) -> None:
    def fail_copy(inventory: Inventory) -> None:
        name = "shop-review-fix-postgres"
        inventory.resources[name] = replace(inventory.resources[name], copy_error="disk full")

    async def report(_: str) -> None:
        """Discard the progress."""

    app = await client.ensure_review_app(parent.id, "fix")
    await InventoryStore(store.raw).update(fail_copy)
    with pytest.raises(PushRefused, match="disk full"):
        await wait_for_resources(client, app, report)
    await client.ensure_review_app(parent.id, "fix")
    resources = await client.review_resources(app.id)
    assert [item.variable for item in resources] == ["DATABASE_URL", "CACHE_URL"]
    assert "disk full" not in resources[0].message


async def test_copy_reuses_a_variable_only_for_the_same_unfinished_copy(
    client: FullControllerClient, store: ControllerStore, parent: App
) -> None:
    def finish_copy(inventory: Inventory) -> None:
        inventory.resources["shop-postgres-2"] = replace(inventory.resources["shop-postgres-2"], source=None)

    source = CopySource(resource="shop-postgres", is_from_backup=True, target_at=1)
    new = NewResource(provider="postgres", variable="COPY_URL", is_dedicated=True, source=source)
    async with ControllerClient(client.address, key=KEY) as http:
        for _ in range(2):
            await http.send(ADD_RESOURCE("shop", body=new))
        for other in (replace(new, variable="DATABASE_URL"), replace(new, source=replace(source, target_at=2))):
            with pytest.raises(Conflict, match="is set by resource"):
                await http.send(ADD_RESOURCE("shop", body=other))
        await InventoryStore(store.raw).update(finish_copy)
        with pytest.raises(Conflict, match="is set by resource shop-postgres-2"):
            await http.send(ADD_RESOURCE("shop", body=new))


async def test_only_a_resource_of_the_parent_is_copied(
    client: FullControllerClient, store: ControllerStore, parent: App
) -> None:
    await store.change_app(parent.id, lambda app: replace(app, meta=app.meta | {REVIEW_COPY_META_KEY: "other-redis"}))
    with pytest.raises(Conflict, match="no longer attached"):
        await client.ensure_review_app(parent.id, "fix")


async def test_push_keeps_the_review_apps_data_and_the_databases_that_the_operator_chose(
    controller: ControllerDaemon, client: FullControllerClient, store: ControllerStore, parent: App
) -> None:
    def fail_foreign_copy(inventory: Inventory) -> None:
        name = "shop-review-fix-postgres"
        inventory.resources[name] = replace(inventory.resources[name], copy_error="disk full", review_app_id="")

    await store.change_app(parent.id, lambda app: replace(app, meta={REVIEW_TEMPLATE_META_KEY: ""}))
    app = await client.ensure_review_app(parent.id, "fix")
    release = await new_release(client, app, env={"CHOSEN_URL": "redis://elsewhere"})
    await client.create_deployment(app.id, NewDeployment(release_id=release.id))
    await controller.backend.resources.add(parent, NewResource(provider="redis", variable="CHOSEN_URL"))
    await InventoryStore(store.raw).update(fail_foreign_copy)
    env = await store.resource_env(app.id)
    await client.ensure_review_app(parent.id, "fix")
    assert await store.resource_env(app.id) == env
    await controller.backend.resources.detach(app, "shop-review-fix-redis")
    assert [item.variable for item in await client.review_resources(app.id)] == ["DATABASE_URL"]
    assert len(await client.review_resources(parent.id)) == 3  # It is not deployed yet.


async def test_review_app_gets_no_database_for_a_spare_copy(client: FullControllerClient, parent: App) -> None:
    fork = NewResource(provider="postgres", source=CopySource(resource="shop-postgres"))
    async with ControllerClient(client.address, key=KEY) as http:
        for new in (fork, NewResource(provider="mysql", name="shop-sql", variable="SHOP_SQL_URL")):
            await http.send(ADD_RESOURCE("shop", body=new))
    app = await client.ensure_review_app(parent.id, "fix")
    variables = {item.variable for item in await client.review_resources(app.id)}
    assert variables == {"DATABASE_URL", "CACHE_URL", "SHOP_SQL_URL"}
