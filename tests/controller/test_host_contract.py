"""The same tests against `FakeHost` and the real hostd, through `HostClient`, so that the fake cannot drift.

When `FakeHost` gains an endpoint or a behaviour, add a test here. The fake has no restart policies, and it does not
look at the content of volumes. `tests/hostd` covers both.
"""

from __future__ import annotations

import asyncio
import io
import os
import signal
import tarfile
from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from discovery import clock
from discovery.client import Services, Store
from discovery.wire.attach import frames
from discovery.wire.attach.websocket import ClientWebSocket
from discovery.wire.errors import AlreadyExists, Conflict, Invalid, NotFound, Unavailable
from discovery.wire.http.server import iter_frames
from hostd.api import HostApi
from hostd.client import HostClient
from hostd.errors import (
    FilesNotFound,
    ImageNotFound,
    InvalidSpec,
    JobExists,
    JobNotFound,
    JobNotRunning,
    PauseTooLong,
    StaleLeader,
    VolumeInUse,
)
from hostd.jobs.health import is_stopped_process
from hostd.tables import CONTROLLER_LEADER
from hostd.types.files import FileGroup, FileScan, FileSelection, FileSummary
from hostd.types.health import HealthCheck
from hostd.types.images import LayerRef
from hostd.types.jobs import ExecSpec, Job, JobEvent, JobSpec, SecretFile
from hostd.types.limits import MIB, Resources
from hostd.types.logs import LogLine, LogSearch
from hostd.types.network import Port
from hostd.types.platform import HOST_SERVICE, INTERNAL_ROUTES_META_KEY
from hostd.types.volumes import VolumeMount, VolumeSource
from tests.controller.fake_host import FakeHost
from tests.discovery.conftest import running_daemon
from tests.support.waiting import async_wait_until
from vagrant.lab.node import LabNode, up_node

pytestmark = [pytest.mark.real_time, pytest.mark.timeout(120)]

HOST_ID = "testhost"
VOLUME = "shop.data+0123456789abcdef"
OTHER_VOLUME = "shop.data+fedcba9876543210"
DATA_MOUNT = VolumeMount(name=VOLUME, path="/data")
WEB_PORT = Port(service="web", check=HealthCheck(kind="none"))
DATA_PATHS = ("/srv/a.db", "/srv/uploads/")
REAL_ARGS = {
    "serve": ("sh", "-c", "touch /tmp/output; exec tail -n +1 -s 0.05 -f /tmp/output"),
    "never-up": ("sleep", "600"),
    "exit": ("true",),
    "crash 7": ("sh", "-c", "echo cannot find module express; exit 7"),
    "launch-error": ("/no/such/program",),
    "invalid-spec": ("",),
    "upper-case": ("sh", "-c", "tr a-z A-Z; exit 42"),
}
"""For each behaviour of a fake job, a command that has it. Every fake job is `upper-case` to an attached client."""


@dataclass
class HostUnderTest:
    """A host without jobs or volumes. `fake` is `None` for the real hostd."""

    client: HostClient
    store_address: str
    layers: tuple[LayerRef, ...]
    fake: FakeHost | None

    def spec(self, job_id: str, behaviour: str = "serve", **fields: Any) -> JobSpec:
        args = tuple(behaviour.split()) if self.fake else REAL_ARGS[behaviour]
        return JobSpec(id=job_id, layers=self.layers, args=args, drain_timeout_s=0, **fields)

    async def start_up(self, job_id: str, **fields: Any) -> Job:
        """Start a job, and return it once it is up."""
        await self.client.start(self.spec(job_id, **fields))
        return await self.wait_up(job_id)

    async def wait_up(self, job_id: str) -> Job:
        async def is_up() -> bool:
            return (await self.client.job(job_id)).is_up

        await async_wait_until(f"{job_id} is up", is_up)
        return await self.client.job(job_id)

    async def run(self, job_id: str, behaviour: str, **fields: Any) -> Job:
        """Start a job, and return it once it has ended."""
        await self.client.start(self.spec(job_id, behaviour, **fields))
        return await self.client.wait(job_id)

    async def kill(self, job: Job) -> Job:
        """Send SIGKILL to a job, and return it once it has ended."""
        if self.fake:
            self.fake.end(job.spec.id)
        else:
            os.kill(job.pid, signal.SIGKILL)
        return await self.client.wait(job.spec.id)

    async def print(self, job_id: str, text: str) -> None:
        """Make a serving job print a line, and wait until it is in the log."""
        if self.fake:
            self.fake.write_log(job_id, text)
            return
        async with self.client.exec(job_id, ExecSpec(args=("sh", "-c", f"echo {text} >>/tmp/output"))) as websocket:
            assert await read_session(websocket) == (b"", frames.ExitFrame(0))

        async def is_logged() -> bool:
            return text in await stdout_of(self.client.log(job_id))

        await async_wait_until("the line is logged", is_logged)

    async def write_data(self, job_id: str) -> None:
        """Make a job write the database `/srv/a.db` and a file in `/srv/uploads/`."""
        if self.fake:
            self.fake.written_files[job_id] = set(DATA_PATHS)
            return
        script = (
            "mkdir -p /srv/uploads; cd /srv; echo x >uploads/a; printf 'SQLite format 3' >a.db; truncate -s 4k a.db"
        )
        async with self.client.exec(job_id, ExecSpec(args=("sh", "-c", script))) as websocket:
            assert await read_session(websocket) == (b"", frames.ExitFrame(0))

    def is_paused(self, job: Job) -> bool:
        return job.spec.id in self.fake.paused_job_ids if self.fake else is_stopped_process(job.pid)

    async def volume_names(self) -> set[str]:
        return {volume.name for volume in await self.client.volumes()}


@pytest.fixture(scope="module")
def contract_node() -> Iterator[LabNode]:
    with up_node(8) as node:
        yield node


@pytest.fixture
async def real_host(contract_node: LabNode) -> AsyncIterator[HostUnderTest]:
    run_dir = contract_node.run_dir
    async with HostClient(f"unix://{run_dir}/api/hostd.sock") as client:
        layers = (await client.image("base")).layers
        yield HostUnderTest(client, f"unix://{run_dir}/discovery/discovery.sock", layers, None)
        for job in await client.jobs():
            await client.stop(job.spec.id, wait=True)
            await client.remove_job(job.spec.id)
        for volume in await client.volumes():
            await client.remove_volume(volume.name)


@pytest.fixture
async def fake_host(short_dir: Path) -> AsyncIterator[HostUnderTest]:
    socket_path = short_dir / "discovery.sock"
    fake = FakeHost(HOST_ID, short_dir, f"unix://{socket_path}")
    async with (
        running_daemon(short_dir / "store", socket_path),
        fake.serve(),
        fake.register(),
        HostClient(f"unix://{fake.socket}") as client,
    ):
        yield HostUnderTest(client, fake.discoverd, (await client.image("stack")).layers, fake)


@pytest.fixture(params=["fake", pytest.param("real", marks=pytest.mark.needs_root)])
def host(request: pytest.FixtureRequest) -> HostUnderTest:
    host: HostUnderTest = request.getfixturevalue(f"{request.param}_host")
    return host


def outcome(job: Job) -> tuple[str, int | None, str, bool]:
    """Return how a job ended: its status, its exit status, the reason, and whether a client requested it."""
    assert not job.is_up
    assert job.ended_at >= job.created_at > 0
    return job.status, job.exit_status, job.end_reason, job.is_stop_requested


def summary(event: JobEvent) -> tuple[str, str, bool]:
    assert event.job is not None
    return event.kind, event.job.status, event.job.is_up


async def read_until(events: AsyncIterator[JobEvent], kind: str) -> list[JobEvent]:
    """Return the next events, up to and including the first of this kind."""
    received = [await anext(events)]
    while received[-1].kind != kind:
        received.append(await anext(events))
    return received


async def stdout_of(lines: AsyncIterator[LogLine]) -> list[str]:
    return [line.text async for line in lines if line.stream == frames.STDOUT]


async def send_input(websocket: ClientWebSocket, *payloads: bytes) -> None:
    for payload in payloads:
        await websocket.send_bytes(frames.encode(frames.DataFrame(frames.STDIN, payload)))


async def read_session(websocket: ClientWebSocket) -> tuple[bytes, frames.Frame]:
    """Return the output and the last frame."""
    received = [frame async for frame in iter_frames(websocket)]
    return b"".join(frame.payload for frame in received if isinstance(frame, frames.DataFrame)), received[-1]


async def empty_volume_archive() -> AsyncIterator[bytes]:
    directory, archive = tarfile.TarInfo("data"), io.BytesIO()
    directory.type, directory.mode = tarfile.DIRTYPE, 0o755
    with tarfile.open(fileobj=archive, mode="w") as tar:
        tar.addfile(directory)
    yield archive.getvalue()


def test_fake_serves_only_endpoints_of_hostd(tmp_path: Path) -> None:
    real_endpoints = HostApi(Mock(), Mock(), Mock(), Mock()).endpoints()
    fake_endpoints = FakeHost(HOST_ID, tmp_path, "").endpoints()
    real, fake = (
        {(endpoint.method, endpoint.path, endpoint.request, endpoint.kind == "websocket") for endpoint in endpoints}
        for endpoints in (real_endpoints, fake_endpoints)
    )
    assert fake <= real


# Starting jobs


async def test_start_returns_a_pending_job_that_then_runs(host: HostUnderTest) -> None:
    spec = host.spec("web", ports=(WEB_PORT, Port()), labels={"app": "shop"})
    pending = await host.client.start(spec)
    assert (pending.spec, pending.host_id, pending.status, pending.is_up) == (spec, HOST_ID, "pending", False)
    assert (pending.ports, pending.started_at) == ((), 0)
    job = await host.wait_up("web")
    assert (job.spec, job.status, job.exit_status, job.end_reason, job.ended_at) == (spec, "running", None, "", 0)
    assert job.host_ip == (await host.client.status()).host_ip
    assert len(set(job.ports)) == 2
    assert job.pid > 0
    assert job.started_at >= job.created_at == pending.created_at > 0


async def test_repeated_start_returns_the_same_job_even_after_its_end(host: HostUnderTest) -> None:
    running = await host.start_up("web")
    assert await host.client.start(running.spec) == running
    ended = await host.client.stop("web", wait=True)
    assert await host.client.start(running.spec) == ended
    assert await host.client.jobs() == [ended]


async def test_start_with_a_used_id_and_another_spec_conflicts(host: HostUnderTest) -> None:
    await host.client.start(host.spec("web"))
    with pytest.raises(JobExists):
        await host.client.start(host.spec("web", env={"A": "1"}))


async def test_invalid_spec_is_rejected_and_not_recorded(host: HostUnderTest) -> None:
    for spec in (
        host.spec("web", "invalid-spec"),
        host.spec("web", resources=Resources(memory_bytes=MIB)),
        host.spec("web", is_singleton=True, restart="always"),
    ):
        with pytest.raises(InvalidSpec) as raised:
            await host.client.start(spec)
        assert not raised.value.retry
    assert await host.client.jobs() == []


async def test_secret_content_is_never_returned(host: HostUnderTest) -> None:
    spec = host.spec("web", secrets=(SecretFile(path="key", content="hunter2"),))
    jobs = [await host.client.start(spec), await host.client.start(spec), await host.wait_up("web")]
    assert {job.spec.secrets for job in jobs} == {(SecretFile(path="key"),)}


async def test_taken_port_fails_the_launch_until_its_job_ends(host: HostUnderTest) -> None:
    ports = (Port(number=8080),)
    assert (await host.start_up("first", ports=ports)).ports == (8080,)
    job = await host.run("second", "serve", ports=ports)
    assert outcome(job) == ("failed", None, "start-failed", False)
    assert job.error is not None
    assert job.error.code == "port_taken"
    await host.client.stop("first", wait=True)
    assert (await host.start_up("third", ports=ports)).ports == (8080,)


async def test_successor_can_use_a_shared_port(host: HostUnderTest) -> None:
    for job_id in ("first", "second"):
        job = await host.start_up(job_id, ports=(Port(number=8081, is_shared=True),), has_host_network=True)
        assert job.ports == (8081,)


async def test_ports_are_allocated_from_their_ranges(host: HostUnderTest) -> None:
    ports = (Port(ranges=((57000, 57000), (58000, 58000))),)
    jobs = [await host.start_up(job_id, ports=ports) for job_id in ("first", "second")]
    assert {job.ports for job in jobs} == {(57000,), (58000,)}


async def test_job_that_fails_its_health_check_runs_but_is_not_up(host: HostUnderTest) -> None:
    events = host.client.events()
    await read_until(events, "current")
    await host.client.start(host.spec("web", "never-up", ports=(Port(service="web"),)))
    await read_until(events, "started")
    async with Services(host.store_address) as services:
        assert await services.instances("web") == []
    job = await host.client.job("web")
    assert (job.status, job.is_up) == ("running", False)
    assert (await host.client.status()).running_job_count == 1
    assert [job.id for job in (await host.client.stats(timeout_s=30)).jobs] == ["web"]


# Ending jobs


async def test_exit_status_decides_between_done_and_crashed(host: HostUnderTest) -> None:
    assert outcome(await host.run("good", "exit")) == ("done", 0, "exited", False)
    assert outcome(await host.run("bad", "crash 7")) == ("crashed", 7, "exited", False)
    assert await stdout_of(host.client.log("bad")) == ["cannot find module express"]


async def test_killed_job_has_crashed(host: HostUnderTest) -> None:
    assert outcome(await host.kill(await host.start_up("web"))) == ("crashed", 137, "signaled", False)


async def test_failed_launch_names_its_step(host: HostUnderTest) -> None:
    job = await host.run("web", "launch-error")
    assert outcome(job) == ("failed", None, "start-failed", False)
    assert job.error is not None
    assert (job.error.code, job.started_at) == ("launch_failed", 0)
    assert job.error.detail["step"]


async def test_stopped_job_is_done_and_another_stop_changes_nothing(host: HostUnderTest) -> None:
    await host.start_up("web")
    job = await host.client.stop("web")
    assert (job.status, job.is_up) == ("stopping", False)
    job = await host.client.wait("web")
    assert outcome(job) == ("done", 143, "stopped", True)
    assert await host.client.stop("web") == job


async def test_job_can_be_stopped_right_after_its_start(host: HostUnderTest) -> None:
    await host.client.start(host.spec("web", ports=(WEB_PORT,)))
    job = await host.client.stop("web", wait=True)
    assert (job.status, job.end_reason, job.is_stop_requested) == ("done", "stopped", True)


async def test_only_an_ended_job_can_be_removed(host: HostUnderTest) -> None:
    await host.start_up("web")
    await host.print("web", "hello")
    with pytest.raises(Conflict):
        await host.client.remove_job("web")
    await host.client.stop("web", wait=True)
    await host.client.remove_job("web")
    assert await host.client.jobs() == []
    await host.start_up("web")
    assert await stdout_of(host.client.log("web")) == []


async def test_unknown_job_is_not_found(host: HostUnderTest) -> None:
    for call in (host.client.job, host.client.wait, host.client.stop, host.client.remove_job):
        with pytest.raises(JobNotFound):
            await call("unknown")
    with pytest.raises(JobNotFound):
        await stdout_of(host.client.log("unknown"))
    for session in (host.client.attach("unknown"), host.client.exec("unknown", ExecSpec(args=("true",)))):
        with pytest.raises(JobNotFound):
            async with session:
                pass


# Observing jobs


async def test_jobs_are_listed_oldest_first_by_labels_and_activity(host: HostUnderTest) -> None:
    ended = await host.run("z", "exit", labels={"app": "shop", "type": "run"})
    web = await host.start_up("y", labels={"app": "shop", "type": "web"})
    other = await host.start_up("x", labels={"app": "blog", "type": "web"})
    assert await host.client.jobs() == [ended, web, other]
    assert await host.client.jobs({"app": "shop"}) == [ended, web]
    assert await host.client.jobs({"app": "shop", "type": "web"}) == [web]
    assert await host.client.jobs(active_only=True) == [web, other]


async def test_events_report_each_state_of_a_service(host: HostUnderTest) -> None:
    events = host.client.events()
    (current,) = await read_until(events, "current")
    await host.start_up("web", ports=(WEB_PORT,))
    await host.client.stop("web", wait=True)
    await host.client.remove_job("web")
    changes = await read_until(events, "removed")
    assert [summary(event) for event in changes] == [
        ("created", "pending", False),
        ("started", "running", False),
        ("up", "running", True),
        ("stopping", "stopping", False),
        ("ended", "done", False),
        ("removed", "done", False),
    ]
    assert [event.sequence - current.sequence for event in changes] == [1, 2, 3, 4, 5, 6]


async def test_job_without_a_service_is_up_when_it_starts(host: HostUnderTest) -> None:
    events = host.client.events()
    await read_until(events, "current")
    await host.kill(await host.start_up("worker"))
    assert [summary(event) for event in await read_until(events, "ended")] == [
        ("created", "pending", False),
        ("started", "running", True),
        ("ended", "crashed", False),
    ]


async def test_events_start_with_a_snapshot_and_are_filtered_by_labels(host: HostUnderTest) -> None:
    ended = await host.run("shop-1", "exit", labels={"app": "shop"})
    await host.run("blog-1", "exit", labels={"app": "blog"})
    events = host.client.events({"app": "shop"})
    snapshot, current = await read_until(events, "current")
    assert (snapshot.kind, snapshot.job, current.job) == ("snapshot", ended, None)
    assert snapshot.sequence == current.sequence > 0
    await host.client.remove_job("blog-1")
    await host.client.remove_job("shop-1")
    assert (await anext(events)).job == ended


@pytest.mark.parametrize("ending", ["stop", "kill"])
async def test_service_is_registered_while_its_job_is_up(host: HostUnderTest, ending: str) -> None:
    job = await host.start_up("web", ports=(WEB_PORT,), labels={"type": "web"})
    async with Services(host.store_address) as services:
        (instance,) = await services.instances("web")
        assert (instance.id, instance.host, instance.port) == (f"{HOST_ID}-{job.ports[0]}", job.host_ip, job.ports[0])
        assert instance.meta == {"type": "web", "job_id": "web", "host_id": HOST_ID}
        await (host.client.stop("web") if ending == "stop" else host.kill(job))

        async def is_deregistered() -> bool:
            return not await services.instances("web")

        await async_wait_until("the instance is deregistered", is_deregistered, 5)


# Logs and sessions


async def test_logs_are_merged_by_time_and_filtered(host: HostUnderTest) -> None:
    for job_id, app in (("one", "shop"), ("two", "shop"), ("other", "blog")):
        await host.start_up(job_id, labels={"app": app})
    for job_id, text in (("one", "get a"), ("two", "put b"), ("other", "get x"), ("one", "get c"), ("one", "put d")):
        await host.print(job_id, text)
    client, shop = host.client, {"app": "shop"}

    lines = [line async for line in client.log("one")]
    assert [(line.job_id, line.labels, line.text) for line in lines] == [
        ("one", shop, text) for text in ("get a", "get c", "put d")
    ]
    assert lines[0].sequence < lines[1].sequence < lines[2].sequence
    assert await stdout_of(client.log("one", lines=2)) == ["get c", "put d"]
    assert await stdout_of(client.log("one", lines=0)) == []

    assert await stdout_of(client.logs(shop)) == ["get a", "put b", "get c", "put d"]
    assert await stdout_of(client.logs(shop, lines=3)) == ["put b", "get c", "put d"]
    assert await stdout_of(client.logs(shop, lines=0)) == []
    assert await stdout_of(client.logs(shop, lines=1, prefix="get")) == ["get c"]

    assert await stdout_of(client.search_logs(shop, LogSearch(text="GET"))) == ["get a", "get c"]
    assert await stdout_of(client.search_logs(shop, LogSearch(job_id="two"))) == ["put b"]
    assert await stdout_of(client.search_logs(shop, LogSearch(before=lines[1].key, limit=1))) == ["put b"]


async def test_following_logs_includes_new_jobs(host: HostUnderTest) -> None:
    await host.start_up("old", labels={"app": "shop"})
    await host.print("old", "new first")
    lines = host.client.logs({"app": "shop"}, follow=True, prefix="new")
    assert (await anext(lines)).text == "new first"
    await host.start_up("new", labels={"app": "shop"})
    await host.print("new", "ignored")
    await host.print("new", "new second")
    assert (await anext(lines)).text == "new second"


async def test_following_the_log_of_a_job_ends_with_the_job(host: HostUnderTest) -> None:
    await host.start_up("web")
    await host.print("web", "first")
    lines = host.client.log("web", follow=True)
    assert (await anext(lines)).text == "first"
    await host.print("web", "second")
    await host.client.stop("web")
    assert await stdout_of(lines) == ["second"]


async def test_attach_relays_input_output_and_exit_status(host: HostUnderTest) -> None:
    await host.client.start(host.spec("shell", "upper-case", has_stdin=True))
    async with host.client.attach("shell") as websocket:
        await send_input(websocket, b"hello", b"")
        assert await read_session(websocket) == (b"HELLO", frames.ExitFrame(42))
    assert outcome(await host.client.job("shell")) == ("crashed", 42, "exited", False)


async def test_attach_to_an_ended_job_reports_its_end(host: HostUnderTest) -> None:
    await host.run("crashed", "crash 7")
    async with host.client.attach("crashed") as websocket:
        assert await read_session(websocket) == (b"", frames.ExitFrame(7))
    error = (await host.run("failed", "launch-error")).error
    assert error is not None
    async with host.client.attach("failed") as websocket:
        assert await read_session(websocket) == (b"", frames.ErrorFrame(error))


async def test_exec_needs_a_running_job_and_leaves_it_running(host: HostUnderTest) -> None:
    job, spec = await host.start_up("web"), ExecSpec(args=REAL_ARGS["upper-case"], has_stdin=True)
    async with host.client.exec("web", spec) as websocket:
        await send_input(websocket, b"hello", b"")
        assert await read_session(websocket) == (b"HELLO", frames.ExitFrame(42))
    assert await host.client.job("web") == job
    await host.client.stop("web", wait=True)
    with pytest.raises(JobNotRunning):
        async with host.client.exec("web", spec):
            pass


# The files of jobs


async def names_in(export: AbstractAsyncContextManager[AsyncIterator[bytes]]) -> list[str]:
    async with export as chunks:
        content = b"".join([chunk async for chunk in chunks])
    with tarfile.open(fileobj=io.BytesIO(content)) as archive:
        return archive.getnames()


async def test_data_of_a_running_job_is_listed_and_exported(host: HostUnderTest) -> None:
    await host.start_up("web")
    assert await host.client.scan_files("web", FileScan()) == FileSummary()
    await host.write_data("web")
    assert await host.client.scan_files("web", FileScan()) == FileSummary(data=FileGroup(count=2, paths=DATA_PATHS))
    summary = await host.client.scan_files("web", FileScan(ignored_paths=("/srv/uploads",)))
    assert summary.data.paths == ("/srv/a.db",)
    summary = await host.client.scan_files("web", FileScan(watched_paths=("/srv/", "/srv/b.db", "/usr/")))
    assert summary.written_paths == ("/srv/",)
    assert await names_in(host.client.export_files("web", FileSelection(paths=("/srv/a.db",)))) == ["./srv/a.db"]
    await host.client.stop("web", wait=True)
    with pytest.raises(JobNotRunning):
        await host.client.scan_files("web", FileScan())


async def test_only_the_data_of_an_apps_process_is_retained_until_it_is_removed(host: HostUnderTest) -> None:
    for job_id, type in (("web", "web"), ("one-off", "")):
        job = await host.start_up(job_id, labels={"app": "notes", "type": type, "team": "red"})
        await host.write_data(job_id)
        await host.kill(job)
    await host.client.remove_job("web")
    (record,) = await host.client.retained_files("notes")
    assert (record.job_id, record.host_id, record.team_id, record.process_type) == ("web", HOST_ID, "red", "web")
    assert record.summary == FileSummary(data=FileGroup(count=2, paths=DATA_PATHS))
    assert await host.client.retained_files("other") == []
    selection = FileSelection(paths=("/srv/a.db",), is_relative=True)
    assert await names_in(host.client.export_retained_files("web", selection)) == ["./a.db"]
    with pytest.raises(FilesNotFound):
        await names_in(host.client.export_retained_files("web", FileSelection(paths=("/srv/a.db", "/srv/b.db"))))
    await host.client.remove_retained_files("notes")
    assert await host.client.retained_files("notes") == []
    with pytest.raises(FilesNotFound):
        await names_in(host.client.export_retained_files("web", selection))


async def test_pause_lasts_until_resume_which_is_always_allowed(host: HostUnderTest) -> None:
    job = await host.start_up("web")
    for command, is_paused in ((host.client.pause, True), (host.client.resume, False)):
        await command("web")
        await command("web")
        await async_wait_until("the state changes", partial(has_state, host, job, is_paused=is_paused))
    await host.client.pause("web")
    await host.client.signal("web", signal.SIGKILL)
    await host.client.wait("web")
    await host.client.resume("web")
    with pytest.raises(JobNotRunning):
        await host.client.pause("web")


async def has_state(host: HostUnderTest, job: Job, *, is_paused: bool) -> bool:
    return host.is_paused(job) == is_paused


# Volumes


async def test_only_a_volume_without_an_id_is_created_on_first_use(host: HostUnderTest) -> None:
    await host.run("plain", "exit", volumes=(VolumeMount(name="cache", path="/cache"),))
    job = await host.run("with-id", "exit", volumes=(DATA_MOUNT,))
    assert outcome(job) == ("failed", None, "start-failed", False)
    assert job.error is not None
    assert job.error.code == "volume_missing"
    assert await host.volume_names() == {"cache"}


async def test_reserved_volume_is_a_placeholder_until_its_first_mount(host: HostUnderTest) -> None:
    await host.client.reserve_volume(VOLUME)
    volume = await host.client.get_volume(VOLUME)
    assert (volume.name, volume.app, volume.is_placeholder, volume.used_by) == (VOLUME, "shop", True, ())
    await host.start_up("db", volumes=(DATA_MOUNT,))
    await host.client.reserve_volume(VOLUME)
    volume = await host.client.get_volume(VOLUME)
    assert (volume.is_placeholder, volume.used_by) == (False, ("db",))
    assert await host.client.volumes() == [volume]


async def test_volume_with_a_size_is_measured_and_grows_but_never_shrinks(host: HostUnderTest) -> None:
    await host.client.reserve_volume(VOLUME)
    await host.run("db", "exit", volumes=(VolumeMount(name=VOLUME, path="/data", size_bytes=2**26),))

    async def resize(size_bytes: int) -> bool:
        with suppress(VolumeInUse):  # The unmount follows the job's end.
            await host.client.resize_volume(VOLUME, size_bytes)
            return True
        return False

    for size_bytes in (2**27, 2**26):
        await async_wait_until("the volume is resized", partial(resize, size_bytes))
        volume = await host.client.measure_volume(VOLUME, timeout_s=5)
        assert volume.usage
        assert (volume.size_bytes, volume.usage.used_percent) == (2**27, 0)
    assert not (await host.client.get_volume(VOLUME)).usage


async def test_mounted_volume_cannot_be_removed_renamed_or_replaced(host: HostUnderTest) -> None:
    await host.client.reserve_volume(VOLUME)
    await host.start_up("db", volumes=(DATA_MOUNT,))
    with pytest.raises(VolumeInUse):
        await host.client.remove_volume(VOLUME)
    with pytest.raises(VolumeInUse):
        await host.client.rename_volume(VOLUME, OTHER_VOLUME)
    with pytest.raises(VolumeInUse):
        await host.client.import_volume(VOLUME, empty_volume_archive())
    await host.client.stop("db", wait=True)
    await host.client.remove_volume(VOLUME)
    assert await host.volume_names() == set()


async def test_rename_is_idempotent_and_never_overwrites(host: HostUnderTest) -> None:
    await host.client.reserve_volume(VOLUME)
    for _ in range(2):
        await host.client.rename_volume(VOLUME, OTHER_VOLUME)
        assert await host.volume_names() == {OTHER_VOLUME}
    assert (await host.client.get_volume(OTHER_VOLUME)).is_placeholder
    await host.client.reserve_volume(VOLUME)
    with pytest.raises(AlreadyExists):
        await host.client.rename_volume(VOLUME, OTHER_VOLUME)


async def test_import_and_pull_create_volumes_with_content(host: HostUnderTest) -> None:
    await host.client.reserve_volume(VOLUME)
    await host.client.import_volume(VOLUME, empty_volume_archive())
    for _ in range(2):
        await host.client.pull_volume(OTHER_VOLUME, VolumeSource(host_id=HOST_ID, name=VOLUME))
    volumes = await host.client.volumes()
    assert {volume.name: volume.is_placeholder for volume in volumes} == {VOLUME: False, OTHER_VOLUME: False}


async def test_clone_of_a_mounted_volume_is_idempotent_and_limits_the_pause(host: HostUnderTest) -> None:
    with pytest.raises(NotFound):
        await host.client.clone_volume(VOLUME, OTHER_VOLUME, pause_max_s=60)
    await host.client.reserve_volume(VOLUME)
    await host.start_up("db", volumes=(DATA_MOUNT,))
    space = await host.client.clone_space(VOLUME)
    assert 0 <= space.needed_bytes < space.available_bytes
    with pytest.raises(PauseTooLong):
        await host.client.clone_volume(VOLUME, OTHER_VOLUME, pause_max_s=0.001)
    assert await host.volume_names() == {VOLUME}
    outcomes = [await host.client.clone_volume(VOLUME, OTHER_VOLUME, pause_max_s=60) for _ in range(2)]
    assert [(outcome.is_instant, outcome.pause_s > 0) for outcome in outcomes] == [(True, True), (True, False)]
    copy = await host.client.get_volume(OTHER_VOLUME)
    assert (copy.is_placeholder, copy.used_by) == (False, ())
    assert (await host.client.get_volume(VOLUME)).used_by == ("db",)


async def test_clone_of_a_placeholder_is_a_placeholder(host: HostUnderTest) -> None:
    await host.client.reserve_volume(VOLUME)
    await host.client.clone_volume(VOLUME, OTHER_VOLUME, pause_max_s=60)
    assert (await host.client.get_volume(OTHER_VOLUME)).is_placeholder


async def test_unknown_volume_is_not_found_and_an_invalid_name_is_rejected(host: HostUnderTest) -> None:
    for call in (host.client.get_volume, host.client.remove_volume):
        with pytest.raises(NotFound):
            await call(VOLUME)
    with pytest.raises(NotFound):
        await host.client.rename_volume(VOLUME, OTHER_VOLUME)
    with pytest.raises(InvalidSpec):
        await host.client.reserve_volume("Not Valid")


# Fencing


async def test_start_for_an_earlier_registration_is_rejected(host: HostUnderTest) -> None:
    async with Services(host.store_address) as services:
        (instance,) = await async_wait_until("the host is registered", lambda: services.instances("hostd"))
    with pytest.raises(Unavailable, match="lost its lease"):
        await host.client.start(host.spec("late"), registration=instance.created_index - 1)
    await host.client.start(host.spec("web"), registration=instance.created_index)
    assert [job.spec.id for job in await host.client.jobs(active_only=True)] == ["web"]


async def test_only_the_current_leader_can_send_commands(host: HostUnderTest) -> None:
    async with Store(host.store_address) as store:
        lease = await store.lease_grant(600)
        await store.put(CONTROLLER_LEADER.key(), b"leader", lease=lease)
        async with HostClient(host.client.address, fencing_token=lambda: lease) as leader:
            await host.run("ended", "exit")
            await leader.start(host.spec("web"))
            job = await host.wait_up("web")
            assert await leader.fence(timeout_s=30) == [job]

            await store.lease_revoke(lease)
            results = await asyncio.gather(
                leader.fence(timeout_s=30),
                leader.start(host.spec("late")),
                leader.stop("web"),
                leader.reserve_volume(VOLUME),
                leader.rename_volume(VOLUME, OTHER_VOLUME),
                leader.pull_volume(OTHER_VOLUME, VolumeSource(host_id=HOST_ID, name=VOLUME)),
                leader.clone_volume(VOLUME, OTHER_VOLUME, pause_max_s=1),
                leader.remove_volume(VOLUME),
                return_exceptions=True,
            )
            assert {type(result) for result in results} == {StaleLeader}
            assert await leader.jobs(active_only=True) == [job]
            assert await leader.volumes() == []


# The host


async def test_host_registers_the_address_of_its_api(host: HostUnderTest) -> None:
    async with Services(host.store_address) as services:
        (instance,) = await async_wait_until("the host is registered", lambda: services.instances(HOST_SERVICE))
    assert (instance.id, instance.meta["url"]) == (HOST_ID, host.client.address)
    assert INTERNAL_ROUTES_META_KEY in instance.meta


async def test_status_and_reports_describe_the_host(host: HostUnderTest) -> None:
    status = await host.client.status()
    assert (status.host_id, status.external_ip, status.running_job_count) == (HOST_ID, status.host_ip, 0)
    report = await host.client.report(timeout_s=30)
    assert report.host_id == HOST_ID
    assert 0 < report.disk_free_bytes <= report.disk_bytes
    cluster = await host.client.cluster_report(timeout_s=30)
    assert (cluster.host_id, [node.id for node in cluster.nodes], [*cluster.reports]) == (HOST_ID, [HOST_ID], [HOST_ID])
    assert isinstance(await host.client.conditions(timeout_s=30), list)  # The machine's load may cause conditions.
    assert clock.now_s() <= await host.client.time_s(timeout_s=30) <= clock.now_s()


async def test_app_that_never_ran_has_no_usage(host: HostUnderTest) -> None:
    usage = await host.client.usage()
    assert "unknown" not in usage.latest | usage.totals
    periods = await host.client.usage_history("unknown", step_s=10, count=3, now_s=clock.now_s())
    assert [period.cpu_us if period else 0 for period in periods] == [0, 0, 0]
    with pytest.raises(Invalid):
        await host.client.usage_history("unknown", step_s=7, count=3, now_s=clock.now_s())


async def test_images_are_listed_and_found_by_name(host: HostUnderTest) -> None:
    image = await host.client.image("system")
    assert image.name == "system"
    assert image.layers
    assert image in await host.client.images()
    with pytest.raises(ImageNotFound):
        await host.client.image("unknown")
