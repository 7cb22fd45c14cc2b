"""`hostd restore`: restore a backup file or a recovery kit to a new cluster, which may have any number of nodes.

1. Verify the whole file before changing anything.
2. Restart the platform with the old cluster's keys, so that existing `flynn` and git configurations keep working. It
   still runs the new cluster's images.
3. Write the apps' records, create their databases, load the dumps, and upload the volumes and blobs.
4. Write the formations, deployments and schedules.

Because step 4 comes last, no app starts without its data, and an interrupted restore can be run again. It omits
the apps whose databases could not be restored. For a kit, `kit_source` performs step 1 and `restore_kit` step 3, and
each app gets step 4 as soon as its own data is there.
"""

from __future__ import annotations

import asyncio
import re
import sys
from collections.abc import Awaitable, Collection, Iterator, Sequence
from contextlib import AsyncExitStack
from functools import partial
from itertools import takewhile
from pathlib import Path

import click
import msgspec

from controller import tables
from controller.admin import rootcommand
from controller.admin.backup import archive, drill
from controller.admin.backup.kit_access import read_recovery_key, wait_for_version
from controller.admin.backup.kit_source import KitMoment, KitSource
from controller.admin.backup.kit_state import secret_keys
from controller.admin.backup.prefetch import prefetch_images, prefetch_releases
from controller.admin.backup.records import (
    IMAGE_PREFIX,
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
from controller.admin.backup.restore_app import restore_app
from controller.admin.backup.restore_kit import KitRestore, committed_source
from controller.admin.backup.restore_resources import ClusterResourceRestore, check_no_databases, remove_appliances
from controller.admin.backup.selection import BackupRecord, volumes_by_entry
from controller.admin.blobstore import read_bucket_access
from controller.admin.bootstrap.actions import Bootstrapper
from controller.admin.bootstrap.command import MANIFEST_PATH, StepPrinter, bootstrap, load_manifest
from controller.admin.bootstrap.dashboard import release_names
from controller.admin.bootstrap.steps import BootstrapManifest, CreateArtifact, DeployDashboard, GenRandom
from controller.admin.rootcommand import BLOB_UPLOAD_TIMEOUT_S, RootClients, print_line
from controller.admin.rotate import configure_clis
from controller.cli.options import dry_run_option, parse_restore_time
from controller.model.apps import App, is_system
from controller.model.history import DRY_RUN_NOTICE
from controller.state.dashboard import DASHBOARD
from controller.state.drill import is_drill as is_cluster_a_drill
from controller.state.fleet.volumes import new_volume_id
from controller.state.store import ControllerStore
from discovery import clock
from discovery.client import compare_missing
from discovery.kit.cli import CliCommand
from discovery.kit.supervisor import run_all, supervise
from discovery.kit.table import INCLUDE
from discovery.text import guide_reference
from discovery.types import Delete, Put
from discovery.wire.errors import Conflict, ServiceError, Unavailable
from hostd import cluster_version
from hostd.client import NodeRecords
from hostd.problems import publish_problems
from hostd.silences import planned_work
from hostd.tables import DRILL, PROBLEMS, SUSPENSIONS, VOLUMES
from hostd.types.cluster import DRILL_NOTICE
from hostd.types.conditions import Condition
from hostd.types.platform import HOST_SERVICE
from hostd.types.volumes import VolumeRecord
from router.routes import Routes
from router.settings import update_settings
from router.tables import SETTINGS, SLEEP_STATES

_JOB_TABLES = (tables.SCHEDULES, tables.WEBHOOK_QUEUES, tables.DEPLOYMENTS, tables.FORMATIONS)
"""These records start jobs, so they are written after the data. A formation shows that the others were written."""
_NODE_STATE_PREFIX = "/discoverd/"
_POLL_INTERVAL_S = 0.5
_PROBLEM_SOURCE = "restore"
_UNFINISHED = Condition(
    "restore-unfinished",
    "A restore has not finished. Until it has, its apps do not start and no recovery kit is written.",
    "If it was interrupted, repeat `hostd restore FILE` or `hostd restore --from URL` with the same options.",
)


def _is_copied_before_data(record: BackupRecord) -> bool:
    """Return whether `write_records` copies a record. An unreadable one is copied, so that its app stays frozen."""
    table = tables.CATALOG.table_of(record.key)
    if table is None:
        return not record.key.startswith(_NODE_STATE_PREFIX)
    if table is VOLUMES:
        return tables.CATALOG.error_of(record) is not None
    return table.backup is INCLUDE and table not in (SETTINGS, tables.BOOTSTRAP_OUTPUTS, *_JOB_TABLES)


def _names(record: BackupRecord, app_id: str) -> bool:
    return app_id in record.key or app_id.encode() in record.value


class ClusterRestore:
    """The steps of one cluster restore."""

    def __init__(self, clients: RootClients) -> None:
        self._clients = clients
        self._store = clients.store
        self._records = ControllerStore(clients.store)
        self._routes = Routes(clients.store)

    async def removable_apps(self, backup_id: str, *, may_remove_apps: bool) -> tuple[list[App], list[App]]:
        """Return all apps that the restore would delete, and those of them that are in the trash.

        Raises `Conflict` if an app or a database exists, unless `may_remove_apps` is set or an earlier run of this
        restore created it.
        """
        marker = await tables.CLUSTER_RESTORE.get(self._store)
        apps = [app for app in (await tables.APPS.list(self._store)).complete().values() if not is_system(app)]
        is_protected = not may_remove_apps and marker != backup_id
        trashed_apps = [deleted.app for deleted in (await tables.TRASH.list(self._store)).complete().values()]
        apps += trashed_apps
        if apps and is_protected:
            names = ", ".join(app.name + (" (deleted)" if app in trashed_apps else "") for app in apps[:5])
            raise Conflict(
                f"this cluster already has apps, including {names}",
                hint="use a new cluster, restore one app with --app, or delete the apps and data with --remove-apps",
            )
        if is_protected:
            await check_no_databases(self._clients)
        return apps, trashed_apps

    async def remove_apps(self, backup_id: str, records: Sequence[BackupRecord], *, may_remove_apps: bool) -> None:
        """Mark the restore as in progress, and delete the existing apps and databases. See `removable_apps`."""
        apps, trashed_apps = await self.removable_apps(backup_id, may_remove_apps=may_remove_apps)
        await tables.CLUSTER_RESTORE.put(self._store, "", backup_id)  # The emptied cluster must not reach its kit.
        await publish_problems(self._store, _PROBLEM_SOURCE, [_UNFINISHED])
        if not may_remove_apps:
            await self._preserve_original_volumes(records)
        for app in apps:
            await self._records.delete_app(app, is_trashed=app in trashed_apps)
            await self._routes.remove_owned(app.id)
        await remove_appliances(self._clients)
        if apps:
            print_line("Waiting for the existing apps to be deleted")
        while (await self._store.range(tables.TOMBSTONES.prefix)).items:
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def _preserve_original_volumes(self, records: Sequence[BackupRecord]) -> None:
        """Drop the records that still have the backup's volume IDs, so that deleting their apps keeps the data.

        A node of the old cluster may have joined with these volumes, and they are newer than the backup.
        """
        for saved_volume in volumes_by_entry(records).values():
            current_volume = (await self._records.volumes(saved_volume.app_id)).get(
                f"{saved_volume.app_id}.{saved_volume.name}"
            )
            if current_volume and current_volume.id == saved_volume.id:
                await self._store.delete(VOLUMES.key(f"{saved_volume.app_id}.{saved_volume.name}"))

    async def restart_controller(self, records: Sequence[BackupRecord], *, with_new_keys: bool = False) -> None:
        """Restart the controller with the old cluster's domain and, unless `with_new_keys`, its keys."""
        replaced_keys = secret_keys() if with_new_keys else set()
        bootstrapper = await Bootstrapper.open(self._clients)
        controller = await bootstrapper.app("controller")
        # Each accepts only the keys that it started with, so a rolling deploy would only take longer.
        keyed_apps = [controller, await bootstrapper.app("blobstore"), await bootstrapper.app("gitreceive")]
        await run_all(*(bootstrapper.stop_all(app.id) for app in keyed_apps))
        await NodeRecords(self._store).new_generation()
        await self._routes.remove_owned(controller.id)  # its route holds the current certificate
        await update_settings(self._store, lambda current: saved_settings(records, current))
        for step_id, output in tables.BOOTSTRAP_OUTPUTS.decode_all(records).readable.items():
            if not tables.BOOTSTRAP_OUTPUTS.key(step_id).startswith((IMAGE_PREFIX, *replaced_keys)):
                await tables.BOOTSTRAP_OUTPUTS.put(self._store, step_id, output)
        # This cluster may have the same keys as the backup. Delete them so that bootstrap generates new ones.
        for key in replaced_keys:
            await self._store.delete(key)
        steps = takewhile(lambda step: not isinstance(step, CreateArtifact), load_manifest(MANIFEST_PATH).steps)
        printer, manifest = StepPrinter(is_json=False, hides_key=True), BootstrapManifest(steps=tuple(steps))
        await bootstrap(self._clients.run_dir, "", printer, manifest=manifest, within="restore")
        # A controller must be running first. A repeated restore waits for it to finish this deletion.
        await release_names(self._records)
        await tables.BOOTSTRAP_OUTPUTS.delete(self._store, f"app-{DASHBOARD}")  # a deleted app's ID cannot be reused

    async def restart_platform(self, *, is_drill: bool) -> None:
        """Deploy the other system apps with the keys that the controller has now, except the dashboard.

        A drill does not print the cluster key, which also opens the original cluster.
        """
        printer = StepPrinter(is_json=False, hides_key=is_drill)
        manifest = load_manifest(MANIFEST_PATH).without_dashboard()
        await bootstrap(
            self._clients.run_dir, "", printer, manifest=manifest, should_configure_cli=True, within="restore"
        )

    async def write_records(self, records: Sequence[BackupRecord]) -> None:
        """Write the apps' records. Artifacts of the old platform's images get the layers of the local images."""
        image_keys = platform_image_keys(records)
        # The controller deletes a sleep state that precedes its app's policy, and the app would then start.
        for record in sorted(records, key=lambda record: record.key.startswith(SLEEP_STATES.prefix)):
            if record.key in image_keys:
                await mark_platform_image(self._store, record.key)
                await self._store.put(record.key, await with_local_image(self._clients.host, record.value))
            elif _is_copied_before_data(record):
                await self._store.put(record.key, record.value)
        # Mark each volume as missing, so that its app waits if the backup lacks the data.
        for volume in volumes_by_entry(records).values():
            await VOLUMES.put(self._store, f"{volume.app_id}.{volume.name}", as_missing_volume(volume))

    async def upload_data(
        self, records: Sequence[BackupRecord], entries: ArchiveEntries, resources: ClusterResourceRestore
    ) -> None:
        """Upload the dumps, volumes and blobs. Volumes from one node stay together, because a job may mount several."""
        host_ids = sorted(instance.id for instance in await self._clients.services.instances(HOST_SERVICE))
        blobs = await self._clients.blobstore()
        placement: dict[str, str] = {}
        volumes = volumes_by_entry(records)
        async for name, chunks in without_blocking(entries):
            kind, _, rest = name.partition("/")
            if kind == "volumes":
                host_id = placement.setdefault(volumes[name].host_id, host_ids[len(placement) % len(host_ids)])
                volume = await upload_volume(self._clients, volumes[name], host_id, chunks)
                await VOLUMES.put(self._store, f"{volume.app_id}.{volume.name}", volume)
                print_line(f"Restored volume {volume.name} of app {volume.app_name} to node {host_id}")
            elif kind == "databases":
                await resources.load(name, chunks)
            elif kind == "blobs":
                await blobs.store(f"sha256:{rest}", as_request_body(chunks), timeout_s=BLOB_UPLOAD_TIMEOUT_S)

    async def start_app(self, records: Sequence[BackupRecord], app_id: str) -> None:
        """Write an app's formations, deployments and schedules, unless it has been started before."""
        if (await tables.FORMATIONS.list(self._store, f"{app_id}/")).names():
            return
        # The suspension comes this late because the controller does not restore the volumes of a suspended app.
        for record in (item for item in records if item.key == SUSPENSIONS.key(app_id)):
            await self._store.txn([compare_missing(record.key)], [Put(record.key, record.value)])
        for table in _JOB_TABLES:
            for record in records:
                if record.key.startswith(table.prefix) and _names(record, app_id):
                    await self._store.put(record.key, record.value)

    async def start_apps(self, records: Sequence[BackupRecord], stopped_ids: Collection[str]) -> None:
        """Start all remaining apps but `stopped_ids`, and end the restore."""
        for app_id in stopped_ids:
            await self._store.delete(tables.DEPLOYMENT_LOCKS.key(app_id))
        app_ids = tables.APPS.decode_all(records).names().union(stopped_ids)
        for app_id in sorted(app_ids.difference(stopped_ids)):
            await self.start_app(records, app_id)
        for record in records:  # An unreadable record names no app.
            if tables.CATALOG.table_of(record.key) in _JOB_TABLES and not any(_names(record, id) for id in app_ids):
                await self._store.put(record.key, record.value)
        await self._store.txn([], [Delete(tables.CLUSTER_RESTORE.key()), Delete(PROBLEMS.key(_PROBLEM_SOURCE))])

    async def install_dashboard(self) -> None:
        """Deploy the dashboard. This comes last, because an app in an older backup may have one of its names."""
        steps = [step for step in load_manifest(MANIFEST_PATH).steps if isinstance(step, GenRandom | DeployDashboard)]
        printer = StepPrinter(is_json=False, hides_key=True)
        await bootstrap(
            self._clients.run_dir, "", printer, manifest=BootstrapManifest(steps=tuple(steps)), within="restore"
        )


async def upload_volume(
    clients: RootClients, saved_volume: VolumeRecord, host_id: str, chunks: Iterator[bytes]
) -> VolumeRecord:
    """Store a volume of a backup on a host under a new ID, and return its record, which the caller writes."""
    volume = msgspec.structs.replace(
        as_missing_volume(saved_volume), id=new_volume_id(), host_id=host_id, state="ready"
    )
    async with clients.node(host_id) as host:
        await host.import_volume(volume.name_on_host, as_request_body(chunks))
    return volume


def _stopped_apps_error(records: Sequence[BackupRecord], stop_reasons: dict[str, str]) -> Unavailable:
    names = {id: app.name for id, app in tables.APPS.decode_all(records).readable.items()}
    details = "".join(f"\n  {names.get(id, id)}: {reason}" for id, reason in stop_reasons.items())
    return Unavailable(
        f"the cluster was restored, but these apps were not started and have no schedules:{details}",
        hint="run `hostd restore --app NAME --overwrite FILE` with a backup that has the database. To start with an "
        "empty database, run `flynn resource add` and `flynn scale`",
    )


def _select(records: Sequence[BackupRecord], *, with_new_keys: bool, is_drill: bool) -> list[BackupRecord]:
    selected = [record for record in records if not (with_new_keys and record.key == tables.CLUSTER_CA.key())]
    return drill.drill_records(selected) if is_drill else selected


def file_plan(index: archive.BackupIndex, *, with_new_keys: bool) -> list[str]:
    """Describe what the restore of a file returns. Unlike a kit, a file does not know what was revoked later."""
    credentials = "tokens, SSH keys and users" if with_new_keys else "platform keys, tokens, SSH keys and users"
    advice = "" if with_new_keys else " Pass --new-keys if `hostd rotate` has run since."
    return [*index.plan_lines(), f"Warning: {credentials} that were revoked after that time are valid again.{advice}"]


async def restore(
    run_dir: Path,
    path: Path,
    *,
    may_remove_apps: bool,
    identity: Path | None = None,
    with_new_keys: bool = False,
    is_drill: bool = False,
    is_dry_run: bool = False,
) -> None:
    """Restore a backup.

    Raises `Invalid` (corrupt file) or `Conflict` (apps exist) before changing anything. Raises `Unavailable` after the
    restore if some apps were not started because their databases could not be restored.
    """
    index, saved_records = await asyncio.to_thread(read_backup, path, identity)
    print_line(f"Verified {path}; {index}")
    print_line("\n  ".join(["Plan:", *file_plan(index, with_new_keys=with_new_keys)]))
    async with rootcommand.connect(run_dir) as clients, clients.cluster_lock("restore"), AsyncExitStack() as stack:
        cluster_restore = ClusterRestore(clients)
        with archive.read_entries(path, identity, index.partial_names) as entries:
            records = _select(saved_records, with_new_keys=with_new_keys, is_drill=is_drill)
            if is_drill:
                await drill.check_no_bucket(clients.store)
            await cluster_restore.removable_apps(index.id, may_remove_apps=may_remove_apps)  # A refusal writes nothing.
            if is_dry_run:
                print_line(DRY_RUN_NOTICE)
                return
            await stack.enter_async_context(planned_work(clients.store, "restore"))
            await cluster_restore.remove_apps(index.id, records, may_remove_apps=may_remove_apps)
            await (drill.mark_as_drill(clients.store, index.id) if is_drill else DRILL.delete(clients.store))
            await cluster_restore.restart_controller(records, with_new_keys=with_new_keys)
            await cluster_restore.restart_platform(is_drill=is_drill)
            await cluster_restore.write_records(records)
            resources = ClusterResourceRestore(clients, records, index.entry_names)
            await resources.create()
            await cluster_restore.upload_data(records, entries, resources)
        stop_reasons = await resources.finish()
        await cluster_restore.start_apps(records, stop_reasons)
        if with_new_keys:
            await configure_clis(clients)
        await cluster_restore.install_dashboard()
    if is_drill:
        print_line(DRILL_NOTICE)
    if stop_reasons:
        raise _stopped_apps_error(records, stop_reasons)
    app_count = sum(record.key.startswith(tables.APPS.prefix) for record in records)
    print_line(f"Restored {app_count} apps. They are starting; check with `flynn apps`.")


async def restore_from_kit(
    run_dir: Path,
    source: KitSource,
    *,
    may_remove_apps: bool = False,
    with_new_keys: bool = False,
    is_drill: bool = False,
    is_dry_run: bool = False,
) -> None:
    """Print the plan for a recovery kit, restore it, and print the time to which each part was restored.

    Raises `ServiceError` for a kit that cannot be used before changing anything. Raises `Unavailable` after the restore
    if some data was not restored.
    """
    async with rootcommand.connect(run_dir) as clients, clients.cluster_lock("restore"):
        store, cluster = clients.store, ClusterRestore(clients)
        can_resume = not may_remove_apps and is_drill == await is_cluster_a_drill(store)
        committed = await committed_source(store, source) if can_resume else None
        moment = await (committed or source).plan(is_drill=is_drill)
        kit, data = moment.kit, KitRestore(clients, moment, is_drill=is_drill)
        title = f"Plan for version {kit.version.sequence} of the recovery kit {kit.access.url}/{kit.access.prefix}:"
        print_line("\n  ".join([title, *moment.lines(), *moment.notes]))
        if not committed:
            await cluster_version.require(store, kit.cluster_version, "this recovery kit")
            await cluster.removable_apps(kit.access.prefix, may_remove_apps=may_remove_apps)
            if is_drill:
                await drill.check_no_bucket(store)
            await source.require_complete(moment, is_drill=is_drill)
        if is_dry_run:
            print_line(DRY_RUN_NOTICE)
            return
        records = _select(moment.plan.records, with_new_keys=with_new_keys, is_drill=is_drill)
        if not committed:
            await data.claim_prefix()
        async with planned_work(store, "restore"), supervise() as supervisor:
            supervisor.once("prefetch-images", partial(prefetch_images, clients, moment.plan.inventory))
            if committed:
                print_line("Continuing the interrupted restore. Apps that have started keep their data.")
                await data.retry_failed_data()
            else:
                options = {"may_remove_apps": may_remove_apps, "with_new_keys": with_new_keys, "is_drill": is_drill}
                await _replace_state(clients, data, moment, records, **options)
            app_ids = sorted(tables.APPS.decode_all(records).names())
            supervisor.once("prefetch-releases", partial(prefetch_releases, clients, app_ids))
            failures = await _start_restored_apps(cluster, data, records)
            print_line(
                "\n  ".join(["Restored to these times. All later changes are lost:", *moment.lines(), *moment.notes])
            )
            failures += await _attempt(cluster.install_dashboard(), "the dashboard was not deployed")
            if not is_drill:
                failures += await _attempt(wait_for_version(store, source.key), "the new recovery kit was not written")
    if is_drill:
        print_line(DRILL_NOTICE)
    if failures:
        raise Unavailable(
            "\n  ".join(["the cluster was restored and its other apps are starting, but:", *failures]),
            hint=f"see {guide_reference('recovery-kit', 'If a part is not restored')}",
        )
    print_line(f"Restored {len(app_ids)} apps. They are starting; check with `flynn apps`.")
    if not is_drill:
        print_line("This cluster now writes its own recovery kit, which the same recovery key opens.")


async def _replace_state(
    clients: RootClients,
    data: KitRestore,
    moment: KitMoment,
    records: Sequence[BackupRecord],
    *,
    may_remove_apps: bool,
    with_new_keys: bool,
    is_drill: bool,
) -> None:
    """Write a kit's records and request its data, which the controller restores while the platform restarts."""
    store, cluster, prefix = clients.store, ClusterRestore(clients), moment.kit.access.prefix
    await data.copy_history()
    await data.leave_current_bucket()
    await cluster.remove_apps(prefix, records, may_remove_apps=may_remove_apps)
    await (drill.mark_as_drill(store, prefix) if is_drill else DRILL.delete(store))
    await cluster.restart_controller(records, with_new_keys=with_new_keys)
    await cluster.write_records([record for record in records if not SUSPENSIONS.name_of(record.key)])
    await data.request_data()
    await cluster.restart_platform(is_drill=is_drill)
    await data.restore_blobs()
    if with_new_keys:
        await configure_clis(clients)
    await data.commit()


async def _start_restored_apps(cluster: ClusterRestore, data: KitRestore, records: Sequence[BackupRecord]) -> list[str]:
    """Start each app once its own data is there, finish the interrupted deploys, and return all failures."""
    suspensions = []
    async for app_id in data.apps_with_data():
        await data.record_outage(app_id)
        suspensions += await data.suspend_without_data(app_id)
        await cluster.start_app(records, app_id)
    failures = await data.finish_data() + suspensions
    for app_id in data.plan.deploys:
        name = data.plan.state.apps()[app_id].name
        failures += await _attempt(data.finish_deploy(app_id), f"the deploy of {name} was not finished")
    await cluster.start_apps(records, ())
    return failures


async def _attempt(step: Awaitable[object], failure: str) -> list[str]:
    """Run a step that the apps do not need. Return a list with its error, or an empty one."""
    try:
        await step
    except ServiceError as error:
        return [f"{failure}: {error.message}"]
    return []


@click.command(
    "hostd restore",
    cls=CliCommand,
    example="hostd restore /root/cluster.tar.zst",
    epilog="Exits with 64 if the key is wrong or the backup is corrupt, with 66 if there is no such app or kit, with "
    "69 if a node or the bucket is unreachable or the "
    "backup lacks a database or part of the app, and with 75 if the cluster has apps or databases or the app's name, "
    "domain or port is in use.",
)
@rootcommand.run_dir_option
@click.argument("file", type=click.Path(path_type=Path), required=False, help="A file written by `hostd backup`.")
@click.option("--from", "url", metavar="URL", help="Restore the recovery kit in this bucket, instead of FILE.")
@click.option("--key-file", type=click.Path(path_type=Path), metavar="FILE", help="With --from: the recovery key.")
@click.option("--region", metavar="REGION", help="With --from: the bucket's region. Default: us-east-1.")
@click.option(
    "--ca", "ca_file", type=click.Path(path_type=Path), metavar="FILE", help="With --from: the S3 service's private CA."
)
@click.option(
    "--prefix", default="", metavar="PREFIX", help="With --from: the kit, if several clusters have used the key."
)
@click.option("--at", "time_text", metavar="TIME", help="With --from: restore the state and the data of this time.")
@click.option(
    "--kit-version",
    "version",
    type=click.IntRange(min=1),
    metavar="N",
    help="With --from: use this version of the state.",
)
@click.option(
    "--allow-partial", is_flag=True, help="With --from: accept missing parts, and parts from different times."
)
@click.option("--app", metavar="NAME", help="Restore only this app.")
@click.option("--overwrite", is_flag=True, help="With --app: replace the app and its data if it exists.")
@click.option("--remove-apps", is_flag=True, help="First delete the existing apps, databases and their data.")
@click.option(
    "--identity",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Private key for a backup that is encrypted with age.",
)
@click.option("--new-keys", is_flag=True, help="Generate new platform keys instead of using the backup's.")
@click.option("--drill", "is_drill", is_flag=True, help="Restore a copy without workers, schedules or alerts.")
@dry_run_option
def restore_command(
    run_dir: Path,
    file: Path | None,
    url: str | None,
    key_file: Path | None,
    region: str | None,
    ca_file: Path | None,
    prefix: str,
    time_text: str | None,
    version: int | None,
    allow_partial: bool,
    app: str | None,
    overwrite: bool,
    remove_apps: bool,
    identity: Path | None,
    new_keys: bool,
    is_drill: bool,
    is_dry_run: bool,
) -> None:
    """Restore a cluster, or one app, from a backup.

    Restores the apps, databases, volumes, git repositories and keys to a new cluster. With --app, restores only that
    app, on any cluster, and changes nothing else. After an interruption, run the same command again.

    With --from, the bucket's keys are read from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and the recovery key from
    HOSTD_RECOVERY_KEY, or else from prompts.
    """
    options = {
        "may_remove_apps": remove_apps,
        "with_new_keys": new_keys,
        "is_drill": is_drill,
        "is_dry_run": is_dry_run,
    }
    if url is not None:
        if file or app or overwrite or identity:
            raise click.UsageError("--from cannot be combined with FILE, --app, --overwrite or --identity")
        if time_text and version:
            raise click.UsageError("--at cannot be combined with --kit-version")
        if not re.fullmatch(r"[-\w]{0,100}", prefix):
            raise click.UsageError("--prefix takes a name such as hostd-0123456789abcdef")
        target_at, _ = parse_restore_time(time_text or "latest", clock.now_s())
        rootcommand.require_access(run_dir)  # before prompting for the keys
        access = msgspec.structs.replace(read_bucket_access(url, region or "us-east-1", ca_file), prefix=prefix)
        source = KitSource(
            access=access,
            key=read_recovery_key(key_file),
            version=version or 0,
            target_at=target_at,
            allows_partial=allow_partial,
        )
        asyncio.run(restore_from_kit(run_dir, source, **options))
    elif file is None:
        raise click.UsageError("pass FILE or --from URL")
    elif any((key_file, region, ca_file, prefix, time_text, version, allow_partial)):
        raise click.UsageError(
            "--key-file, --region, --ca, --prefix, --at, --kit-version and --allow-partial need --from"
        )
    elif app is None:
        if overwrite:
            raise click.UsageError("--overwrite needs --app")
        asyncio.run(restore(run_dir, file, identity=identity, **options))
    elif remove_apps or new_keys or is_drill:
        raise click.UsageError("--app cannot be combined with --remove-apps, --new-keys or --drill")
    else:
        asyncio.run(restore_app(run_dir, file, app, may_overwrite=overwrite, identity=identity, is_dry_run=is_dry_run))


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    return rootcommand.run(restore_command, argv)


if __name__ == "__main__":
    sys.exit(main())
