"""hostd's HTTP API: the endpoint tables, and thin handlers that delegate to the job manager and the host.

Access to the API is equivalent to root on the host. The Unix socket is therefore in a directory with mode 0700, which
is mounted only into the platform's own jobs.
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

from discovery import clock
from discovery.wire.errors import Invalid, NotFound, ServiceError
from discovery.wire.http import server
from discovery.wire.http.server import Endpoint, RequestContext
from discovery.wire.version import VERSION
from hostd.client import HostClient
from hostd.errors import HostFull
from hostd.fencing import Fence
from hostd.host.service import HostService
from hostd.jobs.attach import attach_client, exec_client
from hostd.jobs.execs import ExecManager
from hostd.jobs.jobs import JobManager
from hostd.logs import raw
from hostd.logs.lines import LINE_MAX_BYTES, LineBlock
from hostd.logs.raw import FrameReader
from hostd.logs.reader import LogReader
from hostd.logs.search import search_logs
from hostd.node import rotation, self_update, updates
from hostd.types.cluster import ClusterReport, HostStatus, JoinToken, JoinTokenRequest, NewCa, NodeReport, NodeStatus
from hostd.types.conditions import Condition
from hostd.types.disk_usage import DiskUsageEntry, RemovedObject
from hostd.types.files import FileScan, FileSelection, FileSummary, RetainedFiles
from hostd.types.images import (
    HostImage,
    ImageSet,
    ImageUser,
    LayerList,
    PruneResult,
    RuntimeLocation,
    RuntimeUse,
    StackRuntime,
)
from hostd.types.jobs import TERMINAL_JOB_STATUSES, ExecSpec, ExecStarted, Job, JobEvent, JobSpec, SignalRequest
from hostd.types.logs import ALL_TIME, LOG_BUFFER_MIN_BYTES, LogDrainProgress, LogLine, LogPeriod, LogSearch, LogTail
from hostd.types.network import PortWithdrawal
from hostd.types.platform import API_VERSION
from hostd.types.stats import Stats, UsageReport, UsageSums
from hostd.types.volumes import (
    VOLUME_MAX_BYTES,
    VOLUME_MIN_BYTES,
    CloneSpace,
    NewVolumeClone,
    SnapshotOutcome,
    Volume,
    VolumeSnapshot,
    VolumeSource,
)

T = TypeVar("T")
_LINES_MAX = 1_000_000
_LINES_PER_BATCH = 500
_QUEUED_BATCHES_MAX = 2
_ADOPTION_POLL_INTERVAL_S = 0.05
"""The interval between checks of whether a restarted hostd has adopted the job."""
_OUTPUT_BUFFER_BYTES = 1024 * 1024
_LABEL_QUERY = {"label": "only jobs with this label, as KEY=VALUE; may be repeated"}


def _query_labels(request: RequestContext) -> dict[str, str]:
    """Parse the repeated query parameter `label=KEY=VALUE`. Raises `Invalid` if one is malformed."""
    labels = {}
    for text in request.raw.query_params.getlist("label"):
        key, equals, value = text.partition("=")
        if not equals or not key:
            raise Invalid(f"invalid label filter {text!r}", hint="use label=KEY=VALUE")
        labels[key] = value
    return labels


def _query_line_count(request: RequestContext) -> int | None:
    return request.query_int("lines", 0, high=_LINES_MAX) if request.query.get("lines") else None


def _query_stream(request: RequestContext) -> int | None:
    return request.query_int("stream", 0, high=2) if request.query.get("stream") else None


class LogStart(TypedDict):
    """The query parameters that select where to start reading a log."""

    from_position: int
    start_time_s: float
    lines: int | None


def _query_start(request: RequestContext) -> LogStart:
    return LogStart(
        from_position=request.query_int("since", 0),
        start_time_s=request.query_int("since_ms", 0) / 1000,
        lines=_query_line_count(request),
    )


def _query_period(request: RequestContext) -> LogPeriod:
    period = LogPeriod(request.query_int("since_ms", 0), request.query_int("until_ms", 0))
    if period.until_ms and request.query_flag("follow"):
        raise Invalid("until_ms cannot be combined with follow", hint="omit one of them")
    return period


class HostApi:
    """The API of one host."""

    def __init__(self, jobs: JobManager, execs: ExecManager, host: HostService, fence: Fence) -> None:
        self._fence = fence
        self._jobs = jobs
        self._execs = execs
        self._host = host

    # jobs

    async def list_jobs(self, request: RequestContext) -> list[Job]:
        return self._jobs.list(_query_labels(request), active_only=request.query_flag("active"))

    async def active_jobs(self, _: RequestContext) -> list[Job]:
        return self._jobs.list({}, active_only=True)

    async def get_job(self, request: RequestContext) -> Job:
        if request.query_flag("wait"):
            return await self._jobs.wait(request.path["id"])
        return self._jobs.records.get(request.path["id"]).job

    async def put_job(self, request: RequestContext) -> Job:
        spec: JobSpec = request.body
        if spec.id != request.path["id"]:
            raise Invalid(f"the job ID is {request.path['id']!r} in the path, but {spec.id!r} in the body")
        return await self._jobs.start(spec)

    async def stop_job(self, request: RequestContext) -> Job:
        return await self._jobs.stop(request.path["id"], wait=request.query_flag("wait"))

    async def signal_job(self, request: RequestContext) -> None:
        if not 1 <= request.body.number <= 64:
            raise Invalid(f"invalid signal {request.body.number}", hint="use a number from 1 to 64")
        await self._jobs.signal(request.path["id"], request.body.number)

    async def tunnel(self, request: RequestContext) -> Response:
        return await self._jobs.tunnels.serve(self._jobs.run_of(request.path["id"]), request)

    async def exec_detached(self, request: RequestContext) -> ExecStarted:
        run = await self._execs.start(request.path["id"], request.body)
        run.detach()
        return ExecStarted(id=run.id, job_id=run.job_id, pid=run.pid)

    # logs

    async def job_log(self, request: RequestContext) -> Response:
        job_id = request.path["id"]
        job = self._jobs.records.get(job_id).job
        max_bytes = _line_max_bytes(_query_buffer_bytes(request))
        start, end_time_s = _query_start(request), _query_period(request).until_ms / 1000
        reader = self._jobs.logs.reader(
            job_id, job.spec.labels, line_max_bytes=max_bytes, end_time_s=end_time_s, **start
        )

        async def batches() -> AsyncIterator[list[LogLine]]:
            async for blocks in self._read_or_follow(request, reader.blocks):
                for batch in _batches_of(reader, blocks):
                    yield batch

        with closing(reader):
            return await server.send_events(request, batches())

    async def job_log_raw(self, request: RequestContext) -> Response:
        job_id, stream = request.path["id"], _query_stream(request)
        self._jobs.records.get(job_id)
        logs = self._jobs.logs
        start = logs.start_position(job_id, stream=stream, **_query_start(request))
        with closing(FrameReader(logs.directory(job_id), start, stream=stream)) as reader:
            batches = self._read_or_follow(request, reader.read)
            return await server.send_stream(
                request, batches, "application/octet-stream", raw.KEEPALIVE_FRAME, buffer_bytes=_OUTPUT_BUFFER_BYTES
            )

    def _read_or_follow(self, request: RequestContext, read: Callable[[], T]) -> AsyncIterator[T]:
        return (
            _follow_job(self._jobs, request.path["id"], read) if request.query_flag("follow") else _read_batches(read)
        )

    async def search_log(self, request: RequestContext) -> Response:
        search = LogSearch.from_json(request.query.get("search", "{}"))
        jobs = [job.spec for job in self._jobs.list(_query_labels(request))]

        async def page() -> AsyncIterator[list[LogLine]]:  # As a stream, the search ends if the client leaves.
            yield await search_logs(self._jobs.logs, jobs, search)

        return await server.send_events(request, page())

    async def log(self, request: RequestContext) -> Response:
        labels, prefix = _query_labels(request), request.query.get("prefix", "")
        merged_log = MergedLog(
            self._jobs,
            labels,
            _query_line_count(request),
            _query_stream(request),
            prefix,
            buffer_bytes=_query_buffer_bytes(request),
            period=_query_period(request),
        )
        if not request.query_flag("follow"):
            return await server.send_events(request, merged_log.read())
        async with asyncio.TaskGroup() as group:
            watcher = group.create_task(merged_log.watch())
            try:
                return await server.send_events(request, merged_log.read(follow=True))
            finally:
                watcher.cancel()

    # the host

    async def conditions(self, _: RequestContext) -> list[Condition]:
        return list(self._host.conditions.current())

    async def time(self, _: RequestContext) -> float:
        return clock.now_s()

    async def image_user(self, request: RequestContext) -> ImageUser:
        return await self._host.images.user(request.path["name"], request.query.get("user", ""))

    async def build_image(self, request: RequestContext) -> Response:
        lines = self._host.images.build(request.path["name"], is_fresh=request.query_flag("fresh"))
        return await server.send_events(request, lines)

    async def patch_images(self, request: RequestContext) -> Response:
        return await server.send_events(request, self._host.images.patch(request.query.get("names", "").split(",")))

    async def blob(self, request: RequestContext) -> Response:
        return FileResponse(self._host.images.blob(request.path["digest"]), media_type="application/octet-stream")

    async def remove_node(self, request: RequestContext) -> None:
        cluster, id = self._host.cluster, request.path["id"]
        if not request.query_flag("force") and id in cluster.nodes and id != self._host.config.host_id:
            await cluster.records.check_no_volumes(id)
        await cluster.remove(id)

    # volumes and disk space

    async def volumes(self, request: RequestContext) -> list[Volume]:
        # The name of a per-node volume does not include its app, so take that from the jobs that used it.
        specs = (job.spec for job in self._jobs.list({}))
        apps = {mount.name: spec.labels.get("app_name", "") for spec in specs for mount in spec.volumes}
        volumes = [replace(item, app=item.app or apps.get(item.name, "")) for item in self._host.volumes.list()]
        return (
            [await self._host.volumes.with_usage(item) for item in volumes] if request.query_flag("usage") else volumes
        )

    async def get_volume(self, request: RequestContext) -> Volume:
        volume = self._host.volumes.get(request.path["name"])
        return await self._host.volumes.with_usage(volume) if request.query_flag("usage") else volume

    async def reserve_volume(self, request: RequestContext) -> None:
        try:
            await asyncio.to_thread(self._host.volumes.store.reserve, request.path["name"])
        except OSError as error:
            raise HostFull(
                f"cannot create volume {request.path['name']}: {error.strerror}",
                hint="run `hostd df` to check disk usage",
            ) from error

    async def rename_volume(self, request: RequestContext) -> None:
        await asyncio.to_thread(self._host.volumes.store.rename, request.path["name"], request.query.get("to", ""))

    async def pull_volume(self, request: RequestContext) -> None:
        source: VolumeSource = request.body
        if source.host_id not in self._host.cluster.nodes:
            raise NotFound(f"node {source.host_id[:80]!r} not found", hint="run `hostd nodes` to list the nodes")
        async with HostClient(f"unix://{self._host.config.api_socket.parent}/nodes/{source.host_id}.sock") as peer:
            await self._host.volumes.pull(request.path["name"], peer, source.name)

    async def remove_volume(self, request: RequestContext) -> None:
        await asyncio.to_thread(self._host.volumes.store.remove, request.path["name"])

    async def resize_volume(self, request: RequestContext) -> Volume:
        size_bytes = request.query_int("size_bytes", 0, low=VOLUME_MIN_BYTES, high=VOLUME_MAX_BYTES)
        if not size_bytes:
            raise Invalid("size_bytes is required", hint="set it to the volume's new size")
        return await self._host.volumes.resize(request.path["name"], size_bytes)

    async def stats(self, request: RequestContext) -> Stats | Response:
        if request.query_flag("follow"):
            interval_s = request.query_int("interval_s", 2, low=1, high=60)
            return await server.send_events(
                request, _sample_stats(self._host, interval_s, include_pressure=request.query_flag("pressure"))
            )
        return await self._host.stats(include_pressure=request.query_flag("pressure"))

    async def usage(self, _: RequestContext) -> UsageReport:
        return self._host.recorder.report()

    async def usage_history(self, request: RequestContext) -> list[UsageSums | None]:
        step_s, count, now_ms = (request.query_int(name, 0) for name in ("step_s", "count", "now_ms"))
        return await self._host.recorder.history(request.query.get("app", ""), step_s, count, now_ms / 1000)

    async def metrics(self, _: RequestContext) -> Response:
        from discovery.wire.prometheus import CONTENT_TYPE  # Most nodes are never scraped.

        return Response(await self._host.metrics(), headers={"Content-Type": CONTENT_TYPE})

    async def snapshots(self, request: RequestContext) -> list[VolumeSnapshot]:
        return list(await asyncio.to_thread(self._host.volumes.store.snapshots, request.path.get("name", "")))

    async def create_snapshot(self, request: RequestContext) -> VolumeSnapshot:
        name, snapshot = request.path["name"], request.path["snapshot"]
        return await self._host.volumes.snapshot(name, snapshot, may_freeze=request.query_flag("freeze"))

    async def restore_snapshot(self, request: RequestContext) -> None:
        await asyncio.to_thread(self._host.volumes.store.restore, request.path["name"], request.path["snapshot"])

    async def remove_snapshot(self, request: RequestContext) -> None:
        await asyncio.to_thread(
            self._host.volumes.store.remove_snapshot, request.path["name"], request.path["snapshot"]
        )

    async def df(self, request: RequestContext) -> list[DiskUsageEntry]:
        return await (self._host.gc.df_volumes() if request.query_flag("volumes") else self._host.gc.df())

    async def gc(self, request: RequestContext) -> list[RemovedObject]:
        return await self._host.gc.gc(
            is_dry_run=request.query_flag("dry_run"), has_disk_pressure=request.query_flag("pressure")
        )

    async def shutdown(self, request: RequestContext) -> None:
        self._host.shut_down(stop_jobs=request.query_flag("jobs"))

    def application(self, authorize: server.Authorize | None = None) -> server.Application:
        """Create the ASGI application for one listener."""
        endpoints = self._fence.protect(self.endpoints())
        return server.application("hostd", VERSION, endpoints, authorize, api_version=API_VERSION)

    def endpoints(self) -> list[Endpoint]:
        """Return all endpoints. They are matched in this order."""
        return [
            *self._job_endpoints(),
            *self._file_endpoints(),
            *self._log_endpoints(),
            *self._host_endpoints(),
            *self._image_endpoints(),
            *self._cluster_endpoints(),
            *self._volume_endpoints(),
            *self._snapshot_endpoints(),
        ]

    def _job_endpoints(self) -> list[Endpoint]:
        jobs = self._jobs
        wait_query = {"wait": "wait until the job has ended before responding"}
        return [
            Endpoint(
                "GET", "/jobs", self.list_jobs, "List jobs", list[Job],
                query=_LABEL_QUERY | {"active": "only jobs that have not ended"},
            ),
            Endpoint("GET", "/jobs/{id}", self.get_job, "Get a job", Job, query=wait_query),
            Endpoint(
                "POST", "/fence", self.active_jobs,
                "Wait for the commands of earlier leaders, then list the jobs that have not ended", list[Job],
            ),
            Endpoint("PUT", "/jobs/{id}", self.put_job, "Submit a job", Job, request=JobSpec),
            Endpoint(
                "POST", "/jobs/{id}/stop", self.stop_job, "Deregister, drain and stop a job", Job, query=wait_query,
            ),
            Endpoint("POST", "/jobs/{id}/signal", self.signal_job, "Send a signal to a job", request=SignalRequest),
            Endpoint(
                "DELETE", "/jobs/{id}", lambda request: jobs.remove(request.path["id"]),
                "Delete an ended job and its log",
            ),
            Endpoint(
                "GET", "/jobs/{id}/attach", partial(attach_client, jobs), "Attach to a job's input and output",
                kind="websocket", query={"logs": "replay the job's earlier output first"},
            ),
            Endpoint(
                "GET", "/jobs/{id}/exec", partial(exec_client, self._execs),
                "Run a command inside a job and attach to it. The first message is an ExecSpec, as text",
                kind="websocket",
            ),
            Endpoint(
                "GET", "/jobs/{id}/tunnel", self.tunnel, "Connect to a TCP port on a job's loopback interface",
                kind="websocket", query={"port": "the port; without it, only check that the job allows a tunnel"},
            ),
            Endpoint(
                "POST", "/jobs/{id}/exec", self.exec_detached,
                "Run a detached command inside a job and discard its output", ExecStarted, request=ExecSpec,
            ),
            Endpoint(
                "GET", "/events",
                lambda request: server.send_events(request, jobs.records.watch(_query_labels(request))),
                "Stream a snapshot of the jobs, then their changes", JobEvent, kind="sse", query=_LABEL_QUERY,
            ),
        ]  # fmt: skip

    def _file_endpoints(self) -> list[Endpoint]:
        host = self._host
        return [
            Endpoint(
                "POST", "/jobs/{id}/files/scan", lambda request: host.files.scan(request.path["id"], request.body),
                "Summarize the files that a running job has written", FileSummary, request=FileScan,
            ),
            Endpoint(
                "POST", "/jobs/{id}/files/content",
                lambda request: host.files.send_written(request, request.path["id"], request.body),
                "Export files that a running job has written as a tar archive", bytes,
                request=FileSelection, kind="bytes",
            ),
            Endpoint(
                "POST", "/jobs/{id}/runtime-use",
                lambda request: host.files.runtime_use(request.path["id"], request.body),
                "Find the copies of Node.js or Python that a job runs", RuntimeUse, request=RuntimeLocation,
            ),
            Endpoint(
                "POST", "/jobs/{id}/pause", lambda request: host.files.pause(request.path["id"]),
                "Stop all processes of a job",
            ),
            Endpoint(
                "POST", "/jobs/{id}/resume", lambda request: host.files.resume(request.path["id"]),
                "Continue all processes of a job",
            ),
            Endpoint(
                "POST", "/jobs/{id}/retained-files/content",
                lambda request: host.files.send_retained(request, request.path["id"], request.body),
                "Export retained files of an ended job as a tar archive", bytes, request=FileSelection, kind="bytes",
            ),
            Endpoint(
                "GET", "/apps/{id}/retained-files", lambda request: host.files.retained.records_of(request.path["id"]),
                "List the retained files of an app's ended jobs", list[RetainedFiles],
            ),
            Endpoint(
                "DELETE", "/apps/{id}/retained-files",
                lambda request: host.files.retained.remove_app(request.path["id"]),
                "Delete the retained files of an app's ended jobs",
            ),
        ]  # fmt: skip

    def _log_endpoints(self) -> list[Endpoint]:
        tail_query = {"follow": "keep streaming new lines", "lines": "start with this many of the most recent lines"}
        stream_query = {"stream": "only this stream: 0 (hostd), 1 (stdout) or 2 (stderr)"}
        buffer_query = {"buffer_bytes": "split lines above 16 KiB so that one of each job fits into this size"}
        prefix_query = {"prefix": "only lines that start with this text"}
        from_query = {"since_ms": "only lines written at or after this time, in milliseconds since the epoch"}
        until_query = {"until_ms": "only lines written before this time, in milliseconds since the epoch"}
        since_query = {"since": "only lines after this sequence number"} | from_query
        return [
            Endpoint(
                "GET", "/jobs/{id}/log", self.job_log, "Read a job's log", LogLine, kind="sse",
                query=tail_query | since_query | until_query | buffer_query,
            ),
            Endpoint(
                "GET", "/jobs/{id}/log/raw", self.job_log_raw,
                "Read a job's log as binary frames, in the format of `hostd.logs.raw`", bytes,
                kind="bytes", query=tail_query | since_query | stream_query,
            ),
            Endpoint(
                "GET", "/log", self.log, "Read the merged logs of several jobs", LogLine, kind="sse",
                query=_LABEL_QUERY | tail_query | from_query | until_query | stream_query | prefix_query | buffer_query,
            ),
            Endpoint(
                "GET", "/log/search", self.search_log, "Search the stored logs of several jobs", LogLine, kind="sse",
                query=_LABEL_QUERY | {"search": "a `hostd.types.logs.LogSearch`, as JSON"},
            ),
        ]  # fmt: skip

    def _host_endpoints(self) -> list[Endpoint]:
        host = self._host
        return [
            Endpoint("GET", "/status", lambda _: host.status(), "Get the host's status", HostStatus),
            Endpoint("GET", "/conditions", self.conditions, "List this node's current problems", list[Condition]),
            Endpoint("GET", "/time", self.time, "Read the wall clock, in seconds since the epoch", float),
            Endpoint("GET", "/report", lambda _: host.report(), "Describe this node and the store", NodeReport),
            Endpoint(
                "POST", "/router/withdrawals", lambda request: host.routers.confirm_locally(request.body),
                "Wait until this node's routers have stopped using deregistered ports", request=PortWithdrawal,
            ),
            Endpoint(
                "GET", "/stats", self.stats, "Get the resource usage of the node and of each running job", Stats,
                query={
                    "follow": "stream samples as Server-Sent Events",
                    "interval_s": "seconds between samples, 1 to 60 (default 2)",
                    "pressure": "include pressure stall information (PSI) for each job",
                },
            ),
            Endpoint("GET", "/usage", self.usage, "Get the latest usage of the node and each app", UsageReport),
            Endpoint(
                "GET", "/usage/history", self.usage_history, "Get recorded usage", list[UsageSums | None],
                query={
                    "app": "an app's ID; the default is the whole node",
                    "step_s": "the length of a period: 10, 300 or 3600",
                    "count": "the number of periods",
                    "now_ms": "the caller's Unix time",
                },
            ),
            Endpoint("GET", "/metrics", self.metrics, "Get metrics in the Prometheus text format", bytes, kind="bytes"),
            Endpoint(
                "GET", "/df", self.df, "Get disk usage by kind of object", list[DiskUsageEntry],
                query={"volumes": "list each volume and snapshot instead"},
            ),
            Endpoint(
                "POST", "/gc", self.gc, "Delete old ended jobs, and old unused layers and blobs", list[RemovedObject],
                query={
                    "dry_run": "only list what would be deleted",
                    "pressure": "act as if the disk were full: ignore age, and also delete unused images",
                },
            ),
            Endpoint(
                "GET", "/programs/{id}", self_update.send_source, "Download a version's source", bytes, kind="bytes",
            ),
            Endpoint(
                "GET", "/update", lambda _: updates.status(host.config), "Get this node's versions and last update",
                updates.UpdateStatus,
            ),
            Endpoint(
                "POST", "/update", lambda request: updates.start(host.config, request.body),
                "Start switching this node to another version", request=updates.UpdateRequest,
            ),
            Endpoint(
                "GET", "/update/store", lambda _: updates.check_store(host.config),
                "Check that this node's store has a quorum",
            ),
            Endpoint(
                "POST", "/shutdown", self.shutdown, "Stop hostd",
                query={"jobs": "also stop all jobs and remove hostd's kernel state"},
            ),
        ]  # fmt: skip

    def _image_endpoints(self) -> list[Endpoint]:
        images = self._host.images
        return [
            Endpoint(
                "GET", "/images", lambda request: images.list(only_replaced=request.query_flag("replaced")),
                "List images", list[HostImage], query={"replaced": "only earlier versions of the platform's images"},
            ),
            Endpoint(
                "PUT", "/images", lambda request: images.adopt(request.body.images),
                "Replace the platform's images with those of another host", request=ImageSet,
            ),
            Endpoint(
                "POST", "/images/patch", self.patch_images,
                "Rebuild the images that have newer Debian packages, and stream the progress", str, kind="sse",
                query={"names": "the images to check and their parents, separated by commas"},
            ),
            Endpoint(
                "POST", "/layers/runtime", lambda request: images.runtime(request.body.layers),
                "Get the Debian release and the Node.js version in a stack", StackRuntime, request=LayerList,
            ),
            Endpoint(
                "GET", "/images/{name}", lambda request: images.get(request.path["name"]), "Get an image", HostImage,
            ),
            Endpoint(
                "GET", "/images/{name}/user", self.image_user, "Resolve a user name in an image", ImageUser,
                query={"user": "USER[:GROUP]; defaults to the image's user"},
            ),
            Endpoint(
                "POST", "/images/{name}/build", self.build_image,
                "Build an on-demand image and stream the progress. Disconnecting cancels the build", str, kind="sse",
                query={"fresh": "ignore the build cache and install the newest Debian packages"},
            ),
            Endpoint(
                "DELETE", "/images/{name}", lambda request: images.remove(request.path["name"]),
                "Delete an unused image",
            ),
            Endpoint(
                "POST", "/layers", lambda request: self._host.unpack_layers(request.body),
                "Fetch and unpack the layers of a job in advance", request=LayerList,
            ),
            Endpoint(
                "POST", "/images/prune", lambda _: images.prune(), "Delete layers that no image or job uses",
                PruneResult,
            ),
            Endpoint("GET", "/blobs/{digest}", self.blob, "Download a layer of an image", bytes, kind="bytes"),
        ]  # fmt: skip

    def _cluster_endpoints(self) -> list[Endpoint]:
        host = self._host
        return [
            Endpoint(
                "GET", "/cluster/report", lambda _: host.cluster_report(), "Collect the reports of all nodes",
                ClusterReport,
            ),
            Endpoint(
                "GET", "/log-drains", lambda _: host.log_drains.progress(), "Report this node's progress by log drain",
                dict[str, LogDrainProgress],
            ),
            Endpoint("GET", "/nodes", lambda _: host.cluster.statuses(), "List the cluster's nodes", list[NodeStatus]),
            Endpoint(
                "DELETE", "/nodes/{id}", self.remove_node, "Remove another node from the cluster",
                query={"force": "remove it even if it holds app data"},
            ),
            Endpoint(
                "POST", "/mesh", lambda _: host.enable_mesh(), "Enable the WireGuard mesh for the cluster",
            ),
            Endpoint(
                "POST", "/tokens", lambda request: host.join_server.issue(request.body.ttl_s),
                "Create a token that lets one node join", JoinToken, request=JoinTokenRequest,
            ),
            Endpoint(
                "POST", "/authority", lambda _: rotation.generate(host.config), "Generate a CA without storing it",
                NewCa,
            ),
            Endpoint(
                "POST", "/authority/{step}",
                lambda request: rotation.run_step(host.config, request.path["step"], request.body),
                "Run one step of replacing the CA: trust, issue, switch, drop or verify", request=NewCa,
            ),
            Endpoint(
                "POST", "/encryption-key", lambda _: host.encryption.rotate(),
                "Rewrite the node's store and job database with a new key",
            ),
            Endpoint(
                "POST", "/cli-config", lambda _: rotation.configure_cli(host.config),
                "Write the cluster's current key to root's flynn configuration",
            ),
        ]  # fmt: skip

    def _volume_endpoints(self) -> list[Endpoint]:
        volumes, usage_query = self._host.volumes, {"usage": "also measure the usage"}
        return [
            Endpoint("GET", "/volumes", self.volumes, "List volumes", list[Volume], query=usage_query),
            Endpoint("GET", "/volumes/{name}", self.get_volume, "Get a volume", Volume, query=usage_query),
            Endpoint("PUT", "/volumes/{name}", self.reserve_volume, "Create an empty volume, unless it exists"),
            Endpoint(
                "POST", "/volumes/{name}/rename", self.rename_volume, "Rename an unused volume",
                query={"to": "the new name"},
            ),
            Endpoint(
                "POST", "/volumes/{name}/pull", self.pull_volume,
                "Copy an unused volume from another node and verify the copy", request=VolumeSource,
            ),
            Endpoint(
                "POST", "/volumes/{name}/clone", lambda request: volumes.clone(request.path["name"], request.body),
                "Copy one instant of a volume to a new volume", SnapshotOutcome, request=NewVolumeClone,
            ),
            Endpoint(
                "GET", "/volumes/{name}/clone-space", lambda request: volumes.clone_space(request.path["name"]),
                "Get the disk space that a clone of a volume needs", CloneSpace,
            ),
            Endpoint(
                "POST", "/volumes/{name}/digest", lambda request: volumes.digest(request.path["name"]),
                "Compute the SHA-256 of an unused volume's content", str,
            ),
            Endpoint("DELETE", "/volumes/{name}", self.remove_volume, "Delete an unused volume"),
            Endpoint(
                "POST", "/volumes/{name}/content", lambda request: volumes.send(request, request.path["name"]),
                "Export a snapshot of a volume as a tar archive", bytes, kind="bytes",
                query={
                    "unused": "read it in place, and fail if a job uses it",
                    "pause_max_s": "read the files in use if a snapshot would pause writes for longer",
                },
            ),
            Endpoint(
                "PUT", "/volumes/{name}/content", lambda request: volumes.receive(request, request.path["name"]),
                "Replace the content of an unused or new volume with a tar archive", request=bytes,
            ),
            Endpoint(
                "POST", "/volumes/{name}/resize", self.resize_volume,
                "Grow a volume, or set the size limit of an unused one", Volume,
                query={"size_bytes": "the new size, which cannot be smaller than the current one"},
            ),
        ]  # fmt: skip

    def _snapshot_endpoints(self) -> list[Endpoint]:
        path = "/volumes/{name}/snapshots"
        return [
            Endpoint("GET", "/snapshots", self.snapshots, "List the snapshots of all volumes", list[VolumeSnapshot]),
            Endpoint("GET", path, self.snapshots, "List a volume's snapshots", list[VolumeSnapshot]),
            Endpoint(
                "PUT", path + "/{snapshot}", self.create_snapshot, "Create a snapshot", VolumeSnapshot,
                query={"freeze": "freeze the jobs that use the volume, instead of failing"},
            ),
            Endpoint("POST", path + "/{snapshot}/restore", self.restore_snapshot, "Restore an unused volume"),
            Endpoint("DELETE", path + "/{snapshot}", self.remove_snapshot, "Delete a snapshot"),
        ]  # fmt: skip


async def _sample_stats(host: HostService, interval_s: float, *, include_pressure: bool) -> AsyncIterator[Stats]:
    while True:
        yield await host.stats(include_pressure=include_pressure)
        await asyncio.sleep(interval_s)


async def _follow_job(jobs: JobManager, job_id: str, read: Callable[[], T]) -> AsyncIterator[T]:
    """Follow a job's log until the job ends, even if the log has not been opened yet."""
    async for batch in jobs.logs.follow(job_id, read):
        yield batch
    if await _wait_for_log(jobs, job_id):
        async for batch in jobs.logs.follow(job_id, read):
            yield batch


async def _wait_for_log(jobs: JobManager, job_id: str) -> bool:
    """Wait until the job has been launched or has ended. Return whether its log was not yet open at the call."""
    has_waited = False
    while job_id in jobs.records and jobs.records.get(job_id).job.status not in TERMINAL_JOB_STATUSES:
        run = jobs.run_of(job_id)
        if run is not None:
            has_waited = has_waited or run.output is None
            await run.launched_or_ended.wait()
            return has_waited
        has_waited = True
        await asyncio.sleep(_ADOPTION_POLL_INTERVAL_S)
    return has_waited


async def _read_batches(read: Callable[[], T]) -> AsyncIterator[T]:
    """Yield batches until `read` returns an empty one, letting other tasks run in between."""
    while batch := read():
        yield batch
        await asyncio.sleep(0)


def _query_buffer_bytes(request: RequestContext) -> int:
    return request.query_int("buffer_bytes", 0, low=0, high=2**30)


def _line_max_bytes(buffer_bytes: int, job_count: int = 1) -> int:
    """Return the size at which to split lines, so that one of each job fits into a buffer. 0 is an unlimited buffer."""
    if not buffer_bytes:
        return LINE_MAX_BYTES
    return min(LINE_MAX_BYTES, max(LOG_BUFFER_MIN_BYTES, buffer_bytes // job_count))


def _batches_of(reader: LogReader, blocks: list[LineBlock]) -> Iterator[list[LogLine]]:
    """Create the lines of blocks in batches, because a short line takes a hundred times its size as an object."""
    lines = (line for block in blocks for line in reader.lines_of(block))
    while batch := _next_batch(lines, LINE_MAX_BYTES):
        yield batch


def _next_batch(lines: Iterator[LogLine], max_bytes: int) -> list[LogLine]:
    batch, size_bytes = [], 0
    for line in islice(lines, _LINES_PER_BATCH):
        batch.append(line)
        size_bytes += len(line.text)
        if size_bytes >= max_bytes:
            break
    return batch


class MergedLog:
    """The logs of all jobs that have the given labels, merged by time. Only lines that start with `prefix` count."""

    def __init__(
        self,
        jobs: JobManager,
        labels: dict[str, str],
        line_count: int | None,
        stream: int | None,
        prefix: str = "",
        *,
        buffer_bytes: int = 0,
        period: LogPeriod = ALL_TIME,
    ) -> None:
        self._period = period
        self._buffer_bytes = buffer_bytes
        self._batch_bytes = _line_max_bytes(buffer_bytes)
        self._follower_count = 0
        self._enqueue_lock = asyncio.Lock()
        self._prefix = prefix
        self._jobs = jobs
        self._labels = labels
        self._line_count = line_count
        self._stream = stream
        self._tail = LogTail(line_count or 0)
        self._readers: dict[str, LogReader] = {}
        self._active_ids: set[str] = set()
        self._backlog_sent = asyncio.Event()
        self._queue: asyncio.Queue[list[LogLine] | ServiceError] = asyncio.Queue(_QUEUED_BATCHES_MAX)

    def _open(self) -> None:
        # The last matching lines can be anywhere in a log.
        line_count = None if self._prefix and self._line_count else self._line_count
        jobs = self._jobs.list(self._labels)
        for job in jobs:
            max_bytes = _line_max_bytes(self._buffer_bytes, len(jobs))
            if job.status not in TERMINAL_JOB_STATUSES:
                self._active_ids.add(job.spec.id)
            self._readers[job.spec.id] = self._jobs.logs.reader(
                job.spec.id,
                job.spec.labels,
                lines=line_count,
                stream=self._stream,
                line_max_bytes=max_bytes,
                start_time_s=self._period.since_ms / 1000,
                end_time_s=self._period.until_ms / 1000,
            )

    def _matches(self, line: LogLine) -> bool:
        return self._stream in (None, line.stream) and line.text.startswith(self._prefix)

    async def _stored_lines(self) -> AsyncIterator[list[LogLine]]:
        readers = self._readers.values()
        # A timestamp in the future came from a wrong clock. Sort key 0 emits that line right after its job's previous
        # line.
        max_timestamp_s = clock.now_s() + 10
        lines = iter(
            heapq.merge(
                *(reader.iterate() for reader in readers),
                key=lambda line: line.timestamp if line.timestamp < max_timestamp_s else 0,
            )
        )
        async for batch in _read_batches(lambda: _next_batch(lines, self._batch_bytes)):
            if self._line_count is None:
                yield list(filter(self._matches, batch))
                continue
            for line in filter(self._matches, batch):
                self._tail.append(line)
        remaining_lines = iter(self._tail)
        async for batch in _read_batches(lambda: _next_batch(remaining_lines, self._batch_bytes)):
            yield batch

    async def read(self, *, follow: bool = False) -> AsyncIterator[list[LogLine]]:
        """Yield the existing lines in batches, then new ones if `follow`.

        To follow, the caller must run `watch` concurrently.
        """
        try:
            self._open()
            async for batch in self._stored_lines():
                yield batch
            self._tail.close()
            self._backlog_sent.set()
            while follow:
                item = await self._queue.get()
                if isinstance(item, ServiceError):
                    raise item
                yield item
        finally:
            self._tail.close()
            for reader in self._readers.values():
                reader.close()

    async def watch(self) -> None:
        """Queue new lines for `read`, including those of jobs that start later. Runs until cancelled."""
        await self._backlog_sent.wait()
        try:
            async with asyncio.TaskGroup() as followers:
                async for event in self._jobs.records.watch(self._labels):
                    if event.job is not None and event.kind in ("snapshot", "created"):
                        self._start_follower(event.job, followers)
        except* ServiceError as group:
            await self._queue.put(cast(ServiceError, group.exceptions[0]))

    def _start_follower(self, job: Job, followers: asyncio.TaskGroup) -> None:
        reader = self._readers.get(job.spec.id)
        if reader is None:
            max_bytes = _line_max_bytes(self._buffer_bytes, self._follower_count + 1)
            reader = self._jobs.logs.reader(job.spec.id, job.spec.labels, line_max_bytes=max_bytes)
        elif job.spec.id not in self._active_ids:
            return  # the job had ended before `read` began, so its log is complete
        self._follower_count += 1
        followers.create_task(self._forward(reader))

    async def _forward(self, reader: LogReader) -> None:
        with closing(reader):
            async for blocks in _follow_job(self._jobs, reader.job_id, reader.blocks):
                await self._enqueue(reader, blocks)
        self._follower_count -= 1

    async def _enqueue(self, reader: LogReader, blocks: list[LineBlock]) -> None:
        async with self._enqueue_lock:  # Only one job's batch waits for a slow client.
            for lines in _batches_of(reader, blocks):
                if matching_lines := [line for line in lines if self._matches(line)]:
                    await self._queue.put(matching_lines)
