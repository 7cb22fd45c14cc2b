"""Read and write the controller's records in the store, through tables and transactions.

A change and its `Event` are written in one transaction. Constraints that span records, such as unique names, are
enforced here. Individual records are checked beforehand by `validation`.

A list that spans apps omits unreadable records, so it cannot prove absence. A read of one app's records raises
`RecordUnreadable`.
"""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Sequence
from typing import Any, TypeVar

import msgspec

from controller import tables
from controller.model.apps import App, BundleChain, DeletedApp
from controller.model.deployments import Deployment
from controller.model.errors import (
    AppExists,
    AppNotFound,
    ArtifactNotFound,
    DeploymentInProgress,
    ReleaseNotFound,
    ReleaseOutdated,
    SshKeyExists,
    SshKeyNotFound,
)
from controller.model.events import Event
from controller.model.formations import Formation
from controller.model.names import service_name
from controller.model.releases import Artifact, Release
from controller.model.ssh_keys import SshKey
from controller.state import history_records, ownership
from controller.state.owned_records import owned_deletes
from discovery import clock
from discovery.client import Store, compare_exists, compare_missing
from discovery.errors import Compacted, RecordUnreadable
from discovery.kit.table import Owner, Table, Transaction, transact
from discovery.tables import SERVICES
from discovery.types import Delete, Put, WriteOperation
from discovery.wire.errors import Conflict, Invalid
from hostd.tables import VOLUMES
from hostd.types.limits import MIB
from hostd.types.volumes import VolumeMount, VolumeRecord
from router.tables import SLEEP_STATES

STARTABLE_LAYERS_MAX = 500
"""The limit of overlayfs (OVL_MAX_STACK). Version 0.3.0 stored releases of any size, which can never start."""

T = TypeVar("T")
CountsChange = Callable[[dict[str, int]], dict[str, int]]
EVENTS_MAX = 1000
EVENT_FIELD_MAX_BYTES = 2048
CACHE_ENTRIES_MAX = 512
CACHE_MAX_BYTES = 8 * MIB
"""The stored size of the cached releases and artifacts. Decoded, they can be ten times as large."""
DEFAULT_VOLUME_BYTES = 10240 * MIB
"""The size of an app's volume if its release does not specify one."""
_DEPLOYMENT_DELETES_MAX = 22
"""How many deployments the transaction that deletes an app may include. It is limited to 128 operations."""
_OUTLIVE_THE_APP = (
    tables.TOMBSTONES,
    VOLUMES,
    tables.VOLUME_POLICIES,
    tables.VOLUME_BACKUPS,
    tables.RESOURCE_ENV,
    tables.RESTORE_JOURNALS,
    tables.REPOSITORIES,
    tables.PUSH_LOCKS,
    tables.LFS_UPLOADS,
)
"""These records describe data outside the store. The component that removes the data also deletes them."""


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
        data=_event_data(data) if data else {},
    )
    return Put(tables.EVENTS.key(f"{int(now_s * 1e6):017d}-{secrets.token_hex(4)}"), tables.EVENTS.encode(event))


def _event_data(data: Any) -> dict[str, Any]:
    """Omit the large fields of an event's data, because all apps share the retained events."""
    fields = msgspec.to_builtins(data)
    return {name: value for name, value in fields.items() if len(msgspec.json.encode(value)) <= EVENT_FIELD_MAX_BYTES}


def outcome_put(app_id: str, release_id: str, reason: str = "") -> Put:
    """Build the write that records a release's outcome: failed for the one-line `reason`, or served without one."""
    name = f"{app_id}/{release_id}/{'failed' if reason else 'served'}"
    return Put(tables.RELEASE_OUTCOMES.key(name), tables.RELEASE_OUTCOMES.encode(reason[:300]))


def _readable_event(key: str, value: bytes, revision: int) -> Event | None:
    with contextlib.suppress(RecordUnreadable):
        return msgspec.structs.replace(tables.EVENTS.decode(key.removeprefix(tables.EVENTS.prefix), value), id=revision)
    return None


def deployment_deletes(deployments: Iterable[Deployment]) -> list[WriteOperation]:
    """Build the writes that delete deployments and their events."""
    return [
        operation
        for deployment in deployments
        for operation in (
            Delete(tables.DEPLOYMENTS.key(deployment.id)),
            Delete(tables.DEPLOYMENT_EVENTS.key(f"{deployment.id}/"), is_prefix=True),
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


def _ssh_key_name(fingerprint: str) -> str:
    return fingerprint.replace(":", "")


async def require_app(transaction: Transaction, app_id: str) -> App:
    """Return an app, and commit only if it is unchanged. Raises `AppNotFound` if it has been deleted."""
    app = await transaction.get(tables.APPS, app_id)
    if app is None:
        raise AppNotFound("the app has been deleted")
    return app


async def require_lock(transaction: Transaction, app_id: str, deployment_id: str) -> None:
    """Raise `DeploymentInProgress` unless `deployment_id` holds the app's lock, or is empty and the app is unlocked."""
    holder = await transaction.get(tables.DEPLOYMENT_LOCKS, app_id) or ""
    if holder and holder != deployment_id:
        raise DeploymentInProgress.running(holder)
    if holder != deployment_id:
        raise DeploymentInProgress(
            "this deployment has already finished", hint="see `flynn deployment`", deployment_id=""
        )


async def add_app(transaction: Transaction, app: App) -> App:
    """Create an app and return it. If one with the same ID and name exists, return that one instead.

    Raises `AppExists` if another app uses the name or the ID, as either its name or its ID.
    """
    namespaces = tables.APP_NAMES, tables.APPS, tables.TRASH
    if any([await transaction.exists(table, text) for text in (app.name, app.id) for table in namespaces]):
        existing = await transaction.get(tables.APPS, app.id)
        if existing is not None and existing.name == app.name:
            return existing
        raise AppExists(f"an app named {app.name} already exists", hint="choose another name, or use that app with -a")
    await transaction.put(tables.APPS, app.id, app)
    await transaction.put(tables.APP_NAMES, app.name, app.id)
    transaction.add(event_put("app", app.id, app.id, app))
    return app


async def _scale(
    transaction: Transaction, app_id: str, release_id: str, change: CountsChange, deployment_id: str
) -> Formation:
    name = f"{app_id}/{release_id}"
    stored = await transaction.get(tables.FORMATIONS, name)
    before = stored or Formation(app_id=app_id, release_id=release_id)
    counts = {type: count for type, count in change(dict(before.processes)).items() if count > 0}
    if stored and stored.processes == counts:
        return stored
    await require_lock(transaction, app_id, deployment_id)
    await require_app(transaction, app_id)
    formation = msgspec.structs.replace(before, processes=counts, updated_at=clock.now_s())
    await transaction.put(tables.FORMATIONS, name, formation)
    transaction.add(event_put("scale", app_id, release_id, {"processes": counts}))
    return formation


class ControllerStore:
    """Typed access to the controller's records of one cluster."""

    def __init__(self, store: Store, *, volume_bytes: int = DEFAULT_VOLUME_BYTES) -> None:
        self.raw = store
        self.volume_bytes = volume_bytes
        self._cache: dict[str, tuple[Any, int]] = {}
        self._cache_bytes = 0

    # Generic access

    async def _get_immutable(self, table: Table[T], name: str) -> T | None:
        key = table.key(name)
        if key not in self._cache:
            stored = await self.raw.get(key)
            if stored is None:
                return None
            self._evict(key)  # A concurrent call may have added it.
            self._cache[key] = table.decode(name, stored.value), len(stored.value)
            self._cache_bytes += len(stored.value)
            while self._cache_bytes > CACHE_MAX_BYTES or len(self._cache) > CACHE_ENTRIES_MAX:
                self._evict(next(iter(self._cache)))
        cached: T
        cached, _ = self._cache[key]
        return cached

    def _evict(self, key: str) -> None:
        _, size_bytes = self._cache.pop(key, (None, 0))
        self._cache_bytes -= size_bytes

    async def _add(self, table: Table[T], name: str, record: T, event: Put) -> bool:
        """Write a new record and its event. Return `False` if the key already exists."""
        key = table.key(name)
        return (await self.raw.txn([compare_missing(key)], [Put(key, table.encode(record)), event])).succeeded

    # Apps

    async def apps(self) -> list[App]:
        return sorted((await tables.APPS.list(self.raw)).readable.values(), key=lambda app: app.name)

    async def forks_of(self, app_id: str) -> list[App]:
        """Return the copies of an app in forks of every kind."""
        return [app for app in await self.apps() if app.parent_id == app_id]

    async def app(self, app: str) -> App:
        """Return an app by name or ID. Raises `AppNotFound`."""
        app_id = await tables.APP_NAMES.get(self.raw, app)
        found = await tables.APPS.get(self.raw, app_id or app)
        if found is None:
            if app_id is None and not await self.is_purged(app):
                # git-receive keeps the repository if it sees this detail.
                raise AppNotFound("the app has been deleted", hint="run `flynn trash` to list it", is_restorable=True)
            raise app_not_found(app)
        return found

    async def app_with_revision(self, app_id: str) -> tuple[App, int]:
        """Return an app by ID, with the revision of its record. Raises `AppNotFound` if it has been deleted."""
        stored = await self.raw.get(tables.APPS.key(app_id))
        if stored is None:
            raise AppNotFound("the app has been deleted")
        return tables.APPS.decode(app_id, stored.value), stored.mod_revision

    async def trashed_apps(self) -> list[DeletedApp]:
        """List the deleted apps that can be restored, newest first."""
        return sorted((await tables.TRASH.list(self.raw)).readable.values(), key=lambda deleted: -deleted.deleted_at)

    async def is_purged(self, app_id: str) -> bool:
        """Return whether an app neither exists nor can be restored, so that its data may be removed."""
        # A concurrent deletion or restore moves the record from one key to the other, so one key is read twice.
        for table in (tables.TRASH, tables.APPS, tables.TRASH):
            if await self.raw.get(table.key(app_id)):
                return False
        return True

    async def create_app(self, app: App) -> App:
        """Create an app without a route, or return the existing one. See `add_app`."""
        return await transact(self.raw, lambda transaction: add_app(transaction, app))

    async def change_app(
        self, app_id: str, change: Callable[[App], App], *, is_between_deployments: bool = False
    ) -> App:
        """Update an app by compare-and-swap.

        With `is_between_deployments`, raises `DeploymentInProgress` if the app is being deployed.
        """

        async def update(transaction: Transaction) -> App:
            before = await require_app(transaction, app_id)
            after = msgspec.structs.replace(change(before), updated_at=clock.now_s())
            if is_between_deployments:
                await require_lock(transaction, app_id, "")
            await history_records.put_app(transaction, before, after)
            transaction.add(event_put("app", app_id, app_id, after))
            return after

        return await transact(self.raw, update)

    async def delete_app(self, app: App, *, is_trashed: bool = False) -> None:
        """Permanently delete an app's records, except its routes. Its jobs stop later. Raises `AppNotFound`."""

        async def delete(transaction: Transaction) -> None:
            if not await transaction.exists(tables.TRASH if is_trashed else tables.APPS, app.id):
                raise AppNotFound(f"{app.name} has just been {'restored or purged' if is_trashed else 'deleted'}")
            names = set() if is_trashed else {(await require_app(transaction, app.id)).name}
            await transaction.exists(tables.DEPLOYMENT_LOCKS, app.id)  # A rename that begins now reserves another name.
            deployments = sorted(await self.deployments(app.id), key=lambda item: not item.finished_at)
            while len(deployments) > _DEPLOYMENT_DELETES_MAX:  # The leader has not pruned the finished ones yet.
                await self.raw.txn([], deployment_deletes([deployments.pop(0)]))
            if not is_trashed or not await transaction.exists(tables.APP_NAMES, app.name):  # It may have a new owner.
                transaction.add(*_service_deletes(app.name))
            for name in sorted(names.union(*map(reserved_names, deployments))):
                transaction.delete(tables.APP_NAMES, name)
            await transaction.put(tables.TOMBSTONES, app.id, clock.now_s())
            transaction.add(
                *owned_deletes(Owner.APP, app.id, keep=_OUTLIVE_THE_APP),
                *deployment_deletes(deployments),
                event_put("app_deleted", app.id, app.id, {"name": app.name}),
            )

        await transact(self.raw, delete)

    async def deployments(self, app_id: str) -> list[Deployment]:
        """List an app's readable deployments. An unreadable one cannot be attributed to an app."""
        deployments = (await tables.DEPLOYMENTS.list(self.raw)).readable.values()
        return [deployment for deployment in deployments if deployment.app_id == app_id]

    async def reset_repository(self, app: App) -> None:
        """Record the app's git repository as empty. Raises `Conflict` during a push."""
        # Write an empty record. If it were deleted, git-receive would record a node's remaining copy again.
        empty_chain = tables.REPOSITORIES.encode(BundleChain(bundles=(), head="refs/heads/main"))
        writes = [Put(tables.REPOSITORIES.key(app.id), empty_chain), event_put("repository_deleted", app.id, app.id)]
        if not (await self.raw.txn([compare_missing(tables.PUSH_LOCKS.key(app.id))], writes)).succeeded:
            raise Conflict(f"a push to {app.name} is in progress", hint="try again when it has finished")

    async def purge_deleted_app(self, app_id: str) -> None:
        """Remove a deleted app's tombstone and volume records, after its jobs and volumes have been removed."""
        # A request that raced with the deletion may have written more records. They stay if the ID is in use again.
        is_unused = [
            compare_missing(table.key(app_id)) for table in (tables.APPS, tables.TRASH, tables.RESTORE_JOURNALS)
        ]
        await self.raw.txn(is_unused, owned_deletes(Owner.APP, app_id, keep=_OUTLIVE_THE_APP))
        volumes = Delete(VOLUMES.key(f"{app_id}."), is_prefix=True)
        await self.raw.txn([], [Delete(tables.TOMBSTONES.key(app_id)), volumes])

    # Artifacts and releases

    async def create_artifact(self, artifact: Artifact) -> Artifact:
        event = event_put("artifact", "", artifact.id, {"kind": artifact.kind})
        is_new = await self._add(tables.ARTIFACTS, artifact.id, artifact, event)
        return artifact if is_new else await self.artifact(artifact.id)

    async def artifact(self, artifact_id: str) -> Artifact:
        """Return an artifact. Raises `ArtifactNotFound`."""
        stored = await self._get_immutable(tables.ARTIFACTS, artifact_id)
        if stored is None:
            raise ArtifactNotFound(f"artifact {artifact_id[:64]!r} not found")
        return stored

    async def delete_unused_slugs(self, candidates: Collection[str]) -> int:
        """Delete the `candidates` that are slugs and that no release uses. Return their number.

        Raises `RecordUnreadable` if a release is unreadable, because it may use any slug.
        """
        deleted_values: dict[str, bytes] = {}
        unused_ids: set[str] = set()
        try:
            for id in sorted(await self._unused_artifacts(candidates)):
                stored = await self.raw.get(tables.ARTIFACTS.key(id))
                if stored and tables.ARTIFACTS.decode(id, stored.value).kind == "slug":
                    deleted_values[id] = stored.value
                    await self.raw.delete(stored.key)
                    self._evict(stored.key)
            # A release may have been created concurrently. Any later one is rejected by `create_release`.
            unused_ids = await self._unused_artifacts(deleted_values)
        finally:
            for id in sorted(deleted_values.keys() - unused_ids):
                await self.raw.put(tables.ARTIFACTS.key(id), deleted_values[id])
        return len(unused_ids)

    async def _unused_artifacts(self, ids: Collection[str]) -> set[str]:
        unused_ids = set(ids)
        async for page in self.raw.pages(tables.RELEASES.prefix):
            for release in tables.RELEASES.decode_all(page.items).complete().values():
                unused_ids.difference_update(release.all_artifact_ids)
        return unused_ids

    async def artifacts(self, ids: Sequence[str]) -> list[Artifact]:
        return [await self.artifact(id) for id in ids]

    async def releases(self, app_id: str) -> list[Release]:
        """List an app's releases, newest first."""
        releases = (await tables.RELEASES.list(self.raw, f"{app_id}/")).complete()
        return sorted(releases.values(), key=lambda release: -release.number)

    async def history(self, app_id: str, *, skips_unreadable: bool = False) -> list[Release]:
        """List an app's releases with their outcomes, newest first. One that has ever served counts as served."""
        stored_outcomes = await tables.RELEASE_OUTCOMES.list(self.raw, f"{app_id}/")
        outcomes = stored_outcomes.readable | dict.fromkeys(stored_outcomes.unreadable, "the reason is unreadable")

        def with_outcome(release: Release) -> Release:
            if f"{app_id}/{release.id}/served" in outcomes:
                return msgspec.structs.replace(release, outcome="served")
            error = outcomes.get(f"{app_id}/{release.id}/failed")
            return release if error is None else msgspec.structs.replace(release, outcome="failed", error=error)

        listing = await tables.RELEASES.list(self.raw, f"{app_id}/")
        releases = listing.readable if skips_unreadable else listing.complete()
        return sorted(map(with_outcome, releases.values()), key=lambda release: -release.number)

    async def is_deployed(self, app: App) -> bool:
        """Return whether the app's current release has code."""
        return bool(app.release_id and (await self.release(app.id, app.release_id)).artifact_ids)

    async def resource_env(self, app_id: str) -> dict[str, str]:
        """Return the variables that an app's resources set."""
        return await tables.RESOURCE_ENV.get(self.raw, app_id) or {}

    def qualify_volumes(self, app_id: str, mounts: Sequence[VolumeMount]) -> tuple[VolumeMount, ...]:
        """Return the mounts with app-qualified volume names and default sizes. Raises `Invalid`."""
        return ownership.qualify_volumes(app_id, mounts, size_bytes=self.volume_bytes)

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
            listing = await tables.RELEASES.list(self.raw, f"{app_id}/")
            for candidate in listing.readable.values():
                if candidate.number == number:
                    return candidate
            listing.complete()  # An unreadable release may have this number.
        else:
            stored = await self._get_immutable(tables.RELEASES, f"{app_id}/{release}")
            if stored is not None:
                return stored
        raise ReleaseNotFound(f"release {release[:64]!r} not found", hint="run `flynn release list` to list releases")

    async def confirmed_release(self, app_id: str, release: str) -> Release:
        """Like `release`, for one that is about to be used. The cache may hold one that has been removed."""
        self._evict(tables.RELEASES.key(f"{app_id}/{release}"))
        return await self.release(app_id, release)

    async def create_release(self, release: Release) -> Release:
        """Create a release with the app's next number. Repeating the call with the same ID returns the same release."""
        name = f"{release.app_id}/{release.id}"

        async def create(transaction: Transaction) -> Release:
            if existing := await transaction.get(tables.RELEASES, name):
                return existing
            await require_app(transaction, release.app_id)
            for id in release.all_artifact_ids:
                if not await transaction.exists(tables.ARTIFACTS, id):
                    raise ArtifactNotFound(
                        f"artifact {id[:64]} was removed because no release used it", hint="push again"
                    )
            number = (await transaction.get(tables.RELEASE_NUMBERS, release.app_id) or 0) + 1
            numbered = msgspec.structs.replace(release, number=number)
            await transaction.put(tables.RELEASES, name, numbered)
            await transaction.put(tables.RELEASE_NUMBERS, release.app_id, number)
            transaction.add(event_put("release", release.app_id, release.id, {"number": number}))
            return numbered

        return await transact(self.raw, create)

    async def remove_release(self, app: App, release_id: str) -> bool:
        """Delete a release and return whether it was deleted.

        The release is kept if it is scaled up, if a deployment is in progress, or if `app` is out of date.
        """
        name = f"{app.id}/{release_id}"

        async def remove(transaction: Transaction) -> bool:
            formation = await transaction.get(tables.FORMATIONS, name)
            if (
                (formation and formation.processes)
                or await transaction.get(tables.APPS, app.id) != app
                or await transaction.exists(tables.DEPLOYMENT_LOCKS, app.id)
            ):
                return False
            transaction.delete(tables.RELEASES, name)
            transaction.delete(tables.FORMATIONS, name)
            transaction.delete(tables.REHEARSALS, name)
            transaction.delete(tables.RESTORE_POINTS, name)
            transaction.add(Delete(tables.RESTORE_POINTS.key(f"{name}."), is_prefix=True))
            outcomes = Delete(tables.RELEASE_OUTCOMES.key(f"{name}/"), is_prefix=True)
            transaction.add(outcomes, event_put("release_deleted", app.id, release_id))
            return True

        is_removed = await transact(self.raw, remove)
        self._evict(tables.RELEASES.key(name))
        return is_removed

    # Formations

    async def formations(self, app_id: str) -> list[Formation]:
        return list((await tables.FORMATIONS.list(self.raw, f"{app_id}/")).complete().values())

    async def formation(self, app_id: str, release_id: str) -> Formation:
        """Return the formation of a release. It is empty if the release was never scaled."""
        return (await self.formation_with_revision(app_id, release_id))[0]

    async def formation_with_revision(self, app_id: str, release_id: str) -> tuple[Formation, int]:
        """Return a formation and the revision of its record, which is 0 if there is no record."""
        name = f"{app_id}/{release_id}"
        stored = await self.raw.get(tables.FORMATIONS.key(name))
        if stored is None:
            return Formation(app_id=app_id, release_id=release_id), 0
        return tables.FORMATIONS.decode(name, stored.value), stored.mod_revision

    async def set_formation(
        self,
        app_id: str,
        release_id: str,
        change: CountsChange,
        *,
        deployment_id: str = "",
    ) -> Formation:
        """Update process counts by compare-and-swap.

        Raises `DeploymentInProgress` unless `deployment_id` holds the app's lock, or is empty and the app is unlocked.
        """
        return await transact(
            self.raw, lambda transaction: _scale(transaction, app_id, release_id, change, deployment_id)
        )

    async def scale(self, app: App, change: CountsChange) -> Formation:
        """Update the process counts of an app's current release. Raises `DeploymentInProgress` or `ReleaseOutdated`."""

        async def scale(transaction: Transaction) -> Formation:
            await require_lock(transaction, app.id, "")  # During a rollout, even unchanged counts would not last.
            if (await require_app(transaction, app.id)).release_id != app.release_id:
                raise ReleaseOutdated(f"a new release of {app.name} has just been deployed", hint="try again")
            return await _scale(transaction, app.id, app.release_id, change, "")

        return await transact(self.raw, scale)

    async def wake(self, app_id: str) -> None:
        """Start an app's web processes again if it is asleep."""
        await SLEEP_STATES.delete(self.raw, app_id)

    async def waiting_reasons(self, app_id: str) -> dict[str, str]:
        """Return why an app's jobs are waiting, by process type."""
        return await tables.WAITING_REASONS.get(self.raw, app_id) or {}

    async def raise_guard_failure(self, app_id: str, deployment_id: str) -> None:
        """Raise the error that explains a failed guarded write. Return if the write only lost a race."""
        reads = Transaction(self.raw)
        await require_lock(reads, app_id, deployment_id)
        await require_app(reads, app_id)

    # SSH keys

    async def ssh_keys(self) -> list[SshKey]:
        return sorted((await tables.SSH_KEYS.list(self.raw)).readable.values(), key=lambda key: key.created_at)

    async def ssh_key(self, fingerprint: str) -> SshKey:
        """Return a key by MD5 or `SHA256:` fingerprint. Raises `SshKeyNotFound`."""
        if fingerprint.upper().startswith("SHA256:"):
            for key in await self.ssh_keys():
                if key.sha256.removeprefix("SHA256:") == fingerprint[7:].rstrip("="):
                    return key
        else:
            stored = await tables.SSH_KEYS.get(self.raw, _ssh_key_name(fingerprint.lower().removeprefix("md5:")))
            if stored is not None:
                return stored
        raise ssh_key_not_found(fingerprint)

    async def add_ssh_key(self, key: SshKey) -> SshKey:
        """Register a key. Raises `SshKeyExists`."""
        event = event_put("key", "", key.fingerprint, {"comment": key.comment})
        if not await self._add(tables.SSH_KEYS, _ssh_key_name(key.fingerprint), key, event):
            raise SshKeyExists(
                f"key {key.sha256} is already registered",
                hint="to change its apps, remove it with `flynn key remove` and add it again",
            )
        return key

    async def remove_ssh_key(self, fingerprint: str) -> None:
        """Remove a key by fingerprint. Raises `SshKeyNotFound`."""
        fingerprint = (await self.ssh_key(fingerprint)).fingerprint
        key = tables.SSH_KEYS.key(_ssh_key_name(fingerprint))
        await self.raw.txn([compare_exists(key)], [Delete(key), event_put("key_deleted", "", fingerprint)])

    async def remove_app_from_ssh_keys(self, app_id: str) -> None:
        """Remove a deleted app from the SSH keys that are restricted to it.

        A key with no other app is deleted, because an empty list would grant access to all apps.
        """

        def without_app(key: SshKey | None) -> SshKey | None:
            if key is None or app_id not in key.apps:
                return key
            remaining = tuple(id for id in key.apps if id != app_id)
            return msgspec.structs.replace(key, apps=remaining) if remaining else None

        for name, key in (await tables.SSH_KEYS.list(self.raw)).readable.items():
            if app_id in key.apps:
                await tables.SSH_KEYS.update(self.raw, name, without_app)

    # Volumes and events

    async def volumes(self, app_id: str) -> dict[str, VolumeRecord]:
        """Return an app's volumes by the names that its releases use, `APPID.NAME`."""
        return (await VOLUMES.list(self.raw, f"{app_id}.")).complete()

    async def swap_volumes(self, *changes: tuple[VolumeRecord | None, VolumeRecord]) -> bool:
        """Replace volume records atomically. Each change is a pair of the expected record (or `None`) and the new one.

        Returns `False` and changes nothing if a record is not as expected, or if its app was deleted.
        """

        async def swap(transaction: Transaction) -> bool:
            for before, after in changes:
                stored = await transaction.get(VOLUMES, f"{after.app_id}.{after.name}")
                if stored != before or not await transaction.exists(tables.APPS, after.app_id):
                    return False
            for _, after in changes:
                await transaction.put(VOLUMES, f"{after.app_id}.{after.name}", after)
                transaction.add(event_put("volume", after.app_id, after.name, after))
            return True

        return await transact(self.raw, swap)

    async def delete_volume(self, volume: VolumeRecord) -> bool:
        """Delete a volume's record. Returns `False` and changes nothing if the record is not as expected."""

        async def delete(transaction: Transaction) -> bool:
            name = f"{volume.app_id}.{volume.name}"
            if await transaction.get(VOLUMES, name) != volume:
                return False
            transaction.delete(VOLUMES, name)
            transaction.add(event_put("volume", volume.app_id, volume.name))
            return True

        return await transact(self.raw, delete)

    async def add_events(self, events: Sequence[Put]) -> None:
        await self.raw.txn([], list(events))

    async def prune_events(self) -> None:
        """Drop the oldest events beyond `EVENTS_MAX`."""
        stored = await self.raw.range(tables.EVENTS.prefix)
        oldest_first = sorted(stored.items, key=lambda item: item.mod_revision)
        surplus = [Delete(item.key) for item in oldest_first[: max(0, len(stored.items) - EVENTS_MAX)]]
        for start in range(0, len(surplus), 100):
            await self.raw.txn([], surplus[start : start + 100])

    async def events(self, *, app_id: str = "", since: int | None = None) -> AsyncGenerator[Event, None]:
        """Yield the retained events after `since` (none if `None`), a `current` marker, and then every new event."""
        is_current = False
        while True:
            stored = await self.raw.range(tables.EVENTS.prefix)
            if since is not None:
                for item in sorted(stored.items, key=lambda item: item.mod_revision):
                    event = _readable_event(item.key, item.value, item.mod_revision)
                    if event and event.id > since and app_id in ("", event.app_id):
                        yield event
            since = stored.revision
            del stored  # A stream can stay open for days.
            if not is_current:
                is_current = True
                yield Event(id=since, timestamp=clock.now_s(), kind="current")
            with contextlib.suppress(Compacted):  # A watch that has been quiet for minutes cannot reconnect.
                async for change in self.raw.watch(tables.EVENTS.prefix, from_revision=since + 1):
                    since = change.revision
                    event = _readable_event(change.key, change.value, since) if change.value else None
                    if event and app_id in ("", event.app_id):
                        yield event


async def startable_artifacts(store: ControllerStore, release: Release) -> dict[str, list[Artifact]]:
    """Return the artifacts by process type. Raises `ArtifactNotFound`, or `Invalid` if they have too many layers."""
    shared = await _startable_stack(store, release, release.artifact_ids)
    return {
        type: await _startable_stack(store, release, release.artifact_ids_of(type)) if process.image else shared
        for type, process in release.processes.items()
    }


async def _startable_stack(store: ControllerStore, release: Release, artifact_ids: Sequence[str]) -> list[Artifact]:
    artifacts, layer_count = [], 0
    for artifact_id in artifact_ids:
        artifacts.append(await store.artifact(artifact_id))
        layer_count += len(artifacts[-1].layers)
        if max(layer_count, len(artifact_ids)) > STARTABLE_LAYERS_MAX:
            message = f"release v{release.number} has more than {STARTABLE_LAYERS_MAX} layers; deploy a smaller one"
            raise Invalid(message)
    return artifacts


def _service_deletes(app_name: str) -> list[Delete]:
    """Return the deletions of an app's service records, which the registry creates and never removes by itself."""
    web_key, prefix = (SERVICES.key(service_name(app_name, type)) for type in ("web", ""))
    return [Delete(web_key), Delete(prefix, is_prefix=True)]
