from __future__ import annotations

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.controller.cli.conftest import FlynnRunner
from tests.controller.cli.fake_controller import FakeControllerApi


def complete(flynn: FlynnRunner, *args: str) -> list[str]:
    """Return the candidates that bash would get for the last word."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("_FLYNN_COMPLETE", "bash_complete")
        patch.setenv("COMP_WORDS", shlex.join(["flynn", *args]))
        patch.setenv("COMP_CWORD", str(len(args)))
        return sorted(line.removeprefix("plain,") for line in flynn.ok().split())


@pytest.fixture
def app(controller: FakeControllerApi) -> str:
    controller.add_app("example")
    controller.add_release("example", env={"COLOUR": "blue"})
    controller.add_job("example")
    return "example"


@pytest.mark.parametrize(
    ("args", "candidates"),
    [
        (["rel"], ["release"]),
        (["route", ""], ["add", "list", "move", "remove", "show", "update"]),
        (["route", "add", ""], ["http", "tcp", "udp"]),
        (["-a", ""], ["example"]),
        (["info", "-a", "ex"], ["example"]),
        (["-c", ""], ["default"]),
        (["-a", "example", "scale", "w"], ["web=", "worker="]),
        (["-a", "example", "kill", ""], ["job0003"]),
        (["-a", "example", "env", "get", ""], ["COLOUR"]),
        (["-a", "example", "env", "set", "C"], ["COLOUR="]),
        (["ps", "--js"], ["--json"]),
        (["cluster", "remove", ""], ["default"]),
        (["completion", "b"], ["bash"]),
        (["nosuch", "x"], []),
        (["limit", "set", "-a", "example", "wo"], ["worker"]),
        (["-a", "nosuch", "kill", ""], []),
    ],
)
def test_command_line_has_the_expected_candidates(
    flynn: FlynnRunner, app: str, args: list[str], candidates: list[str]
) -> None:
    assert complete(flynn, *args) == candidates


def test_there_are_no_candidates_without_a_cluster(unconfigured_flynn: FlynnRunner) -> None:
    assert complete(unconfigured_flynn, "-a", "") == []
    assert complete(unconfigured_flynn, "kill", "") == []


def test_bash_script_completes_a_process_type(flynn: FlynnRunner, app: str, home: Path) -> None:
    (home / "flynn").write_text(f'#!/bin/sh\nexec {sys.executable} -m controller.cli.main "$@"\n')
    (home / "flynn").chmod(0o755)
    script = 'COMP_WORDS=(flynn -a example scale wo); COMP_CWORD=4; _flynn_completion flynn; echo "${COMPREPLY[@]}"'
    result = subprocess.run(
        ["bash", "-c", f"source <(flynn completion bash); {script}"],
        env={**os.environ, "PATH": f"{home}:{os.environ['PATH']}"},
        capture_output=True,
        text=True,
        timeout=30,
        check=True,
    )
    assert result.stdout == "worker=\n"


@pytest.mark.parametrize("shell", ["zsh", "fish"])
def test_shell_parses_the_script(unconfigured_flynn: FlynnRunner, shell: str) -> None:
    subprocess.run([shell, "-n"], input=unconfigured_flynn.ok("completion", shell), text=True, check=True)
