"""The everyday commands, against real jobs."""

from __future__ import annotations

import os
import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.support import VersionedApp
from tests.support.http_load import HttpLoad
from tests.support.waiting import wait_until
from vagrant.lab.sandbox import ProcessResult, Sandbox, sh

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def app(sandbox: Sandbox) -> Iterator[VersionedApp]:
    app = VersionedApp(sandbox)
    app.create()
    yield app
    app.remove()


def flynn(app: VersionedApp, *args: str, status: int = 0, stdin: str = "") -> ProcessResult:
    result = app.sandbox.try_run("flynn", *args, cwd=app.directory, stdin=stdin)
    assert result.status == status, result.text
    return result


def test_exec_runs_in_the_job_with_its_environment(app: VersionedApp) -> None:
    job_id = flynn(app, "ps", "-q").out.split()[-1]
    result = flynn(app, "exec", job_id, "--", "cat; echo $(hostname) $HOME >&2; exit 42", stdin="input", status=42)
    assert (result.out, result.err) == ("input", f"{job_id} /app\n")
    shell = app.sandbox.try_run("script", "-qec", "flynn exec", os.devnull, cwd=app.directory, stdin="tty; exit 3\n")
    assert (shell.status, "/dev/pts/" in shell.out) == (3, True), shell.text
    flynn(app, "exec", "-a", "controller", "--", "id", status=77)


def test_user_is_given_by_name_or_id(app: VersionedApp) -> None:
    for command in ("run", "exec"):
        assert flynn(app, command, "--user", "daemon:34", "--", "id -u; id -g").out == "1\n34\n"
    assert "nosuch" in flynn(app, "run", "--user", "nosuch", "id", status=64).err


def test_files_are_copied_in_both_directions(app: VersionedApp, tmp_path: Path) -> None:
    source = tmp_path / "tree"
    (source / "empty").mkdir(parents=True)
    (source / "-a $b").write_bytes(random.Random(0).randbytes(8 * 1024 * 1024))
    (source / "link").symlink_to("-a $b")
    for _ in range(2):  # The second copy merges into the first.
        flynn(app, "cp", str(source), "web:/tmp")
        flynn(app, "cp", "web:/tmp/tree/.", f"{tmp_path}/copy")
    sh("diff", "-r", "--no-dereference", str(source), f"{tmp_path}/copy")
    flynn(app, "cp", "web:/tmp/tree/link", f"{tmp_path}/file")
    assert "nosuch" in flynn(app, "cp", "web:/nosuch", f"{tmp_path}/file", status=1).err
    assert (tmp_path / "file").read_bytes() == (source / "link").read_bytes()


def test_schedule_runs_on_request(app: VersionedApp) -> None:
    flynn(app, "cron", "add", "report", "@yearly", "echo output; exit 5")
    assert flynn(app, "cron", "run", "report", status=5).out == "output\n"
    assert "exit status 5" in flynn(app, "cron", "history", "report").out


def test_restart_and_rename_lose_no_request(app: VersionedApp) -> None:
    sandbox, domain = app.sandbox, "www.example.test"
    flynn(app, "route", "add", "http", domain)
    wait_until("the route is served", lambda: sandbox.http_status(domain) == 200)
    old_ids = set(flynn(app, "ps", "-q").out.split())
    with HttpLoad(sandbox, domain) as load:
        flynn(app, "restart")
        wait_until("the old jobs have ended", lambda: old_ids.isdisjoint(flynn(app, "ps", "-q").out.split()))
        flynn(app, "rename", "renamed")
    assert {code for code in load.codes if code.isdigit() or "error" in code} == {"200"}, load.codes
    assert sandbox.http_status("faulty.flynn.test") == 404
    page = app.commit_new_version()
    assert app.push().status == 0
    wait_until("the new name serves the push", lambda: sandbox.curl("renamed.flynn.test").out == page)
