"""`hostd nodes`: list the nodes with their resources and conditions, and report the cluster's fault tolerance."""

from __future__ import annotations

import click

from discovery.kit.cli import CliCommand, print_table
from hostd.cli.options import json_option
from hostd.cli.output import print_json
from hostd.cli.target import DaemonTarget
from hostd.diagnosis import NodeRow, fault_tolerance, node_rows
from hostd.types.cluster import ClusterReport

_HEADER = ("NODE", "ADDRESS", "STATE", "STORE", "VERSION", "DISK", "MEMORY", "JOBS", "CONDITIONS", "TAGS")


def _format_usage(size_bytes: int, free_bytes: int) -> str:
    return f"{100 * (size_bytes - free_bytes) / max(1, size_bytes):.0f}% of {size_bytes / 2**30:.1f}G"


def _cells(row: NodeRow) -> list[str]:
    metrics = ["", "", "", ""]
    if report := row.report:
        disk = _format_usage(report.disk_bytes, report.disk_free_bytes)
        memory = _format_usage(report.memory_bytes, report.memory_available_bytes)
        metrics = [report.version, disk, memory, str(report.running_job_count)]
    tags = ",".join(f"{key}={value}" for key, value in sorted(row.tags.items()))
    return [
        cell or "-"
        for cell in (row.id, row.address, row.state, row.raft_role, *metrics, ",".join(row.conditions), tags)
    ]


@click.command("nodes", cls=CliCommand, example="hostd nodes")
@json_option
@click.pass_obj
def list_nodes(target: DaemonTarget, as_json: bool) -> None:
    """List the nodes of the cluster."""
    cluster = target.client().request("GET", "/cluster/report", into=ClusterReport)
    rows = node_rows(cluster)
    if as_json:
        print_json(rows)
        return
    print_table(_HEADER, map(_cells, rows))
    print()
    if store := cluster.store:
        leader = store.controller_leader
        print(f"The controller leader is on node {leader}." if leader else "No controller is the leader.")
    print(fault_tolerance(cluster))
    if any(row.conditions for row in rows):
        print("`hostd doctor` explains the conditions.")
