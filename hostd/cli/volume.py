"""The host's persistent directories and their snapshots."""

from __future__ import annotations

import argparse
from typing import Any
from urllib.parse import quote

from discovery.wire.errors import Invalid
from hostd.cli.command import add, add_group
from hostd.cli.connect import caller_of
from hostd.cli.output import age, mebibytes, print_list
from hostd.types import MIB, VOLUME_BYTES_MAX, VOLUME_BYTES_MIN, DiskUse, Snapshot, Volume


def list_volumes(arguments: argparse.Namespace) -> None:
    volumes = caller_of(arguments).request("GET", "/volumes", into=list[Volume])
    rows = [
        (
            v.name,
            v.app or "-",
            mebibytes(v.size_bytes) if v.size_bytes else "no bound",
            ",".join(v.used_by) or "-",
            v.path,
        )
        for v in volumes
    ]
    print_list(arguments, volumes, ("NAME", "APP", "SIZE", "USED BY", "PATH"), rows)


def remove_volume(arguments: argparse.Namespace) -> None:
    caller_of(arguments, timeout_s=600.0).request("DELETE", "/volumes/" + quote(arguments.name, safe=""))
    print(f"volume {arguments.name} removed")


def resize_volume(arguments: argparse.Namespace) -> None:
    if not VOLUME_BYTES_MIN <= arguments.size * MIB <= VOLUME_BYTES_MAX:
        limits = f"{VOLUME_BYTES_MIN // MIB} to {VOLUME_BYTES_MAX // MIB} MiB"
        raise Invalid(f"a volume cannot hold {arguments.size} MiB", hint=limits)
    path, query = f"/volumes/{quote(arguments.name, safe='')}/resize", {"size_bytes": str(arguments.size * MIB)}
    made = caller_of(arguments, timeout_s=3600.0).request("POST", path, into=Volume, query=query)
    print(f"volume {made.name} can hold {mebibytes(made.size_bytes)}")


def _snapshots_path(name: str, snapshot: str) -> str:
    return f"/volumes/{quote(name, safe='')}/snapshots/{quote(snapshot, safe='')}"


def list_snapshots(arguments: argparse.Namespace) -> None:
    path = f"/volumes/{quote(arguments.name, safe='')}/snapshots" if arguments.name else "/snapshots"
    found = caller_of(arguments).request("GET", path, into=list[Snapshot])
    rows = [(each.volume, each.name, age(each.created_at)) for each in found]
    print_list(arguments, found, ("VOLUME", "SNAPSHOT", "AGE"), rows)


def make_snapshot(arguments: argparse.Namespace) -> None:
    query = {"freeze": ""} if arguments.freeze else None
    path = _snapshots_path(arguments.name, arguments.snapshot)
    made = caller_of(arguments, timeout_s=3600.0).request("PUT", path, into=Snapshot, query=query)
    held = f", {', '.join(made.frozen)} held still meanwhile" if made.frozen else ""
    print(f"snapshot {made.name} of volume {made.volume} made{held}")


def restore_snapshot(arguments: argparse.Namespace) -> None:
    path = _snapshots_path(arguments.name, arguments.snapshot)
    caller_of(arguments, timeout_s=3600.0).request("POST", path + "/restore")
    print(f"volume {arguments.name} is what it was at {arguments.snapshot}")


def remove_snapshot(arguments: argparse.Namespace) -> None:
    caller_of(arguments, timeout_s=600.0).request("DELETE", _snapshots_path(arguments.name, arguments.snapshot))
    print(f"snapshot {arguments.snapshot} of volume {arguments.name} removed")


def measure_volumes(arguments: argparse.Namespace) -> None:
    found = caller_of(arguments, timeout_s=600.0).request("GET", "/df", into=list[DiskUse], query={"volumes": ""})
    print_list(arguments, found, ("NAME", "SIZE"), [(each.kind, mebibytes(each.size_bytes)) for each in found])


def declare(commands: Any) -> None:
    words = add_group(commands, "volume", "volumes and their snapshots", "The host's volumes.")
    for name in ("list", "ls"):
        add(words, name, list_volumes, "list the volumes", f"hostd volume {name}", has_json=True)
    add(words, "df", measure_volumes, "measure volumes and snapshots", "hostd volume df", has_json=True)
    for name in ("remove", "rm"):
        remove = add(words, name, remove_volume, "delete an unused volume", f"hostd volume {name} data")
        remove.add_argument("name", metavar="NAME")
    example = "hostd volume resize data 20480"
    resize = add(words, "resize", resize_volume, "let an unused volume hold more, or give it a bound", example)
    resize.add_argument("name", metavar="NAME")
    resize.add_argument("size", type=int, metavar="MIB")
    listing = add(words, "snapshots", list_snapshots, "list snapshots", "hostd volume snapshots data", has_json=True)
    listing.add_argument("name", nargs="?", default="", metavar="NAME")
    example = "hostd volume snapshot data before-upgrade"
    make = add(words, "snapshot", make_snapshot, "copy a volume as it is now", example)
    make.add_argument("--freeze", action="store_true", help="hold jobs that use it still meanwhile, do not refuse")
    example = "hostd volume restore data before-upgrade"
    restore = add(words, "restore", restore_snapshot, "make an unused volume what it was", example)
    example = "hostd volume remove-snapshot data before-upgrade"
    gone = add(words, "remove-snapshot", remove_snapshot, "delete a snapshot", example)
    for command in (make, restore, gone):
        command.add_argument("name", metavar="NAME")
        command.add_argument("snapshot", metavar="SNAPSHOT")
