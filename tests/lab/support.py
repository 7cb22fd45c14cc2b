"""Shared helpers for the tests in tests/lab."""

from __future__ import annotations

import json
import re
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from controller.model.resources import StoredBackup
from hostd.types.jobs import Job
from hostd.types.limits import MIB
from tests.discovery.etcd.cluster import TlsEtcdCluster
from tests.lab.app_databases import DatabaseApp
from tests.lab.snapshots import is_serving
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine

ROTATE_AND_KILL_SCRIPT = """
hostd rotate >log 2>&1 &
until grep -qF "$1" log; do kill -0 $! || { cat log; exit 1; }; sleep 0.02; done
sleep 0.3
kill -9 $!
"""
BACKUP_FILE = "/root/cluster.tar.zst"
INTERRUPTED_RESTORE_SCRIPT = """
hostd restore "$1" >log 2>&1 &
renice -n -19 $$ >/dev/null # otherwise a busy machine sends the signal after the restore has finished
until grep -q "$2" log; do kill -0 $! || { cat log; exit 1; }; sleep 0.02; done
kill -9 $!
"""
ITEMS_SQL = "SELECT * FROM item ORDER BY id"
FILL_SQL = """
CREATE TABLE item (id serial PRIMARY KEY, name text NOT NULL);
INSERT INTO item (name) SELECT md5(n::text) FROM generate_series(1, 20000) AS n;
"""
NEXT_SEGMENT_SQL = f"SELECT pg_walfile_name(pg_logical_emit_message(true, 'padding', repeat('x', {17 * MIB})))"
"""Write more than one WAL segment, because only a superuser may switch segments. Returns the new current segment."""
GIT_ENV = ("env", "EMAIL=me@lab.test", "GIT_SSH_COMMAND=ssh -o StrictHostKeyChecking=accept-new")
PROBE = ("bash", "-c", 'for target; do (exec 3<>"/dev/tcp/$target") && echo open || echo closed; done', "probe")


def doctor_findings(machine: Machine) -> list[dict[str, Any]]:
    report: list[dict[str, Any]] = json.loads(machine.try_run("hostd", "doctor", "--json", timeout_s=30).out)
    assert "force-new-cluster" not in str(report)
    return report


def expect_healthy(lab: Lab) -> None:
    started_s = time.monotonic()
    try:
        wait_until("no node has a finding", lambda: not any(map(doctor_findings, lab.machines())), 120)
    except AssertionError:
        for machine in lab.machines():
            print(doctor_findings(machine), machine.run("tail", "-n", "30", "/var/lib/hostd/hostd.log"))
        raise
    print(f"healthy after {time.monotonic() - started_s:.1f} s")


def join_serving_node(lab: Lab, node: Machine, *token_options: str) -> None:
    """Join a new machine to the cluster of `node`, and wait until its router serves the app `hello`.

    The join command returns before the controller has started the system jobs on the new node.
    """
    join_command = json.loads(node.run("hostd", "token", *token_options, "--json"))["command"]
    new_node = lab.add()
    new_node.run("sh", "-c", join_command)
    wait_until(f"the router on {new_node.name} serves the app", lambda: is_serving(new_node), 120)


def run_in_app(machine: Machine, script: str) -> str:
    """Run a script in a job of the app, on the node that has its volume."""
    jobs = json.loads(machine.run("hostd", "ps", "--json"))
    job_id = next(job["spec"]["id"] for job in jobs if job["spec"]["id"].startswith("hello-web"))
    return machine.run("hostd", "exec", job_id, "--", "sh", "-c", script)


def write_file(machine: Machine, path: str, text: str) -> None:
    machine.run("sh", "-c", f"mkdir -p $(dirname {path}) && cat >{path}", stdin=text)


def configure_etcd_store(machine: Machine, etcd: TlsEtcdCluster) -> None:
    write_file(machine, "/etc/hostd/etcd-ca.pem", etcd.ca.read_text())
    write_file(machine, "/etc/hostd/etcd.pem", etcd.client.read_text())
    tls_settings = 'store_ca = "/etc/hostd/etcd-ca.pem"\nstore_cert = "/etc/hostd/etcd.pem"\n'
    write_file(machine, "/etc/hostd/hostd.toml", f'store = "{",".join(etcd.urls)}"\n{tls_settings}')


def active_jobs(node: Machine, app_prefix: str) -> list[Job]:
    jobs = node.request("api/hostd.sock", "/jobs?active", list[Job])
    return [job for job in jobs if job.spec.labels.get("app_name", "").startswith(app_prefix)]


def newest_backup(app: DatabaseApp) -> StoredBackup:
    return wait_until("there is a backup", lambda: app.backups().backups, 120)[-1]


def mark_time(app: DatabaseApp, name: str) -> tuple[datetime, list[Any]]:
    """Insert a row and return the time and all rows. Then change many rows."""
    # pgBackRest records the end of a backup in whole seconds.
    is_later_sql = f"SELECT clock_timestamp() > to_timestamp({newest_backup(app).finished_at + 1})"
    with app.connect() as session:
        wait_until("the backup is in the past", lambda: session.execute(is_later_sql).fetchall()[0][0], 10)
        session.execute("INSERT INTO item (name) VALUES (%s)", (name,))
        rows = session.execute(ITEMS_SQL).fetchall()
        ((moment,),) = session.execute("SELECT clock_timestamp()").fetchall()
        session.execute("UPDATE item SET name = %s WHERE mod(id, 30) = 0", (f"later than {name}",))
    return moment, rows


@contextmanager
def receiving(address: str, messages: list[dict[str, Any]]) -> Iterator[str]:
    class RecordingHandler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            messages.append(message | {"received_s": time.monotonic()})
            print(f"message: {message['text']!r}")
            self.send_response_only(204)
            self.end_headers()

    with ThreadingHTTPServer((address, 0), RecordingHandler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://{address}:{server.server_port}/"
        finally:
            server.shutdown()


def times_in(text: str) -> list[str]:
    """Return the times in a message that `restore --at` accepts."""
    return re.findall(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ", text)


def hints_of(machine: Machine, kind: str) -> list[str]:
    return [finding["hint"] for finding in doctor_findings(machine) if finding["kind"] == kind]


def move(node: Machine, app: str, team: str) -> None:
    node.run("flynn", "-a", app, "team", "move", team)


def results(node: Machine, app: str, *command: str) -> set[str]:
    return set(node.run("flynn", "-a", app, *command).split()) & {"open", "closed"}
