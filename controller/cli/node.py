"""`flynn node`: list, drain and add nodes without a shell on one."""

from __future__ import annotations

import click

from controller.cli import output
from controller.cli.options import json_option, with_cluster
from controller.cli.session import Session
from controller.model.endpoints.nodes import CREATE_JOIN_TOKEN, DRAIN_NODE, LIST_NODES, UNDRAIN_NODE
from discovery.kit.cli import CliGroup
from discovery.wire.errors import NotFound
from hostd.types.cluster import DATABASE_RESTART_NOTICE

group = CliGroup("node", help="List, drain and add the cluster's nodes.", default_command="list")
_node_argument = click.argument("node_id", metavar="NODE", help="The node's name.")


@group.command("list", example="flynn node list")
@json_option
@with_cluster
def list_nodes(session: Session, is_json: bool) -> None:
    """List the nodes."""
    listing = session.send(LIST_NODES())
    if is_json:
        output.print_json(listing)
        return
    rows = []
    for node in listing.nodes:
        usage = (f"{node.usage.disk_percent}%", f"{node.usage.memory_percent}%") if node.usage else ("", "")
        rows.append((node.id, node.address, node.state, *usage, str(len(node.jobs)), ",".join(node.conditions)))
    output.print_table(("NODE", "ADDRESS", "STATE", "DISK", "MEMORY", "JOBS", "CONDITIONS"), rows)
    print(f"\n{listing.fault_tolerance}")


@group.command("ps", example="flynn node ps node2")
@_node_argument
@json_option
@with_cluster
def list_jobs(session: Session, node_id: str, is_json: bool) -> None:
    """List a node's jobs, and whether a drain moves them."""
    node = next((node for node in session.send(LIST_NODES()).nodes if node.id == node_id), None)
    if node is None:
        raise NotFound(f"node {node_id[:80]!r} not found", hint="run `flynn node list` to list the nodes")
    if is_json:
        output.print_json(node.jobs)
    else:
        rows = [
            (job.id, job.app, job.state, f"stays: {job.pin_reason}" if job.pin_reason else "moves") for job in node.jobs
        ]
        output.print_table(("JOB", "APP", "STATE", "IN A DRAIN"), rows)


@group.command("drain", example="flynn node drain node2")
@_node_argument
@with_cluster
def drain(session: Session, node_id: str) -> None:
    """Start moving a node's jobs elsewhere, and schedule no new ones on it.

    Unlike `hostd drain`, this does not wait until database primaries have handed over.
    """
    session.send(DRAIN_NODE(node_id))
    print(f"{node_id} is draining. `flynn node ps {node_id}` lists the jobs that are still there.")
    output.print_notice(DATABASE_RESTART_NOTICE)


@group.command("undrain", example="flynn node undrain node2")
@_node_argument
@with_cluster
def undrain(session: Session, node_id: str) -> None:
    """Allow new jobs on a drained node."""
    session.send(UNDRAIN_NODE(node_id))
    print(f"{node_id} accepts new jobs again.")


@group.command("add", example="flynn node add")
@json_option
@with_cluster
def add(session: Session, is_json: bool) -> None:
    """Print a command that joins one machine to the cluster.

    Keep the command secret, because it gives root access to every node.
    """
    join = session.send(CREATE_JOIN_TOKEN())
    if is_json:
        output.print_json(join)
    else:
        print("Paste this as root on a Debian machine. Keep it secret: it gives root access to every node.")
        print(f"It is valid for one machine, until {output.format_utc(join.expires_at)}:\n\n{join.command}")
