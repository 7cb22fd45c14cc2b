"""Run the services that run once, such as migrations.

A task is a detached job, so it outlives the leader and a cancellation. A later attempt follows that job instead of
starting a second one beside it.
"""

from __future__ import annotations

from controller.compose.types import ServiceStep
from controller.model.apps import App, AppChange
from controller.model.endpoints.apps import GET_APP, UPDATE_APP
from controller.model.endpoints.jobs import LIST_JOBS, RUN_JOB
from controller.model.errors import ChangeFailed
from controller.model.jobs import NewJob
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.steps.operations import follow_job, job_failure
from controller.state.fleet.hosts import HostTracker
from hostd.types.jobs import TERMINAL_JOB_STATUSES

_META_PREFIX = "compose.ran."
"""Prefix, followed by a process type, of the key for the release in which that task last succeeded."""
_MARKER_VARIABLE = "FLYNN_COMPOSE_TASK"


def has_run(app: App, step: ServiceStep) -> bool:
    """Return whether a task has succeeded in its app's current release."""
    return app.meta.get(_META_PREFIX + step.process_type) == app.release_id


async def run_task(run: ChangeRun, hosts: HostTracker, app: App, step: ServiceStep) -> None:
    """Run a task in the app's current release, and record its success. Raises `ServiceError`."""
    run.print("")
    run.print(f"Running {step.service}")
    key = f"job {step.service} {app.release_id}"
    # If the node of a remembered job is down, the change fails. The job may have run, or may still be running.
    job_id = run.recall(key) or await _find_or_start(run, hosts, app, step, is_retry=run.recall(key) is not None)
    await run.remember(key, job_id)
    job = await follow_job(run, app.id, job_id)
    if job.exit_status != 0:
        await run.remember(key, "")
        raise ChangeFailed(f"{step.service} {job_failure(job)}", hint="see its output above")
    meta = (await run.api.send(GET_APP(app.id))).meta | {_META_PREFIX + step.process_type: job.release_id}
    await run.api.send(UPDATE_APP(app.id, body=AppChange(meta=meta)))


async def _find_or_start(run: ChangeRun, hosts: HostTracker, app: App, step: ServiceStep, *, is_retry: bool) -> str:
    await run.api.send(LIST_JOBS(app.id))  # This waits until the hosts have reported.
    for job in hosts.jobs_of(app.id):
        process_type, _, change_id = job.spec.env.get(_MARKER_VARIABLE, "").partition(" ")
        if process_type != step.process_type or job.spec.labels.get("type"):
            continue
        is_running = job.status not in TERMINAL_JOB_STATUSES
        if job.spec.labels.get("release") != app.release_id:
            if is_running:
                run.print(f"Waiting for job {job.spec.id} of an earlier release", is_notice=True)
                await follow_job(run, app.id, job.spec.id)
        elif is_running or job.exit_status == 0 or (change_id == run.change.id and not is_retry):
            return job.spec.id
    env = {_MARKER_VARIABLE: f"{step.process_type} {run.change.id}"}
    new = NewJob(args=(), process_type=step.process_type, env=env, is_detached=True)
    return (await run.api.send(RUN_JOB(app.id, body=new))).id
