"""Fail, cancel and interrupt every step of a deploy, on virtual time.

Each run must end with all code old or all code new, with no acknowledged write lost, and with nothing paused or locked.
A new step gets these faults by itself. The first test fails if no scenario reaches it.
"""

from __future__ import annotations

import asyncio
import itertools
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, get_args

import msgspec
import pytest
from msgspec.structs import replace

from controller import tables
from controller.client.compose.project import LocalProject
from controller.daemon import ControllerDaemon
from controller.model.apps import App
from controller.model.auth import RoleGrant
from controller.model.builds import BuildEvent, BuildOutcome, DeclaredSchedule, NewBuild, SourceRequest
from controller.model.changes import Change, ChangeOutcome
from controller.model.compose import ComposeRequest, ResolvedProject
from controller.model.config_patch import ConfigPatch, VolumeEdit
from controller.model.endpoints.alerts import LIST_PROBLEMS
from controller.model.endpoints.app_config import APPLY_CONFIG
from controller.model.endpoints.builds import DEPLOY_SOURCE
from controller.model.endpoints.changes import CANCEL_CHANGE, PATCH_CONFIG
from controller.model.endpoints.compose import DEPLOY_PROJECT, PLAN_PROJECT, RESOLVE_PROJECT
from controller.model.endpoints.routes import LIST_ROUTES, REMOVE_ROUTE, UPDATE_ROUTE
from controller.model.endpoints.users import REMOVE_USER
from controller.model.releases import Artifact, Release
from controller.model.resources import ImageStatus
from controller.model.routes import AppProbe, RouteChange, RouteUrl
from controller.server.changes.engine import records
from controller.server.changes.engine.steps import DeployStep, plan_lines
from controller.server.changes.kinds import code
from controller.server.changes.steps import trial
from controller.server.changes.steps.declared_cron import with_schedules
from controller.server.changes.steps.migration import RunReleaseCommand, RunTask
from controller.server.changes.steps.verification import Verify
from controller.state.declared_schedules import read_schedules
from controller.state.resources.inventory import InventoryStore
from controller.state.store import ControllerStore
from discovery.types import Delete
from hostd.tables import CONTROLLER_LEADER
from router.types import Route
from tests.controller.cli.conftest import home as home
from tests.controller.client import FullControllerClient
from tests.controller.compose_cluster import ComposeHost, host, no_fault  # noqa: F401 — a fixture
from tests.controller.fake_host import LAYERS
from tests.controller.loops.alerts.conftest import Operator
from tests.controller.loops.alerts.conftest import operator as operator
from tests.controller.loops.volume_backups.support import BUCKET
from tests.controller.probes import ScriptedProbes
from tests.controller.server.changes.helpers import apply_request, outcome_of, output_of
from tests.controller.simulation.app_operations import PROCESS_ARGS, SimulatedDatabases
from tests.controller.simulation.deploy_faults import (
    AcknowledgedWrites,
    ScriptedBuilds,
    StepFault,
    StepFaults,
    describe_apps,
    leftovers,
    step_types,
)
from tests.controller.simulation.older_changes import update_after
from tests.support.hints import ends_problem
from tests.support.memory_store import MemoryDiscovery
from tests.support.users import sign_in
from tests.support.waiting import async_wait_until

SERVING = AppProbe(url=RouteUrl(route_id="", url="http://shop.test"), path="/", status=200)
FAILING = AppProbe(url=RouteUrl(route_id="", url="http://shop.test"), path="/", status=500)


def compose_document(*, is_changed: bool) -> dict[str, Any]:
    """Return a project of three apps that share an image and a database. The change also moves the web's port."""
    shared = {"image": "shop:VERSION", "environment": {"DATABASE_URL": "postgres://shop:secret@db/shop"}}
    after_migration = {"migrate": {"condition": "service_completed_successfully"}}
    database = {"POSTGRES_USER": "shop", "POSTGRES_PASSWORD": "secret", "POSTGRES_DB": "shop"}
    port = 8080 if is_changed else 80
    services: dict[str, dict[str, Any]] = {
        "db": {"image": "postgres:17", "environment": database},
        "migrate": shared | {"entrypoint": ["migrate"], "depends_on": ["db"]},
        "web": shared | {"entrypoint": ["serve"], "ports": [f"80:{port}"], "depends_on": after_migration},
        "worker": shared
        | {
            "entrypoint": ["work"],
            "restart": "always",
            "depends_on": after_migration | {"web": {"condition": "service_started"}},
        },
    }
    if is_changed:
        services["worker"]["scale"] = 2
    return {"name": "shop", "services": services}


@dataclass
class DeployRig:
    """A cluster with one shop. Each deploy brings code with a new version number."""

    client: FullControllerClient
    store: ControllerStore
    host: ComposeHost
    faults: StepFaults
    ledger: AcknowledgedWrites
    version: int = 0
    projects: dict[bool, ResolvedProject] = field(default_factory=dict)

    def next_image(self) -> str:
        self.version += 1
        return f"shop:{self.version}"

    async def compose_request(self, *, is_changed: bool) -> ComposeRequest:
        if is_changed not in self.projects:
            Path("compose.yaml").write_text(json.dumps(compose_document(is_changed=is_changed)))
            resolution = await self.client.send(RESOLVE_PROJECT(body=LocalProject().inputs))
            self.projects[is_changed] = resolution.project
        text = msgspec.json.encode(self.projects[is_changed]).replace(b"shop:VERSION", self.next_image().encode())
        project = msgspec.json.decode(text, type=ResolvedProject)
        return ComposeRequest(project=project, is_rehearsed=is_changed or msgspec.UNSET)

    async def finish(self, change: Change) -> ChangeOutcome:
        """Wait for the end of a change, and then until the jobs that it has stopped have ended."""
        outcome = await outcome_of(self.client, change)

        def is_settled() -> bool:
            return not any(job.status in ("pending", "starting", "stopping") for job in self.host.jobs.values())

        async def is_clean() -> bool:
            return is_settled() and not self.host.running_jobs("") and not await leftovers(self.store)

        await async_wait_until("nothing is locked or left behind", is_clean, 120)
        return outcome


async def push(rig: DeployRig, *, is_changed: bool) -> Change:
    """Deploy new code with a release command and a postdeploy script, after a rehearsal."""
    if not is_changed and not any(app.name == "shop" for app in await rig.store.apps()):
        request = apply_request("shop", resources={"DATABASE_URL": {"provider": "postgres"}})
        await rig.finish(await rig.client.send(APPLY_CONFIG(body=request)))
    build = NewBuild(image_reference=rig.next_image(), is_rehearsed=is_changed or msgspec.UNSET)
    env = {"MODE": "new" if is_changed else "old"}
    return await rig.client.send(DEPLOY_SOURCE("shop", body=SourceRequest(build=build, env=env)))


async def apply(rig: DeployRig, *, is_changed: bool) -> Change:
    """Deploy new code together with one of each setting that has an undo."""
    old = {
        "processes": {"web": {"count": 1}, "worker": {"count": 1, "command": ["work"]}},
        "routes": [{}, {"domain": "old.test", "basic_auth": {"staff": "a-long-password-for-the-staff"}}],
        "deploy_timeout_s": 100,
    }
    new = {
        "processes": {"web": {"count": 2}, "worker": {"count": 0, "command": ["work"]}},
        "routes": [{"allowed_networks": ["192.0.2.1"]}, {"domain": "new.test"}],
        "links": [{"hostname": "api", "port": 80, "service": "api-web"}],
        "deploy_timeout_s": 200,
        "has_access_log": True,
    }
    resources = {"DATABASE_URL": {"provider": "postgres", "name": "shop-db"}}
    request = apply_request(
        "shop", source={"image": rig.next_image()}, resources=resources, **(new if is_changed else old)
    )
    return await rig.client.send(APPLY_CONFIG(body=msgspec.structs.replace(request, prunes=True)))


async def project(rig: DeployRig, *, is_changed: bool) -> Change:
    """Deploy a compose project of a migration, a web service and a worker, after a rehearsal."""
    return await rig.client.send(DEPLOY_PROJECT(body=await rig.compose_request(is_changed=is_changed)))


async def first_deploy(rig: DeployRig, *, is_changed: bool) -> Change:
    """Create an app with its first code. The state before that is an unrelated change, and no shop."""
    if is_changed:
        return await rig.client.send(APPLY_CONFIG(body=apply_request("shop", source={"image": rig.next_image()})))
    if any(app.name == "shop" for app in await rig.store.apps()):
        await rig.client.delete_app("shop", purges=True)
    return await rig.client.send(APPLY_CONFIG(body=apply_request("other")))


async def keep_file(rig: DeployRig, *, is_changed: bool) -> Change:
    """Move a file of the running job to a volume. The state before that is a new job without the volume."""
    volume = VolumeEdit(name="files", path="/mnt/files", process_type="web")
    if is_changed:
        (job,) = rig.host.running_jobs("web")
        rig.host.written_files[job.spec.id] = {"/app/notes.db"}
        await async_wait_until("the job has written", lambda: job.spec.id in rig.ledger.file_writer_ids, 10)
        volume = msgspec.structs.replace(volume, kept_paths=("/app/notes.db",))
    elif any(app.name == "shop" for app in await rig.store.apps()):
        volume = msgspec.structs.replace(volume, removes=True)
    else:
        return await push(rig, is_changed=False)
    return await rig.client.send(PATCH_CONFIG("shop", body=ConfigPatch(volume=volume)))


DeployScenario = Callable[..., Awaitable[Change]]
SCENARIOS: list[DeployScenario] = [push, apply, project, first_deploy, keep_file]


@pytest.fixture
async def rig(
    *,
    client: FullControllerClient,
    store: ControllerStore,
    discovery: MemoryDiscovery,
    host: ComposeHost,  # noqa: F811
    probes: ScriptedProbes,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> AsyncIterator[DeployRig]:
    await store.raw.put(tables.BUCKET.key(), msgspec.json.encode({"access": msgspec.json.encode(BUCKET).decode()}))
    await store.create_app(App(id="platform", name="controller", release_id="platform", meta={"system": "true"}))
    await store.create_artifact(Artifact(id="platform", kind="image", layers=LAYERS))
    await store.create_release(Release(id="platform", app_id="platform", number=0, artifact_ids=("platform",)))
    await InventoryStore(store.raw).set_image("postgres", ImageStatus(artifact_id="platform"))
    monkeypatch.chdir(tmp_path)
    probes.answers = [SERVING]
    monkeypatch.setattr(trial, "probe_release", probes)
    ledger = AcknowledgedWrites(host)
    async with ScriptedBuilds(client, host, PROCESS_ARGS).serve(discovery), asyncio.TaskGroup() as tasks:
        background = [
            tasks.create_task(SimulatedDatabases(store.raw, host).run()),
            tasks.create_task(ledger.write_forever()),
        ]
        yield DeployRig(client, store, host, StepFaults(store, monkeypatch), ledger)
        for task in background:
            task.cancel()


async def deploy_without_fault(rig: DeployRig, scenario: DeployScenario, *, is_changed: bool) -> None:
    rig.faults.arm(None)
    change = await scenario(rig, is_changed=is_changed)
    error = (await rig.finish(change)).error
    assert error is None, (error, await output_of(rig.client, change))


def without_code(apps: dict[str, dict[str, Any]]) -> dict[str, dict[str, Any]]:
    """Omit what differs between two equal deploys: the version of the code, and the IDs in the routes."""
    return {name: app | {"code": "", "routes": len(app["routes"])} for name, app in apps.items()}


async def test_scenarios_reach_every_step(rig: DeployRig) -> None:
    reached: set[type[DeployStep]] = set()
    for scenario in SCENARIOS:
        for is_changed in (False, True):
            await deploy_without_fault(rig, scenario, is_changed=is_changed)
        reached |= set(map(type, rig.faults.started))
        for app in await rig.store.apps():
            if app.name.startswith("shop") and not app.meta.get("system"):
                await rig.client.delete_app(app.name, with_volumes=True, purges=True)
    assert reached == set(step_types())


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("fault", get_args(StepFault))
@pytest.mark.parametrize("scenario", SCENARIOS)
async def test_fault_in_any_step_leaves_all_old_or_all_new(
    rig: DeployRig, scenario: DeployScenario, fault: StepFault
) -> None:
    for is_changed in (False, True, False, True):  # The first round has further steps, for settings that then remain.
        await deploy_without_fault(rig, scenario, is_changed=is_changed)
    expected_new = without_code(await describe_apps(rig.store, rig.host))
    cases = list(zip(range(len(rig.faults.started)), itertools.repeat(False)))
    cases += [] if fault == "fail" else [(number, True) for number in rig.faults.long_steps]
    is_old = False
    results = []
    for number, is_midway in cases:
        if not is_old:
            await deploy_without_fault(rig, scenario, is_changed=False)
        before = await describe_apps(rig.store, rig.host)
        rig.faults.arm(fault, number, is_midway=is_midway)
        outcome = await rig.finish(await scenario(rig, is_changed=True))
        after = await describe_apps(rig.store, rig.host)

        victim = rig.faults.victim
        case = f"step {number}, {type(victim).__name__}{' midway' * is_midway}: {outcome}"
        assert victim is not None, case
        is_old = after == before and scenario is not first_deploy
        has_new_code = {app["code"] for app in after.values()} == {f"shop:{rig.version}"}
        is_new = has_new_code and without_code(after) == expected_new
        assert after == before or is_new, (case, before, after)
        assert is_new or outcome.error, case
        if fault == "lose leader" and not rig.faults.was_rehearsing:
            assert outcome.error is None, case
        assert not outcome.error or outcome.error.code != "undo_failed", case
        assert rig.ledger.lost_count() == 0, case
        assert not rig.host.paused_job_ids, case
        results.append(f"{type(victim).__name__}={'new' if is_new else 'old'}")
    print(f"{len(cases)} runs: {' '.join(results)}")


async def test_plan_shows_the_steps_that_run_and_one_image_serves_all(rig: DeployRig) -> None:
    await deploy_without_fault(rig, project, is_changed=False)
    request = msgspec.structs.replace(await rig.compose_request(is_changed=True), is_rehearsed=msgspec.UNSET)
    plan = await rig.client.send(PLAN_PROJECT(body=request))
    rig.faults.arm(None)
    assert (await rig.finish(await rig.client.send(DEPLOY_PROJECT(body=request)))).error is None
    assert list(plan.steps or ()) == plan_lines(rig.faults.described())
    assert [step for step in plan.steps or () if step.startswith(("pull", "record")) or step.endswith("once")] == [
        "pull shop:2",
        "record a restore point of the databases",
        "shop-migrate: run migrate once",
    ]


async def test_rehearsal_runs_the_postdeploy_script_and_fails_with_it(rig: DeployRig) -> None:
    async def fail_in_script(name: str) -> None:
        is_script = any(job.spec.args[-1] == "fill-tables" for job in rig.host.running_jobs(""))
        rig.host.task_status = int(is_script)

    await deploy_without_fault(rig, push, is_changed=False)
    before = await describe_apps(rig.store, rig.host)
    rig.host.on_step = fail_in_script
    error = (await rig.finish(await push(rig, is_changed=True))).error
    assert error
    assert error.message == "the rehearsal failed: the dokku.postdeploy script exited with status 1"
    assert await describe_apps(rig.store, rig.host) == before


async def test_failing_service_returns_the_project_and_offers_the_rollback_with_data(
    rig: DeployRig, probes: ScriptedProbes
) -> None:
    await deploy_without_fault(rig, project, is_changed=False)
    before = await describe_apps(rig.store, rig.host)
    web_id = (await rig.store.app("shop-web")).id
    probes.by_release = lambda new: FAILING if new.app_id == web_id and "shop:2" in new.meta.values() else None
    error = (await rig.finish(await project(rig, is_changed=True))).error
    assert error
    assert error.reason == "shop-web is not serving: GET / answered 500 Internal Server Error at http://shop.test"
    assert await describe_apps(rig.store, rig.host) == before
    assert [remedy.command for remedy in error.remedies or ()] == ["flynn -a shop-web release rollback --with-data"]

    async def problem_kinds() -> list[str]:
        await asyncio.sleep(30)
        return [problem.kind for problem in await rig.client.send(LIST_PROBLEMS()) if problem.app.startswith("shop-w")]

    assert await problem_kinds() == ["migration-kept"]
    await deploy_without_fault(rig, project, is_changed=True)
    assert await problem_kinds() == []


@ends_problem("change-unfinished")
@pytest.mark.parametrize("scenario", [push, project])
async def test_change_that_outlives_two_controllers_is_undone_and_reported(
    rig: DeployRig, scenario: DeployScenario, operator: Operator
) -> None:
    death_count = 0

    async def depose_leader_while_verifying() -> None:
        nonlocal death_count
        while True:
            await async_wait_until("an attempt verifies", is_verifying, 600)
            death_count += 1
            await rig.store.raw.delete(CONTROLLER_LEADER.key())

    def is_verifying() -> bool:
        verifications = [step for step in rig.faults.started if isinstance(step, Verify)]
        return sum(not step.plan.apps[0].is_rehearsal for step in verifications) > death_count

    await deploy_without_fault(rig, scenario, is_changed=False)
    before = await describe_apps(rig.store, rig.host)
    rig.faults.arm(None)
    rig.faults.hanging_type = Verify
    killer = asyncio.ensure_future(depose_leader_while_verifying())
    error = (await rig.finish(await scenario(rig, is_changed=True))).error
    killer.cancel()
    assert (error and error.code, death_count) == ("change_abandoned", 2)
    assert await describe_apps(rig.store, rig.host) == before
    await operator.connect(rig.client.address)
    assert {problem.app for problem in await operator.wait_for("change-unfinished")} <= before.keys()
    if scenario is push:
        await operator.follow_hint("change-unfinished", "restart")


async def test_deploy_is_undone_although_its_token_was_revoked(rig: DeployRig, controller: ControllerDaemon) -> None:
    await deploy_without_fault(rig, project, is_changed=False)
    before = await describe_apps(rig.store, rig.host)
    key = await sign_in(controller, "alice", RoleGrant(role="admin", can_read_secrets=True))

    async def remove_alice(name: str) -> None:
        if name == "start worker" and rig.host.on_step is remove_alice:
            rig.host.on_step = no_fault
            await rig.client.send(REMOVE_USER("alice"))

    rig.host.on_step = remove_alice
    async with FullControllerClient(rig.client.address, key) as alice:
        change = await alice.send(DEPLOY_PROJECT(body=await rig.compose_request(is_changed=True)))
    error = (await rig.finish(change)).error
    assert error
    assert error.family == "unauthorized"
    assert await describe_apps(rig.store, rig.host) == before


@pytest.mark.parametrize("is_removed", [False, True])
async def test_undo_keeps_what_an_admin_did_to_a_route_meanwhile(rig: DeployRig, is_removed: bool) -> None:
    async def apply_route(**options: object) -> Change:
        request = apply_request("shop", routes=[{"domain": "a.test", **options}])
        return await rig.client.send(APPLY_CONFIG(body=request))

    async def find_routes() -> list[Route]:
        return [route for route in await rig.client.send(LIST_ROUTES("shop")) if route.domain == "a.test"]

    def user_names(route: Route) -> list[str]:
        return [user.username for user in route.basic_auth]

    await deploy_without_fault(rig, push, is_changed=False)
    await rig.finish(await apply_route(basic_auth={"staff": "a-long-password-for-the-staff"}))
    rig.faults.arm(None)
    rig.faults.hanging_type = Verify
    change = await apply_route(is_sticky=True, basic_auth={"guest": "a-long-password-for-the-guest"})
    await async_wait_until("it verifies", lambda: any(isinstance(step, Verify) for step in rig.faults.started), 60)
    (route,) = await find_routes()
    assert (route.is_sticky, "guest" in user_names(route)) == (True, True)
    if is_removed:
        await rig.client.send(REMOVE_ROUTE("shop", route.id))
    else:
        await rig.client.send(UPDATE_ROUTE("shop", route.id, body=RouteChange(allowed_networks=("192.0.2.0/24",))))
    await rig.client.send(CANCEL_CHANGE(change.id))
    await rig.finish(change)
    options = [(route.is_sticky, user_names(route), route.allowed_networks) for route in await find_routes()]
    assert options == ([] if is_removed else [(False, ["staff"], ("192.0.2.0/24",))])


async def completed_output(rig: DeployRig, change: Change) -> list[str]:
    """Check that a change deploys all new code, and return the output of its second attempt."""
    error = (await rig.finish(change)).error
    lines = await output_of(rig.client, change)
    assert error is None, (error, lines)
    assert {app["code"] for app in (await describe_apps(rig.store, rig.host)).values()} == {f"shop:{rig.version}"}
    return lines[lines.index("Resuming after an interruption") :]


async def test_rollout_of_release_1_1_0_gets_its_scripts_and_schedules_but_no_later_restore_point(
    rig: DeployRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    await deploy_without_fault(rig, push, is_changed=False)
    built = ScriptedBuilds._built

    async def built_with_schedule(builds: ScriptedBuilds, *args: Any) -> AsyncIterator[BuildEvent]:
        async for event in built(builds, *args):
            assert event.outcome
            assert event.outcome.code
            schedules = (DeclaredSchedule(command="clean", cron_expression="@yearly"),)
            yield replace(event, outcome=replace(event.outcome, code=replace(event.outcome.code, schedules=schedules)))

    async def end_old_version(step: Verify) -> dict[str, str]:
        monkeypatch.setattr(code, "with_schedules", with_schedules)
        return {}

    monkeypatch.setattr(ScriptedBuilds, "_built", built_with_schedule)
    monkeypatch.setattr(code, "with_schedules", lambda new, *_: (new, []))
    update_after(monkeypatch, Verify, end_old_version)
    lines = await completed_output(rig, await push(rig, is_changed=True))

    assert [line for line in lines if line.startswith("-----> Running")] == [
        "-----> Running the dokku.postdeploy script..."
    ]
    app = await rig.store.app("shop")
    assert [schedule.args for schedule in await read_schedules(rig.store.raw, app.id)] == [("clean",)]
    assert len((await tables.RESTORE_POINTS.list(rig.store.raw)).readable) == 1


async def test_project_of_release_1_1_0_gets_the_rehearsed_code_and_no_restore_point_after_its_task(
    rig: DeployRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    await deploy_without_fault(rig, project, is_changed=False)
    rehearsed: dict[str, Release] = {}

    async def like_old_version(step: RunTask) -> dict[str, str]:
        """Release 1.1.0 recorded no point for a project. It stopped before it had noted the task's success."""
        await rig.store.raw.txn([], [Delete(tables.RESTORE_POINTS.prefix, is_prefix=True)])
        await rig.store.change_app(step.app.app.id, lambda app: replace(app, meta=step.app.app.meta))
        rehearsed.update({app.app.name.removeprefix("shop-"): app.release for app in step.plan.apps})
        return {"fetched": "{}"} | {f"rehearsed {main}": release.id for main, release in rehearsed.items()}

    update_after(monkeypatch, RunTask, like_old_version)
    start_count = len(rig.host.starts)
    lines = await completed_output(rig, await project(rig, is_changed=True))

    assert [line for line in lines if "ehears" in line or "restore point" in line] == []
    for main, release in rehearsed.items():
        assert (await rig.client.current_release(f"shop-{main}")).artifact_ids == release.artifact_ids
    assert [spec.labels.get("app_name") for spec in rig.host.starts[start_count:]].count("shop-migrate") == 1


async def test_removal_of_a_change_deletes_the_records_that_release_1_1_0_has_left(rig: DeployRig) -> None:
    await tables.CHANGE_BUILDS.put(rig.store.raw, "change/source", BuildOutcome())
    await records.remove_change(rig.store.raw, "change")
    assert not (await tables.CHANGE_BUILDS.list(rig.store.raw)).readable


async def test_configuration_of_release_1_1_0_does_not_repeat_its_release_command(
    rig: DeployRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    await deploy_without_fault(rig, apply, is_changed=False)

    async def add_nothing(step: RunReleaseCommand) -> dict[str, str]:
        return {}

    update_after(monkeypatch, RunReleaseCommand, add_nothing)
    lines = await completed_output(rig, await apply(rig, is_changed=True))
    assert "-----> Running the release command..." not in lines
