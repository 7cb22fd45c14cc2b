"""Back up, test, restore and fail over app volumes. Runs in the controller leader.

A run has four steps. Each is idempotent, so a new leader continues where the old one stopped.

1. Record: the run is stored with its job ID and the names of the volumes that it will create.
2. Start: a stored task reserves the new volumes and runs the job. No app can mount them, as no record has their IDs.
3. Commit: one transaction ends the run. After a successful restore, it also switches the volume records to the new
   IDs and records the replaced copies. Otherwise it lists the new volumes as garbage.
4. Clean up: garbage is deleted as soon as its host is reachable.

A replaced copy has an ID that no record refers to. It is therefore never adopted, mounted or backed up again.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from controller import tables
from controller.loops.volume_backups import planning
from controller.loops.volume_backups.executor import HOST_TIMEOUT_S, IMAGE, VolumeRuns
from controller.loops.volume_backups.planning import VolumePlanningInput
from controller.model.errors import ResourceNotReady
from controller.model.history import EntryKind
from controller.model.volume_backups import VolumeBackupState, VolumeBackupStatus, VolumeJobResult, VolumeRun
from controller.state import history_records, volume_backups
from controller.state.desired import DesiredState
from controller.state.fleet.hosts import HostTracker
from controller.state.jobs.service import AppJobs
from controller.state.resources.images import ApplianceImages
from controller.state.store import ControllerStore, event_put
from controller.state.volume_backups import has_elapsed
from discovery import clock
from discovery.errors import RecordUnreadable
from discovery.kit.informer import Informers
from discovery.kit.stored_task import StoredTask, TaskRunner
from discovery.kit.supervisor import Supervisor
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import Conflict, NotFound, ServiceError
from hostd.errors import ImageNotFound, MemoryShortage
from hostd.problems import publish_problems
from hostd.tables import PROBLEMS, VOLUMES
from hostd.types.limits import MIB
from hostd.types.volumes import VolumeRecord, parse_volume_name

log = logging.getLogger(__name__)
RESYNC_INTERVAL_S = 60.0
"""A pass notices a step of the wall clock, and a replaced copy that an operator has deleted."""
RETRY_DELAY_S = 1.0
CLEANUP_INTERVAL_S = 5.0
TASK_KIND = "volume"
RUN_TIMEOUT_MIN_S, RUN_MIN_BYTES_PER_S = 86400.0, MIB
"""A run fails after this time, plus the time that its volumes take at this rate."""
_START_ATTEMPTS_MAX = 3
_POSTPONEMENTS_MAX = 2
"""How often a backup or test restore may give way, or be lost in a restart of hostd, before that is a problem."""
WAITING_GRACE_S = 900.0
_PROBLEM_SOURCE = "volume-backups"


class VolumeBackupManager:
    """A work queue of the apps that have volume backups, for one leader term."""

    def __init__(
        self,
        store: ControllerStore,
        informers: Informers,
        desired: DesiredState,
        hosts: HostTracker,
        jobs: AppJobs,
        tasks: TaskRunner,
    ) -> None:
        self._store = store
        self._desired = desired
        self._hosts = hosts
        self._runs = VolumeRuns(store, hosts, jobs)
        self._tasks = tasks
        self._policies = informers.of(tables.VOLUME_POLICIES)
        self._states = informers.of(tables.VOLUME_BACKUPS)
        self._images = informers.of(tables.APPLIANCE_IMAGES)
        self._app_ids: set[str] = set()
        """The apps that have volume backups."""
        self._retry_counts: Counter[str] = Counter()
        """For each app, the runs in a row that were repeated without being reported."""
        self._lost_since_s: dict[str, float] = {}
        self._waiting_since_s: dict[str, float] = {}

    def start(self, supervisor: Supervisor) -> None:
        """Start the queue. It has many workers, so that a slow node does not delay the apps on other nodes."""
        self._queue = supervisor.queue("volume backups", self._reconcile, concurrency=64)
        self._policies.subscribe_owners(self._queue.add)
        self._states.subscribe(self._queue.add)
        self._images.subscribe(self._add_all)
        self._desired.subscribe(self._on_app_change)
        self._hosts.subscribe_hosts(supervisor, self._add_all)
        self._tasks.register(TASK_KIND, self._runs, lambda task: self._queue.add(task.owner))

    def _add_all(self, _: str) -> None:
        self._track_lost_nodes()
        for app_id in sorted(self._app_ids):
            self._queue.add(app_id)

    def _on_app_change(self, app_id: str) -> None:
        if app_id in self._app_ids:
            self._queue.add(app_id)

    def _track_lost_nodes(self) -> None:
        now_s = clock.monotonic_s()
        self._lost_since_s = {id: self._lost_since_s.get(id, now_s) for id in self._hosts.down_nodes()}

    async def _observe(self, app_id: str) -> VolumePlanningInput:
        """Return an app's state. It is read from the store, because a cache may lack the commit of the last pass."""
        app = await tables.APPS.get(self._store.raw, app_id)
        release = await self._store.release(app_id, app.release_id) if app and app.release_id else None
        policies = (await tables.VOLUME_POLICIES.list(self._store.raw, f"{app_id}.")).complete().values()
        volumes = (await VOLUMES.list(self._store.raw, f"{app_id}.")).complete().values()
        self._track_lost_nodes()
        return VolumePlanningInput(
            has_app=app is not None,
            is_fork=bool(app and app.fork),
            policies={policy.name: policy for policy in policies if app},
            volumes={volume.name: volume for volume in volumes},
            processes=list(release.processes.values()) if release else [],
            node_states={volume.host_id: self._hosts.node_state(volume.host_id) for volume in volumes},
            lost_for_s={id: clock.monotonic_s() - since_s for id, since_s in self._lost_since_s.items()},
            now_s=clock.now_s(),
        )

    async def _reconcile(self, app_id: str) -> float | None:
        """Take one step. A step that changes the app's state causes the next pass."""
        await self._hosts.wait_reported()
        await self._desired.wait_synced()
        await self._policies.synced.wait()
        state = await tables.VOLUME_BACKUPS.get(self._store.raw, app_id) or VolumeBackupState()
        self._app_ids.add(app_id)
        if self._desired.is_held(app_id):
            return None
        await self._report_problems(app_id, state)
        observed = await self._observe(app_id)
        if state.run is not None:
            await self._advance(app_id, state, state.run)
        elif app_id in self._desired.trashed_apps:
            return None
        elif not self._policies.owned_by(app_id) and state == VolumeBackupState():
            self._app_ids.remove(app_id)
            return None
        elif (cleaned := await self._clean_up(app_id, observed, state)) != state:
            await self._commit(app_id, state, cleaned)
        else:
            await self._begin(app_id, observed, state)
        interval_s = CLEANUP_INTERVAL_S if state.garbage or state.waiting_reason else RESYNC_INTERVAL_S
        return max(RETRY_DELAY_S, min([interval_s, *planning.schedule_delays_s(observed, state)]))

    async def _commit(
        self,
        app_id: str,
        before: VolumeBackupState,
        after: VolumeBackupState,
        swaps: Sequence[tuple[VolumeRecord, VolumeRecord]] = (),
    ) -> None:
        """Replace an app's state and volume records atomically. Raises `Conflict` if any of them has changed."""

        async def commit(transaction: Transaction) -> list[str]:
            if (await transaction.get(tables.VOLUME_BACKUPS, app_id) or VolumeBackupState()) != before:
                raise Conflict("a request arrived in the meantime", retry=True)
            if after == VolumeBackupState():
                transaction.delete(tables.VOLUME_BACKUPS, app_id)
                transaction.delete(PROBLEMS, f"{_PROBLEM_SOURCE}/{app_id}")
            else:
                await transaction.put(tables.VOLUME_BACKUPS, app_id, after)
            restores = {new.name: after.status(new.name).last_restore for _, new in swaps}
            entries = (
                history_records.entry(EntryKind.VOLUME, name, item.backup.id) for name, item in restores.items() if item
            )
            await history_records.record(transaction, app_id, *entries)
            shown = volume_backups.without_lost_copies(after, self._hosts.node_state)
            return [await _swap_volume(transaction, old, new, shown.status(new.name)) for old, new in swaps]

        for message in await transact(self._store.raw, commit):
            log.warning("app %s: %s", app_id, message)

    # Runs

    async def _begin(self, app_id: str, observed: VolumePlanningInput, state: VolumeBackupState) -> None:
        """Record the first due run that can start, or why none can. Only a waiting backup lets later runs pass."""
        after = replace(state, waiting_reason="")
        for due in planning.due_runs(observed, state):
            attempt = planning.with_attempt(state, *due, observed.now_s)
            try:
                after = replace(attempt, run=await self._runs.plan(observed, state, *due))
            except (ResourceNotReady, RecordUnreadable) as error:
                after = replace(state, waiting_reason=error.message)
                if due[0] == "backup":
                    continue
            except ServiceError as error:
                after = planning.with_error(attempt, *due, error.message, observed.now_s)
            break
        if after != state:
            await self._commit(app_id, state, after)

    async def _advance(self, app_id: str, state: VolumeBackupState, run: VolumeRun) -> None:
        """Start, abort or commit the recorded run."""
        name = f"{TASK_KIND}/{run.job_id}"
        timeout_s = RUN_TIMEOUT_MIN_S + sum(item.size_bytes for item in run.items) / RUN_MIN_BYTES_PER_S
        new = StoredTask(
            inputs={"job": run.job_id}, owner=app_id, timeout_s=timeout_s, attempts_max=_START_ATTEMPTS_MAX
        )
        task = await self._tasks.submit(name, new)
        observed = await self._observe(app_id)  # Observe last, because a lost node may return at any time.
        reason = planning.abort_reason(observed, run)
        if reason or planning.should_preempt(observed, state) or task.state == "cancelled":
            await self._cancel(name, run)
            await self._commit(app_id, state, planning.with_abort(state, reason or "it was cancelled", observed.now_s))
        elif task.has_ended and self._retry_counts[app_id] < await self._retries_max(run):
            await self._commit(app_id, state, planning.with_retry(state, observed.now_s))
            self._retry_counts[app_id] += 1
            await self._tasks.remove(name)
        elif task.has_ended:
            del self._retry_counts[app_id]
            result = task.result_as(VolumeJobResult)
            if task.state != "succeeded":
                overdue = f"job {run.job_id} did not finish within {timeout_s / 3600:.0f} hours and was stopped"
                result = replace(result, error=overdue if task.state == "timed_out" else task.error or "it failed")
                log.warning("%s failed: %s", run.job_id, result.error)
            outcome = planning.with_result(state, result, observed.volumes, observed.now_s)
            await self._commit(app_id, state, *outcome)
            await self._tasks.remove(name)

    async def _retries_max(self, run: VolumeRun) -> int:
        """Return how often to repeat a run that ended like this one. A lost image's new build is requested here."""
        job = self._hosts.job(run.job_id)
        if job is None or job.error is None:
            return 0
        if job.error.code == ImageNotFound.code:
            await ApplianceImages(self._store).forget_build_of(job, IMAGE)
            return 1
        is_postponed = job.end_reason in ("evicted", "lost", "unknown") or job.error.code == MemoryShortage.code
        return _POSTPONEMENTS_MAX if is_postponed and job.spec.resources.is_batch else 0

    async def _cancel(self, name: str, run: VolumeRun) -> None:
        """Cancel a run's task, and wait briefly. A job that keeps running only delays the removal of its volumes."""
        await self._tasks.cancel(name)
        if self._hosts.node_state(run.host_id) == "up":
            with suppress(TimeoutError):
                async with asyncio.timeout(HOST_TIMEOUT_S):
                    await self._tasks.wait(name)

    # Cleanup

    async def _clean_up(
        self, app_id: str, observed: VolumePlanningInput, state: VolumeBackupState
    ) -> VolumeBackupState:
        """Delete garbage. Return the state without it, and without the replaced copies that no longer exist."""
        if not observed.has_app:
            if not await self._store.is_purged(app_id):
                return state
            kept = {name: host for status in state.volumes.values() for name, host in status.replaced_copies.items()}
            state = VolumeBackupState(garbage=state.garbage | kept)
        state = planning.without_outdated(observed, state)
        garbage = {name: host_id for name, host_id in state.garbage.items() if not await self._delete(name, host_id)}
        for name, status in state.volumes.items():
            restored_at = status.last_restore.restored_at if status.last_restore else 0
            is_recent = not has_elapsed(restored_at, volume_backups.RESTORE_NOTICE_PERIOD_S, observed.now_s)
            kept = {
                found_name: host_id
                for copy, host_id in status.replaced_copies.items()
                if (is_recent or self._hosts.node_state(host_id) != "removed")
                and (found_name := await self._find_copy(copy, host_id))
            }
            state = state.with_status(name, replaced_copies=kept)
        return replace(state, garbage=garbage)

    async def _delete(self, name: str, host_id: str) -> bool:
        """Try to delete a volume. Return whether it is gone."""
        if (node_state := self._hosts.node_state(host_id)) != "up":
            return node_state == "removed"
        try:
            async with asyncio.timeout(HOST_TIMEOUT_S):
                await self._hosts.by_id[host_id].client.remove_volume(name)
        except NotFound:
            pass
        except (ServiceError, TimeoutError):  # its job may still be stopping
            return False
        return True

    async def _find_copy(self, name: str, host_id: str) -> str:
        """Return the current name of a replaced copy, which a move may have sealed. Empty if it is known to be gone."""
        if self._hosts.node_state(host_id) != "up" or (replaced_name := parse_volume_name(name)) is None:
            return name
        try:
            async with asyncio.timeout(HOST_TIMEOUT_S):
                names = [parse_volume_name(volume.name) for volume in await self._hosts.by_id[host_id].client.volumes()]
        except (ServiceError, TimeoutError):
            return name
        return next((str(found) for found in names if found and found.id == replaced_name.id), "")

    async def _report_problems(self, app_id: str, state: VolumeBackupState) -> None:
        app, now_s = self._desired.apps.get(app_id), clock.monotonic_s()
        since_s = self._waiting_since_s.pop(app_id, now_s)
        if state.waiting_reason:
            self._waiting_since_s[app_id] = since_s
        is_stuck = bool(state.waiting_reason) and now_s - since_s >= WAITING_GRACE_S
        state = volume_backups.without_lost_copies(state, self._hosts.node_state)
        problems = volume_backups.find_conditions(app.name, state, is_stuck=is_stuck) if app else []
        await publish_problems(self._store.raw, f"{_PROBLEM_SOURCE}/{app_id}", problems)


async def _swap_volume(
    transaction: Transaction, old: VolumeRecord, new: VolumeRecord, status: VolumeBackupStatus
) -> str:
    """Switch a volume to its restored copy, and return the message of the event. Raises `Conflict`."""
    name = f"{new.app_id}.{new.name}"
    if await transaction.get(VOLUMES, name) != old or not await transaction.exists(tables.APPS, new.app_id):
        raise Conflict(f"volume {new.name} was modified concurrently", retry=True)
    assert status.last_restore is not None
    notes = [f"Volume {volume_backups.describe_restore(new.name, status.last_restore)}"]
    message = " ".join(notes + volume_backups.describe_replaced_copies(status))
    event_data = {"message": message, **msgspec.to_builtins(status.last_restore)}
    await transaction.put(VOLUMES, name, new)
    transaction.add(event_put("volume_restored", new.app_id, new.name, event_data))
    return message
