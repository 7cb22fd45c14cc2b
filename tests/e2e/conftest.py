"""Fixtures for the end-to-end tests: one node, installed by `make up` in a sandbox and shared by the package."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from vagrant.lab.apps import set_up_user
from vagrant.lab.registry import LabRegistry, open_registry
from vagrant.lab.sandbox import Sandbox, host_state, network_state, open_sandbox


@dataclass(frozen=True)
class Installation:
    """The sandbox after `make up`, the command's output, and the kernel state before it ran."""

    sandbox: Sandbox
    network_before: dict[str, str]
    host_before: dict[str, str]
    output: str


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
def installation() -> Iterator[Installation]:
    if os.getuid() != 0:
        pytest.skip("needs root to create namespaces, cgroups and firewall rules")
    with open_sandbox() as sandbox:
        set_up_user(sandbox)
        network_before, host_before = network_state(sandbox.name), host_state([sandbox.directory.name, sandbox.name])
        up_result = sandbox.make("up")
        assert up_result.status == 0, up_result.text
        yield Installation(sandbox, network_before, host_before, up_result.text)


@pytest.fixture(scope="package")
def sandbox(installation: Installation) -> Sandbox:
    return installation.sandbox


@pytest.fixture
def registered_key(sandbox: Sandbox) -> Iterator[None]:
    """Register the user's SSH key for one test. The walkthrough expects to start without it."""
    key_add = sandbox.try_run("flynn", "key-add")
    yield
    if key_add.status == 0:
        sandbox.run("flynn", "key", "remove", key_add.out.split()[1])


@pytest.fixture(scope="package")
def registry(sandbox: Sandbox) -> Iterator[LabRegistry]:
    """A registry without a password that the sandbox's jobs can reach. It starts with the image `tiny`."""
    with open_registry(sandbox.gateway) as lab_registry:
        lab_registry.add("tiny")
        yield lab_registry
