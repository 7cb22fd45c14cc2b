"""Execute additional processes in a running job, for `hostd exec` and for command health checks.

An exec process has no record and no log. When its client disconnects, its process group gets SIGHUP, and SIGKILL after
`HANGUP_GRACE_S`. A detached process has no client and keeps running. All exec processes end with their job. A
restarted hostd kills the ones that it finds, because their output no longer has a reader.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import secrets
import signal
from functools import partial

import msgspec

from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import ServiceError
from hostd import admission
from hostd.errors import JobNotFound, JobNotRunning
from hostd.jobs.context import HostContext
from hostd.logs.pump import InputPump, OutputPump, OutputSubscriber
from hostd.runtime.spawner.client import Spawner
from hostd.runtime.spawner.messages import ExecRequest, ProcessExit, SpawnedProcess, SpawnerListing
from hostd.types.jobs import ExecSpec, Job

log = logging.getLogger(__name__)

HANGUP_GRACE_S = 3.0
OUTPUT_EOF_TIMEOUT_S = 1.0
"""The read timeout after the process has exited, if another process holds its output open."""


class ExecProcess:
    """One exec process. `output`, `input` and `subscriber` are set by `open`."""

    output: OutputPump
    input: InputPump
    subscriber: OutputSubscriber
    """Receives the process's output from the first byte."""

    def __init__(self, request: ExecRequest, spawner: Spawner) -> None:
        self.id = request.id
        self.job_id = request.job_id
        self.pid = 0
        self.ended = asyncio.Event()
        self.status: int | None = None
        self.exited: asyncio.Future[ProcessExit] = asyncio.get_running_loop().create_future()
        self.terminate_requested = asyncio.Event()
        self._spawner = spawner
        self._is_graceful = True
        self._stack = contextlib.ExitStack()

    def open(self, fds: SpawnedProcess) -> None:
        """Start reading the process's output into `subscriber`."""
        self.pid = fds.pid
        self.output, self.input = OutputPump(fds, None), InputPump(fds)
        self.subscriber = self._stack.enter_context(self.output.subscribe())

    async def signal(self, number: int) -> None:
        """Send a signal. Does nothing if the process has exited."""
        with contextlib.suppress(JobNotFound):
            await self._spawner.signal(self.id, number)

    async def close_stdin(self) -> None:
        """Close the spawner's copy of stdin, so that the process reads end of file."""
        await self._spawner.close_stdin(self.id)

    def detach(self) -> None:
        """Unsubscribe from the output. Further output is discarded."""
        self._stack.close()

    def terminate(self, *, is_graceful: bool = True) -> None:
        """Terminate the process because its client has disconnected. Does nothing if it has exited.

        With `is_graceful` it gets SIGHUP and a grace period before SIGKILL.
        """
        self._is_graceful = self._is_graceful and is_graceful
        self.terminate_requested.set()
        self.detach()

    async def supervise(self) -> None:
        """Wait for the process to exit and release its resources. Handles `terminate` requests in the meantime."""
        async with asyncio.TaskGroup() as group:
            terminate_task = group.create_task(self._terminate_on_request())
            await asyncio.wait({self.exited})
            terminate_task.cancel()
        self.output.finish()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(OUTPUT_EOF_TIMEOUT_S):
                await self.output.finished.wait()
        self.status = self.exited.result().status
        self.output.close()
        self.input.close()
        self.ended.set()
        await self._spawner.ack(self.id)

    async def _terminate_on_request(self) -> None:
        await self.terminate_requested.wait()
        for number in (signal.SIGHUP, signal.SIGKILL) if self._is_graceful else (signal.SIGKILL,):
            _signal_group(self.pid, number)
            await self.signal(number)
            await asyncio.wait({self.exited}, timeout=HANGUP_GRACE_S)


def _signal_group(pid: int, number: int) -> None:
    """Send a signal to the process group that `pid` leads."""
    with contextlib.suppress(ProcessLookupError):
        if os.getpgid(pid) == pid:  # An exec process leads its own group, unless it has just exited.
            os.killpg(pid, number)


class ExecManager:
    """The exec processes of this host."""

    def __init__(self, context: HostContext, supervisor: Supervisor) -> None:
        self._context = context
        self._spawner = context.spawner
        self._supervisor = supervisor
        self._processes: dict[str, ExecProcess] = {}

    async def open(self, listing: SpawnerListing) -> None:
        """Kill the exec processes left by the previous hostd."""
        for child in listing.children:
            if not admission.is_exec(child.id):
                continue
            log.info("killing exec process %s: its client was connected to the previous hostd", child.id)
            with contextlib.suppress(JobNotFound):
                if child.state != "exited":
                    _signal_group(child.pid, signal.SIGKILL)
                    await self._spawner.kill(child.id)
                await self._spawner.ack(child.id)

    def on_exit(self, exited: ProcessExit) -> None:
        """Handle the exit of a process. Ignores processes that are not exec processes."""
        if (process := self._processes.get(exited.id)) and not process.exited.done():
            process.exited.set_result(exited)

    def require_running(self, job_id: str) -> Job:
        """Return the job if commands can be executed in it. Raises `JobNotFound` or `JobNotRunning`."""
        job = self._context.records.get(job_id).job
        if job.status not in ("running", "stopping"):
            raise JobNotRunning(f"job {job_id} is {job.status}", hint="exec needs a running job")
        return job

    async def start(self, job_id: str, spec: ExecSpec) -> ExecProcess:
        """Execute a command in a job. It runs until it exits or the caller calls `ExecProcess.terminate`.

        Raises:
            JobNotFound: The job does not exist.
            JobNotRunning: The job is not running.
            Invalid: The spec is invalid.
            LaunchFailed: The command could not be executed. `detail` has the reason.
        """
        job = self.require_running(job_id)
        if spec.user:
            user = await self._context.storage.resolve_user(job.spec.layers, spec.user)
            env = {"HOME": user.home or ("/" if user.uid else "/root")} | spec.env
            spec = msgspec.structs.replace(spec, user=user.numeric, env=env)
        admission.check_exec(spec)
        process_id = admission.exec_id(job_id, secrets.token_hex(4))
        job_spec = await self._context.with_numeric_user(job.spec)
        request = self._context.launcher.exec_request(process_id, job_spec, job.ports, spec)
        process = self._processes[request.id] = ExecProcess(request, self._spawner)
        start_result: asyncio.Future[ExecProcess] = asyncio.get_running_loop().create_future()
        # Start in a separate task, so that cancelling the caller cannot leave an untracked process.
        self._supervisor.start(
            "exec process", partial(self._run_process, process, request, start_result), key=process.id
        )
        try:
            return await asyncio.shield(start_result)
        except asyncio.CancelledError:
            process.terminate_requested.set()
            start_result.add_done_callback(lambda done: done.cancelled() or done.exception())  # Mark as retrieved.
            raise

    async def _run_process(
        self, process: ExecProcess, request: ExecRequest, start_result: asyncio.Future[ExecProcess]
    ) -> None:
        if not start_result.done():
            try:
                process.open(await self._spawner.exec(request))
                start_result.set_result(process)
            except Exception as error:  # noqa: BLE001 — raised in the caller, because a retry could run it twice
                start_result.set_exception(self._start_error(process.job_id, error))
        if start_result.exception() is None:
            await process.supervise()
        self._processes.pop(process.id, None)

    def _start_error(self, job_id: str, error: Exception) -> Exception:
        try:
            self.require_running(job_id)  # The job may have ended in the meantime.
        except ServiceError as job_error:
            return job_error
        return error
