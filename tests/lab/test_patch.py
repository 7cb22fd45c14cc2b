"""`hostd patch` upgrades a package with apt and reboots three nodes under load. The tests share one lab.

Lab machines share the host's kernel, so their `reboot` only creates a file. The test then cycles that machine's power.
"""

from __future__ import annotations

import errno
import json
import os
import re
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from typing import Any

import pytest

from controller.loops.alerts.debounce import START_DELAY_S
from hostd.silences import SETTLE_S
from hostd.types.platform import NODE_HEALTH_PATH
from tests.lab import database_failover as failover
from tests.lab.database_sessions import InsertWorkload
from tests.lab.observers import http_load
from tests.lab.patch_support import SETUP_SCRIPT, installed, node_states, power_off_on_request, publish
from tests.lab.support import expect_healthy, hints_of, receiving
from tests.support.hints import ends_problem, hint_command
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(3600),
]
POWER_OFF_S = START_DELAY_S + 15
"""Long enough for an alert, if the node were not silenced."""
BALANCER_CONFIG = """
global
  maxconn 100
defaults
  timeout connect 3s
  timeout client 1m
  timeout server 1m
  retries 0
listen nodes
  bind {address}:80
  option httpchk GET {health_path}
  default-server check send-proxy-v2 check-send-proxy
"""
"""It has no retries, which would hide a node that stops serving while it passes the check."""


@pytest.fixture(scope="module")
def workload(lab: Lab, three_nodes: list[Machine]) -> InsertWorkload:
    return failover.create_workload(lab)


@pytest.fixture(scope="module")
def cluster(lab: Lab, workload: InsertWorkload) -> Lab:
    """Replace the nodes' package sources, once the database's image has been built."""
    publish(lab, "1")
    for machine in lab.machines():
        machine.run("sh", "-ec", SETUP_SCRIPT)
    return lab


def test_three_reboots_fail_no_request_lose_no_commit_and_send_no_alert(cluster: Lab, workload: InsertWorkload) -> None:
    a, b, c = machines = cluster.machines()
    messages: list[dict[str, Any]] = []
    publish(cluster, "2")
    assert c.try_run("sh", "-c", "touch /run/interrupt; dpkg --force-confold -i /srv/archive/lab.deb").status
    assert installed(c) == "2 half-configured"
    with receiving(cluster.gateway, messages) as url, ExitStack() as stack:
        stack.callback(workload.stop.set)
        workload.start()
        failover.wait_until_rejoined(workload)
        expect_healthy(cluster)
        a.run("flynn", "alert", "add", "hook", url, "--no-test")
        with http_load("hello", [machine.address for machine in machines], has_fallback=True) as results:
            a.run("hostd", "patch", "--no-images", "--detach")
            for machine, other in ((b, a), (c, a), (a, b)):
                power_off_on_request(machine)
                refusal = other.try_run("hostd", "update")
                assert (refusal.status != 0, "`hostd patch`" in refusal.err) == (True, True), refusal.text
                time.sleep(POWER_OFF_S)
                machine.power_on()
            print(b.run("hostd", "patch", "status", "--follow", timeout_s=900))
            time.sleep(SETTLE_S + POWER_OFF_S)  # A silence only postpones an alert.
        failover.wait_until_rejoined(workload)
        failover.check_history(workload)
        a.run("flynn", "alert", "remove", "hook")
    times_s = sorted(insert.acknowledged_s for insert in workload.inserts if not insert.is_direct)
    pause_s = max(later_s - earlier_s for earlier_s, later_s in pairwise(times_s))
    print(f"{len(results)} requests, {len(workload.inserts)} commits, longest pause of commits {pause_s:.1f} s")
    assert ([result for result in results if result.failure], messages) == ([], [])
    for machine in machines:
        assert (installed(machine), machine.run("cat", "/etc/lab-package.conf")) == ("2 installed", "edited\n")
    assert node_states(a) == ["up"] * 3
    expect_healthy(cluster)


@contextmanager
def load_balancer(lab: Lab) -> Iterator[str]:
    config = BALANCER_CONFIG.format(address=lab.gateway, health_path=NODE_HEALTH_PATH)
    config += "".join(f"  server {machine.name} {machine.address}:80\n" for machine in lab.machines())
    (config_file := lab.directory / "balancer.cfg").write_text(config)
    lab["a"].run("hostd", "router", "trust", "--proxy-protocol", lab.gateway)
    with subprocess.Popen(["haproxy", "-db", "-f", config_file]) as process:
        try:
            yield lab.gateway
        finally:
            process.kill()
    lab["a"].run("hostd", "router", "trust", "none")


@contextmanager
def floating_address(lab: Lab) -> Iterator[str]:
    lab["a"].run("hostd", "address", "set", address := f"{lab.subnet_prefix}.100")
    yield address
    lab["a"].run("hostd", "address", "remove")


@pytest.mark.parametrize("entrance", ["load_balancer", "floating_address"])
def test_reboots_fail_no_new_connection_to_one_address(cluster: Lab, entrance: str) -> None:
    a, b, c = cluster.machines()
    with (load_balancer if entrance == "load_balancer" else floating_address)(cluster) as address:
        with http_load("hello", [address]) as results:
            wait_until("every node serves", lambda: results[20:] and not any(item.failure for item in results[-20:]))
        with http_load("hello", [address]) as new, http_load("hello", [address] * 3, keep_alive=True) as reused:
            a.run("hostd", "patch", "--no-images", "--reboot", "always", "--detach")
            for machine in (b, c, a):
                power_off_on_request(machine)
                machine.power_on()
            print(b.run("hostd", "patch", "status", "--follow", timeout_s=900))
    for name, results in (("new", new), ("open", reused)):
        failures, slowest_s = Counter(item.failure for item in results), max(item.duration_s for item in results)
        print(f"{name} connections: {failures.pop('')} requests served, slowest {slowest_s:.1f} s, failed: {failures}")
    failures = Counter(item.failure for item in new if item.failure)
    if entrance == "floating_address":  # Each move can reset the one connection that has just been accepted.
        failures -= Counter({repr(OSError(errno.ECONNRESET, os.strerror(errno.ECONNRESET))): 3})
    assert not failures
    expect_healthy(cluster)


@ends_problem("patch-failed")
def test_node_that_does_not_return_stops_the_run(cluster: Lab) -> None:
    a, b, c = cluster.machines()
    versions = installed(a), installed(c)
    publish(cluster, "3")
    a.run("hostd", "patch", "--no-images", "--detach", "--timeout", "90")
    power_off_on_request(b)
    result = c.try_run("hostd", "patch", "status", "--follow")
    run = json.loads(c.run("hostd", "patch", "status", "--json"))["run"]
    assert (run["nodes"][0], run["has_drained"]) == ("b", True), run
    assert re.search(r"\b90\b", run["error"]), "the error names the timeout"
    assert (result.status, run["error"] in result.err) == (70, True), result.text
    b.power_on()
    wait_until("b is back", lambda: node_states(a) == ["up", "draining", "up"], 300)
    assert (installed(a), installed(c)) == versions
    a.run(*hint_command(hints_of(a, "patch-failed")[0], "cancel"))
    assert (node_states(a), hints_of(a, "patch-failed")) == (["up"] * 3, [])


@ends_problem("security-updates", "reboot-required")
def test_doctor_reports_updates_and_reboots_until_they_are_done(cluster: Lab) -> None:
    a, b, c = cluster.machines()
    c.run("apt-mark", "hold", "lab-package")
    a.run("touch", "/run/reboot-required")
    check = a.try_run("hostd", "patch", "check")
    assert (check.status, "lab-package" in check.out) == (1, True), check.text
    (hint,) = wait_until("the doctor reports it", lambda: hints_of(b, "security-updates"), 90)
    assert wait_until("the doctor reports the reboot", lambda: hints_of(b, "reboot-required"), 90) == [hint]
    b.run(*hint_command(hint, "patch"), "--no-images", "--detach")
    power_off_on_request(a)
    a.power_on()
    print(b.run("hostd", "patch", "status", "--follow", timeout_s=900))
    assert list(map(installed, (a, b, c))) == ["3 installed", "3 installed", "2 installed"]
    expect_healthy(cluster)
