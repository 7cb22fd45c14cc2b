from __future__ import annotations

import contextlib
import json
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controller.cli import change
from controller.model.envfile import parse_env_file, quote_value
from discovery.wire.errors import Invalid
from tests.controller.cli.conftest import FlynnRunner
from tests.controller.cli.fake_controller import FakeControllerApi


@pytest.fixture
def app(controller: FakeControllerApi, monkeypatch: pytest.MonkeyPatch) -> str:
    controller.add_app("example")
    controller.add_release("example", env={"COLOUR": "blue", "A": "1"}, meta={"git": "abc"})
    monkeypatch.setenv("FLYNN_APP", "example")
    return "example"


def latest_env(controller: FakeControllerApi) -> dict[str, str]:
    return controller.releases[controller.find_app("example").id][-1].env


def test_variables_can_be_listed_and_read(flynn: FlynnRunner, app: str) -> None:
    assert flynn.ok("env") == "A=1\nCOLOUR=blue\n"
    assert json.loads(flynn.ok("env", "--json")) == {"A": "1", "COLOUR": "blue"}
    assert flynn.ok("env", "get", "COLOUR") == "blue\n"
    assert flynn.ok("env", "get", "COLOUR", "--json") == '"blue"\n'
    assert flynn("env", "get", "NOPE").code == 66


def test_set_creates_and_deploys_a_release(flynn: FlynnRunner, controller: FakeControllerApi, app: str) -> None:
    lines = flynn.ok("env", "set", "COLOUR=red=ish", "EMPTY=", "B=x y").splitlines()
    assert latest_env(controller) == {"A": "1", "COLOUR": "red=ish", "EMPTY": "", "B": "x y"}
    assert lines[0] == "Created release v2"
    assert [line.split("/")[:2] for line in controller.requests] == [["PATCH ", "apps"], ["GET ", "changes"]]
    assert [line.split(" ==> ")[1] for line in lines[1:-1]] == ["web job0099 starting", "web job0099 up"]
    assert lines[-1].startswith("Deployed v2 in ")
    release = controller.releases[controller.find_app("example").id][-1]
    assert (release.artifact_ids, release.meta, set(release.processes)) == (
        ("slug1",),
        {"git": "abc"},
        {"web", "worker"},
    )


def test_unset_removes_a_variable(flynn: FlynnRunner, controller: FakeControllerApi, app: str) -> None:
    flynn.ok("env", "unset", "A")
    assert latest_env(controller) == {"COLOUR": "blue"}
    assert flynn("env", "unset", "NOPE").code == 66


def test_variable_can_be_set_for_one_process_type(flynn: FlynnRunner, controller: FakeControllerApi, app: str) -> None:
    flynn.ok("env", "set", "-t", "worker", "QUEUE=q")
    release = controller.releases[controller.find_app("example").id][-1]
    assert release.processes["worker"].env == {"QUEUE": "q"}
    assert release.env == {"COLOUR": "blue", "A": "1"}
    assert flynn.ok("env", "-t", "worker") == "QUEUE=q\n"
    result = flynn("env", "set", "-t", "nosuch", "X=1")
    assert (result.code, "web, worker" in result.err) == (66, True)


def test_unchanged_value_creates_no_release(flynn: FlynnRunner, controller: FakeControllerApi, app: str) -> None:
    assert flynn.ok("env", "set", "A=1") == "nothing to change\n"
    assert len(controller.releases[controller.find_app("example").id]) == 1


def test_variables_can_be_set_before_the_first_push(flynn: FlynnRunner, controller: FakeControllerApi) -> None:
    controller.add_app("fresh")
    assert flynn.ok("-a", "fresh", "env") == ""
    assert flynn.ok("-a", "fresh", "env", "set", "X=1") == "Created release v1\n"
    assert flynn.ok("-a", "fresh", "env", "set", "Y=2") == "Created release v2\n"
    assert flynn.ok("-a", "fresh", "env") == "X=1\nY=2\n"
    assert controller.deployments == []


def test_failed_deployment_is_reported_with_status_1(
    flynn: FlynnRunner, controller: FakeControllerApi, app: str
) -> None:
    controller.faults.add("deployment_fails")
    result = flynn("env", "set", "X=1")
    assert result.code == 1
    assert result.err.splitlines()[0] == "flynn: deploying v2 failed: web job0099 crashed with exit status 1"
    assert "the previous release and its settings remain active" in result.err
    assert "==> rolling back: web job0099 crashed with exit status 1" in result.out


def test_deployment_is_followed_after_the_controller_freezes(
    flynn: FlynnRunner, controller: FakeControllerApi, app: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(change, "STREAM_READ_TIMEOUT_S", 0.5)
    monkeypatch.setattr(change, "RECONNECT_TIMEOUT_S", 0.2)  # This limit must exclude the read timeout.
    controller.faults.add("stream_hangs")
    assert flynn.ok("env", "set", "X=1").splitlines()[-1].startswith("Deployed v2")


def test_controller_restart_repeats_no_line(flynn: FlynnRunner, controller: FakeControllerApi, app: str) -> None:
    controller.faults.add("stream_disconnects")
    lines = flynn.ok("env", "set", "X=1").splitlines()
    assert [line.split()[-1] for line in lines[1:-1]] == ["starting", "up"]


@pytest.mark.parametrize("assignment", ["X", "=1", "1X=1", "A B=1", ".A=1", "PORT=abc", "PORT=65536"])
def test_invalid_assignment_is_rejected(
    flynn: FlynnRunner, controller: FakeControllerApi, app: str, assignment: str
) -> None:
    assert flynn("env", "set", assignment).code == 64
    assert controller.requests == []


@given(st.lists(st.text() | st.text("\\'\"\n\r\t #$={}n"), max_size=3))
def test_every_value_survives_a_dotenv_file(values: list[str]) -> None:
    env = {f"key.{index}": value for index, value in enumerate(values)}
    content = "".join(f"{key}={quote_value(env[key])}\n" for key in env).encode()
    assert parse_env_file(content, "file", lambda _: None) == env


@pytest.mark.parametrize(
    ("written", "value", "is_named"),
    [
        (r"'\\host\share' # note", r"\\host\share", False),
        (r"'it\'s ${APP_NAME}'", "it's ${APP_NAME}", False),
        ("pa$word # it's a note", "pa$word", False),
        ('"${{DATABASE_URL}} #1"', "${{DATABASE_URL}} #1", False),
        ('"${APP_NAME}"', "${APP_NAME}", True),
        ("${PORT:-3000}", "${PORT:-3000}", True),
        ("x/$APP_NAME", "x/$APP_NAME", True),
        (r'"pa\$word"', r"pa\$word", True),
        ("`two words`", "`two words`", True),
        ('{"color": "red #1"}', '{"color": "red', True),
    ],
)
def test_line_that_other_tools_read_differently_is_named(written: str, value: str, is_named: bool) -> None:
    content, warnings = f"APP_NAME=shop\n\nVALUE={written}\n".encode(), list[str]()
    assert parse_env_file(content, "file", warnings.append)["VALUE"] == value
    assert [warning[:14] for warning in warnings] == ["line 3 of file"] * is_named
    with pytest.raises(Invalid, match="line 3") if is_named else contextlib.nullcontext():
        parse_env_file(content, "file")


def test_name_with_a_dot_can_be_set_read_and_unset(flynn: FlynnRunner, app: str) -> None:
    result = flynn("env", "set", "discovery.type=x")
    assert (result.code, "/bin/sh" in result.err) == (0, True)
    assert flynn.ok("env", "get", "discovery.type") == "x\n"
    flynn.ok("env", "unset", "discovery.type")


def test_exported_variables_are_imported_unchanged(
    flynn: FlynnRunner, controller: FakeControllerApi, app: str, home: Path
) -> None:
    (home / "file").write_bytes(b'\xef\xbb\xbf# note\r\nexport A=${HOME} # note\r\nKEY="one\r\nB=two"\r\n')
    assert "Warning: line 2 of file has a reference" in flynn("env", "import", "file").err
    assert latest_env(controller) == {"A": "${HOME}", "COLOUR": "blue", "KEY": "one\nB=two"}
    assert len(flynn.ok("env").splitlines()) == 3
    for options in ((), ("--json",)):
        (home / "file").write_text(flynn.ok("env", "export", *options))
        assert flynn.ok("env", "import", "--replace", "file") == "nothing to change\n"
    (home / "file").write_text('{"SIZE": 2, "DEBUG": false}')
    flynn.ok("env", "import", "--replace", "file")
    assert latest_env(controller) == {"SIZE": "2", "DEBUG": "false"}


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b'A=2\n\n\nB="hunter2\n', "line 4 of file"),
        (b"A=2\nhunter2\n", "line 2 of file"),
        (b"A=2\nhunter2/x==\n", "line 2 of file"),
        (b'{"A": ["hunter2"]}', "got `array`"),
        (b"A=hunter2\xff", "not UTF-8"),
        (b"A=hunter2\0", "NUL"),
        (b"", "no variables"),
    ],
)
def test_malformed_file_changes_nothing_and_is_not_quoted(
    flynn: FlynnRunner, controller: FakeControllerApi, app: str, home: Path, content: bytes, message: str
) -> None:
    (home / "file").write_bytes(content)
    result = flynn("env", "import", "--replace", "file")
    assert (result.code, message in result.err, "hunter2" in result.err) == (64, True, False), result
    assert latest_env(controller) == {"A": "1", "COLOUR": "blue"}
