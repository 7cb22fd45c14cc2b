"""`hostd backup`: write all cluster state that cannot be recreated to one file.

A backup contains the store's keys (except those that describe the current nodes and jobs), a dump of each database,
the apps' volumes, and all blobs. It omits images, which can be built or pulled again, build caches, per-node volumes,
forks and logs. Apps keep running, but writes to a volume are paused while its snapshot is taken.

Apps are saved in groups, each under its lock (`app_groups`). A group's databases are dumped before its volumes are
copied, so the backup contains every file that a dumped row refers to.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import IO

import click
import msgspec

from controller import tables
from controller.admin import rootcommand
from controller.admin.backup.app_groups import RecordsToSave, data_groups
from controller.admin.backup.archive import STORE_ENTRY, BackupIndex, BackupWriter
from controller.admin.backup.dumps import RootControllerClient, completion_entry, dump_entry
from controller.admin.backup.encryption import encrypting
from controller.admin.backup.inventory import omission_reason, readable_inventory
from controller.admin.backup.selection import BackupRecord, volumes_by_entry
from controller.admin.rootcommand import RootClients, print_line
from controller.blobstore.client import BlobClient
from controller.model.changes import AppHold
from controller.model.resources import Inventory
from controller.state.app_lock import hold_app_lock
from controller.state.fleet.volumes import problem_of
from controller.state.missing_blobs import find_missing
from controller.state.resources.records import is_visible
from controller.state.store import ControllerStore
from discovery.kit.cli import CliCommand, WriteFailed
from discovery.wire.errors import Conflict, Invalid, NotFound, ServiceError, Unavailable
from hostd.tables import NODES
from hostd.types.limits import MIB
from hostd.types.volumes import SnapshotOutcome, VolumeRecord

DEFAULT_PAUSE_MAX_S = 60
BUSY_TIMEOUT_S = 300.0
"""How long to wait for the lock of a group of apps. Later deploys queue behind the backup, so they cannot starve it."""
_BLOB_FAILURES_MAX = 3
"""The number of consecutive blobs that may fail before the rest are omitted, since each can take a timeout."""


def _print_omitted_resources(inventory: Inventory) -> None:
    for resource in inventory.resources.values():
        if is_visible(resource) and (reason := omission_reason(resource)):
            click.echo(f"Database {resource.name} is not included: {reason}.", err=True)  # stdout may be the backup


async def _save_databases(clients: RootClients, inventory: Inventory, app_ids: set[str], archive: BackupWriter) -> None:
    """Add a dump of each resource of these apps to the archive, or record why it is missing."""
    client = RootControllerClient(clients)
    for name, resource in inventory.resources.items():
        if app_ids.isdisjoint(resource.attachments):
            continue
        if resource.appliance not in inventory.appliances:
            archive.add_missing(f"database {name} cannot be dumped, because the record of its server is unreadable")
            continue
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


def _print_outcome(volume: VolumeRecord, outcome: SnapshotOutcome) -> None:
    subject = f"Volume {volume.name} of app {volume.app_name}"
    if not outcome.is_instant:
        click.echo(
            f"{subject} was read while it was in use, because {outcome.error or '--max-pause is 0'}. "
            "Files that changed meanwhile, such as a database, may be inconsistent.",
            err=True,
        )
    if outcome.pause_s:
        click.echo(f"{subject} was paused for {outcome.pause_s:.2f} s.", err=True)


async def _save_volumes(
    clients: RootClients, records: Sequence[BackupRecord], app_ids: set[str], archive: BackupWriter, pause_max_s: int
) -> None:
    """Add each volume of these apps to the archive, or record why it is missing and how to fix that."""
    nodes = await NODES.list(clients.store)
    member_ids = nodes.names() - {id for id, node in nodes.readable.items() if node.is_superseded}
    for name, volume in volumes_by_entry(records).items():
        if volume.app_id not in app_ids:
            continue
        if volume.host_id not in member_ids:
            archive.add_missing(problem_of(volume, "removed"))
            continue
        async with clients.node(volume.host_id) as host, AsyncExitStack() as stack:
            try:
                outcome, content = await stack.enter_async_context(
                    host.back_up_volume(volume.name_on_host, pause_max_s)
                )
                await archive.add(name, content)
            except NotFound:
                archive.add_missing(problem_of(msgspec.structs.replace(volume, state="missing"), "up"))
            except ServiceError as error:
                archive.add_missing(
                    f"volume {volume.name} of app {volume.app_name} cannot be read from node {volume.host_id} "
                    f"({error.message}). Take another backup when that node is working again"
                )
            else:
                if outcome:
                    _print_outcome(volume, outcome)


async def _save_group(
    clients: RootClients, to_save: RecordsToSave, app_ids: set[str], archive: BackupWriter, pause_max_s: int
) -> None:
    """Save the data of a group of apps under their lock. Without the lock, save it anyway and record the risk."""

    async def save_data() -> None:
        await _save_databases(clients, readable_inventory(to_save.records), app_ids, archive)
        await _save_volumes(clients, to_save.records, app_ids, archive, pause_max_s)

    def report(line: str) -> None:
        click.echo(f"{to_save.describe(app_ids)}: {line}", err=True)

    hold = AppHold(app_ids=tuple(sorted(app_ids)), description="`hostd backup`")
    saving = None
    try:
        async with hold_app_lock(clients.store, hold, timeout_s=BUSY_TIMEOUT_S, report=report):
            await to_save.update(clients.store, app_ids)
            # A lost lock cancels this block. The data is still worth having, so a separate task saves it.
            saving = asyncio.ensure_future(save_data())
            await asyncio.wait([saving])
    except ServiceError as error:
        steps = [*(remedy.sentence() for remedy in error.remedies), "Take another backup"]
        archive.add_missing(
            f"the code and the data of {to_save.describe(app_ids)} may not belong together ({error.message}). "
            + ". ".join(steps)
        )
    await (saving or save_data())


async def _copy_blobs(blobs: BlobClient, archive: BackupWriter) -> tuple[set[str], list[ServiceError]]:
    """Add the blobs of the reachable instances. Return their digests, and the errors."""
    saved_digests: set[str] = set()
    failure_count = 0
    locations, errors = await blobs.locate_reachable()
    for digest, urls in locations.items():
        try:
            async with blobs.stream(digest, urls) as content:
                await archive.add(f"blobs/{digest.removeprefix('sha256:')}", content)
        except NotFound:
            continue  # garbage collected since the listing
        except ServiceError as error:
            errors.append(error)
            if (failure_count := failure_count + 1) == _BLOB_FAILURES_MAX:
                break
        else:
            saved_digests.add(digest)
            failure_count = 0
    return saved_digests, errors


async def _save_blobs(clients: RootClients, records: Sequence[BackupRecord], archive: BackupWriter) -> None:
    """Add every blob that can be read. Record those that an app needs and that are missing, with the reason."""
    saved_digests: set[str] = set()
    try:
        async with await clients.blobstore() as blobs:  # One connection per instance, not one per blob.
            saved_digests, errors = await _copy_blobs(blobs, archive)
    except ServiceError as error:
        errors = [error]
    missing = find_missing({record.key: record.value for record in records}, saved_digests)
    if errors:
        archive.add_missing(
            f"some blobs may be missing ({errors[-1].message}). Take another backup when that is working again"
        )
    for condition in missing:
        archive.add_missing(condition.message if errors else f"{condition.message}. {condition.hint}")


async def _encode_lines(records: Iterable[BackupRecord]) -> AsyncIterator[bytes]:
    for record in records:
        yield msgspec.json.encode(record) + b"\n"


async def save(run_dir: Path, file: IO[bytes], pause_max_s: int = DEFAULT_PAUSE_MAX_S) -> BackupIndex:
    """Write a backup of the cluster to `file`. Raises `ServiceError` if the store is unreachable."""
    archive = BackupWriter(file)
    async with rootcommand.connect(run_dir) as clients:
        items = (await clients.store.range("")).items
        to_save = RecordsToSave(items)
        _print_omitted_resources(readable_inventory(items))
        if names := [deleted.app.name for deleted in await ControllerStore(clients.store).trashed_apps()]:
            click.echo(f"Deleted apps are not included: {', '.join(names)}.", err=True)
        if names := sorted(app.name for app in tables.APPS.decode_all(items).readable.values() if app.fork):
            click.echo(f"Forks are not included: {', '.join(names)}.", err=True)
        for app_ids in data_groups(to_save.records):
            await _save_group(clients, to_save, app_ids, archive, pause_max_s)
        records = to_save.records
        await archive.add(STORE_ENTRY, _encode_lines(records))
        for error in filter(None, map(tables.CATALOG.error_of, records)):
            archive.add_missing(
                f"{error.message}. It was saved as it is, without any volume or database that it describes. "
                "Repair it as `hostd doctor` describes, and take another backup"
            )
        await _save_blobs(clients, records, archive)
    return archive.finish()


def _save_to_file(run_dir: Path, path: Path, recipients: Sequence[str], pause_max_s: int) -> BackupIndex:
    """Write a backup to a temporary file, sync it and rename it, so that `path` is never incomplete."""
    if path.exists():
        raise Conflict(f"{path} exists", hint="choose another name")
    temp_path = path.with_name(f".{path.name}.{os.getpid()}.tmp")
    try:
        with os.fdopen(os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            with encrypting(file, recipients) as stream:
                index = asyncio.run(save(run_dir, stream, pause_max_s))
            file.flush()
            os.fsync(file.fileno())
        temp_path.rename(path)
    except OSError as error:
        raise WriteFailed(path, error) from error
    finally:
        with contextlib.suppress(OSError):  # must not replace the error above
            temp_path.unlink()
    return index


def back_up(run_dir: Path, name: str, recipients: Sequence[str] = (), pause_max_s: int = DEFAULT_PAUSE_MAX_S) -> None:
    """Write a backup to the file `name`, or to stdout for `-`. Raises `Unavailable` afterwards if it is incomplete."""
    rootcommand.require_access(run_dir)
    if name == "-":
        if sys.stdout.isatty():
            raise Invalid("refusing to write a backup to a terminal", hint="hostd backup - | ssh other 'cat >FILE'")
        with encrypting(sys.stdout.buffer, recipients) as stream:
            index = asyncio.run(save(run_dir, stream, pause_max_s))
        sys.stdout.buffer.flush()
    else:
        path = Path(name)
        index = _save_to_file(run_dir, path, recipients, pause_max_s)
        print_line(f"{path}: {index}, {path.stat().st_size / MIB:.1f} MiB")
    if index.missing:
        raise Unavailable("the backup is incomplete: " + "; ".join(index.missing))


@click.command(
    "hostd backup",
    cls=CliCommand,
    example="hostd backup /root/cluster.tar.zst",
    epilog="Exits with 69 if databases, volumes or blobs are missing from the backup, or if an app's code and data "
    "may not belong together, with 74 if FILE cannot be written, and with 75 if it exists.",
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
@click.option(
    "--max-pause",
    "pause_max_s",
    type=click.IntRange(0, 86400),
    default=DEFAULT_PAUSE_MAX_S,
    metavar="SECONDS",
    help="How long writes to a volume may be paused for its snapshot. A volume that needs longer is read while it is "
    f"in use. Default: {DEFAULT_PAUSE_MAX_S}.",
)
def backup_command(run_dir: Path, file: str, recipients: Sequence[str], pause_max_s: int) -> None:
    """Back up the cluster to one file.

    The backup contains the cluster's keys and all apps, with their databases, volumes, slugs and git repositories.
    """
    back_up(run_dir, file, recipients, pause_max_s)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    return rootcommand.run(backup_command, argv)


if __name__ == "__main__":
    sys.exit(main())
