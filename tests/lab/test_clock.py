"""A node that boots with a wrong clock keeps its certificates and its cluster membership."""

from __future__ import annotations

import pytest

from discovery.types import StoreStatus
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power

pytestmark = [pytest.mark.needs_root, pytest.mark.e2e, pytest.mark.scenario, pytest.mark.timeout(900)]
READ_CERTIFICATES_COMMAND = ("cat", "/var/lib/hostd/tls/server.pem", "/var/lib/hostd/tls/member.pem")


def can_reach_api(source: Machine, target: Machine) -> bool:
    """Return whether one node reaches the API of another over mutual TLS."""
    socket = f"/run/hostd/api/nodes/{target.name}.sock"
    return source.try_run("curl", "-fsm", "5", "--unix-socket", socket, "http://host/v1/status").status == 0


def test_node_100_days_behind_stays_in_the_cluster(lab: Lab) -> None:
    first, second = lab.add_node(), lab.add_node()
    wait_until("the platform runs on the new node", lambda: "router" in second.run("hostd", "ps"), 120)
    wait_until("its layers are unpacked", lambda: not list(second.root.glob("var/lib/hostd/layers/new-*")), 120)
    before = second.run(*READ_CERTIFICATES_COMMAND)
    second.set_clock_offset(-100 * 86400)
    second.run("sync")
    cut_power([second])
    second.power_on()
    wait_until("the nodes reach each other", lambda: can_reach_api(first, second) and can_reach_api(second, first), 60)
    status_request = ("discovery/discovery.sock", "/status", StoreStatus)
    wait_until("the store has a leader", lambda: second.request(*status_request).leader_id == first.name, 60)
    second.run("hostd", "tag", second.name, "clock=wrong")
    second.set_clock_offset(0)
    assert can_reach_api(first, second)
    assert second.run(*READ_CERTIFICATES_COMMAND) == before
