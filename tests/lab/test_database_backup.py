"""Databases survive `hostd rotate` and `hostd drain` on three nodes, and a backup restores them on one node."""

from __future__ import annotations

import shutil
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec
import psycopg
import pytest

from controller import tables
from controller.model.resources import Appliance, ResourceInfo, format_time
from discovery import clock
from hostd.types.jobs import Job
from tests.lab import database_failover as failover
from tests.lab.app_databases import DatabaseApp
from tests.lab.database_counters import counting
from tests.lab.database_sessions import InsertWorkload
from tests.lab.snapshots import is_serving, start_empty_node
from tests.lab.support import BACKUP_FILE, INTERRUPTED_RESTORE_SCRIPT, expect_healthy, receiving
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.databases import connect_from, member_jobs
from vagrant.lab.machine import Machine

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(3600),
]
FLYNN_COMMAND = ("flynn", "-a", "hello")
PSQL_COMMAND = (*FLYNN_COMMAND, "pg", "psql", "--", "-At", "-c")
REDIS_COMMAND = (*FLYNN_COMMAND, "redis", "console", "--")
MYSQL_COMMAND = (*FLYNN_COMMAND, "mysql", "console", "--resource", "MYSQL_URL", "--", "-N", "-e")
BUILD_TIMEOUT_S = 2400.0
ROW_COUNT = 600_000
"""Enough random rows for a compressed dump of more than one archive chunk."""
CHECKSUM_SQL = "SELECT count(*), md5(string_agg(text, '' ORDER BY id)) FROM filler"


def write_notes(machine: Machine, text: str) -> None:
    machine.run(*PSQL_COMMAND, f"UPDATE note SET body = '{text}'")
    machine.run(*REDIS_COMMAND, "SET", "note", text)
    machine.run(*MYSQL_COMMAND, f"UPDATE note SET body = '{text}'")


def read_notes(machine: Machine) -> list[str]:
    query = "SELECT body FROM note"
    commands = ((*PSQL_COMMAND, query), (*REDIS_COMMAND, "GET", "note"), (*MYSQL_COMMAND, query))
    return [machine.run(*command).strip() for command in commands]


def resources(machine: Machine) -> dict[str, ResourceInfo]:
    """Return the app's resources by variable."""
    infos = msgspec.json.decode(machine.run(*FLYNN_COMMAND, "resource", "list", "--json"), type=list[ResourceInfo])
    return {info.attachments["hello"]: info for info in infos if info.attachments}


def postgres_roles(machine: Machine) -> dict[str, str]:
    return {member.host_id: member.role for member in resources(machine)["DATABASE_URL"].members}


def wait_until_replicated(machine: Machine) -> None:
    roles = ["primary", "standby", "standby"]
    wait_until("three members are healthy", lambda: sorted(postgres_roles(machine).values()) == roles, 300)


def member_starts(machines: list[Machine], path: str = "/jobs") -> dict[str, tuple[str, str]]:
    """Return the server and the member of each member job, by job ID."""
    jobs = (job for machine in machines for job in machine.request("api/hostd.sock", path, list[Job]))
    return {
        job.spec.id: (job.spec.labels["app_name"], job.spec.labels["type"])
        for job in jobs
        if job.spec.labels.get("type", "").startswith("member-")
    }


def appliance_record(machine: Machine, name: str) -> Appliance:
    return msgspec.json.decode(machine.run("hostd", "discovery", "get", tables.APPLIANCES.key(name)), type=Appliance)


def database_urls(machine: Machine) -> list[str]:
    return machine.run(*FLYNN_COMMAND, "run", "--", "printenv", "DATABASE_URL", "REDIS_URL", "MYSQL_URL").split()


@pytest.fixture(scope="module")
def nodes(three_nodes: list[Machine]) -> list[Machine]:
    """Three nodes, with an app that has a note in each kind of database."""
    node = three_nodes[0]
    for args in (["postgres"], ["redis"], ["mysql", "--as", "MYSQL_URL"]):
        node.run(*FLYNN_COMMAND, "resource", "add", *args, timeout_s=BUILD_TIMEOUT_S)
    wait_until_replicated(node)
    for command in (PSQL_COMMAND, MYSQL_COMMAND):
        node.run(*command, "CREATE TABLE note (body text); INSERT INTO note VALUES ('')")
    return three_nodes


def rotate_under_writes(nodes: list[Machine], workload: InsertWorkload) -> None:
    """Rotate, and check that each member restarts exactly once and that no acknowledged write is lost."""
    node, app = nodes[0], DatabaseApp(nodes[0], "hello")
    old_starts, members = member_starts(nodes), sorted(member_starts(nodes, "/jobs?active").values())
    workload.start()
    with counting(node, app.url("REDIS_URL")), counting(node, app.url("MYSQL_URL")):
        print(output := node.run("hostd", "rotate", timeout_s=2400))
        wait_until_replicated(node)  # a member with a certificate from the old CA could not report its role
        app.query("INSERT INTO ledger VALUES (0)")  # A standby must confirm it, over a new replication session.
    times_s = sorted(insert.acknowledged_s for insert in workload.inserts if not insert.is_direct)
    print(f"postgres: {len(times_s)} writes, pauses {[round(b - a) for a, b in pairwise(times_s) if b - a > 1]} s")
    failover.check_history(workload)
    assert "Warning" not in output
    assert output.count("Restarted ") == output.count("Replaced the credentials of ") == len(dict(members)) >= 4
    assert sorted(member for id, member in member_starts(nodes).items() if id not in old_starts) == members
    assert not member_starts(nodes, "/jobs?active").keys() & old_starts.keys()


def check_replaced_secrets(nodes: list[Machine], old: Appliance, directory: Path) -> None:
    """Check that every PostgreSQL member has only the new password and certificate."""
    new = appliance_record(nodes[0], old.name)
    for name, appliance in (("old", old), ("new", new)):
        (directory / name).write_text(appliance.secrets.certificate)
    for machine in nodes:
        (job,) = member_jobs(machine, old.name)
        address = {"host": job.host_ip, "port": job.ports[0], "connect_timeout": 30}
        valid = address | {"password": new.secrets.admin_password, "sslrootcert": str(directory / "new")}
        for login in ("user=postgres", "user=replicator replication=true"):
            connect_from(machine, f"{login} sslmode=verify-ca", **valid).close()
            for outdated in ({"password": old.secrets.admin_password}, {"sslrootcert": str(directory / "old")}):
                with pytest.raises(psycopg.OperationalError, match=r"authentication failed|certificate verify failed"):
                    connect_from(machine, f"{login} sslmode=verify-ca", **valid | outdated)
        for appliance in (old, new):
            (machine.root / "root/member.pem").write_text(appliance.secrets.certificate + appliance.secrets.private_key)
            result = machine.try_run(
                "curl", "-skE", "/root/member.pem", f"https://{job.host_ip}:{job.ports[1]}/patroni"
            )
            assert ('"role"' in result.text) == (appliance is new), result.text


def test_rotation_restarts_each_member_once_and_keeps_the_data_and_the_backups(
    lab: Lab, nodes: list[Machine], tmp_path: Path
) -> None:
    node, app, engines = nodes[0], DatabaseApp(nodes[0], "hello"), ("pg", "redis", "mysql")
    write_notes(node, "before")
    for engine in engines:
        app.flynn(engine, "backups", "create")
    old_backups, before_at = {engine: app.backups(engine).backups for engine in engines}, clock.now_s() + 1
    server = appliance_record(node, resources(node)["DATABASE_URL"].appliance)
    workload = InsertWorkload(nodes, app.url(), server.name)
    alerts: list[dict[str, Any]] = []
    expect_healthy(lab)
    try:
        with receiving(lab.gateway, alerts) as webhook_url:
            node.run("flynn", "alert", "add", "hook", webhook_url, "--no-test")
            rotate_under_writes(nodes, workload)
            expect_healthy(lab)
            node.run("flynn", "alert", "remove", "hook")
    finally:
        workload.stop.set()
        failover.print_member_logs(workload)
    assert [alert for alert in alerts if alert["event"] == "started"] == []
    check_replaced_secrets(nodes, server, tmp_path)
    assert read_notes(node) == ["before"] * 3
    write_notes(node, "after")
    query = "SELECT body FROM note"
    for engine, read_args in zip(engines, (("-Atc", query), ("GET", "note"), ("-Ne", query)), strict=True):
        app.flynn(engine, "backups", "verify")
        assert set(old_backups[engine]) < set(app.backups(engine).backups)
        app.flynn(engine, "restore", "--at", format_time(before_at), "--as", "EARLIER_URL")
        assert app.flynn(engine, "console", "-r", "EARLIER_URL", "--", *read_args) == "before"
        app.flynn("resource", "remove", "EARLIER_URL", "--purge", "-y")
    expect_healthy(lab)


def primary_nodes(machine: Machine, provider: str) -> list[str]:
    (resource,) = (item for item in resources(machine).values() if item.provider == provider)
    return [member.host_id for member in resource.members if member.role == "primary"]


@pytest.mark.parametrize(("provider", "variable"), [("redis", "REDIS_URL"), ("mysql", "MYSQL_URL")])
def test_drain_moves_the_primary_and_loses_no_write(nodes: list[Machine], provider: str, variable: str) -> None:
    """The production test drains the primary of PostgreSQL."""
    node = nodes[0]
    (drained_name,) = primary_nodes(node, provider)
    with counting(node, DatabaseApp(node, "hello").url(variable)):
        node.run("hostd", "drain", drained_name, timeout_s=900)
    (new_name,) = wait_until("the server has a primary", lambda: primary_nodes(node, provider), 60)
    assert new_name != drained_name
    node.run("hostd", "undrain", drained_name)
    wait_until_replicated(node)


def test_backup_of_three_nodes_is_restored_on_one(lab: Lab, nodes: list[Machine], tmp_path: Path) -> None:
    node = nodes[0]
    write_notes(node, "saved")
    columns = "id, md5(random()::text) || md5(random()::text) AS text"
    node.run(*PSQL_COMMAND, f"CREATE TABLE filler AS SELECT {columns} FROM generate_series(1, {ROW_COUNT}) AS id")
    checksum, urls = node.run(*PSQL_COMMAND, CHECKSUM_SQL), database_urls(node)
    node.run("hostd", "backup", BACKUP_FILE)
    assert "/member-" not in node.run("tar", "--zstd", "-tf", BACKUP_FILE)
    shutil.copy(node.root / BACKUP_FILE.lstrip("/"), tmp_path / "backup")
    lab.remove(*nodes)

    node = start_empty_node(lab)
    shutil.copy(tmp_path / "backup", node.root / BACKUP_FILE.lstrip("/"))
    script = ("bash", "-c", INTERRUPTED_RESTORE_SCRIPT, "-", BACKUP_FILE, "^Loading database ")
    node.run(*script, timeout_s=BUILD_TIMEOUT_S)
    assert not is_serving(node)
    node.run("hostd", "restore", BACKUP_FILE, timeout_s=BUILD_TIMEOUT_S)
    assert (read_notes(node), node.run(*PSQL_COMMAND, CHECKSUM_SQL)) == (["saved"] * 3, checksum)
    assert (database_urls(node), postgres_roles(node)) == (urls, {node.name: "primary"})
    wait_until("the app serves", lambda: is_serving(node), 60)

    # Restoring one app creates new databases, and leaves the current ones unchanged.
    write_notes(node, "newer")
    node.run("hostd", "restore", "--app", "hello", "--overwrite", BACKUP_FILE, timeout_s=BUILD_TIMEOUT_S)
    assert (read_notes(node), len(resources(node))) == (["saved"] * 3, 6)
    assert not set(database_urls(node)) & set(urls)
    old_psql = (*FLYNN_COMMAND, "pg", "psql", "--resource", "hello-postgres", "--", "-At", "-c")
    assert node.run(*old_psql, "SELECT body FROM note").strip() == "newer"
    wait_until("the app serves", lambda: is_serving(node), 60)
