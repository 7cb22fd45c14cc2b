"""The findings of `hostd doctor` and the summary of `hostd nodes`.

tests/lab/test_unhealthy_nodes.py uses real faults.
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from discovery.types import StoreMember
from hostd.diagnosis import decode_conditions, diagnose, fault_tolerance, node_rows
from hostd.types.cluster import ClusterReport, StoreView
from hostd.types.conditions import Condition
from tests.hostd.cli.support import cluster_report, store_view


def finding_kinds(report: ClusterReport) -> list[tuple[str, str]]:
    return [(finding.kind, finding.node) for finding in diagnose(report)]


def test_healthy_cluster_has_no_findings() -> None:
    report = cluster_report(a=store_view(), b=store_view(), c=store_view())
    assert diagnose(report) == []
    assert fault_tolerance(report) == "3 of 3 voting nodes are working: 1 more may fail."
    assert [row.id for row in node_rows(report) if row.is_controller_leader] == ["b"]


@pytest.mark.parametrize(
    ("report", "finding"),
    [
        (cluster_report(a=store_view("ab"), b=store_view("ab")), ("node-down", "c")),
        (cluster_report(a=store_view(), b=store_view()), ("node-unreachable", "c")),
        (cluster_report(a=store_view(), b=store_view(), c=None), ("store", "c")),
        (cluster_report(a=None, b=store_view("bc"), c=store_view("bc")), ("store", "a")),
    ],
)
def test_failed_node_is_reported_and_leaves_no_fault_tolerance(report: ClusterReport, finding: tuple[str, str]) -> None:
    assert finding_kinds(report) == [finding]
    assert fault_tolerance(report) == "2 of 3 voting nodes are working: no more may fail."


def test_clock_that_breaks_tls_is_reported_and_the_node_is_not_reported_as_down() -> None:
    report = cluster_report({"a": 0, "b": 0, "c": -100 * 86400}, a=store_view("ab"), b=store_view("ab"))
    assert finding_kinds(report) == [("clock", "c"), ("node-unreachable", "c")]


@pytest.mark.parametrize(
    "report", [cluster_report(a=None), cluster_report(a=None, b=None), cluster_report(a=None, b=None, c=None)]
)
def test_unavailable_store_produces_no_destructive_hint(report: ClusterReport) -> None:
    assert ("store", "a") in finding_kinds(report)
    text = " ".join(finding.message + finding.hint for finding in diagnose(report))
    assert "force-new-cluster" not in text
    assert "hostd remove" not in text
    assert "hostd recover" not in text


def test_published_problems_and_a_missing_leader_are_findings() -> None:
    problem = Condition("app-failing", "web keeps failing", app="shop")
    view = store_view(controller_leader="", problems=(problem,))
    findings = diagnose(cluster_report(a=view, b=view, c=view))
    assert [(finding.kind, finding.app) for finding in findings] == [("leader", "controller"), ("app-failing", "shop")]


def test_superseded_and_removed_nodes_are_not_reported_as_down() -> None:
    report = cluster_report(a=store_view("ab"), b=store_view("ab"))
    report = replace(report, nodes=(*report.nodes[:2], replace(report.nodes[2], is_superseded=True)))
    assert finding_kinds(report) == [("node-superseded", "c")]
    assert node_rows(report)[2].state == "superseded"
    single_report = cluster_report(a=None)
    removed_report = replace(single_report.local_report, conditions=(Condition("removed", "a was removed", node="a"),))
    assert finding_kinds(replace(single_report, reports={"a": removed_report})) == [("removed", "a")]


def test_node_that_lost_its_list_of_nodes_does_not_claim_that_all_respond() -> None:
    report = cluster_report(a=None)
    (finding,) = diagnose(replace(report, nodes=report.nodes[:1]))
    assert "nodes.json" in finding.hint
    assert "Every node responds" not in finding.hint


def test_reachable_node_is_checked_for_its_registration_network_and_clock_probes() -> None:
    view = store_view("ab")
    report = cluster_report({"a": 0, "c": 0}, a=view, b=view, c=view)
    local_report = replace(report.local_report, network_problems=("no forwarding",))
    report = replace(report, reports=report.reports | {"a": local_report})
    assert finding_kinds(report) == [("network", "a"), ("network", "b"), ("store", "c")]
    assert [(row.is_up, row.conditions) for row in node_rows(report)][1:] == [(True, ("network",)), (False, ("store",))]


def test_missing_platform_service_is_a_finding() -> None:
    view = store_view(services=store_view().services | {"controller": ()}, controller_leader="")
    findings = diagnose(cluster_report(a=view, b=view, c=view))
    assert [(finding.kind, finding.app) for finding in findings] == [("service", "controller")]


@pytest.mark.parametrize(
    ("view", "text"),
    [
        (None, "The store is unavailable"),
        (store_view(is_external=True), "The store is external"),
        (store_view(members=(StoreMember(id="a", is_voter=False), StoreMember(id="b"))), "Node b has the only vote"),
    ],
)
def test_fault_tolerance_is_not_counted_without_several_voters(view: StoreView | None, text: str) -> None:
    assert fault_tolerance(cluster_report(a=view)).startswith(text)


def test_condition_of_a_node_is_reported_once_and_a_store_condition_costs_its_vote() -> None:
    conditions = (Condition("clock", ""), Condition("store", ""))
    view = store_view("ab", problems=(Condition("app-failing", "", node="c", app="shop"),))
    report = cluster_report({"a": 0, "b": 0, "c": 99}, a=view, b=view, c=view)
    report.reports["c"] = replace(report.reports["c"], conditions=conditions)
    assert finding_kinds(report) == [("clock", "c"), ("store", "c"), ("app-failing", "c")]
    assert node_rows(report)[2].conditions == ("clock", "store")
    assert fault_tolerance(report).startswith("2 of 3")
    report = cluster_report(a=None, c=None)
    report.reports["c"] = replace(report.reports["c"], conditions=conditions)
    assert finding_kinds(report) == [("node-unreachable", "b"), ("clock", "c"), ("store", "a")]
    assert "Run `hostd doctor` on b," in diagnose(report)[-1].hint
    assert [(row.state, row.is_up) for row in node_rows(report)] == [("up", True), ("unreachable", False), ("up", True)]


def test_single_node_external_store_and_malformed_problems_are_described() -> None:
    report = cluster_report(a=store_view())
    assert "no redundancy" in fault_tolerance(replace(report, nodes=report.nodes[:1]))
    assert node_rows(cluster_report(a=store_view(is_external=True)))[0].raft_role == "external"
    assert "/problems/x" in decode_conditions("/problems/x", b"{}")[0].message


@pytest.mark.parametrize(("up_nodes", "tolerance"), [("abcde", "2"), ("abcd", "1"), ("abc", "no")])
def test_quorum_includes_the_voters_that_are_down(up_nodes: str, tolerance: str) -> None:
    view = store_view(up_nodes, members=tuple(StoreMember(id=name, is_leader=name == "a") for name in "abcde"))
    report = cluster_report(None, **dict.fromkeys(up_nodes, view))
    assert fault_tolerance(report) == f"{len(up_nodes)} of 5 voting nodes are working: {tolerance} more may fail."


def test_unreadable_record_is_reported_once_if_only_one_controller_knows_its_app() -> None:
    without_app = Condition("record", "unreadable", subject="/route")
    with_app, other = replace(without_app, app="shop"), replace(without_app, subject="/other")
    view = store_view(problems=(without_app, with_app, other, other))
    assert diagnose(cluster_report(a=view, b=view, c=view)) == [with_app, other]
