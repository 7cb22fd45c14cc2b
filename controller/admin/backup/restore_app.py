"""`hostd restore --app`: restore one app from a cluster backup while the other apps keep running.

1. Check that no other app has the app's name, ID, routes or fixed ports.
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
from pathlib import Path
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from controller.admin import rootcommand
from controller.admin.backup import archive
from controller.admin.backup.records import (
    ArchiveEntries,
    as_missing_volume,
    as_request_body,
    platform_image_keys,
    read_records,
    saved_settings,
    with_local_image,
)
from controller.admin.backup.restore_resources import AppResourceRestore, saved_inventory
from controller.admin.backup.save import BackupRecord, volumes_by_entry
from controller.admin.domain import current_settings
from controller.admin.rootcommand import BLOB_UPLOAD_TIMEOUT_S, RootClients, print_line
from controller.apps.cron import next_due_at
from controller.blobstore.client import BlobClient
from controller.model.apps import PortReservation, RestoreJournal
from controller.scheduler import ports
from controller.scheduler.volumes import new_volume_id
from controller.state import keyspace, ownership
from controller.state.missing_blobs import find_missing, needed_blobs
from controller.state.store import CAS_ATTEMPTS_MAX, ControllerStore, encode, event_put
from controller.types import (
    PUSH_KEY_PREFIX,
    REPOSITORY_KEY_PREFIX,
    App,
    Artifact,
    AutoscaleRule,
    Deployment,
    Formation,
    Release,
    Schedule,
)
from discovery.client import compare_exists, compare_missing, compare_revision, compare_value
from discovery.types import Compare, Delete, Put, WriteOperation
from discovery.wire import clock
from discovery.wire.errors import Conflict, Invalid, NotFound, ServiceError, Unavailable
from hostd.client import NodeRecords
from hostd.types import HOST_SERVICE, VolumeRecord, serious_conditions
from router import client as router
from router.types import CertificateRecord, EdgeSettings, Route

T = TypeVar("T")
DELETION_TIMEOUT_S = 120.0
POLL_INTERVAL_S = 0.5
_RETRY_HINT = "run the same command again"


class SavedApp:
    """One app's data in a backup. Raises `NotFound` if the backup has no app with that name."""

    def __init__(self, name: str, records: Sequence[BackupRecord], index: archive.BackupIndex) -> None:
        self.values = {record.key: record.value for record in records}
        apps = {app.name: app for app in self._decode_prefix(keyspace.APPS_PREFIX, App)}
        if name not in apps:
            raise NotFound(
                f"the backup has no app {name[:60]!r}", hint=f"it contains: {', '.join(sorted(apps)) or 'none'}"
            )
        self.app = app = apps[name]
        self.backup_id = index.id
        self.entries = index.entry_names
        self.inventory = saved_inventory(records)
        self.releases = self._decode_prefix(keyspace.releases(app.id), Release)
        self.release = next((release for release in self.releases if release.id == app.release_id), None)
        self.processes = list(self.release.processes.values()) if self.release else []
        self.schedules = self._decode_prefix(keyspace.schedules(app.id), Schedule)
        self.autoscale_rules = self._decode_prefix(keyspace.autoscale_rules(app.id), AutoscaleRule)
        self.volumes = {entry: volume for entry, volume in volumes_by_entry(records).items() if volume.app_id == app.id}
        self.artifact_keys = sorted({keyspace.artifact(id) for release in self.releases for id in release.artifact_ids})
        self.domain = saved_settings(records, EdgeSettings()).domain
        self.image_keys = platform_image_keys(records)

    def _decode_prefix(self, prefix: str, into: type[T]) -> list[T]:
        return [msgspec.json.decode(value, type=into) for key, value in self.values.items() if key.startswith(prefix)]

    def history(self) -> dict[str, bytes]:
        """Return the keys and values of the releases and their outcomes."""
        prefixes = (keyspace.releases(self.app.id), keyspace.outcomes(self.app.id))
        return {key: value for key, value in self.values.items() if key.startswith(prefixes)}

    def digests(self) -> set[str]:
        """Return the digests of the repository's blobs and of the layers of all releases."""
        artifacts = (msgspec.json.decode(self.values[key], type=Artifact) for key in self.artifact_keys)
        layers = {layer.digest for artifact in artifacts for layer in artifact.layers}
        return layers.union(*needed_blobs(self.app, self.values).values())

    def formation(self) -> Formation:
        """Return the current release's formation, as it was before any deployment that was in progress."""
        app = self.app
        formations = self._decode_prefix(keyspace.formations(app.id), Formation)
        counts = next((formation.processes for formation in formations if formation.release_id == app.release_id), {})
        for deployment in self._decode_prefix(keyspace.DEPLOYMENTS_PREFIX, Deployment):
            if deployment.app_id == app.id and not deployment.finished_at:
                counts = deployment.old_processes
        return Formation(app_id=app.id, release_id=app.release_id, processes=counts, updated_at=clock.now_s())

    def routes(self, domain: str) -> list[Route]:
        """Return the routes, with the default domain moved under `domain`, the domain of the target cluster."""
        old_domain, new_domain = (f"{self.app.name}.{suffix}" for suffix in (self.domain, domain))
        routes = [route for route in self._decode_prefix(router.ROUTES_PREFIX, Route) if route.owner == self.app.id]
        moved_routes = (
            replace(route, domain=new_domain, certificate="", private_key="")
            if route.domain == old_domain != new_domain
            else route
            for route in routes
        )
        return list({router.route_key(route): route for route in moved_routes}.values())

    def certificates(self, names: Collection[str]) -> list[CertificateRecord]:
        """Return the certificates that the app added for these host names, and those that ACME issued for them."""
        covering_names = {covering_name for name in names for covering_name in router.covering_names(name)}
        return [
            record
            for record in self._decode_prefix(router.CERTIFICATES_PREFIX, CertificateRecord)
            if (record.owner == self.app.id and record.name in covering_names)
            or (record.source == "acme" and record.name in names)
        ]


class AppRestore:
    """One restore of one app."""

    def __init__(self, clients: RootClients, saved_app: SavedApp, edge: EdgeSettings, *, may_overwrite: bool) -> None:
        self._clients = clients
        self._store = clients.store
        self._records = ControllerStore(clients.store)
        self._router = router.Routes(clients.store)
        self._saved_app = saved_app
        self._app = saved_app.app
        self._edge = edge
        self._routes = saved_app.routes(edge.domain)
        self._may_overwrite = may_overwrite
        self._journal_key = keyspace.restore_journal(saved_app.app.id)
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
        available_digests = {f"sha256:{entry[6:]}" for entry in self._saved_app.entries if entry.startswith("blobs/")}
        available_digests |= (await blobs.locate_all()).keys()
        if await self._adopt_journal():
            print_line(f"Resuming the interrupted restore of {self._app.name}; its data is already in place")
        else:
            await self._check_restorable(available_digests)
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
        stored = await self._records.get(self._journal_key, RestoreJournal)
        if stored is None:
            return False
        journal, self._revision = stored
        self._journal = replace(self._journal, staged_volumes=journal.staged_volumes)
        app = await self._store.get(keyspace.app(self._app.id))
        is_unchanged = app is not None and app.mod_revision == self._revision
        return journal.is_committed and journal.backup_id == self._saved_app.backup_id and is_unchanged

    async def _write_journal(self, staged_volumes: dict[str, str]) -> None:
        journal = replace(self._journal, staged_volumes=staged_volumes)
        guard = compare_revision(self._journal_key, self._revision)
        result = await self._store.txn([guard], [Put(self._journal_key, encode(journal))])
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
        current_app, revision = await self._records.get(keyspace.app(app.id), App) or (None, 0)
        names = {other.id: other.name for other in await self._records.apps()}
        if await self._store.get(keyspace.trashed_app(app.id)):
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
            keys = keyspace.app, keyspace.app_name, keyspace.trashed_app
            return [compare_missing(key(text)) for key in keys for text in (app.id, app.name)]
        if not self._may_overwrite:
            raise Conflict(
                f"app {app.name} exists",
                hint="--overwrite replaces its releases, settings, routes, repository and volumes with the backup's",
            )
        locks = {"deployment": keyspace.deployment_lock(app.id), "push": PUSH_KEY_PREFIX + app.id}
        for activity, key in locks.items():
            if await self._store.get(key):
                raise Conflict(f"a {activity} to {app.name} is in progress", hint="try again when it has finished")
        if any(volume.move for volume in (await self._records.volumes(app.id)).values()):
            raise Conflict(f"a volume of {app.name} is being moved", hint="try again when the move has finished")
        if self._lacks_blobs("slug", available_digests) and current_app.release_id != app.release_id:
            raise Conflict(f"the backup lacks the slug of {app.name}, so it could not start", hint="use another backup")
        return [compare_revision(keyspace.app(app.id), revision), *map(compare_missing, locks.values())]

    async def _check_routes(self, names: dict[str, str]) -> None:
        existing_routes = await self._router.list()
        own_keys = {router.route_key(route) for route in existing_routes if route.owner == self._app.id}
        other_routes = [route for route in existing_routes if route.owner != self._app.id]
        for route in (route for route in self._routes if router.route_key(route) not in own_keys):
            if other := router.find_conflict(
                router.validate_route(route), other_routes, self._edge, is_default=self._is_default_route(route)
            ):
                owner_name = names.get(other.owner, "")
                raise Conflict(
                    f"{self._app.name} needs {router.route_name(route)}, "
                    f"but {router.route_name(other)} is now routed to "
                    + (f"app {owner_name}" if owner_name else "an app that is being deleted"),
                    hint=f"flynn -a {owner_name} route remove {other.id}" if owner_name else "try again in two minutes",
                )
            for name in set(names.values()) - {self._app.name}:
                if f".{router.canonical_name(route.domain, self._edge)}".endswith(f".{name}.{self._edge.domain}"):
                    message = f"{self._app.name} needs {route.domain}, which is in the default domain of app {name}"
                    raise Conflict(message, hint="delete that app first, or restore on another cluster")

    async def _check_fixed_ports(self, names: dict[str, str]) -> None:
        for port in (port for process in self._saved_app.processes for port in process.ports):
            reservation = await self._records.get(f"{ports.RESERVATIONS_PREFIX}{port.number}", PortReservation)
            if reservation and reservation[0].app_id != self._app.id:
                owner_name = names.get(reservation[0].app_id)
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
        key, deadline_s = keyspace.tombstone(self._app.id), clock.monotonic_s() + DELETION_TIMEOUT_S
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
            for node in await NodeRecords(self._store).list()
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
        for entry, chunks in entries:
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
            value = await with_local_image(self._clients.host, value) if key in saved_app.image_keys else value
            await self._store.txn([compare_missing(key)], [Put(key, value)])
        for key, value in saved_app.history().items():
            await self._store.txn([compare_missing(key)], [Put(key, value)])

    # Commit

    async def _commit(self, volumes: Collection[VolumeRecord], available_digests: Collection[str]) -> None:
        app, saved_app = self._app, self._saved_app
        required_keys = [keyspace.release(app.id, app.release_id)] if saved_app.release else []
        required_keys += [keyspace.artifact(id) for id in (saved_app.release.artifact_ids if saved_app.release else ())]
        for _ in range(CAS_ATTEMPTS_MAX):
            guards = await self._check_restorable(available_digests)  # check again, because staging can take hours
            await self._write_journal(self._journal.staged_volumes)
            guards += [compare_revision(self._journal_key, self._revision), compare_missing(keyspace.tombstone(app.id))]
            guards += map(compare_exists, required_keys)
            counter = await self._store.get(keyspace.release_number(app.id))
            guards.append(compare_revision(keyspace.release_number(app.id), counter.mod_revision if counter else 0))
            number = max([int(counter.value) if counter else 0, *(release.number for release in saved_app.releases)])
            if current := await self._records.get(keyspace.app(app.id), App):  # A restore does not undo a revocation.
                app = replace(app, team_id=current[0].team_id, allowed_clients=current[0].allowed_clients)
            writes: list[WriteOperation] = [
                Put(keyspace.app(app.id), encode(replace(app, updated_at=clock.now_s()))),
                Put(keyspace.app_name(app.name), app.id.encode()),
                Put(keyspace.release_number(app.id), str(number).encode()),
                Delete(keyspace.formations(app.id), is_prefix=True),
                Delete(keyspace.schedules(app.id), is_prefix=True),
                Delete(keyspace.autoscale_rules(app.id), is_prefix=True),
                Put(self._journal_key, encode(RestoreJournal(backup_id=saved_app.backup_id, is_committed=True))),
                event_put("app", app.id, app.id, app),
            ]
            repository = REPOSITORY_KEY_PREFIX + app.id
            is_repository_complete = repository in saved_app.values and not self._lacks_blobs(
                "git repository", available_digests
            )
            if is_repository_complete or (repository in saved_app.values and not await self._store.get(repository)):
                writes.append(Put(repository, saved_app.values[repository]))
            for before, after in await self._volume_changes(volumes):
                key = keyspace.volume(app.id, after.name)
                guards.append(compare_value(key, encode(before)) if before else compare_missing(key))
                writes.append(Put(key, encode(after)))
            if (result := await self._store.txn(guards, writes)).succeeded:
                self._revision = result.revision
                print_line(f"The data of {app.name} is in place")
                return
        raise Conflict(f"{app.name} kept changing during the restore, and was not replaced", hint=_RETRY_HINT)

    async def _volume_changes(
        self, staged_volumes: Iterable[VolumeRecord]
    ) -> list[tuple[VolumeRecord | None, VolumeRecord]]:
        """Return (current, new) pairs of volume records. A volume of which the backup has no copy is left unchanged."""
        current_volumes = {volume.name: volume for volume in (await self._records.volumes(self._app.id)).values()}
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
        return [(current_volumes.get(name), volume) for name, volume in new_volumes.items()]

    # Finish

    async def _finish(self, variables: dict[str, str]) -> None:
        app, saved_app, now_s = self._app, self._saved_app, clock.now_s()
        guards = [compare_revision(key, self._revision) for key in (self._journal_key, keyspace.app(app.id))]
        guards.append(compare_missing(keyspace.deployment_lock(app.id)))
        policy_key = router.POLICIES_PREFIX + app.id
        policy = saved_app.values.get(policy_key)
        await self._store.txn(guards, [Put(policy_key, policy) if policy else Delete(policy_key)])
        await self._set_certificates()  # ACME orders a certificate for a route that has none.
        await self._set_routes()
        history = saved_app.history()
        for prefix in (keyspace.releases(app.id), keyspace.outcomes(app.id)):
            for item in (await self._store.range(prefix)).items:
                if item.key not in history:
                    await self._store.txn(guards, [Delete(item.key)])
        await self._resources.attach(variables)
        may_start = all((await self._resources.resources_without_dumps()).values()) and not self._outdated_variables()
        writes: list[WriteOperation] = [Delete(self._journal_key), Delete(keyspace.sleep_state(app.id))]
        if app.release_id and may_start:
            writes.append(Put(keyspace.formation(app.id, app.release_id), encode(saved_app.formation())))
        writes += [Put(keyspace.autoscale_rule(app.id, rule.type), encode(rule)) for rule in saved_app.autoscale_rules]
        for key in (keyspace.webhook(app.id), keyspace.log_drains(app.id)):
            if key in saved_app.values and not await self._store.get(key):  # Keep a newer secret.
                writes.append(Put(key, saved_app.values[key]))
        for schedule in saved_app.schedules if may_start else ():
            restored_schedule = replace(schedule, due_at=next_due_at(schedule, now_s), wait_reason="", runs=())
            writes.append(Put(keyspace.schedule(app.id, schedule.name), encode(restored_schedule)))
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
        desired_routes = {router.route_key(route): route for route in self._routes}
        for route in await self._router.list(self._app.id):
            if restored_route := desired_routes.pop(key := router.route_key(route), None):
                item = await self._store.get(key)
                if item and router.decode_route(item.value).owner == self._app.id:
                    await self._store.replace(key, router.encode_route(restored_route), mod_revision=item.mod_revision)
            else:
                await self._router.remove(route.id)
        for route in desired_routes.values():
            await self._router.add(route, is_default=self._is_default_route(route))

    async def _set_certificates(self) -> None:
        """Store the saved certificates, unless they have expired or the cluster has a more recent one."""
        certificates = router.Certificates(self._store)
        names = {name for route in self._routes for name in router.host_names(route, self._edge)}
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
    run_dir: Path, path: Path, name: str, *, may_overwrite: bool = False, identity: Path | None = None
) -> None:
    """Restore the app `name` from the backup at `path`.

    Raises `Invalid` (a corrupt file), `NotFound` or `Conflict` before it changes anything. Raises `Unavailable` if a
    step failed, or after the restore if the backup lacked a volume or a blob of the app.
    """
    index = await asyncio.to_thread(archive.verify, path, identity)
    async with rootcommand.connect(run_dir) as clients:
        edge = await current_settings(clients.store)
        with archive.read_entries(path, identity) as entries:
            saved_app = SavedApp(name, read_records(entries), index)
            app_restore = AppRestore(clients, saved_app, edge, may_overwrite=may_overwrite)
            try:
                missing_data = await app_restore.run(
                    entries, await clients.blobstore(), lambda: archive.read_entries(path, identity)
                )
            except Unavailable as error:
                raise Unavailable(
                    f"{name} is not restored yet: {error.message}", hint=error.hint or _RETRY_HINT
                ) from error
    for volume in sorted(ownership.per_node_volumes(saved_app.release)):
        print_line(f"Volume {volume.partition('.')[2]} is separate on each node, and is not part of backups")
    if missing_data:
        raise Unavailable(f"{name} was only partly restored: " + "; ".join(missing_data))
    print_line(f"Restored {name}. It is starting; check with `flynn -a {name} ps`.")
