"""A fake host that serves hostd's API and simulates jobs.

A job's arguments select its behaviour:

    serve               comes up immediately
    never-up            runs but never comes up
    up-after 0.5        comes up after 0.5 s
    killed-after 0.1    comes up immediately and is killed 0.1 s later
    exit                exits with status 0
    crash 7             exits with status 7
    launch-after 2      takes 2 s to launch, then comes up
    launch-error        fails to launch
    invalid-spec        is rejected as invalid

If the arguments contain one of `programs`, the job runs as a real local process with `PORT` set.

`test_host_contract.py` runs the same tests against this fake and the real hostd.
"""

from __future__ import annotations

import asyncio
import io
import itertools
import os
import sys
import tarfile
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import msgspec
from starlette.responses import Response

from controller.server.job_files import is_below
from controller.state.fleet.kept_paths import COPY_PURPOSE
from discovery import clock
from discovery.client import Services, Store
from discovery.types import Instance
from discovery.wire.attach import frames
from discovery.wire.errors import AlreadyExists, Conflict, Internal, Invalid, NotFound, ServiceError, Unavailable
from discovery.wire.http.server import (
    RESPONSE_SENT,
    Endpoint,
    RequestContext,
    application,
    iter_body,
    iter_frames,
    listen_unix,
    open_websocket,
    send_events,
)
from hostd import admission
from hostd.errors import (
    FilesNotFound,
    HostFull,
    ImageNotFound,
    InvalidSpec,
    JobExists,
    JobNotFound,
    JobNotRunning,
    LaunchFailed,
    PauseTooLong,
    PortTaken,
    ReflinkUnsupported,
    VolumeInUse,
    VolumeMissing,
)
from hostd.fencing import Fence
from hostd.files.retained import has_retained_files
from hostd.node.ca import ensure_node_certificates
from hostd.types.cluster import ClusterReport, HostStatus, Node, NodeReport
from hostd.types.conditions import Condition
from hostd.types.file_names import is_code_path
from hostd.types.files import FileGroup, FileScan, FileSelection, FileSummary, RetainedFiles
from hostd.types.images import HostImage, LayerList, LayerRef
from hostd.types.jobs import (
    TEAM_LABEL,
    TERMINAL_JOB_STATUSES,
    ExecSpec,
    Job,
    JobEvent,
    JobSpec,
    SignalRequest,
    redact_secrets,
)
from hostd.types.logs import LogLine, LogSearch
from hostd.types.network import Port
from hostd.types.platform import API_VERSION, INTERNAL_ROUTES_META_KEY
from hostd.types.stats import HISTORY_POINT_COUNTS, JobStats, NodeStats, Stats, Usage, UsageReport, UsageSums
from hostd.types.volumes import (
    CloneSpace,
    NewVolumeClone,
    SnapshotOutcome,
    Volume,
    VolumeSource,
    VolumeUsage,
    parse_volume_name,
)
from tests.support.ports import free_port

LEASE_TTL_S = 600
DIGEST = "sha256:" + "a" * 64
LAYERS = (LayerRef(digest=DIGEST, size_bytes=1),)


class FakeHost:
    def __init__(self, id: str, run_dir: Path, discoverd: str, programs: Collection[str] = ()) -> None:
        self.id = id
        self.run_dir = run_dir
        self.socket = run_dir / "api" / "hostd.sock"
        self.discoverd = discoverd
        self.jobs: dict[str, Job] = {}
        self.starts: list[JobSpec] = []
        self.stops: list[str] = []
        self.attach_delay_s = 0.0
        self.written_files: dict[str, set[str]] = {}
        """By job ID, the paths of its databases and upload directories, and of code within those."""
        self.scan_gap = ""
        self.paused_job_ids: set[str] = set()
        self.exported_job_ids: set[str] = set()
        self.retained: dict[str, RetainedFiles] = {}
        self.memory_bytes_per_job = 0
        self.anon_memory_bytes_per_job = 0
        self.memory_available_bytes = 3 * 2**29
        self.lines: dict[str, list[LogLine]] = {}
        self.images = {
            name: HostImage(name=name, digest=DIGEST, layers=LAYERS)
            for name in ("system", "system-dashboard", "stack", "build")
        }
        self.volumes: set[str] = set()
        self.placeholders: set[str] = set()
        self.volume_sizes: dict[str, int] = {}
        self.used_volume_bytes: dict[str, int] = {}
        self.can_grow_mounted_volumes = True
        self.resize_error = ""
        self.has_stuck_volumes = False
        self.unpacked_layers: list[tuple[LayerRef, ...]] = []
        self.pulls: list[VolumeSource] = []
        self.pull_can_finish = asyncio.Event()
        self.pull_can_finish.set()
        self.clones: list[tuple[str, NewVolumeClone]] = []
        self.clone_can_finish = asyncio.Event()
        self.clone_can_finish.set()
        self.clone_space = CloneSpace(needed_bytes=2**20, available_bytes=2**40)
        self.clone_pause_s = 0.1
        self.has_reflinks = False
        self._cloning_names: set[str] = set()
        self._clone_lock = asyncio.Lock()
        self.cpu_cores_per_job = 0.0
        self.usage: dict[str, UsageSums] = {}
        self.history_lock = asyncio.Lock()
        self.stop_delay_s = 0.0
        self.start_delay_s = 0.0
        self.is_disk_full = False
        self.log_buffers_bytes: list[int] = []
        self.conditions: tuple[Condition, ...] = ()
        self.lost_nodes: tuple[Node, ...] = ()
        self.unavailable_start_count = 0
        self.history: list[tuple[str, str, str]] = []
        self._programs = programs
        if programs:  # Real daemons need certificates.
            ensure_node_certificates(run_dir / "tls", id, ["127.0.0.1"])
        self._group = asyncio.TaskGroup()
        self._tasks: list[asyncio.Task[None]] = []
        self._queues: dict[asyncio.Queue[JobEvent], None] = {}
        self._sequence = 0
        self._ports = itertools.count(55000)
        self._processes: dict[str, asyncio.subprocess.Process] = {}
        self._process_job_ids: set[str] = set()
        self._services: Services | None = None
        self._is_registered = False
        self.lease = 0

    # Job lifecycle

    def emit(self, kind: str, job: Job) -> None:
        self.jobs[job.spec.id] = job
        self.history.append((job.spec.id, job.spec.labels.get("release", ""), kind))
        if kind == "started" and job.is_up:  # A job without a service has no `up` event.
            self.history.append((job.spec.id, job.spec.labels.get("release", ""), "up"))
        self._sequence += 1
        event = msgspec.convert({"sequence": self._sequence, "kind": kind, "timestamp": clock.now_s()}, JobEvent)
        for queue in self._queues:
            queue.put_nowait(msgspec.structs.replace(event, job=job))

    def write_log(self, job_id: str, text: str, stream: int = 1) -> None:
        lines = self.lines.setdefault(job_id, [])
        labels, sequence = self.jobs[job_id].spec.labels, len(lines) + 1
        lines.append(
            LogLine(job_id=job_id, sequence=sequence, timestamp=clock.now_s(), stream=stream, text=text, labels=labels)
        )

    def up_jobs(self) -> list[Job]:
        return [job for job in self.jobs.values() if job.status == "running" and job.is_up]

    def running_jobs(self, type: str = "web") -> list[Job]:
        return [job for job in self.jobs.values() if job.status == "running" and job.spec.labels.get("type") == type]

    def fail_check(self, job_id: str, *, is_up: bool = False) -> None:
        """Report a job as unhealthy or, with `is_up`, as failing its visitors."""
        job = msgspec.structs.replace(self.jobs[job_id], is_up=is_up, health_problem="GET / responds with status 500")
        self.emit("up" if is_up else "down", job)

    def end(
        self, job_id: str, *, status: str = "crashed", exit_status: int = 137, is_stop_requested: bool = False
    ) -> None:
        """End a job. By default this simulates an unexpected `kill -9`."""
        job = self.jobs[job_id]
        if job.status not in TERMINAL_JOB_STATUSES:
            if job.is_up and self._is_registered:
                self._tasks.append(self._group.create_task(self._deregister_ended(job)))
            ended_job = msgspec.structs.replace(
                job,
                is_up=False,
                exit_status=exit_status,
                ended_at=clock.now_s(),
                status=status,
                is_stop_requested=is_stop_requested,
                end_reason="stopped" if is_stop_requested else "signaled" if exit_status > 128 else "exited",
            )
            self.paused_job_ids.discard(job_id)
            self._retain(ended_job)
            self.emit("ended", ended_job)

    def _retain(self, job: Job) -> None:
        paths = sorted(self.written_files.pop(job.spec.id, ()))
        if paths and has_retained_files(job.spec):
            self.retained[job.spec.id] = RetainedFiles(
                job_id=job.spec.id,
                host_id=self.id,
                app_id=job.spec.labels["app"],
                team_id=job.spec.labels.get(TEAM_LABEL, ""),
                process_type=job.spec.labels["type"],
                started_at=job.started_at,
                ended_at=job.ended_at,
                summary=FileSummary(data=FileGroup(count=len(paths), paths=tuple(paths))),
            )

    async def _simulate(self, spec: JobSpec) -> None:
        await asyncio.sleep(0)
        if self.jobs[spec.id].status != "pending":
            return
        self.jobs[spec.id] = msgspec.structs.replace(self.jobs[spec.id], status="starting")
        behaviour = spec.args[0]
        if behaviour == "launch-after":
            await asyncio.sleep(float(spec.args[1]))
        if spec.id not in self.jobs or self.jobs[spec.id].status != "starting":
            return
        job = self.jobs[spec.id]
        try:
            ports = self._launch(spec)
        except ServiceError as error:
            job = msgspec.structs.replace(job, status="failed", end_reason="start-failed", ended_at=clock.now_s())
            self.emit("ended", msgspec.structs.replace(job, error=error.to_body()))
            return
        is_up = not any(port.service for port in spec.ports)
        job = msgspec.structs.replace(
            job, status="running", started_at=clock.now_s(), pid=4242, ports=ports, is_up=is_up
        )
        self.emit("started", job)
        if self._is_real_process(spec):
            self._process_job_ids.add(spec.id)
            await self._run_process(spec, job)
            self._process_job_ids.remove(spec.id)
            return
        if behaviour == "crash":
            self.write_log(spec.id, "cannot find module express")
            self.end(spec.id, exit_status=int(spec.args[1]))
        elif behaviour == "exit":
            self.end(spec.id, status="done", exit_status=0)
        elif behaviour != "never-up":
            await asyncio.sleep(float(spec.args[1]) if behaviour == "up-after" else 0)
            if self.jobs[spec.id].status == "running" and not is_up:
                try:
                    await self._register(spec)
                except ServiceError:
                    if self._is_registered:
                        raise
                    return  # The test took this host down while the job was starting.
                self.emit("up", msgspec.structs.replace(self.jobs[spec.id], is_up=True))
            if behaviour == "killed-after":
                await asyncio.sleep(float(spec.args[1]))
                if spec.id in self.jobs:
                    self.end(spec.id)

    def _is_real_process(self, spec: JobSpec) -> bool:
        return any(program in spec.args for program in self._programs)

    def _launch(self, spec: JobSpec) -> tuple[int, ...]:
        """Mount the job's volumes and return its ports. Raises the error of the launch step that fails."""
        if spec.args[0] == "launch-error":
            raise LaunchFailed("no layer", step="storage")
        volume_names = {volume.name for volume in spec.volumes}
        if missing_names := [name for name in volume_names - self.volumes if parse_volume_name(name)]:
            raise VolumeMissing(f"volume {min(missing_names)} is not on this node")
        fixed_ports = {port.number for port in spec.ports if port.number}
        shared_ports = {port.number for port in spec.ports if port.is_shared}
        used_ports = {number for job in self._active_jobs() for number in job.ports} - shared_ports
        if fixed_ports & used_ports:
            raise PortTaken(f"port {min(fixed_ports & used_ports)} is taken")
        for mount in spec.volumes:
            if mount.name not in self.volumes - self.placeholders:
                self.volume_sizes[mount.name] = mount.size_bytes
        self.volumes |= volume_names
        self.placeholders -= volume_names
        return tuple(
            port.number or (free_port() if self._is_real_process(spec) else self._allocate_port(port, used_ports))
            for port in spec.ports
        )

    def _active_jobs(self) -> list[Job]:
        return [job for job in self.jobs.values() if job.status not in TERMINAL_JOB_STATUSES]

    async def _register(self, spec: JobSpec) -> None:
        assert self._services is not None
        meta = spec.labels | {"job_id": spec.id, "host_id": self.id}
        for port, number in zip(spec.ports, self.jobs[spec.id].ports, strict=True):
            if port.service:
                await self._services.register(
                    Instance(id=f"{self.id}-{number}", service=port.service, host="127.0.0.1", port=number, meta=meta),
                    lease=self.lease,
                )

    async def _deregister(self, job: Job) -> None:
        assert self._services is not None
        for port, number in zip(job.spec.ports, job.ports, strict=False):  # A job has no ports until its launch.
            if port.service:
                await self._services.deregister(port.service, f"{self.id}-{number}")

    async def _deregister_ended(self, job: Job) -> None:
        with suppress(ServiceError):  # The test may have stopped the store.
            await self._deregister(job)

    async def _run_process(self, spec: JobSpec, job: Job) -> None:
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            *spec.args[1:],
            env={**os.environ, **spec.env, "PORT": str(job.ports[0]), "CONTROLLER_ID": spec.id},
            cwd=Path(__file__).parent.parent.parent,
        )
        self._processes[spec.id] = process
        for _ in range(200):
            try:
                _, writer = await asyncio.open_connection("127.0.0.1", job.ports[0])
            except OSError:
                await asyncio.sleep(0.05)
            else:
                writer.close()
                break
        await self._register(spec)
        self.emit("up", msgspec.structs.replace(self.jobs[spec.id], is_up=True))
        status = await process.wait()
        await self._deregister(job)
        if self.jobs[spec.id].status != "stopping":
            self.end(spec.id, exit_status=status)

    # API handlers

    def endpoints(self) -> list[Endpoint]:
        table = [
            ("GET", "/jobs", self.list_jobs, None),
            ("POST", "/fence", self.active_jobs, None),
            ("GET", "/jobs/{id}", self.get_job, None),
            ("PUT", "/jobs/{id}", self.start, JobSpec),
            ("POST", "/jobs/{id}/stop", self.stop, None),
            ("POST", "/jobs/{id}/signal", self.kill, SignalRequest),
            ("POST", "/jobs/{id}/files/scan", self.scan_files, FileScan),
            ("POST", "/jobs/{id}/files/content", self.export_files, FileSelection),
            ("POST", "/jobs/{id}/pause", self.pause, None),
            ("POST", "/jobs/{id}/resume", self.resume, None),
            ("POST", "/jobs/{id}/retained-files/content", self.export_retained_files, FileSelection),
            ("GET", "/apps/{id}/retained-files", self.list_retained_files, None),
            ("DELETE", "/apps/{id}/retained-files", self.remove_retained_files, None),
            ("GET", "/jobs/{id}/attach", self.attach, None),
            ("GET", "/jobs/{id}/log", self.job_log, None),
            ("GET", "/log", self.log, None),
            ("GET", "/log/search", self.search_log, None),
            ("GET", "/jobs/{id}/exec", self.exec, None),
            ("GET", "/events", self.events, None),
            ("GET", "/stats", self.stats, None),
            ("GET", "/usage", self.usage_report, None),
            ("GET", "/usage/history", self.usage_history, None),
            ("GET", "/time", self.time, None),
            ("DELETE", "/jobs/{id}", self.delete_job, None),
            ("GET", "/status", self.status, None),
            ("GET", "/report", self.report, None),
            ("GET", "/cluster/report", self.cluster_report, None),
            ("GET", "/conditions", self.list_conditions, None),
            ("GET", "/images", self.list_images, None),
            ("POST", "/layers", self.unpack_layers, LayerList),
            ("GET", "/volumes", self.list_volumes, None),
            ("GET", "/volumes/{name}", self.get_volume, None),
            ("PUT", "/volumes/{name}", self.reserve_volume, None),
            ("PUT", "/volumes/{name}/content", self.put_volume, bytes),
            ("POST", "/volumes/{name}/resize", self.resize_volume, None),
            ("POST", "/volumes/{name}/rename", self.rename_volume, None),
            ("POST", "/volumes/{name}/pull", self.pull_volume, VolumeSource),
            ("POST", "/volumes/{name}/clone", self.clone_volume, NewVolumeClone),
            ("GET", "/volumes/{name}/clone-space", self.get_clone_space, None),
            ("DELETE", "/volumes/{name}", self.remove_volume, None),
            ("GET", "/images/{name}", self.get_image, None),
        ]
        return [
            Endpoint(
                method=method,
                path=path,
                handler=handler,
                summary="",
                request=request,
                kind="websocket" if path.endswith(("/attach", "/exec")) else "json",
            )
            for method, path, handler, request in table
        ]

    def _labels(self, request: RequestContext) -> dict[str, str]:
        pairs = [text.partition("=") for text in request.raw.query_params.getlist("label")]
        return {key: value for key, _, value in pairs}

    def _matching_jobs(self, request: RequestContext) -> list[Job]:
        labels = self._labels(request).items()
        return [job for job in self.jobs.values() if labels <= job.spec.labels.items()]

    def _job(self, request: RequestContext) -> Job:
        if request.path["id"] not in self.jobs:
            raise JobNotFound(f"no job {request.path['id']}")
        return self.jobs[request.path["id"]]

    async def list_jobs(self, request: RequestContext) -> list[Job]:
        return [
            job
            for job in self._matching_jobs(request)
            if not request.query_flag("active") or job.status not in TERMINAL_JOB_STATUSES
        ]

    async def active_jobs(self, _: RequestContext) -> list[Job]:
        return self._active_jobs()

    async def stats(self, _: RequestContext) -> Stats:
        usage = Usage(cpu_s=self.cpu_cores_per_job * clock.monotonic_s(), memory_bytes=self.memory_bytes_per_job)
        job_ids = [job.spec.id for job in self.jobs.values() if job.status == "running"]
        anon_bytes = self.anon_memory_bytes_per_job
        jobs = (
            JobStats(id=id, usage=usage, memory_limit_bytes=0, pids_limit=0, anon_memory_bytes=anon_bytes)
            for id in job_ids
        )
        node = NodeStats(**{field.name: 0 for field in msgspec.structs.fields(NodeStats) if field.required})  # type: ignore[arg-type]
        node = msgspec.structs.replace(node, memory_bytes=2**32, memory_available_bytes=self.memory_available_bytes)
        return Stats(timestamp=clock.now_s(), node=node, jobs=tuple(jobs))

    async def usage_report(self, request: RequestContext) -> UsageReport:
        return UsageReport(node=(await self.stats(request)).node, latest=self.usage, totals=self.usage)

    async def usage_history(self, request: RequestContext) -> list[UsageSums | None]:
        if not 0 < request.query_int("count", 0) <= HISTORY_POINT_COUNTS.get(request.query_int("step_s", 0), 0):
            raise Invalid("the history does not have these periods")
        async with self.history_lock:
            return [self.usage.get(request.query.get("app", ""))] * request.query_int("count", 0)

    async def get_job(self, request: RequestContext) -> Job:
        while request.query_flag("wait") and self._job(request).status not in TERMINAL_JOB_STATUSES:
            await asyncio.sleep(0.02)
        return self._job(request)

    async def start(self, request: RequestContext) -> Job:
        spec: JobSpec = request.body
        await asyncio.sleep(self.start_delay_s)
        if self.is_disk_full:
            raise HostFull("the disk is full")
        if self.unavailable_start_count:
            self.unavailable_start_count -= 1
            raise Unavailable("this host is starting up")
        admission.check(spec)
        if spec.id in self.jobs:
            if spec not in (*self.starts, self.jobs[spec.id].spec):
                raise JobExists(f"job {spec.id} already exists with a different spec")
            return self.jobs[spec.id]
        if spec.args[:1] == ("invalid-spec",):
            raise InvalidSpec("the job spec is invalid")
        self.starts.append(spec)
        job = Job(
            spec=msgspec.structs.replace(spec, secrets=redact_secrets(spec.secrets)),
            host_id=self.id,
            status="pending",
            host_ip="127.0.0.1",
            created_at=clock.now_s(),
        )
        self.emit("created", job)
        self._tasks.append(self._group.create_task(self._simulate(spec)))
        return job

    def _allocate_port(self, port: Port, used_ports: set[int]) -> int:
        reserved_ports = (number for first, last in port.ranges for number in range(first, last + 1))
        number = next(number for number in (reserved_ports if port.ranges else self._ports) if number not in used_ports)
        used_ports.add(number)
        return number

    async def stop(self, request: RequestContext) -> Job:
        job = self._job(request)
        self.stops.append(job.spec.id)
        if job.status in TERMINAL_JOB_STATUSES:
            return job
        stopping_job = msgspec.structs.replace(job, status="stopping", is_up=False)
        self.emit("stopping", stopping_job)

        async def finish() -> None:
            if (process := self._processes.get(job.spec.id)) is not None and process.returncode is None:
                process.terminate()
            while job.spec.id in self._process_job_ids:
                await asyncio.sleep(0.02)
            await asyncio.sleep(self.stop_delay_s)
            self.end(job.spec.id, status="done", exit_status=143, is_stop_requested=True)

        try:
            await self._deregister(job)
        finally:  # The job also ends if the caller disconnects.
            self._tasks.append(self._group.create_task(finish()))
        return await self.get_job(request) if request.query_flag("wait") else stopping_job

    async def kill(self, request: RequestContext) -> None:
        assert request.body.number == 9
        self.end(self._job(request).spec.id, status="crashed", exit_status=137, is_stop_requested=True)

    def _running_job_id(self, request: RequestContext) -> str:
        if (status := self._job(request).status) != "running":
            raise JobNotRunning(f"job {request.path['id']} is {status}")
        return request.path["id"]

    async def scan_files(self, request: RequestContext) -> FileSummary:
        written = self.written_files.get(self._running_job_id(request), ())
        if watched := request.body.watched_paths:
            written_paths = tuple(path for path in watched if any(is_below(file, [path]) for file in written))
            code_paths = tuple(file for file in written if is_below(file, watched) and is_code_path(file))
            code = FileGroup(count=len(code_paths), paths=code_paths)
            return FileSummary(written_paths=written_paths, code=code, gap=self.scan_gap)
        paths = sorted(path for path in written if not is_below(path, request.body.ignored_paths))
        return FileSummary(
            data=FileGroup(count=len(paths), paths=tuple(paths[:16])),
            gap=self.scan_gap,
            can_retain=not self.is_disk_full,
        )

    async def export_files(self, request: RequestContext) -> Response:
        written = self.written_files.get(self._running_job_id(request), ())
        self.exported_job_ids.add(request.path["id"])
        return _archive_of([path for path in written if is_below(path, request.body.paths)])

    async def pause(self, request: RequestContext) -> None:
        self.paused_job_ids.add(self._running_job_id(request))

    async def resume(self, request: RequestContext) -> None:
        self.paused_job_ids.discard(self._job(request).spec.id)

    async def export_retained_files(self, request: RequestContext) -> Response:
        record = self.retained.get(request.path["id"])
        if record is None or not set(request.body.paths) <= set(record.summary.data.paths):
            raise FilesNotFound("a path is not among the retained files")
        return _archive_of([f"/{Path(path).name}" if request.body.is_relative else path for path in request.body.paths])

    async def list_retained_files(self, request: RequestContext) -> list[RetainedFiles]:
        return [record for record in reversed(self.retained.values()) if record.app_id == request.path["id"]]

    async def remove_retained_files(self, request: RequestContext) -> None:
        self.retained = {id: record for id, record in self.retained.items() if record.app_id != request.path["id"]}

    async def attach(self, request: RequestContext) -> Response:
        job = self._job(request)
        async with open_websocket(request) as websocket:
            if job.status in TERMINAL_JOB_STATUSES:
                last_frame = frames.ErrorFrame(job.error) if job.error else frames.ExitFrame(job.exit_status or 0)
                await websocket.send_bytes(frames.encode(last_frame))
                return RESPONSE_SENT
            await asyncio.sleep(self.attach_delay_s)  # like hostd, which reads no input until the job is launched
            async for frame in iter_frames(websocket):
                if isinstance(frame, frames.DataFrame) and frame.payload:
                    await websocket.send_bytes(frames.encode(frames.DataFrame(frames.STDOUT, frame.payload.upper())))
                elif isinstance(frame, frames.DataFrame):
                    break
            exit_status = 0 if job.spec.labels.get("purpose") == COPY_PURPOSE else 42  # It receives a job's files.
            self.end(job.spec.id, status="crashed" if exit_status else "done", exit_status=exit_status)
            await websocket.send_bytes(frames.encode(frames.ExitFrame(exit_status)))
        return RESPONSE_SENT

    async def exec(self, request: RequestContext) -> Response:
        """Echo the input in upper case, and describe other frames. Ctrl-D or end of file exits with status 42."""
        self._running_job_id(request)
        async with open_websocket(request) as websocket:
            msgspec.json.decode((await websocket.receive())["text"], type=ExecSpec)
            async for frame in iter_frames(websocket):
                output = frame.payload.upper() if isinstance(frame, frames.DataFrame) else f"\r\n{frame}".encode()
                if output in (b"\x04", b""):
                    await websocket.send_bytes(frames.encode(frames.ExitFrame(42)))
                    break
                await websocket.send_bytes(frames.encode(frames.DataFrame(frames.STDOUT, output)))
        return RESPONSE_SENT

    async def report(self, _: RequestContext) -> NodeReport:
        free_bytes = 0 if self.is_disk_full else 2**40
        return NodeReport(
            host_id=self.id, version="", disk_bytes=2**40, disk_free_bytes=free_bytes, conditions=self.conditions
        )

    async def list_conditions(self, _: RequestContext) -> list[Condition]:
        return list(self.conditions)

    async def cluster_report(self, request: RequestContext) -> ClusterReport:
        nodes = (Node(id=self.id, address="127.0.0.1"), *self.lost_nodes)
        return ClusterReport(host_id=self.id, nodes=nodes, reports={self.id: await self.report(request)})

    async def job_log(self, request: RequestContext) -> Response:
        return await send_events(request, self._job_lines(request, self._job(request).spec.id))

    async def _job_lines(self, request: RequestContext, job_id: str) -> AsyncIterator[LogLine]:
        lines = self.lines.setdefault(job_id, [])
        index = max(0, len(lines) - request.query_int("lines", len(lines)))
        while index < len(lines) or (request.query_flag("follow") and self.jobs.get(job_id) in self._active_jobs()):
            if index < len(lines):
                yield lines[index]
                index += 1
            else:
                await asyncio.sleep(0.02)

    async def log(self, request: RequestContext) -> Response:
        self.log_buffers_bytes.append(int(request.query.get("buffer_bytes", 0)))
        lines = [line for job in self._matching_jobs(request) for line in self.lines.get(job.spec.id, [])]
        lines = [line for line in lines if line.text.startswith(request.query.get("prefix", ""))]
        limit = request.query_int("lines", len(lines))
        lines = sorted(lines, key=lambda line: line.timestamp)[len(lines) - min(limit, len(lines)) :]
        return await send_events(
            request, self._follow(request, lines) if request.query_flag("follow") else _iterate(lines)
        )

    async def search_log(self, request: RequestContext) -> Response:
        search = LogSearch.from_json(request.query["search"])
        lines = [line for job in self._matching_jobs(request) for line in self.lines.get(job.spec.id, [])]
        return await send_events(request, _iterate(search.page_of(list(filter(search.matches, lines)))))

    async def _follow(self, request: RequestContext, history: list[LogLine]) -> AsyncIterator[LogLine]:
        for line in history:
            yield line
        sent_lines = {(line.job_id, line.sequence) for lines in self.lines.values() for line in lines}
        while True:
            for job in self._matching_jobs(request):
                for line in self.lines.get(job.spec.id, []):
                    if (line.job_id, line.sequence) not in sent_lines:
                        sent_lines.add((line.job_id, line.sequence))
                        if line.text.startswith(request.query.get("prefix", "")):
                            yield line
            await asyncio.sleep(0.02)

    async def events(self, request: RequestContext) -> Response:
        return await send_events(request, self._events(request))

    async def _events(self, request: RequestContext) -> AsyncIterator[JobEvent]:
        queue: asyncio.Queue[JobEvent] = asyncio.Queue()
        self._queues[queue] = None
        try:
            sequence, labels = self._sequence, self._labels(request).items()
            for job in self._matching_jobs(request):
                yield JobEvent(sequence=sequence, kind="snapshot", timestamp=clock.now_s(), job=job)
            yield JobEvent(sequence=sequence, kind="current", timestamp=clock.now_s())
            while True:
                event = await queue.get()
                if event.job is not None and labels <= event.job.spec.labels.items():
                    yield event
        finally:
            self._queues.pop(queue, None)

    async def time(self, _: RequestContext) -> float:
        return clock.now_s()

    async def delete_job(self, request: RequestContext) -> None:
        job = self._job(request)
        if job.status not in TERMINAL_JOB_STATUSES:
            raise Conflict(f"job {job.spec.id} is {job.status}")
        self.emit("removed", job)
        del self.jobs[job.spec.id]
        self.lines.pop(job.spec.id, None)

    async def status(self, _: RequestContext) -> HostStatus:
        return HostStatus(
            host_id=self.id,
            version="0",
            host_ip="127.0.0.1",
            external_ip="127.0.0.1",
            subnet="",
            bridge="",
            nat_backend="",
            cgroup_version=1,
            running_job_count=len(self._active_jobs()),
            discovery="",
        )

    def _volume(self, name: str, *, has_usage: bool = False) -> Volume:
        if name not in self.volumes:
            raise NotFound(f"no volume {name}")
        users = tuple(job.spec.id for job in self._active_jobs() for mount in job.spec.volumes if mount.name == name)
        parsed_name = parse_volume_name(name)
        app = parsed_name.app if parsed_name else ""
        size_bytes, used_bytes = self.volume_sizes.get(name, 0), self.used_volume_bytes.get(name, 0)
        usage = VolumeUsage(
            used_bytes=used_bytes,
            available_bytes=size_bytes - used_bytes,
            used_percent=100 * used_bytes // max(1, size_bytes),
            inodes_used_percent=0,
        )
        return Volume(
            name=name,
            path="",
            used_by=users,
            app=app,
            is_placeholder=name in self.placeholders,
            size_bytes=size_bytes,
            usage=usage if has_usage and size_bytes else msgspec.UNSET,
        )

    async def resize_volume(self, request: RequestContext) -> Volume:
        name = request.path["name"]
        if self._volume(name).used_by and not self.can_grow_mounted_volumes:
            raise VolumeInUse("the kernel refuses to enlarge a mounted file system")
        if self.resize_error:
            raise Internal(self.resize_error)
        self.volume_sizes[name] = max(self._volume(name).size_bytes, request.query_int("size_bytes", 0))
        return self._volume(name)

    async def unpack_layers(self, request: RequestContext) -> None:
        self.unpacked_layers.append(request.body.layers)

    async def list_volumes(self, request: RequestContext) -> list[Volume]:
        return [self._volume(name, has_usage=request.query_flag("usage")) for name in sorted(self.volumes)]

    async def get_volume(self, request: RequestContext) -> Volume:
        return self._volume(request.path["name"], has_usage=request.query_flag("usage"))

    async def reserve_volume(self, request: RequestContext) -> None:
        name = admission.check_volume_name(request.path["name"])
        if name not in self.volumes:
            self.volumes.add(name)
            self.placeholders.add(name)

    async def put_volume(self, request: RequestContext) -> None:
        async for _ in iter_body(request):
            pass
        name = request.path["name"]
        if name in self.volumes and self._volume(name).used_by:
            raise VolumeInUse(f"volume {name} is in use")
        self.volumes.add(name)
        self.placeholders.discard(name)

    async def rename_volume(self, request: RequestContext) -> None:
        name, new_name = request.path["name"], request.query["to"]
        if {name, new_name} <= self.volumes:
            raise AlreadyExists(f"volume {new_name} exists")
        if new_name not in self.volumes:
            is_placeholder = name in self.placeholders
            await self.remove_volume(request)
            self.volumes.add(new_name)
            if is_placeholder:
                self.placeholders.add(new_name)

    async def pull_volume(self, request: RequestContext) -> None:
        self.pulls.append(request.body)
        await self.pull_can_finish.wait()
        self.volumes.add(request.path["name"])

    async def clone_volume(self, request: RequestContext) -> SnapshotOutcome:
        name, new = request.path["name"], request.body
        async with self._clone_lock:
            if new.name in self.volumes - self.placeholders:
                return SnapshotOutcome(is_instant=True)
            is_placeholder = self._volume(name).is_placeholder
            if not is_placeholder:
                self._check_clone(new)
            self.clones.append((name, new))
            self.volumes.add(new.name)
            self.placeholders.add(new.name)
            self._cloning_names.add(new.name)
            try:
                await self.clone_can_finish.wait()
            finally:
                self._cloning_names.remove(new.name)
            if not is_placeholder:
                self.placeholders.remove(new.name)
        return SnapshotOutcome(is_instant=True, pause_s=self.clone_pause_s)

    def _check_clone(self, new: NewVolumeClone) -> None:
        if new.requires_reflink and not self.has_reflinks:
            raise ReflinkUnsupported("the file system has no reflinks")
        if self.clone_space.needed_bytes > self.clone_space.available_bytes:
            raise HostFull("no space left for the copy")
        if self.clone_pause_s > new.pause_max_s:
            raise PauseTooLong(f"a copy needs a pause of more than {new.pause_max_s:g} s")

    async def get_clone_space(self, request: RequestContext) -> CloneSpace:
        self._volume(request.path["name"])
        return self.clone_space

    async def remove_volume(self, request: RequestContext) -> None:
        name = request.path["name"]
        if self.has_stuck_volumes or name in self._cloning_names or self._volume(name).used_by:
            raise VolumeInUse(f"volume {name} is in use")
        self.volumes.remove(name)
        self.placeholders.discard(name)

    async def list_images(self, _: RequestContext) -> list[HostImage]:
        return list(self.images.values())

    async def get_image(self, request: RequestContext) -> HostImage:
        if request.path["name"] not in self.images:
            raise ImageNotFound(f"no image {request.path['name']}")
        return self.images[request.path["name"]]

    # Serving and registration

    @asynccontextmanager
    async def serve(self) -> AsyncIterator[None]:
        link = self.socket.parent / "nodes" / f"{self.id}.sock"  # hostd provides one such socket per node.
        link.parent.mkdir(parents=True, exist_ok=True)
        link.unlink(missing_ok=True)
        link.symlink_to(self.socket)
        fence = Fence(self.id, self.discoverd)
        endpoints = fence.protect(self.endpoints())
        async with (
            self._group,
            listen_unix(application("fake", "0", endpoints, api_version=API_VERSION), self.socket),
        ):
            yield
            for task in self._tasks:
                task.cancel()
            await self.kill_processes()
            await fence.close()

    @asynccontextmanager
    async def register(self) -> AsyncIterator[None]:
        """Keep the host registered during the block."""
        async with Services(self.discoverd) as services, Store(self.discoverd) as store:
            self._services = services
            self.lease = await store.lease_grant(LEASE_TTL_S)
            meta = {"url": f"unix://{self.socket}", INTERNAL_ROUTES_META_KEY: "true"}
            instance = Instance(id=self.id, service="hostd", host="127.0.0.1", port=1113, meta=meta)
            await services.register(instance, lease=self.lease)
            self._is_registered = True
            renewals = self._group.create_task(self._renew_lease(store))
            self._tasks.append(renewals)
            try:
                yield
            finally:
                renewals.cancel()
            self._is_registered = False
            await services.deregister("hostd", self.id)

    async def _renew_lease(self, store: Store) -> None:
        while True:
            await asyncio.sleep(LEASE_TTL_S / 3)
            with suppress(ServiceError):
                await store.lease_keep_alive(self.lease)

    async def report_conditions(self, *conditions: Condition) -> None:
        """Replace the host's published conditions with `conditions`."""
        await self.update_meta({"conditions": msgspec.json.encode(conditions).decode()})

    async def update_meta(self, changes: dict[str, str]) -> None:
        assert self._services is not None
        instance = next(entry for entry in await self._services.instances("hostd") if entry.id == self.id)
        meta = instance.meta | changes
        await self._services.register(msgspec.structs.replace(instance, meta=meta), lease=self.lease)

    async def kill_processes(self) -> None:
        for process in self._processes.values():
            if process.returncode is None:
                process.kill()
                await process.wait()


def _archive_of(paths: Collection[str]) -> Response:
    """Return an archive with an empty file or directory for each path."""
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as archive:
        for path in paths:
            entry = tarfile.TarInfo(f".{path}")
            entry.type = tarfile.DIRTYPE if path.endswith("/") else tarfile.REGTYPE
            archive.addfile(entry)
    return Response(content.getvalue())


async def _iterate(lines: list[LogLine]) -> AsyncIterator[LogLine]:
    for line in lines:
        yield line
