"""The main process of one-off database jobs. The engines' programs are stand-ins."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from msgspec.json import encode

from controller.appliances import task
from controller.appliances.providers.base import COPY_FINISHED
from controller.model.resources import TaskRequest
from hostd.logs.lines import LINE_MAX_BYTES
from hostd.types.network import INTERNAL_ROUTER_HOST
from tests.controller.appliances.programs import ScriptedPrograms
from tests.controller.appliances.programs import programs as programs


@pytest.fixture
def run_task(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., int]:
    def run(provider: str, host: str = "host", **fields: Any) -> int:
        path.write_bytes(encode(TaskRequest(provider=provider, url=f"{provider}://app:secret@{host}/db", **fields)))
        with path.open() as file, monkeypatch.context() as patch:
            patch.setattr(sys, "stdin", file)
            return task.main()

    path = tmp_path / "request"
    monkeypatch.setattr(task, "TASK_REQUEST_PATH", str(path))
    return run


@pytest.mark.parametrize(
    ("provider", "program", "variable"),
    [("postgres", "psql", "PGPASSWORD"), ("mysql", "mariadb", "MYSQL_PWD"), ("redis", "valkey-cli", "REDISCLI_AUTH")],
)
def test_console_gets_the_arguments_and_terminal_and_hides_the_password(
    run_task: Callable[..., int], monkeypatch: pytest.MonkeyPatch, provider: str, program: str, variable: str
) -> None:
    def execute(path: str, args: list[str], env: dict[str, str]) -> None:
        assert Path(path).name == args[0] == program
        assert ("--option" in args, "secret" in str(args)) == (True, False)
        assert (env[variable], env["TERM"], "PYTHONPATH" in env) == ("secret", "vt100", False)
        raise SystemExit

    monkeypatch.setenv("TERM", "vt100")
    monkeypatch.setenv("PYTHONPATH", "/platform")
    monkeypatch.setattr(os, "execve", execute)
    monkeypatch.setattr(os, "execvpe", execute)
    with pytest.raises(SystemExit):
        run_task(provider, operation="console", args=("--option",))


def test_task_reports_a_failure_on_stderr_and_in_its_exit_status(
    run_task: Callable[..., int], programs: ScriptedPrograms, capfd: pytest.CaptureFixture[str]
) -> None:
    programs.reply("SHOW TABLES", "users")
    programs.reply("schema_comment", COPY_FINISHED)
    assert run_task("mysql", operation="load", is_initial_copy=True) == 0
    assert run_task("mysql", operation="load") == 75
    assert capfd.readouterr().err == "the database is not empty (pass --clean to replace its data)\n"
    assert run_task("mysql", operation="diagnose") == 64
    assert capfd.readouterr().err == "provider mysql has no diagnostics\n"
    assert run_task("mysql", operation="load", source_url="mysql://other/db") == 75
    assert run_task("mysql", operation="load", replaces_data=True) == 64
    assert "the dump is truncated" in capfd.readouterr().err


def test_diagnosis_uses_the_login_with_reserved_connections(
    run_task: Callable[..., int], programs: ScriptedPrograms, capfd: pytest.CaptureFixture[str]
) -> None:
    programs.reply("diagnose.sql", lambda process: process.env["PGUSER"])
    assert run_task("postgres", INTERNAL_ROUTER_HOST, operation="diagnose") == 0
    assert capfd.readouterr().out == "app_dump"


def test_error_of_a_database_fits_in_one_log_line(capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        task._report_database_errors({"db_1": "x" * LINE_MAX_BYTES})
    assert len(capfd.readouterr().out) < LINE_MAX_BYTES
