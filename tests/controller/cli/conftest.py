"""Fixtures for the `flynn` command: a fake controller, an isolated home directory and a command runner."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from controller.cli.main import main
from discovery import clock
from tests.controller.cli.fake_controller import KEY, FakeControllerApi, serving


@dataclass(frozen=True)
class CommandResult:
    """The exit status and output of a command."""

    code: int
    out: str
    err: str


class FlynnRunner:
    """Run `flynn` commands in this process and capture their output."""

    def __init__(self, capsys: pytest.CaptureFixture[str]) -> None:
        self.capsys = capsys

    def __call__(self, *args: str) -> CommandResult:
        self.capsys.readouterr()
        code = main(list(args))
        captured = self.capsys.readouterr()
        return CommandResult(code, captured.out, captured.err)

    def ok(self, *args: str) -> str:
        result = self(*args)
        assert result.code == 0, result
        return result.out


@pytest.fixture
def controller() -> FakeControllerApi:
    return FakeControllerApi()


@pytest.fixture
def url(controller: FakeControllerApi) -> Iterator[str]:
    with serving(controller) as address:
        yield address


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty home directory outside any git repository."""
    for name in [name for name in os.environ if name.startswith(("FLYNN", "GIT_", "SSH_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("GIT_CEILING_DIRECTORIES", str(tmp_path.parent))
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.fixture
def unconfigured_flynn(home: Path, capsys: pytest.CaptureFixture[str]) -> FlynnRunner:
    """A runner with no cluster configured."""
    return FlynnRunner(capsys)


@pytest.fixture
def flynn(unconfigured_flynn: FlynnRunner, home: Path, url: str) -> FlynnRunner:
    """A runner with the fake cluster configured."""
    (home / ".flynnrc").write_text(
        f'default = "default"\n\n[[cluster]]\nname = "default"\nurl = "{url}"\n'
        f'key = "{KEY}"\ngit_address = "git.example.test:2222"\n'
    )
    (home / ".flynnrc").chmod(0o600)
    return unconfigured_flynn


@pytest.fixture
def repository(home: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty git repository that is also the working directory."""
    directory = home / "work"
    subprocess.run(["git", "init", "-q", str(directory)], check=True)
    monkeypatch.chdir(directory)
    return directory


@pytest.fixture
def instant_sleep(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Make `time.sleep` advance the monotonic clock instead of waiting. For tests without an event loop."""
    delays_s: list[float] = []
    monkeypatch.setattr(time, "sleep", delays_s.append)
    with clock.replaced(time.time, lambda: sum(delays_s)):  # noqa: TID251
        yield
