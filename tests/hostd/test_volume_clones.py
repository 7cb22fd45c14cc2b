"""Clones of volumes in use, with a real hostd on each file system."""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from discovery.wire.errors import ServiceError
from hostd.client import HostClient
from hostd.errors import HostFull, PauseTooLong, ReflinkUnsupported, VolumeInUse
from hostd.types.limits import MIB
from hostd.types.volumes import VolumeMount
from tests.hostd.backup_support import IMAGE_BYTES, BackupRig
from tests.hostd.backup_support import file_system as file_system
from tests.hostd.backup_support import rig as rig
from tests.support import machine, sqlite_ledger
from tests.support.disks import FILE_SYSTEMS
from tests.support.waiting import async_wait_until, wait_until
from vagrant.lab.node import sh

pytestmark = [pytest.mark.needs_root, pytest.mark.needs(machine.LOOP_EXT4), pytest.mark.slow, pytest.mark.timeout(600)]
SLEEP_PROGRAM = "import time; open('/data/file', 'w').close(); time.sleep(1000)"


@pytest.fixture
async def host(rig: BackupRig) -> AsyncIterator[HostClient]:
    async with HostClient(f"unix://{rig.node.run_dir}/api/hostd.sock") as client:
        yield client


async def volume_names(host: HostClient) -> set[str]:
    return {volume.name for volume in await host.volumes()}


@pytest.mark.parametrize("file_system", FILE_SYSTEMS)
@pytest.mark.parametrize("size_bytes", [IMAGE_BYTES, 0], ids=["image", "directory"])
async def test_clone_under_writes_is_intact_and_mounts_beside_the_original(
    rig: BackupRig, host: HostClient, file_system: str, size_bytes: int
) -> None:
    root = rig.start_app(Path(sqlite_ledger.__file__).read_text(), size_bytes)
    wait_until("both databases have commits", lambda: all(sqlite_ledger.acknowledged_counts(root / "tmp").values()), 60)
    rig.node.hostd("exec", "app", "/bin/sh", "-c", "head -c 32M /dev/urandom >/data/owned; chown 123:456 /data/owned")
    rig.node.hostd("exec", "app", "/bin/sync", "/data/owned")
    is_shared = file_system != "ext4"
    assert ((await host.clone_space("data")).needed_bytes < 32 * MIB) == (is_shared and bool(size_bytes))
    if not is_shared:
        with pytest.raises(ReflinkUnsupported):
            await host.clone_volume("data", "copy", pause_max_s=60, requires_reflink=True)
        assert await volume_names(host) == {"data"}

    counts = sqlite_ledger.acknowledged_counts(root / "tmp")
    await host.clone_volume("data", "copy", pause_max_s=60, requires_reflink=is_shared)
    assert (await host.get_volume("copy")).size_bytes == size_bytes
    mount = VolumeMount(name="copy", path="/data")
    rig.node.start(rig.node.spec("fork", "/bin/sleep", "1000", image="system", volumes=(mount,)))
    wait_until("the fork runs", lambda: rig.node.job("fork").status == "running")
    assert rig.node.hostd("exec", "fork", "/bin/stat", "--format=%u:%g", "/data/owned").stdout.strip() == "123:456"
    files = shutil.copytree(f"/proc/{rig.node.job('fork').pid}/root/data", rig.node.directory / "files")
    assert sqlite_ledger.find_damage(files, counts) == {}
    rig.node.hostd("exec", "fork", "/bin/truncate", "--size=0", "/data/owned")
    assert (root / "data/owned").stat().st_size == 32 * MIB
    counts = sqlite_ledger.acknowledged_counts(root / "tmp")
    wait_until("the original commits", lambda: sqlite_ledger.acknowledged_counts(root / "tmp") != counts)


async def test_refused_clone_leaves_nothing(rig: BackupRig, host: HostClient) -> None:
    root = rig.start_app(SLEEP_PROGRAM)
    with pytest.raises(PauseTooLong):
        await host.clone_volume("data", "copy", pause_max_s=0.001)
    filler = rig.node.state_dir / "volumes/FILLER"
    sh("fallocate", "-l", str(shutil.disk_usage(filler.parent).free - 60 * MIB), str(filler))
    assert (await host.clone_space("data")).available_bytes < 0
    with pytest.raises(HostFull):
        await host.clone_volume("data", "copy", pause_max_s=60)
    assert (await volume_names(host), rig.snapshot_paths()) == ({"data"}, [])
    os.utime(root / "data")


async def test_clone_in_progress_is_listed_and_can_be_repeated_after_a_crash(rig: BackupRig, host: HostClient) -> None:
    rig.restart_with_hanging_cp()
    root = rig.start_app(SLEEP_PROGRAM)
    wait_until("the file exists", (root / "data/file").exists)
    clone = asyncio.ensure_future(host.clone_volume("data", "copy", pause_max_s=100))
    await async_wait_until(
        "the copy has begun", lambda: any((path / "data/data").exists() for path in rig.snapshot_paths())
    )
    assert (await host.get_volume("copy")).is_placeholder
    with pytest.raises(VolumeInUse):
        await host.remove_volume("copy")

    rig.node.kill_daemon()
    with pytest.raises(ServiceError):
        await clone
    os.utime(root / "data")  # This would block if the volume were still frozen.
    rig.node.up()
    assert rig.snapshot_paths() == []
    await host.clone_volume("data", "copy", pause_max_s=100)
    assert not (await host.get_volume("copy")).is_placeholder
