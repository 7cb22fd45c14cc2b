"""Restarts replace exactly the selected jobs, and never stop a job before its replacement is up."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from controller.model.apps import AppChange
from controller.model.deployments import NewDeployment, RestartPlan
from controller.model.errors import AppJobNotFound, DeploymentInProgress, NothingToRestart
from controller.model.formations import Formation, Scale
from controller.model.jobs import AppJob, NewJob
from controller.model.releases import ProcessType
from controller.state.rollout import plan_restart
from discovery.wire.errors import Invalid
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, new_release, running_app, running_controller
from tests.controller.fake_host import FakeHost
from tests.controller.loops.rollouts.support import SERVER, deployed_app, min_jobs_up, up_ids, wait_finished
from tests.controller.state.support import RELEASE
from tests.support.memory_store import MemoryDiscovery
from tests.support.waiting import async_wait_until


async def test_only_the_target_is_replaced(client: FullControllerClient, host: FakeHost) -> None:
    agent = ProcessType(args=("serve",), is_global=True)
    app = await deployed_app(client, web=(SERVER, 2), worker=(SERVER, 1), agent=(agent, 1))
    for target in (host.running_jobs()[0].spec.id, "worker", ""):
        before, history_index = up_ids(host), len(host.history)
        deployment, _ = await wait_finished(client, await client.restart(app.id, target))
        assert deployment.status == "complete", deployment.error
        assert before - up_ids(host) == {id for id in before if target in id}
        assert min_jobs_up(host, history_index, list(before)) == len(up_ids(host)) == 4
    assert (await client.app(app.id)).release_id == app.release_id


async def test_singleton_ends_before_its_replacement_starts(client: FullControllerClient, host: FakeHost) -> None:
    app = await deployed_app(client, web=(ProcessType(args=("serve",), is_singleton=True), 1))
    history_index, host.stop_delay_s = len(host.history), 0.3
    await wait_finished(client, await client.restart(app.id))
    assert [kind for _, _, kind in host.history[history_index:]] == ["stopping", "ended", "created", "started", "up"]


async def test_old_jobs_keep_running_if_a_replacement_crashes(client: FullControllerClient, host: FakeHost) -> None:
    app = await deployed_app(client, web=(ProcessType(args=("up-after", "1")), 1))
    before = up_ids(host)
    deployment = await client.restart(app.id)
    await async_wait_until("the replacement runs", lambda: len(host.running_jobs()) == 2)
    host.end(host.starts[-1].id, exit_status=7)
    deployment, _ = await wait_finished(client, deployment)
    assert "ended with status 7" in deployment.error
    await async_wait_until("only the old job runs", lambda: {job.spec.id for job in host.running_jobs()} == before)


async def test_next_leader_finishes_a_restart(discovery: MemoryDiscovery, host: FakeHost) -> None:
    async with (
        running_controller(discovery) as first,
        FullControllerClient(f"http://127.0.0.1:{first.port}", KEY) as client,
    ):
        app = await deployed_app(client, web=(ProcessType(args=("up-after", "0.3")), 3))
        before, history_index = up_ids(host), len(host.history)
        deployment = await client.restart(app.id)
        with pytest.raises(DeploymentInProgress):
            await client.restart(app.id)
        await async_wait_until("the first job is replaced", lambda: host.stops)
    async with (
        running_controller(discovery, "second") as second,
        FullControllerClient(f"http://127.0.0.1:{second.port}", KEY) as client,
    ):
        assert (await wait_finished(client, deployment))[0].status == "complete"
    assert not before & up_ids(host)
    assert min_jobs_up(host, history_index, list(before)) == 3


async def test_invalid_targets_are_refused(client: FullControllerClient, host: FakeHost) -> None:
    app = await running_app(client, host, 1)
    one_off = await client.run_job(app.id, NewJob(args=("serve",), is_detached=True))
    await client.scale(app.id, Scale(processes={"web": 0}))
    for target, error in (("wbe", AppJobNotFound), (one_off.id, Invalid), ("web", NothingToRestart)):
        with pytest.raises(error):
            await client.restart(app.id, target)


def test_plan_counts_each_job_of_a_global_type_in_the_current_release() -> None:
    release = replace(RELEASE, processes={"agent": ProcessType(is_global=True)})
    formation = Formation(app_id="a", release_id="r1", processes={"agent": 1})
    jobs = [
        AppJob(id=id, app_id="a", release_id=release_id, type="agent", host_id=id, state="up")
        for id, release_id in (("a", "r1"), ("b", "r1"), ("c", "r0"))
    ]
    assert plan_restart(release, formation, jobs, "") == ({"agent": 2}, RestartPlan(job_ids=("a", "b")))
    assert plan_restart(release, formation, jobs, "a") == (
        {"agent": 1},
        RestartPlan(job_ids=("a",), kept_job_ids=("b",)),
    )
    assert plan_restart(release, formation, [], "")[0] == {"agent": 1}


async def test_unhealthy_job_is_replaced_first_and_all_have_ended_on_completion(
    client: FullControllerClient, host: FakeHost
) -> None:
    app = await running_app(client, host, 2)
    healthy, unhealthy = host.up_jobs()
    host.emit("down", replace(unhealthy, is_up=False))
    host.stop_delay_s = 1
    await asyncio.sleep(0.1)
    _, events = await wait_finished(client, await client.restart(app.id))
    assert [event.job_id for event in events if event.job_state == "down"] == [unhealthy.spec.id, healthy.spec.id]
    assert host.jobs[healthy.spec.id].status == "done"


async def test_restart_of_a_crash_loop_starts_a_job_at_once_and_reports_its_failure(
    client: FullControllerClient,
) -> None:
    app = await deployed_app(client, web=(ProcessType(args=("crash", "7")), 0))
    await client.change_app(app.id, AppChange(deploy_timeout_s=2))
    await client.scale(app.id, Scale(processes={"web": 1}))
    await asyncio.sleep(2)
    assert "status 7" in (await wait_finished(client, await client.restart(app.id)))[0].error


@pytest.mark.parametrize("is_restart", [True, False])
async def test_singleton_may_stop_for_longer_than_the_deployment_timeout(
    client: FullControllerClient, host: FakeHost, is_restart: bool
) -> None:
    process = ProcessType(args=("serve",), is_singleton=True, stop_grace_s=300)
    app = await deployed_app(client, web=(process, 1))
    host.stop_delay_s = 290
    release = await new_release(client, app, processes={"web": replace(process, env={"A": "b"})})
    new = NewDeployment(release_id=release.id)
    deployment = await (client.restart(app.id) if is_restart else client.create_deployment(app.id, new))
    events = [event async for event in client.deployment_events(deployment.id)]
    assert (events[-1].status, events[-1].error) == ("complete", "")
