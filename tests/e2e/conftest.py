"""Fixtures for the end-to-end tests: one node in a sandbox. It is installed once, and each module gets a copy."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab.temporary import temporary_lab_dir
from vagrant.lab.apps import set_up_user
from vagrant.lab.registry import LabRegistry, open_registry
from vagrant.lab.sandbox import Sandbox, open_sandbox, sh

COPY_TIMEOUT_S = 300.0


@pytest.fixture(scope="package")
def installed_sandbox() -> Iterator[tuple[Sandbox, Path]]:
    """A sandbox with a stopped node, and a copy of its files after `make up`. The files contain their own paths."""
    with open_sandbox() as sandbox, temporary_lab_dir() as saved_dir:
        set_up_user(sandbox)
        up_result = sandbox.make("up")
        assert up_result.status == 0, up_result.text
        sandbox.run("hostd", "down")
        copy_installation(sandbox.directory, Path(saved_dir))
        yield sandbox, Path(saved_dir)


def copy_installation(source_dir: Path, target_dir: Path) -> None:
    """Replace a directory's content with a sandbox's files. Code and images never change, so they are linked."""
    sh("find", str(target_dir), "-mindepth", "1", "-delete", timeout_s=COPY_TIMEOUT_S)
    sh("cp", "-al", f"{source_dir}/.", str(target_dir), timeout_s=COPY_TIMEOUT_S)
    state_paths = [path for path in (source_dir / "state").iterdir() if path.name not in ("images", "layers")]
    for path in (source_dir / "home", *state_paths):
        sh("cp", "-a", "--remove-destination", str(path), str(target_dir / path.parent.relative_to(source_dir)))


@pytest.fixture(scope="module")
def sandbox(installed_sandbox: tuple[Sandbox, Path]) -> Iterator[Sandbox]:
    """A running node without apps or SSH keys."""
    sandbox, saved_dir = installed_sandbox
    copy_installation(saved_dir, sandbox.directory)
    sandbox.run("hostd", "up")
    sandbox.run("hostd", "bootstrap")  # waits until the platform responds
    yield sandbox
    sandbox.run("hostd", "down")


@pytest.fixture
def registered_key(sandbox: Sandbox) -> Iterator[None]:
    """Register the user's SSH key for one test."""
    key_add = sandbox.try_run("flynn", "key-add")
    yield
    if key_add.status == 0:
        sandbox.run("flynn", "key", "remove", key_add.out.split()[1])


@pytest.fixture(scope="module")
def registry(sandbox: Sandbox) -> Iterator[LabRegistry]:
    """A registry without a password that the sandbox's jobs can reach. It starts with the image `tiny`."""
    with open_registry(sandbox.gateway) as lab_registry:
        lab_registry.add("tiny")
        yield lab_registry
