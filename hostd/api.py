"""hostd's HTTP API: a table of endpoints, each a call to `jobs` or to the host, no logic of its own.

Served on a unix socket in a 0700 directory: who can open it may run jobs as root, so nobody but
root and the platform's own jobs that were given the directory can.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import closing
from functools import partial
from itertools import islice
from typing import TypedDict, TypeVar, cast

from msgspec.structs import replace
from starlette.responses import FileResponse, Response

from discovery.wire import clock
from discovery.wire.errors import Invalid, NotFound, ServiceError
from discovery.wire.http import server as serve
from discovery.wire.http.server import Endpoint, RequestContext
from discovery.wire.version import VERSION
from hostd.client import HostClient
from hostd.errors import HostFull
from hostd.fencing import Fence
from hostd.host import metrics
from hostd.host.service import HostService
from hostd.jobs.attach import attach_client, exec_client
from hostd.jobs.execs import ExecManager
from hostd.jobs.jobs import JobManager
from hostd.logs import raw
from hostd.logs.raw import FrameReader
from hostd.logs.reader import LogReader
from hostd.node import rotation, self_update, updates
from hostd.types import (
    API_VERSION,
    ENDED,
    VOLUME_BYTES_MAX,
    VOLUME_BYTES_MIN,
    ClusterReport,
    Condition,
    DiskUse,
    ExecSpec,
    ExecStarted,
    HostImage,
    HostStatus,
    ImageUser,
    Job,
    JobEvent,
    JobSpec,
    JoinToken,
    JoinTokenRequest,
    LogLine,
    NewAuthority,
    NodeReport,
    NodeStatus,
    PruneResult,
    RemovedObject,
    SignalRequest,
    Stats,
    Volume,
    VolumeSnapshot,
    VolumeSource,
)

T = TypeVar("T")
_LINES_MAX = 1_000_000
_LINES_PER_TURN = 500
_FOLLOW_QUEUE = 8
_TAKE_UP_S = 0.05
"""How often to look whether a hostd that has just begun has taken up the job."""
_OUTPUT_BUFFER_BYTES = 1024 * 1024


def labels_of(call: RequestContext) -> dict[str, str]:
    """Read the repeated `label=KEY=VALUE`.

    Raises:
        Invalid: one has no `=`.
    """
    found = {}
    for text in call.raw.query_params.getlist("label"):
        key, equals, value = text.partition("=")
        if not equals or not key:
            raise Invalid(f"label {text!r}", hint="label=KEY=VALUE")
        found[key] = value
    return found


def _lines_of(call: RequestContext) -> int | None:
    return call.query_int("lines", 0, high=_LINES_MAX) if call.query.get("lines") else None


def _stream_of(call: RequestContext) -> int | None:
    return call.query_int("stream", 0, high=2) if call.query.get("stream") else None


class Start(TypedDict):
    """Where to begin to read a log."""

    since: int
    at: float
    lines: int | None


def _start_of(call: RequestContext) -> Start:
    return Start(since=call.query_int("since", 0), at=call.query_int("since_ms", 0) / 1000, lines=_lines_of(call))


class Api:
    """The handlers, bound to one host."""

    def __init__(self, jobs: JobManager, execs: ExecManager, host: HostService, fence: Fence) -> None:
        self._fence = fence
        self._jobs = jobs
        self._execs = execs
        self._host = host

    # jobs

    async def list_jobs(self, call: RequestContext) -> list[Job]:
        return self._jobs.list(labels_of(call), is_active=call.query_flag("active"))

    async def active_jobs(self, _: RequestContext) -> list[Job]:
        return self._jobs.list({}, is_active=True)

    async def get_job(self, call: RequestContext) -> Job:
        if call.query_flag("wait"):
            return await self._jobs.wait(call.path["id"])
        return self._jobs.records.get(call.path["id"]).job

    async def put_job(self, call: RequestContext) -> Job:
        spec: JobSpec = call.body
        if spec.id != call.path["id"]:
            raise Invalid(f"the path names job {call.path['id']!r}, the body {spec.id!r}")
        return await self._jobs.start(spec)

    async def stop_job(self, call: RequestContext) -> Job:
        return await self._jobs.stop(call.path["id"], is_waiting=call.query_flag("wait"))

    async def signal_job(self, call: RequestContext) -> None:
        if not 1 <= call.body.number <= 64:
            raise Invalid(f"signal {call.body.number}", hint="1 to 64")
        await self._jobs.signal(call.path["id"], call.body.number)

    async def exec_detached(self, call: RequestContext) -> ExecStarted:
        run = await self._execs.start(call.path["id"], call.body)
        run.detach()
        return ExecStarted(id=run.id, job_id=run.job_id, pid=run.pid)

    # logs

    async def job_log(self, call: RequestContext) -> Response:
        job_id = call.path["id"]
        job = self._jobs.records.get(job_id).job
        with closing(self._jobs.logs.reader(job_id, job.spec.labels, **_start_of(call))) as reader:
            return await serve.send_events(call, self._parts_of(call, reader.read))

    async def job_pieces(self, call: RequestContext) -> Response:
        job_id, stream = call.path["id"], _stream_of(call)
        self._jobs.records.get(job_id)
        logs = self._jobs.logs
        start = logs.start_position(job_id, stream=stream, **_start_of(call))
        with closing(FrameReader(logs.directory(job_id), start, stream=stream)) as found:
            parts = self._parts_of(call, found.read)
            return await serve.send_stream(
                call, parts, "application/octet-stream", raw.KEEP_ALIVE, buffer_bytes=_OUTPUT_BUFFER_BYTES
            )

    def _parts_of(self, call: RequestContext, read: Callable[[], T]) -> AsyncIterator[T]:
        return _follow_job(self._jobs, call.path["id"], read) if call.query_flag("follow") else _all_of(read)

    async def log(self, call: RequestContext) -> Response:
        merged = Merged(self._jobs, labels_of(call), _lines_of(call), _stream_of(call))
        if not call.query_flag("follow"):
            return await serve.send_events(call, merged.read())
        async with asyncio.TaskGroup() as group:
            watching = group.create_task(merged.watch())
            try:
                return await serve.send_events(call, merged.read(is_following=True))
            finally:
                watching.cancel()

    # the host

    async def conditions(self, _: RequestContext) -> list[Condition]:
        return list(self._host.conditions.current())

    async def time(self, _: RequestContext) -> float:
        return clock.now_s()

    async def image_user(self, call: RequestContext) -> ImageUser:
        return await self._host.images.user(call.path["name"], call.query.get("user", ""))

    async def blob(self, call: RequestContext) -> Response:
        return FileResponse(self._host.images.blob(call.path["digest"]), media_type="application/octet-stream")

    async def remove_node(self, call: RequestContext) -> None:
        cluster, id = self._host.cluster, call.path["id"]
        if not call.query_flag("force") and id in cluster.nodes and id != self._host.config.host_id:
            await cluster.records.check_no_volumes(id)
        await cluster.remove(id)

    # what is stored

    async def volumes(self, _: RequestContext) -> list[Volume]:
        # A per-node volume has no app name in its own, so take it from the jobs that used it.
        specs = (job.spec for job in self._jobs.list({}))
        apps = {mount.name: spec.labels.get("app_name", "") for spec in specs for mount in spec.volumes}
        return [replace(each, app=each.app or apps.get(each.name, "")) for each in self._host.volumes.list()]

    async def get_volume(self, call: RequestContext) -> Volume:
        return self._host.volumes.get(call.path["name"])

    async def reserve_volume(self, call: RequestContext) -> None:
        try:
            await asyncio.to_thread(self._host.volumes.store.reserve, call.path["name"])
        except OSError as error:
            raise HostFull(f"cannot create volume {call.path['name']}: {error.strerror}", hint="hostd df") from error

    async def rename_volume(self, call: RequestContext) -> None:
        await asyncio.to_thread(self._host.volumes.store.rename, call.path["name"], call.query.get("to", ""))

    async def pull_volume(self, call: RequestContext) -> None:
        source: VolumeSource = call.body
        if source.host_id not in self._host.cluster.nodes:
            raise NotFound(f"no node {source.host_id[:80]!r}", hint="hostd nodes lists them")
        async with HostClient(f"unix://{self._host.config.api_socket.parent}/nodes/{source.host_id}.sock") as other:
            await self._host.volumes.pull(call.path["name"], other, source.name)

    async def remove_volume(self, call: RequestContext) -> None:
        await asyncio.to_thread(self._host.volumes.store.remove, call.path["name"])

    async def resize_volume(self, call: RequestContext) -> Volume:
        size_bytes = call.query_int("size_bytes", 0, low=VOLUME_BYTES_MIN, high=VOLUME_BYTES_MAX)
        if not size_bytes:
            raise Invalid("size_bytes is missing", hint="how much the volume is to hold")
        return await self._host.volumes.resize(call.path["name"], size_bytes)

    async def stats(self, call: RequestContext) -> Stats | Response:
        if call.query_flag("follow"):
            interval_s = call.query_int("interval_s", 2, low=1, high=60)
            return await serve.send_events(
                call, _measured(self._host, interval_s, has_pressure=call.query_flag("pressure"))
            )
        return await self._host.stats(has_pressure=call.query_flag("pressure"))

    async def metrics(self, _: RequestContext) -> Response:
        return Response(await self._host.metrics(), headers={"Content-Type": metrics.CONTENT_TYPE})

    async def snapshots(self, call: RequestContext) -> list[VolumeSnapshot]:
        return list(await asyncio.to_thread(self._host.volumes.store.snapshots, call.path.get("name", "")))

    async def make_snapshot(self, call: RequestContext) -> VolumeSnapshot:
        name, snapshot = call.path["name"], call.path["snapshot"]
        return await self._host.volumes.snapshot(name, snapshot, may_freeze=call.query_flag("freeze"))

    async def restore_snapshot(self, call: RequestContext) -> None:
        await asyncio.to_thread(self._host.volumes.store.restore, call.path["name"], call.path["snapshot"])

    async def remove_snapshot(self, call: RequestContext) -> None:
        await asyncio.to_thread(self._host.volumes.store.remove_snapshot, call.path["name"], call.path["snapshot"])

    async def df(self, call: RequestContext) -> list[DiskUse]:
        return await (self._host.gc.df_volumes() if call.query_flag("volumes") else self._host.gc.df())

    async def gc(self, call: RequestContext) -> list[RemovedObject]:
        return await self._host.gc.gc(
            is_dry_run=call.query_flag("dry_run"), has_disk_pressure=call.query_flag("pressure")
        )

    async def shutdown(self, call: RequestContext) -> None:
        self._host.shut_down(stop_jobs=call.query_flag("jobs"))

    def application(self, authorize: serve.Authorize | None = None) -> serve.Application:
        """Make an application that answers the table, for one listener."""
        endpoints = self._fence.protect(self.endpoints())
        return serve.application("hostd", VERSION, endpoints, authorize, api_version=API_VERSION)

    def endpoints(self) -> list[Endpoint]:
        """Return the table."""
        jobs, host = self._jobs, self._host
        label = {"label": "KEY=VALUE that a job must have; may be repeated"}
        tail = {"follow": "go on with what comes", "lines": "only the last so many lines"}
        since = {
            "since": "only lines after this sequence number",
            "since_ms": "only what came at this time (milliseconds since the epoch) or later",
        }
        return [
            Endpoint(
                "GET", "/jobs", self.list_jobs, "List jobs", list[Job],
                query=label | {"active": "only jobs that have not ended"},
            ),
            Endpoint(
                "GET", "/jobs/{id}", self.get_job, "Show one job", Job, query={"wait": "answer when the job has ended"},
            ),
            Endpoint(
                "POST", "/fence", self.active_jobs,
                "Wait for the commands of earlier leaders, then list the jobs that have not ended", list[Job],
            ),
            Endpoint("PUT", "/jobs/{id}", self.put_job, "Record a job and have it started", Job, request=JobSpec),
            Endpoint(
                "POST", "/jobs/{id}/stop", self.stop_job, "Deregister, drain and end a job", Job,
                query={"wait": "answer when the job has ended"},
            ),
            Endpoint(
                "POST", "/jobs/{id}/signal", self.signal_job, "Send a signal to a job's program", request=SignalRequest,
            ),
            Endpoint(
                "DELETE", "/jobs/{id}", lambda call: jobs.remove(call.path["id"]), "Forget an ended job and its log",
            ),
            Endpoint(
                "GET", "/jobs/{id}/attach", partial(attach_client, jobs), "Attach to a job's input and output",
                kind="websocket", query={"logs": "first what it has printed so far"},
            ),
            Endpoint(
                "GET", "/jobs/{id}/exec", partial(exec_client, self._execs),
                "Run a program inside a job and be its terminal: the first message is an ExecSpec, as text",
                kind="websocket",
            ),
            Endpoint(
                "POST", "/jobs/{id}/exec", self.exec_detached,
                "Run a program inside a job and leave it alone; its output is dropped", ExecStarted, request=ExecSpec,
            ),
            Endpoint(
                "GET", "/jobs/{id}/log", self.job_log, "Read a job's log", LogLine, kind="sse", query=tail | since,
            ),
            Endpoint(
                "GET", "/jobs/{id}/pieces", self.job_pieces,
                "Read a job's log as it lies on the disk, in frames (`hostd.logs.raw` draws them)", bytes,
                kind="bytes", query=tail | since | {"stream": "only 0, 1 or 2"},
            ),
            Endpoint(
                "GET", "/log", self.log, "Read the logs of several jobs, merged", LogLine, kind="sse",
                query=label | tail | {"stream": "0, 1 or 2"},
            ),
            Endpoint(
                "GET", "/events", lambda call: serve.send_events(call, jobs.records.watch(labels_of(call))),
                "Watch jobs: snapshot, current, changes", JobEvent, kind="sse", query=label,
            ),
            Endpoint("GET", "/status", lambda _: host.status(), "Show the host", HostStatus),
            Endpoint("GET", "/conditions", self.conditions, "List what is wrong with this node", list[Condition]),
            Endpoint("GET", "/time", self.time, "Read the wall clock, in seconds since the epoch", float),
            Endpoint("GET", "/report", lambda _: host.report(), "Describe this node and the store", NodeReport),
            Endpoint(
                "GET", "/cluster/report", lambda _: host.cluster_report(), "Collect the reports of all nodes",
                ClusterReport,
            ),
            Endpoint(
                "GET", "/stats", self.stats, "Measure the machine and every living job", Stats,
                query={
                    "follow": "again and again, as Server-Sent Events", "interval_s": "1 to 60, default 2",
                    "pressure": "also how long each job's tasks waited (PSI)",
                },
            ),
            Endpoint("GET", "/metrics", self.metrics, "The same for Prometheus, as text", bytes, kind="bytes"),
            Endpoint("GET", "/images", lambda _: host.images.list(), "List images", list[HostImage]),
            Endpoint("GET", "/images/{name}", lambda call: host.images.get(call.path["name"]), "Show one image",
                     HostImage),
            Endpoint(
                "GET", "/images/{name}/user", self.image_user, "Say whom a user's name means in an image", ImageUser,
                query={"user": "USER[:GROUP], or the image's own"},
            ),
            Endpoint(
                "DELETE", "/images/{name}", lambda call: host.images.remove(call.path["name"]),
                "Forget an unused image",
            ),
            Endpoint(
                "POST", "/images/prune", lambda _: host.images.prune(), "Remove layers that no image and no job needs",
                PruneResult,
            ),
            Endpoint("GET", "/blobs/{digest}", self.blob, "Read a layer of an image", bytes, kind="bytes"),
            Endpoint(
                "GET", "/nodes", lambda _: host.cluster.statuses(), "List the nodes of the cluster", list[NodeStatus],
            ),
            Endpoint(
                "DELETE", "/nodes/{id}", self.remove_node, "Take another node out of the cluster",
                query={"force": "even if the data of apps is on it"},
            ),
            Endpoint("GET", "/programs/{id}", self_update.send, "Download an installed program", bytes, kind="bytes"),
            Endpoint(
                "GET", "/update", lambda _: updates.status(host.config), "Show this node's programs and last update",
                updates.UpdateStatus,
            ),
            Endpoint(
                "POST", "/update", lambda call: updates.start(host.config, call.body),
                "Start to switch this node to another program", request=updates.UpdateRequest,
            ),
            Endpoint(
                "GET", "/update/store", lambda _: updates.check_store(host.config),
                "Check that this node's store is in a quorum",
            ),
            Endpoint(
                "POST", "/mesh", lambda _: host.enter_mesh(), "Put this host, and all that join later, on WireGuard",
            ),
            Endpoint(
                "POST", "/tokens", lambda call: host.join_server.issue(call.body.valid_s), 
                "Let one new node join",
                JoinToken,
                request=JoinTokenRequest,
            ),
            Endpoint(
                "POST", "/authority", lambda _: rotation.generate(host.config), "Generate a CA without storing it",
                NewAuthority,
            ),
            Endpoint(
                "POST", "/authority/{step}", lambda call: rotation.run_step(host.config, call.path["step"], call.body),
                "Run one step of replacing the CA: trust, switch, drop or verify", request=NewAuthority,
            ),
            Endpoint(
                "POST", "/cli-config", lambda _: rotation.configure_cli(host.config),
                "Write the cluster's current key to root's flynn configuration",
            ),
            Endpoint("GET", "/volumes", self.volumes, "List volumes", list[Volume]),
            Endpoint("GET", "/volumes/{name}", self.get_volume, "Show one volume", Volume),
            Endpoint("PUT", "/volumes/{name}", self.reserve_volume, "Create an empty volume, unless it exists"),
            Endpoint(
                "POST", "/volumes/{name}/rename", self.rename_volume, "Rename an unused volume",
                query={"to": "the new name"},
            ),
            Endpoint(
                "POST", "/volumes/{name}/pull", self.pull_volume, "Copy an unused volume from another node, verified",
                request=VolumeSource,
            ),
            Endpoint(
                "POST", "/volumes/{name}/digest", lambda call: host.volumes.digest(call.path["name"]),
                "Compute the SHA-256 of an unused volume's content", str,
            ),
            Endpoint("DELETE", "/volumes/{name}", self.remove_volume, "Delete an unused volume"),
            Endpoint(
                "POST", "/volumes/{name}/content", lambda call: host.volumes.send(call, call.path["name"]),
                "Read a volume as it is now, as a tar; jobs that use it are held still while it is copied", bytes,
                kind="bytes", query={"unused": "read it in place, and refuse if a job uses it"},
            ),
            Endpoint(
                "PUT", "/volumes/{name}/content", lambda call: host.volumes.receive(call, call.path["name"]),
                "Make an unused volume, or a new one, what such a tar holds", request=bytes,
            ),
            Endpoint(
                "POST", "/volumes/{name}/resize", self.resize_volume,
                "Let an unused volume hold more, or give it a bound", Volume,
                query={"size_bytes": "how much it is to hold; it never shrinks"},
            ),
            Endpoint("GET", "/volumes/{name}/snapshots", self.snapshots, "List a volume's snapshots",
                     list[VolumeSnapshot]),
            Endpoint("GET", "/snapshots", self.snapshots, "List all volumes' snapshots", list[VolumeSnapshot]),
            Endpoint(
                "PUT", "/volumes/{name}/snapshots/{snapshot}", self.make_snapshot, "Copy a volume as it is now",
                VolumeSnapshot, query={"freeze": "hold jobs that use it still meanwhile, instead of refusing"},
            ),
            Endpoint(
                "POST", "/volumes/{name}/snapshots/{snapshot}/restore", self.restore_snapshot,
                "Make an unused volume what it was",
            ),
            Endpoint("DELETE", "/volumes/{name}/snapshots/{snapshot}", self.remove_snapshot, "Delete a snapshot"),
            Endpoint(
                "GET", "/df", self.df, "Measure what takes the host's disk", list[DiskUse],
                query={"volumes": "each volume and snapshot instead"},
            ),
            Endpoint(
                "POST", "/gc", self.gc, "Remove what nobody needs: ended jobs, layers and blobs by age",
                list[RemovedObject],
                query={"dry_run": "only say what", "pressure": "as if the disk were full: any age, and unused images"},
            ),
            Endpoint(
                "POST", "/shutdown", self.shutdown, "Stop hostd",
                query={"jobs": "and every job, and all that hostd has made in the kernel"},
            ),
        ]  # fmt: skip


async def _measured(host: HostService, interval_s: float, *, has_pressure: bool) -> AsyncIterator[Stats]:
    while True:
        yield await host.stats(has_pressure=has_pressure)
        await asyncio.sleep(interval_s)


async def _follow_job(jobs: JobManager, job_id: str, read: Callable[[], T]) -> AsyncIterator[T]:
    """Follow one job from before its first line to its end."""
    async for found in jobs.logs.follow(job_id, read):
        yield found
    if await _is_to_come(jobs, job_id):
        async for found in jobs.logs.follow(job_id, read):
            yield found


async def _is_to_come(jobs: JobManager, job_id: str) -> bool:
    """Wait for a log that has yet to be opened; say whether there was one to wait for."""
    has_waited = False
    while job_id in jobs.records and jobs.records.get(job_id).job.status not in ENDED:
        run = jobs.run_of(job_id)
        if run is not None:
            has_waited = has_waited or run.output is None
            await run.launched_or_ended.wait()
            return has_waited
        has_waited = True
        await asyncio.sleep(_TAKE_UP_S)
    return has_waited


async def _all_of(read: Callable[[], T]) -> AsyncIterator[T]:
    """Yield what is there, leaving the loop to others in between."""
    while found := read():
        yield found
        await asyncio.sleep(0)


class Merged:
    """The logs of all jobs that have some labels, as one."""

    def __init__(self, jobs: JobManager, labels: dict[str, str], lines: int | None, stream: int | None) -> None:
        self._jobs = jobs
        self._labels = labels
        self._lines = lines
        self._stream = stream
        self._readers: dict[str, LogReader] = {}
        self._living: set[str] = set()
        self._opened = asyncio.Event()
        self._queue: asyncio.Queue[list[LogLine] | ServiceError] = asyncio.Queue(_FOLLOW_QUEUE)

    def _open(self) -> None:
        for job in self._jobs.list(self._labels):
            if job.status not in ENDED:
                self._living.add(job.spec.id)
            self._readers[job.spec.id] = self._jobs.logs.reader(
                job.spec.id, job.spec.labels, lines=self._lines, stream=self._stream
            )

    def _is_wanted(self, line: LogLine) -> bool:
        return self._stream is None or line.stream == self._stream

    def _merged(self) -> Iterator[LogLine]:
        readers = self._readers.values()
        # A line from the future was written under a wrong clock. Key 0 keeps it behind its job's previous line.
        horizon = clock.now_s() + 10
        lines = heapq.merge(*(each.iterate() for each in readers), key=lambda line: line.at if line.at < horizon else 0)
        wanted = filter(self._is_wanted, lines)
        return wanted if self._lines is None else iter(list(wanted)[-self._lines :] if self._lines else [])

    async def read(self, *, is_following: bool = False) -> AsyncIterator[list[LogLine]]:
        """Yield what is there, then, if `is_following`, what `watch`, a task of the caller, brings."""
        try:
            self._open()
            merged = self._merged()
            async for batch in _all_of(lambda: list(islice(merged, _LINES_PER_TURN))):
                yield batch
            self._opened.set()
            while is_following:
                item = await self._queue.get()
                if isinstance(item, ServiceError):
                    raise item
                yield item
        finally:
            for reader in self._readers.values():
                reader.close()

    async def watch(self) -> None:
        """Bring what comes, also from jobs that are new, for ever."""
        await self._opened.wait()
        try:
            async with asyncio.TaskGroup() as followers:
                async for event in self._jobs.records.watch(self._labels):
                    if event.job is not None and event.kind in ("snapshot", "created"):
                        self._join(event.job, followers)
        except* ServiceError as group:
            await self._queue.put(cast(ServiceError, group.exceptions[0]))

    def _join(self, job: Job, followers: asyncio.TaskGroup) -> None:
        reader = self._readers.get(job.spec.id)
        if reader is None:
            reader = self._jobs.logs.reader(job.spec.id, job.spec.labels)
        elif job.spec.id not in self._living:
            return  # it had ended before we read it
        followers.create_task(self._pass_on(reader))

    async def _pass_on(self, reader: LogReader) -> None:
        with closing(reader):
            async for lines in _follow_job(self._jobs, reader.job_id, reader.read):
                if wanted := [line for line in lines if self._is_wanted(line)]:
                    await self._queue.put(wanted)
