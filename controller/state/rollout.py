"""Plan and record the deployment of a release, or a restart. The leader then executes it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec

from controller.model import release_history
from controller.model.apps import App
from controller.model.deployments import Deployment, NewDeployment, RestartPlan
from controller.model.errors import AppJobNotFound, NothingToRestart
from controller.model.formations import Formation
from controller.model.jobs import AppJob
from controller.model.releases import Release
from controller.state import grants, ownership
from controller.state.deployments import DeploymentStore
from controller.state.fleet.diff import ACTIVE_STATES
from controller.state.fleet.hosts import HostTracker
from controller.state.fleet.translate import app_job_of, state_of
from controller.state.store import ControllerStore, new_id, require_lock
from controller.state.validation import check_base_release, process_count_max
from discovery import clock
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import Invalid
from hostd.types.jobs import Job


def plan(
    app: App, release: Release, formations: Iterable[Formation], new: NewDeployment, *, id: str, now_s: float
) -> Deployment:
    """Compute a deployment's targets: the old release's counts, for the process types that the new release has."""
    counts_by_release = {formation.release_id: formation.processes for formation in formations}
    old_id = app.release_id if app.release_id != release.id else ""
    old_counts = counts_by_release.get(old_id, {}) if old_id else {}
    initial_counts = counts_by_release.get(release.id, {}) or {
        type: count for type, count in new.processes.items() if not old_counts.get(type)
    }
    targets = {
        type: min(max(old_counts.get(type, 0), initial_counts.get(type, 0)), process_count_max(process))
        for type, process in release.processes.items()
    }
    return Deployment(
        id=id,
        app_id=app.id,
        old_release_id=old_id,
        new_release_id=release.id,
        status="pending",
        timeout_s=new.timeout_s or app.deploy_timeout_s,
        processes={type: count for type, count in targets.items() if count},
        old_processes=old_counts,
        created_at=now_s,
    )


def rollback_release(
    app: App, target: Release, current: Release, id: str, *, restores_settings: bool = False
) -> Release:
    """Return a new release with the code and variables of `target`, and by default the other settings of `current`."""
    processes = target.processes if restores_settings else release_history.rollback_processes(target, current)
    old_values, newer_values = target.referenced_values or {}, current.referenced_values or {}
    return msgspec.structs.replace(
        target.with_reason(f"rollback to v{target.number}"),
        id=id,
        processes=ownership.renamed_processes(processes, app.name),
        referenced_values={key: newer_values.get(key, value) for key, value in old_values.items()} or msgspec.UNSET,
        rollback_to=target.rollback_to or target.number,
        created_at=clock.now_s(),
    )


def is_noop(deployment: Deployment, new: NewDeployment) -> bool:
    """Return whether the deployment has no jobs to replace or start."""
    return not any(deployment.old_processes.values()) and not any(new.processes.values())


async def begin(store: ControllerStore, app: App, release: Release, new: NewDeployment) -> Deployment:
    """Record a new deployment. It completes immediately if there are no jobs to replace or start.

    Raises `DeploymentInProgress` or `ReleaseOutdated`.
    """
    deployments, id, app_id = DeploymentStore(store), new_id(), app.id

    async def record(transaction: Transaction) -> Deployment:
        app, formations, preconditions = await deployments.read_for_planning(app_id, release.id)
        check_base_release(new, app)
        deployment = plan(app, release, formations, new, id=id, now_s=clock.now_s())
        if is_noop(deployment, new):
            deployment = msgspec.structs.replace(deployment, status="complete", finished_at=deployment.created_at)
        await require_lock(transaction, app_id, "")
        await deployments.record(transaction, app, deployment, preconditions)
        return deployment

    return await transact(store.raw, record)


def plan_restart(
    release: Release, formation: Formation, jobs: Sequence[AppJob], target: str
) -> tuple[dict[str, int], RestartPlan]:
    """Return the number of new jobs by process type, and the jobs to replace. `jobs` are the app's active jobs.

    `target` is a process type, a job ID, or empty for all types.

    Raises:
        AppJobNotFound: The target is neither a process type nor an active job.
        Invalid: The target is a one-off job.
        NothingToRestart: The selected types are scaled to 0.
    """
    ids_by_type = {
        type: [job.id for job in jobs if (job.release_id, job.type) == (release.id, type)]
        for type in formation.processes
    }
    for type, ids in ids_by_type.items():
        if target in ids:
            return {type: 1}, RestartPlan(job_ids=(target,), kept_job_ids=tuple(id for id in ids if id != target))
    if any(job.id == target for job in jobs):
        raise Invalid(f"{target} is a one-off job and cannot be restarted", hint=f"stop it with `flynn kill {target}`")
    if target and target not in release.processes:
        hint = f"process types: {', '.join(sorted(release.processes)) or 'none'}; `flynn ps` lists the jobs"
        raise AppJobNotFound(f"no process type or running job {target[:80]!r}", hint=hint)
    counts = {
        type: max(1, len(ids_by_type[type])) if release.processes[type].is_global else count
        for type, count in formation.processes.items()
        if target in ("", type)
    }
    if not counts:
        hint = f"start it with `flynn scale {target or 'TYPE'}=1`"
        raise NothingToRestart(f"{target or 'the app'} is scaled to 0", hint=hint)
    return counts, RestartPlan(job_ids=tuple(id for type in counts for id in ids_by_type[type]))


async def begin_restart(store: ControllerStore, hosts: HostTracker, app: App, target: str = "") -> Deployment:
    """Record a restart. Raises `DeploymentInProgress`, `GrantMissing`, and the errors of `plan_restart`."""
    deployments, app_id = DeploymentStore(store), app.id

    async def record(transaction: Transaction) -> Deployment:
        await require_lock(transaction, app_id, "")
        app, formations, guards = await deployments.read_for_planning(app_id, "")
        if not formations:
            raise NothingToRestart(f"{app.name} has no release yet", hint="deploy it with `git push flynn main`")
        jobs = [app_job_of(job) for job in hosts.jobs_of(app.id) if is_active(job)]
        release = await store.release(app.id, app.release_id)
        await grants.check_release(store, app, release)
        counts, plan = plan_restart(release, formations[0], jobs, target)
        deployment = Deployment(
            id=new_id(),
            app_id=app.id,
            old_release_id=app.release_id,
            new_release_id=app.release_id,
            status="pending",
            timeout_s=app.deploy_timeout_s,
            processes=counts,
            old_processes=formations[0].processes,
            restart=plan,
            created_at=clock.now_s(),
        )
        await deployments.record(transaction, app, deployment, guards)
        return deployment

    return await transact(store.raw, record)


def is_active(job: Job) -> bool:
    return state_of(job) in ACTIVE_STATES
