"""Every kind of copy of a real database whose dump cannot be loaded."""

from __future__ import annotations

from pathlib import Path

import pytest

from controller.state.resources import reports
from tests.controller.appliances.providers.postgres_support import UNLOADABLE_SQL
from tests.e2e.rollback_support import DeployedShop
from tests.support.waiting import wait_until
from vagrant.lab.sandbox import Sandbox

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(1500)]
NOTICE = reports._COPY_NOTICE.split("{}")[1].strip()
"""The text between the name of the copy and the reason."""


@pytest.mark.usefixtures("registered_key")
def test_restores_forks_and_rollbacks_fall_back_and_say_so(sandbox: Sandbox, tmp_path: Path) -> None:
    def flynn(*args: str) -> str:
        return sandbox.run("flynn", *args, cwd=shop.directory, timeout_s=600).text

    def query(sql: str, variable: str = "DATABASE_URL", app: str = "shop") -> str:
        return shop.flynn("-a", app, "pg", "psql", "-r", variable, "--", "-Atc", sql).strip()

    shop = DeployedShop(sandbox, tmp_path)
    for variable in ("DATABASE", "OWN"):
        flynn("resource", "add", "postgres", "--as", variable)
    query(UNLOADABLE_SQL)
    shop.push("old", "SELECT 1", "SELECT 1")
    shop.wait_for_backups()
    warning = flynn("pg", "backups", "verify", "-r", "DATABASE_URL")
    assert "hostd backup" in warning, "the check passes, and names the commands that still need a dump"
    query("INSERT INTO t VALUES ('ü')")

    assert NOTICE in flynn("pg", "restore", "-r", "DATABASE_URL", "--at", "latest", "--as", "COPY")
    assert query("TABLE t", "COPY_URL") == "é|e\nü|u"
    flynn("resource", "remove", "COPY_URL", "--purge", "-y")
    assert NOTICE in flynn("fork", "trial")
    assert query("TABLE t", app="trial") == "é|e\nü|u"

    shop.push("new", "SELECT 1", "DROP TABLE IF EXISTS t")
    assert NOTICE in shop.roll_back()
    assert query("TABLE t") == "é|e\nü|u"
    count_sql = "SELECT count(*) FROM pg_database WHERE datname ~ '^db_'"
    wait_until("only OWN_URL and the two replaced databases remain", lambda: query(count_sql, "OWN_URL") == "3", 60)
