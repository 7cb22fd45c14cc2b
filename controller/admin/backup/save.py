"""`hostd backup`: write all cluster state that cannot be recreated to one file.

A backup contains the store's keys (except those that describe the current nodes and jobs), a dump of each database,
the apps' volumes, and all blobs. It omits images, which can be built or pulled again, build caches, per-node volumes
and logs. Apps keep running, but a job that writes to a volume is frozen while that volume is copied.

Databases are dumped before volumes are copied, so the backup contains every file that a dumped row refers to.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import sys
from collections.abc import AsyncIterator, Collection, Iterable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import IO

import click
import msgspec

from controller.admin import rootcommand
from controller.admin.backup.archive import BackupIndex, BackupWriter
from controller.admin.backup.dumps import RootResourceClient, completion_entry, dump_entry
from controller.admin.backup.encryption import encrypting
from controller.admin.backup.inventory import inventory_values, omission_reason, portable_inventory
from controller.admin.bootstrap.actions import BOOTSTRAP_PREFIX
from controller.admin.bootstrap.command import BUCKET_OUTPUT
from controller.admin.bootstrap.dashboard import DASHBOARD_PROBLEM_KEY
from controller.admin.rootcommand import RootClients, print_line
from controller.model.resources import Inventory
from controller.model.volume_backups import VOLUME_BACKUP_PROBLEMS_KEY, VOLUME_BACKUPS_PREFIX
from controller.resources.inventory import decode_inventory
from controller.resources.records import is_visible
from controller.resources.store_keys import APPLIANCE_DATA_PREFIX, IMAGES_PREFIX, INVENTORY_PREFIX
from controller.scheduler import ports
from controller.scheduler.volumes import problem_of
from controller.state import keyspace
from controller.state.missing_blobs import find_missing
from controller.state.store import ControllerStore
from controller.state.validation import SYSTEM_META_KEY
from controller.types import REPOSITORY_KEY_PREFIX
from discovery.types import KeyValue
from discovery.wire.cli import CliCommand, WriteFailed
from discovery.wire.errors import Conflict, Invalid, NotFound, ServiceError, Unavailable
from hostd import cluster_version
from hostd.client import NodeRecords
from hostd.types import (
    LOG_DRAINS_PREFIX,
    MIB,
    NODES_PREFIX,
    PROBLEMS_PREFIX,
    REDUNDANT_VOLUMES_KEY,
    UPDATES_PREFIX,
    VolumeRecord,
)
from router.client import (
    ACME_WORK_PREFIX,
    CERTIFICATES_PREFIX,
    INTERNAL_PREFIX,
    POLICIES_PREFIX,
    PORTS_REPLIES_PREFIX,
    PORTS_REQUEST_KEY,
    ROUTES_PREFIX,
)

_EXCLUDED_PREFIXES = (
    NODES_PREFIX.removesuffix("nodes/"),
    keyspace.TOMBSTONES_PREFIX,
    keyspace.EVENTS_PREFIX,
    keyspace.WAITING_REASONS_KEY,
    keyspace.LEADER_KEY,
    keyspace.MONITOR_PREFIX,
    keyspace.ALERT_CHANNEL_PROBLEMS_PREFIX,
    keyspace.CERTIFICATE_PROBLEMS_KEY,
    ports.RESERVATIONS_PREFIX,
    UPDATES_PREFIX,
    keyspace.RESTORE_JOURNALS_PREFIX,
    INVENTORY_PREFIX,  # replaced by `portable_inventory`
    keyspace.RESOURCE_ENV_PREFIX,  # derived from the inventory
    APPLIANCE_DATA_PREFIX,
    IMAGES_PREFIX,
    INTERNAL_PREFIX,
    PORTS_REQUEST_KEY,
    PORTS_REPLIES_PREFIX,
    REDUNDANT_VOLUMES_KEY,
    ACME_WORK_PREFIX,
    PROBLEMS_PREFIX + "acme",
    DASHBOARD_PROBLEM_KEY,
    PROBLEMS_PREFIX + "resources",
    VOLUME_BACKUPS_PREFIX,  # refers to repositories and nodes
    VOLUME_BACKUP_PROBLEMS_KEY,
    BOOTSTRAP_PREFIX + BUCKET_OUTPUT,  # two clusters that share a bucket prefix would delete each other's blobs
)
_ID_PREFIXES = (
    keyspace.TRASH_PREFIX,
    keyspace.ROUTE_MOVES_PREFIX,
    keyspace.PARKED_PREFIX,
    keyspace.FORMATIONS_PREFIX,
    keyspace.VOLUMES_PREFIX,
    keyspace.SCHEDULES_PREFIX,
    keyspace.AUTOSCALE_RULES_PREFIX,
    keyspace.RELEASES_PREFIX,
    keyspace.RELEASE_NUMBERS_PREFIX,
    keyspace.OUTCOMES_PREFIX,
    keyspace.DEPLOYMENT_EVENTS_PREFIX,
    keyspace.WEBHOOKS_PREFIX,
    LOG_DRAINS_PREFIX,
    POLICIES_PREFIX,
    REPOSITORY_KEY_PREFIX,
)
"""The prefixes of the records that a deleted app keeps. Each is followed by the ID of the app or of a deployment."""


class BackupRecord(msgspec.Struct, frozen=True):
    """A store key and its value."""

    key: str
    value: bytes


def _without_deleted_apps(items: Sequence[KeyValue]) -> list[KeyValue]:
    """Omit the records of deleted apps. Users, keys and other apps that only refer to such an app remain."""
    prefixes = keyspace.TRASH_PREFIX, keyspace.TOMBSTONES_PREFIX
    ids = {item.key.rpartition("/")[2] for item in items if item.key.startswith(prefixes)}

    def is_owned(item: KeyValue) -> bool:
        if item.key.startswith((keyspace.DEPLOYMENTS_PREFIX, ROUTES_PREFIX, CERTIFICATES_PREFIX)):
            return any(f'"{field}":"{id}"'.encode() in item.value for id in ids for field in ("app_id", "owner"))
        suffixes = (item.key.removeprefix(prefix) for prefix in _ID_PREFIXES if item.key.startswith(prefix))
        return any(re.split(r"[/.]", suffix)[0] in ids for suffix in suffixes)

    ids |= {
        item.key.rpartition("/")[2]
        for item in items
        if item.key.startswith(keyspace.DEPLOYMENTS_PREFIX) and is_owned(item)
    }
    return [item for item in items if not is_owned(item)]


def portable_records(items: Sequence[KeyValue]) -> list[BackupRecord]:
    """Return the records that are valid on another cluster.

    This excludes node state, keys with a lease, deleted apps, system apps and appliances. A record belongs to an
    excluded app if its key or value contains the random ID of that app or of one of its deployments.
    """

    def contains_any_id(ids: Collection[str], item: KeyValue) -> bool:
        if item.key.startswith(keyspace.AUDIT_PREFIX):  # The audit log outlives the apps that it names.
            return False
        return any(id in item.key or id.encode() in item.value for id in ids)

    def with_prefix(prefix: str) -> list[KeyValue]:
        return [item for item in items if item.key.startswith(prefix)]

    items = _without_deleted_apps(items)
    excluded_ids = {
        msgspec.json.decode(item.value, type=dict[str, str])["id"] for item in with_prefix(f"{BOOTSTRAP_PREFIX}app-")
    }
    inventory = decode_inventory((item.key, item.value) for item in items)
    excluded_ids |= {appliance.id for appliance in inventory.appliances.values()}
    app_values = {item.key.removeprefix(keyspace.APPS_PREFIX): item.value for item in with_prefix(keyspace.APPS_PREFIX)}
    excluded_ids |= {
        id for id, value in app_values.items() if SYSTEM_META_KEY in msgspec.json.decode(value).get("meta", {})
    }
    excluded_ids |= {
        item.key.removeprefix(keyspace.DEPLOYMENTS_PREFIX)
        for item in with_prefix(keyspace.DEPLOYMENTS_PREFIX)
        if contains_any_id(excluded_ids, item)
    }
    records = [
        BackupRecord(item.key, item.value)
        for item in items
        if not item.lease and not item.key.startswith(_EXCLUDED_PREFIXES) and not contains_any_id(excluded_ids, item)
    ]
    values = inventory_values(portable_inventory(inventory, app_values.keys() - excluded_ids))
    return records + [BackupRecord(key, value) for key, value in values.items()]


def volumes_by_entry(records: Iterable[BackupRecord]) -> dict[str, VolumeRecord]:
    """Return the volumes that hold data, keyed by their entry name in the archive, `volumes/APP/NAME`."""
    values = (record.value for record in records if record.key.startswith(keyspace.VOLUMES_PREFIX))
    volumes = (msgspec.json.decode(value, type=VolumeRecord) for value in values)
    return {f"volumes/{volume.app_name}/{volume.name}": volume for volume in volumes if volume.has_data}


def _print_omitted_resources(inventory: Inventory) -> None:
    for resource in inventory.resources.values():
        if is_visible(resource) and (reason := omission_reason(resource)):
            click.echo(f"Database {resource.name} is not included: {reason}.", err=True)  # stdout may be the backup


async def _save_databases(clients: RootClients, inventory: Inventory, archive: BackupWriter) -> None:
    """Add a dump of each resource to the archive, or record why it is missing."""
    client = RootResourceClient(clients)
    for name, resource in inventory.resources.items():
        if resource.source:
            archive.add_missing(f"database {name} is an unfinished copy. Take another backup when it is ready")
            continue
        try:
            async with contextlib.aclosing(client.dump(min(resource.attachments), name)) as content:
                await archive.add(dump_entry(name), content)
        except ServiceError as error:
            archive.add_missing(
                f"database {name} cannot be dumped ({error.message}). Take another backup when it is working again"
            )
        else:
            archive.add_empty(completion_entry(name))


async def _save_volumes(clients: RootClients, records: Iterable[BackupRecord], archive: BackupWriter) -> None:
    """Add each volume to the archive, or record why it is missing and how to fix that."""
    member_ids = {node.id for node in await NodeRecords(clients.store).list() if not node.is_superseded}
    for name, volume in volumes_by_entry(records).items():
        if volume.host_id not in member_ids:
            archive.add_missing(problem_of(volume, "removed"))
            continue
        async with clients.node(volume.host_id) as host, AsyncExitStack() as stack:
            try:
                content = await stack.enter_async_context(host.export_volume(volume.name_on_host))
            except NotFound:
                archive.add_missing(problem_of(msgspec.structs.replace(volume, state="missing"), "up"))
            except Unavailable as error:
                archive.add_missing(
                    f"volume {volume.name} of app {volume.app_name} cannot be read from node {volume.host_id} "
                    f"({error.message}). Take another backup when that node is working again"
                )
            else:
                await archive.add(name, content)


async def _encode_lines(records: Iterable[BackupRecord]) -> AsyncIterator[bytes]:
    for record in records:
        yield msgspec.json.encode(record) + b"\n"


async def save(run_dir: Path, file: IO[bytes]) -> BackupIndex:
    """Write a backup of the cluster to `file`. Raises `ServiceError` if the store or a blob store is unreachable."""
    archive = BackupWriter(file)
    async with rootcommand.connect(run_dir) as clients:
        items = (await clients.store.range("")).items
        records = portable_records(items)
        inventory = decode_inventory((record.key, record.value) for record in records)
        _print_omitted_resources(decode_inventory((item.key, item.value) for item in items))
        if names := [deleted.app.name for deleted in await ControllerStore(clients.store).trashed_apps()]:
            click.echo(f"Deleted apps are not included: {', '.join(names)}.", err=True)
        version = await cluster_version.current(clients.store)
        await archive.add("store", _encode_lines(records))
        await _save_databases(clients, inventory, archive)
        await _save_volumes(clients, records, archive)
        blobs = await clients.blobstore()
        saved_digests = set()
        for digest, urls in (await blobs.locate_all()).items():
            with contextlib.suppress(NotFound):  # garbage collected since the listing
                async with blobs.stream(digest, urls) as content:
                    await archive.add(f"blobs/{digest.removeprefix('sha256:')}", content)
                saved_digests.add(digest)
        for condition in find_missing({record.key: record.value for record in records}, saved_digests):
            archive.add_missing(f"{condition.message}. {condition.hint}")
    return archive.finish(has_databases=bool(inventory.resources), cluster_version=version)


def _save_to_file(run_dir: Path, path: Path, recipients: Sequence[str]) -> BackupIndex:
    """Write a backup to a temporary file, sync it and rename it, so that `path` is never incomplete."""
    if path.exists():
        raise Conflict(f"{path} exists", hint="choose another name")
    temp_path = path.with_name(f".{path.name}.{os.getpid()}.tmp")
    try:
        with os.fdopen(os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            with encrypting(file, recipients) as stream:
                index = asyncio.run(save(run_dir, stream))
            file.flush()
            os.fsync(file.fileno())
        temp_path.rename(path)
    except OSError as error:
        raise WriteFailed(path, error) from error
    finally:
        with contextlib.suppress(OSError):  # must not replace the error above
            temp_path.unlink()
    return index


def back_up(run_dir: Path, name: str, recipients: Sequence[str] = ()) -> None:
    """Write a backup to the file `name`, or to stdout for `-`. Raises `Unavailable` afterwards if it is incomplete."""
    rootcommand.require_access(run_dir)
    if name == "-":
        if sys.stdout.isatty():
            raise Invalid("refusing to write a backup to a terminal", hint="hostd backup - | ssh other 'cat >FILE'")
        with encrypting(sys.stdout.buffer, recipients) as stream:
            index = asyncio.run(save(run_dir, stream))
        sys.stdout.buffer.flush()
    else:
        path = Path(name)
        index = _save_to_file(run_dir, path, recipients)
        print_line(f"{path}: {index}, {path.stat().st_size / MIB:.1f} MiB")
    if index.missing:
        raise Unavailable("the backup is incomplete: " + "; ".join(index.missing))


@click.command(
    "hostd backup",
    cls=CliCommand,
    example="hostd backup /root/cluster.tar.zst",
    epilog="Exits with 69 if databases, volumes or blobs are missing from the backup, with 74 if FILE cannot be "
    "written, and with 75 if it exists.",
)
@rootcommand.run_dir_option
@click.argument("file", type=click.Path(allow_dash=True), help="A new file, or - for standard output.")
@click.option(
    "--encrypt-to",
    "recipients",
    multiple=True,
    metavar="RECIPIENT",
    help="Encrypt with age to this age or SSH public key. Repeatable.",
)
def backup_command(run_dir: Path, file: str, recipients: Sequence[str]) -> None:
    """Back up the cluster to one file.

    The backup contains the cluster's keys and all apps, with their databases, volumes, slugs and git repositories.
    """
    back_up(run_dir, file, recipients)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    return rootcommand.run(backup_command, argv)


if __name__ == "__main__":
    sys.exit(main())
