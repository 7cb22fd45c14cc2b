"""`hostd doctor`: report problems with the cluster, its nodes and its apps, each with a next step."""

from __future__ import annotations

from collections.abc import Iterator

import click
import msgspec

from discovery.wire.cli import CliCommand
from discovery.wire.errors import Unavailable
from hostd.cli.options import json_option
from hostd.cli.output import print_json
from hostd.cli.target import DaemonTarget
from hostd.conditions import clock_condition
from hostd.types import PLATFORM_SERVICES, ClusterReport, Condition, Node, NodeReport, StoreView

REPORT_TIMEOUT_S = 15.0


def diagnose(cluster: ClusterReport) -> list[Condition]:
    """Return all findings: first those about nodes, then the store, the platform's services and the apps."""
    if removal_conditions := [
        condition for condition in cluster.local_report.conditions if condition.kind == "removed"
    ]:
        return removal_conditions  # this node has no cluster to examine
    findings: list[Condition] = []
    store = cluster.store
    for node in cluster.nodes:
        report = cluster.reports.get(node.id)
        node_findings = list(_diagnose_reachable(cluster, report) if report else _diagnose_unreachable(cluster, node))
        # A wrong clock breaks TLS, so the node may be unable to report it. This node's measurement does not need TLS.
        skew = clock_condition(node.id, cluster.local_report.clock_offsets_s)
        if skew and not any(finding.kind == "clock" for finding in node_findings):
            node_findings.insert(0, skew)
        findings += [msgspec.structs.replace(finding, node=node.id) for finding in node_findings]
    if store:
        findings += [*_diagnose_platform(store), *store.problems]
    elif cluster.local_report.store_error:
        findings.append(_store_unavailable(cluster))
    return findings


def _diagnose_reachable(cluster: ClusterReport, report: NodeReport) -> Iterator[Condition]:
    name, store = report.host_id, cluster.store
    kinds = {condition.kind for condition in report.conditions}
    # If the store is unavailable on every node, one finding covers all of them.
    yield from (condition for condition in report.conditions if store or condition.kind != "store")
    for problem in report.network_problems:
        yield Condition("network", f"Node {name}: {problem}", f"Run `hostd status` on {name} to check again.")
    if store and "store" not in kinds:
        hint = f"Check TCP port 4001 between {name} and the other nodes, and see discovery.log on {name}."
        if report.store_error:
            yield Condition("store", f"Node {name} cannot use the store: {report.store_error}.", hint)
        elif name not in store.services["hostd"]:
            yield Condition("store", f"Node {name} responds, but is not registered in the store.", hint)
    if cluster.local_report.clock_offsets_s and name not in cluster.local_report.clock_offsets_s:
        yield Condition(
            "network",
            f"Node {name} does not respond to the clock probes of node {cluster.host_id}, so its clock is not checked.",
            "Unless a node has just started, allow UDP between the nodes on the `api_listen` port (1113 by default).",
        )


def _diagnose_unreachable(cluster: ClusterReport, node: Node) -> Iterator[Condition]:
    store, subject = cluster.store, f"Node {node.id} ({node.address})"
    if node.is_superseded:
        yield Condition(
            "node-superseded",
            f"{subject} belongs to an earlier generation of the cluster and cannot rejoin automatically.",
            f"Run `hostd remove {node.id}`. To use the node again, join it with `hostd token`.",
        )
    elif node.id in cluster.local_report.clock_offsets_s:
        yield Condition(
            "node-unreachable",
            f"{subject} does not respond to API requests from node {cluster.host_id}, but replied to a "
            "UDP probe within 10 s.",
            f"If this persists, check both nodes' clocks and TCP port 1113, and run `hostd doctor` on {node.id}.",
        )
    elif store and node.id not in store.services["hostd"]:
        yield Condition(
            "node-down",
            f"{subject} is down.",
            "Start the node. It rejoins automatically. If it is running, run `hostd doctor` there. "
            f"If it is permanently lost, run `hostd remove {node.id}`.",
        )
    else:
        yield Condition(
            "node-unreachable",
            f"{subject} does not respond to node {cluster.host_id}.",
            f"Check that it is running, and check the network between them. Run `hostd doctor` on {node.id}.",
        )


def _store_unavailable(cluster: ClusterReport) -> Condition:
    """Report that the store is unavailable on every reachable node.

    One node cannot detect the loss of a majority, because it may itself be partitioned, removed or at a new address.
    Forcing a new cluster in those cases splits the cluster. The hint therefore lists checks and omits that command.
    """
    unreachable_ids = [node.id for node in cluster.nodes if node.id not in cluster.reports]
    message = (
        f"The store is unavailable on {', '.join(sorted(cluster.reports))} ({cluster.local_report.store_error}). "
        "Apps keep running, but changes from there fail."
    )
    if unreachable_ids:
        hint = (
            f"The cluster may be healthy without this node. Run `hostd doctor` on {', '.join(unreachable_ids)}, "
            "and check this node's network, address and clock. Start any node that is down. Only if you have "
            'confirmed that most nodes are permanently lost, follow "Recover from quorum loss" in '
            "docs/backup-and-recovery.md."
        )
    elif len(cluster.nodes) == 1:
        hint = (
            "See discovery.log in the state directory. This node lists no peers. If its cluster has other nodes, "
            "nodes.json and its backup in that directory are both corrupt. Run `hostd down`, copy nodes.json from "
            "another node, and run `hostd up`."
        )
    else:
        hint = (
            "Every node responds, so no data is lost. See discovery.log in the state directory, and check TCP port "
            "4001 between the nodes, or the external store if the setting `store` names one."
        )
    return Condition("store", message, hint, node=cluster.host_id)


def _diagnose_platform(store: StoreView) -> Iterator[Condition]:
    hint = "Run `hostd ps -a` on a node to list its jobs, and `hostd log JOB` to see their output."
    for service, consequence in PLATFORM_SERVICES.items():
        if not store.services[service]:
            yield Condition("service", f"No {service} is up, so {consequence}.", hint, app=service)
    if store.services["controller"] and not store.controller_leader:
        message = "No controller is the leader, so no jobs are scheduled. An election takes up to 15 s."
        yield Condition("leader", message, hint, app="controller")


@click.command("doctor", cls=CliCommand, example="hostd doctor")
@json_option
@click.pass_obj
def doctor(target: DaemonTarget, as_json: bool) -> int:
    """Check all nodes, the store, the platform and the apps.

    Exits with status 1 if it finds a problem. --json prints a list of objects with kind, node, app, message and hint.
    """
    try:
        findings = diagnose(target.client(REPORT_TIMEOUT_S).request("GET", "/cluster/report", into=ClusterReport))
    except Unavailable as error:
        if target.is_remote:
            raise
        config = target.local_config()
        hint = f"Start it with `hostd up`, and see {config.daemon_log}. Also run `hostd doctor` on another node."
        findings = [Condition("node-down", f"{error.message}.", hint, node=config.host_id)]
    if as_json:
        print_json(findings)
    elif findings:
        print("\n".join(f"- {finding.message}\n  {finding.hint}".rstrip() for finding in findings))
    else:
        print("No problems found.")
    return 1 if findings else 0
