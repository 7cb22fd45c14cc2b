"""The node itself: daemon, up, down, status, version; and what the cluster does with nodes: drain, undrain, tag.

Only these touch the machine rather than ask the daemon.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Callable
from typing import Any

import msgspec

from discovery.wire.config import add_flags
from discovery.wire.errors import ServiceError
from discovery.wire.http.sync_client import SyncHttpClient
from discovery.wire.version import VERSION
from hostd.cli.command import add
from hostd.cli.connect import caller_of, labels_of, local_config
from hostd.cli.output import print_json, print_table
from hostd.config import LEAN_MALLOC, SETTINGS
from hostd.types import HostStatus, Job, JobSpec, Node

_DRAIN = "Jobs with a volume or a fixed port stay where they are until the node goes, and so do one-off jobs."


def run_daemon(arguments: argparse.Namespace) -> int:
    config = local_config(arguments)
    if not LEAN_MALLOC.items() <= os.environ.items():
        os.execve(sys.executable, sys.orig_argv, os.environ | LEAN_MALLOC)  # noqa: S606 — ourselves, leaner
    from hostd import daemon

    return daemon.main(config)


def bring_up(arguments: argparse.Namespace) -> int:
    if arguments.foreground:
        return run_daemon(arguments)
    from hostd.cli import background

    status = background.up(local_config(arguments))
    print(f"hostd is up: host {status.host_id} at {status.host_ip}, {status.jobs_running} jobs")
    for obstacle in status.obstacles:
        print(f"hostd: {obstacle}", file=sys.stderr)
    return 0


def take_down(arguments: argparse.Namespace) -> None:
    from hostd.cli import background

    background.down(local_config(arguments), print)
    print("hostd is down")


def show_status(arguments: argparse.Namespace) -> None:
    status = caller_of(arguments).request("GET", "/status", into=HostStatus)
    if arguments.json:
        print_json(status)
        return
    fields = msgspec.structs.asdict(status)
    extra = [*fields.pop("features").items(), *fields.pop("sysctls").items()]
    extra += [("obstacle", text) for text in fields.pop("obstacles") or ("none",)]
    extra += [("condition", f"{each.message} {each.hint}") for each in fields.pop("conditions")]
    for name, value in [*((name.replace("_", " "), value) for name, value in fields.items()), *extra]:
        print(f"{name + ':':<40} {value}")


def show_version(arguments: argparse.Namespace) -> None:
    if arguments.json:
        print_json({"version": VERSION})
    else:
        print(f"hostd {VERSION}")


def change_node(arguments: argparse.Namespace, changed: Callable[[Node], Node]) -> Node:
    """Change a node's record, which every node of the cluster can do. Raises `NotFound`, `Unavailable`."""
    import asyncio

    from discovery.client import Store
    from hostd.client import Nodes

    async def change() -> Node:
        async with Store(f"unix://{local_config(arguments).discovery_socket}") as store:
            return await Nodes(store).change(arguments.node_id, changed)

    return asyncio.run(change())


def drain(arguments: argparse.Namespace) -> None:
    is_draining = arguments.is_draining
    change_node(arguments, lambda node: msgspec.structs.replace(node, is_draining=is_draining))
    if is_draining:
        print(f"{arguments.node_id} gets no new jobs, and those that can run elsewhere move now")
        _list_staying(arguments)
    else:
        print(f"{arguments.node_id} gets new jobs again")


def why_it_stays(spec: JobSpec) -> str:
    """Return why draining does not move a job, or an empty string if it does."""
    if spec.labels.get("scope") == "global" or spec.labels.get("origin") == "bootstrap":
        return "runs on every node"
    if not spec.labels.get("type"):
        return "one-off job, runs until it ends"
    if spec.volumes:
        return f"its volume at {spec.volumes[0].path} is on this node"
    fixed = [port.number for port in spec.ports if port.number and not port.is_shared]
    return f"has the fixed port {fixed[0]}" if fixed else ""


def _list_staying(arguments: argparse.Namespace) -> None:
    node = SyncHttpClient(f"unix://{local_config(arguments).api_socket.parent}/nodes/{arguments.node_id}.sock")
    try:
        jobs = node.request("GET", "/jobs?active", into=list[Job])
    except ServiceError:
        print(f"cannot list the jobs that stay: {arguments.node_id} does not answer", file=sys.stderr)
        return
    if rows := [(job.spec.id, why) for job in jobs if (why := why_it_stays(job.spec))]:
        print_table(("JOB THAT STAYS", "REASON"), rows)


def tag(arguments: argparse.Namespace) -> None:
    tags = labels_of(arguments.tags)

    def tagged(node: Node) -> Node:
        return msgspec.structs.replace(node, tags={key: value for key, value in (node.tags | tags).items() if value})

    node = change_node(arguments, tagged)
    print(" ".join(f"{key}={value}" for key, value in sorted(node.tags.items())) or f"{node.id} has no tags")


def declare(commands: Any) -> None:
    add_flags(add(commands, "daemon", run_daemon, "run the daemon in the foreground", "hostd daemon"), SETTINGS)
    up = add(commands, "up", bring_up, "start the daemon unless it runs, and wait until it is ready", "hostd up")
    up.add_argument("--foreground", action="store_true", help="stay in the foreground, for a supervisor")
    add_flags(up, SETTINGS)
    down = add(commands, "down", take_down, "end every job and the daemon, and remove all traces", "hostd down")
    add_flags(down, SETTINGS)
    add(commands, "status", show_status, "show the state of this host", "hostd status --json", has_json=True)
    add(commands, "version", show_version, "show the version", "hostd version", has_json=True)
    for name, is_draining, summary in (
        ("drain", True, "move a node's jobs to others, and give it no new ones"),
        ("undrain", False, "let a node have jobs again"),
    ):
        made = add(commands, name, drain, summary, f"hostd {name} node-2", details=_DRAIN)
        made.add_argument("node_id", metavar="NODE")
        made.set_defaults(is_draining=is_draining)
    tags = add(
        commands, "tag", tag, "say what a node is, for `flynn scale web=3,ssd=true`", "hostd tag node-2 ssd=true"
    )
    tags.add_argument("node_id", metavar="NODE")
    tags.add_argument(
        "tags", metavar="TAG=VALUE", nargs="*", help="TAG= takes it back; without any, the tags are shown"
    )
