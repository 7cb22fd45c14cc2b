"""Run the compose job's program in this process, with Debian 13's real Compose."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import pytest

from controller.cli.compose.project import LocalProject
from controller.compose.reader import decode_project, resolve_project
from controller.compose.types import ComposeProject, remark_lines
from vagrant.lab.debian import debian13_program


def install_compose(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (directory / "docker-compose").symlink_to(debian13_program("docker-compose"))
    monkeypatch.setenv("PATH", str(directory), prepend=":")


def read_project(*files: str, **options: Any) -> ComposeProject:
    """Take a project from the working directory to the translation's input. Compose sees only copies of the files."""
    local = LocalProject(files, **options)
    project, _ = local.complete(resolve_project(local.inputs))
    return decode_project(project)


def format_remarks(remarks: Mapping[str, Collection[str]]) -> str:
    return "\n".join(remark_lines(remarks))
