"""The endpoints of hostd's API that need no jobs, with a real volume store and a stand-in node."""

from __future__ import annotations

import asyncio
import tracemalloc
from contextlib import aclosing
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from msgspec.structs import replace

from discovery import clock
from discovery.wire.errors import Invalid, NotFound, Unavailable
from discovery.wire.http.client import HttpClient
from discovery.wire.http.server import listen_unix
from hostd.api import HostApi, MergedLog
from hostd.client import HostClient
from hostd.daemon import HostDaemon
from hostd.errors import JobNotFound, StaleLeader, VolumeInUse
from hostd.fencing import Fence
from hostd.host.volumes import VolumeService
from hostd.node import tls_listener
from hostd.node.updates import UpdateRequest, UpdateStatus
from hostd.runtime.storage.manager import StorageStep
from hostd.types.disk_usage import DiskUsageEntry, RemovedObject
from hostd.types.limits import MIB
from hostd.types.logs import LOG_BUFFER_MIN_BYTES, LogPeriod
from hostd.types.stats import Stats
from hostd.types.volumes import VOLUME_MIN_BYTES, VolumeMount, VolumeSnapshot, VolumeSource
from tests.hostd.daemon_support import open_host, open_jobs, open_supervisor, write_cgroup
from tests.hostd.stand_in import NEW, OLD, StandInNode, make_job
from tests.support.virtual_time import real_time, step_wall_clock


class ServedApi:
    """The real API of one node, at the socket through which other nodes reach it."""

    http: HttpClient
    client: HostClient

    def __init__(self, directory: Path) -> None:
        self.storage = StorageStep(directory)
        self.storage.disks.unavailable_reason = "no loop devices"
        self.volumes = self.storage.volumes
        self.volumes.open()

    @classmethod
    async def start(cls, node: StandInNode, node_id: str = "a") -> ServedApi:
        api, config = cls(node.directory / node_id), node.config
        volumes = VolumeService(api.storage)
        host = SimpleNamespace(config=config, images=None, volumes=volumes, cluster=SimpleNamespace(nodes={"a", "b"}))
        ended_job = make_job("old", "done", labels={"app_name": "shop"}, volumes=(VolumeMount(name="data", path="/d"),))
        jobs = SimpleNamespace(list=lambda _: [ended_job])
        fence = await node.enter_closing(Fence(node_id, f"unix://{config.discovery_socket}"))
        socket = config.api_socket.parent / f"nodes/{node_id}.sock"
        host_api = HostApi(cast(Any, jobs), cast(Any, None), cast(Any, host), fence)
        await node.enter(listen_unix(host_api.application(), socket))
        api.http = await node.enter(HttpClient(f"unix://{socket}"))
        api.client = await node.enter(HostClient(f"unix://{socket}"))
        return api


async def test_store_check_fails_without_a_quorum(stand_in: StandInNode) -> None:
    api = await ServedApi.start(stand_in)
    await api.http.request("GET", "/update/store")
    stand_in.set_quorum(False)
    with pytest.raises(Unavailable):
        await api.http.request("GET", "/update/store")


async def test_update_is_started_and_reported(stand_in: StandInNode) -> None:
    api = await ServedApi.start(stand_in)
    stand_in.install(running=NEW, boot=OLD)
    stand_in.end_updates_with("failed")
    await api.http.request("POST", "/update", body=UpdateRequest(id="first", version_id=NEW))
    status = await api.http.request("GET", "/update", into=UpdateStatus)
    assert (status.running_version, status.boot_version, status.last_attempt.id) == (NEW, OLD, "first")
    with pytest.raises(NotFound, match="is not installed"):
        await api.http.request("GET", "/programs/" + "2" * 12)


async def test_generated_ca_is_trusted_only_after_the_trust_step(stand_in: StandInNode) -> None:
    api, ca_file = await ServedApi.start(stand_in), stand_in.config.tls_dir / "ca.pem"
    stand_in.run_ca_in_process()
    await tls_listener.ensure_certificate(stand_in.config)
    new_ca = await api.client.generate_ca()
    with pytest.raises(NotFound):
        await api.client.change_ca("nosuch", new_ca)
    assert new_ca.certificate not in ca_file.read_text()
    await api.client.change_ca("trust", new_ca)
    assert new_ca.certificate in ca_file.read_text()


@pytest.mark.needs_root  # A placeholder has mode 000.
async def test_volume_is_reserved_renamed_and_removed(stand_in: StandInNode) -> None:
    api = await ServedApi.start(stand_in)
    await api.client.reserve_volume("new")
    assert (await api.client.get_volume("new")).is_placeholder
    await api.client.rename_volume("new", "data")
    assert [(volume.name, volume.app) for volume in await api.client.volumes()] == [("data", "shop")]
    for query, error in (("", Invalid), ("?size_bytes=1", Invalid), (f"?size_bytes={VOLUME_MIN_BYTES}", Unavailable)):
        with pytest.raises(error):
            await api.http.request("POST", f"/volumes/data/resize{query}")
    with pytest.raises(StaleLeader):
        await api.http.request("DELETE", "/volumes/data?fencing_token=1")
    await api.client.remove_volume("data")
    assert await api.client.volumes() == []


async def test_snapshot_is_listed_restored_and_removed(stand_in: StandInNode) -> None:
    api = await ServedApi.start(stand_in)

    async def listed(path: str) -> set[str]:
        snapshots = await api.http.request("GET", path, into=list[VolumeSnapshot])
        return {f"{snapshot.volume}@{snapshot.name}" for snapshot in snapshots}

    for name in ("data", "other"):
        (api.volumes.ensure(name) / "file").write_text("before")
        await api.http.request("PUT", f"/volumes/{name}/snapshots/first")
    assert await listed("/snapshots") == {"data@first", "other@first"}
    assert await listed("/volumes/data/snapshots") == {"data@first"}
    file = api.volumes.path_of("data") / "file"
    file.write_text("after")
    await api.http.request("POST", "/volumes/data/snapshots/first/restore")
    assert file.read_text() == "before"
    await api.http.request("DELETE", "/volumes/data/snapshots/first")
    assert await listed("/snapshots") == {"other@first"}
    api.volumes.acquire("job", [VolumeMount(name="data", path="/data")])
    with pytest.raises(VolumeInUse):
        await api.http.request("PUT", "/volumes/data/snapshots/second")


async def test_volume_is_pulled_from_a_member_or_imported(stand_in: StandInNode) -> None:
    target, source = await ServedApi.start(stand_in), await ServedApi.start(stand_in, "b")
    (source.volumes.ensure("data") / "file").write_text("content")
    with real_time():
        with pytest.raises(NotFound, match="node 'c'"):
            await target.client.pull_volume("pulled", VolumeSource(host_id="c", name="data"))
        await target.client.pull_volume("pulled", VolumeSource(host_id="b", name="data"))
        async with source.client.export_volume("data") as content:
            await target.client.import_volume("imported", content)
    for name in ("pulled", "imported"):
        assert (target.volumes.path_of(name) / "file").read_text() == "content"
        assert await target.client.volume_digest(name) == await source.client.volume_digest("data")


@pytest.mark.parametrize(("shutdown", "stops_jobs"), [("/shutdown", False), ("/shutdown?jobs", True)])
async def test_query_options_select_what_the_host_does(stand_in: StandInNode, shutdown: str, stops_jobs: bool) -> None:
    stand_in.configure(cache_dir=stand_in.directory / "cache", ended_job_retention_count=0)
    context, path = await open_host(stand_in), stand_in.directory / "real.sock"
    daemon = HostDaemon(context, await open_supervisor(stand_in))
    await stand_in.enter_closing(daemon.fence)
    stand_in.supervise(daemon.host.recorder.start)
    await stand_in.enter(listen_unix(daemon.create_app(), path))
    client = await stand_in.enter(HttpClient(f"unix://{path}"))
    await context.records.add(replace(make_job("old", "done"), ended_at=clock.now_s() - 700))
    for query, names, is_kept in (("", "", True), ("?pressure&dry_run", "old", True), ("?pressure", "old", False)):
        removed = await client.request("POST", f"/gc{query}", into=list[RemovedObject])
        assert ([item.name for item in removed], "old" in context.records) == (names.split(), is_kept)
    context.storage.volumes.ensure("data")
    assert "logs" in [row.kind for row in await client.request("GET", "/df", into=list[DiskUsageEntry])]
    assert [row.kind for row in await client.request("GET", "/df?volumes", into=list[DiskUsageEntry])] == ["data"]
    await context.records.add(make_job("web"))
    write_cgroup(stand_in, "jobs/web", {"io.pressure": "some total=1\nfull total=1"})
    for query, resources in (("", ""), ("?pressure", "io")):
        assert list((await client.request("GET", f"/stats{query}", into=Stats)).jobs[0].pressure) == resources.split()
    assert await client.request("GET", "/usage/history?app=a&step_s=10&count=3&now_ms=1", into=list[None]) == [None] * 3
    for number, error in ((0, Invalid), (1, JobNotFound), (64, JobNotFound), (65, Invalid)):
        with pytest.raises(error):
            await client.request("POST", "/jobs/absent/signal", body={"number": number})
    for label in ("app", "=shop"):
        with pytest.raises(Invalid):
            await client.request("GET", f"/jobs?label={label}")
    for target in (shutdown, "/shutdown?jobs"):  # The first request decides.
        await client.request("POST", target)
    assert await daemon.host.shutdown_requested == stops_jobs


async def test_merged_log_is_ordered_and_filtered_before_its_tail_is_taken(stand_in: StandInNode) -> None:
    jobs = await open_jobs(stand_in, await open_host(stand_in))
    logs = jobs.logs
    for job_id in "abc":
        await jobs.records.add(make_job(job_id, "done"))
    for job_id, stream, text, step_s in (
        ("c", 1, "future", 9000),
        ("a", 1, "x1", -9000),
        ("b", 2, "x2", 1),
        ("a", 1, "y3", 1),
        ("b", 1, "y4", 1),
    ):
        step_wall_clock(step_s)
        logs.open(job_id).append(stream, f"{text}\n".encode())
    logs.close()
    for count, selected_stream, prefix, expected in (
        (None, None, "", "future x1 x2 y3 y4"),
        (2, None, "", "y3 y4"),
        (1, None, "x", "x2"),
        (1, 2, "", "x2"),
        (None, 1, "x", "x1"),
        (0, None, "x", ""),
    ):
        batches = MergedLog(jobs, {}, count, selected_stream, prefix).read()
        assert [line.text async for batch in batches for line in batch] == expected.split()


async def test_merged_log_starts_and_ends_at_a_time_before_its_tail_is_taken(stand_in: StandInNode) -> None:
    jobs = await open_jobs(stand_in, await open_host(stand_in))
    for job_id in "ab":
        await jobs.records.add(make_job(job_id, "done"))
    times_ms = []
    for number in range(6):
        times_ms.append(int(clock.now_s() * 1000))
        step_wall_clock(10)
        jobs.logs.open("ab"[number % 2]).append(1, b"%d\n" % number)
        step_wall_clock(10)
    jobs.logs.close()
    for count, period, expected in (
        (None, LogPeriod(since_ms=times_ms[4]), "45"),
        (None, LogPeriod(times_ms[1], times_ms[4]), "123"),
        (1, LogPeriod(until_ms=times_ms[3]), "2"),
        (5, LogPeriod(times_ms[2], times_ms[4]), "23"),
        (1, LogPeriod(until_ms=times_ms[0]), ""),
    ):
        batches = MergedLog(jobs, {}, count, None, period=period).read()
        assert [line.text async for batch in batches for line in batch] == list(expected)


@pytest.mark.parametrize(("buffer_bytes", "part_bytes"), [(0, MIB), (MIB, MIB // 4), (1, LOG_BUFFER_MIN_BYTES)])
async def test_jobs_share_the_buffer_of_a_log_stream_and_lose_nothing(
    stand_in: StandInNode, buffer_bytes: int, part_bytes: int
) -> None:
    jobs = await open_jobs(stand_in, await open_host(stand_in))
    for job_id in "abcd":
        await jobs.records.add(make_job(job_id, "done"))
        jobs.logs.open(job_id).append(1, b"x" * MIB + b"\n")
    jobs.logs.close()
    batches = MergedLog(jobs, {}, None, None, buffer_bytes=buffer_bytes).read()
    assert [len(line.text) async for batch in batches for line in batch] == [part_bytes] * (4 * MIB // part_bytes)


@pytest.mark.parametrize("character", [b"\xff", b"\n"])
async def test_stalled_follower_with_a_small_buffer_holds_little_memory(
    stand_in: StandInNode, character: bytes
) -> None:
    jobs = await open_jobs(stand_in, await open_host(stand_in))
    for job_id in "abcd":
        await jobs.records.add(make_job(job_id))
        jobs.logs.open(job_id).append(1, b"first\n")
    merged_log = MergedLog(jobs, {}, None, None, buffer_bytes=LOG_BUFFER_MIN_BYTES)
    batches = merged_log.read(follow=True)
    async with aclosing(cast(Any, batches)), asyncio.TaskGroup() as group:
        watcher = group.create_task(merged_log.watch())
        await anext(batches)
        for job_id in "abcd":
            jobs.logs.open(job_id).append(1, character * MIB + b"\n")
        tracemalloc.start()
        try:
            await anext(batches)
            await asyncio.sleep(0.1)
            held_bytes, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
            watcher.cancel()
    jobs.logs.close()
    assert held_bytes < MIB
