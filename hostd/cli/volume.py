"""`hostd volume`: manage this host's persistent volumes and their snapshots."""

from __future__ import annotations

from urllib.parse import quote

import click

from discovery.kit.cli import CliGroup
from discovery.wire.errors import Invalid
from hostd.cli.options import json_option
from hostd.cli.output import format_age, format_mib, print_list
from hostd.cli.target import SLOW_TIMEOUT_S, DaemonTarget
from hostd.types.disk_usage import DiskUsageEntry
from hostd.types.limits import MIB
from hostd.types.volumes import VOLUME_MAX_BYTES, VOLUME_MIN_BYTES, Volume, VolumeSnapshot

_COPY_TIMEOUT_S = 3600.0


def _volume_path(volume: str) -> str:
    return f"/volumes/{quote(volume, safe='')}"


def _snapshot_path(volume: str, snapshot: str) -> str:
    return f"{_volume_path(volume)}/snapshots/{quote(snapshot, safe='')}"


@click.group("volume", cls=CliGroup, aliases={"ls": "list", "rm": "remove"}, example="hostd volume list")
def volume_group() -> None:
    """Manage volumes and their snapshots."""


@volume_group.command("list", example="hostd volume list")
@json_option
@click.pass_obj
def list_volumes(target: DaemonTarget, as_json: bool) -> None:
    """List volumes (alias: ls)."""
    volumes = target.client().request("GET", "/volumes", into=list[Volume])
    rows = [
        (
            volume.name,
            volume.app or "-",
            format_mib(volume.size_bytes) if volume.size_bytes else "unlimited",
            ",".join(volume.used_by) or "-",
            volume.path,
        )
        for volume in volumes
    ]
    print_list(volumes, ("NAME", "APP", "SIZE", "USED BY", "PATH"), rows, as_json=as_json)


@volume_group.command("df", example="hostd volume df")
@json_option
@click.pass_obj
def show_volume_usage(target: DaemonTarget, as_json: bool) -> None:
    """Show the disk usage of volumes and snapshots."""
    usages = target.client(SLOW_TIMEOUT_S).request("GET", "/df", into=list[DiskUsageEntry], query={"volumes": ""})
    rows = [(usage.kind, format_mib(usage.size_bytes)) for usage in usages]
    print_list(usages, ("NAME", "SIZE"), rows, as_json=as_json)


@volume_group.command("remove", example="hostd volume remove data")
@click.argument("volume")
@click.pass_obj
def remove_volume(target: DaemonTarget, volume: str) -> None:
    """Delete an unused volume (alias: rm)."""
    target.client(SLOW_TIMEOUT_S).request("DELETE", _volume_path(volume))
    print(f"volume {volume} removed")


@volume_group.command("resize", example="hostd volume resize data 20480")
@click.argument("volume")
@click.argument("size_mib", type=int, metavar="MIB")
@click.pass_obj
def resize_volume(target: DaemonTarget, volume: str, size_mib: int) -> None:
    """Grow a volume, or set the size limit of an unused one."""
    if not VOLUME_MIN_BYTES <= size_mib * MIB <= VOLUME_MAX_BYTES:
        hint = f"use {VOLUME_MIN_BYTES // MIB} to {VOLUME_MAX_BYTES // MIB} MiB"
        raise Invalid(f"invalid volume size {size_mib} MiB", hint=hint)
    path, query = _volume_path(volume) + "/resize", {"size_bytes": str(size_mib * MIB)}
    resized_volume = target.client(_COPY_TIMEOUT_S).request("POST", path, into=Volume, query=query)
    print(f"volume {resized_volume.name} resized to {format_mib(resized_volume.size_bytes)}")


@volume_group.command("snapshots", example="hostd volume snapshots data")
@click.argument("volume", required=False)
@json_option
@click.pass_obj
def list_snapshots(target: DaemonTarget, volume: str | None, as_json: bool) -> None:
    """List the snapshots of one volume, or of all volumes."""
    path = _volume_path(volume) + "/snapshots" if volume else "/snapshots"
    snapshots = target.client().request("GET", path, into=list[VolumeSnapshot])
    rows = [(snapshot.volume, snapshot.name, format_age(snapshot.created_at)) for snapshot in snapshots]
    print_list(snapshots, ("VOLUME", "SNAPSHOT", "AGE"), rows, as_json=as_json)


@volume_group.command("snapshot", example="hostd volume snapshot data before-upgrade")
@click.argument("volume")
@click.argument("snapshot")
@click.option("--freeze", is_flag=True, help="Freeze the jobs that use the volume during the copy, instead of failing.")
@click.pass_obj
def create_snapshot(target: DaemonTarget, volume: str, snapshot: str, freeze: bool) -> None:
    """Take a snapshot of a volume."""
    path, query = _snapshot_path(volume, snapshot), {"freeze": ""} if freeze else None
    new_snapshot = target.client(_COPY_TIMEOUT_S).request("PUT", path, into=VolumeSnapshot, query=query)
    frozen_note = (
        f" ({', '.join(new_snapshot.frozen_job_ids)} frozen during the copy)" if new_snapshot.frozen_job_ids else ""
    )
    print(f"snapshot {new_snapshot.name} of volume {new_snapshot.volume} created{frozen_note}")


@volume_group.command("restore", example="hostd volume restore data before-upgrade")
@click.argument("volume")
@click.argument("snapshot")
@click.pass_obj
def restore_snapshot(target: DaemonTarget, volume: str, snapshot: str) -> None:
    """Restore an unused volume from a snapshot."""
    target.client(_COPY_TIMEOUT_S).request("POST", _snapshot_path(volume, snapshot) + "/restore")
    print(f"volume {volume} restored from snapshot {snapshot}")


@volume_group.command("remove-snapshot", example="hostd volume remove-snapshot data before-upgrade")
@click.argument("volume")
@click.argument("snapshot")
@click.pass_obj
def remove_snapshot(target: DaemonTarget, volume: str, snapshot: str) -> None:
    """Delete a snapshot."""
    target.client(SLOW_TIMEOUT_S).request("DELETE", _snapshot_path(volume, snapshot))
    print(f"snapshot {snapshot} of volume {volume} removed")
