"""Shared helpers for the tests in tests/hostd/runtime/network."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from hostd.config import HostdConfig
from tests.netns import namespaces, topology


@pytest.fixture
def external_network() -> Iterator[topology.ExternalNetwork]:
    with topology.node() as external_network:
        yield external_network


@pytest.fixture
def spawner(external_network: topology.ExternalNetwork) -> Iterator[topology.InProcessSpawner]:
    spawner = topology.InProcessSpawner()
    yield spawner
    spawner.close()


@pytest.fixture(params=["nft", "legacy"])
def config(request: pytest.FixtureRequest, tmp_path: Path) -> HostdConfig:
    return topology.config(tmp_path, "testnet", nat_backend=request.param, netns_pool_count=2)


@contextlib.contextmanager
def attached_network(device: str, prefix: str) -> Iterator[int]:
    """Attach a namespace at PREFIX.2 to the node's new veth `device` at PREFIX.1, and yield its fd."""
    fds = namespaces.create()
    try:
        topology.ip(
            "link", "add", device, "type", "veth", "peer", "eth0", "netns", f"/proc/{os.getpid()}/fd/{fds.netns_fd}"
        )
        topology.ip("addr", "add", f"{prefix}.1/24", "dev", device)
        topology.ip("link", "set", device, "up")
        with namespaces.enter(fds.netns_fd):
            topology.ip("addr", "add", f"{prefix}.2/24", "dev", "eth0")
            topology.ip("link", "set", "eth0", "up")
            topology.ip("route", "add", "default", "via", f"{prefix}.1")
        yield fds.netns_fd
        topology.ip("link", "del", device)
    finally:
        for fd in fds:
            os.close(fd)
