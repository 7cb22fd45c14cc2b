"""Restart an app's jobs one at a time, without a new release.

A restart is a deployment from the current release to itself, so it has the same lock and events, and another controller
can resume it. It never changes the formation. The scheduler starts each replacement, and the old job is stopped once
that replacement is up. If a replacement fails, the remaining old jobs keep running.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from controller.loops.rollouts.rollout import DRAIN_TIMEOUT_S, Rollout, RolloutFailed, cannot_overlap
from controller.model.apps import App
from controller.model.deployments import Deployment, RestartPlan
from controller.model.errors import AppJobNotFound, NothingToRestart
from controller.model.formations import Formation
from controller.model.jobs import AppJob
from controller.model.releases import Release
from controller.state.deployments import DeploymentStore
from controller.state.fleet.diff import ACTIVE_STATES, JobGroup
from controller.state.fleet.hosts import HostTracker
from controller.state.fleet.translate import app_job_of, state_of
from controller.state.store import ControllerStore, new_id, require_lock
from discovery import clock
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import Invalid, NotFound
from hostd.types import TERMINAL_JOB_STATUSES, Job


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
    """Record a restart. Raises `DeploymentInProgress`, and the errors of `plan_restart`."""
    deployments, app_id = DeploymentStore(store), app.id

    async def record(transaction: Transaction) -> Deployment:
        await require_lock(transaction, app_id, "")
        app, formations, guards = await deployments.read_for_planning(app_id, "")
        if not formations:
            raise NothingToRestart(f"{app.name} has no release yet", hint="deploy it with `git push flynn main`")
        jobs = [app_job_of(job) for job in hosts.jobs_of(app.id) if _is_active(job)]
        counts, plan = plan_restart(await store.release(app.id, app.release_id), formations[0], jobs, target)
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


class RestartRollout(Rollout):
    """The execution of a restart."""

    @property
    def _plan(self) -> RestartPlan:
        assert isinstance(self._deployment.restart, RestartPlan)
        return self._deployment.restart

    async def run(self) -> None:
        """Replace the jobs, and record the outcome before returning."""
        deployment = await self._deployments.get(self._deployment.id)
        if deployment.finished_at:
            return
        release = await self._store.release(deployment.app_id, deployment.new_release_id)
        await self._read_settings(release)
        self._global_types = {}  # The plan has already counted one job per node.
        try:
            for type, count in sorted(deployment.processes.items()):
                await self._restart_type(release, type, count)
        except RolloutFailed as failure:
            await self._deployments.finish(deployment, error=str(failure))
            return
        await self._hosts.notifier.wait_until(
            lambda: all(job.status in TERMINAL_JOB_STATUSES for job in self._old_jobs()), DRAIN_TIMEOUT_S
        )
        await self._deployments.finish(deployment, release_id=release.id)

    async def _restart_type(self, release: Release, type: str, count: int) -> None:
        self._scheduler.reset_backoff(JobGroup(release.app_id, release.id, type))
        while old_jobs := [job for job in self._old_jobs() if job.spec.labels["type"] == type and _is_active(job)]:
            job = min(old_jobs, key=lambda job: job.is_up)
            new_count = count - len(old_jobs) + 1
            if cannot_overlap(type, [release]):
                await self._stop(job)
                await self._wait_up(release.id, type, new_count)
            else:
                with self._scheduler.replacing(job):
                    await self._wait_up(release.id, type, new_count)
                    await self._stop(job)
        await self._wait_up(release.id, type, count)

    def _old_jobs(self) -> list[Job]:
        return [job for id in self._plan.job_ids if (job := self._hosts.job(id))]

    def _jobs(self, release_id: str, type: str) -> list[Job]:
        """Return only the replacements, so that the health of older jobs does not decide the outcome."""
        older_ids = {*self._plan.job_ids, *self._plan.kept_job_ids}
        return [job for job in super()._jobs(release_id, type) if job.spec.id not in older_ids]

    async def _stop(self, job: Job) -> None:
        with suppress(NotFound):
            await self._hosts.stop(job.spec.id)
        event = self._deployments.event(
            self._deployment, "running", job_type=job.spec.labels["type"], job_id=job.spec.id, job_state="down"
        )
        await self._deployments.add_events(self._deployment, [event])


def _is_active(job: Job) -> bool:
    return state_of(job) in ACTIVE_STATES
