"""Rehearsals through git-receive's pipeline and a real controller, and the rule that requires them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest

from buildpack.receive.pipeline.release import Releaser
from buildpack.receive.pipeline.types import BuildSettings
from controller import tables
from controller.appliances.providers.registry import find_provider
from controller.client.asynchronous import ControllerClient
from controller.daemon import ControllerDaemon
from controller.model.apps import App, NewApp
from controller.model.auth import RoleGrant
from controller.model.changes import Change
from controller.model.deployments import NewDeployment
from controller.model.endpoints.changes import CANCEL_CHANGE, LIST_CHANGES, WATCH_CHANGE
from controller.model.endpoints.jobs import RUN_JOB
from controller.model.endpoints.rehearsals import (
    CREATE_REHEARSAL,
    LIST_REHEARSALS,
    REMOVE_REHEARSAL_RULE,
    SET_REHEARSAL_RULE,
)
from controller.model.endpoints.releases import SET_CURRENT_RELEASE
from controller.model.errors import DeploymentFailed, RehearsalRequired
from controller.model.jobs import release_command_job
from controller.model.rehearsals import OBSERVER_FINISHED, OBSERVER_READY, NewRehearsal, RehearsalRule, TableImpact
from controller.model.releases import ProcessType, Release, ReleaseRef
from controller.model.routes import AppProbe
from controller.server.changes.steps import trial
from controller.state.store import ControllerStore
from discovery.wire.errors import Forbidden, Invalid
from hostd.types.jobs import Job
from hostd.types.limits import MIB
from tests.buildpack.receive.pipeline.conftest import ProgressLines, built_image, deploy_code, new_source
from tests.controller.client import FullControllerClient
from tests.controller.conftest import PUSH_KEY, new_release
from tests.controller.fake_host import FakeHost
from tests.controller.fork_cluster import PROCESSES, agents, connect, create_shop, deploy, up_types
from tests.controller.probes import ScriptedProbes
from tests.controller.server.changes.helpers import error_code_of, outcome_of, set_env
from tests.support.users import sign_in
from tests.support.waiting import async_wait_until

__all__ = ["agents"]
pytestmark = pytest.mark.usefixtures("agents")
PASSWORD = "hunter2hunter2"


class FakeMigrations:
    """Plays the release command, the lock observer and the app's answer. `runs` has the apps that were migrated."""

    def __init__(self, host: FakeHost) -> None:
        self._host = host
        self.status: int | None = 0
        self.lock_s = 0.0
        self.has_broken_observer = False
        self.probe = AppProbe(status=200)
        self.runs: list[str] = []
        host.stop_delay_s = 1

    async def answer(self, *_: object, **__: object) -> AppProbe:
        return self.probe

    async def run(self) -> None:
        while True:
            await asyncio.sleep(0.5)
            for job in list(self._host.jobs.values()):
                if "-observe-" in job.spec.id:
                    self._observe(job)
                elif job.status == "running" and job.spec.labels.get("purpose") == "release":
                    self._migrate(job)

    def _observe(self, job: Job) -> None:
        count, table = len(self._host.lines.get(job.spec.id, ())), TableImpact(name="orders", size_bytes=MIB)
        if count == 0:
            self._host.write_log(job.spec.id, OBSERVER_READY)
        elif count == 1 and job.status == "stopping" and not self.has_broken_observer:
            table = msgspec.structs.replace(table, reads_blocked_s=self.lock_s, writes_blocked_s=self.lock_s)
            for line in (*([msgspec.json.encode(table).decode()] if self.lock_s else []), OBSERVER_FINISHED):
                self._host.write_log(job.spec.id, line)

    def _migrate(self, job: Job) -> None:
        app_name = job.spec.labels["app_name"]
        observers = [id for id in self._host.jobs if id.startswith(f"{app_name}-observe-")]
        assert all(self._host.lines[id][0].timestamp <= job.created_at for id in observers)
        if self.status is not None:
            self.runs.append(app_name.partition("-")[0])
            self._host.write_log(job.spec.id, f"Key (email)=(ann@example.test) is duplicated, said {PASSWORD}")
            self._host.end(job.spec.id, status="crashed" if self.status else "done", exit_status=self.status)


@pytest.fixture
async def migrations(host: FakeHost, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[FakeMigrations]:
    migrations = FakeMigrations(host)
    monkeypatch.setattr(type(find_provider("redis")), "can_observe", True)  # The fake agents run only this engine.
    monkeypatch.setattr(trial, "probe_release", migrations.answer)
    async with asyncio.TaskGroup() as group:
        task = group.create_task(migrations.run())
        yield migrations
        task.cancel()


@pytest.fixture
async def shop(client: FullControllerClient, migrations: FakeMigrations, probes: ScriptedProbes) -> App:
    return await deploy(client, await create_shop(client), PROCESSES, {"PASSWORD": PASSWORD})


async def push(controller: ControllerDaemon, app: App, output: ProgressLines | None = None, **fields: Any) -> Release:
    async with ControllerClient(f"http://127.0.0.1:{controller.port}", PUSH_KEY) as client:
        releaser = Releaser(client, BuildSettings(build_artifact="", stack_artifact=""))
        image = await built_image(client, {"web": "", "worker": "work", "release": "migrate"})
        return await deploy_code(
            releaser, new_source(app, **fields), image, ProgressLines() if output is None else output
        )


async def submit(client: FullControllerClient, release: Release) -> Change:
    return await client.send(CREATE_REHEARSAL(release.app_id, body=NewRehearsal(release_id=release.id)))


async def assert_unchanged(client: FullControllerClient, host: FakeHost, shop: App) -> None:
    assert (await client.app("shop")).release_id == shop.release_id
    assert up_types(host, "shop") == ["web", "web", "worker", "worker"]
    assert not [app for app in await client.apps() if app.fork]


async def test_production_gets_the_artifact_that_passed(
    controller: ControllerDaemon, client: FullControllerClient, host: FakeHost, shop: App, migrations: FakeMigrations
) -> None:
    migrations.lock_s, output = 1.5, ProgressLines()
    release = await push(controller, shop, output, is_rehearsed=True)
    assert migrations.runs == ["rehearsal", "shop"]
    assert "       Table orders (1.0 MiB) was locked against reads and writes for 1.50 s" in output
    (report,) = await client.send(LIST_REHEARSALS("shop"))
    assert (report.release_id, report.error, report.observed) == (release.id, "", ("REDIS_URL",))
    assert report.migration_s
    assert report.start_s
    (started,) = [spec for spec in host.starts if spec.id.startswith("rehearsal") and spec.labels["type"] in PROCESSES]
    assert (started.labels["type"], started.args) == ("web", ("up-after", "1", "default"))
    assert [clone.name for _, clone in host.clones] == [started.volumes[0].name]
    await assert_unchanged(client, host, msgspec.structs.replace(shop, release_id=release.id))

    await push(controller, shop)
    assert migrations.runs == ["rehearsal", "shop", "shop"]
    await push(controller, await client.create_app(NewApp(name="new")), output, is_rehearsed=True)
    assert "-----> Skipping the rehearsal, because a first deploy has nothing to fork" in output


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ({"status": 1}, "failed: the release command exited with status 1$"),
        ({"lock_s": 2.5}, "table orders .* for 2.50 s; the limit is 2 s"),
        ({"probe": AppProbe(path="/", status=500)}, "does not serve: GET / answered 500"),
        ({"has_broken_observer": True}, "the locks could not be observed"),
    ],
)
async def test_failed_rehearsal_leaves_production_untouched(
    *,
    controller: ControllerDaemon,
    client: FullControllerClient,
    host: FakeHost,
    shop: App,
    migrations: FakeMigrations,
    fault: dict[str, object],
    reason: str,
) -> None:
    vars(migrations).update(fault)
    with pytest.raises(DeploymentFailed, match=reason):
        await push(controller, shop, is_rehearsed=True)
    assert migrations.runs == ["rehearsal"]
    await assert_unchanged(client, host, shop)


async def test_report_has_no_secrets_and_shows_rows_only_with_access_to_them(
    controller: ControllerDaemon,
    client: FullControllerClient,
    store: ControllerStore,
    shop: App,
    migrations: FakeMigrations,
) -> None:
    migrations.status = 1
    with pytest.raises(DeploymentFailed):
        await push(controller, shop, is_rehearsed=True)
    (report,) = await client.send(LIST_REHEARSALS("shop"))
    assert report.output == ("Key (email)=(ann@example.test) is duplicated, said (hidden:PASSWORD)",)
    async with connect(controller, await sign_in(controller, "vera", RoleGrant(role="viewer"))) as viewer:
        (report,) = await viewer.send(LIST_REHEARSALS("shop"))
        (change,) = await viewer.send(LIST_CHANGES(query={"app": "shop"}))
    assert b"ann@" not in msgspec.json.encode([report, change])
    assert (await store.history(shop.id))[0].outcome == "failed"
    assert await store.remove_release(await store.app("shop"), report.release_id)
    assert await client.send(LIST_REHEARSALS("shop")) == []


async def test_rule_refuses_new_code_until_it_has_passed(
    controller: ControllerDaemon, client: FullControllerClient, shop: App, migrations: FakeMigrations
) -> None:
    await client.send(SET_REHEARSAL_RULE("shop", body=RehearsalRule(max_lock_s=10)))
    release = await new_release(client, shop, processes=PROCESSES | {"release": ProcessType()})

    async def assert_refused() -> None:
        with pytest.raises(RehearsalRequired):
            await client.create_deployment("shop", NewDeployment(release_id=release.id))
        with pytest.raises(RehearsalRequired):
            await client.send(SET_CURRENT_RELEASE("shop", body=ReleaseRef(release_id=release.id)))
        with pytest.raises(RehearsalRequired):
            await client.send(RUN_JOB("shop", body=release_command_job(release)))

    await assert_refused()
    migrations.status = 1
    assert await error_code_of(client, await submit(client, release)) == "rehearsal_failed"
    await assert_refused()
    migrations.status, migrations.lock_s = 0, 5
    assert await error_code_of(client, await submit(client, release)) is None
    await client.send(SET_REHEARSAL_RULE("shop", body=RehearsalRule(max_lock_s=4)))
    await assert_refused()

    migrations.lock_s, migrations.runs = 0, []
    await push(controller, shop)
    assert migrations.runs == ["rehearsal", "shop"]
    await assert_refused()  # It is older than the current release now, but has never served.
    with pytest.raises(Invalid):
        await submit(client, release)


async def test_rule_exempts_a_first_deploy_settings_and_rollbacks(client: FullControllerClient) -> None:
    app = await client.create_app(NewApp(name="example"))
    await client.send(SET_REHEARSAL_RULE(app.id, body=RehearsalRule()))
    first = await deploy(client, app, PROCESSES)
    await client.send(REMOVE_REHEARSAL_RULE(app.id))
    await deploy(client, app, PROCESSES)
    await client.send(SET_REHEARSAL_RULE(app.id, body=RehearsalRule()))
    assert await error_code_of(client, await set_env(client, A="1")) is None
    await client.create_deployment(app.id, NewDeployment(release_id=first.release_id))


async def test_only_an_admin_weakens_the_rule(controller: ControllerDaemon, client: FullControllerClient) -> None:
    await client.create_app(NewApp(name="shop"))
    async with connect(controller, await sign_in(controller, "dan", RoleGrant(role="deployer"))) as deployer:
        for max_lock_s in (5, 1):
            await deployer.send(SET_REHEARSAL_RULE("shop", body=RehearsalRule(max_lock_s=max_lock_s)))
        with pytest.raises(Forbidden):
            await deployer.send(SET_REHEARSAL_RULE("shop", body=RehearsalRule(max_lock_s=5)))
        with pytest.raises(Forbidden):
            await deployer.send(REMOVE_REHEARSAL_RULE("shop"))
    await client.send(SET_REHEARSAL_RULE("shop", body=RehearsalRule(max_lock_s=5)))


async def test_interrupted_push_cancels_its_rehearsal_and_no_other_change(
    *,
    controller: ControllerDaemon,
    client: FullControllerClient,
    store: ControllerStore,
    host: FakeHost,
    shop: App,
    migrations: FakeMigrations,
) -> None:
    migrations.status = None
    async with asyncio.TaskGroup() as group:
        task = group.create_task(push(controller, shop, is_rehearsed=True))
        await async_wait_until(
            "it migrates", lambda: [spec for spec in host.starts if spec.labels.get("purpose") == "release"]
        )
        task.cancel()
    (change,) = await client.send(LIST_CHANGES())
    assert await error_code_of(client, change) == "change_cancelled"
    await assert_unchanged(client, host, shop)
    assert not (await tables.FORKS.list(store.raw)).readable

    async with connect(controller, await sign_in(controller, "dan", RoleGrant(role="deployer"))) as deployer:
        change = await submit(deployer, (await store.releases(shop.id))[0])
    async with connect(controller, PUSH_KEY) as git_receive:
        with pytest.raises(Forbidden):
            await git_receive.send(CANCEL_CHANGE(change.id))
        with pytest.raises(Forbidden):
            await anext(git_receive.stream(WATCH_CHANGE(change.id)))
    migrations.status = 0
    assert (await outcome_of(client, change)).error is None  # A deployer may rehearse without the right to fork.


async def test_rehearsals_of_one_app_run_one_at_a_time(
    controller: ControllerDaemon, client: FullControllerClient, shop: App, migrations: FakeMigrations
) -> None:
    current, migrations.status = await client.current_release("shop"), None
    processes = current.processes | {"release": ProcessType(args=("serve",))}
    release = await new_release(client, shop, processes=processes)
    changes = [await submit(client, release), await submit(client, release)]
    async with connect(controller, await sign_in(controller, "ann", RoleGrant(role="deployer", app_id=shop.id))) as ann:
        changes.append(await submit(ann, release))
    await asyncio.sleep(60)
    assert len([app for app in await client.apps() if app.fork]) == 1
    migrations.status = 0
    assert [(await outcome_of(client, change)).error for change in changes] == [None] * 3
