"""Shared helpers for the tests in tests/hostd/runtime."""

from __future__ import annotations

import hashlib
import os
import re
import subprocess
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from hostd.runtime.cgroup.detect import open_cgroups
from hostd.runtime.launch import Launcher
from hostd.runtime.network.manager import NetworkStep
from hostd.runtime.security.seccomp import SeccompCache
from hostd.runtime.spawner.client import ProcessStep, Spawner
from hostd.runtime.storage.manager import StorageStep
from hostd.types.images import LayerRef
from hostd.types.jobs import JobSpec
from hostd.types.volumes import BindMount
from rootfs.oci.store import ImageStore
from tests.hostd.runtime.isolation import running_spawner
from tests.netns import topology
from tests.rootfs import tars


def network_snapshot() -> str:
    """Return the network state that a node could leak in the test's namespace."""
    rules = subprocess.run(["nft", "list", "ruleset"], capture_output=True, text=True, check=True).stdout
    rules = re.sub(r"group != .*", "", rules)  # A job with network capabilities begins a new epoch.
    # Compare only the names, because link states take a moment to settle.
    links = [line.split()[0] for line in topology.ip("-br", "link").splitlines()]
    return rules + str(links)


class RealLauncher:
    """A launcher with real steps, in its own network namespace and cgroup subtree."""

    def __init__(self, directory: Path, spawner: Spawner) -> None:
        self.spawner = spawner
        self.cgroups = open_cgroups(f"hostd-test-{os.getpid()}")
        self.storage = StorageStep(directory / "state")
        self.network = NetworkStep(
            topology.config(directory, "testlaunch", nat_backend="nft", netns_pool_count=1), spawner
        )
        self.launcher = Launcher(
            cgroups=self.cgroups,
            network=self.network,
            storage=self.storage,
            process=ProcessStep(spawner),
            seccomp=SeccompCache(directory / "state" / "seccomp"),
        )
        links = [tars.link(name, f"usr/{name}") for name in ("bin", "sbin", "lib", "lib64")]
        directories = [tars.directory(name) for name in ("proc", "sys", "dev", "etc", "tmp", "usr")]
        self.blob = tars.tar_of(*links, *directories)

    async def open(self) -> None:
        await self.storage.open()
        ImageStore(self.storage.images.path).add_blob(self.blob)
        await self.network.prepare()
        await self.network.reconcile({})

    async def close(self) -> None:
        await self.network.teardown()
        await self.storage.close()
        await self.cgroups.teardown()

    def spec(self, job_id: str, *args: str, **fields: Any) -> JobSpec:
        layer = LayerRef(digest="sha256:" + hashlib.sha256(self.blob).hexdigest(), size_bytes=len(self.blob))
        return JobSpec(id=job_id, layers=(layer,), args=args, mounts=(BindMount(source="/usr", path="/usr"),), **fields)


@pytest.fixture
def external_network() -> Iterator[topology.ExternalNetwork]:
    with topology.node() as external_network:
        yield external_network


@pytest.fixture
async def real_launcher(tmp_path: Path, external_network: topology.ExternalNetwork) -> AsyncIterator[RealLauncher]:
    before = network_snapshot()
    async with running_spawner(tmp_path / "run") as spawner:
        real_launcher = RealLauncher(tmp_path, spawner)
        await real_launcher.open()
        yield real_launcher
        await real_launcher.close()
        assert real_launcher.cgroups.list_job_ids() == ()
        assert real_launcher.storage.orphaned_job_ids(()) == ()
        assert (await spawner.listing()).netns == ()
    assert str(tmp_path) not in Path("/proc/self/mountinfo").read_text()
    assert network_snapshot() == before
