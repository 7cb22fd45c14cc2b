"""The operations that changes share. Each waits for its result, prints its progress and raises `ServiceError`."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

import msgspec

from controller import tables
from controller.model import progress
from controller.model.apps import App
from controller.model.builds import DEPLOY_JOB_TIMEOUT_S
from controller.model.compose import COMPOSE_EDIT_DETAIL, COMPOSE_FIX_DETAIL
from controller.model.deployments import ReleaseDiagnosis
from controller.model.endpoints.deployments import DIAGNOSE_RELEASE
from controller.model.endpoints.formations import GET_WAITING_REASONS, SCALE_APP
from controller.model.endpoints.jobs import LIST_JOBS, STOP_JOB, WATCH_JOB
from controller.model.endpoints.logs import STREAM_LOG
from controller.model.endpoints.releases import CREATE_RELEASE
from controller.model.endpoints.resources import GET_RESOURCE, LIST_SERVER_JOBS, RESIZE_RESOURCE
from controller.model.endpoints.routes import PROBE_APP
from controller.model.errors import ChangeFailed, ResourceNotReady
from controller.model.formations import Scale
from controller.model.jobs import AppJob, NewJob
from controller.model.log_excerpts import without_library_frames
from controller.model.masking import shorten_output
from controller.model.quotas import format_amount
from controller.model.releases import NewRelease, Release
from controller.model.resources import ApplianceResize, ResourceInfo
from controller.model.routes import AppProbe
from controller.server.changes.engine import locks
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.engine.run import ChangeRun
from discovery import clock
from discovery.wire.errors import ServiceError
from discovery.wire.fields import refuse_unknown_fields
from hostd.types.cluster import DATABASE_RESTART_NOTICE
from hostd.types.logs import LogLine

WITHOUT_SECRETS = {"redact": ""}
WARM_UP_S = 15.0
_GATEWAY_STATUSES = (502, 503, 504)
_REPORT_INTERVAL_S = 8.0
_STARTING, _SUCCEEDED = "(starting)", "(succeeded)"
_NOT_DEPLOYED = "the new release was not deployed"
_QUOTED_LINES_MAX, _QUOTED_CHARS_MAX = 10, 500
T = TypeVar("T")
ErrorT = TypeVar("ErrorT", bound=ServiceError)
_BACKUP_POLL_INTERVAL_S = 0.5
_STOP_MARGIN_S = 30.0
RESOURCE_UNAVAILABLE_TIMEOUT_S = 120.0
RESOURCE_RESTART_TIMEOUT_S = 900.0


async def create_release(api: CallerApi, app_id: str, base_id: str, new: NewRelease, cause: str = "") -> Release:
    """Create a changed copy of a release, unless it would lose a setting that a newer controller has added.

    `cause` becomes its reason if it has the code and settings of the current release.
    """
    name = f"{app_id}/{base_id}"
    if stored := await api.store.raw.get(tables.RELEASES.key(name)):
        base = tables.RELEASES.decode(name, stored.value)
        try:
            refuse_unknown_fields(msgspec.json.decode(stored.value).get("processes"), base.processes)
        except msgspec.ValidationError as error:
            message = f"v{base.number} has a process setting that this version of the controller would remove: {error}"
            raise ChangeFailed(message, hint="finish the update of the cluster with `hostd update`") from None
    return await api.send(CREATE_RELEASE(app_id, body=new, query=WITHOUT_SECRETS | {"cause": cause}))


class LastLines:
    """Keeps the end of a job's output, so that an error can quote it."""

    def __init__(self) -> None:
        self._lines: deque[str] = deque(maxlen=10 * _QUOTED_LINES_MAX)

    def add(self, line: str) -> None:
        self._lines.append(line)

    def excerpt(self) -> list[str]:
        lines = without_library_frames(list(self._lines))[-_QUOTED_LINES_MAX:]
        return [shorten_output(line, _QUOTED_CHARS_MAX) for line in lines]


async def run_script(run: ChangeRun, app_id: str, new: NewJob, name: str, *, key: str) -> None:
    """Run a job of a deploy, and print its output. It starts once per change and `key`, and outlives a cancellation.

    Raises:
        ChangeFailed: It failed, or it is not known whether an earlier attempt has started it.
    """
    job_id = run.recall(key)
    if job_id == _SUCCEEDED:
        return
    run.print(f"-----> The {name} is not run again. Its output was:" if job_id else f"-----> Running the {name}...")
    if not job_id:
        await locks.wait_until_idle(run, app_id)
        await run.remember(key, _STARTING)
        job_id = (await run.api.start_script(app_id, new)).id
    elif job_id == _STARTING:
        job_id = await _find_script(run, app_id, new, name)
    await run.remember(key, job_id)
    last_lines = LastLines()
    try:
        async with asyncio.timeout(DEPLOY_JOB_TIMEOUT_S):
            job = await follow_job(run, app_id, job_id, last_lines.add)
    except TimeoutError:
        await run.api.send(STOP_JOB(app_id, job_id))
        message = f"the {name} timed out after {DEPLOY_JOB_TIMEOUT_S:g} s and was stopped"
        raise ChangeFailed(message, hint=_NOT_DEPLOYED) from None
    if job.exit_status != 0:
        reason = f"the {name} {job_failure(job)}"
        log = last_lines.excerpt()
        message = reason + "".join(f"\n  {line}" for line in log)
        raise ChangeFailed(message, hint=_NOT_DEPLOYED, reason=reason, log=log)
    await run.remember(key, _SUCCEEDED)


async def _find_script(run: ChangeRun, app_id: str, new: NewJob, name: str) -> str:
    """Return the ID of the job that an earlier attempt started. A node that is down may have it without our knowing."""
    for job in reversed(await run.api.send(LIST_JOBS(app_id, query={"all": ""}))):
        if (job.release_id, job.type, job.args[-len(new.args) :]) == (new.release_id, "", new.args):
            return job.id
    raise ChangeFailed(
        f"the start of the {name} was interrupted, and its job was not found",
        hint=f"{_NOT_DEPLOYED}; check `flynn ps --all`, and repeat the command",
    )


async def follow_job(
    run: ChangeRun, app_id: str, job_id: str, on_line: Callable[[str], object] = lambda _: None
) -> AppJob:
    """Print a job's output, also pass it to `on_line`, and return the job once it has ended."""

    def print_line(line: LogLine) -> None:
        run.print(line.text, is_notice=line.stream == 2)
        on_line(line.text)

    states: list[AppJob] = []
    await run.api.follow(STREAM_LOG(app_id, query={"job": job_id, "follow": ""}), print_line)
    await run.api.follow(WATCH_JOB(app_id, job_id), states.append)
    return states[-1]


def job_failure(job: AppJob) -> str:
    """Return the predicate of a sentence about a job that did not succeed."""
    if job.state == "down":
        return "was stopped on request, for example by `flynn kill`"
    if job.exit_status and not job.error:
        return f"exited with status {job.exit_status}"
    return f"failed: {job.error or job.state}"


async def scale_and_wait(run: ChangeRun, release: Release, counts: dict[str, int], timeout_s: float) -> None:
    """Scale an app's current release, and wait until its jobs match."""
    api, app_id, started_s = run.api, release.app_id, clock.monotonic_s()
    old_jobs = await api.send(LIST_JOBS(app_id, query={"all": ""}))
    formation = await api.send(SCALE_APP(app_id, body=Scale(processes=counts)))
    await wait_for_jobs(run, await api.store.release(app_id, formation.release_id), counts, timeout_s, old_jobs)
    run.print(f"scale completed in {clock.monotonic_s() - started_s:.2f} s")


async def wait_for_jobs(
    run: ChangeRun, release: Release, counts: dict[str, int], timeout_s: float, old_jobs: list[AppJob] | None = None
) -> None:
    """Wait until the jobs of these types are exactly those of a release. Print what differs from `old_jobs`."""
    api, app_id = run.api, release.app_id
    list_jobs = LIST_JOBS(app_id, query={"all": ""})
    old_jobs = await api.send(list_jobs) if old_jobs is None else old_jobs
    global_types = {name for name, process in release.processes.items() if process.is_global}
    scale = progress.ScaleProgress(release.id, counts, global_types, old_jobs)

    async def is_reached() -> bool:
        jobs, reasons = await api.send(list_jobs), await api.send(GET_WAITING_REASONS(app_id))
        for line in (*scale.job_lines(jobs), *scale.waiting_lines(reasons)):
            run.print(line, timestamp=clock.now_s())
        if scale.is_reached(jobs):
            return True
        try:
            scale.check_failures()
        except ChangeFailed as error:
            diagnosis = await diagnose(api, app_id)
            raise diagnosed(ChangeFailed, error.reason, diagnosis, error.hint) from None
        return False

    if await api.wait_until(app_id, is_reached, timeout_s):
        return
    if not (scale.has_stopping_jobs and await api.wait_until(app_id, is_reached, _stop_timeout_s(release))):
        raise progress.scale_not_reached(timeout_s)


async def wait_for_stopping_jobs(run: ChangeRun, app: App) -> None:
    """Wait until the jobs that a deploy has replaced have ended, at most until their nodes should have killed them."""

    async def have_ended() -> bool:
        return all(job.state != "stopping" for job in await run.api.send(LIST_JOBS(app.id)))

    if app.release_id and not await have_ended():
        run.print(f"Waiting for the old jobs of {app.name} to finish their work", is_notice=True)
        release = await run.api.store.release(app.id, app.release_id)
        await run.api.wait_until(app.id, have_ended, _stop_timeout_s(release) + _STOP_MARGIN_S)


def _stop_timeout_s(release: Release) -> float:
    """A job can use its stop timeout twice: for its connections, and after its signal."""
    return 2 * max((process.stop_grace_s for process in release.processes.values()), default=0.0)


async def wait_until_ready(run: ChangeRun, app_id: str, name: str) -> None:
    """Wait until a resource of an app is ready."""
    deadline_s, last_message = math.inf, ""

    async def is_ready() -> bool:
        nonlocal deadline_s, last_message
        resource, now_s = await run.api.send(GET_RESOURCE(name)), clock.monotonic_s()
        is_down = resource.state == "unavailable"
        deadline_s = min(deadline_s, now_s + RESOURCE_UNAVAILABLE_TIMEOUT_S) if is_down else math.inf
        if resource.state in ("failed", "removed") or now_s > deadline_s:
            raise progress.resource_not_ready(resource)
        if resource.state != "ready" and resource.message not in ("", last_message):
            last_message = resource.message
            run.print(f"  {resource.message}", is_notice=True)
        return resource.state == "ready"

    await run.api.wait_until(app_id, is_ready, None)


async def once_restorable(run: ChangeRun, switch: Callable[[], Awaitable[T]]) -> T:
    """Call `switch` until the copy that it checks has been backed up. Raises `ChangeFailed` if that keeps failing."""
    deadline_s, last_message = math.inf, ""
    while True:
        try:
            return await switch()
        except ResourceNotReady as error:
            now_s, is_failing = clock.monotonic_s(), error.detail.get("is_failing", True)
            deadline_s = min(deadline_s, now_s + RESOURCE_UNAVAILABLE_TIMEOUT_S) if is_failing else math.inf
            if now_s > deadline_s:
                raise ChangeFailed(error.message, hint=error.hint) from error
            if error.message != last_message:
                last_message = error.message
                run.print(f"  Waiting, because {error.message}", is_notice=True)
        await asyncio.sleep(_BACKUP_POLL_INTERVAL_S)


async def resize_resource(run: ChangeRun, app_id: str, old: ResourceInfo, limits: ApplianceResize) -> None:
    """Change the limits of a resource's server, and wait until it has restarted."""
    api, name = run.api, old.name
    old_jobs = await api.send(LIST_SERVER_JOBS(name))
    new = await api.send(RESIZE_RESOURCE(name, body=limits))
    if (new.memory_bytes, new.volume_bytes) != (old.memory_bytes, old.volume_bytes):
        await wait_for_server_restart(run, name, new.appliance, old_jobs)
    await wait_until_ready(run, app_id, name)
    memory, disk = format_amount("memory_bytes", new.memory_bytes), format_amount("disk_bytes", new.volume_bytes)
    run.print(f"{name} has memory {memory} and disk {disk}")


async def wait_for_server_restart(run: ChangeRun, name: str, server: str, old_jobs: list[AppJob]) -> None:
    """Announce the restart of a resource's server, and wait until each member among `old_jobs` runs in a new job."""

    async def has_restarted() -> bool:
        return progress.are_replaced(old_jobs, await run.api.send(LIST_SERVER_JOBS(name)))

    run.print(f"Restarting {server}. This continues if the command is interrupted.", is_notice=True)
    run.print(DATABASE_RESTART_NOTICE, is_notice=True)
    if old_jobs and not await run.api.wait_until(old_jobs[0].app_id, has_restarted, RESOURCE_RESTART_TIMEOUT_S):
        raise ChangeFailed("the restart has not finished yet", hint="check the members with `flynn resource info`")


async def probe_app(run: ChangeRun, app: str, route_id: str = "", *, backend_timeout_s: float = 0) -> AppProbe:
    """Probe an app, or one of its routes. If it answers with an error, give it `WARM_UP_S` to recover.

    A proxy that reports a missing backend gets `backend_timeout_s`, if that is longer.
    """
    started_s = reported_s = clock.monotonic_s()
    while True:
        probe, now_s = await run.api.send(PROBE_APP(app, query={"route": route_id})), clock.monotonic_s()
        timeout_s = max(WARM_UP_S, backend_timeout_s if probe.status in _GATEWAY_STATUSES else 0)
        if not probe.problem or not probe.url or probe.refuses_host or now_s - started_s > timeout_s:
            return probe
        if now_s - reported_s >= _REPORT_INTERVAL_S:
            reported_s = now_s
            run.print(f"Still waiting for {app} ({now_s - started_s:.0f} s): {probe.problem}", is_notice=True)
        await asyncio.sleep(1)


async def diagnose(
    api: CallerApi, app: str, *, release_id: str = "", status: int = 0, has_schema: bool = False
) -> ReleaseDiagnosis:
    """Return a release's diagnosis. It is empty if there is none, so that the original error is shown."""
    try:
        query = {"release": release_id, "status": str(status), "has_schema": str(has_schema)}
        return await api.send(DIAGNOSE_RELEASE(app, query=query))
    except ServiceError:
        return ReleaseDiagnosis()


async def serving_warning(api: CallerApi, app: str, probe: AppProbe) -> str:
    """Return why visitors get no answer from an app's current release and what to do, or an empty string."""
    if probe.problem or probe.may_refuse_host:
        diagnosis = await diagnose(api, app, status=probe.status)
        if probe.problem or diagnosis.hint:
            return diagnosis.advice(probe.problem or probe.answer)
    return probe.obstacle


async def not_serving(api: CallerApi, app_name: str, problem: str, status: int) -> ChangeFailed:
    """Return the error for an app that does not count as deployed. `status` is that of its probe."""
    reasons = await api.send(GET_WAITING_REASONS(app_name))
    waits = "".join(f"\n{type} is waiting: {reason}" for type, reason in sorted(reasons.items()))
    diagnosis = await diagnose(api, app_name, status=status)
    reason = f"{app_name} is not serving: {problem}"
    error = diagnosed(ChangeFailed, reason, diagnosis, f"its whole log: flynn -a {app_name} log")
    error.message += waits
    return error


def diagnosed(error_type: type[ErrorT], reason: str, diagnosis: ReleaseDiagnosis, *advice: str) -> ErrorT:
    """Return an error with the log and the remedy of a diagnosis. The lines of `advice` precede that remedy."""
    return error_type(
        reason + diagnosis.quoted_log,
        hint=diagnosis.advice(*advice),
        reason=reason,
        log=diagnosis.lines,
        remedies=diagnosis.remedies,
        **edit_detail(diagnosis),
    )


def edit_detail(diagnosis: ReleaseDiagnosis) -> dict[str, Any]:
    """Return the part of an error's `detail` with which a client completes the remedy for a compose service."""
    detail = {COMPOSE_EDIT_DETAIL: diagnosis.compose_edit, COMPOSE_FIX_DETAIL: diagnosis.compose_fix}
    return {name: msgspec.to_builtins(value) for name, value in detail.items() if value}
