"""`flynn volume`: manage an app's persistent volumes."""

from __future__ import annotations

import time

import click
from msgspec import UNSET

from controller.cli import output, volume_backups
from controller.cli.app import current_release
from controller.cli.change import patch_config
from controller.cli.options import discard_option, json_option, with_app, yes_option
from controller.cli.pending import print_pending
from controller.cli.session import RECONNECT_TIMEOUT_S, WITHOUT_SECRETS, Session
from controller.model.catalog import printable
from controller.model.config_patch import KEPT_VOLUME, KEPT_VOLUME_PATH, ConfigPatch, VolumeEdit, VolumeSizeEdit
from controller.model.endpoints.apps import GET_APP
from controller.model.endpoints.jobs import LIST_RETAINED_FILES
from controller.model.endpoints.volumes import LIST_VOLUMES, MOVE_VOLUME, RESET_VOLUME
from controller.model.limits import format_size, parse_size_bytes
from controller.model.projects import deployed_project
from controller.model.releases import Release
from controller.model.volumes import AppVolume, MoveVolume, VolumeResize
from discovery import clock
from discovery.kit.cli import CliGroup, CommandFailed
from discovery.text import format_bytes
from discovery.wire.errors import Invalid, Unavailable
from hostd.types.volumes import VolumeMount

_INODES_SHOWN_PERCENT = 50

group = CliGroup("volume", help="Manage an app's persistent volumes.", default_command="list")


@group.command("list", example="flynn volume")
@json_option
@with_app
def list_volumes(session: Session, is_json: bool) -> None:
    """List the app's volumes, with their mount points, sizes, usage, nodes and states.

    SIZE is the real size, once a job has used the volume. USED is as `df` shows it in a job.
    """
    volumes = session.send(LIST_VOLUMES(session.app, query={"usage": ""}))
    if is_json:
        output.print_json(volumes)
        return
    rows = []
    if release := current_release(session, WITHOUT_SECRETS):
        for process_type, process in sorted(release.processes.items()):
            for mount in process.volumes:
                name = _short_name(release, mount)
                copies = [volume for volume in volumes if volume.name == name]
                rows += [(name, mount.path, process_type, *_columns(copy, mount.size_bytes)) for copy in copies]
                if not copies:
                    node = "every node" if process.is_global else "none yet"
                    rows.append((name, mount.path, process_type, format_size(mount.size_bytes), "", node, ""))
    mounted_names = {row[0] for row in rows}
    rows += [(volume.name, "", "none", *_columns(volume, 0)) for volume in volumes if volume.name not in mounted_names]
    output.print_table(("NAME", "PATH", "TYPE", "SIZE", "USED", "NODE", "STATE"), rows)
    mounts = [mount for process in release.processes.values() for mount in process.volumes] if release else []
    for mount in dict.fromkeys(mount for mount in mounts if mount.kept_paths):
        print(f"{mount.path} keeps {', '.join(mount.kept_paths or ())}")
    for volume in volumes:
        if volume.problem:
            print(volume.problem)
        elif volume.error:
            print(f"the last move or resize of volume {volume.name} failed: {volume.error}")
    print_pending(session, "volumes")
    for report in volume_backups.fetch_reports(session) if volumes else ():
        volume_backups.print_notes(report)


def _columns(volume: AppVolume, stored_bytes: int) -> tuple[str, str, str, str]:
    """Return the SIZE, USED, NODE and STATE columns."""
    size_bytes, usage = volume.size_bytes or stored_bytes, volume.usage
    size = format_size(size_bytes) if size_bytes else ""
    if volume.state == "new":
        return size, "", "none yet", ""
    used = f"{format_bytes(usage.used_bytes)} ({usage.used_percent}%)" if usage else ""
    if usage and usage.inodes_used_percent > max(usage.used_percent, _INODES_SHOWN_PERCENT):
        used += f", {usage.inodes_used_percent}% of inodes"
    state = "unavailable" if volume.state == "ready" and volume.node_state != "up" else volume.state
    activity = f"moving to {volume.moving_to}" if volume.moving_to else "growing" if volume.growing_to_bytes else ""
    return size, used, f"{volume.host_id} ({volume.node_state})", activity or state


@group.command("add", example="flynn volume add data:/data")
@click.argument("volume", metavar="NAME:PATH", help="Name of the volume, and its mount point in the app's jobs.")
@click.option("-s", "--size", metavar="SIZE", help="Capacity, such as 20G. Default: 10G.")
@click.option("-t", "--type", "process_type", metavar="TYPE", help="Mount it only in this process type. Default: all.")
@discard_option
@with_app
def add(session: Session, volume: str, size: str | None, process_type: str | None) -> None:
    """Mount a persistent volume in the app's jobs.

    This creates and deploys a release. `flynn run` also mounts the volume. A volume is stored on one node, and the
    jobs that use it run on that node.
    """
    name, _, path = volume.partition(":")
    if not name or not path.startswith("/") or path == "/":
        raise Invalid(f"{volume!r} is not NAME:PATH", hint="for example: flynn volume add data:/data")
    size_bytes = parse_size_bytes(size) if size else 0
    edit = VolumeEdit(name=name, path=path, size_bytes=size_bytes, process_type=process_type or "")
    patch_config(session, ConfigPatch(volume=edit))


@group.command("keep", example="flynn volume keep /app/db.sqlite3 /app/uploads/")
@click.argument("paths", metavar="PATH...", nargs=-1, required=True, help="A file, or a directory with a final slash.")
@click.option("--from", "job_id", metavar="JOB", help="Take the content from this job of `flynn volume retained`.")
@discard_option
@with_app
def keep(session: Session, paths: tuple[str, ...], job_id: str | None) -> None:
    """Move files that the app writes among its code to a volume, with their current content.

    The volume is named `files`, and each path becomes a link into it. The job that has the data is paused from the
    start of the copy until its successor serves. If that fails, it continues with its own files. Scripts and code
    cannot be kept. The image must contain /bin/sh and tar.
    """
    if job_id == "":  # An unset variable in a script must not select the running job.
        raise Invalid("the value of --from is empty", hint="pass a job's ID, or omit the option")
    edit = VolumeEdit(name=KEPT_VOLUME, path=KEPT_VOLUME_PATH, kept_paths=paths, source_job_id=job_id or UNSET)
    patch_config(session, ConfigPatch(volume=edit))


@group.command("retained", example="flynn volume retained")
@json_option
@with_app
def retained(session: Session, is_json: bool) -> None:
    """List the ended jobs whose data files can still be fetched.

    When one of the app's processes ends, its node keeps the databases, uploads and other data files that it has written
    outside its volumes. They are kept for some days, unless space runs out. Nodes that are down are not listed.
    """
    records = session.send(LIST_RETAINED_FILES(session.app))
    if is_json:
        output.print_json(records)
        return
    rows = []
    for record in records:
        summary = record.summary
        paths = [*summary.data.paths, *summary.others.paths]
        unnamed_count = summary.data.count + summary.others.count - len(paths)
        files = printable(", ".join(paths)) + (f" and {unnamed_count} more" if unnamed_count else "")
        rows.append((record.job_id, output.format_age(record.ended_at), format_bytes(record.size_bytes), files))
    output.print_table(("JOB", "ENDED", "SIZE", "FILES"), rows)
    for gap in sorted({record.summary.gap for record in records} - {""}):
        job_ids = [record.job_id for record in records if record.summary.gap == gap]
        print(f"Some files of {', '.join(job_ids)} are missing, because {gap}.")
    if records:
        print(f"To download one: flynn -a {session.app} cp JOB:PATH .")
    if records and not deployed_project(session.send(GET_APP(session.app))):
        print(f"To give it back to the app: flynn -a {session.app} volume keep --from JOB PATH")


@group.command("remove", example="flynn volume remove data")
@click.argument("name")
@discard_option
@with_app
def remove(session: Session, name: str) -> None:
    """Unmount a volume from the app's jobs.

    This creates and deploys a release. The data is kept until the app is deleted, and `flynn volume add` mounts it
    again.
    """
    patch_config(session, ConfigPatch(volume=VolumeEdit(name=name, removes=True)))


@group.command("resize", example="flynn volume resize data 20G")
@click.argument("name")
@click.argument("size", help="New capacity, such as 20G. A volume cannot shrink.")
@click.option("--stop", "may_stop_jobs", is_flag=True, help="Stop the volume's jobs meanwhile, if its node needs that.")
@discard_option
@with_app
def resize(session: Session, name: str, size: str, may_stop_jobs: bool) -> None:
    """Enlarge a volume.

    The volume grows while it is in use, if its node's kernel allows that. A release with the new size is then deployed.
    """
    new = VolumeResize(size_bytes=parse_size_bytes(size), may_stop_jobs=may_stop_jobs)
    patch_config(session, ConfigPatch(volume_size=VolumeSizeEdit(name=name, resize=new)))


@group.command("move", example="flynn volume move data node2")
@click.argument("name")
@click.argument("node")
@with_app
def move(session: Session, name: str, node: str) -> None:
    """Move a volume to another node.

    The processes that use it are stopped while it is copied. Other volumes of these processes move with it. The
    original is deleted only after the copy is verified. If either node fails, the volume stays where it was.

    The move continues if this command is interrupted. To cancel it, move the volume to the node that it is on.
    `hostd nodes` lists the nodes.
    """
    moving_volumes = session.send(MOVE_VOLUME(session.app, name, body=MoveVolume(host_id=node)))
    if not moving_volumes:
        print(f"Volume {name} stays on {node}")
        return
    names = [volume.name for volume in moving_volumes]
    print(f"Moving {', '.join(names)} to {node}; processes are stopped during the copy", flush=True)
    for volume in _wait_for_moves(session, names):
        if volume.host_id != node:
            reason = volume.error or "it was reset"
            raise CommandFailed(f"volume {volume.name} was not moved: {reason}", "`flynn volume` shows where it is")
        print(f"Volume {volume.name} is on {volume.host_id}")


def _wait_for_moves(session: Session, names: list[str]) -> list[AppVolume]:
    """Return the volumes once none is moving. Raises `Unavailable` after `RECONNECT_TIMEOUT_S` without a response."""
    last_response_s = clock.monotonic_s()
    with output.Spinner("the copy"):
        while True:
            try:
                volumes = session.client.send(LIST_VOLUMES(session.app))
                last_response_s = clock.monotonic_s()
                volumes = [volume for volume in volumes if volume.name in names]
                if not any(volume.moving_to for volume in volumes):
                    return volumes
            except Unavailable:
                if clock.monotonic_s() - last_response_s > RECONNECT_TIMEOUT_S:
                    raise
            time.sleep(0.3)


@group.command("reset", example="flynn volume reset data -y")
@click.argument("name")
@yes_option
@with_app
def reset(session: Session, name: str, is_confirmed: bool) -> None:
    """Replace a volume with an empty one.

    Use it to start an app whose volume is lost. The processes that use the volume are restarted. If its node is up,
    the old data is deleted. Otherwise it stays on that node's disk and is never used again.
    """
    if not is_confirmed and not output.confirm(f"Discard all data in volume {name} of {session.app}?"):
        raise CommandFailed("cancelled; the volume was not reset")
    session.send(RESET_VOLUME(session.app, name))
    print(f"Volume {name} is reset; its processes restart with an empty volume")


group.add_command(volume_backups.group)
group.add_command(volume_backups.restore)


def _short_name(release: Release, mount: VolumeMount) -> str:
    """Return a volume's name without the app ID that the controller prefixes to it."""
    return mount.name.removeprefix(f"{release.app_id}.")
