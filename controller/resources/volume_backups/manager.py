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

from controller.apps.jobs import HOSTS_TIMEOUT_S
from controller.errors import ResourceNotReady
from controller.model.resources import VolumeBackupPolicy
from controller.model.volume_backups import (
    VOLUME_BACKUP_PROBLEMS_KEY,
    VOLUME_BACKUPS_PREFIX,
    VolumeBackupState,
    VolumeJobResult,
    VolumeRun,
)
from controller.resources.store_keys import INVENTORY_PREFIX
from controller.resources.volume_backups import planning, reports
from controller.resources.volume_backups.planning import VolumePlanningInput
from controller.resources.volume_backups.runs import HOST_TIMEOUT_S, VolumeRuns
from controller.scheduler.desired import DesiredState
from controller.scheduler.gc import AgeTracker
from controller.scheduler.hosts import HostTracker
from controller.state import keyspace
from controller.state.store import ControllerStore, encode, event_put
from discovery.client import compare_exists, compare_revision, compare_value
from discovery.kit.notifier import ChangeNotifier
from discovery.types import Delete, Put, WriteOperation
from discovery.wire import clock
from discovery.wire.errors import Conflict, NotFound, ServiceError
from hostd.types import TERMINAL_JOB_STATUSES, Condition, VolumeRecord, parse_volume_name

log = logging.getLogger(__name__)
POLL_INTERVAL_S = 1.0
CLEANUP_INTERVAL_S = 5.0
LOST_RUN_TIMEOUT_S = 30.0
"""A run fails if no reachable node reports its job for this long. The delay allows for a restart of hostd."""
WAITING_GRACE_S = 900.0
_POLICIES_PREFIX = INVENTORY_PREFIX + "volume_policies/"
_IDLE_TIMEOUT_S = 86400.0


class VolumeBackupManager:
    """Reconcile the volume backups of all apps, for one leader term. Decisions use only watched state."""

    def __init__(self, store: ControllerStore, desired: DesiredState, hosts: HostTracker) -> None:
        self._store = store
        self._desired = desired
        self._hosts = hosts
        self._runs = VolumeRuns(store, hosts)
        self._notifier = ChangeNotifier()
        self._current_prefixes: set[str] = set()
        self._policies: dict[str, VolumeBackupPolicy] = {}
        self._states: dict[str, VolumeBackupState] = {}
        self._revisions: dict[str, int] = {}
        self._busy_app_ids: set[str] = set()
        self._lost_since_s: dict[str, float] = {}
        self._missing_since_s: dict[str, float] = {}
        self._next_cleanup_s: dict[str, float] = {}
        self._waiting_ages = AgeTracker()
        self._published: list[Condition] | None = None

    async def run(self) -> None:
        """Reconcile until cancelled. Each app has its own task, so a slow node blocks no others."""
        async with asyncio.TaskGroup() as group:
            for prefix in (_POLICIES_PREFIX, VOLUME_BACKUPS_PREFIX):
                group.create_task(self._watch(prefix), name="volume backup watch")
            while True:
                version = self._notifier.version
                app_ids = {policy.app_id for policy in self._policies.values()} | self._states.keys()
                is_ready = (
                    len(self._current_prefixes) == 2
                    and self._desired.is_current
                    and self._hosts.have_all_hosts_reported(HOSTS_TIMEOUT_S)
                )
                self._track_lost_nodes()
                if is_ready:
                    for app_id in app_ids - self._busy_app_ids:
                        self._busy_app_ids.add(app_id)
                        group.create_task(self._reconcile(app_id), name="volume backups")
                    await self._publish_problems()
                if app_ids or self._published != []:
                    await asyncio.sleep(POLL_INTERVAL_S)
                else:
                    self._lost_since_s.clear()
                    await self._notifier.wait(version, _IDLE_TIMEOUT_S)

    async def _watch(self, prefix: str) -> None:
        async for event in self._store.raw.watch(prefix):
            name = event.key.removeprefix(prefix)
            try:
                if event.is_current:
                    self._current_prefixes.add(prefix)
                elif prefix == VOLUME_BACKUPS_PREFIX:
                    state = msgspec.json.decode(event.value or b"{}", type=VolumeBackupState)
                    self._cache_state(name, state if event.value else None, event.revision)
                elif event.value is None:
                    self._policies.pop(name, None)
                else:
                    self._policies[name] = msgspec.json.decode(event.value, type=VolumeBackupPolicy)
            except msgspec.MsgspecError as error:
                log.error("failed to decode %s: %s", event.key, error)
            self._notifier.notify()

    def _cache_state(self, app_id: str, state: VolumeBackupState | None, revision: int) -> None:
        """Update the copy of a record. The watch lags behind this leader's own writes, and must not undo them."""
        if revision >= self._revisions.get(app_id, 0):
            self._revisions[app_id] = revision
            if state is None:
                self._states.pop(app_id, None)
            else:
                self._states[app_id] = state

    def _track_lost_nodes(self) -> None:
        now_s = clock.monotonic_s()
        self._lost_since_s = {id: self._lost_since_s.get(id, now_s) for id in self._hosts.down_nodes()}

    async def _observe(self, app_id: str) -> VolumePlanningInput:
        app = self._desired.apps.get(app_id)
        release = await self._store.release(app_id, app.release_id) if app and app.release_id else None
        if not self._desired.is_current:
            raise Conflict("the desired state is being reloaded", retry=True)
        volumes = {volume.name: volume for volume in self._desired.volumes.values() if volume.app_id == app_id}
        return VolumePlanningInput(
            policies={policy.name: policy for policy in self._policies.values() if app and policy.app_id == app_id},
            volumes=volumes,
            processes=list(release.processes.values()) if release else [],
            node_states={volume.host_id: self._hosts.node_state(volume.host_id) for volume in volumes.values()},
            lost_for_s={id: clock.monotonic_s() - since_s for id, since_s in self._lost_since_s.items()},
            now_s=clock.now_s(),
        )

    async def _reconcile(self, app_id: str) -> None:
        try:
            observed = await self._observe(app_id)
            before = self._states.get(app_id, VolumeBackupState())
            if before.run is not None:
                await self._advance(app_id, observed, before, before.run)
            elif app_id in self._desired.trashed_apps:
                return
            elif (after := await self._clean_up(app_id, observed, before)) != before:
                await self._commit(app_id, before, after)
            else:
                await self._begin(app_id, observed, before)
        except (ServiceError, TimeoutError) as error:
            log.warning("failed to reconcile the volume backups of app %s, will retry: %s", app_id, error)
        except Exception:
            log.exception("unexpected error in the volume backups of app %s", app_id)
        finally:
            self._busy_app_ids.discard(app_id)

    async def _commit(
        self,
        app_id: str,
        before: VolumeBackupState,
        after: VolumeBackupState,
        swaps: Sequence[tuple[VolumeRecord, VolumeRecord]] = (),
    ) -> None:
        """Replace an app's state and volume records atomically. Raises `Conflict` if any of them has changed."""
        key, is_empty = VOLUME_BACKUPS_PREFIX + app_id, after == VolumeBackupState()
        if self._states.get(app_id, VolumeBackupState()) != before:
            raise Conflict("a request arrived in the meantime", retry=True)
        guards = [compare_revision(key, self._revisions[app_id] if app_id in self._states else 0)]
        guards += [compare_exists(keyspace.app(app_id))] if swaps else []
        writes: list[WriteOperation] = [Delete(key) if is_empty else Put(key, encode(after))]
        messages = []
        for old, new in swaps:
            status, volume_key = after.status(new.name), keyspace.volume(app_id, new.name)
            assert status.last_restore is not None
            notes = [f"Volume {reports.describe_restore(new.name, status.last_restore)}"]
            messages.append(" ".join(notes + reports.describe_replaced_copies(status)))
            event_data = {"message": messages[-1], **msgspec.to_builtins(status.last_restore)}
            guards.append(compare_value(volume_key, encode(old)))
            writes += [Put(volume_key, encode(new)), event_put("volume_restored", app_id, new.name, event_data)]
        result = await self._store.raw.txn(guards, writes)
        if not result.succeeded:
            raise Conflict("the records were modified concurrently", retry=True)
        self._cache_state(app_id, None if is_empty else after, result.revision)
        for message in messages:
            log.warning("app %s: %s", app_id, message)

    # Runs

    async def _begin(self, app_id: str, observed: VolumePlanningInput, state: VolumeBackupState) -> None:
        """Record the first due run that can start, or why none can. Only a waiting backup lets later runs pass."""
        after = replace(state, waiting_reason="")
        for due in planning.due_runs(observed, state):
            attempt = planning.with_attempt(state, *due, observed.now_s)
            try:
                after = replace(attempt, run=await self._runs.prepare(observed, state, *due))
            except ResourceNotReady as error:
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
        if app_id not in self._desired.apps:
            if not await self._store.is_purged(app_id):  # the watch may lag
                return state
            kept = {name: host for status in state.volumes.values() for name, host in status.replaced_copies.items()}
            state = VolumeBackupState(garbage=state.garbage | kept)
        state = planning.without_outdated(observed, state)
        if clock.monotonic_s() < self._next_cleanup_s.get(app_id, 0):
            return state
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
        self._next_cleanup_s[app_id] = clock.monotonic_s() + CLEANUP_INTERVAL_S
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

    async def _publish_problems(self) -> None:
        waiting_ids = [app_id for app_id, state in self._states.items() if state.waiting_reason]
        stuck_ids = self._waiting_ages.older_than(WAITING_GRACE_S, waiting_ids)
        problems = [
            problem
            for app_id, state in sorted(self._states.items())
            if (app := self._desired.apps.get(app_id))
            for problem in reports.find_conditions(app.name, state, is_stuck=app_id in stuck_ids)
        ]
        if problems == self._published:
            return
        try:
            if problems:
                await self._store.raw.put(VOLUME_BACKUP_PROBLEMS_KEY, encode(problems))
            elif await self._store.raw.get(VOLUME_BACKUP_PROBLEMS_KEY):
                await self._store.raw.delete(VOLUME_BACKUP_PROBLEMS_KEY)
            self._published = problems
        except ServiceError as error:
            log.warning("failed to publish the problems of volume backups: %s", error.message)
            self._published = None
