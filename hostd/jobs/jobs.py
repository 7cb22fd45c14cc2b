"""Start, restart, stop and remove the jobs of this host.

`JobManager` records each accepted spec and keeps one `JobRun` per active job. A restart creates a new job, called the
successor. A job and its successors form a restart chain.

When hostd starts, `JobManager.open` reconciles the records with the spawner's children and the kernel's state. It
adopts running jobs, including those of a spawner that died. It records the end of dead jobs and removes orphaned
processes and resources. Jobs that went down with the host are restarted in their original order.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from functools import partial

import msgspec

from discovery import clock
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import Conflict, Unavailable
from hostd import admission
from hostd.errors import JobExists, JobNotFound, JobNotRunning
from hostd.jobs.context import HostContext
from hostd.jobs.execs import ExecManager
from hostd.jobs.lifecycle import JobRun, undo
from hostd.jobs.records import has_labels, job_lost_error
from hostd.jobs.store import JobRecord
from hostd.jobs.tunnels import JobTunnels
from hostd.runtime.cgroup.classes import is_database_server
from hostd.runtime.cgroup.tree import LimitEvents
from hostd.runtime.network.manager import NetworkState
from hostd.runtime.spawner.messages import AdoptionInfo, ProcessEntry, ProcessExit, SpawnerListing
from hostd.types.jobs import TERMINAL_JOB_STATUSES, Job, JobSpec

log = logging.getLogger(__name__)

RESTART_DELAY_MIN_S, RESTART_DELAY_MAX_S, RESTART_RESET_S = 0.1, 5.0, 60.0
SWEEP_INTERVAL_S = 60.0
LIMIT_POLL_INTERVAL_S = 5
"""The limit events of each job are polled once per interval."""
SHUTDOWN_DRAIN_S = 1.0
_CONCURRENT_STOPS_MAX = 8
_RESUME_TIMEOUT_S = 2.0
"""The time that a resumed job waits for the launch of the previous one."""
_RESTART_TASK = "job restart"
_ID_PREFIX_LENGTH_MAX = 54
_LOST_OUTPUT_MESSAGE = "the job ended during recovery; its output from while hostd and the spawner were down is lost"
"""The job's pipes were destroyed with it, before they could be reopened."""


def restart_delay_s(restart_count: int) -> float:
    """Return the delay before a job's next restart."""
    return float(min(RESTART_DELAY_MIN_S * 2 ** min(restart_count, 16), RESTART_DELAY_MAX_S))


def next_restart_count(record: JobRecord) -> int:
    """Return the successor's count of consecutive quick restarts. It resets after `RESTART_RESET_S` of uptime."""
    uptime_s = record.job.ended_at - record.job.started_at if record.job.started_at else 0.0
    return 0 if uptime_s >= RESTART_RESET_S else record.restart_count + 1


def needs_restart(record: JobRecord) -> bool:
    """Return whether the job has ended and still needs a successor."""
    if record.job.status not in TERMINAL_JOB_STATUSES or record.is_stop_requested or record.successor_id:
        return False
    has_failed = record.job.status != "done" or record.job.end_reason == "stopped"  # "stopped": by a host shutdown
    return record.job.spec.restart == "always" or (record.job.spec.restart == "on-failure" and has_failed)


def resume_order(record: JobRecord) -> int:
    """Return the job's position in the resume order, which is that of the first job in its restart chain."""
    return record.first_creation_index or record.creation_index


def successor_id(record: JobRecord, token: str) -> str:
    """Return the ID for a job's successor: the first ID of the restart chain, followed by `token`."""
    return f"{(record.first_job_id or record.job.spec.id)[:_ID_PREFIX_LENGTH_MAX]}-{token}"


class JobManager:
    """The jobs of this host. New jobs are rejected while the host is starting or shutting down."""

    def __init__(self, context: HostContext, execs: ExecManager, supervisor: Supervisor) -> None:
        self.records = context.records
        self.logs = context.logs
        self.tunnels = JobTunnels(context.launcher)
        self._context = context
        self._execs = execs
        self._supervisor = supervisor
        self._runs: dict[str, JobRun] = {}
        self._pending_saves: dict[str, asyncio.Future[Job]] = {}
        self._is_open = False
        self._is_closing = False
        self._closing_reason = "this host is shutting down"

    # Recovery

    async def adopt_orphans(self, child_ids: Collection[str]) -> None:
        """Make the spawner adopt running jobs whose original spawner has died.

        `child_ids` are the processes that the current spawner already tracks.
        """
        for record in self.records.active():
            job_id = record.job.spec.id
            allocation = self._allocation_of(record)
            # A singleton must not keep running, because no spawner enforced its fence in the meantime.
            if record.job.spec.is_singleton:
                continue
            if job_id in child_ids or allocation is None or (handle := self._context.launcher.find(job_id)) is None:
                continue
            stream_names = ("stdout", "stderr", "stdin") if record.job.spec.has_stdin else ("stdout", "stderr")
            fds = await self._context.launcher.adopt(job_id, handle, *allocation, stream_names)
            if fds.stdout_fd < 0 and record.job.spec.has_log and not record.job.spec.has_tty:
                self.logs.write_message(job_id, _LOST_OUTPUT_MESSAGE)
            fds.close()

    def allocations(self, child_ids: Collection[str]) -> dict[str, tuple[NetworkState, int]]:
        """Return the network state and UID base of each active job in `child_ids`."""
        allocations_by_job = {record.job.spec.id: self._allocation_of(record) for record in self.records.active()}
        return {
            job_id: allocation
            for job_id, allocation in allocations_by_job.items()
            if allocation is not None and job_id in child_ids
        }

    def _allocation_of(self, record: JobRecord) -> tuple[NetworkState, int] | None:
        """Return a job's network state and UID base, from its launch record if the job record lacks them."""
        if record.network is not None:
            return record.network, record.uid_base
        launch_record = self._context.launcher.read_record(record.job.spec.id)
        return None if launch_record is None else (launch_record.network, launch_record.uid_base)

    async def open(self, listing: SpawnerListing, leftover_ids: Iterable[str], *, is_new_boot: bool = False) -> None:
        """Adopt running jobs, record the end of dead ones, clean up `leftover_ids` and schedule restarts."""
        children = {child.id: child for child in listing.children if admission.is_job_id(child.id)}
        records_to_resume: list[JobRecord] = []
        for record in self.records.active():
            if await self._recover_job(record, children.pop(record.job.spec.id, None), is_new_boot=is_new_boot):
                records_to_resume.append(record)
        for child in children.values():
            await self._remove_unknown_child(child)
        for job_id in set(leftover_ids) - set(self._runs):
            await undo(self._context.launcher, job_id)
        for record in self.records:
            if needs_restart(record) and record.job.end_reason in ("stopped", "lost"):
                records_to_resume.append(record)
            elif needs_restart(record):
                self._schedule_restart(record)
        self._start_resumption(sorted(records_to_resume, key=resume_order))
        self._is_open = True

    def _start_resumption(self, records: list[JobRecord]) -> None:
        """Give database servers a head start. It is bounded, because their launch waits for the store's quorum."""
        databases = [record for record in records if is_database_server(record.job.spec)]
        others = [record for record in records if not is_database_server(record.job.spec)]
        first_task = self._supervisor.start("database resumption", partial(self._resume_in_order, databases))

        async def resume_others() -> None:
            await asyncio.wait([first_task], timeout=_RESUME_TIMEOUT_S)
            await self._resume_in_order(others)

        self._supervisor.start("job resumption", resume_others)

    async def _resume_in_order(self, records: list[JobRecord]) -> None:
        """Start the jobs that went down with the host in order, each after the previous one has launched."""
        while records:
            record = records.pop(0)  # so that another attempt continues with the next job
            if run := self._runs.get(record.job.spec.id):
                self._supervise(run, run.run)
            resumption = self._supervisor.start(_RESTART_TASK, partial(self._resume, record), key=record.job.spec.id)
            await asyncio.wait([resumption], timeout=_RESUME_TIMEOUT_S)

    async def _resume(self, record: JobRecord) -> None:
        if run := self._runs.get(record.job.spec.id) or await self._start_successor(record):
            await run.launched_or_ended.wait()

    async def _recover_job(self, record: JobRecord, child: ProcessEntry | None, *, is_new_boot: bool) -> bool:
        """Recover one active job. Return True if it has a new `JobRun` that the caller must still start."""
        job, allocation = record.job, self._allocation_of(record)
        launch_record = self._context.launcher.read_record(job.spec.id)
        if child is not None and allocation is not None:
            try:
                fds = await self._context.spawner.take(job.spec.id)
            except JobNotFound:  # The launch was in progress and has failed.
                return await self._recover_job(record, None, is_new_boot=is_new_boot)
            run = self._create_run(record.full_spec())
            run.adopt(fds, *allocation, is_waiting=child.state == "waiting")
            if job.status == "stopping":
                run.request_stop(prevent_restart=record.is_stop_requested)
            self._supervise(run, run.run)
            return False
        if child is not None:
            await self._remove_unknown_child(child)
        await undo(self._context.launcher, job.spec.id)
        has_started = launch_record is not None and launch_record.has_started
        if job.status in ("pending", "starting") and not has_started and not job.spec.is_singleton:
            self._create_run(record.full_spec())
            return True
        await self._report_lost(job, is_new_boot=is_new_boot)
        return False

    async def _report_lost(self, job: Job, *, is_new_boot: bool) -> None:
        """Record the end of a job whose exit was not observed. A job that was stopping counts as stopped."""
        cause = "the host went down" if is_new_boot else "the job ended while hostd and the spawner were down"
        self.logs.write_message(job.spec.id, f"{cause}; the exit status is unknown")
        is_stopped = job.status == "stopping"
        reason = "stopped" if is_stopped else "lost" if is_new_boot else "unknown"
        await self.records.change(
            job.spec.id,
            "ended",
            status="done" if is_stopped else "crashed",
            is_up=False,
            is_stop_requested=is_stopped,
            ended_at=clock.now_s(),
            end_reason=reason,
            error=None if is_stopped else job_lost_error(cause),
        )

    async def _remove_unknown_child(self, child: ProcessEntry) -> None:
        log.info("removing process %s, which belongs to no job", child.id)
        with contextlib.suppress(JobNotFound):
            if child.state != "exited":
                await self._context.spawner.kill(child.id)
            await self._context.spawner.ack(child.id)
        if not child.job_id:
            await undo(self._context.launcher, child.id)

    def adoption_info(self, job_id: str) -> AdoptionInfo | None:
        """Return a process's adoption data for a new spawner, or `None` if it must not be adopted."""
        run = self._runs.get(job_id)
        return AdoptionInfo() if run is None else run.adoption_info()

    def on_exit(self, exited: ProcessExit) -> None:
        """Forward the exit of a process to its job."""
        if run := self._runs.get(exited.id):
            run.on_exit(exited)

    # Running and restarting

    def _create_run(self, spec: JobSpec) -> JobRun:
        run = self._runs[spec.id] = JobRun(self._context, self._execs, spec)
        return run

    def _supervise(self, run: JobRun, attempt: Callable[[], Awaitable[None]]) -> None:
        """Call `attempt` until it returns, and then apply the job's restart policy."""
        job_id = run.spec.id

        async def run_to_end() -> None:
            await attempt()
            run.close()
            self._runs.pop(job_id, None)
            if job_id in self.records and needs_restart(self.records.get(job_id)):
                self._schedule_restart(self.records.get(job_id))

        self._supervisor.start("job lifecycle", run_to_end, key=job_id).add_done_callback(lambda _: run.close())

    def _schedule_restart(self, record: JobRecord) -> None:
        self._supervisor.start(_RESTART_TASK, partial(self._restart, record), key=record.job.spec.id)

    async def _restart(self, record: JobRecord) -> None:
        await asyncio.sleep(restart_delay_s(record.restart_count))
        await self._start_successor(record)

    async def _start_successor(self, record: JobRecord) -> JobRun | None:
        """Start a job's successor, if it still needs one."""
        if self._is_closing or record.job.spec.id not in self.records:
            return None
        record = self.records.get(record.job.spec.id)
        if not needs_restart(record):
            return None
        spec = msgspec.structs.replace(record.full_spec(), id=successor_id(record, secrets.token_hex(4)))
        if spec.has_host_network and spec.env.get("HOST_IP") == record.job.host_ip:  # The address may have changed.
            spec = msgspec.structs.replace(spec, env=spec.env | {"HOST_IP": self._context.config.host_ip})
        await self._start(spec, predecessor=record, restart_count=next_restart_count(record))
        return self._runs.get(spec.id)

    async def _start(self, spec: JobSpec, *, predecessor: JobRecord | None = None, restart_count: int = 0) -> Job:
        job = Job(
            spec=spec,
            host_id=self._context.config.host_id,
            host_ip=self._context.config.host_ip,
            status="pending",
            created_at=clock.now_s(),
        )
        save_result: asyncio.Future[Job] = asyncio.get_running_loop().create_future()
        self._pending_saves[spec.id] = save_result
        save_result.add_done_callback(lambda _: self._pending_saves.pop(spec.id, None))

        run = self._create_run(spec)

        async def record_and_run() -> None:
            if not save_result.done():
                try:
                    record = await self.records.add(job, predecessor=predecessor, restart_count=restart_count)
                except Exception as error:  # noqa: BLE001 — raised in the caller
                    save_result.set_exception(error)
                    return
                save_result.set_result(record.job)
            await run.run()

        # Record in a separate task, so that cancelling the caller cannot leave a partly recorded job.
        self._supervise(run, record_and_run)
        return await asyncio.shield(save_result)

    # API operations

    def _check_open(self) -> None:
        if not self._is_open:
            raise Unavailable("this host is starting up", hint="try again in a moment")
        if self._is_closing:
            raise Unavailable(self._closing_reason)

    def list(self, labels: Mapping[str, str], *, active_only: bool = False) -> list[Job]:
        """Return the jobs that have all the labels, oldest first."""
        records = self.records.active() if active_only else self.records
        return [record.job for record in records if has_labels(record.job, labels)]

    async def start(self, spec: JobSpec) -> Job:
        """Record a job and schedule its launch. A retry with the same spec returns the same job.

        Raises:
            Invalid: The spec is invalid.
            JobExists: The ID is in use with a different spec.
            Unavailable: The host is starting or shutting down, or the record cannot be saved.
        """
        self._check_open()
        admission.check(spec)
        if spec.is_singleton:
            await self._context.registry.fence()
        while spec.id in self._pending_saves:  # Wait until a concurrent request for the same ID is on disk.
            await asyncio.wait({self._pending_saves[spec.id]})
        if spec.id in self.records:
            existing_record = self.records.get(spec.id)
            if existing_record.full_spec() == spec:
                return existing_record.job
            raise JobExists(f"job {spec.id} already exists with a different spec", hint="choose another ID")
        return await self._start(spec)

    def run_of(self, job_id: str) -> JobRun | None:
        """Return the job's run, or `None` if the job has ended. Raises `JobNotFound`."""
        self.records.get(job_id)
        return self._runs.get(job_id)

    def running(self) -> Sequence[JobRun]:
        """Return the runs of the jobs whose processes have started and not exited."""
        return [run for run in self._runs.values() if run.is_running]

    async def stop(self, job_id: str, *, wait: bool = False) -> Job:
        """Stop a job and prevent its restart. The job may already have ended.

        Returns once the job is stopping, or with `wait` once it has ended. Raises `JobNotFound`.
        """
        run = self.run_of(job_id)
        if run is None:
            if needs_restart(self.records.get(job_id)):
                await self.records.change(job_id, None, record={"is_stop_requested": True})
            return self.records.get(job_id).job
        run.request_stop()
        await (run.ended if wait else run.stopping_or_ended).wait()
        return self.records.get(job_id).job

    async def wait(self, job_id: str) -> Job:
        """Wait for a job to end and return it. Raises `JobNotFound`."""
        if run := self.run_of(job_id):
            await run.ended.wait()
        return self.records.get(job_id).job

    async def signal(self, job_id: str, number: int) -> None:
        """Send a signal to a job's process. Raises `JobNotFound` or `JobNotRunning`."""
        job = self.records.get(job_id).job
        if job.status not in ("running", "stopping"):
            raise JobNotRunning(f"job {job_id} is {job.status}")
        try:
            await self._context.spawner.signal(job_id, number)
        except JobNotFound:
            raise JobNotRunning(f"job {job_id} has ended") from None

    async def remove(self, job_id: str) -> None:
        """Remove an ended job and its log. Raises `Conflict` if the job is still active."""
        job = self.records.get(job_id).job
        if job.status not in TERMINAL_JOB_STATUSES:
            raise Conflict(f"job {job_id} is {job.status}", hint="stop it first")
        if run := self._runs.get(job_id):
            await run.closed.wait()
        self.logs.remove(job_id)
        await self.records.remove([job_id])

    # Background tasks and shutdown

    async def sweep(self, leftovers: Callable[[], Iterable[str]]) -> None:
        """Remove orphaned logs and retry failed launch cleanups."""
        for job_id in set(self.logs.job_ids()):
            if job_id not in self.records:
                self.logs.remove(job_id)
        for job_id in set(leftovers()):
            if job_id not in self._runs:
                await undo(self._context.launcher, job_id)

    async def poll_limits(self) -> None:
        """Poll each job's limit events. An error for one job is raised after all others have been polled."""
        errors = []
        for run in self._runs.values():
            try:
                run.poll_limits()
            except Exception as error:  # noqa: BLE001 — raised below
                error.add_note(f"job {run.spec.id}")
                errors.append(error)
        if errors:
            raise ExceptionGroup("cannot poll the limits of some jobs", errors)

    def limit_events(self, job_id: str) -> LimitEvents:
        """Return a job's limit event counts as of the last poll."""
        run = self._runs.get(job_id)
        return LimitEvents() if run is None else run.limit_events

    async def remove_ended(self, job_ids: Collection[str]) -> None:
        """Remove ended jobs and their logs, with one write."""
        for job_id in job_ids:
            self.logs.remove(job_id)
        await self.records.remove(job_ids)

    def refuse_all(self, reason: str) -> None:
        """Stop starting and restarting jobs. Further requests fail with `reason`."""
        self._is_closing, self._closing_reason = True, reason

    async def stop_all(self) -> None:
        """Stop all jobs, newest first. Jobs with a restart policy are resumed when hostd next starts."""
        self._is_closing = True
        if self._pending_saves:
            await asyncio.wait(self._pending_saves.values())
        slots = asyncio.Semaphore(_CONCURRENT_STOPS_MAX)

        async def stop(run: JobRun) -> None:
            try:
                run.request_stop(prevent_restart=False, drain_s=SHUTDOWN_DRAIN_S)
                await run.ended.wait()
            finally:
                slots.release()

        async with asyncio.TaskGroup() as group:
            runs_newest_first = sorted(
                self._runs.values(), key=lambda run: -self.records.get(run.spec.id).creation_index
            )
            for run in runs_newest_first:
                await slots.acquire()
                group.create_task(stop(run))
