"""Read and write the controller's records in the store, with typed reads and compare-and-swap writes.

A change and its `Event` are written in one transaction. Constraints that span records, such as unique names, are
enforced here. Individual records are checked beforehand by `validation`.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Sequence
from typing import Any, TypeVar

import msgspec

from controller.errors import (
    AppExists,
    AppNotFound,
    ArtifactNotFound,
    DeploymentInProgress,
    ReleaseNotFound,
    SshKeyExists,
    SshKeyNotFound,
)
from controller.state import keyspace, ownership
from controller.types import (
    PUSH_KEY_PREFIX,
    REPOSITORY_KEY_PREFIX,
    App,
    Artifact,
    DeletedApp,
    Deployment,
    Event,
    Formation,
    Release,
    SshKey,
)
from discovery.client import Store, compare_exists, compare_missing, compare_revision, compare_value
from discovery.types import Delete, Put, WriteOperation
from discovery.wire import clock
from discovery.wire.errors import Conflict
from hostd.types import MIB, VolumeMount, VolumeRecord
from router.client import POLICIES_PREFIX

T = TypeVar("T")
EVENTS_MAX = 1000
CACHE_ENTRIES_MAX = 512
DEFAULT_VOLUME_BYTES = 10240 * MIB
"""The size of an app's volume if its release does not specify one."""
CAS_ATTEMPTS_MAX = 20


encode = msgspec.json.encode


def new_id() -> str:
    """Return a new ID of 128 random bits in hex."""
    return secrets.token_hex(16)


def event_put(kind: str, app_id: str = "", object_id: str = "", data: Any = None) -> Put:
    """Build the write that records an event. The event's ID is the store revision, which is filled in on read."""
    now_s = clock.now_s()
    event = Event(
        id=0,
        timestamp=now_s,
        kind=kind,
        app_id=app_id,
        object_id=object_id,
        data=msgspec.to_builtins(data) if data else {},
    )
    return Put(f"{keyspace.EVENTS_PREFIX}{int(now_s * 1e6):017d}-{secrets.token_hex(4)}", encode(event))


def outcome_put(app_id: str, release_id: str, error: str = "") -> Put:
    """Build the write that records a release's outcome: failed if `error` is set, otherwise served."""
    key = keyspace.outcomes(app_id, release_id) + ("failed" if error else "served")
    return Put(key, encode(error.partition("\n")[0].removesuffix("; its last lines:")[:300]))


def event_from(value: bytes, revision: int) -> Event:
    """Decode a stored event, using its store revision as its ID."""
    return msgspec.structs.replace(msgspec.json.decode(value, type=Event), id=revision)


def deployment_deletes(deployments: Iterable[Deployment]) -> list[WriteOperation]:
    """Build the writes that delete deployments and their events."""
    return [
        operation
        for deployment in deployments
        for operation in (
            Delete(keyspace.deployment(deployment.id)),
            Delete(keyspace.deployment_events(deployment.id), is_prefix=True),
        )
    ]


def reserved_names(deployment: Deployment) -> set[str]:
    """Return the two names that an app holds while this deployment renames it, or else none."""
    rename = deployment.rename
    return {rename.old_name, rename.new_name} if rename and not deployment.finished_at else set()


def app_not_found(app: str) -> AppNotFound:
    label = app if len(app) <= 60 else app[:57] + "..."
    hint = "run `flynn apps` to list apps, or `flynn create NAME` to create one"
    return AppNotFound(f"app {label!r} not found", hint=hint)


def ssh_key_not_found(fingerprint: str) -> SshKeyNotFound:
    hint = "run `flynn key list` to list the registered keys"
    return SshKeyNotFound(f"SSH key {fingerprint[:80]} not found", hint=hint)


class ControllerStore:
    """Typed access to the controller's records of one cluster."""

    def __init__(self, store: Store, *, volume_bytes: int = DEFAULT_VOLUME_BYTES) -> None:
        self.raw = store
        self._volume_bytes = volume_bytes
        self._cache: dict[str, Any] = {}

    # Generic access

    async def get(self, key: str, into: type[T]) -> tuple[T, int] | None:
        """Return a record and the revision at which it was last written."""
        stored = await self.raw.get(key)
        return None if stored is None else (msgspec.json.decode(stored.value, type=into), stored.mod_revision)

    async def list_of(self, prefix: str, into: type[T]) -> list[T]:
        stored = await self.raw.range(prefix)
        return [msgspec.json.decode(item.value, type=into) for item in stored.items]

    async def _get_immutable(self, key: str, into: type[T]) -> T | None:
        if key not in self._cache:
            stored = await self.get(key, into)
            if stored is None:
                return None
            if len(self._cache) >= CACHE_ENTRIES_MAX:
                self._cache.pop(next(iter(self._cache)))
            self._cache[key] = stored[0]
        cached: T = self._cache[key]
        return cached

    async def _add(self, key: str, record: Any, event: Put) -> bool:
        """Write a new record and its event. Return `False` if the key already exists."""
        return (await self.raw.txn([compare_missing(key)], [Put(key, encode(record)), event])).succeeded

    # Apps

    async def apps(self) -> list[App]:
        return sorted(await self.list_of(keyspace.APPS_PREFIX, App), key=lambda app: app.name)

    async def app(self, app: str) -> App:
        """Return an app by name or ID. Raises `AppNotFound`."""
        name_entry = await self.raw.get(keyspace.app_name(app))
        stored = await self.get(keyspace.app(name_entry.value.decode() if name_entry else app), App)
        if stored is None:
            if name_entry is None and not await self.is_purged(app):
                # git-receive keeps the repository if it sees this detail.
                raise AppNotFound("the app has been deleted", hint="run `flynn trash` to list it", is_restorable=True)
            raise app_not_found(app)
        return stored[0]

    async def app_with_revision(self, app_id: str) -> tuple[App, int]:
        """Return an app by ID, with the revision of its record. Raises `AppNotFound` if it has been deleted."""
        stored = await self.get(keyspace.app(app_id), App)
        if stored is None:
            raise AppNotFound("the app has been deleted")
        return stored

    async def trashed_apps(self) -> list[DeletedApp]:
        """List the deleted apps that can be restored, newest first."""
        return sorted(await self.list_of(keyspace.TRASH_PREFIX, DeletedApp), key=lambda deleted: -deleted.deleted_at)

    async def is_purged(self, app_id: str) -> bool:
        """Return whether an app neither exists nor can be restored, so that its data may be removed."""
        # A concurrent deletion or restore moves the record from one key to the other, so one key is read twice.
        for key in (keyspace.trashed_app, keyspace.app, keyspace.trashed_app):
            if await self.raw.get(key(app_id)):
                return False
        return True

    async def create_app(self, app: App) -> App:
        """Create an app. Repeating the call with the same ID and name returns the existing app.

        Raises `AppExists` if another app uses the name or the ID, as either its name or its ID.
        """
        keys = keyspace.app, keyspace.app_name, keyspace.trashed_app
        result = await self.raw.txn(
            [compare_missing(key(text)) for key in keys for text in (app.id, app.name)],
            [
                Put(keyspace.app(app.id), encode(app)),
                Put(keyspace.app_name(app.name), app.id.encode()),
                event_put("app", app.id, app.id, app),
            ],
        )
        if result.succeeded:
            return app
        existing = await self.get(keyspace.app(app.id), App)
        if existing is not None and existing[0].name == app.name:
            return existing[0]
        raise AppExists(f"an app named {app.name} already exists", hint="choose another name, or use that app with -a")

    async def change_app(
        self, app_id: str, change: Callable[[App], App], *, is_between_deployments: bool = False
    ) -> App:
        """Update an app by compare-and-swap.

        With `is_between_deployments`, raises `DeploymentInProgress` if the app is being deployed.
        """
        key = keyspace.app(app_id)
        guards = [compare_missing(keyspace.deployment_lock(app_id))] if is_between_deployments else []
        for _ in range(CAS_ATTEMPTS_MAX):
            before, revision = await self.app_with_revision(app_id)
            after = msgspec.structs.replace(change(before), updated_at=clock.now_s())
            writes = [Put(key, encode(after)), event_put("app", app_id, app_id, after)]
            if (await self.raw.txn([compare_revision(key, revision), *guards], writes)).succeeded:
                return after
            if guards:
                await self.raise_guard_failure(app_id, "")
        raise Conflict(f"app {app_id} is being modified concurrently", retry=True)

    async def delete_app(self, app: App, *, is_trashed: bool = False) -> None:
        """Permanently delete an app's records, except its routes. Its jobs stop later. Raises `AppNotFound`."""
        key = (keyspace.trashed_app if is_trashed else keyspace.app)(app.id)
        if (record := await self.raw.get(key)) is None:
            raise AppNotFound(f"{app.name} has just been {'restored or purged' if is_trashed else 'deleted'}")
        names = set() if is_trashed else {msgspec.json.decode(record.value, type=App).name}
        lock = await self.raw.get(keyspace.deployment_lock(app.id))
        deployments = [
            deployment
            for deployment in await self.list_of(keyspace.DEPLOYMENTS_PREFIX, Deployment)
            if deployment.app_id == app.id
        ]
        result = await self.raw.txn(
            [
                compare_revision(key, record.mod_revision),
                compare_revision(keyspace.deployment_lock(app.id), lock.mod_revision if lock else 0),
            ],
            [
                Delete(key),
                Delete(keyspace.route_move(app.id)),
                Delete(keyspace.parked(app.id, "/"), is_prefix=True),
                *(Delete(keyspace.app_name(name)) for name in names.union(*map(reserved_names, deployments))),
                Delete(keyspace.releases(app.id), is_prefix=True),
                Delete(keyspace.outcomes(app.id), is_prefix=True),
                Delete(keyspace.release_number(app.id)),
                Delete(keyspace.formations(app.id), is_prefix=True),
                Delete(keyspace.schedules(app.id), is_prefix=True),
                Delete(keyspace.autoscale_rules(app.id), is_prefix=True),
                Delete(keyspace.deployment_lock(app.id)),
                Delete(POLICIES_PREFIX + app.id),
                Delete(keyspace.log_drains(app.id)),
                Delete(keyspace.webhook(app.id)),
                Delete(keyspace.webhook_queue(app.id)),
                Delete(keyspace.webhook_outputs(app.id), is_prefix=True),
                Delete(keyspace.sleep_state(app.id)),
                Put(keyspace.tombstone(app.id), encode(clock.now_s())),
                event_put("app_deleted", app.id, app.id, {"name": app.name}),
                *deployment_deletes(deployments),
            ],
        )
        if not result.succeeded:  # A concurrent rename may have changed the names to delete.
            await self.delete_app(app, is_trashed=is_trashed)

    async def reset_repository(self, app: App) -> None:
        """Record the app's git repository as empty. Raises `Conflict` during a push."""
        # Write an empty record. If it were deleted, git-receive would record a node's remaining copy again.
        empty_record = Put(REPOSITORY_KEY_PREFIX + app.id, encode({"bundles": [], "head": "refs/heads/main"}))
        writes = [empty_record, event_put("repository_deleted", app.id, app.id)]
        if not (await self.raw.txn([compare_missing(PUSH_KEY_PREFIX + app.id)], writes)).succeeded:
            raise Conflict(f"a push to {app.name} is in progress", hint="try again when it has finished")

    async def purge_deleted_app(self, app_id: str) -> None:
        """Remove a deleted app's tombstone and volume records, after its jobs and volumes have been removed."""
        late_policy = Delete(POLICIES_PREFIX + app_id)  # A request that raced with the deletion may have written it.
        volumes = Delete(keyspace.volumes(app_id), is_prefix=True)
        await self.raw.txn([], [Delete(keyspace.tombstone(app_id)), volumes, late_policy])

    # Artifacts and releases

    async def create_artifact(self, artifact: Artifact) -> Artifact:
        event = event_put("artifact", "", artifact.id, {"kind": artifact.kind})
        is_new = await self._add(keyspace.artifact(artifact.id), artifact, event)
        return artifact if is_new else await self.artifact(artifact.id)

    async def artifact(self, artifact_id: str) -> Artifact:
        """Return an artifact. Raises `ArtifactNotFound`."""
        stored = await self._get_immutable(keyspace.artifact(artifact_id), Artifact)
        if stored is None:
            raise ArtifactNotFound(f"artifact {artifact_id[:64]!r} not found")
        return stored

    async def all_artifacts(self) -> list[Artifact]:
        return await self.list_of(keyspace.ARTIFACTS_PREFIX, Artifact)

    async def delete_unused_slugs(self, candidates: Collection[str]) -> int:
        """Delete the `candidates` that are slugs and that no release uses. Return their number."""
        used = await self._used_artifacts()
        artifacts = await self.all_artifacts()
        unused = [
            artifact
            for artifact in artifacts
            if artifact.kind == "slug" and artifact.id not in used and artifact.id in candidates
        ]
        for artifact in unused:
            await self.raw.delete(keyspace.artifact(artifact.id))
            self._cache.pop(keyspace.artifact(artifact.id), None)
        used = await self._used_artifacts() if unused else used
        for artifact in unused:
            # A release was created concurrently. Any later one is rejected by `create_release`.
            if artifact.id in used:
                await self.raw.put(keyspace.artifact(artifact.id), encode(artifact))
        return len(unused)

    async def _used_artifacts(self) -> set[str]:
        return {id for release in await self.list_of(keyspace.RELEASES_PREFIX, Release) for id in release.artifact_ids}

    async def artifacts(self, ids: Sequence[str]) -> list[Artifact]:
        return [await self.artifact(id) for id in ids]

    async def releases(self, app_id: str) -> list[Release]:
        """List an app's releases, newest first."""
        return sorted(await self.list_of(keyspace.releases(app_id), Release), key=lambda release: -release.number)

    async def history(self, app_id: str) -> list[Release]:
        """List an app's releases with their outcomes, newest first. One that has ever served counts as served."""
        outcomes = {item.key: item.value for item in (await self.raw.range(keyspace.outcomes(app_id))).items}

        def with_outcome(release: Release) -> Release:
            prefix = keyspace.outcomes(app_id, release.id)
            if prefix + "served" in outcomes:
                return msgspec.structs.replace(release, outcome="served")
            if error := outcomes.get(prefix + "failed"):
                return msgspec.structs.replace(release, outcome="failed", error=msgspec.json.decode(error, type=str))
            return release

        return [with_outcome(release) for release in await self.releases(app_id)]

    async def is_deployed(self, app: App) -> bool:
        """Return whether the app's current release has code."""
        return bool(app.release_id and (await self.release(app.id, app.release_id)).artifact_ids)

    async def resource_env(self, app_id: str) -> dict[str, str]:
        """Return the variables that an app's resources set."""
        stored = await self.get(keyspace.resource_env(app_id), dict[str, str])
        return stored[0] if stored else {}

    def qualify_volumes(self, app_id: str, mounts: Sequence[VolumeMount]) -> tuple[VolumeMount, ...]:
        """Return the mounts with app-qualified volume names and default sizes. Raises `Invalid`."""
        return ownership.qualify_volumes(app_id, mounts, size_bytes=self._volume_bytes)

    async def check_services(self, app: App, names: Collection[str]) -> None:
        """Raise `Invalid` for another app's service name, because registering a service diverts its traffic."""
        has_unqualified_name = not all(ownership.is_own_service(app, name) for name in names)
        ownership.check_services(
            names, app, ownership.services_of(await self.releases(app.id)) if has_unqualified_name else ()
        )

    async def release(self, app_id: str, release: str) -> Release:
        """Return a release by ID or by version (`vN`). Raises `ReleaseNotFound`."""
        if release.startswith("v") and release[1:].isdecimal():
            number = int(release[1:])
            for candidate in await self.releases(app_id):
                if candidate.number == number:
                    return candidate
        else:
            stored = await self._get_immutable(keyspace.release(app_id, release), Release)
            if stored is not None:
                return stored
        raise ReleaseNotFound(f"release {release[:64]!r} not found", hint="run `flynn release list` to list releases")

    async def create_release(self, release: Release) -> Release:
        """Create a release with the app's next number. Repeating the call with the same ID returns the same release."""
        key = keyspace.release(release.app_id, release.id)
        counter = keyspace.release_number(release.app_id)
        for _ in range(CAS_ATTEMPTS_MAX):
            last = await self.raw.get(counter)
            number = int(last.value) + 1 if last else 1
            numbered = msgspec.structs.replace(release, number=number)
            result = await self.raw.txn(
                [
                    compare_missing(key),
                    compare_exists(keyspace.app(release.app_id)),
                    *(compare_exists(keyspace.artifact(id)) for id in set(release.artifact_ids)),
                    compare_revision(counter, last.mod_revision if last else 0),
                ],
                [
                    Put(key, encode(numbered)),
                    Put(counter, str(number).encode()),
                    event_put("release", release.app_id, release.id, {"number": number}),
                ],
            )
            if result.succeeded:
                return numbered
            if (existing := await self.get(key, Release)) is not None:
                return existing[0]
            await self.app_with_revision(release.app_id)
            for id in release.artifact_ids:
                if await self.raw.get(keyspace.artifact(id)) is None:
                    raise ArtifactNotFound(
                        f"artifact {id[:64]} was removed because no release used it", hint="push again"
                    )
        raise Conflict("too many releases of this app are being created concurrently", retry=True)

    async def remove_release(self, app: App, release_id: str) -> bool:
        """Delete a release and return whether it was deleted.

        The release is kept if it is scaled up, if a deployment is in progress, or if `app` is out of date.
        """
        current = await self.get(keyspace.app(app.id), App)
        formation, revision = await self.formation_with_revision(app.id, release_id)
        if current is None or current[0] != app or formation.processes:
            return False
        result = await self.raw.txn(
            [
                compare_revision(keyspace.app(app.id), current[1]),
                compare_revision(keyspace.formation(app.id, release_id), revision),
                compare_missing(keyspace.deployment_lock(app.id)),
            ],
            [
                Delete(keyspace.release(app.id, release_id)),
                Delete(keyspace.outcomes(app.id, release_id), is_prefix=True),
                Delete(keyspace.formation(app.id, release_id)),
                event_put("release_deleted", app.id, release_id),
            ],
        )
        self._cache.pop(keyspace.release(app.id, release_id), None)
        return result.succeeded

    # Formations

    async def formations(self, app_id: str) -> list[Formation]:
        return await self.list_of(keyspace.formations(app_id), Formation)

    async def formation(self, app_id: str, release_id: str) -> Formation:
        """Return the formation of a release. It is empty if the release was never scaled."""
        return (await self.formation_with_revision(app_id, release_id))[0]

    async def formation_with_revision(self, app_id: str, release_id: str) -> tuple[Formation, int]:
        """Return a formation and the revision of its record, which is 0 if there is no record."""
        stored = await self.get(keyspace.formation(app_id, release_id), Formation)
        return stored or (Formation(app_id=app_id, release_id=release_id), 0)

    async def set_formation(
        self,
        app_id: str,
        release_id: str,
        change: Callable[[dict[str, int]], dict[str, int]],
        *,
        deployment_id: str = "",
    ) -> Formation:
        """Update process counts by compare-and-swap.

        Raises `DeploymentInProgress` unless `deployment_id` holds the app's lock, or is empty and the app is unlocked.
        """
        key, lock = keyspace.formation(app_id, release_id), keyspace.deployment_lock(app_id)
        guard = compare_value(lock, deployment_id.encode()) if deployment_id else compare_missing(lock)
        for _ in range(CAS_ATTEMPTS_MAX):
            before, revision = await self.formation_with_revision(app_id, release_id)
            after = {name: count for name, count in change(dict(before.processes)).items() if count > 0}
            if revision and before.processes == after:
                return before
            formation = msgspec.structs.replace(before, processes=after, updated_at=clock.now_s())
            result = await self.raw.txn(
                [guard, compare_revision(key, revision), compare_exists(keyspace.app(app_id))],
                [Put(key, encode(formation)), event_put("scale", app_id, release_id, {"processes": after})],
            )
            if result.succeeded:
                return formation
            await self.raise_guard_failure(app_id, deployment_id)
        raise Conflict("the formation is being modified concurrently", retry=True)

    async def wake(self, app_id: str) -> None:
        """Start an app's web processes again if it is asleep."""
        await self.raw.delete(keyspace.sleep_state(app_id))

    async def set_waiting_reasons(self, waiting: dict[str, dict[str, str]]) -> None:
        """Publish the reasons why jobs are waiting, by app ID and process type."""
        await self.raw.put(keyspace.WAITING_REASONS_KEY, encode(waiting))

    async def waiting_reasons(self, app_id: str) -> dict[str, str]:
        """Return why an app's jobs are waiting, by process type."""
        stored = await self.get(keyspace.WAITING_REASONS_KEY, dict[str, dict[str, str]])
        return stored[0].get(app_id, {}) if stored else {}

    async def raise_guard_failure(self, app_id: str, deployment_id: str) -> None:
        """Raise the error that explains a failed guarded write. Return if the write only lost a race."""
        lock = await self.raw.get(keyspace.deployment_lock(app_id))
        holder = lock.value.decode() if lock else ""
        if holder != deployment_id:
            raise DeploymentInProgress(
                "a deployment of this app is in progress" if holder else "this deployment has already finished",
                hint="check it with `flynn deployment`, and try again when it has finished",
                deployment_id=holder,
            )
        await self.app_with_revision(app_id)

    # SSH keys

    async def ssh_keys(self) -> list[SshKey]:
        return sorted(await self.list_of(keyspace.SSH_KEYS_PREFIX, SshKey), key=lambda key: key.created_at)

    async def ssh_key(self, fingerprint: str) -> SshKey:
        """Return a key by MD5 or `SHA256:` fingerprint. Raises `SshKeyNotFound`."""
        if fingerprint.upper().startswith("SHA256:"):
            for key in await self.ssh_keys():
                if key.sha256.removeprefix("SHA256:") == fingerprint[7:].rstrip("="):
                    return key
        else:
            stored = await self.get(keyspace.ssh_key(fingerprint.lower().removeprefix("md5:")), SshKey)
            if stored is not None:
                return stored[0]
        raise ssh_key_not_found(fingerprint)

    async def add_ssh_key(self, key: SshKey) -> SshKey:
        """Register a key. Raises `SshKeyExists`."""
        event = event_put("key", "", key.fingerprint, {"comment": key.comment})
        if not await self._add(keyspace.ssh_key(key.fingerprint), key, event):
            raise SshKeyExists(
                f"key {key.sha256} is already registered",
                hint="to change its apps, remove it with `flynn key remove` and add it again",
            )
        return key

    async def remove_ssh_key(self, fingerprint: str) -> None:
        """Remove a key by fingerprint. Raises `SshKeyNotFound`."""
        key = await self.ssh_key(fingerprint)
        await self.raw.txn(
            [compare_exists(keyspace.ssh_key(key.fingerprint))],
            [Delete(keyspace.ssh_key(key.fingerprint)), event_put("key_deleted", "", key.fingerprint)],
        )

    async def remove_app_from_ssh_keys(self, app_id: str) -> None:
        """Remove a deleted app from the SSH keys that are restricted to it.

        A key with no other app is deleted, because an empty list would grant access to all apps.
        """
        for key in await self.ssh_keys():
            if app_id in key.apps:
                remaining = tuple(id for id in key.apps if id != app_id)
                name = keyspace.ssh_key(key.fingerprint)
                operation = (
                    Put(name, encode(msgspec.structs.replace(key, apps=remaining))) if remaining else Delete(name)
                )
                await self.raw.txn([compare_exists(name)], [operation])

    # Volumes and events

    async def volumes(self, app_id: str) -> dict[str, VolumeRecord]:
        """Return an app's volumes by the names that its releases use, `APPID.NAME`."""
        return {
            f"{app_id}.{record.name}": record for record in await self.list_of(keyspace.volumes(app_id), VolumeRecord)
        }

    async def swap_volumes(self, *changes: tuple[VolumeRecord | None, VolumeRecord]) -> bool:
        """Replace volume records atomically. Each change is a pair of the expected record (or `None`) and the new one.

        Returns `False` and changes nothing if a record is not as expected, or if its app was deleted.
        """
        guards, writes = [], []
        for before, after in changes:
            key = keyspace.volume(after.app_id, after.name)
            guards += [compare_value(key, encode(before)) if before else compare_missing(key)]
            guards += [compare_exists(keyspace.app(after.app_id))]
            writes += [Put(key, encode(after)), event_put("volume", after.app_id, after.name, after)]
        return (await self.raw.txn(guards, writes)).succeeded

    async def add_events(self, events: Sequence[Put]) -> None:
        await self.raw.txn([], list(events))

    async def prune_events(self) -> None:
        """Drop the oldest events beyond `EVENTS_MAX`."""
        stored = await self.raw.range(keyspace.EVENTS_PREFIX)
        oldest_first = sorted(stored.items, key=lambda item: item.mod_revision)
        surplus = [Delete(item.key) for item in oldest_first[: max(0, len(stored.items) - EVENTS_MAX)]]
        for start in range(0, len(surplus), 100):
            await self.raw.txn([], surplus[start : start + 100])

    async def events(self, *, app_id: str = "", since: int | None = None) -> AsyncIterator[Event]:
        """Yield the retained events after `since` (none if `None`), a `current` marker, and then every new event."""

        stored = await self.raw.range(keyspace.EVENTS_PREFIX)
        if since is not None:
            for item in sorted(stored.items, key=lambda item: item.mod_revision):
                event = event_from(item.value, item.mod_revision)
                if event.id > since and app_id in ("", event.app_id):
                    yield event
        async for change in self.raw.watch(keyspace.EVENTS_PREFIX, from_revision=stored.revision + 1):
            if change.is_current:
                yield Event(id=stored.revision, timestamp=clock.now_s(), kind="current")
            elif change.value is not None:
                event = event_from(change.value, change.revision)
                if app_id in ("", event.app_id):
                    yield event
