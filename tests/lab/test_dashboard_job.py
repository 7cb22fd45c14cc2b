"""The dashboard as a system app: it starts on first use, and survives a rotation, a restore and the loss of a node."""

from __future__ import annotations

import pytest

from hostd.types.jobs import Job
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(2400),
]
SEPARATE_DOMAIN = "admin.example.test"


def dashboard_jobs(node: Machine) -> list[Job]:
    jobs = node.request("api/hostd.sock", "/jobs", list[Job])
    return [job for job in jobs if job.spec.labels.get("app_name") == "dashboard" and job.status == "running"]


def wait_until_served(node: Machine, name: str) -> None:
    script = f"curl -fsS -m 70 --noproxy '*' --cacert <(flynn cert ca) --connect-to ::127.0.0.1: https://{name}/ping"
    wait_until(f"{node.name} serves {name}", lambda: node.try_run("bash", "-c", script).status == 0, 180)


def test_dashboard_keeps_its_domain_and_gets_new_keys(node: Machine) -> None:
    assert not dashboard_jobs(node)
    wait_until_served(node, "dashboard.flynn.test")
    keys = {dashboard_jobs(node)[0].spec.env["DASHBOARD_KEY"]}
    node.run("hostd", "domain", "dashboard", SEPARATE_DOMAIN)
    assert node.run("flynn", "dashboard") == f"https://{SEPARATE_DOMAIN}\n"
    node.run("hostd", "backup", "/root/backup")
    for command in (["rotate"], ["restore", "--remove-apps", "--new-keys", "/root/backup"]):
        node.run("hostd", *command)
        wait_until("the dashboard is asleep", lambda: not dashboard_jobs(node), 60)
        wait_until_served(node, SEPARATE_DOMAIN)
        keys.add(dashboard_jobs(node)[0].spec.env["DASHBOARD_KEY"])
    assert len(keys) == 3


def test_dashboard_survives_the_loss_of_its_node(lab: Lab, node: Machine) -> None:
    node.run("hostd", "domain", "dashboard", "--reset")
    nodes = [node, lab.add_node(), lab.add_node()]
    for machine in nodes:
        wait_until_served(machine, "dashboard.localhost")
        wait_until("the node has the image", lambda: "dashboard" in machine.run("hostd", "image", "list"), 180)  # noqa: B023
    wait_until("the cluster is healthy", lambda: node.try_run("hostd", "doctor").status == 0, 180)
    (lost_node,) = filter(dashboard_jobs, nodes)
    cut_power([lost_node])
    for machine in nodes:
        if machine is not lost_node:
            wait_until_served(machine, "dashboard.localhost")
