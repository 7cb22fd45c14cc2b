"""The placement of one-off jobs, and the jobs that verify a registry login."""

from __future__ import annotations

import asyncio
import dataclasses
from contextlib import nullcontext

import pytest
from msgspec.structs import replace

from controller import tables
from controller.model.builds import BUILD_COMMAND, BUILD_MEMORY_META_KEY
from controller.model.cluster import StoredRegistry
from controller.model.errors import AppJobNotFound, AppProtected, UnknownProcessType
from controller.model.jobs import NewJob
from controller.model.releases import ProcessType
from controller.server.pulls import check_login
from controller.state.fleet.observed import HostInfo
from controller.state.jobs.service import AppJobs
from controller.state.store import ControllerStore
from discovery.wire.errors import DeadlineExceeded, Invalid, ServiceError, Unavailable
from hostd.types.limits import Resources
from hostd.types.volumes import VolumeMount
from tests.controller.fake_host import FakeHost
from tests.controller.state.fleet.support import report_jobs, tracking, web_job
from tests.controller.state.jobs.support import app_with_code
from tests.controller.state.support import APP, OTHER_APP
from tests.support.waiting import async_wait_until


async def test_job_inherits_shared_volumes_and_resources_unless_it_opts_out(
    store: ControllerStore, host: FakeHost
) -> None:
    mounts = VolumeMount(name="a", path="/a"), VolumeMount(name="b", path="/b", is_exclusive=True)
    app = await app_with_code(store, processes={"web": ProcessType(volumes=store.qualify_volumes(APP.id, mounts))})
    await store.raw.put(tables.RESOURCE_ENV.key(app.id), b'{"DB_URL": "secret"}')
    async with tracking(store, host) as (_, hosts):
        for new, paths in (
            (NewJob(args=("a",)), ["/a"]),
            (NewJob(args=(), process_type="web"), ["/a", "/b"]),
            (NewJob(args=(), artifact_ids=("a",), inherits_env=False), []),
        ):
            _, spec = await AppJobs(store, hosts).place(app, new)
            assert [mount.path for mount in spec.volumes if mount.name in host.volumes] == paths
            assert ("DB_URL" in spec.env) == new.inherits_env
        for owner, type, error in (
            (app, "", Invalid),
            (app, "x", UnknownProcessType),
            (replace(app, meta={"system": "true"}), "web", AppProtected),
        ):
            with pytest.raises(error):
                await AppJobs(store, hosts).place(owner, NewJob(args=(), process_type=type))


async def test_build_leaves_its_cache_only_for_a_better_node(store: ControllerStore, host: FakeHost) -> None:
    app = replace(await app_with_code(store), meta={BUILD_MEMORY_META_KEY: str(2**30)})
    build = NewJob(args=BUILD_COMMAND, volumes=(VolumeMount(name="build-cache", path="/cache"),))
    other_host, large = FakeHost("two", host.run_dir / "two", host.discoverd), HostInfo(memory_bytes=2**30)
    async with other_host.serve(), other_host.register(), tracking(store, host) as (_, hosts):
        jobs = AppJobs(store, hosts)
        for one, two, expected in (
            (large, large, "one"),
            (dataclasses.replace(large, is_draining=True), large, "two"),
            (large, large, "two"),
            (large, dataclasses.replace(large, is_unhealthy=True), "one"),
        ):
            hosts.fleet.set_host("one", one)
            hosts.fleet.set_host("two", two)
            assert (await jobs.place(app, build))[0] == expected
        hosts.fleet.set_host("two", large)
        for available_mib, expected in ((1200, "one"), (600, "two")):
            host.memory_available_bytes = available_mib * 2**20
            assert (await jobs.place(app, build))[0] == expected
        await jobs.check_build_memory(2**30)
        with pytest.raises(Invalid):
            await jobs.check_build_memory(2**30 + 1)


async def test_limit_beyond_the_largest_node_is_refused(store: ControllerStore, host: FakeHost) -> None:
    app = await app_with_code(store)
    async with tracking(store, host) as (_, hosts):
        hosts.fleet.set_host("one", HostInfo(memory_bytes=900 * 2**20))
        admission = AppJobs(store, hosts).admission
        for resources in (Resources(memory_bytes=900 * 2**20), Resources(pids_max=100)):
            await admission.check_limits(app, {"web": resources})
        with pytest.raises(Invalid, match="web cannot have 901 MiB of memory: the largest node that is up has 900"):
            await admission.check_limits(app, {"web": Resources(memory_bytes=901 * 2**20)})


async def test_unreported_job_can_be_stopped_by_its_own_app_only(store: ControllerStore, host: FakeHost) -> None:
    async with tracking(store, host) as (_, hosts):
        host.jobs["a"] = web_job("a")
        with pytest.raises(AppJobNotFound):
            await AppJobs(store, hosts).stop(OTHER_APP, "a")
        await AppJobs(store, hosts).stop(APP, "a")
    assert host.stops == ["a"]


async def test_jobs_of_a_down_node_are_listed_as_ended_for_their_own_app(
    store: ControllerStore, host: FakeHost
) -> None:
    other_host = FakeHost("two", host.run_dir / "two", host.discoverd)
    async with other_host.serve(), tracking(store, host) as (_, hosts):
        async with other_host.register():
            await report_jobs(
                other_host, web_job("a", created_at=1), web_job("b", status="done"), web_job("c", {"app": "x"})
            )
        await asyncio.sleep(1)
        assert await AppJobs(store, hosts).list_jobs(APP, include_ended=False) == []
        assert [job.state for job in await AppJobs(store, hosts).list_jobs(APP, include_ended=True)] == ["down", "lost"]


@pytest.mark.parametrize(
    ("exit_status", "lines", "error"),
    [
        (0, [], None),
        (1, [" ! denied", "retry"], Invalid),
        (1, ["denied" * 10**5] * 9, Invalid),
        (1, [], Unavailable),
        (None, [], DeadlineExceeded),
    ],
)
async def test_registry_login_is_valid_only_if_its_job_succeeds(
    store: ControllerStore, host: FakeHost, exit_status: int | None, lines: list[str], error: type[ServiceError] | None
) -> None:
    async def end_job() -> None:
        (job,) = await async_wait_until("the job runs", host.up_jobs)
        for line in lines:
            host.write_log(job.spec.id, line)
        if exit_status is not None:
            host.end(job.spec.id, exit_status=exit_status)

    await app_with_code(store, "gitreceive", env={"BUILD_ARTIFACT": "a"})
    registry = StoredRegistry(host="a.test", username="ann", password="secret")
    async with tracking(store, host) as (_, hosts):
        with pytest.raises(error, match="^denied" if lines else registry.host) if error else nullcontext() as refusal:
            await asyncio.gather(check_login(store, hosts, AppJobs(store, hosts), registry), end_job())
    assert not refusal or len(str(refusal.value) + refusal.value.hint) < 300_000
    (spec,) = host.starts
    assert (spec.env["PULL_LOGIN"], "secret" in spec.secrets[0].content, host.up_jobs()) == ("a.test", True, [])
