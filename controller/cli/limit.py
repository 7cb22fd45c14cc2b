"""`flynn limit`: show and set the resource limits and the stop timeout of each process type."""

from __future__ import annotations

import re
from typing import TypeVar

import click
import msgspec

from controller.cli import completion, output
from controller.cli.app import current_release
from controller.cli.change import patch_config
from controller.cli.options import discard_option, json_option, with_app, with_cluster
from controller.cli.session import WITHOUT_SECRETS, Session
from controller.model.apps import AppChange
from controller.model.builds import BUILD_MEMORY_META_KEY
from controller.model.config_patch import ConfigPatch, LimitsEdit
from controller.model.endpoints.apps import GET_APP, UPDATE_APP
from controller.model.endpoints.quotas import GET_JOB_MAXIMUM, SET_JOB_MAXIMUM
from controller.model.limits import LIMIT_NAMES, SIZE_FIELDS, format_size, parse_limit, parse_size_bytes
from controller.model.quotas import AMOUNT_LABELS, JobMaximum, format_amount
from discovery.kit.cli import CliGroup
from discovery.wire.errors import Invalid
from hostd.types.limits import open_files_limit

LimitsT = TypeVar("LimitsT", bound=JobMaximum)

group = CliGroup("limit", help="Manage the resource limits of process types.", default_command="list")


@group.command("list", example="flynn limit")
@json_option
@with_app
def list_limits(session: Session, is_json: bool) -> None:
    """Show the limits of each process type."""
    release = current_release(session, WITHOUT_SECRETS)
    processes = release.processes if release else {}
    if is_json:
        output.print_json(processes)
        return
    rows = []
    for name, process in sorted(processes.items()):
        resources = process.resources
        cpu = f"{resources.cpu_quota_millicores / 1000:g}" if resources.cpu_quota_millicores else "all"
        sizes = [format_size(getattr(resources, field)) for field in SIZE_FIELDS.values()]
        counts = [str(resources.pids_max), str(open_files_limit(resources))]
        rows.append((name, *sizes, cpu, *counts, f"{process.stop_grace_s:g} s"))
    output.print_table(("TYPE", *map(str.upper, LIMIT_NAMES)), rows)
    if memory := session.send(GET_APP(session.app)).meta.get(BUILD_MEMORY_META_KEY):
        print(f"Build memory: {format_size(int(memory))}")


@group.command("set", example="flynn limit set web memory=512M stop-timeout=30")
@click.argument("process_type", metavar="TYPE", shell_complete=completion.process_types)
@click.argument("limits", metavar="LIMIT=VALUE...", nargs=-1, required=True)
@discard_option
@with_app
def set_limits(session: Session, process_type: str, limits: tuple[str, ...]) -> None:
    """Change the limits of a process type.

    This creates and deploys a release. The limits apply to each job:

    \b
      memory=512M      Memory. A job that exceeds it is killed.
      cpu=0.5          CPU cores, or 0 for no limit.
      disk=2G          Disk space outside volumes.
      shm=256M         Size of /dev/shm, which counts as memory.
      processes=1024   Processes and threads.
      files=10000      Open files per process. This default grows to 64 per MiB of memory.
      stop-timeout=30  Seconds for open requests, and again between SIGTERM and SIGKILL.

    `flynn limit set build memory=4G` sets the memory of the app's builds, and `memory=auto` restores the default, which
    depends on the node.
    """  # noqa: D301 - click does not rewrap a paragraph that starts with \b.
    if process_type == "build":
        current = current_release(session, WITHOUT_SECRETS)
        if not (current and "build" in current.processes):
            _set_build_memory(session, limits)
            return
    fields = {field: value for limit in limits for field, value in parse_limit(limit).items()}
    patch_config(session, ConfigPatch(limits=LimitsEdit(process_type=process_type, **fields)))


@group.command("max", example="flynn limit max memory=8G processes=4096")
@click.argument("limits", metavar="NAME=VALUE", nargs=-1, help="memory, cpu, disk or processes. `none` removes one.")
@json_option
@with_cluster
def job_maximum(session: Session, limits: tuple[str, ...], is_json: bool) -> None:
    """Show or set the highest limits that any job can be given.

    Only a cluster admin can set them. Apps keep the limits that they already have.
    """
    maximum = with_amounts(session.send(GET_JOB_MAXIMUM()), limits)
    if limits:
        session.send(SET_JOB_MAXIMUM(body=maximum))
    if is_json:
        output.print_json(maximum)
        return
    output.print_table(("LIMIT", "MAXIMUM"), [(AMOUNT_LABELS[name], text) for name, text in amount_texts(maximum)])


def amount_texts(limits: JobMaximum) -> list[tuple[str, str]]:
    """Return each field's name and formatted value."""
    amounts = msgspec.structs.asdict(limits)
    return [(name, "none" if amount is None else format_amount(name, amount)) for name, amount in amounts.items()]


def with_amounts(limits: LimitsT, assignments: tuple[str, ...]) -> LimitsT:
    """Apply assignments such as `memory=8G` or `cpu=none`. Raises `Invalid`."""
    fields = {AMOUNT_LABELS[name]: name for name in limits.__struct_fields__}
    changes: dict[str, int | None] = {}
    for label, _, value in (assignment.partition("=") for assignment in assignments):
        if label not in fields:
            raise Invalid(f"unknown limit {label!r}", hint=f"available limits: {', '.join(fields)}")
        if value == "none":
            changes[fields[label]] = None
        elif label in SIZE_FIELDS and not value.isdecimal():
            changes[fields[label]] = parse_size_bytes(value)
        elif label == "cpu" and re.fullmatch(r"[0-9]{1,6}(\.[0-9]{1,3})?", value):
            changes[fields[label]] = round(float(value) * 1000)
        elif re.fullmatch("0" if label in SIZE_FIELDS else r"[0-9]{1,12}", value):
            changes[fields[label]] = int(value)
        else:
            raise Invalid(f"invalid value {value!r} for {label}", hint="use, for example, memory=8G, cpu=1.5 or none")
    return msgspec.structs.replace(limits, **changes)


def _set_build_memory(session: Session, limits: tuple[str, ...]) -> None:
    name, _, value = limits[0].partition("=")
    if name != "memory" or len(limits) > 1:
        raise Invalid("only the memory of a build can be set", hint="for example: flynn limit set build memory=4G")
    meta = dict(session.send(GET_APP(session.app)).meta)
    meta.pop(BUILD_MEMORY_META_KEY, None)
    if value != "auto":
        meta[BUILD_MEMORY_META_KEY] = str(parse_limit(limits[0])["memory_bytes"])
    session.send(UPDATE_APP(session.app, body=AppChange(meta=meta)))
    print(f"Build memory is {value}, starting with the next build")
