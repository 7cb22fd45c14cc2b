"""Updates of a three-node cluster: broken versions are rolled back, and a node that was down catches up."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator, Sequence
from functools import partial

import pytest

from tests.lab.snapshots import is_serving
from tests.lab.update_support import (
    CHECKOUT_DIR,
    app_jobs,
    assert_app_unaffected,
    assert_cluster_runs,
    create_patched_checkout,
    node_list,
    versions,
)
from tests.support.waiting import wait_until
from vagrant.lab.machine import Machine, cut_power
from vagrant.lab.sandbox import ProcessResult

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(1200),
]

FAILURE_TIMEOUT_S = 90
HOSTD_SOURCE, STORE_SOURCE = "hostd/daemon.py", "discovery/daemon.py"
FAIL_STATEMENT = "raise RuntimeError('injected failure')"
FAIL_IF_JOINED = f"if os.uname().nodename != 'a': {FAIL_STATEMENT}"


@pytest.fixture(scope="module")
def cluster(three_nodes: list[Machine]) -> Sequence[Machine]:
    machines, node = three_nodes, three_nodes[0]
    node.run("flynn", "-a", "hello", "scale", "web=3")
    wait_until("every node serves the app", lambda: all(map(is_serving, machines)), 240)
    wait_until("the scheduler has spread the app", lambda: len(set(app_jobs(node).values())) == 3, 120)
    return machines


@pytest.fixture(autouse=True)
def print_logs(cluster: Sequence[Machine]) -> Iterator[None]:
    yield
    for machine in cluster:
        if machine.pid:
            print(machine.name, machine.try_run("sh", "-c", "cd /var/lib/hostd; tail -n 25 *.log").text)


def run_in_checkout(machine: Machine, *command: str) -> ProcessResult:
    started_s = time.monotonic()
    result = machine.try_run(*command, cwd=CHECKOUT_DIR, timeout_s=300)
    print(f"$ {' '.join(command)}  # {time.monotonic() - started_s:.1f} s\n{result.text}")
    return result


@pytest.mark.parametrize(
    ("path", "statement"),
    [
        pytest.param(HOSTD_SOURCE, FAIL_STATEMENT, id="hostd-everywhere"),
        pytest.param(STORE_SOURCE, FAIL_STATEMENT, id="store-everywhere"),
        pytest.param(HOSTD_SOURCE, FAIL_IF_JOINED, id="hostd-on-joined-nodes"),
        pytest.param(STORE_SOURCE, FAIL_IF_JOINED, id="store-on-joined-nodes", marks=pytest.mark.cluster),
    ],
)
def test_broken_version_is_rolled_back_on_every_node(cluster: Sequence[Machine], path: str, statement: str) -> None:
    first_node = cluster[0]
    old_version = versions(first_node)[0]
    create_patched_checkout(first_node, path, statement)
    with assert_app_unaffected(cluster):
        started_s = time.monotonic()
        result = run_in_checkout(first_node, "make", "up")
        if statement == FAIL_IF_JOINED:
            assert result.status == 0
            assert old_version not in versions(first_node)
            started_s = time.monotonic()
            result = run_in_checkout(first_node, "hostd", "update")
        elapsed_s = time.monotonic() - started_s
    assert result.status != 0
    assert "injected failure" in result.err
    assert_cluster_runs(cluster, old_version)
    assert elapsed_s < FAILURE_TIMEOUT_S


@pytest.mark.parametrize("path", [HOSTD_SOURCE, STORE_SOURCE])
def test_version_that_hangs_is_rolled_back(cluster: Sequence[Machine], path: str) -> None:
    first_node = cluster[0]
    old_version = versions(first_node)[0]
    create_patched_checkout(first_node, path, "signal.signal(signal.SIGTERM, signal.SIG_IGN); signal.pause()")
    # Without its store, the node's lease expires.
    with assert_app_unaffected(cluster, jobs_may_move=path == STORE_SOURCE):
        started_s = time.monotonic()
        result = run_in_checkout(first_node, "make", "up")
        elapsed_s = time.monotonic() - started_s
    assert result.status != 0
    assert ("hostd did not start (timed out" if path == HOSTD_SOURCE else "the store is not healthy") in result.err
    assert_cluster_runs(cluster, old_version)
    assert elapsed_s < FAILURE_TIMEOUT_S


def test_power_cut_during_an_update_boots_the_old_version(cluster: Sequence[Machine]) -> None:
    machine = cluster[0]
    old_version = versions(machine)[0]
    create_patched_checkout(machine, STORE_SOURCE, "signal.pause()")
    command = machine.command("make", "up", cwd=CHECKOUT_DIR)
    with subprocess.Popen(command, env=machine.environment(), stdout=subprocess.DEVNULL):
        wait_until("the new store hangs", lambda: old_version not in versions(machine)[:2], 120)
        cut_power([machine])
    machine.power_on()
    wait_until("the cluster runs the old version", lambda: assert_cluster_runs(cluster, old_version) is None, 120)  # type: ignore[func-returns-value]


def test_node_that_was_down_updates_itself_and_the_quorum_is_kept(cluster: Sequence[Machine]) -> None:
    first_node, second_node, down_node = cluster
    old_version = versions(first_node)[0]
    cut_power([down_node])
    wait_until("node c is down", lambda: not node_list(first_node)[2].is_up, 60)
    create_patched_checkout(first_node, HOSTD_SOURCE, "pass")
    assert run_in_checkout(first_node, "make", "up").status == 0
    result = run_in_checkout(first_node, "hostd", "update")
    assert result.status == 0
    new_version = versions(first_node)[0]
    assert new_version != old_version
    assert versions(first_node) == versions(second_node) == (new_version, old_version, old_version), (
        "a store restarted while a node was down"
    )
    down_node.power_on()
    for machine in reversed(cluster):
        wait_until(f"{machine.name} is updated", partial(lambda m: versions(m) == (new_version,) * 3, machine), 240)
    assert_cluster_runs(cluster, new_version)


def test_make_up_reports_a_store_without_quorum(cluster: Sequence[Machine]) -> None:
    create_patched_checkout(cluster[0], HOSTD_SOURCE, "pass")
    cut_power(cluster[1:])
    started_s = time.monotonic()
    result = run_in_checkout(cluster[0], "make", "up")
    assert result.status != 0
    assert "store" in result.err
    assert time.monotonic() - started_s < FAILURE_TIMEOUT_S
