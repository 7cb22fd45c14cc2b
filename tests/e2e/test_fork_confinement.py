"""The code of a fork reaches neither an outside mail server, nor the original's database, nor the backup store."""

from __future__ import annotations

import json
import re
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from urllib.parse import urlsplit

import pytest

from hostd.tables import INTERNAL_ROUTES, NETWORK_POLICY
from tests.e2e.apps import SampleApp, sample_app
from tests.support.http_load import HttpLoad
from tests.support.waiting import wait_until
from vagrant.lab.sandbox import Sandbox

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.needs_root,
    pytest.mark.slow,
    pytest.mark.timeout(1800),
    pytest.mark.usefixtures("registered_key"),
]
PROBE = 'for target; do (exec 3<>"/dev/tcp/$target") 2>/dev/null && echo "$target"; done; true'
CONNECT_UNTIL_STOPPED = """
echo started
until [ -e /tmp/stop ]; do (exec 3<>"/dev/tcp/$1") && echo ok || echo failed; sleep 0.05; done
"""


def stored_names(sandbox: Sandbox, prefix: str) -> set[str]:
    keys = sandbox.try_run("hostd", "discovery", "get", "--prefix", prefix).out.split()
    return {key.removeprefix(prefix) for key in keys if key.startswith(prefix)}


def database_address(app: SampleApp, name: str) -> str:
    url = urlsplit(app.flynn(f"-a {name} run printenv DATABASE_URL").strip())
    return f"{url.hostname}/{url.port}"


@contextmanager
def undisturbed(app: SampleApp, database: str) -> Iterator[None]:
    """Assert that no request, new database connection or open database session of an app fails meanwhile."""
    sandbox, flynn = app.sandbox, ("flynn", "-a", app.name)
    connect = (*flynn, "exec", "web", "--", "bash", "-c", CONNECT_UNTIL_STOPPED, "connect", database)
    with (
        sandbox.start(*connect, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as connector,
        sandbox.start(*flynn, "pg", "psql", "--", "-At", stdin=subprocess.PIPE, stdout=subprocess.PIPE) as session,
    ):
        assert connector.stdout and session.stdin and session.stdout  # noqa: PT018 — for mypy
        try:
            print("select pg_backend_pid();", file=session.stdin, flush=True)
            backend_pid = session.stdout.readline()
            assert (backend_pid.strip().isdigit(), connector.stdout.readline()) == (True, "started\n")
            with HttpLoad(sandbox, app.domain) as load:
                yield
        finally:
            app.flynn("exec web touch /tmp/stop")
        assert set(load.codes) == {"200"}
        assert set(connector.communicate(timeout=30)[0].split()) == {"ok"}
        assert session.communicate("select pg_backend_pid();\n", timeout=30)[0] == backend_pid


def test_fork_reaches_only_its_own_database_and_the_original_does_not_notice(sandbox: Sandbox) -> None:
    def reached(name: str, *command: str) -> set[str]:
        return set(sandbox.run("flynn", "-a", name, *command, "--", "bash", "-c", PROBE, "probe", *targets).out.split())

    with sample_app(sandbox, "static") as app, socket.create_server((sandbox.gateway, 0)) as mail_server:
        app.time_first_push()
        app.flynn("resource add postgres")
        app.flynn("pg backups create")
        mail, router = f"{sandbox.gateway}/{mail_server.getsockname()[1]}", f"{sandbox.host_ip}/80"
        database = database_address(app, "static")
        (backup_store,) = {f"router.internal/{port}" for port in stored_names(sandbox, INTERNAL_ROUTES.prefix)} - {
            database
        }
        (web_job,) = json.loads(app.flynn("ps --json"))
        web = f"{sandbox.host_ip}/{web_job['ports'][0]}"
        targets = {mail, database, backup_store, router, web}
        assert reached("static", "exec", "web") == targets
        assert not stored_names(sandbox, NETWORK_POLICY.prefix)

        with undisturbed(app, database):
            app.flynn("fork trial")
            own_database = database_address(app, "trial")
            targets.add(own_database)
            assert reached("trial", "exec", "web") == reached("trial", "run") == {own_database}
            assert reached("static", "run") == {mail, database, router, web}
            assert "42" in app.flynn("-a trial pg psql -- -c 'select 6 * 7'")

            app.flynn("fork allow trial outbound")
            wait_until("the running job has Internet access", lambda: mail in reached("trial", "exec", "web"))
            assert reached("trial", "exec", "web") == reached("trial", "run") == {own_database, mail}
            app.flynn("fork deny trial outbound")
            wait_until("it is confined again", lambda: reached("trial", "exec", "web") == {own_database})

            app.flynn("fork delete trial --yes")
            wait_until("the nodes drop the policy", lambda: backup_store in reached("static", "exec", "web"), 120)


def test_review_app_with_copied_data_is_built_and_served_as_a_fork(sandbox: Sandbox) -> None:
    with sample_app(sandbox, "static") as app, socket.create_server((sandbox.gateway, 0)) as mail_server:
        app.time_first_push()
        app.flynn("resource add postgres --dedicated")
        app.flynn("pg psql -- -c 'create table notes as select 6 * 7'")
        app.flynn("review enable --copy-data DATABASE_URL")
        output = sandbox.run("git", "push", "flynn", "HEAD:refs/heads/fix", cwd=app.directory).text
        (password,) = re.findall(r"Sign in as fork with (\S+)", output)
        name, mail = "static-review-fix", f"{sandbox.gateway}/{mail_server.getsockname()[1]}"
        domain, login = f"{name}.flynn.test", ("-f", "-u", f"fork:{password}")
        wait_until("the branch is served", lambda: sandbox.curl(domain, "/", *login).status == 0)
        assert sandbox.http_status(domain) == 401
        assert "42" in app.flynn(f"-a {name} pg psql -- -c 'table notes'")
        assert mail not in sandbox.run("flynn", "-a", name, "run", "--", "bash", "-c", PROBE, "probe", mail).out
        sandbox.run("git", "push", "flynn", "--delete", "fix", cwd=app.directory)
        assert name not in app.flynn("apps")
