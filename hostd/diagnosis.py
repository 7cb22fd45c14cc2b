"""Interpret the nodes' reports: problems, node states and fault tolerance. All functions are pure."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from discovery.errors import RecordUnreadable
from discovery.text import guide_reference
from discovery.types import MEMBERS_MAX, StoreMember
from hostd.conditions import clock_condition
from hostd.limits import Limit, LimitReading, LimitWarnings
from hostd.tables import PROBLEMS
from hostd.types.cluster import ClusterReport, Node, NodeReport, NodeStatus, StoreView
from hostd.types.conditions import Condition
from hostd.types.jobs import JobSpec
from hostd.types.platform import PLATFORM_SERVICES
from hostd.types.volumes import DATABASE_MEMBER_PREFIX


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
        findings += [*_diagnose_platform(store), *_without_duplicates(store.problems)]
    elif cluster.local_report.store_error:
        findings.append(_store_unavailable(cluster))
    return findings


def _without_duplicates(problems: tuple[Condition, ...]) -> list[Condition]:
    """Merge the reports of several sources. Only a controller that once read a record may know its app."""
    keys_with_app = {problem.subject for problem in problems if problem.kind == "record" and problem.app}
    return [
        problem
        for problem in dict.fromkeys(problems)
        if problem.kind != "record" or problem.app or problem.subject not in keys_with_app
    ]


def _diagnose_reachable(cluster: ClusterReport, report: NodeReport) -> Iterator[Condition]:
    name, store = report.host_id, cluster.store
    kinds = {condition.kind for condition in report.conditions}
    # If the store is unavailable on every node, one finding covers all of them.
    yield from (condition for condition in report.conditions if store or condition.kind != "store")
    for problem in report.network_problems:
        yield Condition("network", f"Node {name}: {problem}", "Run `hostd doctor` to check again.")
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
        yield node_down(node.id, node.address)
    else:
        yield Condition(
            "node-unreachable",
            f"{subject} does not respond to node {cluster.host_id}.",
            f"Check that it is running, and check the network between them. Run `hostd doctor` on {node.id}.",
        )


def node_down(name: str, address: str) -> Condition:
    """Return the condition of a node whose registration has expired."""
    hint = (
        "Start the node. It rejoins automatically. If it is running, run `hostd doctor` there. "
        f"If it is permanently lost, run `hostd recover {name}`."
    )
    return Condition("node-down", f"Node {name} ({address}) is down.", hint, node=name)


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
            "confirmed that most nodes are permanently lost, "
            f"follow {guide_reference('backup-and-recovery', 'Recover from quorum loss')}."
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
    if not store.is_external:
        yield from LimitWarnings().update(
            [LimitReading(Limit.STORE_MEMBERS, "The cluster", len(store.members), MEMBERS_MAX)]
        )


def member_role(member: StoreMember) -> str:
    """Return `leader`, `voter` or `learner`."""
    return "leader" if member.is_leader else "voter" if member.is_voter else "learner"


class NodeRow(NodeStatus, frozen=True, kw_only=True):
    """One node in the listing. `report` is `None` if it is unreachable. `conditions` are the kinds of its findings."""

    state: str
    is_controller_leader: bool
    conditions: tuple[str, ...]
    report: NodeReport | None


def node_rows(cluster: ClusterReport) -> list[NodeRow]:
    """Return one row per node. `state` is `up`, `draining`, `down`, `unreachable` or `superseded`."""
    store, findings = cluster.store, diagnose(cluster)
    roles = {member.id: member_role(member) for member in (store.members if store else ())}
    rows = []
    for node in cluster.nodes:
        report = cluster.reports.get(node.id)
        kinds = dict.fromkeys(finding.kind for finding in findings if finding.node == node.id and not finding.app)
        if node.is_superseded:
            state = "superseded"
        elif report:
            state = "draining" if node.is_draining else "up"
        else:
            state = "down" if "node-down" in kinds else "unreachable"
        rows.append(
            NodeRow(
                **msgspec.structs.asdict(node),
                is_up=node.id in store.services["hostd"] if store else report is not None,
                raft_role="external" if store and store.is_external else roles.get(node.id, ""),
                state=state,
                is_controller_leader=store is not None and store.controller_leader == node.id,
                conditions=tuple(kind for kind in kinds if not kind.startswith("node-")),
                report=report,
            )
        )
    return rows


def fault_tolerance(cluster: ClusterReport) -> str:
    """Describe the remaining fault tolerance. A voter counts only if its report shows that it can use the store."""
    store = cluster.store
    if store is None:
        return "The store is unavailable, so this list may be out of date. Run `hostd doctor`."
    if store.is_external:
        return "The store is external (setting `store`), so no node is a voter."
    if len(cluster.nodes) == 1:
        return "With one node there is no redundancy. `hostd token` prints a command that adds another."
    voters = [member.id for member in store.members if member.is_voter]
    if len(voters) == 1:
        return f"Node {voters[0]} has the only vote and is a single point of failure. High availability needs 3 nodes."
    healthy_voters = [name for name in voters if _can_vote(cluster.reports.get(name))]
    tolerated_failure_count = len(healthy_voters) - (len(voters) // 2 + 1)
    summary = f"{tolerated_failure_count} more may fail" if tolerated_failure_count > 0 else "no more may fail"
    return f"{len(healthy_voters)} of {len(voters)} voting nodes are working: {summary}."


def _can_vote(report: NodeReport | None) -> bool:
    return (
        report is not None
        and report.store is not None
        and all(condition.kind != "store" for condition in report.conditions)
    )


def is_database_member(spec: JobSpec) -> bool:
    """Return whether a job is a database member. Any app can use that process type, so also require store access."""
    return bool(spec.store_prefixes) and spec.labels.get("type", "").startswith(DATABASE_MEMBER_PREFIX)


def moves_in_drain(server_name: str) -> bool:
    """Return whether a drain moves the volume of a database server, because its engine runs without standbys."""
    return server_name.startswith("mysql-")


def pin_reason(spec: JobSpec) -> str:
    """Return the reason that a job stays on a draining node, or an empty string if it moves."""
    if spec.labels.get("scope") == "global" or spec.labels.get("origin") == "bootstrap":
        return "runs on every node"
    if not spec.labels.get("type"):
        return "one-off job, runs to completion"
    if is_database_member(spec):
        if moves_in_drain(spec.labels.get("app_name", "")):
            return ""
        return "database member; a standby is replaced if there is a spare node"
    if spec.volumes:
        return f"its volume at {spec.volumes[0].path} is on this node"
    fixed_ports = [port.number for port in spec.ports if port.number and not port.is_shared]
    return f"has the fixed port {fixed_ports[0]}" if fixed_ports else ""


def decode_conditions(key: str, value: bytes) -> list[Condition]:
    """Decode a value in the table `PROBLEMS`. A malformed value is itself reported as a condition."""
    try:
        return PROBLEMS.decode(key.removeprefix(PROBLEMS.prefix), value)
    except RecordUnreadable:
        return [Condition("store", f"The store key {key} is not a list of conditions.", "Delete the key.")]
