"""Failure modes of PostgreSQL, on the smallest dedicated server. The tests share one growing lab, in order."""

from __future__ import annotations

import itertools
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psycopg
import pytest

from controller.appliances.providers.postgres.patroni import REINITIALIZE_AFTER_S
from controller.appliances.providers.postgres.settings import LEASE_TTL_S, wal_limit_bytes
from controller.appliances.store_keys import patroni_prefix
from controller.model.resources import JOB_UID, ResourceInfo, format_time
from controller.state.resources.records import APPLIANCE_VOLUME_MIN_BYTES as VOLUME_BYTES
from controller.state.resources.reports import guarantee_of
from hostd.types.jobs import Job
from hostd.types.limits import MIB
from tests.controller.state.resources import inventories
from tests.lab.app_databases import BUILD_TIMEOUT_S, DatabaseApp
from tests.lab.database_sessions import InsertWorkload, split_brain_problems
from tests.lab.support import active_jobs, doctor_findings, newest_backup, times_in
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.databases import connect_from, member_jobs, signal_supervisors
from vagrant.lab.machine import Machine, cut_power

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(3600),
]
ADD_ARGS = ("resource", "add", "postgres", "--dedicated", "--memory", "512M", "--disk", f"{VOLUME_BYTES // MIB}M")
INTERRUPTED_COMMAND_SCRIPT = """
pattern=$1
shift
: >log
"$@" >log 2>&1 &
until grep -q "$pattern" log; do kill -0 $! || { cat log; exit 1; }; sleep 0.05; done
kill -9 $!
"""
SEGMENT_BYTES = 16 * MIB
WRITE_SEGMENT_SQL = f"SELECT pg_logical_emit_message(true, 'padding', repeat('x', {SEGMENT_BYTES}))"
NOTES_SQL = "SELECT id FROM note ORDER BY id"
ADD_NOTE_SQL = "INSERT INTO note DEFAULT VALUES"
STORE_OUTAGE_S = 30.0
"""Longer than Patroni's lease."""


@pytest.fixture(scope="module")
def app(node: Machine) -> DatabaseApp:
    """The app `hello`, with the table `note`. During `resource add`, the CLI was killed, and the controller twice."""

    def kill_controllers() -> None:
        for job in active_jobs(node, "controller"):
            node.run("hostd", "kill", job.spec.id)

    app = DatabaseApp(node, "hello")
    command = ("flynn", "-a", app.name, *ADD_ARGS)
    node.run("bash", "-c", INTERRUPTED_COMMAND_SCRIPT, "-", "Creating", *command, timeout_s=BUILD_TIMEOUT_S)
    kill_controllers()
    wait_until("the server starts", lambda: active_jobs(node, "postgres-"), BUILD_TIMEOUT_S)
    kill_controllers()
    app.flynn(*ADD_ARGS)
    app.query("CREATE TABLE note (id serial PRIMARY KEY)")
    return app


def server(app: DatabaseApp) -> ResourceInfo:
    (resource,) = app.resources()
    return resource


def member_job(app: DatabaseApp, machine: Machine) -> Job:
    return wait_until(f"a member runs on {machine.name}", lambda: member_jobs(machine, server(app).appliance))[-1]


def data_directory(app: DatabaseApp, machine: Machine) -> Path:
    """Return a member's PGDATA as seen from outside the lab."""
    return machine.root / f"proc/{member_job(app, machine).pid}/root/data/pgdata"


def query_when_up(app: DatabaseApp, sql: str) -> list[Any]:
    def query() -> tuple[list[Any]]:
        try:
            return (app.query(sql),)
        except psycopg.OperationalError as error:
            raise AssertionError(str(error)) from None

    return wait_until("the database accepts a session", query, 120)[0]


def add_note(app: DatabaseApp) -> list[Any]:
    """Commit a row, and return all rows."""
    query_when_up(app, ADD_NOTE_SQL)
    return app.query(NOTES_SQL)


def restart_primary(app: DatabaseApp) -> None:
    job = member_job(app, app.node)
    app.node.run("hostd", "kill", job.spec.id)
    wait_until("a new job runs", lambda: member_job(app, app.node).spec.id != job.spec.id)
    wait_until("the database is ready", lambda: server(app).state == "ready", 120)


def findings(machine: Machine, kind: str) -> list[dict[str, Any]]:
    return [finding for finding in doctor_findings(machine) if finding["kind"] == kind]


def wait_for_members(app: DatabaseApp, count: int, timeout_s: float = 300) -> None:
    roles = ["primary", *["standby"] * (count - 1)]
    wait_until(f"{count} members are healthy", lambda: sorted(m.role for m in server(app).members) == roles, timeout_s)


def write_more_wal_than_fits(app: DatabaseApp) -> None:
    """Write as much WAL as the volume holds. The archive queue may exceed its limit only until an attempt times out."""
    wal_dir = data_directory(app, app.node) / "pg_wal"
    queue_max = wal_limit_bytes(VOLUME_BYTES) // SEGMENT_BYTES + 5
    with app.connect() as session:
        for _ in range(VOLUME_BYTES // SEGMENT_BYTES):
            session.execute(WRITE_SEGMENT_SQL)
            wait_until("the queue is short", lambda: len(list(wal_dir.glob("archive_status/*.ready"))) < queue_max)
            assert shutil.disk_usage(wal_dir).free > VOLUME_BYTES // 10


@contextmanager
def stopped_backup_store(node: Machine) -> Iterator[None]:
    """Stop the backup store's processes. Its clients hang, which is harder to handle than a refused connection."""
    (job,) = active_jobs(node, "backups-")
    command = ("hostd", "exec", "-u", f"{JOB_UID}:{JOB_UID}", job.spec.id, "--", "sh", "-c")
    node.run(*command, "kill -STOP -1")
    try:
        yield
    finally:
        node.run(*command, "kill -CONT -1")


def test_interrupted_add_is_completed_by_running_it_again(app: DatabaseApp) -> None:
    (resource,) = app.resources("--all")
    assert (resource.name, resource.state, len(resource.members)) == ("hello-postgres", "ready", 1)
    servers = [name for name in app.node.run("flynn", "apps", "--all").split() if name.startswith("postgres-")]
    assert servers == [resource.appliance]
    assert len(app.query("SELECT 1 FROM pg_database WHERE datname ~ '^db_'")) == 1
    jobs = [job for job in active_jobs(app.node, "hello") if not job.is_stop_requested]
    assert [job.spec.env.get("DATABASE_URL") for job in jobs] == [app.url()] * 2


def test_archive_outage_leaves_a_reported_gap_and_is_followed_by_a_new_backup(app: DatabaseApp) -> None:
    old_backup = newest_backup(app)
    wait_until("the first backup is verified", lambda: app.backups().verified_at, 180)
    assert len(app.restorable_spans()) == 1
    with stopped_backup_store(app.node):
        write_more_wal_than_fits(app)
        ((time_in_gap,),) = app.query("SELECT clock_timestamp()")
        notes = add_note(app)
        restart_primary(app)  # A primary checks the archive when it starts, and then only every five minutes.
        wait_until("doctor reports the outage", lambda: findings(app.node, "backup-failed"), 180)
        assert "Backup error:" in app.flynn("pg", "backups")
    wait_until("a new backup replaces the old one", lambda: newest_backup(app).id != old_backup.id, 180)
    assert [backup.kind for backup in app.backups().backups] == ["full"]
    wait_until("there are two windows", lambda: len(app.restorable_spans()) == 2)
    wait_until("doctor no longer reports the outage", lambda: not findings(app.node, "backup-failed"), 30)

    result = app.try_flynn("pg", "restore", "--at", time_in_gap.isoformat(), "--as", "GAP")
    assert (result.status, len(app.resources())) == (64, 1), result.text
    window_starts = {format_time(span["first_at"]) for span in app.restorable_spans()}
    assert window_starts <= set(times_in(result.err)), f"the hint names both windows: {result.text}"
    # No commit follows this time, and it is on a later timeline than the first backup.
    app.flynn("pg", "restore", "--at", app.query("SELECT clock_timestamp()")[0][0].isoformat(), "--as", "COPY")
    assert app.query(NOTES_SQL, "COPY_URL") == notes
    app.flynn("resource", "remove", "COPY_URL", "--purge", "-y")


def test_restoring_an_old_store_does_not_rewind_the_database(app: DatabaseApp) -> None:
    app.node.run("hostd", "discovery", "snapshot", "save", "--replace", "old.snapshot")
    add_note(app)
    restart_primary(app)  # The snapshot now names a former job and a former timeline.
    notes = add_note(app)
    app.node.run("hostd", "discovery", "snapshot", "restore", "old.snapshot", "--discard-current")
    wait_for_members(app, 1)
    assert add_note(app)[:-1] == notes
    restart_primary(app)
    assert add_note(app)[:-2] == notes


def test_two_members_acknowledge_on_one_disk_only_after_the_standby_is_lost(lab: Lab, app: DatabaseApp) -> None:
    standby = lab.add_node()
    wait_for_members(app, 2)
    primary = inventories.member(1, "primary", requires_standby=False)
    assert server(app).guarantee == guarantee_of([primary, inventories.member(2, "standby")], 3)
    with app.connect() as session:

        def awaited_standbys() -> str:
            return str(session.execute("SHOW synchronous_standby_names").fetchall()[0][0])

        wait_until("commits wait for the standby", lambda: "member_2" in awaited_standbys(), 10)
        cut_power([standby])
        started_s = time.monotonic()
        session.execute(ADD_NOTE_SQL)
        print(f"the first commit without the standby took {time.monotonic() - started_s:.1f} s")
        assert time.monotonic() - started_s < 30
        assert awaited_standbys() == ""
    one_disk_guarantee = guarantee_of([primary, inventories.member(2, "down", node_state="down")], 3)
    wait_until("the guarantee is lowered", lambda: server(app).guarantee == one_disk_guarantee)
    wait_until("doctor reports the lost standby", lambda: findings(app.node, "database-degraded"))


def test_standby_that_has_lost_its_slot_is_copied_again(lab: Lab, app: DatabaseApp) -> None:
    standby = lab["b"]  # off since the previous test
    slot_sql = "SELECT restart_lsn FROM pg_replication_slots WHERE slot_name = 'member_2'"
    ((needed_segment,),) = app.query(f"SELECT pg_walfile_name(({slot_sql}))")
    write_more_wal_than_fits(app)
    assert not (data_directory(app, app.node) / "pg_wal" / needed_segment).exists()
    notes = add_note(app)
    standby.power_on()
    wait_until("the standby runs", lambda: server(app).members[1].role in ("starting", "lagging"), 180)
    assert findings(app.node, "database-degraded")
    wait_for_members(app, 2, REINITIALIZE_AFTER_S + 120)
    job = member_job(app, standby)
    with connect_from(standby, app.url(), host=job.host_ip, port=job.ports[0]) as session:
        assert session.execute(NOTES_SQL).fetchall() == notes
        notes = add_note(app)
        wait_until("the standby replays a new row", lambda: session.execute(NOTES_SQL).fetchall() == notes, 30)
    assert app.query("SELECT slot_name, active FROM pg_replication_slots") == [("member_2", True)]


def test_store_outage_does_not_demote_the_primary(lab: Lab, app: DatabaseApp) -> None:
    lab.add_node()
    wait_for_members(app, 3)
    wait_until("all nodes vote", lambda: "learner" not in app.node.run("hostd", "discovery", "members"))
    with app.connect() as session:
        try:
            for name in "ab":
                lab.cut_store(name)
            deadline_s = time.monotonic() + STORE_OUTAGE_S
            while time.monotonic() < deadline_s:
                session.execute(f"{ADD_NOTE_SQL}; SELECT pg_sleep(0.5)")
        finally:
            lab.heal()
        wait_for_members(app, 3)
        session.execute(ADD_NOTE_SQL)


def test_running_primary_acknowledges_no_commit_after_its_lease_is_revoked(lab: Lab, app: DatabaseApp) -> None:
    """Patroni compares the standbys and then waits for the stalled member. A commit in that time could be lost."""
    primary = lab[next(member.host_id for member in server(app).members if member.role == "primary")]
    job, notes = member_job(app, primary), add_note(app)
    leader_key = {"key": (patroni_prefix(job.spec.labels["app"]) + "leader").encode()}

    def leader_entries() -> object:
        return primary.request("discovery/discovery.sock", "/v3/kv/range", dict[str, Any], leader_key).get("kvs")

    old_entries = leader_entries()
    assert old_entries
    with connect_from(primary, app.url(), host=job.host_ip, port=job.ports[0]) as session:
        signal_supervisors(primary, "STOP")
        try:
            wait_until("the lease is revoked", lambda: leader_entries() != old_entries, LEASE_TTL_S / 2)
            session.pgconn.send_query(b"INSERT INTO note VALUES (-1)")
            roles = ["down", "primary", "standby"]
            wait_until("a standby is promoted", lambda: sorted(m.role for m in server(app).members) == roles, 60)
            assert add_note(app)[:-1] == notes
            session.pgconn.consume_input()
            assert session.pgconn.is_busy(), "the old primary has acknowledged the commit"
        finally:
            signal_supervisors(primary, "CONT")
            session.close()
    wait_for_members(app, 3)


def test_resize_switches_over_before_it_restarts_the_primary_and_loses_no_commit(lab: Lab, app: DatabaseApp) -> None:
    wait_for_members(app, 3)
    primary = lab[next(member.host_id for member in server(app).members if member.role == "primary")]
    old_jobs = {machine.name: member_job(app, machine).spec.id for machine in lab.machines()}
    workload = InsertWorkload(lab.machines(), app.url(), server(app).appliance)
    workload.start()
    try:
        wait_until("a row is committed", lambda: workload.inserts, 60)
        app.flynn("resource", "resize", "--memory", "640M")
        wait_for_members(app, 3)
        resized_s = time.monotonic()
        wait_until("another row is committed", lambda: workload.inserts[-1].started_s > resized_s, 60)
    finally:
        workload.stop.set()
    assert all(member_job(app, machine).spec.id != old_jobs[machine.name] for machine in lab.machines())
    assert not workload.lost_inserts()
    assert not list(split_brain_problems(workload.inserts.copy()))
    assert len({insert.timeline for insert in workload.inserts.copy()}) == 2, "expected exactly one promotion"
    log = primary.try_run("hostd", "log", old_jobs[primary.name]).text
    assert "candidate=None" in log, log[-4000:]
    assert "Demoting self (graceful)" in log, log[-4000:]


def test_member_of_a_removed_node_is_retired_at_once_and_replaced_on_a_new_node(lab: Lab, app: DatabaseApp) -> None:
    wait_for_members(app, 3)
    notes = add_note(app)
    lost = next(m.host_id for m in server(app).members if m.role == "standby" and m.host_id != app.node.name)

    def roles() -> dict[str, str]:
        return {member.host_id: member.role for member in server(app).members}

    cut_power([lab[lost]])
    wait_until("the member is down", lambda: roles()[lost] == "down", 120)
    app.node.run("hostd", "remove", "--force", lost)
    # Without a spare node, a member whose node is merely down is never retired.
    wait_until("the member is retired", lambda: lost not in roles(), 120)
    new_node = lab.add_node()
    wait_for_members(app, 3)
    job = member_job(app, new_node)
    with connect_from(new_node, app.url(), host=job.host_ip, port=job.ports[0]) as session:
        assert session.execute(NOTES_SQL).fetchall() == notes
    assert add_note(app)[:-1] == notes
    wait_until("all nodes vote", lambda: "learner" not in app.node.run("hostd", "discovery", "members"), 120)


def test_last_standby_is_promoted_only_on_request_after_a_forced_recovery(lab: Lab, app: DatabaseApp) -> None:
    wait_for_members(app, 3)
    refusal = app.try_flynn("pg", "promote", "-y")
    assert (refusal.status, "flynn pg info" in refusal.err) == (75, True), refusal.text
    notes = add_note(app)
    survivor = lab[next(member.host_id for member in reversed(server(app).members) if member.role == "standby")]
    job = member_job(app, survivor)
    with connect_from(survivor, app.url(), host=job.host_ip, port=job.ports[0]) as session:
        wait_until("the standby has all rows", lambda: session.execute(NOTES_SQL).fetchall() == notes, 30)
    cut_power(machine for machine in lab.machines() if machine != survivor)
    survivor.run("hostd", "discovery", "force-new-cluster", "--accept-data-loss", "--ignore-leader")
    app = DatabaseApp(survivor, app.name)

    def advice() -> str:
        report = survivor.try_run("hostd", "doctor").text
        return report if "flynn -a hello pg promote -r hello-postgres" in " ".join(report.split()) else ""

    print(wait_until("doctor names the command", advice, 180))
    assert "pg promote" in " ".join(app.flynn("pg", "info").split())
    assert server(app).state == "unavailable"
    survivor.run("flynn", "pg", "promote", "-r", "hello-postgres", "-y")
    assert add_note(app)[:-1] == notes
    wait_until("doctor no longer names the command", lambda: not advice())
    app.flynn("pg", "backups", "create")


def test_full_volume_is_reported_loses_nothing_and_recovers_after_a_resize(lab: Lab) -> None:
    (node,) = (machine for machine in lab.machines() if machine.pid)  # the survivor of the previous test
    app = DatabaseApp(node, "hello")
    app.query("CREATE TABLE filler (batch int, padding text); ALTER TABLE filler ALTER padding SET STORAGE PLAIN")
    notes, batches = add_note(app), []

    def fill(session: psycopg.Connection[Any]) -> None:
        for batch in itertools.count():
            session.execute(f"INSERT INTO filler SELECT {batch}, repeat('x', 8000) FROM generate_series(1, 1000)")
            batches.append((batch, 1000))

    with app.connect() as session, pytest.raises(psycopg.OperationalError, match="No space left on device"):
        fill(session)
    (finding,) = wait_until("doctor reports the volume", lambda: findings(node, "database-volume"))
    assert "flynn -a hello resource resize hello-postgres" in str(finding)
    app.flynn("resource", "resize", "--disk", "1G")
    assert add_note(app)[:-1] == notes
    assert app.query("SELECT batch, count(*) FROM filler GROUP BY 1 ORDER BY 1")[: len(batches)] == batches
    wait_until("doctor no longer reports the volume", lambda: not findings(node, "database-volume"))
