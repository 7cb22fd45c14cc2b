"""Jobs divide a saturated disk by class, although each reaches it through the loop device of its volume.

These tests load kernel modules, so they run only in the virtual machine: `make test-vm PART=kernel`.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path

import pytest

from hostd.runtime.cgroup.classes import priority_of
from hostd.runtime.cgroup.detect import open_cgroups
from hostd.runtime.storage import volume_disks
from hostd.types.limits import MIB
from tests.hostd.runtime.cgroup.support import BUILD, PARENT_CGROUP, SERVER, WORKER, start_in_cgroup
from tests.support import machine
from tests.support.waiting import async_wait_until
from vagrant.lab.node import sh

pytestmark = [pytest.mark.needs_root, pytest.mark.needs(machine.VM_FIRST_BOOT)]
SPECS = (BUILD, WORKER, SERVER)
DISK_DIR = Path("/sys/block/nullb0")
CGROUP_ROOT = Path("/sys/fs/cgroup")
REQUESTS_PER_S = 250
PROCESSES_PER_JOB = 4
MEASUREMENT_S = 8.0
DD_OPERANDS = {
    "read": "if=file of=/dev/null iflag=direct skip=$offset",
    "write": "if=/dev/zero of=file oflag=direct conv=notrunc seek=$offset",
}
"""The weights did not favour a server whose writes are synchronous, or any server under BFQ (docs/neighbours.md)."""


@pytest.fixture(scope="module")
def volume_dirs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """A volume for each job, on a disk that serves one request at a time. Source: Documentation/block/null_blk.rst."""
    directory, sources = tmp_path_factory.mktemp("disk"), {}
    speed_options = ("irqmode=2", "hw_queue_depth=1", f"completion_nsec={10**9 // REQUESTS_PER_S}")
    sh("modprobe", "null_blk", "gb=1", "memory_backed=1", *speed_options)
    sh("mkfs.ext4", "-q", "-E", "assume_storage_prezeroed=1", "/dev/nullb0")
    with ExitStack() as stack:
        sh("mount", "/dev/nullb0", str(directory))
        stack.callback(sh, "umount", "--lazy", str(directory))  # Loop devices detach in the background.
        for spec in SPECS:
            volume_disks.create_image(directory / spec.id, 64 * MIB)
            volume = volume_disks.mount(directory / spec.id)
            stack.callback(volume.close)
            Path(volume.source, "file").write_bytes(bytes(PROCESSES_PER_JOB * 4 * MIB))
            sources[spec.id] = volume.source
        os.sync()
        yield sources


def configure_disk(*, has_io_cost: bool) -> None:
    """Configure the disk as an operator would."""
    device = (DISK_DIR / "dev").read_text().strip()
    (DISK_DIR / "queue/scheduler").write_text("mq-deadline")
    (DISK_DIR / "queue/nr_requests").write_text("256")  # as on a real disk; with 2, the scheduler has no choice
    rates = " ".join(f"{kind}iops={REQUESTS_PER_S * 4 // 5}" for kind in ("rseq", "rrand", "wseq", "wrand"))
    (CGROUP_ROOT / "io.cost.model").write_text(f"{device} {rates}")
    (CGROUP_ROOT / "io.cost.qos").write_text(f"{device} enable={int(has_io_cost)} min=100 max=100")


def request_counts() -> list[int]:
    """Return each job's reads and writes on the disk itself, without those on its loop device."""
    device, counts = (DISK_DIR / "dev").read_text().strip(), []
    for spec in SPECS:
        lines = (CGROUP_ROOT / PARENT_CGROUP / spec.id / "io.stat").read_text().splitlines()
        fields = [field.partition("=") for line in lines if device in line.split() for field in line.split()]
        counts.append(sum(int(value) for name, _, value in fields if name in ("rios", "wios")))
    return counts


async def compete(volume_dirs: dict[str, str], operation: str) -> list[int]:
    """Run the same load in each job, and return the number of requests that each gets through."""
    cgroups = open_cgroups(PARENT_CGROUP)
    script = f"""for number in $(seq 0 {PROCESSES_PER_JOB - 1}); do
        offset=$((number * 1024)); while dd bs=4k count=1024 {DD_OPERANDS[operation]}; do :; done &
    done; wait"""
    async with AsyncExitStack() as stack:
        for spec in SPECS:
            state = await cgroups.apply(spec.id, spec.resources)
            stack.enter_context(start_in_cgroup(state, f"cd {volume_dirs[spec.id]}; {script}"))
            stack.push_async_callback(cgroups.teardown)  # before the wait for the process
            cgroups.set_priority(spec.id, priority_of(spec))
        await async_wait_until("all jobs use the disk", lambda: min(request_counts()) >= PROCESSES_PER_JOB)
        before = request_counts()
        await asyncio.sleep(MEASUREMENT_S)
        counts = [end - start for start, end in zip(before, request_counts(), strict=True)]
    print(f"requests of the build, the worker and the server: {counts}")
    return counts


async def test_weights_have_no_effect_with_the_default_scheduler(volume_dirs: dict[str, str]) -> None:
    configure_disk(has_io_cost=False)
    counts = await compete(volume_dirs, "read")
    assert max(counts) < 2 * min(counts)


@pytest.mark.parametrize("operation", DD_OPERANDS)
async def test_server_gets_most_of_the_disk_and_no_job_starves(volume_dirs: dict[str, str], operation: str) -> None:
    configure_disk(has_io_cost=True)
    build_count, worker_count, server_count = await compete(volume_dirs, operation)
    assert server_count > worker_count + build_count
    assert min(worker_count, build_count) > 0
