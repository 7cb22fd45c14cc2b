"""Fixtures for the end-to-end tests: one node in a sandbox. It is installed once, and each module gets a copy."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.lab.temporary import temporary_lab_dir
from vagrant.lab.apps import set_up_user
from vagrant.lab.registry import LabRegistry, open_registry
from vagrant.lab.sandbox import Sandbox, open_sandbox, sh

COPY_TIMEOUT_S = 300.0


@pytest.fixture(scope="package", autouse=True)
def fair_cpu_for_builds() -> Iterator[None]:
    """Keep other test workers from starving the builds in this worker's sandboxes.

    A build gets only idle CPU time. On cgroup v1 it yields to every process on the host, and a parallel test run
    leaves no idle time. Lab machines have their own cgroup root, so the tests in tests/lab keep the real priority.
    """
    stop_event = threading.Event()

    def clear_idle_flags() -> None:
        while not stop_event.wait(0.5):
            for cgroup in Path("/sys/fs/cgroup/cpu").glob(f"hostd-e2e-{os.getpid()}[!0-9]*"):
                with suppress(OSError):  # the job has ended
                    (cgroup / "cpu.idle").write_text("0")

    thread = threading.Thread(target=clear_idle_flags)
    thread.start()
    yield
    stop_event.set()
    thread.join()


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
