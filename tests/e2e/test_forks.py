"""Fork an app with a volume and a tenant of the shared PostgreSQL server."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from tests.e2e.apps import SampleApp, sample_app
from tests.support.waiting import wait_until
from vagrant.lab.apps import commit
from vagrant.lab.sandbox import Sandbox

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(5400)]
HISTORY_PREFIXES = ("/controller/audit/", "/controller/changes/", "/controller/events/", "/controller/tasks/")
"""These describe what has happened, and have their own retention."""
SHARED_PREFIXES = ("/controller/auth/", "/controller/artifacts/", "/controller/monitor/", "/router/ports_re")


def psql(sandbox: Sandbox, app: str, sql: str) -> str:
    return sandbox.run("flynn", "-a", app, "pg", "psql", "--", "-qAt", "-c", sql).out.strip()


@pytest.fixture(scope="module")
def app(sandbox: Sandbox) -> Iterator[SampleApp]:
    sandbox.run("flynn", "key-add")
    with sample_app(sandbox, "static") as app:
        app.flynn("volume add data:/data")
        app.flynn("resource add postgres")
        app.time_first_push()
        app.flynn("run -- sh -c 'echo real >/data/note'")
        psql(sandbox, "static", "CREATE TABLE people AS SELECT 'ann' AS name")
        sandbox.run("flynn", "create", "neighbour")
        sandbox.run("flynn", "-a", "neighbour", "resource", "add", "postgres")
        psql(sandbox, "neighbour", "CREATE TABLE hidden AS SELECT 1")
        yield app


def holdings(sandbox: Sandbox) -> set[str]:
    """Return the store's keys, which include routes and port reservations, and the node's volumes and jobs."""
    keys = sandbox.run("hostd", "discovery", "get", "--prefix", "/").out.split()
    volumes = json.loads(sandbox.run("hostd", "volume", "list", "--json").out)
    jobs = json.loads(sandbox.run("hostd", "ps", "--json").out)
    return {
        *(key for key in keys if key.startswith("/") and not key.startswith(HISTORY_PREFIXES + SHARED_PREFIXES)),
        *(volume["name"] for volume in volumes),
        *(job["spec"]["id"] for job in jobs),
    }


def wait_until_nothing_is_left(sandbox: Sandbox, before: set[str]) -> None:
    remaining: set[str] = set()

    def is_clean() -> bool:
        nonlocal remaining
        remaining = holdings(sandbox) - before
        return not remaining

    try:
        wait_until("nothing remains", is_clean, 240)
    finally:
        print(f"remaining: {sorted(remaining)}")


def test_masked_fork_of_a_tenant_has_only_its_own_data_and_takes_a_push(sandbox: Sandbox, app: SampleApp) -> None:
    failure = sandbox.try_run("flynn", "-a", "static", "fork", "copy", "--mask", "cat /data/note; exit 3")
    assert "status 3" in failure.err
    assert "real" not in failure.text.replace("real data", "")
    assert "copy" not in app.flynn("apps")

    app.flynn("fork copy --mask 'test -n \"$DATABASE_URL\" && cat /data/note && echo masked >/data/note'")
    password = json.loads(app.flynn("fork info copy --json"))["password"]
    wait_until("the URL asks for a password", lambda: sandbox.http_status("copy.flynn.test") == 401)
    assert app.spec.expected_text in sandbox.curl("copy.flynn.test", "/", "-u", f"fork:{password}").out
    assert "real" not in app.flynn("-a copy log")
    assert (app.flynn("-a copy run cat /data/note"), app.flynn("run cat /data/note")) == ("masked\n", "real\n")
    assert psql(sandbox, "copy", "UPDATE people SET name = name || '!' RETURNING name") == "ann!"
    assert psql(sandbox, "static", "SELECT name FROM people") == "ann"
    tenants_sql = "SELECT count(*) FROM pg_database WHERE datname LIKE 'db\\_%'"
    assert (psql(sandbox, "static", tenants_sql), psql(sandbox, "copy", tenants_sql)) == ("2", "1")

    (app.directory / "index.html").write_text("Only in the fork")
    commit(sandbox, app.directory, "Try")
    url = sandbox.run("git", "remote", "get-url", "flynn", cwd=app.directory).out.strip()
    sandbox.run("git", "push", url.replace("static", "copy"), "main", cwd=app.directory)
    app.flynn("fork allow copy public")
    wait_until("the fork serves the push", lambda: sandbox.curl("copy.flynn.test").out == "Only in the fork")
    assert app.serves()
    app.flynn("fork delete copy -y")


@pytest.mark.parametrize("fork_count", [3, pytest.param(100, marks=pytest.mark.campaign)])
def test_expired_forks_leave_nothing(sandbox: Sandbox, app: SampleApp, fork_count: int) -> None:
    before = holdings(sandbox)
    for number in range(fork_count):
        output = app.flynn(f"fork brief{fork_count}-{number} --ttl 10s")
        assert "Copied volume data" in output
        assert "Copied static-postgres" in output
    assert holdings(sandbox) - before
    wait_until("all forks have expired", lambda: app.flynn("fork list --json").strip() == "[]", 60)
    wait_until_nothing_is_left(sandbox, before)
    assert app.serves()
