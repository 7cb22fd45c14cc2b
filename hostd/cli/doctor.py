"""`hostd doctor`: report what is wrong with the cluster, its nodes and its apps, and the next step for each finding."""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from typing import Any

import msgspec

from discovery.wire.errors import Unavailable
from hostd.cli.command import add
from hostd.cli.connect import caller_of, config_of, is_remote
from hostd.cli.output import print_json
from hostd.conditions import clock_condition
from hostd.types import PLATFORM_SERVICES, ClusterReport, Condition, Node, NodeReport, StoreView

TIMEOUT_S = 15.0


def diagnose(cluster: ClusterReport) -> list[Condition]:
    """Return all findings: first those about nodes, then the store, the platform's services and the apps."""
    if removed := [each for each in cluster.own.conditions if each.kind == "removed"]:
        return removed  # this node has no cluster to examine
    found: list[Condition] = []
    store = cluster.store
    for node in cluster.nodes:
        report = cluster.reports.get(node.id)
        of_node = list(_of_reachable(cluster, report) if report else _of_unreachable(cluster, node))
        # A wrong clock breaks TLS, so the node may be unable to report it. This node's measurement does not need TLS.
        skew = clock_condition(node.id, cluster.own.clock_offsets_s)
        if skew and not any(each.kind == "clock" for each in of_node):
            of_node.insert(0, skew)
        found += [msgspec.structs.replace(each, node=node.id) for each in of_node]
    if store:
        found += [*_of_platform(store), *store.problems]
    elif cluster.own.store_error:
        found.append(_store_unavailable(cluster))
    return found


def _of_reachable(cluster: ClusterReport, report: NodeReport) -> Iterator[Condition]:
    name, store = report.host_id, cluster.store
    kinds = {each.kind for each in report.conditions}
    # If no node has the store, one finding says so for all of them.
    yield from (each for each in report.conditions if store or each.kind != "store")
    for obstacle in report.obstacles:
        yield Condition("network", f"Node {name}: {obstacle}", f"`hostd status` on {name} checks this again.")
    if store and "store" not in kinds:
        hint = f"Check that {name} and the other nodes reach each other on TCP port 4001, and discovery.log on {name}."
        if report.store_error:
            yield Condition("store", f"Node {name} cannot use the store: {report.store_error}.", hint)
        elif name not in store.services["hostd"]:
            yield Condition("store", f"Node {name} answers, but is not registered in the store.", hint)
    if cluster.own.clock_offsets_s and name not in cluster.own.clock_offsets_s:
        yield Condition(
            "network",
            f"Node {name} does not answer the clock probes of node {cluster.host_id}, so its clock is not checked.",
            "Allow UDP between the nodes on the port of `api_listen` (1113 by default), unless a node just started.",
        )


def _of_unreachable(cluster: ClusterReport, node: Node) -> Iterator[Condition]:
    store, who = cluster.store, f"Node {node.id} ({node.address})"
    if node.is_superseded:
        yield Condition(
            "node-superseded",
            f"{who} belongs to an earlier generation of the cluster and cannot rejoin by itself.",
            f"Run `hostd remove {node.id}`. To use the machine again, join it with `hostd token`.",
        )
    elif node.id in cluster.own.clock_offsets_s:
        yield Condition(
            "node-unreachable",
            f"{who} does not answer API requests of node {cluster.host_id}, but answered a UDP probe within 10 s.",
            f"If this persists, check both nodes' clocks and TCP port 1113, and run `hostd doctor` on {node.id}.",
        )
    elif store and node.id not in store.services["hostd"]:
        yield Condition(
            "node-down",
            f"{who} is down.",
            "Start the machine; it rejoins by itself. If it is on, run `hostd doctor` there. "
            f"If it is permanently lost, run `hostd remove {node.id}`.",
        )
    else:
        yield Condition(
            "node-unreachable",
            f"{who} does not answer node {cluster.host_id}.",
            f"Check that it is running, and the network between the two. Run `hostd doctor` on {node.id}.",
        )


def _store_unavailable(cluster: ClusterReport) -> Condition:
    """Report that no reachable node has the store.

    One node cannot know that a majority is lost: it may itself be cut off, removed or at a new address. Forcing a new
    cluster in those cases splits the cluster, so the hint says what to check and never names that command.
    """
    silent = [node.id for node in cluster.nodes if node.id not in cluster.reports]
    message = (
        f"The store is unavailable on {', '.join(sorted(cluster.reports))} ({cluster.own.store_error}). "
        "Apps keep running, but nothing can be changed from there."
    )
    if silent:
        hint = (
            f"The cluster may be healthy without this node. Run `hostd doctor` on {', '.join(silent)}, and check this "
            "node's network, address and clock. Start any node that is off. Only if you have confirmed that most nodes "
            'are permanently lost, follow "Votes" in docs/operating.md.'
        )
    elif len(cluster.nodes) == 1:
        hint = (
            "See discovery.log in the state directory. This node knows no other node. If its cluster has others, "
            "nodes.json and its backup in that directory are both damaged: run `hostd down`, copy nodes.json from "
            "another node, and run `hostd up`."
        )
    else:
        hint = (
            "Every node answers, so no data is lost. See discovery.log in the state directory, and check TCP port 4001 "
            "between the nodes, or the external store if the setting `store` names one."
        )
    return Condition("store", message, hint, node=cluster.host_id)


def _of_platform(store: StoreView) -> Iterator[Condition]:
    hint = "`hostd ps -a` shows its jobs on a node, and `hostd log JOB` their output."
    for service, consequence in PLATFORM_SERVICES.items():
        if not store.services[service]:
            yield Condition("service", f"No {service} is up, so {consequence}.", hint, app=service)
    if store.services["controller"] and not store.controller_leader:
        message = "No controller is the leader, so no jobs are scheduled. An election takes up to 15 s."
        yield Condition("leader", message, hint, app="controller")


def examine(arguments: argparse.Namespace) -> int:
    try:
        found = diagnose(caller_of(arguments, TIMEOUT_S).request("GET", "/cluster/report", into=ClusterReport))
    except Unavailable as error:
        if is_remote(arguments):
            raise
        config = config_of(arguments)
        hint = f"`hostd up` starts it, and {config.daemon_log} has its log. Run `hostd doctor` on another node, too."
        found = [Condition("node-down", f"hostd does not answer: {error.message}.", hint, node=config.host_id)]
    if arguments.json:
        print_json(found)
    elif found:
        print("\n".join(f"- {each.message}\n  {each.hint}".rstrip() for each in found))
    else:
        print("All is well.")
    return 1 if found else 0


def declare(commands: Any) -> None:
    """Add the command."""
    add(
        commands, "doctor", examine, "check all nodes, the store, the platform and the apps", "hostd doctor",
        has_json=True,
        details="Exits with status 1 if anything is wrong. --json prints a list of objects with kind, node, app, "
        "message and hint.",
    )  # fmt: skip
