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
"""

from __future__ import annotations

import asyncio
import itertools
import os
import sys
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
from starlette.responses import Response

from discovery.client import Services, Store
from discovery.types import Instance
from discovery.wire import clock
from discovery.wire.attach import frames
from discovery.wire.errors import ErrorBody, NotFound, ServiceError, Unavailable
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
from hostd.errors import HostFull, InvalidSpec, JobNotFound, PortTaken, VolumeInUse
from hostd.fencing import Fence
from hostd.node.ca import ensure_node_certificates
from hostd.types import (
    API_VERSION,
    TERMINAL_JOB_STATUSES,
    ClusterReport,
    Condition,
    HostImage,
    HostStatus,
    Job,
    JobEvent,
    JobSpec,
    JobStats,
    LayerRef,
    LogLine,
    LogSearch,
    Node,
    NodeReport,
    NodeStats,
    Port,
    Stats,
    Usage,
    UsageReport,
    UsageSums,
    Volume,
    VolumeSource,
    parse_volume_name,
)
from tests.support.ports import free_port

DIGEST = "sha256:" + "a" * 64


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
        self.lines: dict[str, list[LogLine]] = {}
        self.images = {
            name: HostImage(name=name, digest=DIGEST, layers=(LayerRef(digest=DIGEST, size_bytes=1),))
            for name in ("system", "system-dashboard", "stack", "build")
        }
        self.volumes: set[str] = set()
        self.placeholders: set[str] = set()
        self.has_stuck_volumes = False
        self.pulls: list[VolumeSource] = []
        self.pull_can_finish = asyncio.Event()
        self.pull_can_finish.set()
        self.cpu_cores_per_job = 0.0
        self.usage: dict[str, UsageSums] = {}
        self.history_lock = asyncio.Lock()
        self.stop_delay_s = 0.0
        self.start_delay_s = 0.0
        self.is_disk_full = False
        self.conditions: tuple[Condition, ...] = ()
        self.lost_nodes: tuple[Node, ...] = ()
        self.unavailable_start_count = 0
        self.history: list[tuple[str, str, str]] = []
        self._programs = programs
        if programs:  # Real daemons need certificates.
            ensure_node_certificates(run_dir / "tls", id, ["127.0.0.1"])
        self._group = asyncio.TaskGroup()
        self._tasks: list[asyncio.Task[None]] = []
        self._queues: set[asyncio.Queue[JobEvent]] = set()
        self._sequence = itertools.count(1)
        self._ports = itertools.count(55000)
        self._processes: dict[str, asyncio.subprocess.Process] = {}
        self._services: Services | None = None
        self._is_registered = False
        self.lease = 0

    # Job lifecycle

    def emit(self, kind: str, job: Job) -> None:
        self.jobs[job.spec.id] = job
        self.history.append((job.spec.id, job.spec.labels.get("release", ""), kind))
        event = msgspec.convert({"sequence": next(self._sequence), "kind": kind, "timestamp": clock.now_s()}, JobEvent)
        for queue in self._queues:
            queue.put_nowait(msgspec.structs.replace(event, job=job))

    def write_log(self, job_id: str, text: str) -> None:
        lines = self.lines.setdefault(job_id, [])
        labels = self.jobs[job_id].spec.labels
        lines.append(
            LogLine(job_id=job_id, sequence=len(lines) + 1, timestamp=clock.now_s(), stream=1, text=text, labels=labels)
        )

    def up_jobs(self) -> list[Job]:
        return [job for job in self.jobs.values() if job.status == "running" and job.is_up]

    def running_jobs(self, type: str = "web") -> list[Job]:
        return [job for job in self.jobs.values() if job.status == "running" and job.spec.labels.get("type") == type]

    def end(
        self, job_id: str, *, status: str = "crashed", exit_status: int = 137, is_stop_requested: bool = False
    ) -> None:
        """End a job. By default this simulates an unexpected `kill -9`."""
        job = self.jobs[job_id]
        if job.status not in TERMINAL_JOB_STATUSES:
            ended_job = msgspec.structs.replace(
                job,
                is_up=False,
                exit_status=exit_status,
                ended_at=clock.now_s(),
                status=status,
                is_stop_requested=is_stop_requested,
            )
            self.emit("ended", ended_job)

    async def _simulate(self, spec: JobSpec) -> None:
        await asyncio.sleep(0)
        job = msgspec.structs.replace(self.jobs[spec.id], status="starting")
        self.emit("created", job)
        behaviour = spec.args[0] if spec.args else "serve"
        if behaviour == "launch-after":
            await asyncio.sleep(float(spec.args[1]))
        if behaviour == "launch-error" or any(volume.name not in self.volumes for volume in spec.volumes):
            error = ErrorBody(code="launch_failed", message="no layer", detail={"step": "storage"})
            self.emit("ended", msgspec.structs.replace(job, status="failed", error=error, ended_at=clock.now_s()))
            return
        if job.spec.id not in self.jobs or self.jobs[spec.id].status in ("stopping", *TERMINAL_JOB_STATUSES):
            return
        job = msgspec.structs.replace(job, status="running", started_at=clock.now_s(), pid=4242)
        self.emit("started", job)
        if any(program in spec.args for program in self._programs):
            await self._run_process(spec, job)
            return
        if behaviour == "crash":
            self.write_log(spec.id, "cannot find module express")
            self.end(spec.id, exit_status=int(spec.args[1]))
        elif behaviour == "exit":
            self.end(spec.id, status="done", exit_status=0)
        elif behaviour != "never-up":
            await asyncio.sleep(float(spec.args[1]) if behaviour == "up-after" else 0)
            if self.jobs[spec.id].status == "running":
                try:
                    await self._register(spec)
                except ServiceError:
                    if self._is_registered:
                        raise
                    return  # The test took this host down while the job was starting.
                self.emit("up", msgspec.structs.replace(self.jobs[spec.id], is_up=True))
            if behaviour == "killed-after":
                await asyncio.sleep(float(spec.args[1]))
                self.end(spec.id)

    async def _register(self, spec: JobSpec) -> None:
        assert self._services is not None
        for port, number in zip(spec.ports, self.jobs[spec.id].ports, strict=True):
            if port.service:
                await self._services.register(
                    Instance(id=f"{self.id}-{number}", service=port.service, host="127.0.0.1", port=number),
                    lease=self.lease,
                )

    async def _deregister(self, job: Job) -> None:
        assert self._services is not None
        for port, number in zip(job.spec.ports, job.ports, strict=True):
            if port.service:
                await self._services.deregister(port.service, f"{self.id}-{number}")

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
        self.end(spec.id, exit_status=status)

    # API handlers

    def endpoints(self) -> list[Endpoint]:
        table = [
            ("GET", "/jobs", self.list_jobs, None),
            ("POST", "/fence", self.active_jobs, None),
            ("GET", "/jobs/{id}", self.get_job, None),
            ("PUT", "/jobs/{id}", self.start, JobSpec),
            ("POST", "/jobs/{id}/stop", self.stop, None),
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
            ("GET", "/volumes", self.list_volumes, None),
            ("GET", "/volumes/{name}", self.get_volume, None),
            ("PUT", "/volumes/{name}", self.reserve_volume, None),
            ("PUT", "/volumes/{name}/content", self.put_volume, bytes),
            ("POST", "/volumes/{name}/rename", self.rename_volume, None),
            ("POST", "/volumes/{name}/pull", self.pull_volume, VolumeSource),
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
        return [job for job in self.jobs.values() if job.status not in TERMINAL_JOB_STATUSES]

    async def stats(self, _: RequestContext) -> Stats:
        usage = Usage(cpu_s=self.cpu_cores_per_job * clock.monotonic_s())
        jobs = (JobStats(id=job.spec.id, usage=usage, memory_limit_bytes=0, pids_limit=0) for job in self.up_jobs())
        node = NodeStats(**{field.name: 0 for field in msgspec.structs.fields(NodeStats) if field.required})  # type: ignore[arg-type]
        return Stats(timestamp=clock.now_s(), node=node, jobs=tuple(jobs))

    async def usage_report(self, request: RequestContext) -> UsageReport:
        return UsageReport(node=(await self.stats(request)).node, latest=self.usage, totals=self.usage)

    async def usage_history(self, request: RequestContext) -> list[UsageSums | None]:
        async with self.history_lock:
            return [self.usage.get(request.query.get("app", ""))] * request.query_int("count", 0)

    async def get_job(self, request: RequestContext) -> Job:
        return self._job(request)

    async def start(self, request: RequestContext) -> Job:
        spec: JobSpec = request.body
        await asyncio.sleep(self.start_delay_s)
        if self.is_disk_full:
            raise HostFull("the disk is full")
        if self.unavailable_start_count:
            self.unavailable_start_count -= 1
            raise Unavailable("this host is starting up")
        if spec.id in self.jobs:
            return self.jobs[spec.id]
        if spec.args[:1] == ("invalid-spec",):
            raise InvalidSpec("the job spec is invalid")
        fixed_ports = {port.number for port in spec.ports if port.number}
        shared_ports = {port.number for port in spec.ports if port.is_shared}
        active_jobs = [job for job in self.jobs.values() if job.status not in TERMINAL_JOB_STATUSES]
        used_ports = {n for job in active_jobs for n in job.ports} - shared_ports
        if fixed_ports & used_ports:
            raise PortTaken(f"port {min(fixed_ports & used_ports)} is taken")
        self.starts.append(spec)
        self.volumes |= {volume.name for volume in spec.volumes if not parse_volume_name(volume.name)}
        is_real_process = any(program in spec.args for program in self._programs)
        ports = tuple(
            port.number or (free_port() if is_real_process else self._allocate_port(port, used_ports))
            for port in spec.ports
        )
        job = Job(
            spec=spec,
            host_id=self.id,
            status="pending",
            host_ip="127.0.0.1",
            ports=ports,
            created_at=clock.now_s(),
        )
        self.jobs[spec.id] = job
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
        await self._deregister(job)
        stopping_job = msgspec.structs.replace(job, status="stopping", is_up=False)
        self.emit("stopping", stopping_job)

        async def finish() -> None:
            if (process := self._processes.get(job.spec.id)) is not None and process.returncode is None:
                process.terminate()
                await process.wait()
            await asyncio.sleep(self.stop_delay_s)
            self.end(job.spec.id, status="done", exit_status=143, is_stop_requested=True)

        self._tasks.append(self._group.create_task(finish()))
        return stopping_job

    async def attach(self, request: RequestContext) -> Response:
        job = self._job(request)
        async with open_websocket(request) as websocket:
            await asyncio.sleep(self.attach_delay_s)  # like hostd, which reads no input until the job is launched
            async for frame in iter_frames(websocket):
                if isinstance(frame, frames.DataFrame) and frame.payload:
                    await websocket.send_bytes(frames.encode(frames.DataFrame(frames.STDOUT, frame.payload.upper())))
                elif isinstance(frame, frames.DataFrame):
                    break
            self.end(job.spec.id, status="crashed", exit_status=42)
            await websocket.send_bytes(frames.encode(frames.ExitFrame(42)))
        return RESPONSE_SENT

    async def exec(self, request: RequestContext) -> Response:
        """Echo the input in upper case, and describe other frames. Ctrl-D exits with status 42."""
        async with open_websocket(request) as websocket:
            await websocket.receive()
            async for frame in iter_frames(websocket):
                output = frame.payload.upper() if isinstance(frame, frames.DataFrame) else f"\r\n{frame}".encode()
                if output == b"\x04":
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
        lines = self.lines.get(self._job(request).spec.id, [])
        return await send_events(request, _iterate(lines[-request.query_int("lines", 1000) :]))

    async def log(self, request: RequestContext) -> Response:
        limit = request.query_int("lines", 1000)
        lines = [line for job in self._matching_jobs(request) for line in self.lines.get(job.spec.id, [])]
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
                        yield line
            await asyncio.sleep(0.02)

    async def events(self, request: RequestContext) -> Response:
        return await send_events(request, self._events())

    async def _events(self) -> AsyncIterator[JobEvent]:
        queue: asyncio.Queue[JobEvent] = asyncio.Queue()
        self._queues.add(queue)
        try:
            for job in list(self.jobs.values()):
                yield JobEvent(sequence=0, kind="snapshot", timestamp=clock.now_s(), job=job)
            yield JobEvent(sequence=0, kind="current", timestamp=clock.now_s())
            while True:
                yield await queue.get()
        finally:
            self._queues.discard(queue)

    async def time(self, _: RequestContext) -> float:
        return clock.now_s()

    async def delete_job(self, request: RequestContext) -> None:
        self.emit("removed", self._job(request))
        del self.jobs[request.path["id"]]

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
            running_job_count=len(self.up_jobs()),
            discovery="",
        )

    async def list_volumes(self, _: RequestContext) -> list[Volume]:
        return [Volume(name=name, path="") for name in self.volumes]

    async def get_volume(self, request: RequestContext) -> Volume:
        if request.path["name"] not in self.volumes:
            raise NotFound(f"no volume {request.path['name']}")
        return Volume(name=request.path["name"], path="", is_placeholder=request.path["name"] in self.placeholders)

    async def reserve_volume(self, request: RequestContext) -> None:
        self.volumes.add(request.path["name"])

    async def put_volume(self, request: RequestContext) -> None:
        async for _ in iter_body(request):
            pass
        self.volumes.add(request.path["name"])

    async def rename_volume(self, request: RequestContext) -> None:
        if request.query["to"] not in self.volumes:
            await self.remove_volume(request)
            self.volumes.add(request.query["to"])

    async def pull_volume(self, request: RequestContext) -> None:
        self.pulls.append(request.body)
        await self.pull_can_finish.wait()
        self.volumes.add(request.path["name"])

    async def remove_volume(self, request: RequestContext) -> None:
        name = request.path["name"]
        if self.has_stuck_volumes or any(
            volume.name == name
            for job in self.jobs.values()
            if job.status not in TERMINAL_JOB_STATUSES
            for volume in job.spec.volumes
        ):
            raise VolumeInUse(f"volume {name} is in use")
        if name not in self.volumes:
            raise NotFound(f"no volume {name}")
        self.volumes.remove(name)

    async def list_images(self, _: RequestContext) -> list[HostImage]:
        return list(self.images.values())

    async def get_image(self, request: RequestContext) -> HostImage:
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
        async with Services(self.discoverd) as services, Store(self.discoverd) as store:
            self._services = services
            self.lease = await store.lease_grant(600)
            instance = Instance(
                id=self.id, service="hostd", host="127.0.0.1", port=1113, meta={"url": f"unix://{self.socket}"}
            )
            await services.register(instance, lease=self.lease)
            self._is_registered = True
            yield
            self._is_registered = False
            await services.deregister("hostd", self.id)

    async def report_conditions(self, *conditions: Condition) -> None:
        """Replace the host's published conditions with `conditions`."""
        assert self._services is not None
        instance = next(entry for entry in await self._services.instances("hostd") if entry.id == self.id)
        meta = instance.meta | {"conditions": msgspec.json.encode(conditions).decode()}
        await self._services.register(msgspec.structs.replace(instance, meta=meta), lease=self.lease)

    async def kill_processes(self) -> None:
        for process in self._processes.values():
            if process.returncode is None:
                process.kill()
                await process.wait()


async def _iterate(lines: list[LogLine]) -> AsyncIterator[LogLine]:
    for line in lines:
        yield line
