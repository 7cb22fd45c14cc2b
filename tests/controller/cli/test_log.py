from __future__ import annotations

import json
import os
import pty
import subprocess
import sys

import pytest

from hostd.types.logs import LogLine
from tests.controller.cli.conftest import FlynnRunner
from tests.controller.cli.fake_controller import FakeControllerApi


@pytest.fixture
def app(controller: FakeControllerApi, monkeypatch: pytest.MonkeyPatch) -> str:
    controller.add_app("example")
    monkeypatch.setenv("FLYNN_APP", "example")
    controller.log_lines = [
        LogLine(
            job_id="job1",
            sequence=0,
            timestamp=1700000000.5,
            stream=1,
            text="Listening on 55000",
            labels={"type": "web"},
        ),
        LogLine(job_id="job1", sequence=1, timestamp=1700000001, stream=2, text="a warning", labels={"type": "web"}),
        LogLine(job_id="job2", sequence=0, timestamp=1700000002, stream=1, text="done", labels={"type": ""}),
        LogLine(job_id="job1", sequence=2, timestamp=1700000003, stream=0, text="stopped", labels={"type": "web"}),
    ]
    return "example"


def test_lines_have_a_timestamp_and_a_source(flynn: FlynnRunner, app: str) -> None:
    assert flynn.ok("log").splitlines() == [
        "2023-11-14T22:13:20.500Z app[web.job1]: Listening on 55000",
        "2023-11-14T22:13:21.000Z app[web.job1]: a warning",
        "2023-11-14T22:13:22.000Z app[run.job2]: done",
        "2023-11-14T22:13:23.000Z flynn[web.job1]: stopped",
    ]


def test_since_and_until_take_times_and_ages(flynn: FlynnRunner, app: str) -> None:
    period = ("--since", "2023-11-14T22:13:21", "--until", "2023-11-14T23:13:23+01:00")
    assert flynn.ok("log", "-r", *period).splitlines() == ["a warning", "done"]
    assert flynn.ok("log", "--since", "2h") == ""
    assert flynn.ok("log", "--until", "2 hours ago") == flynn.ok("log")
    assert "invalid time 'latest'" in flynn("log", "--since", "latest").err
    assert "not before --until" in flynn("log", "--since", "1h", "--until", "2h").err


def test_log_is_filtered_by_job_type_and_line_count(
    flynn: FlynnRunner, controller: FakeControllerApi, app: str
) -> None:
    assert flynn.ok("log", "-r", "-j", "job2") == "done\n"
    assert flynn.ok("log", "-r", "-t", "web", "-n", "1") == "stopped\n"
    assert "GET /apps/example/log?type=web&lines=1" in controller.requests


def test_type_run_selects_one_off_jobs(flynn: FlynnRunner, app: str) -> None:
    assert flynn.ok("log", "-r", "-t", "run") == "done\n"


def test_follow_can_skip_the_history(flynn: FlynnRunner, controller: FakeControllerApi, app: str) -> None:
    flynn.ok("log", "-f", "-n", "0")
    assert "GET /apps/example/log?lines=0&follow=1" in controller.requests


def test_stderr_can_be_printed_separately(flynn: FlynnRunner, app: str) -> None:
    result = flynn("log", "-r", "-s")
    assert result.err == "a warning\n"
    assert "warning" not in result.out


def test_json_prints_one_object_per_line(flynn: FlynnRunner, app: str) -> None:
    assert [json.loads(line)["text"] for line in flynn.ok("log", "--json", "-n", "2").splitlines()] == [
        "done",
        "stopped",
    ]


def test_following_survives_a_restart_without_loss_or_repetition(
    flynn: FlynnRunner, controller: FakeControllerApi, app: str
) -> None:
    controller.faults.add("stream_disconnects")
    assert flynn.ok("log", "-f", "-r") == "Listening on 55000\na warning\ndone\nstopped\n"
    assert "GET /apps/example/log?lines=20&follow=1" in controller.requests


def test_following_an_idle_log_survives_a_restart(
    flynn: FlynnRunner, controller: FakeControllerApi, app: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controller.cli.log.RECONNECT_TIMEOUT_S", 0.2)
    controller.delay_s = 0.4
    controller.faults.add("stream_disconnects")
    assert flynn.ok("log", "-f", "-r").endswith("stopped\n")


def test_disconnect_is_an_error_without_follow(flynn: FlynnRunner, controller: FakeControllerApi, app: str) -> None:
    controller.faults.add("stream_disconnects")
    assert flynn("log").code == 69


@pytest.mark.parametrize("lines", ["-3", "x"])
def test_invalid_line_count_is_rejected(flynn: FlynnRunner, app: str, lines: str) -> None:
    assert flynn("log", "-n", lines).code == 64


def test_control_sequences_are_escaped_only_on_a_terminal(
    flynn: FlynnRunner, controller: FakeControllerApi, app: str
) -> None:
    text = "\x1b]0;title\x07\x1b[31mred\x1b[0m"
    controller.log_lines = [
        LogLine(job_id="job1", sequence=0, timestamp=1, stream=1, text=text, labels={"type": "web"})
    ]
    command = [sys.executable, "-m", "controller.cli.main", "log", "-r"]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    assert subprocess.run(command, env=environment, capture_output=True, check=True).stdout == f"{text}\n".encode()
    master_fd, slave_fd = pty.openpty()
    subprocess.run(command, env=environment, stdout=slave_fd, check=True)
    os.close(slave_fd)
    assert os.read(master_fd, 4096) == b"^[]0;title^G\x1b[31mred\x1b[0m\x1b[0m\r\n"
    os.close(master_fd)


def test_unknown_process_type_causes_a_warning(flynn: FlynnRunner, controller: FakeControllerApi, app: str) -> None:
    assert flynn("log", "-t", "member-1").err == ""
    controller.add_release(app)
    result = flynn("log", "-t", "wbe")
    assert (result.code, result.out) == (0, "")
    assert "no process type 'wbe'; available types: run, web, worker" in result.err
    assert flynn("log", "-t", "web").err == flynn("log", "-t", "run").err == ""
