"""Tests for the files of cgroup v2, on a fake hierarchy."""

from __future__ import annotations

from pathlib import Path

import pytest

from hostd.runtime.cgroup.classes import JobPriority
from hostd.runtime.cgroup.detect import CgroupMounts, open_cgroups
from hostd.runtime.cgroup.tree import LimitEvents, MemoryCapacity
from hostd.runtime.cgroup.v2 import CgroupV2
from hostd.types.limits import MIB, Resources
from hostd.types.stats import Pressure, Usage
from netns.errors import KernelError
from tests.hostd.runtime.cgroup.support import write_cgroup_files


def create_fake_v2_root(root: Path, controllers: str) -> Path:
    root.mkdir()
    (root / "cgroup.controllers").write_text(controllers)
    (root / "cgroup.subtree_control").write_text("")
    return root


async def test_limits_are_written_to_the_v2_files(tmp_path: Path) -> None:
    """Uses a fake hierarchy, because this host's v2 mount may lack the controllers."""
    root = create_fake_v2_root(tmp_path / "v2", "cpuset cpu io memory hugetlb pids")
    parent = root / "hostd"
    parent.mkdir()
    (parent / "cgroup.subtree_control").write_text("")
    step = open_cgroups("hostd", CgroupMounts(v1={}, v2=root), device="254:0")
    assert step.version == 2
    assert step.missing_controllers == ()
    (parent / "j").mkdir()
    for name in ("memory.swap.max", "io.weight"):
        (parent / "j" / name).touch()  # optional files are written only if they exist
    resources = Resources(
        memory_bytes=MIB,
        swap_bytes=2 * MIB,
        cpu_weight=500,
        cpu_quota_millicores=250,
        pids_max=7,
        io_weight=200,
        io_read_bytes_per_s=1000,
        io_write_ops_per_s=50,
    )
    state = await step.apply("j", resources)
    assert state.procs == (str(parent / "j/cgroup.procs"),)
    written = {file.name: file.read_text() for file in (parent / "j").iterdir()}
    assert written == {
        "memory.max": str(MIB),
        "memory.swap.max": str(2 * MIB),
        "cpu.weight": "50",
        "cpu.max": "25000 100000",
        "pids.max": "7",
        "io.weight": "200",
        "io.max": "254:0 rbps=1000 wiops=50",
    }


def test_set_priority_sets_the_weight(tmp_path: Path) -> None:
    step = CgroupV2(create_fake_v2_root(tmp_path / "v2", "cpu"), "hostd")
    job_dir = tmp_path / "v2/hostd/j"
    job_dir.mkdir(parents=True)
    step.set_priority("j", JobPriority(cpu_weight=500))
    assert (job_dir / "cpu.weight").read_text() == "50"
    step.set_priority("exited", JobPriority(cpu_weight=500))


async def test_usage_is_read_from_the_v2_files(tmp_path: Path) -> None:
    """The file formats are those of Linux 6.1, which `make test-vm` runs."""
    root = create_fake_v2_root(tmp_path / "v2", "cpu io memory pids")
    job_dir = root / "hostd" / "j"
    job_dir.mkdir(parents=True)
    for name, text in {
        "memory.current": "5000\n",
        "memory.stat": "anon 100\nfile 900\ninactive_file 1000\nactive_file 1\n",
        "memory.events": "low 0\nhigh 0\nmax 3\noom 0\noom_kill 2\noom_group_kill 0\n",
        "cpu.stat": "usage_usec 1500000\nuser_usec 1\nnr_throttled 7\nthrottled_usec 250000\n",
        "pids.current": "4\n",
        "pids.events": "max 9\n",
        "io.stat": "254:0 rbytes=10 wbytes=20 rios=1 wios=2 dbytes=0 dios=0\n254:16 rbytes=5 wbytes=5 rios=1 wios=1\n",
        "io.pressure": "some avg10=0.00 avg60=0.00 avg300=0.00 total=2500000\nfull avg10=0.00 total=1000000\n",
    }.items():
        (job_dir / name).write_text(text)
    step = open_cgroups("hostd", CgroupMounts(v1={}, v2=root))
    assert step.usage("j") == Usage(
        memory_bytes=4000,
        cpu_s=1.5,
        cpu_throttled_s=0.25,
        pids=4,
        io_read_bytes=15,
        io_write_bytes=25,
        io_read_ops=2,
        io_write_ops=3,
    )
    assert step.limit_events("j") == LimitEvents(oom_kill_count=2, is_host_oom=True, refused_fork_count=9)
    assert step.pressure("j") == {"io": Pressure(some_s=2.5, full_s=1.0)}
    assert step.usage("exited") == Usage()


async def test_unenforceable_limits_are_reported(tmp_path: Path) -> None:
    step = open_cgroups("hostd", CgroupMounts(v1={}, v2=create_fake_v2_root(tmp_path / "v2", "memory pids")))
    assert set(step.missing_controllers) == {"cpu", "io"}
    resources = Resources(io_weight=50, io_read_ops_per_s=10)
    assert [text.split()[0] for text in step.unenforced_limits(resources)] == ["io_weight", "io"]
    assert step.unenforced_limits(Resources()) == ()


@pytest.mark.parametrize(
    ("controller", "expected"),
    [
        ("cpu", {"cpu.weight": "1000", "j/cpu.weight": "100"}),
        ("memory", {"j/memory.max": "5"}),
        ("pids", {"j/pids.max": "1024"}),
        ("io", {"j/io.max": "999:0 wbps=3 riops=2"}),
    ],
)
async def test_only_available_controllers_are_delegated_and_configured(
    tmp_path: Path, controller: str, expected: dict[str, str]
) -> None:
    root = create_fake_v2_root(tmp_path / "v2", controller)
    parent = root / "p"
    write_cgroup_files(parent, {"cgroup.subtree_control": "", "j/io.weight": ""})
    state = await CgroupV2(root, "p", "999:0").apply(
        "j", Resources(memory_bytes=5, io_read_ops_per_s=2, io_write_bytes_per_s=3)
    )
    assert state.visible_dirs == {"": str(parent / "j")}
    assert (root / "cgroup.subtree_control").read_text() == f"+{controller}"
    written = {str(path.relative_to(parent)): path.read_text() for path in parent.rglob("*.*") if path.read_text()}
    assert written == expected | {"cgroup.subtree_control": f"+{controller}"}


@pytest.mark.parametrize(
    ("controllers", "device", "expected"),
    [
        ("io", "999:0", []),
        ("io", "999:1", ["io_weight"]),
        ("io", "", ["io_weight", "io"]),
        ("", "999:0", ["io_weight", "io"]),
    ],
)
def test_io_limits_need_the_controller_and_a_suitable_disk(
    tmp_path: Path, controllers: str, device: str, expected: list[str]
) -> None:
    write_cgroup_files(tmp_path, {"cgroup.controllers": controllers, "io.cost.qos": "999:1 enable=0\n999:0 enable=1\n"})
    step = CgroupV2(tmp_path, "p", device)
    assert [text.split()[0] for text in step.unenforced_limits(Resources(io_weight=5, io_read_ops_per_s=5))] == expected
    assert any("no disk" in text for text in step.missing_controllers) == (not device)


def test_shared_memory_cpu_time_and_the_cause_of_an_oom_kill_are_read(tmp_path: Path) -> None:
    step = CgroupV2(tmp_path, "p")
    write_cgroup_files(
        tmp_path,
        {
            "memory.max": "100\n",
            "memory.current": 70,
            "memory.stat": "inactive_file 1\nactive_file 2\n",
            "p/memory.max": "max\n",
            "p/j/cpu.stat": "usage_usec 1500000\n",
            "p/j/memory.events": "oom 1\noom_kill 1\n",
        },
    )
    assert list(step.shared_memory_limits()) == [MemoryCapacity(100, 33)]
    write_cgroup_files(tmp_path / "p", {"memory.max": 10, "memory.current": 11})
    assert next(step.shared_memory_limits()) == MemoryCapacity(10, 0)
    assert step.cpu_s("j") == 1.5
    assert (step.limit_events("j"), step.limit_events("exited")) == (LimitEvents(oom_kill_count=1), LimitEvents())
    assert [step.kernel_cpu_weight(weight) for weight in (2, 256_000)] == ["1", "10000"]


async def test_stuck_job_times_out_and_is_not_left_frozen(tmp_path: Path) -> None:
    step, job_dir = CgroupV2(tmp_path, "p"), tmp_path / "p/j"
    await step.freeze("exited")
    write_cgroup_files(job_dir, {"nested/cgroup.procs": 2**22 + 1, "cgroup.events": "frozen 0\n"})
    for operation in (step.freeze, step.kill):
        with pytest.raises(KernelError, match="timed out"):
            await operation("j", timeout_s=0)
    assert [(job_dir / name).read_text() for name in ("cgroup.freeze", "cgroup.kill")] == ["0", "1"]
