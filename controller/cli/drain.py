"""`flynn drain`: send logs to a syslog or HTTP receiver."""

from __future__ import annotations

import sys
import time
from typing import TextIO

import click

from controller.cli import output
from controller.cli.options import json_option, with_app
from controller.cli.session import Session
from controller.model.endpoints.log_drains import (
    ADD_CLUSTER_DRAIN,
    ADD_DRAIN,
    LIST_CLUSTER_DRAINS,
    LIST_DRAINS,
    REMOVE_CLUSTER_DRAIN,
    REMOVE_DRAIN,
)
from controller.model.logs import LogDrainInfo, NewLogDrain
from discovery.kit.cli import CliGroup
from discovery.text import format_bytes
from discovery.wire.errors import Invalid, Unavailable

_CONNECT_TIMEOUT_S = 15.0
_POLL_INTERVAL_S = 0.25
_all_apps_option = click.option(
    "--all-apps", "is_cluster_wide", is_flag=True, help="Use the cluster-wide drains, which get the logs of all apps."
)

group = CliGroup("drain", help="Send logs to a syslog or HTTP receiver.", default_command="list")


@group.command("list", example="flynn drain")
@_all_apps_option
@json_option
@with_app
def list_drains(session: Session, is_cluster_wide: bool, is_json: bool) -> None:
    """List the log drains with their state, and how much output they have sent and dropped."""
    drains = _list(session, is_cluster_wide)
    if is_json:
        output.print_json(drains)
        return
    rows = [
        (d.id, d.url, d.state, str(d.sent_line_count), *map(format_bytes, (d.pending_bytes, d.dropped_bytes)))
        for d in drains
    ]
    output.print_table(("ID", "URL", "STATE", "LINES SENT", "PENDING", "DROPPED"), rows)
    for drain in drains:
        for node, error in (dict.fromkeys(drain.missing_nodes, "no report") | drain.errors).items():
            output.print_notice(f"drain {drain.id} on node {node}: {error}")


@group.command("add", example="flynn drain add syslog+tls://logs.example.com:6514")
@click.argument("url", metavar="URL", help="syslog+tls://HOST[:PORT] or http[s]://HOST/PATH. - reads it from stdin.")
@click.option(
    "--ca", type=click.File(encoding="utf-8-sig", errors="replace"), metavar="FILE", help="Trust only this CA (PEM)."
)
@click.option(
    "--headers",
    type=click.File(encoding="utf-8-sig", errors="replace"),
    metavar="FILE",
    help="Send these HTTP headers (NAME: VALUE lines).",
)
@_all_apps_option
@with_app
def add_drain(session: Session, url: str, ca: TextIO | None, headers: TextIO | None, is_cluster_wide: bool) -> None:
    """Send future log lines to a receiver. The drain is removed again if a node cannot connect to it."""
    url = sys.stdin.readline().strip() if url == "-" else url
    ca_pem = ca.read() if ca else ""
    if ca and not ca_pem:
        raise Invalid(f"{ca.name} is empty", hint="pass the certificate of the receiver's CA")
    fields = [line.partition(":") for line in headers or () if line.strip()]
    new = NewLogDrain(url=url, ca_pem=ca_pem, headers={name: value.strip() for name, _, value in fields})
    drain = session.send(ADD_CLUSTER_DRAIN(body=new) if is_cluster_wide else ADD_DRAIN(session.app, body=new))
    deadline_s = time.monotonic() + _CONNECT_TIMEOUT_S
    while drain.state == "connecting" and time.monotonic() < deadline_s:
        time.sleep(_POLL_INTERVAL_S)
        drain = {item.id: item for item in _list(session, is_cluster_wide)}.get(drain.id, drain)
    if drain.errors:
        _remove(session, drain.id, is_cluster_wide)
        node, error = min(drain.errors.items())
        hint = "no drain was added; check the URL and the receiver, and pass --ca if it has a private CA"
        raise Unavailable(f"node {node} cannot send to {drain.url}: {error}", hint=hint)
    print(f"Added log drain {drain.id} to {drain.url} ({drain.state})")


@group.command("remove", example="flynn drain remove 3f2a9c81d07e")
@click.argument("id", metavar="ID", help="The ID that `flynn drain` shows.")
@_all_apps_option
@with_app
def remove_drain(session: Session, id: str, is_cluster_wide: bool) -> None:
    """Stop sending logs to a receiver."""
    if not (id.isascii() and id.isalnum()):  # It may be a URL with a password, which must not become a request's path.
        raise Invalid("that is not the ID of a log drain", hint="`flynn drain` lists the IDs")
    _remove(session, id, is_cluster_wide)
    print(f"Removed log drain {id}")


def _list(session: Session, is_cluster_wide: bool) -> list[LogDrainInfo]:
    return session.send(LIST_CLUSTER_DRAINS() if is_cluster_wide else LIST_DRAINS(session.app))


def _remove(session: Session, id: str, is_cluster_wide: bool) -> None:
    session.send(REMOVE_CLUSTER_DRAIN(id) if is_cluster_wide else REMOVE_DRAIN(session.app, id))
