"""The restore point of a set of apps, and the problem that remains if their deploy is undone after a migration."""

from __future__ import annotations

import asyncio

from controller import tables
from controller.model.apps import NewApp
from controller.model.endpoints.releases import KEEP_MIGRATED_DATA
from controller.model.restore_points import RestorePoint, completed_points
from controller.server.restore_points import end_kept_migration, record_restore_point, report_kept_migration
from tests.controller.cli.conftest import home as home
from tests.controller.conftest import new_release
from tests.controller.loops.alerts.conftest import Operator
from tests.controller.loops.alerts.conftest import operator as operator
from tests.controller.loops.databases.support import servers as servers
from tests.controller.server.changes.rollback_support import Project
from tests.controller.server.changes.rollback_support import project as project
from tests.controller.server.changes.rollback_support import shop as shop
from tests.support.hints import ends_problem


async def stored_points(project: Project) -> list[RestorePoint]:
    return completed_points((await tables.RESTORE_POINTS.list(project.store.raw)).complete())


def lsns(point: RestorePoint) -> dict[str, int]:
    return {item.resource: item.position.lsn for item in point.databases if item.position}


async def test_set_has_one_point_that_a_repeated_call_keeps(project: Project) -> None:
    client = project.shop.client
    bases = {app.id: app.release_id for app in [await client.app(name) for name in project.names]}
    releases = await project.migrate()
    project.shop.lsn += 1
    first_deploy = await new_release(client, await client.create_app(NewApp(name="added")))
    (line,) = await record_restore_point(project.store, [first_deploy, *reversed(releases)])
    assert line.startswith("Recorded a restore point of shop-postgres, shop-postgres-2 ")
    (point,) = await stored_points(project)
    assert (point.bases, lsns(point)) == (bases, {"shop-postgres": 1, "shop-postgres-2": 1})


async def test_migration_that_is_repeated_in_the_current_releases_gets_a_further_point(project: Project) -> None:
    releases = await project.migrate()
    for release in releases:
        await project.deploy(release)
    project.shop.lsn += 1
    await record_restore_point(project.store, releases)
    assert [lsns(point)["shop-postgres"] for point in await stored_points(project)] == [2, 1]
    await project.deploy(await new_release(project.shop.client, await project.store.app("migrate")))
    assert await project.store.remove_release(await project.store.app("migrate"), releases[0].id)
    assert await stored_points(project) == []


async def test_failed_deploys_are_one_problem_until_new_code_is_deployed(project: Project, operator: Operator) -> None:
    await project.fail_deploy()
    remedy = await project.fail_deploy()
    assert remedy
    assert remedy.command == "flynn -a shop release rollback --with-data"
    await asyncio.sleep(5)
    (problem,) = await operator.wait_for("migration-kept")
    assert (problem.app, f"`{remedy.command}`" in problem.hint) == ("shop", True)
    await end_kept_migration(project.store, [(await project.store.app("worker")).id])
    await operator.wait_for("migration-kept", is_present=False)


@ends_problem("migration-kept")
async def test_migration_without_a_point_is_reported_and_can_be_accepted(project: Project, operator: Operator) -> None:
    await operator.connect(project.shop.client.address)
    project.shop.answers = False
    assert await project.fail_deploy() is None
    (problem,) = await operator.wait_for("migration-kept")
    assert "--with-data" not in problem.hint
    await operator.follow_hint("migration-kept", "keep-data")


async def test_migration_can_be_accepted_through_any_app_of_its_deploy(project: Project) -> None:
    await project.fail_deploy()
    await project.shop.client.send(KEEP_MIGRATED_DATA("worker"))
    assert not (await tables.KEPT_MIGRATIONS.list(project.store.raw)).names()


async def test_apps_without_data_get_no_point_and_no_problem(project: Project) -> None:
    release = await new_release(project.shop.client, await project.add_app("static", variable=""))
    assert await record_restore_point(project.store, [release]) == []
    assert await report_kept_migration(project.store, [release]) is None
    assert not (await tables.KEPT_MIGRATIONS.list(project.store.raw)).names()
