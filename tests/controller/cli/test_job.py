from __future__ import annotations

import json
import os
import pty
import select
import subprocess
import sys
import time

import msgspec
import pytest

from discovery.wire.attach import frames
from tests.controller.cli.conftest import FlynnRunner
from tests.controller.cli.fake_controller import FakeControllerApi


@pytest.fixture
def app(controller: FakeControllerApi, monkeypatch: pytest.MonkeyPatch) -> str:
    controller.add_app("example")
    controller.add_release("example")
    monkeypatch.setenv("FLYNN_APP", "example")
    return "example"


def flynn_command(*args: str) -> list[str]:
    return [sys.executable, "-m", "controller.cli.main", *args]


def test_ps_lists_jobs_in_a_table(flynn: FlynnRunner, controller: FakeControllerApi, app: str) -> None:
    assert flynn.ok("ps") == "ID  TYPE  STATE  CREATED  RELEASE\n"
    controller.add_job(app)
    controller.add_job(app, "")
    controller.add_job(app, "web", "crashed", exit_status=137, args=("node", "a b.js"))
    lines = flynn.ok("ps").splitlines()
    assert lines[0].split() == ["ID", "TYPE", "STATE", "CREATED", "RELEASE"]
    assert lines[1] == "job0004  run   up     2 minutes ago  v1"
    assert lines[2] == "job0003  web   up     2 minutes ago  v1"
    assert len(lines) == 3
    all_lines = flynn.ok("ps", "--all", "-c").splitlines()
    assert all_lines[0].split()[-2:] == ["EXIT", "COMMAND"]
    assert all_lines[-1].endswith("crashed  2 minutes ago  v1       137   node 'a b.js'")
    assert flynn.ok("ps", "-q", "-t", "run") == "job0004\n"
    assert [job["type"] for job in json.loads(flynn.ok("ps", "--json"))] == ["web", ""]
    assert flynn("ps", "--app", "nosuch").code == 66


def test_ps_explains_that_dash_a_no_longer_means_all(flynn: FlynnRunner, app: str) -> None:
    result = flynn("ps", "-a")
    assert result.code == 64
    assert "run `flynn ps --all`" in result.err


def test_ps_names_the_nodes_if_there_are_several(flynn: FlynnRunner, controller: FakeControllerApi, app: str) -> None:
    first, second = controller.add_job(app), controller.add_job(app)
    controller.host_count = 2
    assert [line.split()[-1] for line in flynn.ok("ps").splitlines()] == ["NODE", first.host_id, first.host_id]
    controller.jobs[second.id] = msgspec.structs.replace(second, host_id="node-2")
    assert [line.split()[-1] for line in flynn.ok("ps").splitlines()] == ["NODE", first.host_id, "node-2"]


def test_ps_reports_why_jobs_are_waiting(flynn: FlynnRunner, controller: FakeControllerApi, app: str) -> None:
    controller.waiting_reasons = {"web": "no nodes are available"}
    assert flynn.ok("ps").splitlines()[-1] == "web is waiting: no nodes are available"
    assert "waiting" not in flynn.ok("ps", "-t", "worker")
    assert flynn.ok("ps", "-q") == ""


def test_kill_stops_jobs(flynn: FlynnRunner, controller: FakeControllerApi, app: str) -> None:
    first, second = controller.add_job(app), controller.add_job(app)
    assert flynn.ok("kill", first.id, second.id) == f"Job {first.id} killed\nJob {second.id} killed\n"
    assert {job.state for job in controller.jobs.values()} == {"down"}
    assert flynn("kill", "nosuch").code == 66
    assert flynn("kill", "../x").code == 64


def test_run_returns_the_exit_status_and_both_streams(flynn: FlynnRunner, app: str) -> None:
    result = subprocess.run(
        flynn_command("run", "--", sys.executable, "-c", "import sys; print('out'); sys.stderr.write('err'); exit(42)"),
        capture_output=True,
        stdin=subprocess.DEVNULL,
        timeout=30,
        check=False,
    )
    assert (result.returncode, result.stdout, result.stderr) == (42, b"out\n", b"err")


def test_run_pipes_stdin(flynn: FlynnRunner, controller: FakeControllerApi, app: str) -> None:
    result = subprocess.run(
        flynn_command("run", "-e", "A=b", "sh", "-c", "cat; exit 3"),
        input=b"hello",
        capture_output=True,
        timeout=30,
        check=False,
    )
    assert (result.returncode, result.stdout) == (3, b"hello")
    new_job = controller.new_jobs[0]
    assert (new_job.args, new_job.env, new_job.has_tty, new_job.has_log) == (
        ("sh", "-c", "cat; exit 3"),
        {"A": "b"},
        False,
        False,
    )


def test_run_prints_output_when_stdin_is_closed(flynn: FlynnRunner, app: str) -> None:
    result = subprocess.run(
        ["sh", "-c", 'exec "$@" <&-', "-", *flynn_command("run", "echo", "hi")],
        capture_output=True,
        timeout=30,
        check=False,
    )
    assert (result.returncode, result.stdout) == (0, b"hi\n")


def test_run_from_a_terminal_requests_a_tty(flynn: FlynnRunner, controller: FakeControllerApi, app: str) -> None:
    pid, master_fd = pty.fork()
    if pid == 0:
        os.environ["TERM"] = "xterm-test"
        command = flynn_command("run", "echo", "hi")
        os.execv(command[0], command)
    terminal_output, deadline_s = b"", time.monotonic() + 30
    while time.monotonic() < deadline_s:
        if select.select([master_fd], [], [], 0.2)[0]:
            try:
                terminal_output += os.read(master_fd, 4096)
            except OSError:
                break
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
    os.close(master_fd)
    assert b"hi" in terminal_output
    new_job = controller.new_jobs[0]
    assert (new_job.has_tty, new_job.env) == (True, {"TERM": "xterm-test"})
    assert any(isinstance(frame, frames.ResizeFrame) for frame in controller.frames)


def test_run_detached_prints_the_id(flynn: FlynnRunner, controller: FakeControllerApi, app: str) -> None:
    assert flynn.ok("run", "-d", "sleep", "1") == "job0003\n"
    assert (controller.new_jobs[0].is_detached, controller.new_jobs[0].has_log) == (True, True)


def test_run_passes_options_after_the_program_to_the_job(
    flynn: FlynnRunner, controller: FakeControllerApi, app: str
) -> None:
    flynn.ok("run", "-d", "-r", "v1", "ls", "-d", "--", "-x")
    assert controller.new_jobs[0].args == ("ls", "-d", "--", "-x")
    assert controller.new_jobs[0].release_id == "release0002"


@pytest.mark.parametrize("args", [[], ["--"], ["-e", "nope", "x"], ["-e", "1=2", "x"]])
def test_run_rejects_invalid_arguments(
    flynn: FlynnRunner, controller: FakeControllerApi, app: str, args: list[str]
) -> None:
    assert flynn("run", *args).code == 64
    assert controller.new_jobs == []


@pytest.mark.parametrize("command", ["run", "exec web"])
def test_app_after_the_command_is_refused_instead_of_using_the_default_app(
    flynn: FlynnRunner, controller: FakeControllerApi, app: str, command: str
) -> None:
    controller.add_app("staging")
    result = flynn(*command.split(), "rake", "db:drop", "-a", "staging")
    assert (result.code, "put -- before the command" in result.err) == (64, True)
    flynn.ok("run", "-d", "--", "ls", "-a", "staging")
    flynn.ok("run", "-d", "ls", "-a", "static")
