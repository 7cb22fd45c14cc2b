"""Run the compose job's program in this process, with the real Compose of the cluster's image."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import pytest

from controller.client.compose.project import LocalProject
from controller.compose.reader import COMPOSE_VERSION, decode_project, resolve_project
from controller.compose.types import ComposeProject, remark_lines
from rootfs.build import conda, recipes
from vagrant.lab.debian import CACHE_DIR


def compose_program() -> Path:
    """Return the path of Compose, and download it as the image's recipe does if it is not cached."""
    program = CACHE_DIR / f"docker-compose-{COMPOSE_VERSION}"
    if not program.exists():
        CACHE_DIR.mkdir(parents=True, exist_ok=True)
        (package,) = recipes.load()["system-dashboard"].conda_packages
        with tempfile.TemporaryDirectory(dir=CACHE_DIR) as directory:
            [(_, content, mode)] = conda.program_files(package, os.uname().machine, Path(directory))
            assert isinstance(content, bytes)
            download = Path(directory, program.name)
            download.write_bytes(content)
            download.chmod(mode)
            download.rename(program)
    return program


def install_compose(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (directory / "docker-compose").symlink_to(compose_program())
    monkeypatch.setenv("PATH", str(directory), prepend=":")


def read_project(*files: str, **options: Any) -> ComposeProject:
    """Take a project from the working directory to the translation's input. Compose sees only copies of the files."""
    local = LocalProject(files, **options)
    project, _ = local.complete(resolve_project(local.inputs))
    return decode_project(project)


def format_remarks(remarks: Mapping[str, Collection[str]]) -> str:
    return "\n".join(remark_lines(remarks))
