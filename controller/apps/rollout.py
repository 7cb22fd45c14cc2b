"""Moves an app from one release to the next, process by process: new up, then old down.

The formations of both releases hold the progress, so another controller can continue in the middle. The first new job
of each type has to run for a few seconds before an old one stops. If a new job ends, or is not up in time, the
deployment fails: the old release is scaled up again, then the new one removed. Types with a fixed port (one job on a
host) and singletons go the other way round: old down, then new up. `plan` is pure; `daemon` runs the `Deployer` in the
leading controller, `api` calls `begin`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from typing import Literal

import msgspec

from controller.errors import AppNotFound, DeploymentInProgress, DeploymentNotFound
from controller.scheduler import translate
from controller.scheduler.desired import Wanted
from controller.scheduler.diff import Group
from controller.scheduler.hosts import Hosts, group_of
from controller.scheduler.loop import Scheduler
from controller.scheduler.observed import fixed_numbers
from controller.state.deployments import Deployments
from controller.state.store import ControllerStore, new_id
from controller.state.validation import check_base, count_max
from controller.types import App, Deployment, Formation, NewDeployment, Release, is_web
from discovery.wire import clock
from discovery.wire.errors import Conflict, NotFound, ServiceError
from hostd.types import ENDED, HealthCheck, Job

log = logging.getLogger(__name__)
STEADY_S = 3.0
"""How long the first new job of a type has to run, once it is up, before an old one stops."""
LET_GO_S = 2.0
"""How long a deployment waits for the last old job to end: until then the router may still send it requests."""
RETURN_TIMEOUT_S = 60.0
RETRY_S = 1.0
LOOK_S = 0.25
LAST_LINES = 50
BEGIN_TRIES = 10


class StepDidNotWork(Exception):
    """A step of a deployment failed; the text is for the person who deploys."""


def plan(
    app: App, release: Release, formations: Iterable[Formation], new: NewDeployment, *, id: str, now_s: float
) -> Deployment:
    """Work out what a deployment has to reach: the counts of the old release, for the types that the new one has."""
    by_release = {formation.release_id: formation.processes for formation in formations}
    old_id = app.release_id if app.release_id != release.id else ""
    old = by_release.get(old_id, {}) if old_id else {}
    already = by_release.get(release.id, {}) or ({} if any(old.values()) else new.processes)
    wanted = {
        type: min(max(old.get(type, 0), already.get(type, 0)), count_max(process))
        for type, process in release.processes.items()
    }
    return Deployment(
        id=id,
        app_id=app.id,
        old_release_id=old_id,
        new_release_id=release.id,
        status="pending",
        timeout_s=new.timeout_s or app.deploy_timeout_s,
        processes={type: count for type, count in wanted.items() if count},
        old_processes=old,
        created_at=now_s,
    )


def is_instant(deployment: Deployment, new: NewDeployment) -> bool:
    """Return whether nothing has to be replaced or started."""
    return not any(deployment.old_processes.values()) and not any(new.processes.values())


async def begin(store: ControllerStore, app: App, release: Release, new: NewDeployment) -> Deployment:
    """Start a deployment; with nothing to replace or start it is complete at once.

    Raises `DeploymentInProgress`, `ReleaseOutdated`.
    """
    deployments, id = Deployments(store), new_id()
    for _ in range(BEGIN_TRIES):
        app, formations, unchanged = await deployments.base_of(app.id, release.id)
        check_base(new, app)
        deployment = plan(app, release, formations, new, id=id, now_s=clock.now_s())
        if is_instant(deployment, new):
            deployment = msgspec.structs.replace(deployment, status="complete", finished_at=deployment.created_at)
        if await deployments.begin(app, deployment, unchanged):
            return deployment
        # somebody scaled, or set a release, meanwhile: plan again
    raise Conflict("this app changes too fast", retry=True)


class Deployer:
    """Carries out the deployments that are recorded, each app's one at a time, apps side by side."""

    def __init__(self, store: ControllerStore, wanted: Wanted, hosts: Hosts, scheduler: Scheduler) -> None:
        self._store = store
        self._deployments = Deployments(store)
        self._wanted = wanted
        self._hosts = hosts
        self._scheduler = scheduler

    async def run(self) -> None:
        """Deploy until cancelled."""
        running: dict[str, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            while True:
                seen = self._wanted.bell.count
                for deployment in self._wanted.unfinished() if self._wanted.is_current else []:
                    if deployment.id not in running:
                        running[deployment.id] = group.create_task(self._carry(deployment), name="deployment")
                for id in [id for id, task in running.items() if task.done() and id not in self._wanted.deployments]:
                    del running[id]
                await self._wanted.bell.wait(seen, 10.0)

    async def _carry(self, deployment: Deployment) -> None:
        """Carry out one deployment, and try again while the store or a host cannot be reached."""
        while True:
            try:
                await Rollout(self._store, self._hosts, self._scheduler, deployment).carry_out()
                return
            except (AppNotFound, DeploymentNotFound, DeploymentInProgress) as error:
                log.info("deployment %s ends: %s", deployment.id, error.message)
                return
            except ServiceError as error:
                log.warning("deployment %s waits: %s", deployment.id, error.message)
                await asyncio.sleep(RETRY_S)
            except Exception:
                log.exception("deployment %s broke", deployment.id)
                await self._deployments.finish(deployment, error="internal error; the controller's log has it")
                return


class Rollout:
    """One deployment on its way."""

    def __init__(self, store: ControllerStore, hosts: Hosts, scheduler: Scheduler, deployment: Deployment) -> None:
        self._store = store
        self._deployments = Deployments(store)
        self._hosts = hosts
        self._scheduler = scheduler
        self._deployment = deployment
        self._told: set[tuple[str, str]] = set()
        self._steady_types: set[str] = set()
        self._broken_types: set[str] = set()
        self._global_types: dict[str, Mapping[str, str]] = {}
        self._patience_s: dict[str, float] = {}
        self._began_s = clock.monotonic_s()
        self._reported_waiting = ""

    async def carry_out(self) -> None:
        """Roll forward; on failure roll back. Ends with the deployment's last record written."""
        deployment = await self._deployments.get(self._deployment.id)
        if deployment.finished_at:
            return
        self._deployment = deployment
        new = await self._release(deployment.new_release_id)
        if new is None:
            await self._deployments.finish(deployment, error="the new release is gone")
            return
        old = await self._release(deployment.old_release_id)
        self._global_types = {type: process.tags for type, process in new.processes.items() if process.is_global}
        for type, process in new.processes.items():
            chosen = {port.check.start_timeout_s for port in process.ports} - {HealthCheck().start_timeout_s}
            self._patience_s[type] = max([deployment.timeout_s, *chosen])
        log.info("deployment %s: release v%d of app %s", deployment.id, new.number, deployment.app_id)
        self._broken_types = set(filter(self._was_crashing, deployment.old_processes))
        try:
            for type in sorted({*deployment.processes, *deployment.old_processes}):
                if type in self._broken_types and old and old.artifact_ids == new.artifact_ids:
                    await self._replace(type)
                else:
                    await self._roll(type, is_exclusive=_is_exclusive(type, (new, old)))
        except StepDidNotWork as failure:
            await self._return(str(failure), new, old)
            return
        await self._until_ended(deployment.old_release_id, deployment.old_processes, LET_GO_S)
        await self._deployments.finish(deployment, release_id=deployment.new_release_id)

    async def _until_ended(self, release_id: str, types: Collection[str], timeout_s: float) -> None:
        """Wait until all jobs of these types have ended, but no longer than `timeout_s`."""
        await self._hosts.bell.until(
            lambda: all(job.status in ENDED for type in types for job in self._jobs(release_id, type)), timeout_s
        )

    async def _release(self, release_id: str) -> Release | None:
        if not release_id:
            return None
        try:
            return await self._store.release(self._deployment.app_id, release_id)
        except NotFound:
            return None

    def _was_crashing(self, type: str) -> bool:
        """Return whether the old jobs of a type crash again and again, and none of them lasts."""
        jobs = self._jobs(self._deployment.old_release_id, type)
        crashes = [job for job in jobs if job.exit_status and not job.is_stop_asked]
        return len(crashes) > 1 and not any(
            _is_up(job) and clock.monotonic_s() - self._hosts.times(job).changed_s > STEADY_S for job in jobs
        )

    # forward

    async def _replace(self, type: str) -> None:
        """Give new settings to a type that was crashing, whether they help or not: it may need several changes."""
        deployment = self._deployment
        await self._step(deployment.old_release_id, type, 0)
        await self._until_down(deployment.old_release_id, type, 0, is_ended=True)
        await self._step(deployment.new_release_id, type, deployment.processes.get(type, 0))

    async def _roll(self, type: str, *, is_exclusive: bool) -> None:
        """Replace the jobs of one type, one by one."""
        deployment = self._deployment
        target = deployment.processes.get(type, 0)
        while True:
            up = await self._count(deployment.new_release_id, type)
            if not is_exclusive:
                await self._until_up(deployment.new_release_id, type, up)
            left = await self._count(deployment.old_release_id, type)
            if up >= target and left == 0:
                break
            if is_exclusive and left:
                await self._step(deployment.old_release_id, type, left - 1)
                await self._until_down(deployment.old_release_id, type, left - 1, is_ended=True)
            if up < target:
                await self._step(deployment.new_release_id, type, up + 1)
                await self._until_up(deployment.new_release_id, type, up + 1)
            if not is_exclusive and left:
                await self._step(deployment.old_release_id, type, left - 1)
                await self._until_down(deployment.old_release_id, type, left - 1, is_ended=False)
        await self._until_up(deployment.new_release_id, type, target)

    async def _count(self, release_id: str, type: str) -> int:
        if not release_id:
            return 0
        return (await self._store.formation(self._deployment.app_id, release_id)).processes.get(type, 0)

    async def _step(self, release_id: str, type: str, count: int) -> None:
        await self._change(release_id, lambda processes: {**processes, type: count})

    async def _change(self, release_id: str, change: Callable[[dict[str, int]], dict[str, int]]) -> None:
        await self._store.set_formation(self._deployment.app_id, release_id, change, deployment_id=self._deployment.id)

    def _jobs(self, release_id: str, type: str) -> list[Job]:
        group = Group(self._deployment.app_id, release_id, type)
        return [job for job in self._hosts.jobs() if group_of(job) == group]

    async def _until_up(self, release_id: str, type: str, count: int) -> None:
        """Wait until `count` jobs are up (or one on each node), and the first has lasted. Raises `StepDidNotWork`."""

        def is_sound() -> bool:
            needed = count
            if count and type in self._global_types and release_id == self._deployment.new_release_id:
                needed = len(self._hosts.fleet.with_tags(self._global_types[type], is_reachable=True))
            are_up = sum(map(_is_up, self._jobs(release_id, type))) >= needed
            return are_up and self._first_end(release_id, type) is None

        deadline = clock.monotonic_s() + self._patience_s.get(type, self._deployment.timeout_s)
        while not is_sound():
            if (ended := self._first_end(release_id, type)) is not None:
                raise StepDidNotWork(await self._why(ended))
            if clock.monotonic_s() >= deadline:
                raise StepDidNotWork(await self._too_slow(release_id, type))
            await self._report_waiting(release_id, type)
            await self._hosts.bell.wait(self._hosts.bell.count, LOOK_S)
        await self._tell(release_id, type, "up")
        if count and type not in self._steady_types and self._deployment.old_processes.get(type):
            if await self._hosts.bell.until(lambda: not is_sound(), STEADY_S):
                await self._until_up(release_id, type, count)
            self._steady_types.add(type)

    def _first_end(self, release_id: str, type: str) -> Job | None:
        """Return the first new job that ended unasked since the rollout began, and that fails the deployment.

        A job that could not start, was lost with its node or ended on a sick one is retried elsewhere. It counts once
        a second job has ended on the same node.
        """
        ended = [
            job
            for job in self._jobs(release_id, type)
            if job.status in ENDED
            and self._is_recent(job)
            and not (job.is_stop_asked or self._hosts.was_told(job.spec.id))
        ]
        tried: set[str] = set()
        for job in sorted(ended, key=lambda job: self._hosts.times(job).changed_s):
            host = self._hosts.fleet.hosts.get(job.host_id)
            is_node_fault = job.status == "failed" or job.end_reason == "lost" or (host and host.facts.is_sick)
            if job.host_id in tried or not is_node_fault or len(self._hosts.all) == 1:
                return job
            tried.add(job.host_id)
        return None

    def _is_recent(self, job: Job) -> bool:
        """Return whether this controller saw the job change since the rollout began."""
        times = self._hosts.times(job)
        return times.is_live and times.changed_s >= self._began_s

    async def _report_waiting(self, release_id: str, type: str) -> None:
        """Record why no node takes the next job, whenever the reason changes."""
        group = Group(self._deployment.app_id, release_id, type)
        why = self._scheduler.waiting.get(group.app_id, {}).get(group, "")
        if why and why != self._reported_waiting:
            event = self._deployments.event(self._deployment, "running", job_type=type, waiting=why)
            await self._deployments.add_events(self._deployment, [event])
        self._reported_waiting = why

    async def _until_down(self, release_id: str, type: str, count: int, *, is_ended: bool) -> None:
        """Wait until at most `count` jobs take work, or with `is_ended` exist."""

        def remaining() -> int:
            return sum(
                job.status not in ENDED and (is_ended or job.status != "stopping")
                for job in self._jobs(release_id, type)
            )

        if not await self._hosts.bell.until(lambda: remaining() <= count, self._deployment.timeout_s):
            raise StepDidNotWork(f"an old {type} job did not stop within {self._deployment.timeout_s:g} s")
        await self._tell(release_id, type, "down")

    # backward

    async def _return(self, reason: str, new: Release, old: Release | None) -> None:
        """Bring the old release back, then remove the new one and say why."""
        deployment = self._deployment
        log.warning("deployment %s fails: %s", deployment.id, reason.splitlines()[0])
        event = self._deployments.event(deployment, "running", error=reason)
        await self._deployments.add_events(deployment, [event])
        exclusive = [t for t in new.processes if _is_exclusive(t, (new, old))]
        for type in exclusive:
            await self._step(deployment.new_release_id, type, 0)
            await self._until_ended(deployment.new_release_id, [type], RETURN_TIMEOUT_S)
        if deployment.old_release_id:
            await self._change(deployment.old_release_id, lambda processes: {**processes, **deployment.old_processes})
            await self._hosts.bell.until(self._is_old_up, RETURN_TIMEOUT_S)
        await self._change(deployment.new_release_id, lambda _: {})
        await self._deployments.finish(deployment, error=reason)

    def _is_old_up(self) -> bool:
        deployment = self._deployment
        return all(
            sum(map(_is_up, self._jobs(deployment.old_release_id, type))) >= count
            for type, count in deployment.old_processes.items()
            if type not in self._broken_types
        )

    # telling

    async def _tell(self, release_id: str, type: str, word: Literal["up", "down"]) -> None:
        """Record the jobs that came up, or were told to stop, since the last time."""

        def is_news(job: Job) -> bool:
            if word == "up":
                return _is_up(job) and self._is_recent(job)
            is_over = job.status in ENDED and not self._is_recent(job)
            return self._hosts.was_told(job.spec.id) and not is_over

        ids = [job.spec.id for job in self._jobs(release_id, type) if is_news(job)]
        fresh = [id for id in ids if (id, word) not in self._told]
        self._told |= {(id, word) for id in fresh}
        events = [
            self._deployments.event(self._deployment, "running", job_type=type, job_id=id, job_state=word)
            for id in fresh
        ]
        if events:
            await self._deployments.add_events(self._deployment, events)

    async def _why(self, job: Job) -> str:
        """Say how a new job ended, with its last lines."""
        type = job.spec.labels.get("type", "")
        if job.error is not None:
            how = f"could not start: {job.error.message} (node {job.host_id})"
        elif job.exit_status is None:
            how = "ended with an unknown status"
        else:
            how = f"ended with status {job.exit_status} after {max(0, job.ended_at - job.started_at):.1f} s"
        return f"{type} job {job.spec.id} {how}; {await self._last_words(job)}"

    async def _last_words(self, job: Job) -> str:
        lines = []
        with suppress(ServiceError, TimeoutError):
            host = self._hosts.host_of(job.spec.id)
            async with asyncio.timeout(5.0):
                lines = [line.text[:300] async for line in host.client.log(job.spec.id, lines=LAST_LINES)]
        return "its last lines:" + "".join(f"\n  {line}" for line in lines) if lines else "it wrote nothing"

    async def _too_slow(self, release_id: str, type: str) -> str:
        patience_s = self._patience_s.get(type, self._deployment.timeout_s)
        group = Group(self._deployment.app_id, release_id, type)
        if why := self._scheduler.waiting.get(group.app_id, {}).get(group):
            return f"no {type} job could start within {patience_s:g} s: {why}"
        waiting = [job for job in self._jobs(release_id, type) if translate.state_of(job) == "starting"]
        does_what = "answer on $PORT" if is_web(type) else "come up"
        late = f"did not {does_what} within {patience_s:g} s"
        if not waiting:
            return f"a new {type} job {late}"
        return f"{type} job {waiting[0].spec.id} {late}; {await self._last_words(waiting[0])}"


def _is_exclusive(type: str, releases: Iterable[Release | None]) -> bool:
    """Return whether an old and a new job of this type cannot run at the same time."""
    return any(
        fixed_numbers(process.ports) or process.is_singleton
        for release in releases
        if release is not None and (process := release.processes.get(type)) is not None
    )


def _is_up(job: Job) -> bool:
    return translate.state_of(job) == "up"
