"""A real node sets conditions for a full disk, scarce memory and failing starts, and clears them again."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

import pytest

from hostd import config
from hostd.conditions import Conditions
from hostd.node.checks import NodeChecks, disk_condition, memory_condition
from hostd.runtime.cgroup.tree import MemoryCapacity
from hostd.types.conditions import Condition
from hostd.types.limits import MIB
from hostd.types.volumes import VolumeMount
from tests.hostd.daemon_support import open_host, write_cgroup
from tests.hostd.runtime.storage.support import loop_devices_in
from tests.hostd.stand_in import StandInNode
from tests.support.disks import fill_completely, mount_real_disk
from tests.support.waiting import async_wait_until, wait_until
from vagrant.lab.node import LabNode, sh, up_node

needs_root = pytest.mark.needs_root


@pytest.fixture(scope="module")
def node() -> Iterator[LabNode]:
    with up_node(has_discovery=False) as test_node:
        yield test_node


def find_condition(node: LabNode, kind: str) -> Condition | None:
    conditions = node.client().request("GET", "/conditions", into=list[Condition])
    return next((condition for condition in conditions if condition.kind == kind), None)


@needs_root
def test_disk_condition_reports_low_space_low_inodes_and_a_read_only_remount(tmp_path: Path) -> None:
    settings = config.load({"host_id": "a"}, file=tmp_path / "none.toml")

    def check_disk(previous_condition: Condition | None = None) -> Condition | None:
        return disk_condition(settings, os.statvfs(tmp_path), previous_condition)

    sh("mount", "-t", "tmpfs", "-o", "size=10m,nr_inodes=100", "tmpfs", str(tmp_path))
    try:
        filler = tmp_path / "filler"
        filler.write_bytes(bytes(9 * MIB))
        assert (warning := check_disk())
        assert not warning.blocks_placement
        filler.write_bytes(bytes(84 * MIB // 10))
        assert (check_disk(), check_disk(warning) is None) == (None, False), (
            "the condition must not flap at the threshold"
        )
        filler.write_bytes(bytes(10 * MIB))
        assert (full_condition := check_disk())
        assert (full_condition.blocks_placement, "hostd drain a" in full_condition.hint) == (True, True)
        filler.unlink()
        assert check_disk(full_condition) is None
        for number in range(99):
            (tmp_path / str(number)).touch()
        assert (full_condition := check_disk())
        assert (full_condition.blocks_placement, "0 inodes free" in full_condition.message) == (True, True)
        sh("mount", "-o", "remount,ro", str(tmp_path))
        assert (read_only_condition := check_disk())
        assert "read-only" in read_only_condition.message
    finally:
        sh("umount", str(tmp_path))


def test_job_that_thrashes_within_its_own_limit_is_not_memory_pressure() -> None:
    assert (
        memory_condition("a", MemoryCapacity(4096 * MIB, 2000 * MIB), 80, shortage="", previous_condition=None) is None
    )
    assert memory_condition("a", MemoryCapacity(4096 * MIB, 400 * MIB), 0, shortage="", previous_condition=None) is None
    assert memory_condition("a", MemoryCapacity(4096 * MIB, 400 * MIB), 80, shortage="", previous_condition=None)


@pytest.mark.parametrize(
    ("size_mib", "available_mib", "stalled_percent", "is_set", "stays_set"),
    [(1000, 49, 0, True, True), (1000, 51, 0, False, True), (1000, 71, 0, False, False), (1000, 140, 6, False, True),
     (1000, 140, 11, True, True), (100_000, 1025, 0, False, False)],
)  # fmt: skip
def test_memory_condition_clears_later_than_it_is_set(
    size_mib: int, available_mib: int, stalled_percent: int, is_set: bool, stays_set: bool
) -> None:
    memory = MemoryCapacity(size_mib * MIB, available_mib * MIB)
    for previous_condition, is_expected in ((None, is_set), (Condition("memory", ""), stays_set)):
        condition = memory_condition("a", memory, stalled_percent, shortage="", previous_condition=previous_condition)
        assert bool(condition and condition.blocks_placement) == is_expected


async def test_oom_kill_is_memory_pressure_for_a_while(stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch) -> None:
    conditions = Conditions("a")
    checks = NodeChecks(stand_in.config, cast(Any, None), conditions)
    monkeypatch.setattr(checks, "memory", lambda: MemoryCapacity(4096 * MIB, 4096 * MIB))
    checks.record_shortage("the kernel killed jobs that were within their own limits")
    stand_in.supervise(checks.watch_resources)
    samples = []
    for delay_s in (0, 5, 9, 6):
        await asyncio.sleep(delay_s)
        samples.append(conditions.has("memory"))
    assert samples == [False, True, True, False], "one sample alone must not set the condition"


async def test_build_that_thrashes_on_a_full_node_is_memory_pressure_only_while_other_jobs_wait(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    conditions = Conditions("a")
    checks = NodeChecks(stand_in.config, cast(Any, None), conditions)
    monkeypatch.setattr(checks, "memory", lambda: MemoryCapacity(2048 * MIB, 160 * MIB))
    monkeypatch.setattr("hostd.node.checks.read_file", lambda _: "some avg10=20.00\nfull avg10=17.00\n")
    stand_in.supervise(checks.watch_resources)
    samples = []
    for do_others_wait in (False, True, False):
        for _ in range(20):
            if do_others_wait:
                checks.record_stall()
            await asyncio.sleep(1)
        samples.append(conditions.has("memory"))
    assert samples == [False, True, False]


async def test_store_failure_blocks_placement_only_after_the_grace_period(stand_in: StandInNode) -> None:
    conditions, lease_error = Conditions("a"), ""
    stand_in.supervise(
        lambda supervisor: NodeChecks(stand_in.config, cast(Any, None), conditions).watch_store(
            supervisor, stand_in.store, lambda: lease_error
        )
    )
    for _ in range(2):
        stand_in.set_quorum(False)
        await asyncio.sleep(5)
        assert not conditions.has("store")
        assert (await async_wait_until("it is set", lambda: conditions.get("store"), 25)).blocks_placement
        stand_in.set_quorum(True)
        await async_wait_until("it is cleared", lambda: not conditions.has("store"), 5)
    lease_error = "cannot renew the lease"
    assert lease_error in (await async_wait_until("it is set", lambda: conditions.get("store"), 25)).message


@needs_root
def test_failing_starts_set_a_condition_that_clears_without_new_jobs(node: LabNode) -> None:
    for number in range(3):
        node.start(node.spec(f"typo{number}", "/no/such/program"))
        assert node.wait_ended(f"typo{number}").status == "failed"
    assert find_condition(node, "starts") is None
    sh("chattr", "+i", str(node.state_dir / "jobs"))
    try:
        for number in range(2):
            node.start(node.spec(f"good{number}", "/bin/true"))
            assert node.wait_ended(f"good{number}").status == "failed"
        assert wait_until("the condition is set", lambda: find_condition(node, "starts"), 30).blocks_placement
        findings = json.loads(node.hostd("doctor", "--json").stdout)
        assert ("starts", "testhost") in [(finding["kind"], finding["node"]) for finding in findings]
    finally:
        sh("chattr", "-i", str(node.state_dir / "jobs"))
    wait_until("the condition clears", lambda: not find_condition(node, "starts"), 30)
    assert not [job for job in node.jobs() if job.spec.id.startswith("canary")]


@needs_root
def test_jobs_on_a_read_only_volume_are_reported_and_restarted_once_the_disk_has_space(node: LabNode) -> None:
    script = (
        "trap exit TERM; cat /data/first; echo synced >> /data/first && sync /data/first && echo writable; "
        "while :; do mktemp -d -p /data > /dev/null; sync -f /data; sleep 0.2; done 2> /dev/null"
    )
    volumes = (VolumeMount(name="shared", path="/data", size_bytes=64 * MIB),)

    def writer_ids() -> set[str]:
        jobs = [job for job in node.jobs() if job.spec.volumes and job.status == "running"]
        return {job.spec.id for job in jobs if "writable" in node.log(job.spec.id)}

    with mount_real_disk(node.state_dir / "volumes", 128 * MIB) as disk:
        try:
            for job_id in ("one", "two"):
                node.start(node.spec(job_id, "/bin/sh", "-c", script, volumes=volumes, restart="always"))
            wait_until("both jobs write", lambda: writer_ids() == {"one", "two"}, 30)
            filler = fill_completely(disk)
            wait_until("the condition is set", lambda: find_condition(node, "volume"), 30)
            assert "read-only after an I/O error: shared (used by one, two)" in node.hostd("doctor").stdout
            assert writer_ids() == {"one", "two"}
            filler.unlink()
            wait_until("both successors write", lambda: len(writer_ids() - {"one", "two"}) == 2, 30)
            assert all("synced" in node.log(job_id) for job_id in writer_ids())
            wait_until("the condition clears", lambda: not find_condition(node, "volume"), 30)
        finally:
            for job in node.jobs():
                node.stop(job.spec.id)
            wait_until("the volume is unmounted", lambda: not loop_devices_in(disk))


@needs_root
@pytest.mark.slow
def test_oom_kills_at_the_limit_of_all_jobs_are_memory_pressure(node: LabNode) -> None:
    def run_hog(job_id: str) -> str:
        node.start(node.spec(job_id, "/usr/bin/tail", "/dev/zero"))
        return node.wait_ended(job_id).end_reason

    assert run_hog("own-limit") == "oom"
    is_v1 = node.status().cgroup_version == 1
    parent_cgroup = Path("/sys/fs/cgroup", "memory" if is_v1 else "", node.name)
    limit_file = parent_cgroup / ("memory.limit_in_bytes" if is_v1 else "memory.max")
    limit_file.write_text(str(64 * MIB))
    try:
        assert json.loads(node.hostd("nodes", "--json").stdout)[0]["report"]["memory_bytes"] == 64 * MIB
        assert find_condition(node, "memory") is None
        assert run_hog("shared-limit") == "evicted"
        assert wait_until("the condition is set", lambda: find_condition(node, "memory"), 30).blocks_placement
    finally:
        limit_file.write_text("-1" if is_v1 else "max")
    wait_until("the condition clears", lambda: not find_condition(node, "memory"), 40)


@pytest.mark.parametrize(
    ("size_mib", "free_mib", "free_inodes", "levels"),
    [(1000, 170, 900, "---"), (1000, 150, 900, "-ww"), (1000, 149, 900, "www"), (1000, 63, 900, "www"),
     (1000, 50, 900, "wwB"), (1000, 49, 900, "BBB"), (10**6, 2048, 900, "wwB"), (10**6, 2047, 900, "BBB"),
     (1000, 900, 100, "-ww"), (1000, 900, 99, "www"), (1000, 100, 49, "BBB")],
)  # fmt: skip
def test_disk_thresholds_depend_on_the_previous_condition(
    size_mib: int, free_mib: int, free_inodes: int, levels: str
) -> None:
    """`levels` has the result after no condition (-), a warning (w) and a blocking condition (B)."""
    settings = config.load({}, file=Path("/nonexistent"))
    disk = os.statvfs_result((1, MIB, size_mib + 99, free_mib + 99, free_mib, 1000, 999, free_inodes, 0, 255))
    results = [
        disk_condition(settings, disk, previous)
        for previous in (None, Condition("disk", ""), Condition("disk", "", "", True))
    ]
    assert "".join("-" if not item else "B" if item.blocks_placement else "w" for item in results) == levels


async def test_read_only_disk_blocks_placement_and_makes_the_store_check_write(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    context, flags = await open_host(stand_in), 0
    checks, conditions = context.checks, context.conditions
    write_cgroup(stand_in, "jobs", {"memory.max": 100, "memory.current": 10})
    for size_bytes, expected in ((2**60, MemoryCapacity(100, 90)), (200, MemoryCapacity(200, 80))):
        write_cgroup(stand_in, "", {"memory.max": size_bytes, "memory.current": size_bytes - 80})
        assert checks.memory() == expected
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((1, MIB, 100, 10, 10, 0, 0, 0, flags, 255)))
    await stand_in.store.put("/discoverd/probe", b"x")
    stand_in.supervise(checks.watch_resources)
    stand_in.supervise(lambda supervisor: checks.watch_store(supervisor, stand_in.store, str))
    for is_blocked in (False, True):
        flags = os.ST_RDONLY if is_blocked else 0
        await asyncio.sleep(16)
        assert [(item.kind, item.blocks_placement) for item in conditions.current()] == [("disk", is_blocked)]
        assert (await stand_in.store.get("/discoverd/probe") is None) == is_blocked
