"""PostGIS, pg_cron and the read-only login on three nodes. The tests build on each other."""

from __future__ import annotations

from contextlib import suppress

import psycopg
import pytest

from controller.model.resources import ResourceInfo
from tests.controller.appliances.providers.postgres_support import CRON_SQL, KILOMETERS_SQL, POSTGIS_SQL
from tests.lab.app_databases import BUILD_TIMEOUT_S, CONNECT_TIMEOUT_S, DatabaseApp
from tests.support.waiting import wait_until
from vagrant.lab.databases import connect_from, member_jobs
from vagrant.lab.machine import Machine

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.e2e,
    pytest.mark.timeout(1500),
]
TICKS_SQL = "SELECT count(*) FROM tick"
COPY_VARIABLE = "HELLO_POSTGRES_2_URL"


def flynn(app: DatabaseApp, *args: str) -> str:
    return app.node.run("flynn", "-a", app.name, *args, timeout_s=BUILD_TIMEOUT_S).strip()


def server_of(app: DatabaseApp) -> ResourceInfo:
    return next(item for item in app.resources() if item.attachments[app.name] == "DATABASE_URL")


def wait_for_standbys(app: DatabaseApp) -> None:
    roles = ["primary", "standby", "standby"]
    wait_until("it has two standbys", lambda: sorted(item.role for item in server_of(app).members) == roles, 400)


def count_ticks(node: Machine, url: str) -> int:
    with suppress(psycopg.OperationalError), connect_from(node, url, connect_timeout=CONNECT_TIMEOUT_S) as session:
        return int(session.execute(TICKS_SQL).fetchall()[0][0])
    return 0


def wait_for_ticks(node: Machine, url: str) -> None:
    count = wait_until("the database answers", lambda: count_ticks(node, url), 120)
    wait_until("the job has run three more times", lambda: count_ticks(node, url) >= count + 3, 120)


@pytest.fixture(scope="module")
def hello(three_nodes: list[Machine]) -> DatabaseApp:
    """An app whose running server has got the extensions."""
    app = DatabaseApp(three_nodes[0], "hello")
    flynn(app, "resource", "add", "postgres", "--dedicated", "--memory", "384M", "--disk", "1G")
    wait_for_standbys(app)
    flynn(app, "pg", "extensions", "add", "postgis", "pg_cron")
    flynn(app, "pg", "psql", "--", "-c", POSTGIS_SQL + CRON_SQL)
    return app


def test_jobs_postgis_and_the_reader_survive_a_failover(hello: DatabaseApp, three_nodes: list[Machine]) -> None:
    reader_url = hello.flynn("pg", "reader")
    wait_for_standbys(hello)
    server = server_of(hello)
    old_host_id = next(item.host_id for item in server.members if item.role == "primary")
    machine = next(machine for machine in three_nodes if machine.name == old_host_id)
    machine.run("hostd", "kill", member_jobs(machine, server.appliance)[0].spec.id)

    def has_failed_over() -> bool:
        return any(item.role == "primary" and item.host_id != old_host_id for item in server_of(hello).members)

    wait_until("another member is the primary", has_failed_over, 120)
    wait_for_ticks(hello.node, reader_url)
    assert hello.query(KILOMETERS_SQL) == [(111,)]
    assert hello.flynn("pg", "reader") == reader_url != hello.flynn("pg", "reader", "--rotate")
    assert not count_ticks(hello.node, reader_url)


def test_backup_is_verified_and_a_fork_runs_no_job(hello: DatabaseApp) -> None:
    flynn(hello, "pg", "backups", "verify")
    assert not hello.backups().dump_error
    flynn(hello, "fork", "create", "copy")
    fork = DatabaseApp(hello.node, "copy")
    counts = fork.query(TICKS_SQL)
    wait_for_ticks(hello.node, hello.url())
    assert (fork.query(TICKS_SQL), fork.query(KILOMETERS_SQL)) == (counts, [(111,)])
    assert not server_of(fork).has_reader
    flynn(hello, "fork", "delete", "copy", "--yes")


def test_restored_copy_takes_over_the_jobs_when_the_app_switches_to_it(hello: DatabaseApp) -> None:
    flynn(hello, "pg", "restore", "--at", "latest")
    old_url, new_url = hello.url(), hello.url(COPY_VARIABLE)
    count = count_ticks(hello.node, new_url)
    wait_for_ticks(hello.node, old_url)
    assert count_ticks(hello.node, new_url) == count > 0
    flynn(hello, "resource", "attach", "hello-postgres-2", "--as", "DATABASE", "--force")
    wait_for_ticks(hello.node, new_url)
    count = count_ticks(hello.node, old_url)
    wait_for_ticks(hello.node, new_url)
    assert count_ticks(hello.node, old_url) == count > 0
