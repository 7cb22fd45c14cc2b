"""Apps of two teams on two nodes of a mesh, with a database and a log drain."""

from __future__ import annotations

import json
import socket
from urllib.parse import urlsplit

import pytest

from hostd.types.cluster import NodeStatus
from hostd.types.jobs import Job
from tests.lab.support import PROBE, join_serving_node, move, results
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.needs_root, pytest.mark.timeout(1800)]


@pytest.fixture(scope="module", autouse=True)
def two_teams(lab: Lab, node: Machine) -> None:
    join_serving_node(lab, node, "--mesh")
    node.run("flynn", "create", "rival")
    for team in ("red", "blue"):
        node.run("flynn", "team", "create", team)
    move(node, "hello", "red")
    move(node, "rival", "blue")
    node.run("flynn", "-a", "rival", "deploy", cwd="/root/hello")
    node.run("flynn", "-a", "hello", "scale", "web=3")


@pytest.mark.cluster
def test_ports_on_both_nodes_follow_rules_and_teams(lab: Lab, node: Machine) -> None:
    jobs = json.loads(node.run("flynn", "-a", "hello", "ps", "--json"))
    assert {job["host_id"] for job in jobs} == {"a", "b"}
    addresses = {item.id: item.address for item in node.request("api/hostd.sock", "/nodes", list[NodeStatus])}
    probe = ("--", *PROBE, *(f"{addresses[job['host_id']]}/{job['ports'][0]}" for job in jobs))
    assert results(node, "hello", "run", *probe) == {"open"}
    assert results(node, "rival", "run", *probe) == {"closed"}
    node.run("flynn", "-a", "rival", "cron", "add", "probe", "@yearly", *probe)
    assert results(node, "rival", "cron", "run", "probe") == {"closed"}
    assert results(node, "rival", "run", "--", *PROBE, *(f"{address}/80" for address in addresses.values())) == {"open"}
    assert "network allow rival" in node.try_run("flynn", "-a", "rival", "link", "add", "api:80", "hello-web").err

    def expect_in_running_job(result: str) -> None:
        wait_until(f"all ports are {result}", lambda: results(node, "rival", "exec", "web", *probe) == {result})

    assert "app rival" in node.run("flynn", "-a", "hello", "network", "allow", "rival")
    expect_in_running_job("open")
    node.run("flynn", "-a", "hello", "network", "revoke", "rival")
    expect_in_running_job("closed")
    move(node, "rival", "red")
    expect_in_running_job("open")
    move(node, "rival", "blue")
    expect_in_running_job("closed")


def test_drain_is_added_only_if_the_nodes_can_connect(lab: Lab, node: Machine) -> None:
    drain = ("flynn", "-a", "hello", "drain")
    assert "not allowed" in node.try_run(*drain, "add", f"http://{lab['b'].address}:1113").err
    assert json.loads(node.run(*drain, "list", "--json")) == []
    with socket.create_server((lab.gateway, 8514)) as listener:
        assert "(connected)" in node.run(*drain, "add", "-", stdin=f"http://{listener.getsockname()[0]}:8514/secret")
        node.run("flynn", "-a", "hello", "run", "-d", "echo", "unanswered")
        wait_until("the stall is reported", lambda: json.loads(node.run(*drain, "list", "--json"))[0]["errors"])

    def problems() -> list[tuple[str, str]]:
        return [(item["kind"], item["app"]) for item in json.loads(node.try_run("flynn", "problems", "--json").out)]

    wait_until("it is a problem", lambda: ("log_drain", "hello") in problems(), 120)
    listing = node.run(*drain)
    assert "secret" not in listing
    node.run(*drain, "remove", listing.splitlines()[1].split()[0])


@pytest.mark.cluster
def test_database_is_closed_to_other_teams(lab: Lab, node: Machine) -> None:
    node.run("flynn", "-a", "hello", "resource", "add", "postgres", timeout_s=1200)
    assert "42" in node.run("flynn", "-a", "hello", "pg", "psql", "--", "-c", "select 6 * 7")
    url = urlsplit(node.run("flynn", "-a", "hello", "run", "printenv", "DATABASE_URL").strip())

    def roles() -> list[str]:
        (resource,) = json.loads(node.run("flynn", "-a", "hello", "resource", "list", "--json"))
        return sorted(member["role"] for member in resource["members"])

    wait_until("the members reach each other", lambda: roles() == ["primary", "standby"], 300)
    node.run("flynn", "-a", "hello", "pg", "backups", "create", timeout_s=600)
    jobs = [job for machine in lab.machines() for job in machine.request("api/hostd.sock", "/jobs?active", list[Job])]
    members = [job for job in jobs if job.spec.labels.get("type", "").startswith("member-") and job.pid]
    assert len(members) >= 3, "both PostgreSQL members and a backup store must run"
    targets = (f"{url.hostname}/{url.port}", *(f"{job.host_ip}/{port}" for job in members for port in job.ports))
    assert results(node, "rival", "run", "--", *PROBE, *targets) == {"closed"}

    rival = next(job for job in jobs if job.spec.labels.get("app_name") == "rival" and job.ports)
    private_port = f"{rival.host_ip}/{rival.ports[0]}"
    for member in members:
        probe = ("nsenter", f"-t{member.pid}", "-n", *PROBE, private_port)
        assert lab[member.host_id].run(*probe).split()[-1] == "closed"
    assert node.run("hostd", "run", "--image", "base", "--", *PROBE, private_port).split()[-1] == "closed"
    assert results(node, "rival", "run", "--", *PROBE, private_port) == {"open"}


def test_valkey_cannot_be_told_to_connect_but_its_backups_are_restored(node: Machine) -> None:
    redis = ("flynn", "-a", "rival", "redis")
    node.run("flynn", "-a", "rival", "resource", "add", "redis", timeout_s=1200)
    node.run(*redis, "console", "--", "SET", "marker", "blue")
    result = node.try_run(*redis, "console", "--", "MIGRATE", node.address, "57000", "marker", "0", "1000")
    assert "NOPERM" in result.out + result.err
    node.run(*redis, "backups", "create", timeout_s=600)
    node.run(*redis, "restore", "--at", "latest", timeout_s=600)
