"""`flynn volume list|add|remove|move|reset`: folders of an app that outlive its processes and releases."""

from __future__ import annotations

import time
from argparse import Namespace

import msgspec

from controller.cli import output
from controller.cli.app import current_release
from controller.cli.command import YES, Failed, argument, command
from controller.cli.deployment import AWAY_S, change
from controller.cli.limit import format_size, parse_size, process_of, with_processes
from controller.cli.session import Session
from controller.types import AppVolume, MoveVolume, Release
from discovery.wire import clock
from discovery.wire.errors import AlreadyExists, Invalid, NotFound, Unavailable
from hostd.types import VolumeMount

_NAME = argument("name", metavar="NAME", help="as `flynn volume` lists it")


@command("volume list", "flynn volume", has_json=True, needs_app=True)
def show(session: Session, arguments: Namespace) -> None:
    """List the app's volumes: where its processes see them, which node has the data, and whether it is up."""
    volumes = _volumes(session)
    if arguments.is_json:
        output.print_json(list(volumes.values()))
        return
    rows = []
    if release := current_release(session):
        for kind, process in sorted(release.processes.items()):
            for mount in process.volumes:
                name = _plain(release, mount)
                where = ("every node", "") if process.is_global else _location(volumes.get(name))
                rows.append((name, mount.path, kind, format_size(mount.size_bytes), *where))
    used = {row[0] for row in rows}
    rows += [(name, "", "none", "", *_location(volume)) for name, volume in volumes.items() if name not in used]
    output.table(("NAME", "PATH", "TYPE", "SIZE", "NODE", "STATE"), rows)
    for volume in volumes.values():
        if volume.problem:
            print(volume.problem)
        elif volume.error:
            print(f"the last move of volume {volume.name} failed: {volume.error}")


def _volumes(session: Session) -> dict[str, AppVolume]:
    return {each.name: each for each in session.request("GET", session.app_path("volumes"), list[AppVolume])}


def _location(volume: AppVolume | None) -> tuple[str, str]:
    """Return the NODE and STATE columns."""
    if volume is None or volume.state == "new":
        return "none yet", ""
    state = "unavailable" if volume.state == "ready" and volume.node_state != "up" else volume.state
    return f"{volume.host_id} ({volume.node_state})", f"moving to {volume.moving_to}" if volume.moving_to else state


@command(
    "volume add",
    "flynn volume add data:/data",
    argument("volume", metavar="NAME:PATH", help="a name of your choice, and the folder in the app's processes"),
    argument("-s", "--size", metavar="SIZE", default="", help="how much it can hold, such as 20G (default: 10G)"),
    argument("-t", "--type", metavar="TYPE", default="", help="for this process type only (default: for all)"),
    needs_app=True,
)
def add(session: Session, arguments: Namespace) -> None:
    """Give the app a folder that outlives its processes.

    Makes a release and deploys it. `flynn run` sees the folder, too. A volume is on one node, and the processes that
    have it run there.
    """
    name, _, path = arguments.volume.partition(":")
    if not name or not path.startswith("/") or path == "/":
        raise Invalid(f"{arguments.volume!r} is not NAME:PATH", hint="such as: flynn volume add data:/data")
    mount = VolumeMount(name=name, path=path, size_bytes=parse_size(arguments.size) if arguments.size else 0)
    current = current_release(session)
    kinds = [arguments.type] if arguments.type else sorted(current.processes if current else ()) or ["web"]
    processes = {kind: process_of(current, kind) for kind in kinds}
    for kind, process in processes.items():
        if any(each.path == path for each in process.volumes):
            raise AlreadyExists(f"{kind} has a volume at {path}", hint="flynn volume lists them")
        processes[kind] = msgspec.structs.replace(process, volumes=(*process.volumes, mount))
    change(session, current, with_processes(current, processes))


@command(
    "volume remove",
    "flynn volume remove data",
    _NAME,
    needs_app=True,
)
def remove(session: Session, arguments: Namespace) -> None:
    """Take a volume out of the app's processes.

    Makes a release and deploys it. The data stays until the app is deleted: `flynn volume add` brings it back.
    """
    current = current_release(session)
    processes = {}
    if current:
        for kind, process in current.processes.items():
            kept = tuple(mount for mount in process.volumes if _plain(current, mount) != arguments.name)
            if kept != process.volumes:
                processes[kind] = msgspec.structs.replace(process, volumes=kept)
    if not processes:
        raise NotFound(f"no process has a volume {arguments.name!r}", hint="flynn volume lists them")
    change(session, current, with_processes(current, processes))


@command(
    "volume move",
    "flynn volume move data node2",
    _NAME,
    argument("node", metavar="NODE", help="as `hostd nodes` lists it"),
    needs_app=True,
)
def move(session: Session, arguments: Namespace) -> None:
    """Move a volume to another node.

    The processes that use it are stopped while it is copied. Other volumes of these processes move with it. The
    original is deleted only after the copy is verified. If either node fails, the volume stays where it was.

    The move continues if this command is interrupted. To cancel it, move the volume to the node that it is on.
    """
    path = session.app_path("volumes", arguments.name, "node")
    moving = [each.name for each in session.request("PUT", path, list[AppVolume], MoveVolume(host_id=arguments.node))]
    if not moving:
        print(f"Volume {arguments.name} stays on {arguments.node}")
        return
    print(f"Moving {', '.join(moving)} to {arguments.node}; processes are stopped meanwhile", flush=True)
    for volume in _wait_for_moves(session, moving):
        if volume.host_id != arguments.node:
            reason = volume.error or "it was reset"
            raise Failed(f"volume {volume.name} was not moved: {reason}", "`flynn volume` shows where it is")
        print(f"Volume {volume.name} is on {volume.host_id}")


def _wait_for_moves(session: Session, names: list[str]) -> list[AppVolume]:
    """Return the volumes once none is moving. Raises `Unavailable` if no controller answers for `AWAY_S`."""
    heard_s = clock.monotonic_s()
    with output.Waiting("the copy"):
        while True:
            try:
                found = session.client.request("GET", session.app_path("volumes"), into=list[AppVolume])
                volumes, heard_s = [each for each in found if each.name in names], clock.monotonic_s()
                if not any(each.moving_to for each in volumes):
                    return volumes
            except Unavailable:
                if clock.monotonic_s() - heard_s > AWAY_S:
                    raise
            time.sleep(0.3)


@command("volume reset", "flynn volume reset data -y", _NAME, YES, needs_app=True)
def reset(session: Session, arguments: Namespace) -> None:
    """Replace a volume with an empty one.

    Use it to start an app whose volume is lost. The processes that use the volume are restarted. If its node is up,
    the old data is deleted. Otherwise it stays on that node's disk and is never used again.
    """
    question = f"Discard all data in volume {arguments.name} of {session.app}?"
    if not arguments.is_yes and not output.is_asked(question, flag="-y"):
        raise Failed("nothing was reset")
    session.request("POST", session.app_path("volumes", arguments.name, "reset"))
    print(f"Volume {arguments.name} is reset; its processes start on an empty one")


def _plain(release: Release, mount: VolumeMount) -> str:
    """Return a volume's name as people know it: the controller puts the app's id before it."""
    return mount.name.removeprefix(f"{release.app_id}.")
