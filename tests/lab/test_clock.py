"""A node that boots with a wrong clock keeps its certificates and its cluster membership."""

from __future__ import annotations

import pytest

from discovery.types import StoreStatus
from tests.lab.snapshots import start_empty_node
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power

pytestmark = [pytest.mark.needs_root, pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(900)]
READ_CERTIFICATES_COMMAND = ("cat", "/var/lib/hostd/tls/server.pem", "/var/lib/hostd/tls/member.pem")


def can_reach_api(source: Machine, target: Machine) -> bool:
    """Return whether one node reaches the API of another over mutual TLS."""
    socket_path = f"/run/hostd/api/nodes/{target.name}.sock"
    return source.try_run("curl", "-fsm", "5", "--unix-socket", socket_path, "http://host/v1/status").status == 0


def test_node_100_days_behind_stays_in_the_cluster(lab: Lab) -> None:
    first_node, second_node = start_empty_node(lab), lab.add_node()
    wait_until("the platform runs on the new node", lambda: "router" in second_node.run("hostd", "ps"), 120)
    wait_until("its layers are unpacked", lambda: not list(second_node.root.glob("var/lib/hostd/layers/new-*")), 120)
    certificates_before = second_node.run(*READ_CERTIFICATES_COMMAND)
    second_node.set_clock_offset(-100 * 86400)
    second_node.run("sync")
    cut_power([second_node])
    second_node.power_on()
    wait_until(
        "the nodes reach each other",
        lambda: can_reach_api(first_node, second_node) and can_reach_api(second_node, first_node),
        60,
    )
    status_request = ("discovery/discovery.sock", "/status", StoreStatus)
    wait_until("the store has a leader", lambda: second_node.request(*status_request).leader_id == first_node.name, 60)
    second_node.run("hostd", "tag", second_node.name, "clock=wrong")
    second_node.set_clock_offset(0)
    assert can_reach_api(first_node, second_node)
    assert second_node.run(*READ_CERTIFICATES_COMMAND) == certificates_before
