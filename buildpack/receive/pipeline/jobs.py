"""Run the jobs of a build through the controller, and relay their output.

The controller tracks each of them as a stored task, which ends it at its deadline even if this process has died. This
client has the same deadline.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import AsyncIterator, Callable
from typing import TypeVar

from buildpack.errors import AppBuildFailed
from buildpack.receive.pipeline.types import ProgressCallback
from controller.client.asynchronous import ControllerClient
from controller.model.apps import App
from controller.model.builds import BUILD_COMMAND, PULL_COMMAND
from controller.model.endpoints.jobs import LIST_JOBS, RUN_JOB, STOP_JOB, WATCH_JOB
from controller.model.endpoints.logs import STREAM_LOG
from controller.model.jobs import AppJob, NewJob
from discovery import clock
from discovery.wire.errors import NotFound, ServiceError, Unavailable

log = logging.getLogger(__name__)
T = TypeVar("T")
RECONNECT_TIMEOUT_S = 60.0
RETRY_DELAY_S = 0.5
CLEANUP_TIMEOUT_S = 10.0
_TERMINAL_JOB_STATES = frozenset({"down", "crashed", "failed"})


class JobRunner:
    """Runs one-off jobs, and stops each one that takes longer than `timeout_s` or whose caller is cancelled."""

    def __init__(self, controller: ControllerClient, timeout_s: float) -> None:
        self._controller = controller
        self._timeout_s = timeout_s

    async def run(self, app: App, request: NewJob, report: ProgressCallback) -> AppJob:
        """Run a job, relay its output, and return it once it has ended.

        Raises `AppBuildFailed` on timeout, and if it was ended from outside, because its output then has no cause.
        """
        job = await self._controller.send(RUN_JOB(app.id, body=request))
        finished_job: AppJob | None = None
        try:
            async with asyncio.timeout(self._timeout_s):
                finished_job = await self._follow_job(app, job, report)
        except TimeoutError as error:
            raise AppBuildFailed(f"the job timed out after {self._timeout_s:g} s and was stopped") from error
        finally:
            if finished_job is None:
                await self._stop_job(app, job)
        hint = "nothing was released; deploy again"
        if finished_job.state == "down" and finished_job.exit_status != 0:
            raise AppBuildFailed(f"job {job.id} was stopped on request, for example by `flynn kill`", hint=hint)
        if finished_job.state == "crashed" and finished_job.exit_status is None:
            raise AppBuildFailed(f"job {job.id} was lost on node {finished_job.host_id}", hint=hint)
        return finished_job

    async def stop_orphans(self, app: App) -> None:
        """Stop the jobs of an interrupted build, because two must not share the cache. Hold the build lock."""
        for job in await self._controller.send(LIST_JOBS(app.id)):
            if job.args in (BUILD_COMMAND, PULL_COMMAND) and job.state not in _TERMINAL_JOB_STATES:
                log.warning("stopping job %s of an interrupted build", job.id)
                await self._stop_job(app, job)

    async def _follow_job(self, app: App, job: AppJob, report: ProgressCallback) -> AppJob:
        """Relay each line of the job's log exactly once, and return the job when it has ended."""
        last_sequence = -1

        async def relay(*, is_following: bool) -> None:
            nonlocal last_sequence
            async for line in self._controller.stream(
                STREAM_LOG(app.id, query={"job": job.id, "follow": str(is_following)})
            ):
                if line.sequence > last_sequence:
                    last_sequence = line.sequence
                    await report(line.text)

        async def relay_live() -> None:
            while True:
                with contextlib.suppress(Unavailable, NotFound):  # the controller may be restarting
                    await relay(is_following=True)
                await asyncio.sleep(RETRY_DELAY_S)

        try:
            async with asyncio.TaskGroup() as tasks:
                relay_task = tasks.create_task(relay_live())
                finished_job = await self._wait_for_job(app, job)
                relay_task.cancel()
        except ExceptionGroup as group:  # not `except*`, which before Python 3.11.4 wraps the exception raised in it
            raise group.exceptions[0] from None
        await relay(is_following=False)
        return finished_job

    async def _wait_for_job(self, app: App, job: AppJob) -> AppJob:
        """Return the job once it has ended. Tolerates a brief controller outage."""
        try:
            changes = reconnecting(lambda: self._controller.stream(WATCH_JOB(app.id, job.id)))
            return await anext(update async for update in changes if update.state in _TERMINAL_JOB_STATES)
        except NotFound as error:
            raise AppBuildFailed(
                "the build job no longer exists", hint="its host may have stopped; deploy again"
            ) from error

    async def _stop_job(self, app: App, job: AppJob) -> None:
        try:
            async with asyncio.timeout(CLEANUP_TIMEOUT_S):
                await self._controller.send(STOP_JOB(app.id, job.id))
        except (ServiceError, TimeoutError) as error:
            log.warning("failed to stop build job %s: %s", job.id, error)


async def reconnecting(follow: Callable[[], AsyncIterator[T]]) -> AsyncIterator[T]:
    """Yield from a controller stream, and reconnect whenever it ends.

    Raises `Unavailable` once the attempts have failed for `RECONNECT_TIMEOUT_S`. A stream that has stayed open for
    longer than that was only quiet, as during a long migration, so its end starts a new period.
    """
    deadline_s = math.inf
    while True:
        opened_s = clock.monotonic_s()
        try:
            async for item in follow():
                deadline_s = math.inf
                yield item
        except Unavailable:
            now_s = clock.monotonic_s()
            was_only_quiet = now_s - opened_s > RECONNECT_TIMEOUT_S
            if was_only_quiet or deadline_s == math.inf:
                deadline_s = now_s + RECONNECT_TIMEOUT_S
            if now_s > deadline_s:
                raise
        await asyncio.sleep(RETRY_DELAY_S)
