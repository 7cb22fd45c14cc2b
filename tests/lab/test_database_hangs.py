"""A replicated server whose primary hangs or has no free connection can be restarted, and keeps its data."""

from __future__ import annotations

from contextlib import ExitStack, suppress

import psycopg
import pytest

from controller.appliances.providers.postgres.provider import SHARED_CONNECTIONS_MAX
from controller.appliances.providers.postgres.settings import CONNECTIONS_MAX
from tests.lab.app_databases import DatabaseApp
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.databases import connect_from, member_jobs
from vagrant.lab.machine import Machine

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(1800),
]
TIMEOUT_S = 300.0


def wait_for_members(app: DatabaseApp, standby_count: int) -> None:
    def is_healthy() -> bool:
        (resource,) = app.resources()
        return sorted(member.role for member in resource.members) == ["primary"] + ["standby"] * standby_count

    wait_until("all members are healthy", is_healthy, TIMEOUT_S)


def hang_and_restart(lab: Lab, app: DatabaseApp, program: str) -> None:
    """Stop the primary's main process. Its agent keeps running, and so do PostgreSQL's open sessions."""
    (resource,) = app.resources()
    (machine,) = (lab[member.host_id] for member in resource.members if member.role == "primary")
    (job,) = member_jobs(machine, resource.appliance)
    machine.run("pkill", "-STOP", "--oldest", "--exact", f"--ns={job.pid}", "--nslist=pid", program)
    wait_until("the outage is reported", lambda: '"database-down"' in app.try_flynn("problems", "--json").out)
    app.node.run("flynn", "-a", app.name, "resource", "restart", resource.name, timeout_s=TIMEOUT_S)
    wait_for_members(app, len(resource.members) - 1)


def test_restart_replaces_a_hung_postgres_primary(lab: Lab, three_nodes: list[Machine]) -> None:
    app = DatabaseApp.create(three_nodes[0], "orders")
    wait_for_members(app, 2)
    app.query("CREATE TABLE counter AS SELECT 1 AS n")
    hang_and_restart(lab, app, "postgres")
    assert app.query("UPDATE counter SET n = n + 1 RETURNING n") == [(2,)]


def test_restart_frees_the_connections_of_a_full_postgres_server(three_nodes: list[Machine]) -> None:
    """Its standbys restart first, so they must be able to connect to the full primary."""
    node = three_nodes[0]
    apps = [DatabaseApp.create(node, f"tenant-{i}") for i in range(CONNECTIONS_MAX // SHARED_CONNECTIONS_MAX)]
    wait_for_members(app := apps[0], 2)
    app.query("CREATE TABLE counter AS SELECT 1 AS n")
    urls = [tenant.url() for tenant in apps]
    with ExitStack() as sessions:

        def is_reported_as_full() -> bool:
            for url in urls:  # The server's own sessions come and go, so refill it each time.
                with suppress(psycopg.OperationalError):
                    for _ in range(SHARED_CONNECTIONS_MAX):
                        sessions.callback(connect_from(node, url, connect_timeout=30).close)
            return "resource restart" in app.try_flynn("problems").text

        wait_until("the outage is reported", is_reported_as_full, TIMEOUT_S)
        node.run("flynn", "-a", app.name, "resource", "restart", app.resources()[0].name, timeout_s=TIMEOUT_S)
        wait_for_members(app, 2)
        assert app.query("UPDATE counter SET n = n + 1 RETURNING n") == [(2,)]


def test_restart_replaces_a_hung_valkey_primary(lab: Lab, three_nodes: list[Machine]) -> None:
    app = DatabaseApp.create(three_nodes[0], "queue", "redis")
    wait_for_members(app, 1)
    assert app.flynn("redis", "console", "--", "INCR", "n") == "1"
    hang_and_restart(lab, app, "valkey-server")
    assert app.flynn("redis", "console", "--", "INCR", "n") == "2"
