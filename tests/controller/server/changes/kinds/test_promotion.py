"""A promotion deploys one app's code to another, as a push of that code would."""

from __future__ import annotations

import asyncio
import itertools

import pytest
from msgspec.structs import replace

from controller import tables
from controller.daemon import ControllerDaemon
from controller.model.app_config import NO_RELEASE
from controller.model.apps import COMPOSE_PROJECT_META_KEY, App, NewApp
from controller.model.auth import RoleGrant
from controller.model.changes import Change
from controller.model.cron import NewSchedule
from controller.model.deployments import NewDeployment
from controller.model.endpoints.changes import CANCEL_CHANGE, WATCH_CHANGE
from controller.model.endpoints.cron import LIST_SCHEDULES
from controller.model.endpoints.releases import PROMOTE_RELEASE
from controller.model.errors import AppNotFound, RehearsalFailed
from controller.model.promotion import NewPromotion, promoted_release, variable_differences
from controller.model.rehearsals import RehearsalRule
from controller.model.releases import (
    BUILD_ENV_META_KEY,
    HIDDEN_VALUE,
    LAUNCHER_COMMAND,
    PROCFILE_META_KEY,
    NewArtifact,
    NewRelease,
    ProcessType,
    Release,
)
from controller.model.routes import AppProbe
from controller.server import probe
from controller.server.changes.steps import trial
from discovery.client import Store
from discovery.wire.errors import Forbidden, Invalid
from hostd.tables import CONTROLLER_LEADER
from hostd.types.limits import MIB, Resources
from hostd.types.network import Port
from hostd.types.volumes import VolumeMount
from tests.controller.client import FullControllerClient
from tests.controller.conftest import running_app, running_controller
from tests.controller.fake_host import LAYERS, FakeHost
from tests.controller.server.api.access import client_of
from tests.controller.server.changes.helpers import outcome_of, set_env
from tests.controller.server.changes.support import cut_off_after
from tests.support.memory_store import MemoryDiscovery
from tests.support.users import sign_in
from tests.support.waiting import async_wait_until

MIGRATION = ProcessType(args=("/bin/sh", "-c", "migrate"))


@pytest.fixture(autouse=True)
def probes(monkeypatch: pytest.MonkeyPatch) -> list[AppProbe]:
    """Every app gives the last of these answers."""
    answers = [AppProbe(status=200)]

    async def answer(*_: object, **__: object) -> AppProbe:
        return answers[-1]

    for module in (probe, trial):
        monkeypatch.setattr(module, "probe_release", answer)
    return answers


async def build(
    client: FullControllerClient, commit: str, *schedules: NewSchedule, **processes: ProcessType
) -> Release:
    """Give `staging` new code."""
    slug = await client.create_artifact(NewArtifact(kind="slug", layers=LAYERS))
    new = NewRelease(
        artifact_ids=(slug.id,),
        env={"STAGE": "staging"},
        processes={"web": ProcessType(args=("serve", commit)), **processes},
        meta={"git": "true", "git.commit": commit, BUILD_ENV_META_KEY: "digest"},
        schedules=schedules,
    )
    release = await client.create_release("staging", new)
    deployment = await client.create_deployment("staging", NewDeployment(release_id=release.id))
    await async_wait_until("it is deployed", lambda: _is_complete(client, deployment.id))
    return release


async def _is_complete(client: FullControllerClient, deployment_id: str) -> bool:
    return (await client.deployment(deployment_id)).status == "complete"


async def promote(client: FullControllerClient, release: Release, target: str = "example") -> Change:
    return await client.send(PROMOTE_RELEASE(target, body=NewPromotion(source="staging", release_id=release.id)))


async def output_of(client: FullControllerClient, change: Change) -> str:
    return "\n".join([line.text async for event in client.stream(WATCH_CHANGE(change.id)) for line in event.lines])


async def running_migration(host: FakeHost) -> str:
    await async_wait_until("the release command runs", lambda: host.running_jobs(""))
    return host.running_jobs("")[0].spec.id


@pytest.fixture
async def production(client: FullControllerClient, host: FakeHost) -> App:
    await client.create_app(NewApp(name="staging"))
    app = await running_app(client, host, 2)
    await outcome_of(client, await set_env(client, STAGE="production"))
    return app


async def test_declared_schedules_follow_the_code(client: FullControllerClient, production: App) -> None:
    for name in ("app-json-1", "app-json-2"):
        release = await build(client, name, NewSchedule(name=name, cron_expression="@yearly", args=("report",)))
        await outcome_of(client, await promote(client, release))
        assert [schedule.name for schedule in await client.send(LIST_SCHEDULES(production.id))] == [name]


async def test_target_gets_the_shown_code_and_keeps_its_settings(
    client: FullControllerClient, host: FakeHost, production: App
) -> None:
    shown = await build(client, "aaa", release=MIGRATION, worker=ProcessType(args=("work",)))
    await build(client, "bbb")
    change = await promote(client, shown)
    job_id = await running_migration(host)
    assert host.jobs[job_id].spec.env["STAGE"] == "production"
    assert {job.spec.args for job in host.running_jobs()} == {("serve",)}
    host.end(job_id, status="done", exit_status=0)
    output = await output_of(client, change)
    assert "worker is new and is not started. To start it: flynn scale worker=1 -a example" in output
    assert output.splitlines()[-1].startswith("Deployed v3")
    jobs = [(job.spec.args, job.spec.env["STAGE"], job.spec.env["FLYNN_COMMIT"]) for job in host.running_jobs()]
    assert jobs == [(("serve", "aaa"), "production", "aaa")] * 2
    release = await client.current_release("example")
    assert (release.artifact_ids, release.reason) == (shown.artifact_ids, "promote staging v1")
    assert BUILD_ENV_META_KEY not in release.meta
    assert "already has this code" in await output_of(client, await promote(client, shown))


async def test_failed_release_command_deploys_nothing(
    client: FullControllerClient, host: FakeHost, production: App
) -> None:
    change = await promote(client, await build(client, "aaa", release=MIGRATION))
    host.end(await running_migration(host), exit_status=1)
    error = (await outcome_of(client, change)).error
    assert error
    assert error.message == "the release command exited with status 1"
    assert (await client.current_release("example")).number == 2


@pytest.mark.parametrize(("is_required", "exit_status"), [(False, 1), (True, 0)])
async def test_rehearsal_comes_first(
    client: FullControllerClient, host: FakeHost, raw_store: Store, production: App, is_required: bool, exit_status: int
) -> None:
    if is_required:
        await tables.REHEARSAL_RULES.put(raw_store, production.id, RehearsalRule())
    release = await build(client, "aaa", release=MIGRATION)
    body = NewPromotion(source="staging", release_id=release.id, is_rehearsed=not is_required)
    change = await client.send(PROMOTE_RELEASE("example", body=body))
    for is_production in [False] if exit_status else [False, True]:
        job_id = await running_migration(host)
        assert (host.jobs[job_id].spec.labels["app"] == production.id) == is_production
        host.end(job_id, status="crashed" if exit_status else "done", exit_status=exit_status)
    error = (await outcome_of(client, change)).error
    assert (error and error.code) == (RehearsalFailed.code if exit_status else None)
    assert (await client.current_release("example")).number == (2 if exit_status else 3)


async def test_app_that_does_not_answer_is_not_deployed(
    client: FullControllerClient, production: App, probes: list[AppProbe]
) -> None:
    probes.append(AppProbe(error="connection refused"))
    change = await promote(client, await build(client, "aaa"))
    error = (await outcome_of(client, change)).error
    assert error
    assert "is not serving" in error.message
    assert "release rollback" in error.hint
    assert "Deployed" not in await output_of(client, change)


async def test_migrations_do_not_overlap(client: FullControllerClient, host: FakeHost, production: App) -> None:
    release = await build(client, "aaa", release=MIGRATION)
    first = await promote(client, release)
    await running_migration(host)
    await client.send(CANCEL_CHANGE(first.id))
    second = await promote(client, release)
    await asyncio.sleep(30)
    (orphan,) = host.running_jobs("")
    host.end(orphan.spec.id, status="done", exit_status=0)
    host.end(await running_migration(host), status="done", exit_status=0)
    assert f"Waiting for the migration or import in job {orphan.spec.id}" in await output_of(client, second)
    assert not (await outcome_of(client, second)).error


async def test_source_needs_access_to_secrets(
    controller: ControllerDaemon, client: FullControllerClient, host: FakeHost, production: App
) -> None:
    release = await build(client, "aaa", release=MIGRATION)
    on_target, on_source = (RoleGrant(role="deployer", app_id=id) for id in (production.id, release.app_id))
    for name, grants, error in (("a", [on_target], AppNotFound), ("b", [on_target, on_source], Forbidden)):
        async with client_of(controller, await sign_in(controller, name, *grants)) as user:
            with pytest.raises(error):
                await promote(user, release)
    key = await sign_in(controller, "c", on_target, replace(on_source, can_read_secrets=True))
    async with client_of(controller, key) as user:
        change = await promote(user, release)
        host.end(await running_migration(host), status="done", exit_status=0)
        assert (await outcome_of(user, change)).error is None


async def test_only_a_caller_who_may_add_schedules_lists_them_in_a_release(
    controller: ControllerDaemon, production: App
) -> None:
    schedule = NewSchedule(name="app-json-1", cron_expression="@yearly", args=("printenv",))
    new = NewRelease(artifact_ids=(), schedules=(schedule,))
    grant = RoleGrant(role="deployer", app_id=production.id)
    async with client_of(controller, await sign_in(controller, "ci", grant)) as user:
        with pytest.raises(Forbidden, match="may not add schedules"):
            await user.create_release(production.id, new)
    async with client_of(controller) as admin:
        with pytest.raises(Invalid, match="starts with app-json-"):
            await admin.create_release(production.id, replace(new, schedules=(replace(schedule, name="backup"),)))


async def test_unsuitable_targets_are_refused(client: FullControllerClient, production: App) -> None:
    release = await build(client, "aaa")
    await client.create_app(NewApp(name="service", meta={COMPOSE_PROJECT_META_KEY: "project"}))
    for target in ("staging", "service"):
        with pytest.raises(Invalid, match="cannot be promoted"):
            await promote(client, release, target)


async def test_code_outlives_its_source(
    client: FullControllerClient, host: FakeHost, raw_store: Store, production: App
) -> None:
    unused, promoted = await build(client, "aaa"), await build(client, "bbb")
    await client.create_app(NewApp(name="fresh"))
    assert (await outcome_of(client, await promote(client, promoted, "fresh"))).error is None
    assert [job.spec.labels["app_name"] for job in host.running_jobs()].count("fresh") == 1
    await client.delete_app("staging", purges=True)
    await asyncio.sleep(1500)
    assert await tables.ARTIFACTS.get(raw_store, unused.artifact_ids[0]) is None
    assert await tables.ARTIFACTS.get(raw_store, promoted.artifact_ids[0])  # Blobs are kept as long as their artifact.


def test_process_types_come_with_the_code_and_settings_stay() -> None:
    def launched(type: str) -> ProcessType:
        return ProcessType(args=(*LAUNCHER_COMMAND, type))

    volumes, limits = (VolumeMount(name="data", path="/data"),), Resources(memory_bytes=900 * MIB)
    source = replace(
        NO_RELEASE,
        artifact_ids=("stack", "slug"),
        processes={
            "web": replace(launched("web"), command=("debug",), env={"A": "1"}),
            "worker": launched("worker"),
            "mail": replace(launched("mail"), command=("catch",)),
        },
        meta={PROCFILE_META_KEY: "web: serve\nworker: work"},
    )
    own = {"web": ProcessType(resources=limits), "old": ProcessType(), "report": ProcessType(command=("report",))}
    current = replace(NO_RELEASE, processes={type: replace(item, volumes=volumes) for type, item in own.items()})
    processes = promoted_release("staging", source, App(id="id", name="shop"), current).processes
    assert processes == {
        "web": replace(launched("web"), resources=limits, volumes=volumes, ports=(Port(service="shop-web"),)),
        "worker": replace(launched("worker"), volumes=volumes),
        "report": replace(launched("report"), command=("report",), volumes=volumes),
    }


def test_hidden_values_are_not_compared() -> None:
    differences = variable_differences(dict.fromkeys("ABCD", "1"), {"B": "1", "C": "2", "D": HIDDEN_VALUE, "E": "1"})
    assert differences == {"only_source": ["A"], "only_target": ["E"], "different": ["C"], "hidden": ["D"]}


@pytest.mark.slow
async def test_lost_leader_never_repeats_the_release_command(
    discovery: MemoryDiscovery, host: FakeHost, raw_store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def end_migrations() -> None:
        while True:
            await asyncio.sleep(2)
            for job in host.running_jobs(""):
                host.end(job.spec.id, status="done", exit_status=0)

    async with running_controller(discovery) as controller, client_of(controller) as client:
        await client.create_app(NewApp(name="staging"))
        release = await build(client, "aaa", release=MIGRATION)
    ending = asyncio.ensure_future(end_migrations())
    for write_count in itertools.count(1):
        name = f"app{write_count}"
        await CONTROLLER_LEADER.delete(raw_store)
        async with running_controller(discovery) as controller, client_of(controller) as client:
            await client.create_app(NewApp(name=name))
            is_cut_off = cut_off_after(controller, write_count, monkeypatch)
            change = await promote(client, release, name)
            try:
                await asyncio.wait_for(is_cut_off.wait(), 60)
            except TimeoutError:
                break
        await CONTROLLER_LEADER.delete(raw_store)
        async with running_controller(discovery) as controller, client_of(controller) as client:
            error = (await outcome_of(client, change)).error
            assert error is None or "its job was not found" in error.message, name
            migrations = [spec for spec in host.starts if spec.labels["app_name"] == name and not spec.labels["type"]]
            assert len(migrations) == len(await client.deployments(name)) == (0 if error else 1), name
            await client.delete_app(name, purges=True)
    ending.cancel()
    assert write_count > 5
