"""Autoscaling under real load, route metrics and the access log, on two nodes."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from tests.hostd.host.support import parse_metrics
from tests.lab.observers import http_load
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.needs_root,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(1200),
]
DEPLOY_SCRIPT = """
set -e
export EMAIL=me@lab.test GIT_SSH_COMMAND='ssh -o StrictHostKeyChecking=accept-new'
cp -r "$1" page
cd page
git init -q -b main
git add .
git commit -q -m Page
flynn create page
git push -q flynn main
flynn scale web=1
"""


@pytest.fixture(scope="module")
def nodes(lab: Lab, node: Machine) -> list[Machine]:
    """Two nodes that run the apps `hello` and `page`."""
    node.run("bash", "-c", DEPLOY_SCRIPT, "bash", str(Path(__file__).with_name("page")))
    machines = [node, lab.add_node()]
    wait_until("the second node routes", lambda: curl(machines[1], "page", "/") == "200", 120)
    return machines


def curl(machine: Machine, app: str, path: str) -> str:
    options = ("-s", "-m", "10", "-o", "/dev/null", "-w", "%{http_code}", "-H", f"Host: {app}.flynn.test")
    return machine.try_run("curl", *options, f"http://127.0.0.1{path}").out


def flynn(machine: Machine, *args: str) -> str:
    return machine.run("flynn", "-a", "page", *args)


def up_count(machine: Machine) -> int:
    return sum(job["state"] == "up" for job in json.loads(flynn(machine, "ps", "--json")))


@pytest.mark.parametrize(
    ("options", "path", "client_count"),
    [(("--requests", "4"), "/slow", 12), (("--cpu", "10"), "/busy", 2)],
    ids=["requests", "cpu"],
)
def test_jobs_follow_the_load_without_flapping(
    nodes: list[Machine], options: tuple[str, str], path: str, client_count: int
) -> None:
    node = nodes[0]

    def changes() -> list[dict[str, Any]]:
        return list(reversed(json.loads(flynn(node, "autoscale", "--json"))[0]["changes"]))

    print(flynn(node, "autoscale", "web", "1..3", *options, "--down-after", "30s"))
    earlier_count = len(changes())
    addresses = [machine.address for machine in nodes]
    # On a slow machine, more frequent probes would use enough CPU to keep a second job.
    with http_load("page", addresses[:1], interval_s=0.2) as probes:
        with http_load("page", addresses * (client_count // 2), path) as requests:
            wait_until("three jobs are up", lambda: up_count(node) == 3, 180)
            flynn(node, "env", "set", f"VERSION={path}")
            assert up_count(node) == 3
            print(flynn(node, "autoscale"))
        try:
            wait_until("one job is left", lambda: up_count(node) == 1, 300)
        finally:
            print(flynn(node, "autoscale"), f"{len(probes) + len(requests)} requests")
    directions = [change["new_count"] > change["old_count"] for change in changes()[earlier_count:]]
    assert sum(first != second for first, second in pairwise(directions)) == 1
    assert not [request for request in (*probes, *requests) if request.failure]
    flynn(node, "autoscale", "off", "web")


def test_each_node_reports_its_traffic_by_route(nodes: list[Machine]) -> None:
    def scrape(machine: Machine) -> dict[str, float]:
        return parse_metrics(
            machine.run("curl", "-s", "--unix-socket", "/run/hostd/api/hostd.sock", "http://h/metrics")
        )

    labels = 'app="hello",route="hello.flynn.test"'
    for count, machine in enumerate(nodes, 2):
        before = scrape(machine)
        assert [curl(machine, "hello", "/missing") for _ in range(count)] == ["404"] * count
        after = scrape(machine)
        growth = {name: value - before.get(name, 0) for name, value in after.items()}
        assert after["hostd_router_up"] == 1
        assert growth[f"hostd_route_requests_total{{{labels}}}"] == count
        assert growth['hostd_route_responses_total{app="hello",code="4xx",route="hello.flynn.test"}'] == count
        assert growth[f"hostd_route_transmit_bytes_total{{{labels}}}"] > 0
        assert growth[f"hostd_route_response_duration_seconds_count{{{labels}}}"] == count
        assert f"hostd_route_response_time_seconds{{{labels}}}" in after
        assert growth['hostd_route_requests_total{app="page",route="page.flynn.test"}'] == 0
    print(*(f"{name} {value}" for name, value in after.items() if 'app="hello"' in name), sep="\n")


@pytest.fixture
def followed_log(nodes: list[Machine], tmp_path: Path) -> Iterator[Path]:
    path = tmp_path / "log"
    command = nodes[0].command("timeout", "60", "flynn", "-a", "page", "log", "--access", "-f")
    with path.open("w") as file, subprocess.Popen(command, stdout=file, env=Machine.environment()) as process:
        yield path
        process.terminate()


def test_access_log_merges_the_apps_requests_from_all_nodes(nodes: list[Machine], followed_log: Path) -> None:
    node = nodes[0]
    for app in ("page", "hello"):
        node.run("flynn", "-a", app, "access-log", "on")

    def is_logged_by_all_nodes() -> bool:
        return all(curl(each, "page", "/") and f"router[{each.name}]" in followed_log.read_text() for each in nodes)

    wait_until("both routers log", is_logged_by_all_nodes)
    for number in range(4):
        curl(nodes[number % 2], "page", f"/n{number}?token=secret")
        curl(nodes[number % 2], "hello", "/other")
    wait_until("the last request is followed", lambda: "/n3" in followed_log.read_text())
    text = flynn(node, "log", "--access", "-n", "4")
    print(text)
    words = [line.split() for line in text.splitlines()]
    assert [(line[1], line[4]) for line in words] == [(f"router[{'ab'[n % 2]}]:", f'path="/n{n}"') for n in range(4)]
    for output in (followed_log.read_text(), flynn(node, "log", "--access")):
        assert "secret" not in output
        assert "hello" not in output
    assert "/n3" not in flynn(node, "log")


@pytest.mark.parametrize(("clients_per_node", "share_min"), [(1, 1.0), (8, 0.95)])
def test_access_log_has_a_line_for_each_request(nodes: list[Machine], clients_per_node: int, share_min: float) -> None:
    """On a saturated machine, HAProxy drops a line instead of waiting for another thread that is writing one."""
    flynn(nodes[0], "access-log", "on")
    path = f"/clients-{clients_per_node}"

    def logged_lines() -> list[str]:
        return [line for line in flynn(nodes[0], "log", "--access").splitlines() if path in line]

    wait_until(
        "both routers log",
        lambda: all(
            curl(each, "page", "/on") and f"router[{each.name}]" in flynn(nodes[0], "log", "--access") for each in nodes
        ),
    )
    with http_load("page", [machine.address for machine in nodes] * clients_per_node, path) as requests:
        wait_until("many requests were served", lambda: len(requests) > 300 * clients_per_node, 300)
    wait_until("the requests are logged", lambda: len(logged_lines()) >= share_min * len(requests))
    lines = logged_lines()
    print(f"{len(lines)} lines for {len(requests)} requests")
    assert len(set(lines)) == len(lines) <= len(requests)
