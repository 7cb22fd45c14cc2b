"""Three migrations pass on an empty database. A rehearsal stops the two that the real rows make harmful."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest

from tests.lab.app_databases import BUILD_TIMEOUT_S, DatabaseApp
from tests.support.waiting import wait_until
from vagrant.lab.machine import Machine
from vagrant.lab.sandbox import ProcessResult

pytestmark = [pytest.mark.needs_root, pytest.mark.slow, pytest.mark.e2e, pytest.mark.timeout(1800)]

SCHEMA_SQL = "CREATE TABLE orders (id int PRIMARY KEY, email text NOT NULL)"
ROWS_SQL = """
INSERT INTO orders SELECT n, md5(n::text) || '@example.test' FROM generate_series(1, 1000000) AS n;
UPDATE orders SET email = 'twice@example.test' WHERE id <= 2;
"""
UNIQUE_SQL = "CREATE UNIQUE INDEX CONCURRENTLY ON orders (email)"
REWRITE_SQL = "ALTER TABLE orders ADD token uuid DEFAULT gen_random_uuid()"
HARMLESS_SQL = "ALTER TABLE orders ADD note text"
STATE_SQL = """
SELECT pg_relation_filenode('orders'), (SELECT count(*) FROM pg_index WHERE indrelid = 'orders'::regclass),
    ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = 'orders'::regclass AND attnum > 0 ORDER BY attnum)
"""
APP = """
import os, psycopg

def query(sql):
    with psycopg.connect(os.environ["DATABASE_URL"], autocommit=True) as session:
        session.execute(sql)

def app(environ, start_response):
    query("SET lock_timeout = '1s'; UPDATE orders SET email = email WHERE id = 3")
    start_response("200 OK", [])
    return [b"ok"]

if __name__ == "__main__":
    query(open("migration.sql").read())
"""
PUSH_SCRIPT = """
export EMAIL=me@lab.test GIT_SSH_COMMAND='ssh -o StrictHostKeyChecking=accept-new'
printf %s "$1" > migration.sql
shift
git add . && git commit -qm Migrate && git push "$@" flynn main 2>&1
"""
SETUP_SCRIPT = """
mkdir shop && cd shop && git init -qb main
printf %s "$1" > app.py
printf 'web: gunicorn app:app\\nrelease: python app.py\\n' > Procfile
printf 'gunicorn\\npsycopg[binary]\\n' > requirements.txt
flynn create shop && flynn resource add postgres
"""


def push(shop: DatabaseApp, migration: str, *options: str) -> ProcessResult:
    args = ("sh", "-c", PUSH_SCRIPT, "sh", migration, *options)
    result = shop.node.try_run(*args, cwd="/root/shop", timeout_s=BUILD_TIMEOUT_S)
    print(result.out)
    return result


@pytest.fixture(scope="module")
def shop(node: Machine) -> DatabaseApp:
    node.run("sh", "-ec", SETUP_SCRIPT, "sh", APP, cwd="/root", timeout_s=BUILD_TIMEOUT_S)
    shop = DatabaseApp(node, "shop")
    assert push(shop, SCHEMA_SQL).status == 0
    for migration in (UNIQUE_SQL, REWRITE_SQL, HARMLESS_SQL):  # Each passes without rows.
        shop.query(migration)
    shop.query(f"DROP TABLE orders; {SCHEMA_SQL}; {ROWS_SQL}")
    return shop


@contextmanager
def unfailing_requests(node: Machine) -> Iterator[None]:
    """Request a page that writes to the table, for as long as the block runs."""
    is_done = threading.Event()

    def request() -> list[str]:
        answers = []
        while not is_done.wait(0.1):
            answers.append(node.try_run("curl", "-sSm10", "http://shop.localhost/").out)
        return answers

    with ThreadPoolExecutor() as pool:
        answers = pool.submit(request)
        try:
            yield
        finally:
            is_done.set()
    assert set(answers.result()) == {"ok"}


def report_of(shop: DatabaseApp) -> Any:
    return json.loads(shop.flynn("rehearsal", "show", "--json"))["report"]


def current_release(shop: DatabaseApp) -> Any:
    return json.loads(shop.flynn("release", "show", "--json"))


def test_rehearsal_stops_harmful_migrations_and_production_does_not_notice(shop: DatabaseApp) -> None:
    state, release = shop.query(STATE_SQL), current_release(shop)
    with unfailing_requests(shop.node):
        result = push(shop, UNIQUE_SQL, "-o", "rehearse")
        assert result.status
        error = report_of(shop)["error"]
        assert "release" in error
        assert error in result.out
        assert "could not create unique index" in result.out
        assert "(twice@example.test) is duplicated" in " ".join(report_of(shop)["output"])

        shop.flynn("rehearsal", "require", "--max-lock", "500ms")
        result = push(shop, REWRITE_SQL)
        assert result.status
        error = report_of(shop)["error"]
        assert "public.orders" in error
        assert error in result.out
        (table,) = report_of(shop)["tables"]
        assert table["is_rewritten"]
        assert table["size_bytes"] > 50_000_000
        assert 0.5 < table["reads_blocked_s"] < report_of(shop)["migration_s"]
        assert (shop.query(STATE_SQL), current_release(shop)) == (state, release)

        result = push(shop, HARMLESS_SQL)
        assert result.status == 0
        assert report_of(shop)["error"] == ""
    assert current_release(shop)["id"] == report_of(shop)["release_id"]
    assert result.out.count("Creating release") == 1
    assert shop.query(STATE_SQL) == [(*state[0][:2], ["id", "email", "note"])]
    wait_until("the forks' servers are gone", lambda: "rehearsal-" not in shop.node.run("hostd", "ps"))
    assert "rehearsal-" not in shop.node.run("flynn", "apps")
