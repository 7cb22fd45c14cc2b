"""Parsing, selection and file handling of `flynn resource`, `pg`, `redis` and `mysql`."""

from __future__ import annotations

import io
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from controller.appliances.providers.registry import PROVIDER_NAMES, find_provider
from controller.cli.options import parse_restore_time
from controller.cli.resources import backups
from controller.cli.resources.engines import SOURCE_URL_VARIABLE, read_source_url
from controller.cli.resources.selection import ENGINES, parse_url_variable
from controller.cli.resources.transfer import format_progress
from controller.model.resources import StoredBackup
from discovery.wire.errors import Invalid
from tests.controller.cli.conftest import FlynnRunner
from tests.controller.cli.fake_controller import FakeControllerApi

NOW_S = 1_767_225_600.0  # 2026-01-01T00:00:00Z


@pytest.fixture
def app(controller: FakeControllerApi, monkeypatch: pytest.MonkeyPatch) -> None:
    controller.add_app("shop")
    controller.add_release("shop", env={"COLOR": "blue"})
    controller.add_resource("shop-postgres", "postgres", {"shop": "OLD_URL"})
    controller.add_resource("shop-postgres-2", "postgres", {"shop": "DATABASE_URL"})
    controller.add_resource("shop-redis", "redis", {"shop": "CACHE_URL"})
    monkeypatch.setenv("FLYNN_APP", "shop")


def test_engines_match_the_providers() -> None:
    variables = {name: engine.variable for name, engine in ENGINES.items()}
    assert variables == {name: find_provider(name).variable for name in PROVIDER_NAMES}


@pytest.mark.parametrize("text", ["CACHE", "cache", "CACHE_URL"])
def test_variable_gets_the_url_suffix_once(text: str) -> None:
    assert parse_url_variable(text) == "CACHE_URL"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("latest", (0, False)),
        ("10m ago", (NOW_S - 600, False)),
        ("30s ago", (NOW_S - 30, False)),
        ("2 hours ago", (NOW_S - 7200, False)),
        ("2026-01-01T01:00:00+01:00", (NOW_S, False)),
        ("2026-01-01 00:00:00 UTC", (NOW_S, False)),
        ("2026-01-01 00:00:00.5", (NOW_S + 0.5, True)),
    ],
)
def test_restore_time_is_parsed(text: str, expected: tuple[float, bool]) -> None:
    assert parse_restore_time(text, NOW_S) == expected


@pytest.mark.parametrize("text", ["", "yesterday", "2 months ago", "1970-01-01T00:00:00Z", "2026-13-01"])
def test_invalid_restore_time_never_means_latest(text: str) -> None:
    with pytest.raises(Invalid):
        parse_restore_time(text, NOW_S)


def test_source_url_is_read_from_stdin_or_the_environment_and_never_quoted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", io.StringIO("postgres://a:secret@b/c\n"))
    assert read_source_url() == "postgres://a:secret@b/c"
    monkeypatch.setenv(SOURCE_URL_VARIABLE, "a:secret@b")
    with pytest.raises(Invalid) as raised:
        read_source_url()
    assert "secret" not in raised.value.message + raised.value.hint


def test_progress_has_a_percentage_only_if_the_size_is_known() -> None:
    assert format_progress(3 << 20, 0, 2) == "3 MiB, 1.5 MiB/s"
    assert format_progress(3 << 20, 6 << 20, 2) == "[############            ]  50% 3 MiB, 1.5 MiB/s"


@pytest.mark.parametrize(
    ("command", "name"),
    [
        ("pg info", "shop-postgres-2"),
        ("pg info -r OLD", "shop-postgres"),
        ("pg info -r shop-postgres", "shop-postgres"),
        ("redis", "shop-redis"),
        ("resource info CACHE_URL", "shop-redis"),
        ("resource info postgres", "shop-postgres-2"),
    ],
)
def test_resource_is_selected(flynn: FlynnRunner, app: None, command: str, name: str) -> None:
    assert json.loads(flynn.ok(*command.split(), "--json"))["name"] == name


def test_ambiguous_resource_names_the_option(flynn: FlynnRunner, controller: FakeControllerApi, app: None) -> None:
    controller.add_resource("shop-redis-2", "redis", {"shop": "QUEUE_URL"})
    assert ["with -r" in flynn(group, "info").err for group in ("redis", "resource")] == [True, False]


@pytest.mark.parametrize(
    ("command", "code", "message"),
    [
        ("resource info", 64, "shop-redis (CACHE_URL)"),
        ("mysql info", 66, "flynn resource add mysql"),
        ("pg info -r CACHE", 64, "is a redis resource"),
        ("pg info --resource=", 64, "invalid variable name"),
        ("pg restore --at latest -f x", 64, "cannot be combined"),
        ("pg restore --dedicated -f x", 64, "require --at"),
        ("pg restore -f missing", 74, "missing: No such file"),
        ("pg restore --clean -f /dev/null", 64, "Pass -y"),
        ("pg dump -f missing/x", 74, "cannot write missing/x"),
        ("resource add redis --memory 512", 64, "add a unit"),
        ("resource remove shop-redis", 64, "Pass -y"),
        ("resource remove nope", 66, "no resource named 'nope'"),
    ],
)
def test_invalid_command_changes_nothing(
    flynn: FlynnRunner, controller: FakeControllerApi, app: None, command: str, code: int, message: str
) -> None:
    result = flynn(*command.split())
    assert (result.code, message in result.err) == (code, True), result
    assert all(request.startswith("GET ") for request in controller.requests)


def test_dump_replaces_the_file_only_on_success(
    flynn: FlynnRunner, controller: FakeControllerApi, app: None, home: Path
) -> None:
    controller.resource_job_script = "printf complete"
    flynn.ok("pg", "dump", "-f", "db.dump")
    controller.resource_job_script = "printf partial; echo the reason >&2; exit 3"
    result = flynn("pg", "dump", "-f", "db.dump")
    assert (result.code, result.err) == (3, "the reason\n")
    (path,) = home.glob("*db.dump*")
    assert (path.read_text(), path.stat().st_mode & 0o777) == ("complete", 0o600)


def test_dump_to_a_full_disk_fails_although_the_job_succeeds(
    flynn: FlynnRunner, controller: FakeControllerApi, app: None
) -> None:
    controller.resource_job_script = "head -c 20000 /dev/zero"
    assert flynn("pg", "dump", "-f", "/dev/full").code == os.EX_IOERR


def test_dump_can_be_piped_to_restore(flynn: FlynnRunner, controller: FakeControllerApi, app: None, home: Path) -> None:
    data = os.urandom(20_000)
    (home / "source").write_bytes(data)
    controller.resource_job_script = "cat > input.$$; if [ -s input.$$ ]; then mv input.$$ target; else cat source; fi"
    script = '"$@" pg dump | "$@" pg restore -r OLD'
    subprocess.run(["sh", "-c", script, "-", sys.executable, "-m", "controller.cli.main"], check=True, timeout=60)
    assert (home / "target").read_bytes() == data


@pytest.mark.parametrize(("command", "stream"), [("dump", "stdout"), ("restore", "stdin")])
def test_dump_and_restore_refuse_a_terminal(
    flynn: FlynnRunner, app: None, monkeypatch: pytest.MonkeyPatch, command: str, stream: str
) -> None:
    master_fd, terminal_fd = os.openpty()
    with os.fdopen(master_fd), os.fdopen(terminal_fd, "w") as terminal, monkeypatch.context() as patch:
        patch.setattr(sys, stream, terminal)
        assert "a terminal" in flynn("pg", command).err


def test_env_shows_resource_variables_and_refuses_to_change_them(
    flynn: FlynnRunner, controller: FakeControllerApi, app: None
) -> None:
    controller.resource_env = {"CACHE_URL": "redis://x"}
    assert flynn.ok("env") == "CACHE_URL=redis://x\nCOLOR=blue\n"
    assert flynn.ok("env", "get", "CACHE_URL") == "redis://x\n"
    assert (flynn("env", "set", "CACHE_URL=y").code, flynn("env", "unset", "CACHE_URL").code) == (75, 75)
    flynn.ok("env", "set", "COLOR=red")
    assert controller.releases[controller.find_app("shop").id][-1].env == {"COLOR": "red"}


def test_delete_names_the_resources_that_only_this_app_uses(
    flynn: FlynnRunner, controller: FakeControllerApi, app: None
) -> None:
    controller.add_resource("shop-redis", "redis", {"shop": "CACHE_URL", "worker": "REDIS_URL"})
    assert "its resources shop-postgres, shop-postgres-2 (recoverable" in flynn("delete").err


def test_clean_restore_requires_a_backup_or_the_no_backup_option(
    flynn: FlynnRunner, controller: FakeControllerApi, app: None, home: Path
) -> None:
    controller.resource_job_script = "touch started; exit 130"
    command = ("redis", "restore", "--clean", "-y", "-f", os.devnull)
    result = flynn(*command)  # This controller cannot take backups.
    assert (result.code, "--no-backup" in result.err, (home / "started").exists()) == (1, True, False)
    result = flynn(*command, "--no-backup")
    assert (result.code, "may be incomplete" in result.err, (home / "started").exists()) == (130, True, True)
    controller.resource_job_script = "exit 64"
    result = flynn(*command, "--no-backup")
    assert (result.code, "was not changed" in result.err, "--no-backup" in result.err) == (64, True, False)


def test_load_that_fails_halfway_names_the_backup_taken_before_it(
    flynn: FlynnRunner, controller: FakeControllerApi, app: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backups, "take_backup", lambda *_: (StoredBackup(id="1a2b", kind="", finished_at=0), None))
    controller.resource_job_script = "exit 70"
    result = flynn("redis", "restore", "--clean", "-y", "-f", os.devnull)
    for text in ("may be incomplete", "backup 1a2b", "--at 1970-01-01T00:00:01Z"):
        assert text in result.err
