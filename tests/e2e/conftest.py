"""Fixtures for the end-to-end tests: one node, installed by `make up` in a sandbox and shared by the package."""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from vagrant.lab.apps import set_up_user
from vagrant.lab.sandbox import Sandbox, host_state, make_sandbox, network_state


@dataclass(frozen=True)
class Installation:
    """The sandbox after `make up`, the command's output, and the kernel state before it ran."""

    sandbox: Sandbox
    network_before: dict[str, str]
    host_before: dict[str, str]
    output: str


@pytest.fixture(scope="package")
def installation() -> Iterator[Installation]:
    if os.getuid() != 0:
        pytest.skip("needs root to create namespaces, cgroups and firewall rules")
    with make_sandbox() as sandbox:
        set_up_user(sandbox)
        network_before, host_before = network_state(sandbox.name), host_state([sandbox.directory.name, sandbox.name])
        up = sandbox.make("up")
        assert up.status == 0, up.text
        yield Installation(sandbox, network_before, host_before, up.text)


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
