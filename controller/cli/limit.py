"""`flynn limit list|set`: what the processes of a type may use, how they end, and which page says that they are up."""

from __future__ import annotations

import re
from argparse import Namespace
from typing import Any

import msgspec

from controller.cli import output
from controller.cli.app import current_release
from controller.cli.command import argument, command
from controller.cli.deployment import change, next_release
from controller.cli.session import Session
from controller.types import App, NewRelease, ProcessType, Release, is_web, parse_process_type, service_name
from discovery.wire.errors import Invalid, NotFound
from hostd.types import HealthCheck, Port

_SIZE = re.compile(r"([1-9][0-9]{0,8})([KMGT]?)(?:i?B)?", re.IGNORECASE)
_SIZES = {"memory": "memory_bytes", "disk": "temp_disk_bytes", "shm": "shm_bytes"}
_OF_CHECK = ("check", "status", "patience")
_COUNTS = {"processes": "pids_max", "files": "open_files_max"}


def parse_size(text: str) -> int:
    """Return the bytes that `512M` or `10G` means, in powers of 1024. Raises `Invalid`."""
    found = _SIZE.fullmatch(text)
    if found is None:
        raise Invalid(f"{text!r} is not a size", hint="such as 512M or 10G")
    return int(found[1]) << 10 * " KMGT".index(found[2].upper() or " ")


def format_size(count: int) -> str:
    """Write a size as `parse_size` reads it."""
    power = next((power for power in (4, 3, 2, 1) if count and count % 1024**power == 0), 0)
    return f"{count // 1024**power}{' KMGT'[power].strip()}"


def limited(process: ProcessType, name: str, value: str) -> ProcessType:
    """Return the process type with another limit. Raises `Invalid`."""
    if name in _SIZES:
        resources = {_SIZES[name]: parse_size(value)}
    elif name in _COUNTS and value.isascii() and value.isdigit() and 0 < int(value) < 10**7:
        resources = {_COUNTS[name]: int(value)}
    elif name == "cpu" and re.fullmatch(r"[0-9]{1,3}(\.[0-9]{1,3})?", value):
        resources = {"cpu_quota_millis": round(float(value) * 1000)}
    elif name == "stop" and re.fullmatch(r"[0-9]{1,4}", value):
        return msgspec.structs.replace(process, stop_grace_s=float(value))
    elif name == "check" and not value:
        return _checked(process, kind=HealthCheck().kind, path="/", status=msgspec.UNSET, host=msgspec.UNSET)
    elif name == "check" and (page := re.fullmatch(r"([A-Za-z0-9.-]{0,253})(/\S*)", value)):
        if page[1] and "." not in page[1] and page[1] != "localhost":
            raise Invalid(f"check={value} begins with neither a slash nor a host name", hint=f"check=/{value}")
        return _checked(process, kind="http", host=page[1] or msgspec.UNSET, path=page[2])
    elif name == "status" and not value:
        return _checked(process, status=msgspec.UNSET)
    elif name == "status" and re.fullmatch(r"[2-5][0-9][0-9]", value):
        return _checked(process, kind="http", status=int(value))
    elif name == "patience" and re.fullmatch(r"[1-9][0-9]{0,3}", value):
        return _checked(process, start_timeout_s=float(value))
    else:
        raise Invalid(f"{name}={value} is no limit", hint="flynn limit set --help lists them")
    return msgspec.structs.replace(process, resources=msgspec.structs.replace(process.resources, **resources))


def _checked(process: ProcessType, **changes: Any) -> ProcessType:
    """Return the process type with other checks of its ports."""
    if not process.ports:
        raise Invalid("only web processes have a port to check", hint="others count as up once they run")
    ports = (
        msgspec.structs.replace(port, check=msgspec.structs.replace(port.check, **changes)) for port in process.ports
    )
    return msgspec.structs.replace(process, ports=tuple(ports))


@command("limit list", "flynn limit", has_json=True, needs_app=True)
def show(session: Session, arguments: Namespace) -> None:
    """Show the limits of each process type."""
    release = current_release(session)
    processes = release.processes if release else {}
    if arguments.is_json:
        output.print_json(processes)
        return
    rows = []
    for kind, process in sorted(processes.items()):
        found = process.resources
        cpu = f"{found.cpu_quota_millis / 1000:g}" if found.cpu_quota_millis else "all"
        checks = [port.check for port in process.ports] or [HealthCheck()]
        page = f"{checks[0].host or ''}{checks[0].path} {checks[0].status or ''}" if checks[0].kind == "http" else ""
        patience_s = checks[0].start_timeout_s
        patience = f"{patience_s:g} s" if patience_s != HealthCheck().start_timeout_s else ""
        sizes = [format_size(getattr(found, field)) for field in _SIZES.values()]
        counts = [str(getattr(found, field)) for field in _COUNTS.values()]
        rows.append((kind, *sizes, cpu, *counts, f"{process.stop_grace_s:g} s", patience, page))
    output.table(("TYPE", *map(str.upper, _SIZES), "CPU", *map(str.upper, _COUNTS), "STOP", "PATIENCE", "CHECK"), rows)


@command(
    "limit set",
    "flynn limit set web memory=512M stop=30 check=/health",
    argument("type", metavar="TYPE", help="process type, such as web"),
    argument("limits", metavar="LIMIT=VALUE", nargs="+", help="see above"),
    needs_app=True,
)
def set_(session: Session, arguments: Namespace) -> None:
    """Change the limits of a process type.

    Makes a release and deploys it.

      memory=512M     above it a process is killed
      cpu=0.5         at most so many cores; 0: all that nobody else wants
      disk=2G         what it writes outside its volumes
      shm=256M        /dev/shm, which is memory
      processes=1024  with threads
      files=10000     open at a time, by each process
      stop=30         seconds from SIGTERM to the kill
      check=/health   it is up while this page answers with a status below 400; empty: once anything answers
                      (check=example.com/health for an app that answers only to its own name)
      status=401      that page has to answer with exactly this status
      patience=300    seconds that a new one may take until it answers, if that is more than the deployment's timeout
    """
    current = current_release(session)
    process = before = process_of(current, arguments.type)
    for text in arguments.limits:
        name, _, value = text.partition("=")
        if name in _OF_CHECK and is_web(arguments.type) and not process.ports:  # before the first push
            service = service_name(session.request("GET", session.app_path(), App).name, arguments.type)
            process = msgspec.structs.replace(process, ports=(Port(service=service),))
        process = limited(process, name, value)
    if process == before and current is not None:
        print("nothing to change")
    else:
        change(session, current, with_processes(current, {arguments.type: process}))


def process_of(release: Release | None, kind: str) -> ProcessType:
    """Return a process type of a release; before the first push there may be any. Raises `NotFound`."""
    known = release.processes if release else {}
    if kind not in known and release is not None and release.artifact_ids:
        there = ", ".join(sorted(known)) or "none; see the Procfile"
        raise NotFound(f"no process type {kind!r}", hint=f"there are: {there}")
    return known.get(parse_process_type(kind), ProcessType())


def with_processes(release: Release | None, processes: dict[str, ProcessType]) -> NewRelease:
    """Return what the next release is: the current one with these process types in place of its own."""
    return next_release(release, processes=(release.processes if release else {}) | processes)
