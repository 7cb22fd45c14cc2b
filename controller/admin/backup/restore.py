"""`hostd restore`: restore a backup file or a recovery kit to a new cluster, which may have any number of nodes.

1. Verify the whole file before changing anything.
2. Restart the platform with the old cluster's keys, so that existing `flynn` and git configurations keep working. It
   still runs the new cluster's images.
3. Write the apps' records, create their databases, load the dumps, and upload the volumes and blobs.
4. Write the formations, deployments and schedules.

Because step 4 comes last, no app starts without its data, and an interrupted restore can be run again. It omits
the apps whose databases could not be restored. For a kit, `restore_kit` performs steps 1 and 3.
"""

from __future__ import annotations

import asyncio
import re
import sys
from collections.abc import Awaitable, Collection, Iterator, Sequence
from contextlib import AsyncExitStack
from pathlib import Path

import click
import msgspec

from controller import tables
from controller.admin import rootcommand
from controller.admin.backup import archive, drill
from controller.admin.backup.kit_access import read_recovery_key, wait_for_version
from controller.admin.backup.records import (
    IMAGE_PREFIX,
    ArchiveEntries,
    as_missing_volume,
    as_request_body,
    mark_platform_image,
    platform_image_keys,
    read_records,
    saved_settings,
    with_local_image,
    without_blocking,
)
from controller.admin.backup.restore_app import restore_app
from controller.admin.backup.restore_kit import KitRestore, KitSource
from controller.admin.backup.restore_resources import ClusterResourceRestore, check_no_databases, remove_appliances
from controller.admin.backup.selection import BackupRecord, portable_records, volumes_by_entry
from controller.admin.blobstore import read_bucket_access
from controller.admin.bootstrap.actions import Bootstrapper
from controller.admin.bootstrap.command import MANIFEST_PATH, StepPrinter, bootstrap, load_manifest
from controller.admin.bootstrap.dashboard import release_names
from controller.admin.bootstrap.steps import BootstrapManifest, DeployDashboard, GenRandom, SecretStep
from controller.admin.rootcommand import BLOB_UPLOAD_TIMEOUT_S, RootClients, print_line
from controller.admin.rotate import configure_clis
from controller.cli.options import parse_restore_time
from controller.model.apps import App, is_system
from controller.state.dashboard import DASHBOARD
from controller.state.drill import is_drill as is_cluster_a_drill
from controller.state.fleet.volumes import new_volume_id
from controller.state.recovery_kit.reader import RecoveryKit
from controller.state.store import ControllerStore
from discovery import clock
from discovery.kit.cli import CliCommand
from discovery.kit.table import INCLUDE
from discovery.types import Delete
from discovery.wire.errors import Conflict, ServiceError, Unavailable
from hostd import cluster_version
from hostd.client import NodeRecords
from hostd.problems import publish_problems
from hostd.silences import planned_work
from hostd.tables import DRILL, PROBLEMS, SUSPENSIONS, VOLUMES
from hostd.types import DRILL_NOTICE, HOST_SERVICE, Condition, VolumeRecord
from router.routes import Routes
from router.settings import update_settings
from router.tables import SETTINGS, SLEEP_STATES

_JOB_TABLES = (tables.FORMATIONS, tables.DEPLOYMENTS, tables.SCHEDULES, tables.WEBHOOK_QUEUES)
"""These records start jobs, so they are written after the data."""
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

    async def restart_platform(self, records: Sequence[BackupRecord], *, with_new_keys: bool = False) -> None:
        """Restart the platform with the old cluster's domain and, unless `with_new_keys`, its keys and certificate."""
        steps = load_manifest(MANIFEST_PATH).steps if with_new_keys else ()
        replaced_keys = {tables.BOOTSTRAP_OUTPUTS.key(step.id) for step in steps if isinstance(step, SecretStep)}
        replaced_keys |= {tables.CLUSTER_CA.key()} if with_new_keys else set()
        bootstrapper = await Bootstrapper.open(self._clients)
        controller = await bootstrapper.app("controller")
        await bootstrapper.stop_all(controller.id)  # a controller accepts only the keys it started with
        await NodeRecords(self._store).new_generation()
        await self._routes.remove_owned(controller.id)  # its route holds the current certificate
        await update_settings(self._store, lambda current: saved_settings(records, current))
        for step_id, output in tables.BOOTSTRAP_OUTPUTS.decode_all(records).readable.items():
            if not tables.BOOTSTRAP_OUTPUTS.key(step_id).startswith((IMAGE_PREFIX, *replaced_keys)):
                await tables.BOOTSTRAP_OUTPUTS.put(self._store, step_id, output)
        # This cluster may have the same keys as the backup. Delete them so that bootstrap generates new ones.
        for key in replaced_keys:
            await self._store.delete(key)
        await bootstrap(
            self._clients.run_dir,
            "",
            StepPrinter(is_json=False),
            manifest=load_manifest(MANIFEST_PATH).without_dashboard(),
            should_configure_cli=True,
            within="restore",
        )
        # A controller must be running first. A repeated restore waits for it to finish this deletion.
        await release_names(self._records)
        await tables.BOOTSTRAP_OUTPUTS.delete(self._store, f"app-{DASHBOARD}")  # a deleted app's ID cannot be reused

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

    async def start_apps(self, records: Sequence[BackupRecord], stopped_ids: Collection[str]) -> None:
        """Write the formations, deployments and schedules of all apps but `stopped_ids`. The controller starts them."""
        for app_id in stopped_ids:
            await self._store.delete(tables.DEPLOYMENT_LOCKS.key(app_id))
        for record in records:
            if tables.CATALOG.table_of(record.key) in _JOB_TABLES and not any(
                id in record.key or id.encode() in record.value for id in stopped_ids
            ):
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


async def restore(
    run_dir: Path,
    path: Path,
    *,
    may_remove_apps: bool,
    identity: Path | None = None,
    with_new_keys: bool = False,
    is_drill: bool = False,
) -> None:
    """Restore a backup.

    Raises `Invalid` (corrupt file) or `Conflict` (apps exist) before changing anything. Raises `Unavailable` after the
    restore if some apps were not started because their databases could not be restored.
    """
    index = await asyncio.to_thread(archive.verify, path, identity)
    print_line(f"Verified {path}; {index}" + "".join(f"\nmissing: {description}" for description in index.missing))
    async with rootcommand.connect(run_dir) as clients, clients.cluster_lock("restore"), AsyncExitStack() as stack:
        cluster_restore = ClusterRestore(clients)
        with archive.read_entries(path, identity, index.partial_names) as entries:
            records = _select(read_records(entries), with_new_keys=with_new_keys, is_drill=is_drill)
            if is_drill:
                await drill.check_no_bucket(clients.store)
            await cluster_restore.removable_apps(index.id, may_remove_apps=may_remove_apps)  # A refusal writes nothing.
            await stack.enter_async_context(planned_work(clients.store, "restore"))
            await cluster_restore.remove_apps(index.id, records, may_remove_apps=may_remove_apps)
            await (drill.mark_as_drill(clients.store, index.id) if is_drill else DRILL.delete(clients.store))
            await cluster_restore.restart_platform(records, with_new_keys=with_new_keys)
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
) -> None:
    """Restore a recovery kit, and print the time to which each part was restored.

    Raises `ServiceError` for a kit that cannot be used before changing anything. Raises `Unavailable` after the restore
    if some data was not restored.
    """
    async with rootcommand.connect(run_dir) as clients, clients.cluster_lock("restore"):
        store, cluster = clients.store, ClusterRestore(clients)
        can_resume = not may_remove_apps and is_drill == await is_cluster_a_drill(store)
        if can_resume and (committed := await source.open_committed(store)):
            await _finish_interrupted(clients, committed, is_drill=is_drill)
            return
        kit = await source.open()
        print_line(f"Checking version {kit.version.sequence} of the recovery kit {kit.access.url}/{kit.access.prefix}")
        await cluster_version.require(store, kit.cluster_version, "this recovery kit")
        await cluster.removable_apps(kit.access.prefix, may_remove_apps=may_remove_apps)
        if is_drill:
            await drill.check_no_bucket(store)
        data = KitRestore(clients, kit, is_drill=is_drill)
        await data.check(source)
        records = _select(data.plan.records, with_new_keys=with_new_keys, is_drill=is_drill)
        await data.copy_history()
        async with planned_work(store, "restore"):
            await data.leave_current_bucket()
            await cluster.remove_apps(kit.access.prefix, records, may_remove_apps=may_remove_apps)
            await (drill.mark_as_drill(store, kit.access.prefix) if is_drill else DRILL.delete(store))
            await cluster.restart_platform(records, with_new_keys=with_new_keys)
            # The controller does not restore the volumes of a suspended app.
            await cluster.write_records([record for record in records if not SUSPENSIONS.name_of(record.key)])
            await data.restore_blobs()
            await data.request_data()
            failures = await _attempt(cluster.install_dashboard(), "the dashboard was not deployed")
            if with_new_keys:
                await configure_clis(clients)
            await data.wait_for_data()
            await cluster.write_records([record for record in records if SUSPENSIONS.name_of(record.key)])
            failures += await data.finish_data()
            print_line(data.report())
            await data.commit()
            await cluster.start_apps(records, ())
            if not is_drill:
                failures += await _attempt(wait_for_version(store, source.key), "the new recovery kit was not written")
    if is_drill:
        print_line(DRILL_NOTICE)
    if failures:
        raise Unavailable(
            "\n  ".join(["the cluster was restored and its other apps are starting, but:", *failures]),
            hint='see "If a part is not restored" in docs/recovery-kit.md',
        )
    print_line(
        f"Restored {len(tables.APPS.decode_all(records).names())} apps. They are starting; check with `flynn apps`."
    )
    if not is_drill:
        print_line("This cluster now writes its own recovery kit, which the same recovery key opens.")


async def _finish_interrupted(clients: RootClients, kit: RecoveryKit, *, is_drill: bool) -> None:
    records = _select(portable_records(kit.items), with_new_keys=False, is_drill=is_drill)
    await ClusterRestore(clients).start_apps(records, ())
    print_line("The interrupted run had finished restoring data. The apps are starting; check with `hostd doctor`.")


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
@click.option("--allow-partial", is_flag=True, help="With --from: restore an incomplete kit as far as possible.")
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
) -> None:
    """Restore a cluster, or one app, from a backup.

    Restores the apps, databases, volumes, git repositories and keys to a new cluster. With --app, restores only that
    app, on any cluster, and changes nothing else. After an interruption, run the same command again.

    With --from, the bucket's keys are read from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and the recovery key from
    HOSTD_RECOVERY_KEY, or else from prompts.
    """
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
        asyncio.run(
            restore_from_kit(run_dir, source, may_remove_apps=remove_apps, with_new_keys=new_keys, is_drill=is_drill)
        )
    elif file is None:
        raise click.UsageError("pass FILE or --from URL")
    elif any((key_file, region, ca_file, prefix, time_text, version, allow_partial)):
        raise click.UsageError(
            "--key-file, --region, --ca, --prefix, --at, --kit-version and --allow-partial need --from"
        )
    elif app is None:
        if overwrite:
            raise click.UsageError("--overwrite needs --app")
        asyncio.run(
            restore(
                run_dir, file, may_remove_apps=remove_apps, identity=identity, with_new_keys=new_keys, is_drill=is_drill
            )
        )
    elif remove_apps or new_keys or is_drill:
        raise click.UsageError("--app cannot be combined with --remove-apps, --new-keys or --drill")
    else:
        asyncio.run(restore_app(run_dir, file, app, may_overwrite=overwrite, identity=identity))


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    return rootcommand.run(restore_command, argv)


if __name__ == "__main__":
    sys.exit(main())
