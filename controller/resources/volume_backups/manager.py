"""Back up, test, restore and fail over app volumes. Runs in the controller leader.

A run has four steps. Each is idempotent, so a new leader continues where the old one stopped.

1. Record: the run is stored with its job ID and the names of the volumes that it will create.
2. Start: the new volumes are reserved and the job is started. No app can mount them, as no record has their IDs.
3. Commit: one transaction ends the run. After a successful restore, it also switches the volume records to the new
   IDs and records the replaced copies. Otherwise it lists the new volumes as garbage.
4. Clean up: garbage is deleted as soon as its host is reachable.

A replaced copy has an ID that no record refers to. It is therefore never adopted, mounted or backed up again.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from controller import tables
from controller.errors import ResourceNotReady
from controller.model.volume_backups import (
    VolumeBackupState,
    VolumeBackupStatus,
    VolumeJobResult,
    VolumeRun,
)
from controller.resources.volume_backups import planning, reports
from controller.resources.volume_backups.planning import VolumePlanningInput
from controller.resources.volume_backups.runs import HOST_TIMEOUT_S, VolumeRuns
from controller.scheduler.desired import DesiredState
from controller.scheduler.hosts import HostTracker
from controller.state.leader import publish_tenant_problems
from controller.state.store import ControllerStore, event_put
from discovery.errors import RecordUnreadable
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from discovery.kit.table import Transaction, transact
from discovery.wire import clock
from discovery.wire.errors import Conflict, NotFound, ServiceError
from hostd.problems import publish_problems
from hostd.tables import PROBLEMS, VOLUMES
from hostd.types import TERMINAL_JOB_STATUSES, Job, VolumeRecord, parse_volume_name

log = logging.getLogger(__name__)
RESYNC_INTERVAL_S = 60.0
"""A pass notices a step of the wall clock, and a replaced copy that an operator has deleted."""
RETRY_DELAY_S = 1.0
CLEANUP_INTERVAL_S = 5.0
LOST_RUN_TIMEOUT_S = 30.0
"""A run fails if no reachable node reports its job for this long. The delay allows for a restart of hostd."""
WAITING_GRACE_S = 900.0
_PROBLEM_SOURCE = "volume-backups"


class VolumeBackupManager:
    """A work queue of the apps that have volume backups, for one leader term."""

    def __init__(self, store: ControllerStore, informers: Informers, desired: DesiredState, hosts: HostTracker) -> None:
        self._store = store
        self._desired = desired
        self._hosts = hosts
        self._runs = VolumeRuns(store, hosts)
        self._policies = informers.of(tables.VOLUME_POLICIES)
        self._states = informers.of(tables.VOLUME_BACKUPS)
        self._images = informers.of(tables.APPLIANCE_IMAGES)
        self._run_job_ids: dict[str, str] = {}
        """For each app that has volume backups, the job of its run or an empty string."""
        self._lost_since_s: dict[str, float] = {}
        self._missing_since_s: dict[str, float] = {}
        self._waiting_since_s: dict[str, float] = {}

    def start(self, supervisor: Supervisor) -> None:
        """Start the queue. It has many workers, so that a slow node does not delay the apps on other nodes."""
        self._queue = supervisor.queue("volume backups", self._reconcile, concurrency=64)
        self._policies.subscribe_owners(self._queue.add)
        self._states.subscribe(self._queue.add)
        self._images.subscribe(self._add_all)
        self._desired.subscribe(self._on_app_change)
        self._hosts.subscribe_hosts(supervisor, self._add_all)
        self._hosts.subscribe_jobs(supervisor, self._on_job_change)
        # Version 0.3.0 stores the problems of all apps in one record.
        supervisor.loop("old volume backup problems", lambda: publish_problems(self._store.raw, _PROBLEM_SOURCE, []))

    def _add_all(self, _: str) -> None:
        self._track_lost_nodes()
        for app_id in self._run_job_ids:
            self._queue.add(app_id)

    def _on_app_change(self, app_id: str) -> None:
        if app_id in self._run_job_ids:
            self._queue.add(app_id)

    def _on_job_change(self, _: Job | None, job: Job) -> None:
        if "app" not in job.spec.labels:
            for app_id, job_id in self._run_job_ids.items():
                if job_id == job.spec.id:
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
        self._run_job_ids[app_id] = state.run.job_id if state.run else ""
        if self._desired.is_held(app_id):
            return None
        await self._report_problems(app_id, state)
        observed = await self._observe(app_id)
        if state.run is not None:
            await self._advance(app_id, observed, state, state.run)
        elif app_id in self._desired.trashed_apps:
            return None
        elif not self._policies.owned_by(app_id) and state == VolumeBackupState():
            del self._run_job_ids[app_id]
            self._missing_since_s.pop(app_id, None)
            return None
        elif (cleaned := await self._clean_up(app_id, observed, state)) != state:
            await self._commit(app_id, state, cleaned)
        else:
            await self._begin(app_id, observed, state)
        if state.run is not None and app_id in self._missing_since_s:
            return RETRY_DELAY_S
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
            return [await _swap_volume(transaction, old, new, after.status(new.name)) for old, new in swaps]

        for message in await transact(self._store.raw, commit):
            log.warning("app %s: %s", app_id, message)

    # Runs

    async def _begin(self, app_id: str, observed: VolumePlanningInput, state: VolumeBackupState) -> None:
        """Record the first due run that can start, or why none can. Only a waiting backup lets later runs pass."""
        after = replace(state, waiting_reason="")
        for due in planning.due_runs(observed, state):
            attempt = planning.with_attempt(state, *due, observed.now_s)
            try:
                after = replace(attempt, run=await self._runs.prepare(observed, state, *due))
            except (ResourceNotReady, RecordUnreadable) as error:
                after = replace(state, waiting_reason=error.message)
                if due[0] == "backup":
                    continue
            except ServiceError as error:
                after = planning.with_error(attempt, *due, error.message, observed.now_s)
            break
        if after != state:
            await self._commit(app_id, state, after)
            self._missing_since_s.pop(app_id, None)

    async def _advance(
        self, app_id: str, observed: VolumePlanningInput, state: VolumeBackupState, run: VolumeRun
    ) -> None:
        """Start, abort or commit the recorded run."""
        reason = planning.abort_reason(observed, run)
        if reason or planning.should_preempt(observed, state):
            await self._stop(run)
            await self._commit(app_id, state, planning.with_abort(state, reason, observed.now_s))
        elif result := await self._poll(app_id, run):
            if result.error:
                log.warning("%s failed: %s", run.job_id, result.error)
            observed = await self._observe(app_id)  # The lost node may have returned while the result was read.
            if not planning.abort_reason(observed, run):
                await self._commit(
                    app_id, state, *planning.with_result(state, result, observed.volumes, observed.now_s)
                )

    async def _poll(self, app_id: str, run: VolumeRun) -> VolumeJobResult | None:
        """Start the run's job if its host does not have it. Return the result once there is one."""
        is_up = self._hosts.node_state(run.host_id) == "up"
        job = self._hosts.job(run.job_id) if is_up else None
        if job is not None and job.status not in TERMINAL_JOB_STATUSES:
            self._missing_since_s.pop(app_id, None)
            return None
        missing_since_s = self._missing_since_s.setdefault(app_id, clock.monotonic_s())
        error, may_retry = f"node {run.host_id} stopped responding", True
        try:
            async with asyncio.timeout(LOST_RUN_TIMEOUT_S):
                if job is not None:
                    return await self._runs.result(job)
                if is_up:
                    await self._runs.start(run)
                    return None
        except ServiceError as failure:
            error, may_retry = failure.message, failure.retry
        except TimeoutError:
            pass
        if may_retry and clock.monotonic_s() - missing_since_s < LOST_RUN_TIMEOUT_S:
            return None
        return VolumeJobResult(error=error)

    async def _stop(self, run: VolumeRun) -> None:
        """Stop a run's job if it is reachable. A job that keeps running only delays the removal of its volumes."""
        with suppress(ServiceError, TimeoutError):
            async with asyncio.timeout(HOST_TIMEOUT_S):
                await self._hosts.stop(run.job_id)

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
            is_recent = not planning.has_elapsed(restored_at, reports.RESTORE_NOTICE_PERIOD_S, observed.now_s)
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
        problems = reports.find_conditions(app.name, state, is_stuck=is_stuck) if app else []
        await publish_tenant_problems(self._store.raw, f"{_PROBLEM_SOURCE}/{app_id}", problems)


async def _swap_volume(
    transaction: Transaction, old: VolumeRecord, new: VolumeRecord, status: VolumeBackupStatus
) -> str:
    """Switch a volume to its restored copy, and return the message of the event. Raises `Conflict`."""
    name = f"{new.app_id}.{new.name}"
    if await transaction.get(VOLUMES, name) != old or not await transaction.exists(tables.APPS, new.app_id):
        raise Conflict(f"volume {new.name} was modified concurrently", retry=True)
    assert status.last_restore is not None
    notes = [f"Volume {reports.describe_restore(new.name, status.last_restore)}"]
    message = " ".join(notes + reports.describe_replaced_copies(status))
    event_data = {"message": message, **msgspec.to_builtins(status.last_restore)}
    await transaction.put(VOLUMES, name, new)
    transaction.add(event_put("volume_restored", new.app_id, new.name, event_data))
    return message
