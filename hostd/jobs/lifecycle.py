"""The lifecycle of one job: launch, release, monitor, stop and clean up.

    pending -> starting -> running -> stopping -> done | crashed      (failed: never ran)

`JobRun.run` goes through these states in order, and records each one before acting on it. A restarted hostd creates a
`JobRun` for every job that the spawner still tracks, and resumes from the recorded state.

After an exception, `run` is called again and repeats only the step that failed. Meanwhile the process keeps running,
registered and logged.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable
from typing import Any
from zlib import crc32

import msgspec
from msgspec.structs import replace

from discovery import clock
from discovery.types import Instance
from discovery.wire.errors import ErrorBody, Internal, ServiceError
from hostd.errors import SHORTAGE_HINT, JobEvicted, JobNotFound, LaunchFailed, MemoryShortage, SpawnerUnavailable
from hostd.jobs import drain
from hostd.jobs.batch import with_grant
from hostd.jobs.context import HostContext
from hostd.jobs.execs import ExecManager
from hostd.jobs.health import ExecProbe, HealthChecker, answers_http, is_stopped_process
from hostd.logs.pump import InputPump, OutputPump
from hostd.runtime.cgroup.classes import is_database_server, oom_score_adj_of, priority_of
from hostd.runtime.cgroup.tree import LimitEvents
from hostd.runtime.descriptors import JOB_RESERVE_FDS, UPKEEP_RESERVE_FDS, require_free_descriptors
from hostd.runtime.launch import LaunchedJob, Launcher
from hostd.runtime.network.manager import NetworkState
from hostd.runtime.spawner.messages import AdoptionInfo, ProcessExit, SpawnedProcess
from hostd.types.jobs import GUESSED_PORT_LABEL, Job, JobSpec
from hostd.types.limits import MIB
from hostd.types.network import Port

log = logging.getLogger(__name__)
_PORT_SCAN_INTERVAL_S, _PORT_SCANS_MAX = 2.0, 60
_REPORTED_PORTS_MAX = 8
_HTTP_PROBE_TIMEOUT_S = 10.0
_HTTPS_PORT = 443

_OUTPUT_EOF_TIMEOUT_S = 5.0
_KILL_RETRY_DELAY_S = 30.0
_LAUNCH_GRACE_S = 2.0
_LAUNCH_RETRIES_MAX = 2
_SIGKILL_STATUS = 128 + 9
STARTUP_PRIORITY_S, STARTUP_WEIGHT_FACTOR = 15.0, 10
"""How long, and by how much, a database server's CPU weight is raised. Compare systemd's `StartupCPUWeight=`."""


class JobRun:
    """Runs one job, from its launch to its cleanup."""

    def __init__(self, context: HostContext, execs: ExecManager, spec: JobSpec) -> None:
        self.spec = spec
        """For a batch job, it has the granted limits once the job is admitted."""
        self.output: OutputPump | None = None
        self.input: InputPump | None = None
        self.launched_or_ended = asyncio.Event()
        self.ended = asyncio.Event()
        self.closed = asyncio.Event()
        self.stopping_or_ended = asyncio.Event()
        self._context = context
        self._execs = execs
        self._fds: SpawnedProcess | None = None
        self._network: NetworkState | None = None
        self._uid_base = 0
        self._starts_paused = False
        self._is_adopted = False
        self._is_admitted = False
        self._has_client = asyncio.Event()
        self._stop_requested = asyncio.Event()
        self._is_restart_prevented = False
        self._started_at = 0.0
        self._drain_timeout_s = spec.drain_timeout_s
        self._is_released = False
        self._needs_relaunch = asyncio.Event()
        self._http_ports: set[int] = set()
        self._kill_reason = ""
        self._eviction: ErrorBody | None = None
        self._kill_requested = asyncio.Event()
        self._has_started = False
        self._outcome: tuple[str, ProcessExit | None, str] | None = None
        self._exited: asyncio.Future[ProcessExit] = asyncio.get_running_loop().create_future()
        self._error: ErrorBody | None = None
        self._pending_save: asyncio.Future[None] | None = None
        self.limit_events = LimitEvents()
        """The counts as of the last call to `poll_limits`."""
        self._is_disk_full = False
        self._is_port_up: dict[int, bool] = {}
        self._port_problems: dict[int, str] = {}
        self._health_changes: asyncio.Queue[tuple[int, bool, str] | None] = asyncio.Queue()

    @property
    def _job(self) -> Job:
        """The job's current record."""
        return self._context.records.get(self.spec.id).job

    @property
    def is_running(self) -> bool:
        """Whether the job's command has started, and has neither exited nor been killed."""
        return self._has_started and not self._exited.done() and not self._kill_reason

    # Commands and events

    def adopt(self, fds: SpawnedProcess, network: NetworkState, uid_base: int, *, is_waiting: bool) -> None:
        """Take over a process that the spawner kept while hostd was down."""
        self._network, self._uid_base = network, uid_base
        self.limit_events = self._context.cgroups.limit_events(self.spec.id)
        self._fds, self._starts_paused, self._is_adopted = fds, is_waiting, True
        if grant := self._job.memory_grant:
            self.spec, self._is_admitted = with_grant(self.spec, grant), True
            self._context.batch_queue.adopt(self.spec.id, grant)
        self._register_if_up()

    def _register_if_up(self) -> None:
        if self._job.is_up:
            for index, port in self._service_ports():
                self._context.registry.register_nowait(self.instance(index, port))

    def on_exit(self, exited: ProcessExit) -> None:
        """Handle the exit of the job's process."""
        if not self._exited.done():
            self._exited.set_result(exited)

    def adoption_info(self) -> AdoptionInfo | None:
        """Return the adoption data of the job's process for a new spawner.

        Returns `None` if the process was still waiting for its release, because it then died with the old spawner. Its
        command has not run, so the job is launched again.
        """
        if self._fds is None:
            return AdoptionInfo()
        if self._starts_paused and not self._is_released:
            self._needs_relaunch.set()
            return None
        streams = self._fds.stream_fds()
        if self.output is not None and self.input is not None:
            streams = self.output.fds() | self.input.fds()
        netns = "" if self._network is None else self._network.netns_name or ""
        return AdoptionInfo(netns, self._uid_base, self._started_at, streams)

    def release(self) -> None:
        """Start a job that is waiting for its first client."""
        self._has_client.set()

    def request_stop(self, *, prevent_restart: bool = True, drain_s: float | None = None) -> None:
        """Request that the job be deregistered, drained and stopped.

        `prevent_restart` overrides the restart policy. `drain_s` can only shorten the job's drain timeout.
        """
        self._is_restart_prevented = self._is_restart_prevented or prevent_restart
        if drain_s is not None:
            self._drain_timeout_s = min(self._drain_timeout_s, drain_s)
        self._stop_requested.set()

    def evict(self, error: JobEvicted) -> None:
        """Kill a running job at once. Its restart policy applies."""
        if self.is_running:
            self._kill_reason, self._eviction = "evicted", error.to_body()
            self._kill_requested.set()

    def close_pipes(self) -> None:
        """Close hostd's ends of the job's pipes. The job keeps running."""
        if self.output is not None:
            self.output.close()
        if self.input is not None:
            self.input.close()

    # Lifecycle

    async def run(self) -> None:
        """Run the job until its end has been recorded. Call `close` after the last attempt."""
        if self._pending_save is not None and self._pending_save.done() and self._pending_save.exception():
            self._pending_save = self._context.records.change_nowait(self.spec.id, "started")
        if self._outcome is not None:
            await self._end(*self._outcome)
            return
        while not self._has_started:
            if self._fds is None and not await self._launch():
                return
            if self.output is None:
                self._open_pipes()
            await self._wait_for_release()
            if self._needs_relaunch.is_set():
                await self._discard_launch()
            else:
                await self._start()
                self._has_started = True
        if not self._exited.done():
            await self._monitor()
        await self._finish(self._exited.result())

    def close(self) -> None:
        """Release hostd's descriptors of the job. Safe to call twice."""
        self.close_pipes()
        self._context.batch_queue.release(self.spec.id)
        self.closed.set()

    async def _discard_launch(self) -> None:
        log.warning("job %s was waiting when the spawner died; launching it again", self.spec.id)
        self.close_pipes()
        await undo(self._context.launcher, self.spec.id)
        self._fds = self._network = self.output = self.input = None
        self._needs_relaunch.clear()

    @contextlib.asynccontextmanager
    async def _slot_unless_stopped(self) -> AsyncIterator[None]:
        """Hold a launch or download slot. After a stop request, the block may run without one."""
        has_layers = all(self._context.storage.layers.has(layer.digest) for layer in self.spec.all_layers)
        slots = self._context.launch_slots if has_layers else self._context.download_slots
        async with contextlib.AsyncExitStack() as stack:
            async with asyncio.TaskGroup() as group:
                slot_task = group.create_task(stack.enter_async_context(slots))
                stop_task = group.create_task(self._stop_requested.wait())
                await asyncio.wait({slot_task, stop_task}, return_when=asyncio.FIRST_COMPLETED)
                slot_task.cancel()
                stop_task.cancel()
            yield

    async def _wait_for_memory(self) -> MemoryShortage | None:
        """Admit a batch job, unless a stop is requested first. Return the error if it cannot run."""
        async with asyncio.TaskGroup() as group:
            admission = group.create_task(self._context.batch_queue.admit(self.spec, self._log))
            stop_task = group.create_task(self._stop_requested.wait())
            await asyncio.wait({admission, stop_task}, return_when=asyncio.FIRST_COMPLETED)
            admission.cancel()
            stop_task.cancel()
        if admission.cancelled():
            return None
        if isinstance(outcome := admission.result(), MemoryShortage):
            return outcome
        self.spec, self._is_admitted = with_grant(self.spec, outcome), True
        self._context.records.change_in_memory(self.spec.id, memory_grant=outcome)
        return None

    async def _launch(self) -> bool:
        if self.spec.resources.is_batch and not self._is_admitted and (shortage := await self._wait_for_memory()):
            await self._fail(shortage)
            return False
        async with self._slot_unless_stopped():
            outcome = await self._launch_unless_stopped()
            if outcome is None:
                await self._end("done", None, "stopped")
                return False
            if isinstance(outcome, ServiceError):
                await self._fail(outcome)
                return False
            self._fds, self._starts_paused = outcome.fds, outcome.is_waiting
            self._network, self._uid_base = outcome.network, outcome.uid_base
        # A paused job may wait a long time, so save its state now. Other jobs are saved as running a moment later.
        if self._starts_paused:
            await self._context.records.change(self.spec.id, None, record=self._record_fields(), **self._job_fields())
        return True

    async def _launch_unless_stopped(self) -> LaunchedJob | ServiceError | None:
        """Run the launch steps, or return `None` if a stop was requested first.

        A slow launch, such as a stalled layer download, is cancelled `_LAUNCH_GRACE_S` after a stop request.
        """
        if self._stop_requested.is_set():
            return None
        self._context.records.change_in_memory(self.spec.id, status="starting")
        self._started_at = clock.now_s()
        async with asyncio.TaskGroup() as group:
            launch_task = group.create_task(self._try_launch())
            stop_task = group.create_task(self._stop_requested.wait())
            await asyncio.wait({launch_task, stop_task}, return_when=asyncio.FIRST_COMPLETED)
            stop_task.cancel()
            if not launch_task.done():
                await asyncio.wait({launch_task}, timeout=_LAUNCH_GRACE_S)
                launch_task.cancel()
        return None if launch_task.cancelled() else launch_task.result()

    async def _try_launch(self) -> LaunchedJob | ServiceError:
        try:
            reserve_count = UPKEEP_RESERVE_FDS if self.spec.restart == "always" else JOB_RESERVE_FDS
            require_free_descriptors(self._context.spawner.pid, reserve_count)
            spec = await self._context.with_numeric_user(self.spec)
            if self.spec.is_singleton:
                await self._context.registry.fence()
            for _ in range(_LAUNCH_RETRIES_MAX):
                try:
                    return await self._context.launcher.launch(spec)
                except SpawnerUnavailable as error:  # The launch was undone, and the command has not run.
                    log.warning("job %s: %s; launching it again", self.spec.id, error.message)
            return await self._context.launcher.launch(spec)
        except ServiceError as error:
            return error
        except OSError as error:
            return LaunchFailed(str(error))
        except Exception:  # A launch reads files from an untrusted image, and must not take the node down.
            log.exception("unexpected error in the launch of job %s", self.spec.id)
            return LaunchFailed("internal error", hint="see the log of hostd on this node")

    def _record_fields(self) -> dict[str, Any]:
        return {} if self._network is None else {"network": self._network, "uid_base": self._uid_base}

    def _job_fields(self) -> dict[str, Any]:
        if self._network is None or self._fds is None:
            return {}
        return {
            "pid": self._fds.pid,
            "host_ip": self._context.config.host_ip,
            "ip": self._network.ip,
            "ports": self._network.host_ports,
        }

    async def _fail(self, error: ServiceError) -> None:
        step = error.detail.get("step", "")
        log.warning("job %s failed to start%s: %s", self.spec.id, f" at {step}" if step else "", error.message)
        self._log(f"the job could not be started: {error.message}")
        self._error = error.to_body()
        await self._end("failed", None, "start-failed")

    def _open_pipes(self) -> None:
        assert self._fds is not None
        job_log = self._context.logs.open(self.spec.id) if self.spec.has_log else None
        self.output = OutputPump(self._fds, job_log)
        self.input = InputPump(self._fds)
        self.launched_or_ended.set()

    async def close_stdin(self) -> None:
        """Close the spawner's copy of stdin, so that the job reads end of file."""
        await self._context.spawner.close_stdin(self.spec.id)

    async def _wait_for_release(self) -> None:
        if not self._starts_paused:
            return
        awaitables = [
            self._has_client.wait(),
            self._stop_requested.wait(),
            self._needs_relaunch.wait(),
            self._wait_for_exit(),
        ]
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(awaitable) for awaitable in awaitables]
            await asyncio.wait(tasks, timeout=self.spec.attach_timeout_s, return_when=asyncio.FIRST_COMPLETED)
            for task in tasks:
                task.cancel()

    async def _wait_for_exit(self) -> None:
        await asyncio.wait({self._exited})

    async def _start(self) -> None:
        """Start the command if the process is waiting, and record the job as running."""
        if self._starts_paused:
            if self._stop_requested.is_set() or self._exited.done() or not await self._start_command():
                return
        elif self._is_adopted and self._job.status not in ("pending", "starting"):
            return  # The previous hostd recorded the start.
        for name in self._context.cgroups.unenforced_limits(self.spec.resources):
            self._log(f"not enforced on this host: {name}")
        self._pending_save = self._context.records.change_nowait(  # The job may end before this is saved.
            self.spec.id,
            "started",
            record=self._record_fields(),
            status="running",
            started_at=self._started_at or clock.now_s(),
            is_up=not self._service_ports(),
            **self._job_fields(),
        )

    async def _start_command(self) -> bool:
        self._started_at, self._is_released = clock.now_s(), True
        try:
            await self._context.spawner.start(self.spec.id)
        except LaunchFailed as error:
            self._log(f"the job could not be started: {error.message}")
            self._error = error.to_body()
            return False
        except JobNotFound:
            return False  # The process has exited, and `_exited` will report it.
        return True

    def _service_ports(self) -> list[tuple[int, Port]]:
        return [(index, port) for index, port in enumerate(self.spec.ports) if port.service]

    def _on_health_timeout(self, reason: str) -> None:
        """Kill a job whose health check timed out. The first reason becomes its end reason."""
        if not self._kill_reason and not self._exited.done():
            self._kill_reason = reason
            self._log("killing the job because its health check keeps failing")
            self._kill_requested.set()

    async def _kill_on_request(self) -> None:
        await self._kill_requested.wait()
        await self._kill()

    async def _monitor(self) -> None:
        """Run the health checks and handle stop requests until the process exits."""
        if self._is_adopted:
            self._context.cgroups.set_priority(self.spec.id, priority_of(self.spec))
            self._context.cgroups.raise_oom_score(self.spec.id, oom_score_adj_of(self.spec))
        if self._is_port_up:  # An earlier attempt may have failed between a deregistration and its record.
            self._register_if_up()
        self._health_changes = asyncio.Queue()
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(checker.run()) for checker in self._health_checkers()]
            monitors = [group.create_task(self._stop_on_request(tasks)), group.create_task(self._kill_on_request())]
            monitors += tasks
            if is_database_server(self.spec):
                monitors.append(group.create_task(self._prioritize_startup()))
            if tasks:  # A job without service ports has no health state.
                group.create_task(self._record_health_changes())
                monitors.append(group.create_task(self._report_listeners()))
            await self._wait_for_exit_or_save_error()
            for task in monitors:
                task.cancel()
            await asyncio.wait(monitors)
            self._health_changes.put_nowait(None)

    async def _prioritize_startup(self) -> None:
        """Let a database recover before the jobs that need it. After a boot, they all start at once."""
        priority = priority_of(self.spec)
        raised = replace(priority, cpu_weight=priority.cpu_weight * STARTUP_WEIGHT_FACTOR)
        self._context.cgroups.set_priority(self.spec.id, raised)
        await asyncio.sleep(STARTUP_PRIORITY_S)
        self._context.cgroups.set_priority(self.spec.id, priority)

    async def _wait_for_exit_or_save_error(self) -> None:
        """Wait for the process to exit. Raises if saving the `running` state fails in the meantime."""
        if self._pending_save is not None:
            futures: set[asyncio.Future[Any]] = {self._exited, self._pending_save}
            await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)
            if self._pending_save.done():
                self._pending_save.result()
        if not self._exited.done():
            await asyncio.wait({self._exited})

    # Health

    def instance(self, index: int, port: Port) -> Instance:
        """Return the discovery instance for the port at `index` in the job's spec."""
        port_number = self._job.ports[index]
        return Instance(
            id=f"{self._context.config.host_id}-{port_number}"
            + (f"-{crc32(self.spec.id.encode()):08x}" if port.is_shared else ""),
            service=port.service,
            host=self._context.config.host_ip,
            port=port_number,
            protocol=port.protocol,
            meta={**self.spec.labels, "job_id": self.spec.id, "host_id": self._context.config.host_id},
        )

    def _health_checkers(self) -> list[HealthChecker]:
        job = self._job
        if job.status != "running":
            return []
        self._is_port_up = {index: job.is_up for index, _ in self._service_ports()}
        self._port_problems = dict.fromkeys(self._is_port_up, job.health_problem or "")
        if self._stop_requested.is_set():  # A check that keeps raising must not prevent the stop.
            return []
        return [self._health_checker(job, index, port) for index, port in self._service_ports()]

    def _health_checker(self, job: Job, index: int, port: Port) -> HealthChecker:
        return HealthChecker(
            host=self._context.config.host_ip if self.spec.has_host_network else job.ip,
            port=job.ports[index],
            check=port.check,
            instance=self.instance(index, port),
            registry=self._context.registry,
            on_change=lambda is_up, reason: self._health_changes.put_nowait((index, is_up, reason)),
            urls=[url for url in self.spec.routed_urls or () if url.service == port.service],
            is_up=job.is_up,
            has_been_up=bool(job.health_problem),
            is_listening=self._listener_check(index, port),
            is_suspended=lambda: any(map(is_stopped_process, self._context.cgroups.pids(self.spec.id))),
            on_timeout=self._on_health_timeout,
            exec_probe=ExecProbe(self._execs, self.spec.id),
            was_paused=self._was_paused,
        )

    def _was_paused(self, since_s: float) -> bool:
        context = self._context
        return context.checks.has_stalled(since_s) or context.storage.volumes.was_paused(self.spec.id, since_s)

    def _listener_check(self, index: int, port: Port) -> Callable[[], bool]:
        if port.check.is_passive:
            return lambda: self._target_port(index) in drain.reachable_ports(self._job.pid, port.check.kind)
        if port.is_shared:
            return drain.SharedPortOwner(lambda: self._context.cgroups.pids(self.spec.id), port.number).is_listening
        return lambda: True

    async def _record_health_changes(self) -> None:
        while (item := await self._health_changes.get()) is not None:
            index, is_up, reason = item
            was_up, port_number = self._is_port_up[index], self._target_port(index)
            if was_up and not is_up:
                self._log(f"port {port_number} is down: {reason}")
            elif not is_up:
                self._log(f"port {port_number}: {reason}{self._listening_hint(index)}")
            elif reason and reason != self._port_problems[index]:
                self._log(f"port {port_number} keeps its traffic, but fails: {reason}")
            self._is_port_up[index] = is_up
            if was_up or is_up:
                self._port_problems[index] = reason
            job, all_ports_up = self._job, all(self._is_port_up.values())
            problem = next(filter(None, self._port_problems.values()), msgspec.UNSET)
            if job.status != "running":
                continue
            if all_ports_up and (not job.is_up or problem != job.health_problem):
                await self._context.records.change(
                    self.spec.id,
                    "up",
                    is_up=True,
                    detected_port=0,
                    loopback_ports=msgspec.UNSET,
                    health_problem=problem,
                )
            elif not is_up:
                problem = problem if job.is_up else job.health_problem
                await self._context.records.change(self.spec.id, "down", is_up=False, health_problem=problem)

    def _target_port(self, index: int) -> int:
        return self.spec.ports[index].target or self._job.ports[index]

    def _listening_hint(self, index: int) -> str:
        """Return a message suffix that lists the job's listening addresses, to help diagnose a failing port."""
        if self.spec.has_host_network:
            return ""
        addresses = drain.listen_addresses(self._job.pid, self.spec.ports[index].protocol)
        if not addresses:
            return "; the job is not listening on any port"
        return f"; the job listens on {', '.join(addresses[:5])}"

    async def _report_listeners(self) -> None:
        """Publish where the job listens while it starts, so that a deploy need not wait for its timeout."""
        is_web = self.spec.labels.get("type") == "web" and not self.spec.has_host_network
        for _ in range(_PORT_SCANS_MAX):
            await asyncio.sleep(_PORT_SCAN_INTERVAL_S)
            if is_web:
                await self._find_http_ports()
            if self._job.status != "running":
                return
            if self._job.is_up:
                if is_web:
                    await self._report_extra_ports()
                return
            fixed, loopback = self._detect_fixed_port(), self._detect_loopback_ports() or msgspec.UNSET
            if (fixed, loopback) != (self._job.detected_port, self._job.loopback_ports):
                await self._context.records.change(self.spec.id, "down", detected_port=fixed, loopback_ports=loopback)

    async def _report_extra_ports(self) -> None:
        own_numbers = {self._target_port(index) for index in range(len(self.spec.ports))}
        if numbers := sorted(drain.reachable_ports(self._job.pid, "tcp") - own_numbers):
            await self._context.records.change(self.spec.id, "up", extra_ports=tuple(numbers[:_REPORTED_PORTS_MAX]))

    async def _find_http_ports(self) -> None:
        """If the job has several ports that could be its `PORT`, find those that answer HTTP."""
        candidates = self._port_candidates()
        if not 1 < len(candidates) <= _REPORTED_PORTS_MAX:
            return
        # nginx and Apache answer plain HTTP on a TLS port too, with an error page.
        numbers = sorted(candidates - self._http_ports - {_HTTPS_PORT})
        probes = (answers_http(self._job.ip, number, _HTTP_PROBE_TIMEOUT_S) for number in numbers)
        answers = await asyncio.gather(*probes)
        self._http_ports.update(number for number, is_http in zip(numbers, answers, strict=True) if is_http)

    def _detect_loopback_ports(self) -> tuple[int, ...]:
        if self.spec.has_host_network:
            return ()
        numbers = sorted({int(address.rpartition(":")[2]) for address in drain.listen_addresses(self._job.pid)})
        return () if drain.reachable_ports(self._job.pid, "tcp") else tuple(numbers[:_REPORTED_PORTS_MAX])

    def _detect_fixed_port(self) -> int:
        """Return the value for `Job.detected_port`."""
        numbers = self._port_candidates()
        if len(numbers) > 1:
            numbers &= self._http_ports
        return numbers.pop() if len(numbers) == 1 else 0

    def _port_candidates(self) -> set[int]:
        """Return the reachable ports of a starting job that does not listen on its `PORT`, unless that is declared."""
        job = self._job
        if job.status != "running" or job.is_up or self.spec.has_host_network or len(self.spec.ports) != 1:
            return set()
        (port,) = self.spec.ports
        is_declared = port.number or (port.target and GUESSED_PORT_LABEL not in self.spec.labels)
        if is_declared or port.protocol != "tcp":
            return set()
        numbers = drain.reachable_ports(job.pid, "tcp")
        return set() if self._target_port(0) in numbers else numbers

    # Stopping and cleanup

    async def _stop_on_request(self, checkers: list[asyncio.Task[None]]) -> None:
        await self._stop_requested.wait()
        job = self._job
        was_running = job.status in ("running", "stopping")
        record = {"is_stop_requested": self._is_restart_prevented}
        await self._context.records.change(
            self.spec.id,
            "stopping",
            record=record,
            status="stopping",
            is_up=False,
            detected_port=self._detect_fixed_port(),
        )
        self.stopping_or_ended.set()
        for checker in checkers:
            checker.cancel()
        await self._deregister()
        up_indexes = [
            index
            for index, port in self._service_ports()
            # A shared port receives connections for as long as the job listens, so the job must drain it itself.
            # A job that was adopted while it was stopping has no recorded health, and may still have connections.
            if not port.is_shared and self._is_port_up.get(index, self._is_adopted)
        ]
        tcp_indexes = [index for index in up_indexes if self.spec.ports[index].protocol == "tcp"]
        if was_running and up_indexes:  # A UDP port has no connections, but the routers need time to stop using it.
            withdrawn = self._context.routers.wait_withdrawn([job.ports[index] for index in tcp_indexes])
            target_ports = [self._target_port(index) for index in tcp_indexes]
            open_count = await drain.drain(job.pid, target_ports, self._drain_timeout_s, withdrawn)
            if open_count:
                self._log(f"{open_count} connections were still open after {self._drain_timeout_s:g} s")
        if was_running:
            with contextlib.suppress(JobNotFound):
                await self._context.spawner.signal(self.spec.id, self.spec.stop_signal)
            done, _ = await asyncio.wait({self._exited}, timeout=self.spec.stop_grace_s)
            if not done:
                self._log(f"still running {self.spec.stop_grace_s:g} s after signal {self.spec.stop_signal}: killed")
        await self._kill()

    async def _kill(self) -> None:
        while not self._exited.done():
            try:
                await self._context.cgroups.kill(self.spec.id)
                await self._context.spawner.signal(self.spec.id, 9)
            except JobNotFound:
                return
            except OSError as error:
                log.error("failed to kill job %s, will retry: %s", self.spec.id, error)
            await asyncio.wait({self._exited}, timeout=_KILL_RETRY_DELAY_S)

    async def _deregister(self) -> None:
        if not self._job.ports:
            return
        for index, port in self._service_ports():
            await self._context.registry.deregister(port.service, self.instance(index, port).id)

    async def _finish(self, exited: ProcessExit) -> None:
        await self._deregister()
        assert self.output is not None
        self.output.finish()
        if not self.output.finished.is_set():
            try:
                async with asyncio.timeout(_OUTPUT_EOF_TIMEOUT_S):
                    await self.output.finished.wait()
            except TimeoutError:
                log.warning("job %s ended, but another process holds its output open", self.spec.id)
        self.poll_limits()
        if exited.status == _SIGKILL_STATUS and self.limit_events.is_host_oom and not self._kill_reason:
            cause = f"evicted by the kernel, because node {self._context.config.host_id} ran out of memory"
            self._kill_reason, self._eviction = "evicted", JobEvicted(cause).to_body()
        reason = self._end_reason(exited)
        self._log_end(exited, reason)
        if self._error is not None:
            status = "failed"
        elif exited.status == 0 or self._stop_requested.is_set():
            status = "done"
        else:
            status = "crashed"
        await self._end(status, exited, reason)

    def _end_reason(self, exited: ProcessExit) -> str:
        """Return the job's end reason. A SIGKILL is `oom` only if the kernel also counted an OOM kill."""
        if self._error is not None:
            return "start-failed"
        if self._stop_requested.is_set():
            return "stopped"
        if self._kill_reason:
            return self._kill_reason
        if exited.status is None:
            return "unknown"
        if exited.status == _SIGKILL_STATUS and self.limit_events.oom_kill_count:
            return "oom"
        if self._is_disk_full and exited.status != 0:
            return "disk-full"
        return "signaled" if exited.status > 128 else "exited"

    def _log_end(self, exited: ProcessExit, reason: str) -> None:
        if reason == "oom":
            self._log("the job was killed because it ran out of memory")
        elif reason == "evicted" and self._eviction:
            self._log(f"the job was {self._eviction.message}")
        elif exited.status is None:
            self._log("ended with an unknown exit status")
        elif exited.status != 0 and reason in ("signaled", "exited"):
            cause = f"signal {exited.status - 128}" if exited.status > 128 else f"exit status {exited.status}"
            self._log(f"ended with {cause}")

    def poll_limits(self) -> None:
        """Log the limits that the job has hit since the last poll.

        The kernel enforces the limits. The job itself only sees that a fork or a write failed.
        """
        events = self._context.cgroups.limit_events(self.spec.id)
        oom_kill_count = events.oom_kill_count - self.limit_events.oom_kill_count
        if oom_kill_count > 0:
            limit_text = f"for exceeding the memory limit of {self.spec.resources.memory_bytes // 2**20} MiB"
            reason = "because the host ran out of memory" if events.is_host_oom else limit_text
            self._log(f"{oom_kill_count} {'process was' if oom_kill_count == 1 else 'processes were'} killed {reason}")
            if events.is_host_oom:
                self._context.checks.record_shortage("the kernel killed jobs that were within their own limits")
        if events.refused_fork_count > self.limit_events.refused_fork_count:
            limit_text = f"pids limit of {self.spec.resources.pids_max} reached"
            refused_count = events.refused_fork_count - self.limit_events.refused_fork_count
            self._log(f"{limit_text}: {refused_count} new processes or threads refused")
        self.limit_events = events
        disk = self._context.storage.usage(self.spec.id)
        was_full, self._is_disk_full = self._is_disk_full, disk is not None and disk.is_full
        if self._is_disk_full and not was_full:
            size_text = f"{self.spec.resources.temp_disk_bytes // MIB} MiB"
            self._log(f"the temp disk of {size_text} is full: writes outside volumes fail (resources.temp_disk_bytes)")

    async def _end(self, status: str, exited: ProcessExit | None, reason: str) -> None:
        """Release the job's resources, record its end and acknowledge the exit to the spawner."""
        self._outcome = (status, exited, reason)
        if not self.ended.is_set() and self.spec.id in self._context.records:
            await self._record_end(status, exited, reason)
        self._context.logs.end(self.spec.id)
        self.ended.set()
        self.stopping_or_ended.set()
        self.launched_or_ended.set()
        if exited is not None:
            await self._context.spawner.ack(self.spec.id)

    async def _record_end(self, status: str, exited: ProcessExit | None, reason: str) -> None:
        # `undo` removes the launch record. If the start were not saved first, a crash here would run the job twice.
        if self._pending_save is not None:
            await asyncio.shield(self._pending_save)
        self._context.retained_files.retain(self._job)
        await undo(self._context.launcher, self.spec.id)
        await self._context.records.change(
            self.spec.id,
            "ended",
            record={"is_stop_requested": self._is_restart_prevented},
            status=status,
            is_up=False,
            exit_status=None if exited is None or status == "failed" else exited.status,
            is_stop_requested=self._stop_requested.is_set(),
            end_reason=reason,
            ended_at=clock.now_s() if exited is None else exited.ended_at,
            error=self._eviction if reason == "evicted" else self._error or self._shortage(status),
        )

    def _shortage(self, status: str) -> ErrorBody | None:
        """Return the error of a batch job that ran out of a limit that this node had lowered."""
        granted_mib, requested_mib = (spec.resources.memory_bytes // MIB for spec in (self.spec, self._job.spec))
        if status != "crashed" or not self.limit_events.oom_kill_count or granted_mib == requested_mib:
            return None
        message = f"out of memory, because node {self._context.config.host_id} could spare only {granted_mib} MiB"
        return MemoryShortage(message, hint=SHORTAGE_HINT).to_body()

    def _log(self, text: str) -> None:
        if self.spec.has_log:
            self._context.logs.write_message(self.spec.id, text)


async def undo(launcher: Launcher, job_id: str) -> None:
    """Undo all launch steps. A failure is logged, and `JobManager.sweep` retries it."""
    try:
        await launcher.undo(job_id)
    except (OSError, Internal) as error:
        log.error("failed to clean up job %s, will retry: %s", job_id, error)
