"""`hostd restore --app`: restore one app from a cluster backup while the other apps keep running.

1. Check that no other app has the app's name, ID, routes or fixed ports, and that its databases fit.
2. Stage: upload the volumes under new IDs, then the blobs, artifacts and releases. Nothing refers to these yet.
3. Commit: one transaction switches the app, its volume records and its repository, and removes its formations and
   schedules. Only from then on does the controller delete the replaced volumes.
4. Finish: stop the old jobs, load the dumps into new databases, set the policy, routes and certificates,
   attach the databases, and write the formation and the schedules.

A journal in the store makes a restore safe to retry. Before the commit it lists the staged volumes, which the next run
deletes. A run first rewrites the journal by compare-and-swap, and the commit requires the revision that the run wrote.
A staged volume is therefore either deleted or committed, never both, even if two runs overlap. After the commit, the
next run repeats only step 4.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

from msgspec.structs import replace

from controller import tables
from controller.admin import rootcommand
from controller.admin.backup import archive
from controller.admin.backup.records import (
    ArchiveEntries,
    as_missing_volume,
    as_request_body,
    mark_platform_image,
    platform_image_keys,
    read_backup,
    saved_settings,
    with_local_image,
    without_blocking,
)
from controller.admin.backup.restore_resources import AppResourceRestore, saved_inventory
from controller.admin.backup.selection import BackupRecord, volumes_by_entry
from controller.admin.domain import current_settings
from controller.admin.rootcommand import BLOB_UPLOAD_TIMEOUT_S, RootClients, print_line
from controller.blobstore.client import BlobClient
from controller.client.lock_wait import LOCK_TIMEOUT_S
from controller.model.apps import RestoreJournal
from controller.model.changes import AppHold
from controller.model.formations import Formation
from controller.model.history import DRY_RUN_NOTICE, EntryKind
from controller.state import history_records, ownership
from controller.state.admission.usage import mount_sizes
from controller.state.app_lock import AppWork, hold_app_lock
from controller.state.cron_times import next_due_at
from controller.state.drill import refuse_in_drill
from controller.state.fleet.volumes import new_volume_id
from controller.state.grants import held_grants
from controller.state.missing_blobs import find_missing, needed_blobs
from controller.state.shared_names import restoring_rule
from controller.state.store import ControllerStore, event_put
from discovery import clock
from discovery.client import compare_exists, compare_missing, compare_revision
from discovery.errors import TransactionFailed
from discovery.kit.table import INCLUDE, Owner, Table, Transaction, transact
from discovery.types import Compare, Delete, Put, WriteOperation
from discovery.wire.errors import Conflict, Invalid, NotFound, ServiceError, Unavailable
from hostd.client import NodeRecords
from hostd.silences import planned_work
from hostd.tables import SUSPENSIONS, VOLUMES
from hostd.types.conditions import serious_conditions
from hostd.types.platform import HOST_SERVICE
from hostd.types.volumes import VolumeRecord
from router.certificates import Certificates
from router.names import canonical_name, covering_names, host_names
from router.routes import Routes, decode_route, find_conflict, route_key, route_name
from router.tables import CERTIFICATES, POLICIES, ROUTES, SLEEP_STATES
from router.types import CertificateRecord, EdgeSettings, Route
from router.validation import validate_route

T = TypeVar("T")
DELETION_TIMEOUT_S = 120.0
POLL_INTERVAL_S = 0.5
_RETRY_HINT = "run the same command again"
_HISTORY = (tables.RELEASES, tables.RELEASE_OUTCOMES, tables.REHEARSALS)
_RESTORED_BY_OWN_STEP = (
    *(tables.APPS, *_HISTORY, tables.RELEASE_NUMBERS, tables.REPOSITORIES),
    *(tables.FORMATIONS, tables.SCHEDULES, tables.AUTOSCALE_RULES, POLICIES, VOLUMES),
)
_WORK_IN_PROGRESS = (tables.DEPLOYMENT_LOCKS, tables.ROUTE_MOVES, tables.PARKED, tables.WEBHOOK_QUEUES, SLEEP_STATES)


class SavedApp:
    """One app's data in a backup.

    Raises `NotFound` if the backup has no app with that name, or `Invalid` if one of the app's records is unreadable.
    """

    def __init__(self, name: str, records: Sequence[BackupRecord], index: archive.BackupIndex) -> None:
        self.values = {record.key: record.value for record in records}
        self._records = records
        apps = {app.name: app for app in self._readable(tables.APPS)}
        if name not in apps:
            raise NotFound(
                f"the backup has no app {name[:60]!r}", hint=f"it contains: {', '.join(sorted(apps)) or 'none'}"
            )
        self.app = app = apps[name]
        self._owned_records = [record for record in records if self._is_owned(record.key)]
        self.backup_id = index.id
        self.entries = index.entry_names
        self.inventory = saved_inventory(records)
        self.releases = self._owned(tables.RELEASES)
        self.release = next((release for release in self.releases if release.id == app.release_id), None)
        self.processes = list(self.release.processes.values()) if self.release else []
        self.schedules = self._owned(tables.SCHEDULES)
        self.autoscale_rules = self._owned(tables.AUTOSCALE_RULES)
        self.volumes = {entry: volume for entry, volume in volumes_by_entry(records).items() if volume.app_id == app.id}
        self.artifact_keys = sorted(
            {tables.ARTIFACTS.key(id) for release in self.releases for id in release.all_artifact_ids}
        )
        self.domain = saved_settings(records, EdgeSettings()).domain
        self.image_keys = platform_image_keys(records)
        artifacts = [record for record in records if record.key in self.artifact_keys]
        for error in filter(None, map(tables.CATALOG.error_of, [*self._owned_records, *artifacts])):
            raise Invalid(f"in this backup, {error.message}", hint="use another backup")

    def _is_owned(self, key: str) -> bool:
        table = tables.CATALOG.table_of(key)
        if table is None or table.owner is not Owner.APP:
            return False
        return table.owner_id(key.removeprefix(table.prefix)) == self.app.id

    def _readable(self, table: Table[T]) -> list[T]:
        return list(table.decode_all(self._records).readable.values())

    def _owned(self, table: Table[T]) -> list[T]:
        return list(table.decode_all(self._owned_records).readable.values())

    def put(self, table: Table[T], name: str, record: T) -> Put:
        """Build the write of a record, with the unknown fields that it has in the backup."""
        return Put(table.key(name), table.encode(record, replacing=self.values.get(table.key(name))))

    def other_settings(self) -> list[BackupRecord]:
        """Return the app's records that need no step of their own, such as its webhook and its log drains."""
        plain_tables = {table for table in tables.CATALOG if table.backup is INCLUDE and not table.is_derived}
        plain_tables -= {*_RESTORED_BY_OWN_STEP, *_WORK_IN_PROGRESS}
        return [record for record in self._owned_records if tables.CATALOG.table_of(record.key) in plain_tables]

    def unreadable_route_keys(self) -> list[str]:
        """Return the keys of the backup's unreadable routes. Any of them may belong to this app."""
        return [ROUTES.key(name) for name in ROUTES.decode_all(self._records).unreadable]

    def history(self) -> dict[str, bytes]:
        """Return the keys and values of the releases, their outcomes and their rehearsals."""
        prefixes = tuple(table.key(f"{self.app.id}/") for table in _HISTORY)
        return {key: value for key, value in self.values.items() if key.startswith(prefixes)}

    def digests(self) -> set[str]:
        """Return the digests of the repository's blobs and of the layers of all releases."""
        artifacts = (
            item for item in self._readable(tables.ARTIFACTS) if tables.ARTIFACTS.key(item.id) in self.artifact_keys
        )
        layers = {layer.digest for artifact in artifacts for layer in artifact.layers}
        return layers.union(*needed_blobs(self.app, self.values).values())

    def formation(self) -> Formation:
        """Return the current release's formation, as it was before any deployment that was in progress."""
        app = self.app
        formations = self._owned(tables.FORMATIONS)
        counts = next((formation.processes for formation in formations if formation.release_id == app.release_id), {})
        for deployment in self._readable(tables.DEPLOYMENTS):
            if deployment.app_id == app.id and not deployment.finished_at:
                counts = deployment.old_processes
        return Formation(app_id=app.id, release_id=app.release_id, processes=counts, updated_at=clock.now_s())

    def routes(self, domain: str) -> list[Route]:
        """Return the routes, with the default domain moved under `domain`, the domain of the target cluster."""
        old_domain, new_domain = (f"{self.app.name}.{suffix}" for suffix in (self.domain, domain))
        routes = [route for route in self._readable(ROUTES) if route.owner == self.app.id]
        moved_routes = (
            replace(route, domain=new_domain, certificate="", private_key="")
            if route.domain == old_domain != new_domain
            else route
            for route in routes
        )
        return list({route_key(route): route for route in moved_routes}.values())

    def certificates(self, names: Collection[str]) -> list[CertificateRecord]:
        """Return the certificates that the app added for these host names, and those that ACME issued for them."""
        certified_names = {covering_name for name in names for covering_name in covering_names(name)}
        return [
            record
            for record in self._readable(CERTIFICATES)
            if (record.owner == self.app.id and record.name in certified_names)
            or (record.source == "acme" and record.name in names)
        ]


class AppRestore:
    """One restore of one app."""

    def __init__(self, clients: RootClients, saved_app: SavedApp, edge: EdgeSettings, *, may_overwrite: bool) -> None:
        self._clients = clients
        self._store = clients.store
        self._records = ControllerStore(clients.store)
        self._router = Routes(clients.store)
        self._saved_app = saved_app
        self._app = saved_app.app
        self._edge = edge
        self._routes = saved_app.routes(edge.domain)
        self._may_overwrite = may_overwrite
        self._journal_key = tables.RESTORE_JOURNALS.key(saved_app.app.id)
        self._journal = RestoreJournal(backup_id=saved_app.backup_id)
        self._resources = AppResourceRestore(
            clients, saved_app.app, saved_app.inventory, saved_app.backup_id, saved_app.entries
        )
        self._revision = 0
        """The revision at which this run last wrote or adopted the journal."""

    async def run(
        self,
        entries: ArchiveEntries,
        blobs: BlobClient,
        reopen_archive: Callable[[], AbstractContextManager[ArchiveEntries]] = lambda: nullcontext(iter(())),
    ) -> list[str]:
        """Restore the app from the archive's remaining entries. Return a message for each item that the backup lacked.

        `reopen_archive` opens the archive again for the dumps, which can be loaded only once the app exists.

        Raises:
            Conflict: the app exists or is busy, or another app has its name, a route or a port. Nothing has changed.
            Unavailable: a node, the store or the blob store failed. The call is safe to retry.
        """
        hold = AppHold(app_ids=(self._app.id,), description="`hostd restore`")
        # A restore finishes an interrupted one, and is the last resort for a volume whose own restore cannot start.
        repaired = (AppWork.APP_RESTORE, AppWork.VOLUME)
        async with hold_app_lock(self._store, hold, timeout_s=LOCK_TIMEOUT_S, despite=repaired, report=print_line):
            return await self._restore(entries, blobs, reopen_archive)

    async def _restore(
        self,
        entries: ArchiveEntries,
        blobs: BlobClient,
        reopen_archive: Callable[[], AbstractContextManager[ArchiveEntries]],
    ) -> list[str]:
        available_digests = {f"sha256:{entry[6:]}" for entry in self._saved_app.entries if entry.startswith("blobs/")}
        available_digests |= (await blobs.locate_all()).keys()
        if await self._adopt_journal():
            print_line(f"Resuming the interrupted restore of {self._app.name}; its data is already in place")
        else:
            await self._check_restorable(available_digests)
            if self._resources.has_dumps:
                await self._resources.check_fit(await self._added_volume_bytes())
            volumes = await self._place_volumes()
            await self._wait_for_deletion()
            await self._discard_staged()
            try:
                await self._stage(entries, volumes, blobs)
                await self._commit(volumes.values(), available_digests)
            except Exception:
                with suppress(ServiceError):  # if this fails, the next run discards them
                    await self._discard_staged()
                raise
        async with planned_work(self._store, "restore", app=self._app.name):
            await self._stop_jobs()
            variables: dict[str, str] = {}
            if self._resources.has_dumps:
                with reopen_archive() as dump_entries:
                    variables = await self._resources.load(dump_entries)
            await self._finish(variables)
        return await self._describe_missing(available_digests)

    # Journal

    async def _adopt_journal(self) -> bool:
        """Read an earlier run's journal. Return whether it committed this backup and the app is unchanged since."""
        stored = await self._store.get(self._journal_key)
        if stored is None:
            return False
        journal, self._revision = tables.RESTORE_JOURNALS.decode(self._app.id, stored.value), stored.mod_revision
        self._journal = replace(self._journal, staged_volumes=journal.staged_volumes)
        app = await self._store.get(tables.APPS.key(self._app.id))
        is_unchanged = app is not None and app.mod_revision == self._revision
        return journal.is_committed and journal.backup_id == self._saved_app.backup_id and is_unchanged

    async def _write_journal(self, staged_volumes: dict[str, str]) -> None:
        journal = replace(self._journal, staged_volumes=staged_volumes)
        guard = compare_revision(self._journal_key, self._revision)
        result = await self._store.txn([guard], [Put(self._journal_key, tables.RESTORE_JOURNALS.encode(journal))])
        if not result.succeeded:
            raise Conflict(f"another restore of {self._app.name} interfered", hint=f"if none is running, {_RETRY_HINT}")
        self._journal, self._revision = journal, result.revision

    async def _discard_staged(self) -> None:
        """Delete volumes that were staged but not committed. Those on unreachable nodes stay in the journal."""
        await self._write_journal(self._journal.staged_volumes)  # from here on, no earlier commit can succeed
        remaining_volumes = {}
        for name, host_id in self._journal.staged_volumes.items():
            try:
                async with self._clients.node(host_id) as host:
                    with suppress(NotFound):
                        await host.remove_volume(name)
            except ServiceError:
                remaining_volumes[name] = host_id
        await self._write_journal(remaining_volumes)

    # Checks

    async def _check_restorable(self, available_digests: Collection[str]) -> list[Compare]:
        """Raise `Conflict` if the app cannot be restored now, or return the guards for the commit transaction."""
        app = self._app
        stored = await self._store.get(tables.APPS.key(app.id))
        current_app, revision = (tables.APPS.decode(app.id, stored.value), stored.mod_revision) if stored else (None, 0)
        # An app whose record is unreadable still has its name.
        names = {id: name for name, id in (await tables.APP_NAMES.list(self._store)).readable.items()}
        names |= {other.id: other.name for other in await self._records.apps()}
        if await self._store.get(tables.TRASH.key(app.id)):
            raise Conflict(
                f"app {app.name} was deleted, but still has its data",
                hint=f"run `flynn trash restore {app.id[:8]}`, or `flynn trash purge {app.id[:8]}` to use the backup",
            )
        if current_app and current_app.name != app.name:
            hint = f"run `flynn -a {current_app.name} rename {app.name}` first, or restore on another cluster"
            raise Conflict(f"app {app.name} was renamed to {current_app.name} after this backup", hint=hint)
        for id, name in names.items():
            if name == app.name and id != app.id:
                raise Conflict(
                    f"the name of app {app.name} now belongs to another app "
                    f"({name}, ID {id}; the backup has ID {app.id})",
                    hint=f"free the name with `flynn -a {name} rename NAME`, or restore on another cluster",
                )
        await self._check_routes(names)
        await self._check_fixed_ports(names)
        if current_app is None:
            keys = tables.APPS.key, tables.APP_NAMES.key, tables.TRASH.key
            return [compare_missing(key(text)) for key in keys for text in (app.id, app.name)]
        if not self._may_overwrite:
            raise Conflict(
                f"app {app.name} exists",
                hint="--overwrite replaces its releases, settings, routes, repository and volumes with the backup's",
            )
        if self._resources.has_dumps and await self._store.get(SUSPENSIONS.key(app.id)):
            hint = f"run `hostd resume {app.name}` first; to keep it stopped, scale it to 0 before that"
            raise Conflict(f"app {app.name} is suspended, so it cannot get new databases", hint=hint)
        locks = {"deployment": tables.DEPLOYMENT_LOCKS.key(app.id), "push": tables.PUSH_LOCKS.key(app.id)}
        for activity, key in locks.items():
            if await self._store.get(key):
                raise Conflict(f"a {activity} to {app.name} is in progress", hint="try again when it has finished")
        if any(volume.move for volume in (await self._records.volumes(app.id)).values()):
            raise Conflict(f"a volume of {app.name} is being moved", hint="try again when the move has finished")
        if self._lacks_blobs("slug", available_digests) and current_app.release_id != app.release_id:
            raise Conflict(f"the backup lacks the slug of {app.name}, so it could not start", hint="use another backup")
        return [compare_revision(tables.APPS.key(app.id), revision), *map(compare_missing, locks.values())]

    async def _added_volume_bytes(self) -> int:
        """Estimate the size of the saved volumes that the app does not have now, from their mounts."""
        sizes = mount_sizes(self._app, (mount for process in self._saved_app.processes for mount in process.volumes))
        names = {volume.name for volume in self._saved_app.volumes.values()}
        names -= {volume.name for volume in (await self._records.volumes(self._app.id)).values()}
        return sum(sizes[name] or self._records.volume_bytes for name in names)

    async def _check_routes(self, names: dict[str, str]) -> None:
        existing_routes = await self._router.claims()
        own_keys = {route_key(route) for route in existing_routes if route.owner == self._app.id}
        other_routes = [route for route in existing_routes if route.owner != self._app.id]
        may_share = restoring_rule(Transaction(self._store), self._app)
        for route in (route for route in self._routes if route_key(route) not in own_keys):
            is_default = self._is_default_route(route)
            if other := await find_conflict(
                validate_route(route), other_routes, self._edge, is_default=is_default, may_share=may_share
            ):
                await ROUTES.get(self._store, route_key(other).removeprefix(ROUTES.prefix))  # may be unreadable
                owner_name = names.get(other.owner, "")
                raise Conflict(
                    f"{self._app.name} needs {route_name(route)}, "
                    f"but {route_name(other)} is now routed to "
                    + (f"app {owner_name}" if owner_name else "an app that is being deleted"),
                    hint=f"flynn -a {owner_name} route remove {other.id}" if owner_name else "try again in two minutes",
                )
            for name in set(names.values()) - {self._app.name}:
                if f".{canonical_name(route.domain, self._edge)}".endswith(f".{name}.{self._edge.domain}"):
                    message = f"{self._app.name} needs {route.domain}, which is in the default domain of app {name}"
                    raise Conflict(message, hint="delete that app first, or restore on another cluster")

    async def _check_fixed_ports(self, names: dict[str, str]) -> None:
        for port in (port for process in self._saved_app.processes for port in process.ports):
            reservation = await tables.PORT_RESERVATIONS.get(self._store, str(port.number))
            if reservation and reservation.app_id != self._app.id:
                owner_name = names.get(reservation.app_id)
                raise Conflict(
                    f"{self._app.name} needs port {port.number}, which is now reserved for "
                    + (f"app {owner_name}" if owner_name else "a deleted app"),
                    hint="a port is released about two minutes after its app is deleted",
                )

    def _is_default_route(self, route: Route) -> bool:
        return route.domain == f"{self._app.name}.{self._edge.domain}"

    def _lacks_blobs(self, kind: str, available_digests: Collection[str]) -> bool:
        return any(
            digest not in available_digests for digest in needed_blobs(self._app, self._saved_app.values).get(kind, ())
        )

    async def _wait_for_deletion(self) -> None:
        """Wait until the controller has cleaned up the deleted app. Otherwise it would also remove the restored one."""
        key, deadline_s = tables.TOMBSTONES.key(self._app.id), clock.monotonic_s() + DELETION_TIMEOUT_S
        if await self._store.get(key):
            print_line(f"Waiting until the deletion of {self._app.name} has finished")
        while await self._store.get(key):
            if clock.monotonic_s() > deadline_s:
                raise Unavailable(
                    f"the deletion of {self._app.name} has not finished: a node with its jobs or volumes may be down",
                    hint="start or `hostd remove --force` the node that `hostd nodes` shows as down, then "
                    + _RETRY_HINT,
                )
            await asyncio.sleep(POLL_INTERVAL_S)

    # Staging

    async def _place_volumes(self) -> dict[str, VolumeRecord]:
        """Return new records for the volumes in the archive, by entry name. Volumes from one node stay together."""
        registered_hosts = {instance.id: instance for instance in await self._clients.services.instances(HOST_SERVICE)}
        nodes = [
            node
            for node in await NodeRecords(self._store).list_complete()
            if node.id in registered_hosts and not node.is_superseded
        ]
        current_volumes = [volume for volume in (await self._records.volumes(self._app.id)).values() if volume.has_data]
        saved_volumes = {
            entry: volume for entry, volume in self._saved_app.volumes.items() if entry in self._saved_app.entries
        }
        new_records = {}
        for origin_host_id in {volume.host_id for volume in saved_volumes.values()}:
            names = {volume.name for volume in self._saved_app.volumes.values() if volume.host_id == origin_host_id}
            mounts = {f"{self._app.id}.{name}" for name in names}
            processes = [
                process for process in self._saved_app.processes if mounts & {mount.name for mount in process.volumes}
            ]
            tags = {tag for process in processes for tag in process.tags.items()}
            current_hosts = {volume.host_id for volume in current_volumes if volume.name in names}
            candidates = sorted(
                (
                    any(condition.blocks_placement for condition in serious_conditions(registered_hosts[node.id].meta)),
                    node.id not in current_hosts,
                    node.id != origin_host_id,
                    node.id,
                )
                for node in nodes
                if not node.is_draining and tags <= node.tags.items()
            )
            if not candidates:
                tag_text = "".join(f", with the tag {name}={value}" for name, value in sorted(tags))
                raise Conflict(
                    f"volume {min(names)} of {self._app.name} needs a node that is up and not drained{tag_text}",
                    hint="see `hostd nodes`, `hostd undrain` and `hostd tag`",
                )
            host_id = candidates[0][-1]
            for entry, volume in saved_volumes.items():
                if volume.host_id == origin_host_id:
                    new_records[entry] = replace(
                        as_missing_volume(volume), id=new_volume_id(), host_id=host_id, state="ready"
                    )
        return new_records

    async def _stage(self, entries: ArchiveEntries, volumes: dict[str, VolumeRecord], blobs: BlobClient) -> None:
        staged_volumes = {volume.name_on_host: volume.host_id for volume in volumes.values()}
        await self._write_journal(self._journal.staged_volumes | staged_volumes)
        saved_app = self._saved_app
        pending_entries = {
            *volumes,
            *(f"blobs/{digest.removeprefix('sha256:')}" for digest in saved_app.digests()),
        } & saved_app.entries
        async for entry, chunks in without_blocking(entries):
            if volume := volumes.get(entry):
                print_line(f"Copying volume {volume.name} to node {volume.host_id}")
                async with self._clients.node(volume.host_id) as host:
                    await host.import_volume(volume.name_on_host, as_request_body(chunks))  # returns when it is on disk
            elif entry in pending_entries:
                digest = "sha256:" + entry.removeprefix("blobs/")
                await blobs.store(digest, as_request_body(chunks), timeout_s=BLOB_UPLOAD_TIMEOUT_S)
            pending_entries.discard(entry)
        if pending_entries:
            raise Invalid("the backup file changed while it was being read", hint=_RETRY_HINT)
        for key in saved_app.artifact_keys:  # other apps may use an existing artifact, so it is not overwritten
            value = saved_app.values[key]
            if key in saved_app.image_keys:
                await mark_platform_image(self._store, key)
                value = await with_local_image(self._clients.host, value)
            await self._store.txn([compare_missing(key)], [Put(key, value)])
        for key, value in saved_app.history().items():
            await self._store.txn([compare_missing(key)], [Put(key, value)])

    # Commit

    async def _commit(self, volumes: Collection[VolumeRecord], available_digests: Collection[str]) -> None:
        try:
            transaction = await transact(self._store, partial(self._replace_records, volumes, available_digests))
        except TransactionFailed:
            message = f"{self._app.name} kept changing during the restore, and was not replaced"
            raise Conflict(message, hint=_RETRY_HINT) from None
        self._revision = transaction.revision
        print_line(f"The data of {self._app.name} is in place")

    async def _replace_records(
        self, volumes: Collection[VolumeRecord], available_digests: Collection[str], transaction: Transaction
    ) -> Transaction:
        app, saved_app = self._app, self._saved_app
        transaction.require(*await self._check_restorable(available_digests))  # again, because staging can take hours
        await self._write_journal(self._journal.staged_volumes)
        transaction.require(
            compare_revision(self._journal_key, self._revision), compare_missing(tables.TOMBSTONES.key(app.id))
        )
        if saved_app.release:
            artifact_keys = map(tables.ARTIFACTS.key, saved_app.release.all_artifact_ids)
            transaction.require(
                *map(compare_exists, [tables.RELEASES.key(f"{app.id}/{app.release_id}"), *artifact_keys])
            )
        last_number = await transaction.get(tables.RELEASE_NUMBERS, app.id) or 0
        number = max([last_number, *(release.number for release in saved_app.releases)])
        if current := await transaction.get(tables.APPS, app.id):  # A restore does not undo a revocation.
            app = replace(
                app, team_id=current.team_id, allowed_clients=current.allowed_clients, networks=current.networks
            )
            app = replace(app, grants=tuple(sorted(await held_grants(self._records, current))))
        journal = RestoreJournal(backup_id=saved_app.backup_id, is_committed=True)
        if current:
            entries = history_records.app_entries(current, app)
            await history_records.record(transaction, app.id, history_records.entry(EntryKind.RESTORE), *entries)
        transaction.add(
            saved_app.put(tables.APPS, app.id, replace(app, updated_at=clock.now_s())),
            saved_app.put(tables.APP_NAMES, app.name, app.id),
            saved_app.put(tables.RELEASE_NUMBERS, app.id, number),
            saved_app.put(tables.RESTORE_JOURNALS, app.id, journal),
            event_put("app", app.id, app.id, app),
        )
        for table in (tables.FORMATIONS, tables.SCHEDULES, tables.AUTOSCALE_RULES):
            transaction.add(Delete(table.key(f"{app.id}/"), is_prefix=True))
        repository = tables.REPOSITORIES.key(app.id)
        is_complete = not self._lacks_blobs("git repository", available_digests)
        if repository in saved_app.values and (is_complete or not await self._store.get(repository)):
            transaction.add(Put(repository, saved_app.values[repository]))
        for volume in await self._new_volumes(transaction, volumes):
            transaction.add(saved_app.put(VOLUMES, f"{app.id}.{volume.name}", volume))
        return transaction

    async def _new_volumes(
        self, transaction: Transaction, staged_volumes: Iterable[VolumeRecord]
    ) -> list[VolumeRecord]:
        """Return the volume records to write. A volume of which the backup has no copy is left unchanged."""
        current_volumes = {}
        for volume in self._saved_app.volumes.values():
            if current := await transaction.get(VOLUMES, f"{self._app.id}.{volume.name}"):
                current_volumes[volume.name] = current
        registered_host_ids = {instance.id for instance in await self._clients.services.instances(HOST_SERVICE)}
        new_volumes = {
            volume.name: as_missing_volume(volume)
            for volume in self._saved_app.volumes.values()
            if volume.name not in current_volumes
        }
        uploaded_volumes = {volume.name_on_host: volume for volume in staged_volumes}
        leftover_copies = {
            name: host_id for name, host_id in self._journal.staged_volumes.items() if name not in uploaded_volumes
        }
        for volume in uploaded_volumes.values():
            obsolete_copies = dict(leftover_copies)
            old_volume = current_volumes.get(volume.name)
            # Delete the old copy only if it is reachable. Any other copy may be newer than the backup.
            if old_volume and old_volume.host_id in registered_host_ids and old_volume.state != "missing":
                obsolete_copies |= old_volume.obsolete_copies | {old_volume.name_on_host: old_volume.host_id}
            new_volumes[volume.name] = replace(volume, obsolete_copies=obsolete_copies)
        return list(new_volumes.values())

    # Finish

    async def _finish(self, variables: dict[str, str]) -> None:
        app, saved_app, now_s = self._app, self._saved_app, clock.now_s()
        guards = [compare_revision(key, self._revision) for key in (self._journal_key, tables.APPS.key(app.id))]
        guards.append(compare_missing(tables.DEPLOYMENT_LOCKS.key(app.id)))
        policy_key = POLICIES.key(app.id)
        policy = saved_app.values.get(policy_key)
        await self._store.txn(guards, [Put(policy_key, policy) if policy else Delete(policy_key)])
        await self._set_certificates()  # ACME orders a certificate for a route that has none.
        await self._set_routes()
        history = saved_app.history()
        for prefix in (table.key(f"{app.id}/") for table in _HISTORY):
            for item in (await self._store.range(prefix)).items:
                if item.key not in history:
                    await self._store.txn(guards, [Delete(item.key)])
        await self._resources.attach(variables)
        may_start = all((await self._resources.resources_without_dumps()).values()) and not self._outdated_variables()
        writes: list[WriteOperation] = [Delete(self._journal_key), Delete(SLEEP_STATES.key(app.id))]
        if app.release_id and may_start:
            writes.append(saved_app.put(tables.FORMATIONS, f"{app.id}/{app.release_id}", saved_app.formation()))
        writes += [
            saved_app.put(tables.AUTOSCALE_RULES, f"{app.id}/{rule.type}", rule) for rule in saved_app.autoscale_rules
        ]
        for record in saved_app.other_settings():
            if not await self._store.get(record.key):  # Keep a newer secret.
                writes.append(Put(record.key, record.value))
        for schedule in saved_app.schedules if may_start else ():
            restored_schedule = replace(schedule, due_at=next_due_at(schedule, now_s), wait_reason="", runs=())
            writes.append(saved_app.put(tables.SCHEDULES, f"{app.id}/{schedule.name}", restored_schedule))
        if not (await self._store.txn(guards, writes)).succeeded:
            raise Conflict(
                f"{app.name} was modified before its restore finished", hint=f"{_RETRY_HINT} with --overwrite"
            )

    def _outdated_variables(self) -> list[str]:
        """Return the release's variables that would make the app write to an original database, which may be live."""
        release = self._saved_app.release
        return self._resources.outdated_variables(release.env if release else {})

    async def _stop_jobs(self) -> None:
        """Stop the old jobs first, so that a singleton of the old release never runs alongside the restored one."""
        for instance in await self._clients.services.instances(HOST_SERVICE):
            async with self._clients.node(instance.id) as host:
                with suppress(Unavailable):  # the scheduler handles the jobs of a node that is failing
                    jobs = await host.jobs({"app": self._app.id}, active_only=True)
                    for job in jobs:
                        await host.stop(job.spec.id)
                    for job in jobs:
                        with suppress(NotFound):
                            await host.wait(job.spec.id)

    async def _set_routes(self) -> None:
        desired_routes = {route_key(route): route for route in self._routes}
        for route in await self._router.list(self._app.id):
            if restored_route := desired_routes.pop(key := route_key(route), None):
                item = await self._store.get(key)
                if item and decode_route(item.value).owner == self._app.id:
                    value = ROUTES.encode(restored_route, replacing=item.value)
                    await self._store.replace(key, value, mod_revision=item.mod_revision)
            else:
                await self._router.remove(route.id)
        for route in desired_routes.values():
            await transact(self._store, partial(self._add_route, route))

    async def _add_route(self, route: Route, transaction: Transaction) -> None:
        may_share = restoring_rule(transaction, self._app)
        await self._router.add_in(transaction, route, is_default=self._is_default_route(route), may_share=may_share)

    async def _set_certificates(self) -> None:
        """Store the saved certificates, unless they have expired or the cluster has a more recent one."""
        certificates = Certificates(self._store)
        names = {name for route in self._routes for name in host_names(route, self._edge)}
        for record in self._saved_app.certificates(names):
            current = await certificates.get(record.name)
            is_replaceable = (
                not current
                or not current.is_public
                or (current.owner in ("", self._app.id) and current.expires_at < record.expires_at)
            )
            if is_replaceable and record.expires_at > clock.now_s():
                await certificates.put(record)

    async def _describe_missing(self, available_digests: Collection[str]) -> list[str]:
        app, saved_app = self._app, self._saved_app
        conditions = find_missing(saved_app.values, available_digests)
        messages = [f"{condition.message}. {condition.hint}" for condition in conditions if condition.app == app.name]
        for key in saved_app.unreadable_route_keys():
            messages.append(f"the backup's record {key} is unreadable. If it was a route of this app, add it again")
        current_volumes = await self._records.volumes(app.id)
        for volume in (volume for entry, volume in saved_app.volumes.items() if entry not in saved_app.entries):
            record = current_volumes.get(f"{app.id}.{volume.name}")
            outcome = (
                f"its processes wait. Use another backup, or run `flynn -a {app.name} volume reset {volume.name}`"
                if record and record.state == "missing"
                else "it was left as it is"
            )
            messages.append(f"the backup has no copy of volume {volume.name}, so {outcome}")
        consequence = "the app was not started and has no schedules"
        for name, has_replacement in (await self._resources.resources_without_dumps()).items():
            outcome = f"{consequence}. Use another backup, or run `flynn resource add` and `flynn scale`"
            messages.append(
                f"the backup has no complete dump of database {name}, so "
                + ("the app keeps its current one" if has_replacement else outcome)
            )
        if names := self._outdated_variables():
            messages.append(
                f"{', '.join(names)} still refers to an original database instead of the restored one, "
                f"so {consequence}. Correct it with `flynn env set`, then run `flynn scale`"
            )
        return messages


async def restore_app(
    run_dir: Path,
    path: Path,
    name: str,
    *,
    may_overwrite: bool = False,
    identity: Path | None = None,
    is_dry_run: bool = False,
) -> None:
    """Restore the app `name` from the backup at `path`.

    Raises `Invalid` (a corrupt file), `NotFound` or `Conflict` before it changes anything. Raises `Unavailable` if a
    step failed, or after the restore if the backup lacked a volume or a blob of the app.
    """
    index, saved_records = await asyncio.to_thread(read_backup, path, identity)
    async with rootcommand.connect(run_dir) as clients, clients.cluster_lock("restore"):
        await refuse_in_drill(clients.store, "restore an app with its workers and schedules")
        edge = await current_settings(clients.store)
        with archive.read_entries(path, identity, index.partial_names) as entries:
            saved_app = SavedApp(name, saved_records, index)
            print_line("\n  ".join([f"Plan for {name}:", *index.plan_lines()]))
            if is_dry_run:
                print_line(DRY_RUN_NOTICE)
                return
            app_restore = AppRestore(clients, saved_app, edge, may_overwrite=may_overwrite)
            try:
                missing_data = await app_restore.run(
                    entries,
                    await clients.blobstore(),
                    lambda: archive.read_entries(path, identity, index.partial_names),
                )
            except Unavailable as error:
                raise Unavailable(
                    f"{name} is not restored yet: {error.message}", hint=error.hint or _RETRY_HINT
                ) from error
        is_suspended = await clients.store.get(SUSPENSIONS.key(saved_app.app.id)) is not None
    for volume in sorted(ownership.per_node_volumes(saved_app.release)):
        print_line(f"Volume {volume.partition('.')[2]} is separate on each node, and is not part of backups")
    if missing_data:
        raise Unavailable(f"{name} was only partly restored: " + "; ".join(missing_data))
    if is_suspended:
        print_line(f"Restored {name}. It is suspended, and starts after `hostd resume {name}`.")
    else:
        print_line(f"Restored {name}. It is starting; check with `flynn -a {name} ps`.")
