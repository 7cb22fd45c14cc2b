"""Rolling deployments: old jobs run until their replacements are up, and a failed release is rolled back."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.json import encode
from msgspec.structs import replace

from controller import tables
from controller.daemon import ControllerDaemon
from controller.loops.rollouts.deployer import Deployer
from controller.loops.rollouts.rollout import LAUNCH_TIMEOUT_S, SPARE_JOBS_MAX
from controller.loops.scheduler.loop import Scheduler
from controller.model.apps import App, AppChange, NewApp
from controller.model.deployments import Deployment, DeploymentEvent, NewDeployment
from controller.model.errors import DeploymentInProgress
from controller.model.formations import Formation, Scale
from controller.model.quotas import Quota
from controller.model.releases import Artifact, NewRelease, ProcessType, Release
from controller.state.deployments import DeploymentStore
from controller.state.rollout import begin, begin_restart, is_noop, plan
from controller.state.store import ControllerStore
from discovery.types import Put
from discovery.wire.errors import Invalid, quote_log
from hostd.types.conditions import Condition
from hostd.types.health import HealthCheck
from hostd.types.jobs import Job, JobSpec
from hostd.types.limits import MIB, Resources
from hostd.types.network import Port
from hostd.types.volumes import VolumeMount
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, new_release, running_app, running_controller
from tests.controller.fake_host import FakeHost
from tests.controller.loops.rollouts.support import min_jobs_up, wait_finished
from tests.controller.state.fleet.support import report_jobs, started, tracking, web_job
from tests.controller.state.support import APP, DEPLOYMENT, RELEASE, racing
from tests.support.memory_store import MemoryDiscovery
from tests.support.waiting import async_wait_until


async def test_deployment_completes_immediately_if_no_job_is_running(client: FullControllerClient) -> None:
    app = await client.create_app(NewApp(name="example"))
    release = await new_release(client, app)
    deployment = await client.create_deployment("example", NewDeployment(release_id=release.id))
    assert deployment.status == "complete"
    assert (await client.current_release("example")).id == release.id
    _, events = await wait_finished(client, deployment)
    assert [event.status for event in events] == ["complete"]


async def test_first_release_becomes_current_only_if_it_comes_up(client: FullControllerClient, host: FakeHost) -> None:
    app = await client.create_app(NewApp(name="example"))
    for args, status, count in ((("crash", "7"), "failed", 0), (("serve",), "complete", 1)):
        release = await new_release(client, app, *args)
        request = NewDeployment(release_id=release.id, processes={"web": 1})
        deployment, _ = await wait_finished(client, await client.create_deployment("example", request))
        assert deployment.status == status
        await async_wait_until("the expected number of jobs is up", lambda count=count: len(host.up_jobs()) == count)  # type: ignore[misc]
        assert (await client.app("example")).release_id == (release.id if count else "")
    with pytest.raises(Invalid):
        await client.create_deployment("example", NewDeployment(release_id=release.id, processes={"nosuch": 1}))


@pytest.mark.parametrize(("count", "min_up_count"), [(3, 2), (1, 1)])
async def test_old_job_stops_first_on_a_full_node_unless_it_is_the_only_server(
    client: FullControllerClient, host: FakeHost, count: int, min_up_count: int
) -> None:
    app = await running_app(client, host, count=count)
    host.anon_memory_bytes_per_job, host.memory_available_bytes = 2**28, 2**28
    old_job_ids, history_start = [job.spec.id for job in host.up_jobs()], len(host.history)
    new = NewDeployment(release_id=(await new_release(client, app, "up-after", "0.05")).id)
    deployment, events = await wait_finished(client, await client.create_deployment("example", new))
    assert deployment.status == "complete"
    assert min_jobs_up(host, history_start, old_job_ids) == min_up_count
    assert any("one more job needs about 256 MiB" in event.wait_reason for event in events) == (count > 1)


@pytest.mark.parametrize(
    ("build_status", "available_mib", "must_wait"),
    [("running", 256, True), ("starting", 256, True), ("done", 256, False), ("running", 400, False)],
)
async def test_new_job_does_not_take_the_memory_that_a_build_has_yet_to_use(
    client: FullControllerClient, host: FakeHost, build_status: str, available_mib: int, must_wait: bool
) -> None:
    app = await running_app(client, host, count=1)
    host.anon_memory_bytes_per_job, host.memory_available_bytes = 16 * MIB, available_mib * MIB
    spec = JobSpec(id="build", layers=host.starts[0].layers, args=("build",), resources=Resources(is_batch=True))
    await report_jobs(host, replace(Job(spec=spec, host_id=host.id, status="running"), status=build_status))
    new = NewDeployment(release_id=(await new_release(client, app, "up-after", "0.05")).id)
    deployment = await client.create_deployment("example", new)
    await asyncio.sleep(30)
    assert len(host.starts) == (1 if must_wait else 2)
    host.end("build", status="done", exit_status=0)
    assert (await wait_finished(client, deployment))[0].status == "complete"


@pytest.mark.parametrize(("args", "status"), [(("serve",), "complete"), (("crash", "7"), "failed")])
async def test_workers_make_room_for_the_only_web_job_and_return(
    client: FullControllerClient, host: FakeHost, args: tuple[str, ...], status: str
) -> None:
    async def deploy(web_args: tuple[str, ...]) -> tuple[Deployment, list[DeploymentEvent]]:
        processes = {"web": ProcessType(args=web_args), "worker": ProcessType(args=("serve",))}
        release = await new_release(client, app, processes=processes)
        new = NewDeployment(release_id=release.id, processes={"web": 1, "worker": 1})
        return await wait_finished(client, await client.create_deployment(app.id, new))

    app = await client.create_app(NewApp(name="example"))
    await deploy(("serve",))
    host.anon_memory_bytes_per_job, host.memory_available_bytes = 2**28, 2**28
    deployment, events = await deploy(args)
    assert deployment.status == status
    assert next((event.job_type, event.job_state) for event in events if event.job_id) == ("worker", "down")
    assert sorted(job.spec.labels["type"] for job in host.up_jobs()) == ["web", "worker"]


@pytest.mark.parametrize("has_room", [True, False])
async def test_each_new_job_is_up_before_an_old_one_stops(
    client: FullControllerClient, host: FakeHost, has_room: bool
) -> None:
    host.memory_bytes_per_job = 0 if has_room else 2**30
    app = await running_app(client, host, count=3)
    old_job_ids, history_start = [job.spec.id for job in host.up_jobs()], len(host.history)
    release = await new_release(client, app, "up-after", "0.05")
    deployment, events = await wait_finished(
        client, await client.create_deployment("example", NewDeployment(release_id=release.id))
    )
    assert deployment.status == "complete"
    await async_wait_until(
        "only the new release is up", lambda: {j.spec.labels["release"] for j in host.up_jobs()} == {release.id}
    )
    assert len(host.up_jobs()) == 3
    assert min_jobs_up(host, history_start, old_job_ids) == 3
    assert [f.release_id for f in await client.formations("example")] == [release.id]
    assert (await client.current_release("example")).id == release.id
    transitions = [(event.job_type, event.job_state) for event in events if event.job_id]
    up, down = [("web", "up")], [("web", "down")]
    assert transitions == (up * 3 + down * 3 if has_room else (up + down) * 3)
    assert (events[0].status, events[-1].status) == ("pending", "complete")


async def deploy_with_workers(
    client: FullControllerClient, web_args: tuple[str, ...], web_count: int = 3
) -> tuple[Deployment, dict[str, float]]:
    """Replace an app with two types of workers. Return the time until the last old job of each type was stopped."""
    processes = {type: ProcessType(args=("serve",)) for type in ("celery", "web", "worker")}
    app = await client.app("example")
    first = await new_release(client, app, processes=processes)
    request = NewDeployment(release_id=first.id, processes={"celery": 2, "web": web_count, "worker": 2})
    await wait_finished(client, await client.create_deployment(app.id, request))
    second = await new_release(client, app, processes=processes | {"web": ProcessType(args=web_args)})
    deployment, events = await wait_finished(
        client, await client.create_deployment(app.id, NewDeployment(release_id=second.id))
    )
    return deployment, {
        item.job_type: item.timestamp - events[0].timestamp for item in events if item.job_state == "down"
    }


def most_extra_jobs(host: FakeHost, count: int) -> int:
    running_ids, highest_count = set(), 0
    for job_id, _, kind in host.history:
        if kind == "started":
            running_ids.add(job_id)
        elif kind in ("stopping", "ended"):
            running_ids.discard(job_id)
        highest_count = max(highest_count, len(running_ids))
    return highest_count - count


@pytest.mark.parametrize(
    ("obstacle", "durations_s", "extra_count"),
    [("", [7, 4, 7], 4), ("memory", [10, 7, 13], 1), ("quota", [10, 7, 13], 1)],
)
async def test_jobs_start_together_only_if_there_is_room(
    client: FullControllerClient,
    host: FakeHost,
    store: ControllerStore,
    obstacle: str,
    durations_s: list[int],
    extra_count: int,
) -> None:
    app = await client.create_app(NewApp(name="example"))
    host.memory_bytes_per_job = 2**30 if obstacle == "memory" else 0
    if obstacle == "quota":
        await store.change_app(app.id, lambda app: replace(app, team_id="red"))
        await tables.QUOTAS.put(store.raw, "red", Quota())
    _, stopped_after_s = await deploy_with_workers(client, ("up-after", "2"))
    assert [stopped_after_s[type] for type in ("celery", "web", "worker")] == pytest.approx(durations_s, abs=0.5)
    assert most_extra_jobs(host, 7) == extra_count


async def test_large_app_has_a_limited_number_of_spare_jobs(client: FullControllerClient, host: FakeHost) -> None:
    await client.create_app(NewApp(name="example"))
    deployment, _ = await deploy_with_workers(client, ("up-after", "2"), web_count=11)
    assert (deployment.status, most_extra_jobs(host, 15)) == ("complete", SPARE_JOBS_MAX)


@pytest.mark.parametrize("web_args", [("crash", "7"), ("killed-after", "2")])
async def test_release_with_a_broken_web_process_starts_no_worker(
    client: FullControllerClient, host: FakeHost, web_args: tuple[str, ...]
) -> None:
    await client.create_app(NewApp(name="example"))
    deployment, stopped_after_s = await deploy_with_workers(client, web_args)
    assert (deployment.status, stopped_after_s) == ("failed", {})
    assert {spec.labels["type"] for spec in host.starts if spec.labels["release"] == deployment.new_release_id} == {
        "web"
    }


async def test_crashing_release_is_rolled_back_and_its_log_is_reported(
    client: FullControllerClient, host: FakeHost
) -> None:
    app = await running_app(client, host, count=2)
    old_job_ids, history_start = sorted(job.spec.id for job in host.up_jobs()), len(host.history)
    release = await new_release(client, app, "crash", "7")
    deployment, _ = await wait_finished(
        client, await client.create_deployment("example", NewDeployment(release_id=release.id))
    )
    assert deployment.status == "failed"
    assert "ended with status 7" in deployment.error
    assert deployment.log
    assert "cannot find module express" in deployment.log[-1]
    assert deployment.error == deployment.failure_reason + quote_log(deployment.log)
    assert (await client.releases("example"))[0].error == deployment.reason
    assert sorted(job.spec.id for job in host.up_jobs()) == old_job_ids
    assert min_jobs_up(host, history_start, old_job_ids) == 2
    assert (await client.current_release("example")).id == app.release_id
    assert [f.release_id for f in await client.formations("example")] == [app.release_id]
    fixed_release = await new_release(client, app)
    fixed_deployment, _ = await wait_finished(
        client, await client.create_deployment("example", NewDeployment(release_id=fixed_release.id))
    )
    assert fixed_deployment.status == "complete"


async def test_crash_shortly_after_startup_stops_no_old_job(client: FullControllerClient, host: FakeHost) -> None:
    app = await running_app(client, host, count=2)
    old_job_ids, history_start = sorted(job.spec.id for job in host.up_jobs()), len(host.history)
    release = await new_release(client, app, "killed-after", "0.1")
    deployment, events = await wait_finished(
        client, await client.create_deployment("example", NewDeployment(release_id=release.id))
    )
    assert ("web", "up") in [(event.job_type, event.job_state) for event in events]
    assert (deployment.status, "ended with status 137" in deployment.error) == ("failed", True)
    assert sorted(job.spec.id for job in host.up_jobs()) == old_job_ids
    assert min_jobs_up(host, history_start, old_job_ids) == 2


@pytest.mark.parametrize(
    ("behaviour", "delay_s", "overlap_s"), [("up-after", 1, 2), ("up-after", 20, 1), ("launch-after", 20, 3)]
)
async def test_boot_time_counts_towards_the_minimum_uptime_but_launch_time_does_not(
    client: FullControllerClient, host: FakeHost, behaviour: str, delay_s: int, overlap_s: int
) -> None:
    release = await new_release(client, await running_app(client, host, count=1), behaviour, str(delay_s))
    _, events = await wait_finished(
        client, await client.create_deployment("example", NewDeployment(release_id=release.id))
    )
    times_s = {event.job_state: event.timestamp for event in events}
    assert times_s["down"] - times_s["up"] == pytest.approx(overlap_s, abs=0.2)


async def test_rollback_restores_process_types_that_were_already_replaced(
    client: FullControllerClient, host: FakeHost
) -> None:
    app = await client.create_app(NewApp(name="example"))
    healthy_processes = {"clock": ProcessType(args=("serve",)), "web": ProcessType(args=("serve",))}
    first_release = await new_release(client, app, processes=healthy_processes)
    await client.create_deployment("example", NewDeployment(release_id=first_release.id))
    await client.scale("example", Scale(processes={"clock": 1, "web": 1}))
    await async_wait_until("both jobs are up", lambda: len(host.up_jobs()) == 2)
    second_release = await new_release(
        client, app, processes={**healthy_processes, "web": ProcessType(args=("launch-error",))}
    )
    deployment, _ = await wait_finished(
        client, await client.create_deployment("example", NewDeployment(release_id=second_release.id))
    )
    assert (deployment.status, "no layer" in deployment.error) == ("failed", True)
    await async_wait_until(
        "the old release is fully restored",
        lambda: [j.spec.labels["release"] for j in host.up_jobs()] == [first_release.id] * 2,
    )


async def test_job_that_never_comes_up_fails_the_deployment_at_the_timeout(
    client: FullControllerClient, host: FakeHost
) -> None:
    app = await running_app(client, host, count=1)
    release = await new_release(client, app, "never-up")
    deployment, _ = await wait_finished(
        client, await client.create_deployment("example", NewDeployment(release_id=release.id, timeout_s=1))
    )
    assert deployment.status == "failed"
    assert "did not answer on $PORT within 1 s" in deployment.error
    await async_wait_until("the new job has stopped", lambda: len(host.running_jobs()) == 1)


@pytest.mark.parametrize("is_stalled", [False, True])
async def test_slow_launch_has_its_own_timeout(client: FullControllerClient, host: FakeHost, is_stalled: bool) -> None:
    app = await running_app(client, host, count=1)
    launch_s = 2 * LAUNCH_TIMEOUT_S if is_stalled else 4
    release = await new_release(client, app, processes={"web": ProcessType(args=("launch-after", str(launch_s)))})
    deployment = await client.create_deployment("example", NewDeployment(release_id=release.id, timeout_s=3))
    await asyncio.sleep(min(launch_s, LAUNCH_TIMEOUT_S))
    deployment, _ = await wait_finished(client, deployment)
    assert deployment.status == ("failed" if is_stalled else "complete")
    assert ("the app never ran" in deployment.error) == is_stalled


@pytest.mark.parametrize("start_timeout_s", [30, 300])
async def test_start_timeout_of_a_type_can_exceed_the_deployment_timeout(
    client: FullControllerClient, host: FakeHost, start_timeout_s: float
) -> None:
    app = await running_app(client, host, count=1)
    port = Port(service="example-web", check=HealthCheck(start_timeout_s=start_timeout_s))
    release = await new_release(client, app, processes={"web": ProcessType(args=("up-after", "1.5"), ports=(port,))})
    deployment, _ = await wait_finished(
        client, await client.create_deployment("example", NewDeployment(release_id=release.id, timeout_s=1))
    )
    assert deployment.status == "complete", deployment.error


async def test_types_missing_from_the_new_release_are_stopped(client: FullControllerClient, host: FakeHost) -> None:
    app = await client.create_app(NewApp(name="example"))
    processes = {"clock": ProcessType(args=("serve",)), "web": ProcessType(args=("serve",))}
    first_release = await new_release(client, app, processes=processes)
    await client.create_deployment("example", NewDeployment(release_id=first_release.id))
    await client.scale("example", Scale(processes={"clock": 2, "web": 1}))
    await async_wait_until("all jobs are up", lambda: len(host.up_jobs()) == 3)
    second_release = await new_release(client, app)
    await wait_finished(client, await client.create_deployment("example", NewDeployment(release_id=second_release.id)))
    await async_wait_until("only the web job is up", lambda: [j.spec.labels["type"] for j in host.up_jobs()] == ["web"])


async def test_active_deployment_blocks_other_deployments_and_scaling(
    client: FullControllerClient, host: FakeHost
) -> None:
    app = await running_app(client, host, count=1)
    release = await new_release(client, app, "never-up")
    deployment = await client.create_deployment("example", NewDeployment(release_id=release.id, timeout_s=2))
    with pytest.raises(DeploymentInProgress):
        await client.create_deployment("example", NewDeployment(release_id=release.id))
    with pytest.raises(DeploymentInProgress):
        await client.scale("example", Scale(processes={"web": 2}))
    await wait_finished(client, deployment)
    await client.scale("example", Scale(processes={"web": 2}))


async def test_job_with_a_fixed_port_stops_before_its_replacement_starts(
    client: FullControllerClient, host: FakeHost
) -> None:
    host.stop_delay_s = 0.1
    app = await client.create_app(NewApp(name="router"))
    process = ProcessType(args=("serve",), ports=(Port(number=8080, service="router-web"),))
    first_release = await new_release(client, app, processes={"web": process})
    await client.create_deployment("router", NewDeployment(release_id=first_release.id))
    await client.scale("router", Scale(processes={"web": 1}))
    await async_wait_until("the job is up", lambda: len(host.up_jobs()) == 1)
    second_release = await new_release(client, app, processes={"web": process})
    deployment, _ = await wait_finished(
        client, await client.create_deployment("router", NewDeployment(release_id=second_release.id))
    )
    assert deployment.status == "complete"
    assert [job.spec.labels["release"] for job in host.up_jobs()] == [second_release.id]
    broken_release = await new_release(
        client, app, processes={"web": ProcessType(args=("crash", "1"), ports=process.ports)}
    )
    deployment, _ = await wait_finished(
        client, await client.create_deployment("router", NewDeployment(release_id=broken_release.id))
    )
    assert deployment.status == "failed"
    assert [job.spec.labels["release"] for job in host.up_jobs()] == [second_release.id]


async def test_deployment_continues_after_a_leader_election(
    client: FullControllerClient, host: FakeHost, discovery: MemoryDiscovery
) -> None:
    app = await client.create_app(NewApp(name="example"))
    async with running_controller(discovery, "next") as successor:
        app = await running_app(client, host, count=3, name="other")
        release = await new_release(client, app, "up-after", "0.5")
        old_job_ids, history_start = [job.spec.id for job in host.up_jobs()], len(host.history)
        deployment = await client.create_deployment(app.id, NewDeployment(release_id=release.id))
        await async_wait_until(
            "the first new job is up", lambda: any(j.spec.labels["release"] == release.id for j in host.up_jobs())
        )
        await successor.store.raw.delete("/controller/leader")  # Force an election; either controller can win.
        async with FullControllerClient(f"http://127.0.0.1:{successor.port}", KEY) as successor_client:
            finished_deployment, _ = await wait_finished(successor_client, deployment)
    assert finished_deployment.status == "complete"
    assert min_jobs_up(host, history_start, old_job_ids) >= 3


async def test_deleting_the_app_ends_its_deployment(client: FullControllerClient, host: FakeHost) -> None:
    app = await running_app(client, host, count=1)
    release = await new_release(client, app, "never-up")
    await client.create_deployment("example", NewDeployment(release_id=release.id))
    await async_wait_until("the new job is running", lambda: len(host.running_jobs()) == 2)
    await client.delete_app("example")
    await async_wait_until("all jobs have stopped", lambda: not host.running_jobs())


async def test_empty_release_and_invalid_timeout_are_rejected(client: FullControllerClient) -> None:
    await client.create_app(NewApp(name="example"))
    empty_release = await client.create_release("example", NewRelease(artifact_ids=()))
    with pytest.raises(Invalid):
        await client.create_deployment("example", NewDeployment(release_id=empty_release.id))
    with pytest.raises(Invalid):
        await client.change_app("example", AppChange(deploy_timeout_s=0))


async def test_only_the_newest_deployments_are_kept(client: FullControllerClient, controller: ControllerDaemon) -> None:
    app = await client.create_app(NewApp(name="example"))
    for _ in range(25):
        release = await new_release(client, app)
        last_deployment = await client.create_deployment("example", NewDeployment(release_id=release.id))
    deployments = await client.deployments("example")
    assert (len(deployments), deployments[0].id) == (21, last_deployment.id)


process_counts = st.dictionaries(st.sampled_from(["web", "clock", "x-web"]), st.integers(0, 4))


@given(
    process_counts, process_counts, st.sets(st.sampled_from(["web", "clock", "x-web"])), st.booleans(), st.booleans()
)
def test_plan_keeps_the_counts_of_all_remaining_types(
    old_counts: dict[str, int],
    new_counts: dict[str, int],
    types: set[str],
    is_same_release: bool,
    is_first_deployment: bool,
) -> None:
    app = App(id="a", name="example", release_id="r2" if is_same_release else "r1")
    release = Release(
        id="r2", app_id="a", number=2, artifact_ids=("x",), processes={type: ProcessType() for type in types}
    )
    formations = [
        Formation(app_id="a", release_id="r1", processes=old_counts),
        Formation(app_id="a", release_id="r2", processes=new_counts),
    ]
    request = NewDeployment(release_id="r2", processes={"web": 1} if is_first_deployment else {})
    deployment = plan(app, release, formations, request, id="d", now_s=1)
    assert deployment.timeout_s == app.deploy_timeout_s
    assert set(deployment.processes) <= types
    assert deployment.old_release_id == ("" if is_same_release else "r1")
    if not is_same_release:
        assert all(deployment.processes.get(type, 0) >= old_counts.get(type, 0) for type in types)
        assert deployment.old_processes == old_counts
    has_old_jobs = any(deployment.old_processes.values())
    assert is_noop(deployment, request) == (not has_old_jobs and not is_first_deployment)
    if is_first_deployment and "web" in types and not has_old_jobs and not new_counts:
        assert deployment.processes == {"web": 1}


async def test_rollback_during_a_deployment_creates_no_release(client: FullControllerClient, host: FakeHost) -> None:
    app = await running_app(client, host, count=1)
    second_release = await new_release(client, app)
    await wait_finished(client, await client.create_deployment("example", NewDeployment(release_id=second_release.id)))
    pending_release = await new_release(client, app, "never-up")
    await client.create_deployment("example", NewDeployment(release_id=pending_release.id))
    with pytest.raises(DeploymentInProgress):
        await client.create_deployment("example", NewDeployment(release_id=app.release_id))
    assert len(await client.releases("example")) == 3


async def test_crash_beside_an_old_job_with_the_same_volume_suggests_a_singleton(client: FullControllerClient) -> None:
    app = await client.create_app(NewApp(name="example"))
    artifact_ids, errors = (await new_release(client, app)).artifact_ids, []
    for args in (("crash", "1"), ("serve",), ("crash", "1")):
        web = ProcessType(args=args, volumes=(VolumeMount(name="data", path="/data"),))
        release = await client.create_release(app.id, NewRelease(artifact_ids=artifact_ids, processes={"web": web}))
        deployment = await client.create_deployment(app.id, NewDeployment(release_id=release.id, processes={"web": 1}))
        deployment, _ = await wait_finished(client, deployment)
        errors.append(deployment.error)
    assert ["flynn scale web=singleton" in error for error in errors] == [False, False, True]
    assert [remedy.command for remedy in deployment.remedies or ()] == ["flynn -a example scale web=singleton"]


NEW_LABELS = {"release": "r2"}


@asynccontextmanager
async def rolling_out(
    store: ControllerStore, host: FakeHost, old_count: int = 0, slug: str = "old", **fields: Any
) -> AsyncIterator[None]:
    """Deploy one web job of `r2`. No scheduler runs, so the test reports the jobs. The block ends with the result."""
    app = await store.create_app(replace(APP, release_id="r1"))
    for id, artifact_id in (("r1", "old"), ("r2", slug)):
        await store.create_artifact(Artifact(id=artifact_id, kind="slug", layers=()))
        await store.create_release(
            replace(RELEASE, id=id, artifact_ids=(artifact_id,), processes={"web": ProcessType(**fields)})
        )
    old = await store.set_formation(app.id, "r1", lambda _: {"web": old_count})
    deployments = DeploymentStore(store)
    await deployments.begin(
        app, replace(DEPLOYMENT, processes={"web": 1}, old_processes=old.processes, timeout_s=5), []
    )
    async with tracking(store, host) as state:
        deployer = Deployer(store, *state, Scheduler(store, *state))
        async with started(deployer.start), asyncio.timeout(300):
            yield
            async for _ in deployments.watch_events(DEPLOYMENT.id):
                pass


async def rollout_result(store: ControllerStore) -> str:
    deployment = await DeploymentStore(store).get(DEPLOYMENT.id)
    return deployment.error or deployment.status


@pytest.mark.parametrize(
    ("ends", "is_global", "result"),
    [
        ([{"status": "failed"}], False, "complete"),
        ([{"status": "crashed", "end_reason": "lost"}], False, "complete"),
        ([{"status": "done", "is_stop_requested": True}] * 2, False, "complete"),
        ([{"status": "failed"}] * 2, False, "ended with an unknown status"),
        (
            [{"status": "done", "exit_status": 0, "started_at": 1, "ended_at": 3}],
            False,
            "status 0 after 2.0 s; it wrote no output",
        ),
        ([{"status": "crashed", "exit_status": 137, "end_reason": "start-timeout"}], False, "failed its health check"),
        ([], True, "a new web job did not answer"),
    ],
)
async def test_cluster_rollout_tolerates_only_one_fault_of_a_node(
    store: ControllerStore, host: FakeHost, ends: list[dict[str, Any]], is_global: bool, result: str
) -> None:
    await report_jobs(host, web_job("earlier-attempt", NEW_LABELS, status="crashed"))
    other_host = FakeHost("two", host.run_dir / "two", host.discoverd)
    async with other_host.serve(), other_host.register(), rolling_out(store, host, is_global=is_global):
        await report_jobs(host, web_job("new", NEW_LABELS, is_up=True))
        await report_jobs(host, *(web_job(f"j{index}", NEW_LABELS, **fields) for index, fields in enumerate(ends)))
    assert result in await rollout_result(store)


@pytest.mark.parametrize(
    ("slug", "crash_count", "is_stop_requested", "is_checked"),
    [("old", 2, False, False), ("new", 2, False, True), ("old", 1, False, True), ("old", 2, True, True)],
)
async def test_only_a_config_change_in_a_crash_loop_skips_the_health_check(
    store: ControllerStore, host: FakeHost, slug: str, crash_count: int, is_stop_requested: bool, is_checked: bool
) -> None:
    await report_jobs(host, web_job("clean", status="done", exit_status=0))
    for index in range(crash_count):
        await report_jobs(
            host, web_job(f"j{index}", status="crashed", exit_status=1, is_stop_requested=is_stop_requested)
        )
    async with rolling_out(store, host, 1, slug):
        pass
    assert [(item.release_id, item.processes) for item in await store.formations(APP.id)] == [
        ("r1" if is_checked else "r2", {"web": 1})
    ]


async def test_app_that_recovered_from_crashes_keeps_its_job_until_the_new_one_is_up(
    store: ControllerStore, host: FakeHost
) -> None:
    await report_jobs(
        host, web_job("stable", is_up=True), *(web_job(id, status="crashed", exit_status=1) for id in "ab")
    )
    async with rolling_out(store, host, 1):
        assert (await store.formation(APP.id, "r1")).processes == {"web": 1}


@pytest.mark.parametrize(("is_singleton", "result"), [(True, "did not stop within 25 s"), (False, "complete")])
async def test_only_a_singleton_waits_for_the_end_of_a_stopping_job(
    store: ControllerStore, host: FakeHost, is_singleton: bool, result: str
) -> None:
    await report_jobs(host, web_job("old", status="stopping"), web_job("new", NEW_LABELS, is_up=True))
    async with rolling_out(store, host, 1, is_singleton=is_singleton):
        pass
    assert result in await rollout_result(store)


async def test_rollback_of_a_singleton_ends_the_new_job_first(store: ControllerStore, host: FakeHost) -> None:
    async with rolling_out(store, host, 1, is_singleton=True):
        await report_jobs(host, web_job("new", NEW_LABELS))
        await asyncio.sleep(10)
        assert [item.processes for item in await store.formations(APP.id)] == [{}, {}]
        host.end("new")
        await asyncio.sleep(1)
        assert [item.processes for item in await store.formations(APP.id)] == [{"web": 1}, {}]
        assert await rollout_result(store) == "pending"


async def test_reason_for_waiting_is_reported_once_and_in_the_error(client: FullControllerClient) -> None:
    app = await client.create_app(NewApp(name="example"))
    release = await new_release(client, app, processes={"web": ProcessType(args=("serve",), tags={"ssd": "1"})})
    new = NewDeployment(release_id=release.id, processes={"web": 1}, timeout_s=2)
    deployment, events = await wait_finished(client, await client.create_deployment(app.id, new))
    (reason,) = [event.wait_reason for event in events if event.wait_reason]
    assert deployment.error == f"no web job could start within 2 s: {reason}"


def test_plan_keeps_running_counts_and_caps_a_new_singleton() -> None:
    release = replace(RELEASE, id="r2", processes={"web": ProcessType(), "clock": ProcessType(is_singleton=True)})
    old = Formation(app_id=APP.id, release_id="r1", processes={"web": 2, "clock": 3})
    new = NewDeployment(release_id="r2", processes={"web": 5})
    assert plan(replace(APP, release_id="r1"), release, [old], new, id="d", now_s=0).processes == {"web": 2, "clock": 1}


@pytest.mark.parametrize("is_restart", [False, True])
async def test_concurrent_scaling_causes_a_new_plan(
    store: ControllerStore, discovery: MemoryDiscovery, host: FakeHost, is_restart: bool
) -> None:
    app = await store.create_app(replace(APP, release_id="r1"))
    release = await store.create_release(replace(RELEASE, processes={"web": ProcessType()}))
    scaled = replace(await store.set_formation(APP.id, "r1", lambda _: {"web": 1}), processes={"web": 3})
    async with (
        racing(discovery, Put(tables.FORMATIONS.key(f"{APP.id}/r1"), encode(scaled))) as slow,
        tracking(store, host) as (_, hosts),
    ):
        if is_restart:
            await begin_restart(slow, hosts, app)
        else:
            await begin(slow, app, replace(release, id="r2"), NewDeployment(release_id="r2"))
    assert [item.processes for item in await DeploymentStore(store).list_deployments(APP.id)] == [{"web": 3}]


async def test_crash_on_an_unhealthy_node_is_retried_and_a_command_check_is_named(
    store: ControllerStore, host: FakeHost
) -> None:
    job, other_host = web_job("new", NEW_LABELS), FakeHost("two", host.run_dir / "two", host.discoverd)
    await host.report_conditions(Condition("disk", "full", blocks_placement=True))
    async with other_host.serve(), other_host.register(), rolling_out(store, host):
        spec = replace(job.spec, ports=(Port(check=HealthCheck(kind="command")),))
        await report_jobs(host, web_job("first", NEW_LABELS, status="crashed"), replace(job, spec=spec))
    assert await rollout_result(store) == "web job new did not pass its health check within 5 s; it wrote no output"
