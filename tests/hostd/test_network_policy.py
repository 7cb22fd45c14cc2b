"""A real node enforces the network policy on its jobs."""

from __future__ import annotations

import os
import signal

import pytest
from msgspec.structs import replace

from hostd.tables import APP_NETWORKS, NETWORK_POLICY
from hostd.types.network import AppNetwork, ExtraPorts, JobLink, NetworkPolicy, Port
from tests.hostd.support import put_record
from tests.support.waiting import wait_until
from vagrant.lab.node import sh, up_node

pytestmark = [pytest.mark.needs_root, pytest.mark.timeout(600)]

BLOCK = ((57000, 57007),)
POLICY = NetworkPolicy(is_enabled=True, clients={"friend": ("red",), "rival": ("blue",)}, open_ports={"red": BLOCK})


def test_policy_applies_to_running_and_new_jobs_even_without_hostd_or_the_store() -> None:
    with up_node() as node:
        node.start(replace(node.web("server", "api"), ports=(Port(service="api", ranges=BLOCK),)))
        connect = ("bash", "-c", f"exec 3<>/dev/tcp/{node.host_ip}/{node.wait_up('server').ports[0]}")
        links = (JobLink(hostname="api", port=80, service="api"),)
        for app in POLICY.clients:
            node.start(node.spec(app, "sleep", "600", labels={"app": app}, links=links))
        pids = {app: node.wait_up(app).pid for app in POLICY.clients}

        def admitted_apps() -> set[str]:
            script = "(exec 3<>/dev/tcp/198.19.255.1/80) && echo open; true"  # the link's address
            return {app for app, pid in pids.items() if sh("nsenter", f"-t{pid}", "-n", "bash", "-c", script)}

        wait_until("all apps are admitted", lambda: admitted_apps() == {"friend", "rival"})
        put_record(node, NETWORK_POLICY.key(), POLICY)
        wait_until("the rival is refused", lambda: admitted_apps() == {"friend"})

        store_pid = int(sh("pgrep", "-f", f"discovery.daemon.*{node.directory}"))
        os.kill(store_pid, signal.SIGSTOP)
        try:
            node.kill_daemon()
            assert admitted_apps() == {"friend"}
            node.up()
            assert admitted_apps() == {"friend"}
            for app, exit_status in {"friend": 0, "rival": 1, "unknown": 1, "": 1}.items():
                node.start(node.spec(f"new{app}", *connect, labels={"app": app} if app else {}))
                assert node.wait_ended(f"new{app}").exit_status == exit_status, app
        finally:
            os.kill(store_pid, signal.SIGCONT)

        put_record(node, NETWORK_POLICY.key(), replace(POLICY, open_ports={"blue": BLOCK}))
        wait_until("the server has changed teams", lambda: admitted_apps() == {"rival"})

        put_record(node, APP_NETWORKS.key("server"), AppNetwork(admitted_clients=("red",), ports=BLOCK))
        for app, clients in POLICY.clients.items():
            put_record(node, APP_NETWORKS.key(app), AppNetwork(clients=clients))
        put_record(node, NETWORK_POLICY.key(), NetworkPolicy(is_enabled=True, has_app_records=True))
        wait_until("the records of the apps apply", lambda: admitted_apps() == {"friend"})

        node.stop("server")
        extra_block = ((20000, 20001),)
        node.start(replace(node.web("extra", "api"), ports=(Port(service="api", ranges=extra_block),)))
        wait_until("a port outside the policy is open", lambda: admitted_apps() == {"friend", "rival"})
        extended = NetworkPolicy(is_enabled=True, has_app_records=True, extra_ports=ExtraPorts())
        put_record(node, NETWORK_POLICY.key(), extended)
        wait_until("the extra ports are closed", lambda: not admitted_apps())
        put_record(node, APP_NETWORKS.key("server"), AppNetwork(admitted_clients=("red",), ports=extra_block))
        wait_until("the extra port is open to its team", lambda: admitted_apps() == {"friend"})
