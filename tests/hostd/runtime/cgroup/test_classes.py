"""The priorities of jobs take effect in the kernel. `make test-vm PART=kernel` runs these tests on cgroup v2."""

from __future__ import annotations

import os
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from msgspec.structs import replace

from controller.state.admission.usage import JOB_CPU_WEIGHT_MAX
from hostd.runtime.cgroup.classes import SERVER_CPU_WEIGHT, class_of, oom_score_adj_of, priority_of
from hostd.runtime.cgroup.detect import find_mounts, open_cgroups
from hostd.runtime.cgroup.tree import read_int, remove_tree
from hostd.runtime.cgroup.v1 import CgroupV1
from hostd.runtime.cgroup.v2 import CgroupV2
from hostd.types.jobs import CONFINED_JOB, CONFINEMENT_LABEL, JobSpec
from hostd.types.limits import MIB, Resources
from hostd.types.network import Port
from hostd.types.volumes import BindMount, VolumeMount
from tests.hostd.runtime.cgroup.support import (
    BUILD,
    ON_DISK_DIR,
    PARENT_CGROUP,
    SERVER,
    WORKER,
    fake_v1,
    start_in_cgroup,
    write_cgroup_files,
)
from tests.support import machine
from tests.support.waiting import async_wait_until, wait_until
from vagrant.lab.node import LabNode, up_node

ROUTER = replace(SERVER, id="router", has_host_network=True)


@pytest.fixture(scope="module")
def node() -> Iterator[LabNode]:
    with up_node() as running_node:
        yield running_node


def test_no_app_outweighs_the_router() -> None:
    app = replace(SERVER, resources=Resources(cpu_weight=JOB_CPU_WEIGHT_MAX))
    assert priority_of(ROUTER).cpu_weight > priority_of(app).cpu_weight


@pytest.mark.parametrize("io_weight", [1, 1000])
def test_no_job_has_a_zero_io_weight_or_more_than_a_database_or_the_router(io_weight: int) -> None:
    for spec in (BUILD, WORKER, SERVER):
        app = replace(spec, resources=replace(spec.resources, io_weight=io_weight))
        assert 1 <= priority_of(app).io_weight <= priority_of(SERVER).io_weight <= priority_of(ROUTER).io_weight


@pytest.mark.parametrize("file", ["blkio/p/j/blkio.bfq.weight", "p/j/io.bfq.weight", "p/j/io.weight"])
def test_io_weight_is_written_only_to_the_files_that_the_kernel_has(tmp_path: Path, file: str) -> None:
    write_cgroup_files(tmp_path, {file: ""})
    cgroups = fake_v1(tmp_path) if file.startswith("blkio") else CgroupV2(tmp_path, "p")
    for spec, expected in ((BUILD, "50"), (WORKER, "100"), (SERVER, "1000")):
        cgroups.set_priority("j", priority_of(spec))
        assert {path: path.read_text() for path in tmp_path.rglob("*io.*")} == {tmp_path / file: expected}


def test_one_order_applies_to_cpu_and_to_the_oom_killer() -> None:
    database = replace(SERVER, store_prefixes=("/a",), volumes=(VolumeMount(name="v", path="/v"),), restart="always")
    controller = replace(database, mounts=(BindMount(source="/a", path="/a"),))
    fork_database = replace(database, labels={CONFINEMENT_LABEL: CONFINED_JOB})
    specs = (BUILD, fork_database, WORKER, SERVER, database, controller, ROUTER)
    assert [class_of(spec) for spec in specs] == [0, 0, 1, 1, 2, 3, 3]
    weights, scores = [priority_of(spec).cpu_weight for spec in specs], list(map(oom_score_adj_of, specs))
    assert weights == sorted(weights)
    assert scores == sorted(scores, reverse=True)
    assert priority_of(fork_database).protected_memory_bytes == 0


@pytest.mark.needs_root
async def test_router_server_and_build_share_a_core_in_that_order() -> None:
    cgroups, specs = open_cgroups(PARENT_CGROUP), (BUILD, SERVER, ROUTER)
    busy_loop = f"exec taskset -c {min(os.sched_getaffinity(0))} sh -c 'echo; while :; do :; done'"
    async with AsyncExitStack() as stack:
        for spec in specs:
            process = stack.enter_context(start_in_cgroup(await cgroups.apply(spec.id, spec.resources), busy_loop))
            stack.push_async_callback(cgroups.teardown)  # before the wait for the process
            assert process.stdout is not None
            assert process.stdout.read(2) == b"\n\n"
        for spec in specs:
            cgroups.set_priority(spec.id, priority_of(spec))
        before_s = {spec.id: cgroups.cpu_s(spec.id) for spec in specs}
        await async_wait_until("the router has used 2 s", lambda: cgroups.cpu_s("router") > before_s["router"] + 2)
        build_s, server_s, router_s = (cgroups.cpu_s(spec.id) - before_s[spec.id] for spec in specs)
    print(f"CPU time: build {build_s:.3f} s, server {server_s:.3f} s, router {router_s:.3f} s")
    assert router_s > 2 * server_s
    assert 1.5 * build_s < server_s < 5 * build_s


@pytest.mark.needs_root
def test_adopted_server_gets_its_weight_without_a_restart(node: LabNode) -> None:
    cgroups = open_cgroups(node.name)
    node.start(node.spec("old", "sleep", "600", ports=(Port(),)))
    pid = node.wait_up("old").pid
    node.kill_daemon()
    cgroups.set_priority("old", priority_of(WORKER))  # as release 0.3.0 left it
    score_file = Path(f"/proc/{pid}/oom_score_adj")
    score_file.write_text("0")
    node.up()
    files = [Path(procs).with_name(name) for procs in cgroups.procs("old") for name in ("cpu.weight", "cpu.shares")]
    weight_file = next(file for file in files if file.exists())
    expected = cgroups.kernel_cpu_weight(SERVER_CPU_WEIGHT)
    wait_until("the weight is raised", lambda: weight_file.read_text().strip() == expected)
    wait_until("the OOM score is raised", lambda: score_file.read_text() == "600\n")
    assert node.job("old").pid == pid
    node.stop("old")


@pytest.mark.needs_root
@pytest.mark.needs(machine.cgroup_controller(1, "cpu"))
@pytest.mark.parametrize("name", ["hostd", "spawner", "store"])
def test_daemons_weigh_at_least_as_much_as_a_server_on_v1(node: LabNode, name: str) -> None:
    directory = find_mounts().v1["cpu"] / f"{node.name}+{name}"
    assert (directory / "cgroup.procs").read_text()
    assert read_int(f"{directory}/cpu.shares") >= int(open_cgroups(node.name).kernel_cpu_weight(SERVER_CPU_WEIGHT))


@pytest.mark.parametrize("spec", [WORKER, SERVER], ids=lambda spec: spec.id)
def test_apps_and_host_processes_have_comparable_weights_on_v1(spec: JobSpec) -> None:
    shares = int(CgroupV1({}, None, "jobs").kernel_cpu_weight(priority_of(spec).cpu_weight))
    assert 1024 / 6 < shares < 1024 * 4


@pytest.fixture
async def small_host() -> AsyncIterator[Path]:
    """A cgroup v2 root with 96 MiB of memory."""
    mount = find_mounts().v2
    assert mount is not None
    root = mount / f"hostd-test-{os.getpid()}-small"
    root.mkdir()
    (root / "memory.max").write_text(str(96 * MIB))
    yield root
    await remove_tree(root)


@pytest.mark.needs_root
@pytest.mark.needs(machine.cgroup_controller(2, "memory"), machine.VAR_TMP_ON_DISK)
async def test_reclaim_takes_the_page_cache_of_a_worker_and_not_of_a_server(small_host: Path) -> None:
    cgroups = CgroupV2(small_host, "jobs")
    with tempfile.TemporaryDirectory(dir=ON_DISK_DIR) as directory:
        for spec, size_mib in ((SERVER, 32), (WORKER, 32), (replace(WORKER, id="reader"), 400)):
            state = await cgroups.apply(spec.id, spec.resources)
            cgroups.set_priority(spec.id, priority_of(spec))
            cgroups.limit_protection(64 * MIB, 128 * MIB, ())
            script = f"cd {directory}; truncate -s {size_mib}M {spec.id}; cat {spec.id} >/dev/null"
            with start_in_cgroup(state, script) as process:
                assert process.wait() == 0
        server_bytes, worker_bytes = (
            read_int(f"{small_host}/jobs/{job.id}/memory.current") for job in (SERVER, WORKER)
        )
    print(f"page cache: server {server_bytes / MIB:.1f} MiB, worker {worker_bytes / MIB:.1f} MiB")
    assert server_bytes > 30 * MIB
    assert worker_bytes < 16 * MIB
