"""`flynn release rollback --with-data` with real PostgreSQL, on a shared and a dedicated server at once."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.e2e.rollback_support import DeployedShop
from vagrant.lab.sandbox import Sandbox

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(1500)]

CREATE = "CREATE TABLE t AS SELECT id, id * 2 AS price FROM generate_series(1, 5000) id"
OLD_QUERY, NEW_QUERY = "SELECT count(*), sum(price) FROM t", "SELECT count(*) FROM t"


def old_page(row_count: int) -> str:
    return f"old {[[[row_count, 5000 * 5001]]] * 2}"


@pytest.mark.usefixtures("registered_key")
def test_dropped_column_returns_although_the_controller_is_killed(sandbox: Sandbox, tmp_path: Path) -> None:
    shop = DeployedShop(sandbox, tmp_path)
    shop.flynn("resource", "add", "postgres")
    shop.flynn("resource", "add", "postgres", "--dedicated", "--as", "OWN")
    shop.push("old", OLD_QUERY, CREATE)
    shop.wait_for_backups()
    shop.page("/write")  # This row is only in the WAL, and must survive.
    assert shop.page() == old_page(5001)
    shop.push("new", NEW_QUERY, "ALTER TABLE t DROP COLUMN price")
    shop.page("/write")
    assert shop.page() == "new [[[5002]], [[5002]]]"

    unconfirmed = sandbox.try_run("flynn", "release", "rollback", "--with-data", cwd=shop.directory)
    assert unconfirmed.status
    assert re.search(r"These writes will be lost:\n  shop-postgres: from .* to now", unconfirmed.out), unconfirmed.text
    # A change is given up after two deaths, so each of this test's two rollbacks gets one.
    assert shop.roll_back("Restoring ").count("Resuming after an interruption") == 1
    assert shop.page() == old_page(5001)
    for page in ("new [[[5002]], [[5002]]]", old_page(5001)):
        shop.flynn("release", "rollback", "--undo", "-y")
        assert shop.page() == page

    shop.wait_for_backups()
    shop.push("broken", NEW_QUERY, "DELETE FROM t WHERE id > 10", status=1)
    assert shop.page() != old_page(5001)
    assert shop.roll_back("Switched to ").count("Resuming after an interruption") == 1
    assert shop.page() == old_page(5001)
