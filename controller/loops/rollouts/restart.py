"""Restart an app's jobs one at a time, without a new release.

A restart is a deployment from the current release to itself, so it has the same lock and events, and another controller
can resume it. It never changes the formation. The scheduler starts each replacement, and the old job is stopped once
that replacement is up. If a replacement fails, the remaining old jobs keep running.
"""

from __future__ import annotations

from contextlib import suppress

from controller.loops.rollouts.rollout import DRAIN_TIMEOUT_S, Rollout, RolloutFailed, cannot_overlap
from controller.model.deployments import RestartPlan
from controller.model.releases import Release
from controller.state.fleet.diff import JobGroup
from controller.state.rollout import is_active
from discovery.wire.errors import NotFound
from hostd.types.jobs import TERMINAL_JOB_STATUSES, Job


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
            await self._deployments.finish(deployment, error=failure)
            return
        await self._hosts.notifier.wait_until(
            lambda: all(job.status in TERMINAL_JOB_STATUSES for job in self._old_jobs()), DRAIN_TIMEOUT_S
        )
        await self._deployments.finish(deployment, release_id=release.id)

    async def _restart_type(self, release: Release, type: str, count: int) -> None:
        self._scheduler.reset_backoff(JobGroup(release.app_id, release.id, type))
        while old_jobs := [job for job in self._old_jobs() if job.spec.labels["type"] == type and is_active(job)]:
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
