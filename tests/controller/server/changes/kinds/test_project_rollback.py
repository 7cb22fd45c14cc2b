"""Rollbacks with data of several apps that share a database. The PostgreSQL servers are simulated."""

from __future__ import annotations

import asyncio
import itertools
from typing import Any

import msgspec
import pytest

from controller import tables
from controller.model.apps import NewApp
from controller.model.auth import RoleGrant
from controller.model.changes import Change
from controller.model.endpoints.changes import GET_CHANGE
from controller.model.endpoints.deletion import DELETE_APP
from controller.model.endpoints.releases import PLAN_DATA_ROLLBACK, ROLL_BACK_DATA
from controller.model.endpoints.resources import ATTACH_RESOURCE
from controller.model.errors import ChangeNotFound
from controller.model.releases import ProcessType
from controller.model.resources import NewAttachment
from controller.model.restore_points import DataRollbackPlan, NewDataRollback
from controller.server.changes.engine.records import cancel_change
from controller.server.data_rollbacks import SWITCHED_MAX
from discovery.wire.errors import Conflict, Forbidden, NotFound
from hostd.tables import CONTROLLER_LEADER
from hostd.types.jobs import JobSpec
from hostd.types.volumes import VolumeMount
from tests.controller.cli.conftest import home as home
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release
from tests.controller.loops.alerts.conftest import Operator
from tests.controller.loops.alerts.conftest import operator as operator
from tests.controller.loops.databases.support import servers as servers
from tests.controller.server.changes.helpers import outcome_of, output_of
from tests.controller.server.changes.rollback_support import Project
from tests.controller.server.changes.rollback_support import project as project
from tests.controller.server.changes.rollback_support import shop as shop
from tests.controller.server.changes.support import cut_off_after
from tests.support.hints import ends_problem
from tests.support.users import sign_in

OLD_CODE, NEW_CODE = ("serve",), ("serve", "new")


async def plan_for(project: Project, app: str, **fields: Any) -> DataRollbackPlan:
    return await project.shop.client.send(PLAN_DATA_ROLLBACK(app, body=NewDataRollback(**fields)))


async def roll_back(project: Project, app: str, **fields: Any) -> Change:
    """Confirm the plan, as `flynn` does."""
    plan = await plan_for(project, app, **fields)
    new = NewDataRollback(
        before=plan.before_id, release_id=plan.release_id, base_id=plan.base_id, app_ids=tuple(plan.app_ids), **fields
    )
    return await project.shop.client.send(ROLL_BACK_DATA(app, body=new))


async def succeeds(project: Project, change: Change) -> None:
    assert (await outcome_of(project.shop.client, change)).error is None


async def migrate_and_deploy(project: Project) -> None:
    for release in await project.migrate():
        await project.deploy(release)


async def shared_url(project: Project) -> str:
    (url,) = {url for _, url in (await project.state()).values()}
    return url


async def commands(project: Project) -> dict[str, tuple[str, ...]]:
    return {name: args for name, (args, _) in (await project.state()).items()}


def running_urls(project: Project) -> list[str]:
    """Return the URL of the shared database in each job that has it and has not ended."""
    specs: dict[str, JobSpec] = {spec.id: spec for spec in project.shop.host.starts}
    jobs = (job for job in project.shop.host.jobs.values() if job.status in ("starting", "running", "stopping"))
    return [url for job in jobs if (url := specs[job.spec.id].env.get("DATABASE_URL"))]


@pytest.mark.parametrize("app", ["migrate", "worker", "frontend", "reports"])
async def test_any_app_rolls_back_the_project_and_all_users_of_its_database(project: Project, app: str) -> None:
    client = project.shop.client
    await project.add_app("frontend", variable="")
    reports = await project.add_app("reports", variable="SHOP_URL")
    project.names.append("frontend")
    await migrate_and_deploy(project)
    await project.deploy(await new_release(client, reports, *NEW_CODE))
    old_url = await shared_url(project)

    plan = await plan_for(project, app)
    assert {item.name: item.keeps_code for item in plan.apps or ()} == dict.fromkeys(project.names, False) | {
        "reports": True
    }
    await succeeds(project, await roll_back(project, app))
    assert await commands(project) == {"migrate": OLD_CODE, "shop": OLD_CODE, "worker": OLD_CODE, "reports": NEW_CODE}
    assert (await client.current_release("frontend")).processes["web"].args == OLD_CODE
    assert project.shop.restored_lsns == {"shared": 1, "dedicated": 1}
    assert running_urls(project) == [await shared_url(project)] * 3 != [old_url] * 3
    with pytest.raises(NotFound, match="has no restore point"):
        await plan_for(project, app)

    await project.deploy(await new_release(client, reports, "serve", "newest"))
    await succeeds(project, await roll_back(project, app, is_undo=True))
    assert await commands(project) == dict.fromkeys(project.names[:3], NEW_CODE) | {"reports": ("serve", "newest")}
    assert (await client.current_release("frontend")).processes["web"].args == NEW_CODE
    assert running_urls(project) == [old_url] * 3
    assert (await plan_for(project, app)).before_id == plan.before_id


async def test_no_job_starts_on_the_copy_while_another_still_runs_on_the_old_data(project: Project) -> None:
    await project.migrate()
    project.shop.host.stop_delay_s = 5
    change = await roll_back(project, "shop")
    ending = asyncio.ensure_future(succeeds(project, change))
    while not ending.done():
        assert len(set(running_urls(project))) <= 1
        await asyncio.sleep(0.05)
    await ending


@ends_problem("migration-kept")
async def test_hint_of_a_kept_migration_rolls_back_the_project(project: Project, operator: Operator) -> None:
    await operator.connect(project.shop.client.address)
    database = await project.add_app("mongo", variable="")
    processes = {"web": ProcessType(args=("serve",), volumes=(VolumeMount(name="data", path="/data"),))}
    await project.deploy(await new_release(project.shop.client, database, processes=processes))
    await project.add_app("reports")
    project.names.append("mongo")
    await project.fail_deploy()
    old_ids = {app.name: app.release_id for app in await project.store.apps()}

    output = await operator.flynn("-a", "worker", "release", "rollback", "--with-data", "--dry-run")
    for line in ("migrate returns from v3 to v1", "reports keeps v1, and restarts", "the volume data of mongo"):
        assert line in output
    assert "worker keeps v1, and restarts" in output  # The deploy failed before its rollout.
    await operator.follow_hint("migration-kept", "--with-data", "-y")
    changed = {
        app.name for app in await project.store.apps() if app.release_id != old_ids.get(app.name, app.release_id)
    }
    assert changed == {"migrate", "shop", "worker", "reports"}  # A compose task runs again in a new release.


async def test_problem_lasts_until_the_first_of_two_failed_migrations_is_undone(project: Project) -> None:
    await project.fail_deploy()
    remedy = await project.fail_deploy()
    assert remedy
    assert remedy.request
    assert (await plan_for(project, "migrate")).earlier_numbers == (2,)
    call = ROLL_BACK_DATA(project.shop.app.id, body=msgspec.convert(remedy.request.body, NewDataRollback))
    assert (remedy.request.method, remedy.request.path) == (call.method, call.path)
    first_rollback = await project.shop.client.send(call)
    await succeeds(project, first_rollback)
    assert "rollback --with-data` again" in (await output_of(project.shop.client, first_rollback))[-1]
    assert (await tables.KEPT_MIGRATIONS.list(project.store.raw)).names()
    await succeeds(project, await roll_back(project, "shop"))
    assert project.shop.restored_lsns["shared"] == 1
    assert not (await tables.KEPT_MIGRATIONS.list(project.store.raw)).names()


async def test_plan_warns_an_outside_app_whose_later_migration_is_rewound(project: Project) -> None:
    await project.add_app("reports")
    await migrate_and_deploy(project)
    project.names = ["reports"]
    await migrate_and_deploy(project)
    newest = await plan_for(project, "shop")
    assert [item.name for item in newest.apps or () if not item.keeps_code] == ["reports"]
    earlier = await plan_for(project, "shop", before="v2")
    assert [item.name for item in earlier.apps or () if item.loses_migration] == ["reports"]


async def test_client_that_has_not_confirmed_the_other_apps_is_refused(project: Project) -> None:
    await project.migrate()
    with pytest.raises(Conflict, match="also affects migrate, worker, which the request has not confirmed"):
        await project.shop.roll_back()


async def test_rollback_needs_the_admin_role_on_each_app_and_names_no_hidden_one(project: Project) -> None:
    hidden = await project.add_app("hidden")
    await project.migrate()
    controller, address = project.shop.servers.controller, project.shop.client.address
    grants = [RoleGrant(role="admin", app_id=(await project.store.app(name)).id) for name in project.names]
    new = NewDataRollback(app_ids=tuple((await plan_for(project, "shop")).app_ids))
    viewer_secret = await sign_in(controller, "viewer", *grants)
    for name, role, message in (("ann", "", "an app to which you have no access"), ("bob", "deployer", "app hidden")):
        further_grants = [RoleGrant(role="deployer", app_id=hidden.id)] if role else []
        async with FullControllerClient(address, await sign_in(controller, name, *grants, *further_grants)) as client:
            for call in (PLAN_DATA_ROLLBACK("shop", body=new), ROLL_BACK_DATA("shop", body=new)):
                with pytest.raises(Forbidden, match=message) as refusal:
                    await client.send(call)
                assert role or "hidden" not in str(refusal.value.to_body())
    secret = await sign_in(controller, "cat", *grants, RoleGrant(role="admin", app_id=hidden.id))
    async with FullControllerClient(address, secret) as client:
        change = await client.send(ROLL_BACK_DATA("shop", body=new))
        assert (await outcome_of(client, change)).error is None
    async with FullControllerClient(address, viewer_secret) as client:
        with pytest.raises(ChangeNotFound):  # Its output names the hidden app.
            await client.send(GET_CHANGE(change.id))


async def test_rollback_locks_all_apps_and_refuses_one_that_begins_to_share_the_database(project: Project) -> None:
    shop = project.shop
    await migrate_and_deploy(project)
    state = await project.state()
    shop.restores = False
    change = await roll_back(project, "shop")
    with pytest.raises(Conflict, match="is locked by change"):
        await shop.client.send(ATTACH_RESOURCE("worker", "shop-postgres-2", body=NewAttachment(variable="OWN_URL")))
    late = await project.add_app("late", count=0, variable="")
    await shop.servers.controller.backend.resources.attach(late, "shop-postgres", NewAttachment())  # It takes no lock.
    shop.restores = True
    assert "have changed since the rollback was planned" in str((await outcome_of(shop.client, change)).error)
    await asyncio.sleep(10)
    assert state.items() <= (await project.state()).items()
    assert running_urls(project) == [await shared_url(project)] * 3


async def test_apps_without_code_and_in_the_trash_get_the_restored_database(project: Project) -> None:
    client = project.shop.client
    empty = await client.create_app(NewApp(name="empty"))
    await client.send(ATTACH_RESOURCE("empty", "shop-postgres", body=NewAttachment()))
    await migrate_and_deploy(project)
    worker = await project.store.app("worker")
    await client.send(DELETE_APP("worker"))
    for is_undo in (False, True):
        await succeeds(project, await roll_back(project, "empty", is_undo=is_undo))
        urls = {(await project.store.resource_env(app.id))["DATABASE_URL"] for app in (empty, worker, project.shop.app)}
        assert set(running_urls(project)) == urls


@pytest.mark.slow
async def test_largest_set_fits_into_one_transaction(project: Project) -> None:
    database_count = 2
    while len(project.names) + database_count < SWITCHED_MAX:
        project.names.append((await project.add_app(f"service-{len(project.names)}", count=0)).name)
    await project.fail_deploy()
    old_url = await shared_url(project)
    await succeeds(project, await roll_back(project, "shop"))
    assert await shared_url(project) != old_url
    await succeeds(project, await roll_back(project, "shop", is_undo=True))
    assert await shared_url(project) == old_url
    await project.add_app("too-many", count=0)
    with pytest.raises(Conflict, match=f"at most {SWITCHED_MAX} of these"):
        await plan_for(project, "shop")


@pytest.mark.slow
@pytest.mark.parametrize("is_cancelled", [False, True], ids=["resumed", "cancelled"])
async def test_leader_that_dies_after_any_write_leaves_all_apps_running_on_one_side(
    project: Project, monkeypatch: pytest.MonkeyPatch, is_cancelled: bool
) -> None:
    servers = project.shop.servers
    seen_stopped = set()
    for write_count in itertools.count(1):
        await migrate_and_deploy(project)
        old_url = await shared_url(project)
        old_ids = [(await project.store.app(name)).release_id for name in project.names]
        is_cut_off = cut_off_after(servers.controller, write_count, monkeypatch)
        change = await roll_back(project, "shop")
        try:
            await asyncio.wait_for(is_cut_off.wait(), 30)
        except TimeoutError:
            break
        await servers.leader.aclose()
        has_switched = await shared_url(project) != old_url
        if (await tables.STOPPED_APPS.list(project.store.raw)).names():
            seen_stopped.add(has_switched)
        if is_cancelled:
            await cancel_change(project.store.raw, change.id)
        await CONTROLLER_LEADER.delete(project.store.raw)
        await servers.start_leader()
        outcome = await outcome_of(project.shop.client, change)
        assert is_cancelled or outcome.error is None, write_count
        await asyncio.sleep(10)

        url = await shared_url(project)
        assert (url != old_url) == (has_switched or not is_cancelled), write_count
        new_ids = [(await project.store.app(name)).release_id for name in project.names]
        assert {new != old for new, old in zip(new_ids, old_ids, strict=True)} == {url != old_url}, write_count
        assert running_urls(project) == [url] * 3, write_count
        assert not (await tables.STOPPED_APPS.list(project.store.raw)).names(), write_count
        for name in await project.shop.resource_names():
            if "-replaced-" in name:
                await servers.controller.backend.resources.purge(name)
        await asyncio.sleep(2)
    assert seen_stopped == {False, True}
