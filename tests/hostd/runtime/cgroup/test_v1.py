"""Tests that are specific to cgroup v1, on a fake hierarchy."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from hostd.runtime.cgroup.tree import LimitEvents, MemoryCapacity
from hostd.runtime.cgroup.v1 import CgroupV1
from hostd.types.limits import Resources
from hostd.types.stats import Usage
from tests.hostd.runtime.cgroup.support import fake_v1, write_cgroup_files


def test_jobs_share_a_cpuset_only_if_the_root_cpuset_has_cpus(tmp_path: Path) -> None:
    for name in ("memory", "cpuset"):
        (tmp_path / name).mkdir()
    (tmp_path / "cpuset/cpuset.mems").write_text("0\n")
    for cpus, has_cpuset in (("\n", False), ("0-1\n", True)):
        (tmp_path / "cpuset/cpuset.cpus").write_text(cpus)
        step = CgroupV1({name: tmp_path / name for name in ("memory", "cpuset")}, None, "hostd")
        assert (str(tmp_path / "cpuset/hostd/cgroup.procs") in step.procs("web")) is has_cpuset


SWAP_FILE, THROTTLE_FILE = "memory/memory.memsw.limit_in_bytes", "blkio/blkio.throttle.read_bps_device"


@pytest.mark.parametrize(
    ("optional_file", "limits", "expected"),
    [
        ("blkio/p/j/blkio.bfq.weight", {"swap_bytes": 0}, {"memory.swappiness": "0"}),
        ("blkio/p/j/blkio.bfq.weight", {"io_weight": 50}, {"blkio.bfq.weight": "50"}),
        ("memory/p/j/memory.memsw.limit_in_bytes", {}, {"memory.memsw.limit_in_bytes": "105"}),
        ("none", {"io_weight": 50, "cpu_quota_millicores": 250}, {"cpu.cfs_quota_us": "25000"}),
        ("none", {"io_read_ops_per_s": 3}, {"blkio.throttle.read_iops_device": "999:0 3"}),
        ("none", {"io_write_ops_per_s": 4}, {"blkio.throttle.write_iops_device": "999:0 4"}),
    ],
)
async def test_limits_are_written_to_the_v1_files(
    tmp_path: Path, optional_file: str, limits: dict[str, Any], expected: dict[str, str]
) -> None:
    write_cgroup_files(tmp_path, {optional_file: ""})
    defaults: dict[str, Any] = {"memory_bytes": 100, "swap_bytes": 5, "cpu_weight": 500, "pids_max": 7}
    await fake_v1(tmp_path).apply("j", Resources(**defaults | limits))
    written = {path.name: path.read_text() for path in tmp_path.rglob("*.*") if path.read_text()}
    assert written == {"memory.limit_in_bytes": "100", "cpu.shares": "100", "pids.max": "7"} | expected


def test_usage_and_limit_events_are_read_from_the_v1_files(tmp_path: Path) -> None:
    step = fake_v1(tmp_path)
    write_cgroup_files(
        tmp_path,
        {
            "memory/p/j/memory.usage_in_bytes": 500,
            "memory/p/j/memory.limit_in_bytes": 3200,
            "memory/p/j/memory.stat": "inactive_file 1\ntotal_inactive_file 100\n",
            "cpu/p~j/cpu.stat": "throttled_time 250000000\n",
            "cpuacct/p/j/cpuacct.usage": 1_500_000_000,
            "pids/p/j/pids.current": 4,
            "pids/p/j/pids.events": "max 9\n",
            "blkio/p/j/blkio.throttle.io_service_bytes": "8:0 Read 10\n8:0 Write 20\n7:0 Read 1\n7:0 Write 2\nTotal 33",
            "blkio/p/j/blkio.throttle.io_serviced": "8:0 Read 2\n8:0 Write 3\n",
        },
    )
    assert step.usage("j") == Usage(
        memory_bytes=400,
        cpu_s=1.5,
        cpu_throttled_s=0.25,
        pids=4,
        io_read_bytes=11,
        io_write_bytes=22,
        io_read_ops=2,
        io_write_ops=3,
    )
    for count, peak_bytes, is_host_oom in ((0, 0, False), (1, 3099, True), (1, 3100, False)):
        write_cgroup_files(
            tmp_path / "memory/p/j",
            {"memory.oom_control": f"oom_kill_disable 0\noom_kill {count}\n", "memory.max_usage_in_bytes": peak_bytes},
        )
        assert step.limit_events("j") == LimitEvents(
            oom_kill_count=count, is_host_oom=is_host_oom, refused_fork_count=9
        )


@pytest.mark.parametrize("directory", ["memory", "memory/p"])
def test_shared_memory_limit_counts_the_page_cache_as_available(tmp_path: Path, directory: str) -> None:
    files: dict[str, object] = {
        "memory.usage_in_bytes": 70,
        "memory.stat": "total_inactive_file 1\ntotal_active_file 2",
    }
    cases: dict[int, list[MemoryCapacity]] = {
        100: [MemoryCapacity(100, 33)],
        50: [MemoryCapacity(50, 0)],
        2**63 - 4096: [],
    }
    for limit, expected in cases.items():
        write_cgroup_files(tmp_path / directory, files | {"memory.limit_in_bytes": limit})
        assert list(fake_v1(tmp_path).shared_memory_limits()) == expected
    assert list(fake_v1(tmp_path, "cpu").shared_memory_limits()) == []


def test_missing_features_and_unenforced_limits_are_reported(tmp_path: Path) -> None:
    limited, cpu_only = fake_v1(tmp_path, device=""), fake_v1(tmp_path, "cpu")
    write_cgroup_files(tmp_path, {SWAP_FILE: "", THROTTLE_FILE: ""})
    complete = fake_v1(tmp_path)
    assert complete.missing_controllers == ()
    assert cpu_only.missing_controllers == ("memory", "pids", "blkio", "cpuacct")
    assert [text.split(" (")[0] for text in limited.missing_controllers] == [
        "memory.memsw",
        "blkio device",
        "blkio.throttle",
    ]
    for step, resources, expected in (
        (limited, Resources(), ""),
        (limited, Resources(swap_bytes=1, io_read_ops_per_s=5), "io limits, swap_bytes"),
        (cpu_only, Resources(io_read_ops_per_s=5), "io limits"),
        (complete, Resources(swap_bytes=1, io_read_ops_per_s=5), ""),
        (complete, Resources(io_weight=5), "io_weight"),
        (complete, Resources(io_write_ops_per_s=5), "io write limits for buffered writes"),
        (complete, Resources(io_write_bytes_per_s=5), "io write limits for buffered writes"),
    ):
        assert ", ".join(text.split(" (")[0] for text in step.unenforced_limits(resources)) == expected


def test_jobs_are_found_in_any_hierarchy_and_only_under_the_parent(tmp_path: Path) -> None:
    write_cgroup_files(tmp_path, {f"{name}/cgroup.procs": "" for name in ("cpu/p~a", "cpu/p2~b", "pids/p/c", "pids/p")})
    assert fake_v1(tmp_path).list_job_ids() == ("a", "c")
