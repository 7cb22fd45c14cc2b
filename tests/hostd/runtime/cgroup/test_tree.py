"""Tests for the cgroup step on real cgroups, in each version that the host supports."""

from __future__ import annotations

import asyncio
import os
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from hostd.runtime.cgroup.detect import CgroupMounts, find_disk, find_mounts, open_cgroups
from hostd.runtime.cgroup.tree import CgroupStep
from hostd.runtime.cgroup.v2 import CgroupV2
from hostd.types.limits import MIB, Resources
from netns.errors import KernelError
from tests.hostd.runtime.cgroup.support import ON_DISK_DIR, PARENT_CGROUP, start_in_cgroup
from tests.support import machine
from tests.support.waiting import TIMEOUT_MULTIPLIER, async_wait_until

FORK_BOMB_SCRIPT = "import os\nwhile True:\n    try: os.fork()\n    except OSError: pass\n"


def directories_below(parent: str) -> list[Path]:
    mounts = find_mounts()
    roots = [*mounts.v1.values(), *([mounts.v2] if mounts.v2 else [])]
    return sorted({path for root in roots for pattern in (parent, f"{parent}~*") for path in root.glob(pattern)})


@pytest.fixture(params=["detected", "unified", "v1"])
def hierarchy(request: pytest.FixtureRequest) -> str:
    """The detected version, v2 with its available controllers, or v1 without v2."""
    if request.param == "unified":
        machine.require(machine.CGROUP_V2_MOUNT)
    elif request.param == "v1":
        require_controllers("v1", "memory", "pids", "cpu", "freezer")
    return str(request.param)


def require_controllers(hierarchy: str, *names: str) -> None:
    version = {"detected": machine.cgroup_version(), "unified": 2, "v1": 1}[hierarchy]
    machine.require(*(machine.cgroup_controller(version, name) for name in names))


@pytest.fixture
async def step(hierarchy: str) -> AsyncIterator[CgroupStep]:
    mounts = find_mounts()
    if hierarchy == "unified":
        assert mounts.v2 is not None
        step: CgroupStep = CgroupV2(mounts.v2, PARENT_CGROUP, find_disk(ON_DISK_DIR))
    elif hierarchy == "v1":
        step = open_cgroups(PARENT_CGROUP, CgroupMounts(v1=mounts.v1, v2=None), find_disk(ON_DISK_DIR))
    else:
        step = open_cgroups(PARENT_CGROUP, device=find_disk(ON_DISK_DIR))
    yield step
    await step.teardown()
    assert directories_below(PARENT_CGROUP) == []


def wait_until_in_cgroup(process: subprocess.Popen[bytes]) -> None:
    assert process.stdout is not None
    assert process.stdout.readline() == b"\n"


@pytest.mark.needs_root
@pytest.mark.needs(machine.VAR_TMP_ON_DISK)
async def test_available_controllers_are_not_reported_as_missing(step: CgroupStep, hierarchy: str) -> None:
    require_controllers(hierarchy, "memory", "swap", "pids", "cpu", "io")
    assert step.missing_controllers == ()


@pytest.mark.needs_root
async def test_kill_and_undo_leave_no_process_or_cgroup(step: CgroupStep) -> None:
    state = await step.apply("job-1", Resources())
    with start_in_cgroup(state, "sleep 60 & sleep 60") as process:
        wait_until_in_cgroup(process)
        assert process.pid in step.pids("job-1")
        assert step.list_job_ids() == ("job-1",)
        process_exit = asyncio.to_thread(process.wait, 20 * TIMEOUT_MULTIPLIER)
        await asyncio.gather(step.kill("job-1"), process_exit)
        assert step.pids("job-1") == ()
    await step.undo("job-1")
    await step.undo("job-1")
    await step.undo("never-applied")
    assert step.list_job_ids() == ()


@pytest.mark.needs_root
async def test_kill_stops_a_fork_bomb(step: CgroupStep, hierarchy: str) -> None:
    require_controllers(hierarchy, "pids")
    state = await step.apply("bomb", Resources(pids_max=100))
    # A shell exits when a fork fails, so the fork bomb is written in Python.
    with start_in_cgroup(state, f"trap '' TERM; exec /usr/bin/python3 -SIc '{FORK_BOMB_SCRIPT}'") as process:
        wait_until_in_cgroup(process)
        await async_wait_until("the fork bomb has 50 processes", lambda: len(step.pids("bomb")) >= 50, 60)
        await asyncio.gather(step.kill("bomb"), asyncio.to_thread(process.wait, 20 * TIMEOUT_MULTIPLIER))
    assert step.pids("bomb") == ()
    await step.undo("bomb")


@pytest.mark.needs_root
async def test_undo_kills_remaining_processes(step: CgroupStep) -> None:
    state = await step.apply("job-2", Resources())
    with start_in_cgroup(state, "sleep 60") as process:
        wait_until_in_cgroup(process)
        await asyncio.gather(step.undo("job-2"), asyncio.to_thread(process.wait, 20 * TIMEOUT_MULTIPLIER))
    assert step.list_job_ids() == ()


@pytest.mark.needs_root
async def test_limits_are_enforced_and_usage_is_reported(step: CgroupStep, hierarchy: str) -> None:
    require_controllers(hierarchy, "memory", "swap", "pids", "cpu")
    resources = Resources(memory_bytes=16 * MIB, pids_max=8, cpu_quota_millicores=500)
    state = await step.apply("small", resources)
    with start_in_cgroup(state, "sleep 1 & sleep 1 & head -c 64M /dev/zero | tail -c 64M > /dev/null") as process:
        wait_until_in_cgroup(process)
        await asyncio.to_thread(process.wait, 20)
    assert step.limit_events("small").oom_kill_count >= 1
    usage = step.usage("small")
    assert 0 < usage.cpu_s < 10
    assert usage.memory_bytes < 16 * MIB
    with start_in_cgroup(state, "for i in 1 2 3 4 5 6 7 8 9 10; do sleep 20 & done; wait") as process:
        wait_until_in_cgroup(process)
        assert step.usage("small").pids <= 8
        await asyncio.gather(step.kill("small"), asyncio.to_thread(process.wait, 20 * TIMEOUT_MULTIPLIER))
    await step.undo("small")


@pytest.mark.needs_root
async def test_rejected_limit_names_the_file_and_leaves_no_cgroup(step: CgroupStep, hierarchy: str) -> None:
    require_controllers(hierarchy, "pids")
    with pytest.raises(KernelError, match=r"pids\.max"):
        await step.apply("wrong", Resources(pids_max=-5))
    assert step.list_job_ids() == ()


@pytest.mark.needs_root
async def test_cpu_quota_throttles(step: CgroupStep, hierarchy: str) -> None:
    require_controllers(hierarchy, "cpu")
    state = await step.apply("spin", Resources(cpu_quota_millicores=200))
    with start_in_cgroup(state, "while :; do :; done") as process:
        wait_until_in_cgroup(process)
        started_s, cpu_before_s = time.monotonic(), step.usage("spin").cpu_s
        await async_wait_until("the job was throttled for 1 s", lambda: step.usage("spin").cpu_throttled_s >= 1.0, 60)
        usage = step.usage("spin")
        elapsed_s = time.monotonic() - started_s
        await asyncio.gather(step.kill("spin"), asyncio.to_thread(process.wait, 20 * TIMEOUT_MULTIPLIER))
    assert usage.cpu_s - cpu_before_s < elapsed_s * 0.2 + 0.1  # allow for one partial period
    await step.undo("spin")


@pytest.mark.needs_root
@pytest.mark.needs(machine.VAR_TMP_ON_DISK)
async def test_io_limit_throttles_direct_io_and_usage_is_reported(
    step: CgroupStep, hierarchy: str, disk_file: Path
) -> None:
    require_controllers(hierarchy, "io")
    limits = Resources(io_write_bytes_per_s=4 * MIB, io_read_bytes_per_s=8 * MIB)
    state = await step.apply("disk", limits)
    started_s = time.monotonic()
    write_command = f"dd if=/dev/zero of={disk_file} bs=1M count=8 oflag=direct conv=notrunc"
    with start_in_cgroup(state, write_command) as process:
        assert await asyncio.to_thread(process.wait, 60) == 0
    write_s = time.monotonic() - started_s
    with start_in_cgroup(state, f"dd if={disk_file} of=/dev/null bs=1M count=8 iflag=direct") as process:
        assert await asyncio.to_thread(process.wait, 60) == 0
    read_s = time.monotonic() - started_s - write_s
    assert write_s > 1.4
    assert read_s > 0.7
    usage = step.usage("disk")
    assert usage.io_write_bytes >= 8 * MIB
    assert usage.io_read_bytes >= 8 * MIB
    assert usage.io_write_ops > 0
    assert usage.io_read_ops > 0
    await step.undo("disk")


@pytest.fixture
def disk_file() -> Iterator[Path]:
    """A file of 8 MiB that is not on a tmpfs."""
    fd, name = tempfile.mkstemp(prefix="hostd-test-", dir=ON_DISK_DIR)
    os.pwrite(fd, b"x" * 8 * MIB, 0)
    os.fsync(fd)
    os.close(fd)
    yield Path(name)
    Path(name).unlink()


@pytest.mark.needs_root
async def test_frozen_job_uses_no_cpu_until_thawed(step: CgroupStep) -> None:
    state = await step.apply("frozen", Resources())
    with start_in_cgroup(state, "while :; do :; done") as process:
        wait_until_in_cgroup(process)
        files = [Path(procs).with_name(name) for procs in state.procs for name in ("cgroup.freeze", "freezer.state")]
        if any(file.exists() for file in files):
            await step.freeze("frozen", 20 * TIMEOUT_MULTIPLIER)
            cpu_before_s = step.usage("frozen").cpu_s
            await asyncio.sleep(0.1)
            assert step.usage("frozen").cpu_s == cpu_before_s
            step.thaw("frozen")
            await async_wait_until("the job runs again", lambda: step.usage("frozen").cpu_s != cpu_before_s, 20)
            await step.freeze("frozen", 20 * TIMEOUT_MULTIPLIER)  # a frozen job can still be killed
        else:
            with pytest.raises(KernelError, match=r"cgroup\.freeze"):
                await step.freeze("frozen")
        await asyncio.gather(step.kill("frozen"), asyncio.to_thread(process.wait, 20 * TIMEOUT_MULTIPLIER))
    await step.undo("frozen")


@pytest.mark.needs_root
async def test_limit_events_are_counted_while_the_job_runs(step: CgroupStep, hierarchy: str) -> None:
    require_controllers(hierarchy, "memory", "pids")
    state = await step.apply("limited", Resources(memory_bytes=16 * MIB, pids_max=20))
    script = f"head -c 64M /dev/zero | tail -c 64M >/dev/null; exec /usr/bin/python3 -SIc '{FORK_BOMB_SCRIPT}'"
    with start_in_cgroup(state, script) as process:
        wait_until_in_cgroup(process)
        await async_wait_until("a fork is refused", lambda: step.limit_events("limited").refused_fork_count)
        events = step.limit_events("limited")
        assert events.oom_kill_count >= 1
        assert not events.is_host_oom
        await asyncio.gather(step.kill("limited"), asyncio.to_thread(process.wait, 20 * TIMEOUT_MULTIPLIER))
    await step.undo("limited")


async def test_job_id_cannot_escape_the_parent_cgroup(tmp_path: Path) -> None:
    step = CgroupV2(tmp_path, "hostd")
    for name in ("..", "a/b", "", "."):
        with pytest.raises(Exception, match="job ID"):
            await step.undo(name)
    with pytest.raises(ValueError):
        CgroupV2(tmp_path, "..")
