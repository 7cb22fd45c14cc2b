"""The return to the previous release after the switch, and the lock around a migration, with a real controller."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from buildpack.receive.pipeline.release import Releaser
from buildpack.receive.pipeline.types import BuildSettings
from controller.loops.scheduler.gc import RELEASE_SWEEP_INTERVAL_S, SLUG_MIN_AGE_S
from controller.loops.scheduler.volume_manager import VolumeManager
from controller.model.apps import App, NewApp
from controller.model.builds import BuildOutcome
from controller.model.changes import AppHold, Change
from controller.model.config_patch import ConfigPatch, EnvEdit, LimitsEdit, VolumeEdit
from controller.model.deployments import NewRestart
from controller.model.endpoints.changes import CANCEL_CHANGE, LIST_CHANGES, PATCH_CONFIG
from controller.model.endpoints.deployments import LIST_DEPLOYMENTS, RESTART_JOBS
from controller.model.errors import LOCK_HOLDER_DETAIL, AppNotServing, DeploymentFailed, DeploymentInProgress
from controller.model.formations import Scale
from controller.model.routes import AppProbe, NewRoute, RouteUrl
from controller.state.app_lock import describe_change, hold_app_lock
from controller.state.store import ControllerStore
from discovery.wire.errors import ServiceError
from hostd.errors import InvalidSpec
from hostd.tables import CONTROLLER_LEADER, VOLUMES
from hostd.types.jobs import JobSpec
from hostd.types.limits import MIB
from hostd.types.volumes import VolumeMove, VolumeRecord
from router.tables import POLICIES, SLEEP_STATES
from router.types import ASLEEP, AppPolicy
from tests.buildpack.receive.pipeline.conftest import ProgressLines, built_image, new_source, next_job
from tests.controller.client import FullControllerClient
from tests.controller.conftest import PUSH_KEY
from tests.controller.fake_host import FakeHost
from tests.controller.probes import ScriptedProbes
from tests.controller.server.changes.helpers import outcome_of
from tests.support.waiting import async_wait_until

FAILURE = AppProbe(url=RouteUrl(route_id="1", url="https://shop.test"), path="/", status=500)


class PipelineApp:
    """An app that git-receive deploys."""

    def __init__(self, client: FullControllerClient, releaser: Releaser, app: App) -> None:
        self.client, self.releaser, self.app, self.output = client, releaser, app, ProgressLines()

    async def push(self, **processes: str) -> BuildOutcome:
        image = await built_image(self.client, {"web": ""} | processes)
        return await self.releaser.deploy(new_source(self.app), image, self.output)

    async def patch(self, **edits: Any) -> Change:
        return await self.client.send(PATCH_CONFIG(self.app.id, body=ConfigPatch(**edits)))


@pytest.fixture
async def shop(client: FullControllerClient, host: FakeHost, probes: ScriptedProbes) -> AsyncIterator[PipelineApp]:
    async with FullControllerClient(client.address, PUSH_KEY) as push_client:
        releaser = Releaser(push_client, BuildSettings(build_artifact="", stack_artifact=""))
        shop = PipelineApp(client, releaser, await client.create_app(NewApp(name="shop")))
        await shop.push(worker="work")
        await client.scale("shop", Scale(processes={"worker": 2}))
        await async_wait_until("all jobs are up", lambda: len(host.up_jobs()) == 3)
        yield shop


async def finish_migration(host: FakeHost) -> None:
    host.end((await next_job(host)).id, status="done", exit_status=0)


@pytest.mark.parametrize("loses_leader", [False, True])
async def test_code_that_fails_after_the_switch_is_replaced_by_the_previous_code(
    shop: PipelineApp, host: FakeHost, store: ControllerStore, probes: ScriptedProbes, loses_leader: bool
) -> None:
    async def depose_during_return() -> None:
        await async_wait_until("the return begins", lambda: any("Returning" in line for line in shop.output), 120)
        await asyncio.sleep(1)
        await store.raw.delete(CONTROLLER_LEADER.key())

    good = await shop.client.current_release("shop")
    probes.by_release = lambda release: None if release.artifact_ids == good.artifact_ids else FAILURE
    faults = [depose_during_return()] if loses_leader else []
    with pytest.raises(DeploymentFailed, match="v2 is not serving: GET / answered 500") as failure:
        await asyncio.gather(shop.push(release="migrate"), finish_migration(host), *faults)
    assert any("Resuming after an interruption" in line for line in shop.output) == loses_leader
    state, migration = failure.value.hint.splitlines()
    assert state == "the code and settings of v1 are current again, and serve"
    assert migration == "The release command of v2 has run, and its changes to the data were not undone."
    current, failed, _ = await store.history(shop.app.id)
    assert (current.artifact_ids, current.reason, failed.outcome) == (good.artifact_ids, "rollback to v1", "failed")
    assert [item.status for item in await shop.client.send(LIST_DEPLOYMENTS("shop"))][:2] == ["complete", "failed"]
    assert sorted(job.spec.labels["type"] for job in host.up_jobs()) == ["web", "worker", "worker"]
    assert {job.spec.labels["release"] for job in host.up_jobs()} == {current.id}
    assert sum(not spec.labels["type"] for spec in host.starts) == 1


@pytest.mark.parametrize(
    "edit", [{"env": EnvEdit(values={"A": "1"})}, {"limits": LimitsEdit(process_type="web", memory_bytes=99 * MIB)}]
)
async def test_setting_that_breaks_the_app_is_undone_and_fails_its_command(
    shop: PipelineApp, probes: ScriptedProbes, edit: dict[str, Any]
) -> None:
    good = await shop.client.current_release("shop")
    probes.by_release = lambda new: None if (new.env, new.processes) == (good.env, good.processes) else FAILURE
    error = (await outcome_of(shop.client, await shop.patch(**edit))).error
    assert error
    assert error.code == "deployment_rolled_back"
    current = await shop.client.current_release("shop")
    assert (current.number, current.env, current.processes) == (3, good.env, good.processes)


async def test_app_that_is_already_down_keeps_each_attempt_at_a_fix(shop: PipelineApp, probes: ScriptedProbes) -> None:
    probes.answers = [FAILURE]
    with pytest.raises(AppNotServing):
        await shop.push()
    assert not (await outcome_of(shop.client, await shop.patch(env=EnvEdit(values={"A": "1"})))).error
    current = await shop.client.current_release("shop")
    assert (current.number, current.env) == (3, {"A": "1"})


async def test_return_that_does_not_help_is_reported(shop: PipelineApp, host: FakeHost, probes: ScriptedProbes) -> None:
    async def migrate_incompatibly() -> None:
        await finish_migration(host)
        probes.answers = [FAILURE]

    with pytest.raises(DeploymentFailed) as failure:
        await asyncio.gather(shop.push(release="migrate"), migrate_incompatibly())
    assert "are current again, but now fail too: GET / answered 500" in failure.value.hint


async def test_migration_outlives_its_client_but_a_waiting_deploy_does_not(shop: PipelineApp, host: FakeHost) -> None:
    first = asyncio.ensure_future(shop.push(release="migrate"))
    migration = await next_job(host)
    second = asyncio.ensure_future(shop.push(release="migrate"))
    await async_wait_until("the second waits", lambda: any("Waiting for change" in line for line in shop.output))
    for push in (second, first):
        push.cancel()
        await asyncio.wait([push])
    await asyncio.sleep(60)
    assert migration.id not in host.stops
    await finish_migration(host)
    await asyncio.sleep(60)
    assert [change.state for change in await shop.client.send(LIST_CHANGES())][:2] == ["cancelled", "succeeded"]
    assert (await shop.client.current_release("shop")).number == 2


async def test_migration_of_a_cancelled_change_keeps_the_app_locked(shop: PipelineApp, host: FakeHost) -> None:
    push = asyncio.ensure_future(shop.push(release="migrate"))
    migration = await next_job(host)
    await shop.client.send(CANCEL_CHANGE((await shop.client.send(LIST_CHANGES()))[0].id))
    await asyncio.wait([push])
    assert isinstance(error := push.exception(), ServiceError)
    assert "The release command of v2 has started" in error.hint
    with pytest.raises(DeploymentInProgress) as refusal:
        await shop.client.send(RESTART_JOBS("shop", body=NewRestart()))
    assert migration.id in refusal.value.detail[LOCK_HOLDER_DETAIL]
    change = await shop.patch(env=EnvEdit(values={"A": "1"}))
    await asyncio.sleep(60)
    assert not (await shop.client.current_release("shop")).env
    await finish_migration(host)
    assert not (await outcome_of(shop.client, change)).error


async def test_build_is_kept_while_its_change_waits(shop: PipelineApp, store: ControllerStore) -> None:
    async with hold_app_lock(store.raw, AppHold(app_ids=(shop.app.id,), description="a restore"), timeout_s=0):
        push = asyncio.ensure_future(shop.push())
        await asyncio.sleep(SLUG_MIN_AGE_S + 2 * RELEASE_SWEEP_INTERVAL_S + 10)
        assert shop.output[-1].strip() == "Waiting for a restore"
    assert (await push).is_running


async def test_migration_waits_for_the_move_of_a_volume(
    shop: PipelineApp, host: FakeHost, store: ControllerStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(VolumeManager, "_supervise_moves", lambda *_: None)  # The move stays in progress.
    name, move = f"{shop.app.id}.data", VolumeMove(host_id="down", id="2")
    await VOLUMES.put(
        store.raw,
        name,
        VolumeRecord(app_id=shop.app.id, app_name="shop", name="data", id="1", host_id="down", move=move),
    )
    push = asyncio.ensure_future(shop.push(release="migrate"))
    await asyncio.sleep(5)
    assert shop.output[-1].strip().startswith("Waiting for the move of volume data")
    assert not host.running_jobs("")
    await VOLUMES.delete(store.raw, name)
    await asyncio.gather(push, finish_migration(host))


async def test_return_keeps_a_scale_that_was_set_after_the_switch(
    shop: PipelineApp, store: ControllerStore, probes: ScriptedProbes
) -> None:
    async def stop_workers() -> None:
        await async_wait_until("it fails", lambda: any("Still waiting for shop " in line for line in shop.output), 120)
        await shop.client.scale("shop", Scale(processes={"worker": 0}))

    good = await shop.client.current_release("shop")
    probes.by_release = lambda release: None if release.artifact_ids == good.artifact_ids else FAILURE
    with pytest.raises(DeploymentFailed):
        await asyncio.gather(shop.push(worker="work"), stop_workers())
    formation = await store.formation(shop.app.id, (await shop.client.current_release("shop")).id)
    assert {type for type, count in formation.processes.items() if count} == {"web"}


async def test_sleeping_app_runs_before_its_new_release_starts(
    shop: PipelineApp, host: FakeHost, store: ControllerStore
) -> None:
    await shop.client.add_route("shop", NewRoute(domain="shop.test"))
    await POLICIES.put(store.raw, shop.app.id, AppPolicy(sleep_after_s=600))
    await asyncio.sleep(1)
    await SLEEP_STATES.put(store.raw, shop.app.id, ASLEEP)
    await async_wait_until("only the workers run", lambda: not host.running_jobs("web"))
    old_id, start_count = (await shop.client.current_release("shop")).id, len(host.starts)
    await shop.push(worker="work")
    assert [spec.labels["release"] == old_id for spec in host.starts[start_count:]][:2] == [True, False]


async def test_summary_of_a_change_is_shown_only_to_those_who_wait_for_its_app(shop: PipelineApp) -> None:
    change = await shop.patch(env=EnvEdit(values={"MARKER": "1"}))
    assert "MARKER" in describe_change(change, [shop.app.id])
    assert "MARKER" not in describe_change(change, [shop.app.id, "other"])


async def test_scaling_is_told_to_wait_for_a_deployment(shop: PipelineApp) -> None:
    await shop.client.send(RESTART_JOBS("shop", body=NewRestart()))
    with pytest.raises(DeploymentInProgress) as refusal:
        await shop.client.scale("shop", Scale(processes={"web": 2}))
    assert refusal.value.detail[LOCK_HOLDER_DETAIL] == "the deployment in progress"


@pytest.mark.parametrize("was_mounted", [False, True])
async def test_failed_deploy_removes_its_new_volume_only_if_no_job_has_mounted_it(
    shop: PipelineApp, host: FakeHost, store: ControllerStore, monkeypatch: pytest.MonkeyPatch, was_mounted: bool
) -> None:
    def refuse(spec: JobSpec) -> tuple[int, ...]:
        if was_mounted:
            launch(spec)
        raise InvalidSpec("the image has a file there", hint="mount it at a directory")

    await outcome_of(shop.client, await shop.patch(volume=VolumeEdit(name="data", path="/data")))
    launch = host._launch
    monkeypatch.setattr(host, "_launch", refuse)
    outcome = await outcome_of(shop.client, await shop.patch(volume=VolumeEdit(name="conf", path="/www/index.html")))
    assert ("mount it at a directory" in str(outcome.error), "singleton" in str(outcome.error)) == (True, False)
    names = sorted(volume.name for volume in (await store.volumes(shop.app.id)).values())
    assert names == (["conf", "data"] if was_mounted else ["data"])
    assert len(host.volumes) == len(names)
