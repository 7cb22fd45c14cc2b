"""Measure `flynn pg restore --from-url` from PostgreSQL 18, beside `pg_dump | pg_restore` between the same servers."""

from __future__ import annotations

import os
import subprocess
import tempfile
import time
from functools import partial
from pathlib import Path

import msgspec

from bench.databases import APP_NAME, BUILD_TIMEOUT_S, database_url, wait_for
from bench.measure import Row, interleave, row
from bench.support.interrupts import forward_interrupts
from controller.model.resources import BackupReport
from hostd.types.cluster import HostStatus
from hostd.types.network import INTERNAL_ROUTER_HOST
from vagrant.lab.cluster import Lab
from vagrant.lab.databases import connect_from
from vagrant.lab.import_sources import create_diary, postgres_18, program
from vagrant.lab.machine import Machine
from vagrant.lab.sandbox import entered_namespace

SIZE_MIB = int(os.environ.get("IMPORT_MIB", "1024"))
SOURCE_PORT = 15432
IMPORT_TIMEOUT_S = 3600.0
_PIPE_SCRIPT = '"$0" --format=custom "${@:4}" "$2" | "$1" --no-owner --no-acl --no-comments --exit-on-error -d "$3"'
_IS_ARCHIVED_SQL = "SELECT last_archived_wal >= pg_walfile_name(pg_current_wal_lsn() - 16777216) FROM pg_stat_archiver"


def empty_database(node: Machine) -> None:
    """Drop the previous copy, and wait until the server has no background work left from it."""

    def is_backed_up() -> bool:
        output = node.run("flynn", "-a", APP_NAME, "pg", "backups", "list", "--json")
        report = msgspec.json.decode(output, type=BackupReport)
        return bool(report.verified_at) and not report.is_backup_pending and not report.is_verification_pending

    with connect_from(node, database_url(node, APP_NAME)) as session:
        session.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        wait_for("the WAL is archived", lambda: session.execute(_IS_ARCHIVED_SQL).fetchall() == [(True,)])
    wait_for("the newest backup has passed its test restore", is_backed_up)


def import_s(node: Machine, source_url: str) -> float:
    empty_database(node)
    started_s = time.monotonic()
    command = ("flynn", "-a", APP_NAME, "pg", "restore", "--from-url")
    result = node.try_run(*command, stdin=source_url, timeout_s=IMPORT_TIMEOUT_S)
    if result.status or "The copy equals the source" not in result.err:
        raise RuntimeError(f"the import failed: {result.text}")
    return time.monotonic() - started_s


def pipe_s(node: Machine, source_url: str, *dump_options: str) -> float:
    empty_database(node)
    gateway = node.request("api/hostd.sock", "/status", HostStatus).gateway
    url = database_url(node, APP_NAME).replace(INTERNAL_ROUTER_HOST, gateway)
    arguments = [str(program("pg_dump")), str(program("pg_restore")), source_url, url, *dump_options]
    started_s = time.monotonic()
    with entered_namespace(node.link):
        subprocess.run(["bash", "-o", "pipefail", "-c", _PIPE_SCRIPT, *arguments], check=True, timeout=IMPORT_TIMEOUT_S)
    return time.monotonic() - started_s


def compare_imports(lab: Lab, node: Machine, rounds: int) -> list[Row]:
    node.run("flynn", "create", "-r", "", APP_NAME)
    node.run("flynn", "-a", APP_NAME, "resource", "add", "postgres", "--extension=postgis", timeout_s=BUILD_TIMEOUT_S)
    with postgres_18(lab.gateway, SOURCE_PORT) as server_url:
        url = create_diary(server_url, SIZE_MIB)
        arms = {
            "import": partial(import_s, node, url),
            "pipe": partial(pipe_s, node, url),
            "uncompressed": partial(pipe_s, node, url, "--compress=none"),
        }
        times_s = interleave(arms, rounds)
    return [
        row("pg_import", times_s["import"], times_s["pipe"], "pg_dump piped to pg_restore", "s"),
        row("pg_import_uncompressed", times_s["import"], times_s["uncompressed"], "the same, uncompressed", "s"),
    ]


def measure(rounds: int) -> list[Row]:
    """Return the rows `pg_import` and `pg_import_uncompressed`."""
    with tempfile.TemporaryDirectory(prefix=f"hostd-bench-{os.getpid()}-import-", dir="/var/tmp") as directory:
        lab = Lab(Path(directory) / "lab")
        try:
            lab.open()
            with forward_interrupts():
                node = lab.add_node()
            return compare_imports(lab, node, rounds)
        finally:
            lab.close()
