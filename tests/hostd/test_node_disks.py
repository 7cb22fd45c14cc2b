"""Tests of temp disks and volumes on a real node."""

from __future__ import annotations

import contextlib
import shutil
import signal
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from discovery.wire.errors import Invalid
from hostd.errors import HostFull
from hostd.types.jobs import SignalRequest
from hostd.types.limits import MIB, Resources
from hostd.types.stats import Stats
from hostd.types.volumes import VolumeMount
from tests.hostd.runtime.storage.support import loop_devices_in
from tests.support import machine
from tests.support.disks import fill
from tests.support.waiting import wait_until
from vagrant.lab.node import LabNode, kernel_state, sh
from vagrant.lab.node import node as new_node

pytestmark = [pytest.mark.needs_root, pytest.mark.needs(machine.LOOP_EXT4)]

SMALL_LIMITS = Resources(memory_bytes=128 * MIB, temp_disk_bytes=64 * MIB, shm_bytes=MIB)


@pytest.fixture(scope="module")
def module_node() -> Iterator[LabNode]:
    with new_node(7, has_discovery=False) as node:
        before = kernel_state(node)
        node.up()
        yield node
        node.down()
        assert kernel_state(node) == before
        wait_until("no loop device remains", lambda: not loop_devices_in(node.state_dir))


@pytest.fixture
def node(module_node: LabNode) -> Iterator[LabNode]:
    assert module_node.status().features["temp disks"] == "ext4 on loop"
    yield module_node
    for job in module_node.jobs(active=""):
        module_node.stop(job.spec.id)


def test_filling_the_temp_disk_causes_enospc_and_is_logged(node: LabNode) -> None:
    script = "for to in '80M > /tmp/big' '1M > /root/x' '2M > /dev/shm/y'; do eval head /dev/zero -c $to; done; exit 3"
    node.start(node.spec("filler", "/bin/sh", "-c", script, resources=SMALL_LIMITS))
    job = node.wait_ended("filler")
    log = node.log("filler")
    assert (job.status, job.end_reason) == ("crashed", "disk-full")
    assert sum("No space left on device" in line for line in log) == 3, log
    assert sum("the temp disk of 64 MiB is full" in line for line in log) == 1, log
    used_bytes = sum(path.lstat().st_blocks for path in (node.state_dir / "jobs").rglob("*")) * 512
    assert used_bytes < MIB


def test_full_temp_disk_is_logged_while_the_job_runs_and_affects_no_other_job(node: LabNode) -> None:
    node.start(node.spec("full", "/bin/sh", "-c", "cat /dev/zero > /big; sleep 600", resources=SMALL_LIMITS))
    wait_until("the full disk is logged", lambda: any("64 MiB is full" in line for line in node.log("full")))
    node.start(
        node.spec("other", "/bin/sh", "-c", "head -c 20M /dev/zero > /x && rm /x && echo fine", resources=SMALL_LIMITS)
    )
    assert node.wait_ended("other").exit_status == 0
    assert node.job("full").status == "running"
    node.stop("full")


def test_job_keeps_its_temp_disk_when_hostd_is_killed(node: LabNode) -> None:
    on_signal = "cat /file; head -c 80M /dev/zero > /big; exit 9"
    script = f"echo saved > /file; trap '{on_signal}' USR1; touch /ready; sleep 1000 & wait"
    job = node.start(node.spec("survivor", "/bin/sh", "-c", script, resources=SMALL_LIMITS))
    wait_until("the job is ready", lambda: Path(f"/proc/{node.job('survivor').pid}/root/ready").exists())
    node.start(node.spec("later", "/bin/true"))  # the store writes in order, so the first job is then durable
    node.wait_ended("later")
    node.kill_daemon()
    wait_until("the killed daemon's pool is released", lambda: len(loop_devices_in(node.state_dir)) == 1)
    node.up()
    node.client().request("POST", "/jobs/survivor/signal", body=SignalRequest(number=signal.SIGUSR1))
    job = node.wait_ended("survivor")
    log = node.log("survivor")
    assert job.status == "crashed"
    assert "saved" in log
    assert any("64 MiB is full" in line for line in log), log


def test_adopted_temp_disk_switches_to_direct_io(node: LabNode) -> None:
    def direct_io_count() -> int:
        loops = [Path(f"/sys/block/{loop}/loop/dio") for loop in loop_devices_in(node.state_dir)]
        return sum(dio.read_text().strip() == "1" for dio in loops)

    large_limits = Resources(memory_bytes=128 * MIB, temp_disk_bytes=256 * MIB)
    script = "while :; do dd if=/dev/zero of=/x bs=1M count=64 conv=fsync; done"
    node.start(node.spec("direct-1", "/bin/sh", "-c", script, resources=large_limits))
    node.wait_up("direct-1")
    node.kill_daemon()
    node.up()
    assert node.job("direct-1").status == "running"
    wait_until("the first job's disk uses direct I/O", lambda: direct_io_count() == 1)
    node.start(node.spec("direct-2", "/bin/sh", "-c", script, resources=large_limits))
    wait_until("both jobs' disks, and no pooled disk, use direct I/O", lambda: direct_io_count() == 2)
    for job_id in ("direct-1", "direct-2"):
        node.stop(job_id)
    wait_until("the jobs' files are deleted", lambda: not list((node.state_dir / "jobs").iterdir()))


def test_ended_jobs_release_their_loop_devices(node: LabNode) -> None:
    pool_size = wait_until("the pool is full", lambda: len(loop_devices_in(node.state_dir)) or None)
    for number in range(20):
        node.start(node.spec(f"short-{number}", "/bin/true"))
    for number in range(20):
        assert node.wait_ended(f"short-{number}").exit_status == 0
    wait_until("only the pool remains", lambda: len(loop_devices_in(node.state_dir)) <= max(pool_size, 4))
    assert list((node.state_dir / "jobs").iterdir()) == []


@pytest.mark.needs(machine.IDMAPPED_TMPFS)  # The small state disk is a tmpfs.
def test_jobs_restart_and_hostd_survives_on_a_full_disk() -> None:
    with new_node(8, has_discovery=False) as node, small_state_disk(node):
        node.up()
        pid = node.pid
        node.start(node.spec("restarter", "/bin/sleep", "600", restart="always"))
        wait_until("the job is running", lambda: node.job("restarter").status == "running")
        with full_disk(node.state_dir):
            for env_bytes in (100_000, 10_000, 1_000, 10):
                start_until_refused(node, env_bytes)
            node.client().request("POST", "/jobs/restarter/signal", body=SignalRequest(number=signal.SIGKILL))
            wait_until(
                "the job has a successor", lambda: [job for job in node.jobs() if job.spec.id.startswith("restarter-")]
            )
        wait_until("the successor runs", lambda: [job for job in node.jobs(active="") if job.status == "running"])
        assert node.pid == pid
        node.start(node.spec("after", "/bin/true"))
        assert node.wait_ended("after").exit_status == 0
        node.down()


@contextlib.contextmanager
def full_disk(directory: Path) -> Iterator[None]:
    """Fill a disk, and immediately refill any space that is freed."""
    stop = threading.Event()

    def refill() -> None:
        while not stop.wait(0.0002):
            fill(directory, overwrite=False)

    with ThreadPoolExecutor(1) as threads:
        filler_file = fill(directory)
        refiller = threads.submit(refill)
        try:
            yield
        finally:
            stop.set()
            refiller.result()
            filler_file.unlink()


def start_until_refused(node: LabNode, env_bytes: int) -> None:
    """Submit jobs until hostd cannot record another. The database has some free space of its own."""
    number = 0
    with contextlib.suppress(HostFull):
        while number < 2000:
            number += 1
            node.start(node.spec(f"n-{env_bytes}-{number}", "/bin/true", env={"BIG": "x" * env_bytes}))
    assert number < 2000


@contextlib.contextmanager
def small_state_disk(node: LabNode) -> Iterator[None]:
    """Move the state directory of a stopped node to a separate file system of 1 GiB."""
    saved_state_dir = node.directory / "content"
    node.state_dir.rename(saved_state_dir)
    node.state_dir.mkdir(mode=0o700)
    sh("mount", "-t", "tmpfs", "-o", "size=1g,mode=700", "none", str(node.state_dir))
    try:
        sh("cp", "-a", f"{saved_state_dir}/.", str(node.state_dir))
        shutil.rmtree(saved_state_dir)
        yield
    finally:
        node.hostd("down")  # `down` needs the state, which is lost with the mount
        sh("umount", "-l", str(node.state_dir))


@pytest.mark.parametrize(
    "resources", [Resources(temp_disk_bytes=4096), Resources(temp_disk_bytes=2**60), Resources(shm_bytes=-1)]
)
def test_out_of_range_sizes_are_rejected(node: LabNode, resources: Resources) -> None:
    with pytest.raises(Invalid, match="resources"):
        node.start(node.spec("bad", "/bin/true", resources=resources))


def test_exclusive_volume_stays_exclusive_across_a_daemon_restart(node: LabNode) -> None:
    exclusive_mounts = (VolumeMount(name="db", path="/data", is_exclusive=True),)
    node.start(node.spec("first", "/bin/sleep", "600", volumes=exclusive_mounts))
    wait_until("the job is running", lambda: node.job("first").status == "running")
    node.start(node.spec("second", "/bin/true", volumes=(VolumeMount(name="db", path="/data"),)))
    job = node.wait_ended("second")
    assert job.status == "failed"
    assert job.error is not None
    assert (job.error.code, "first" in job.error.message) == ("volume_in_use", True)
    node.kill_daemon()
    node.up()
    node.start(node.spec("third", "/bin/true", volumes=exclusive_mounts))
    assert node.wait_ended("third").status == "failed"
    node.stop("first")
    node.start(node.spec("fourth", "/bin/true", volumes=exclusive_mounts))
    assert node.wait_ended("fourth").status == "done"


def test_stats_have_the_usage_and_the_limit_of_the_temp_disk(node: LabNode) -> None:
    script = "head -c 2M /dev/zero >/file; echo written; exec sleep 600"
    node.start(node.spec("measured", "/bin/sh", "-c", script, resources=SMALL_LIMITS))
    wait_until("the file is written", lambda: node.log("measured") == ["written"])
    (stats,) = node.client().request("GET", "/stats", into=Stats).jobs
    assert 2 * MIB <= stats.temp_disk_bytes < 16 * MIB
    assert stats.temp_disk_limit_bytes == 64 * MIB


def test_snapshot_of_a_volume_in_use_is_consistent(node: LabNode) -> None:
    # The job updates two files alternately. In a copy that is not atomic, they can differ by more than one.
    script = "i=0; while :; do i=$((i+1)); echo $i > /data/a; echo $i > /data/b; [ $i = 50 ] && touch /data/on; done"
    node.start(node.spec("writer", "/bin/sh", "-c", script, volumes=(VolumeMount(name="pair", path="/data"),)))
    wait_until("the job is writing", lambda: (node.state_dir / "volumes/pair/on").exists())
    refusal = node.hostd("volume", "snapshot", "pair", "one")
    assert (refusal.returncode, "--freeze" in refusal.stderr) == (75, True), refusal.stderr
    result = node.hostd("volume", "snapshot", "--freeze", "pair", "one")
    assert result.returncode == 0, result.stderr
    assert "writer frozen" in result.stdout
    snapshot_dir = node.state_dir / "snapshots/pair/one/data"
    first, second = ((snapshot_dir / name).read_text() for name in ("a", "b"))
    if first and second:  # a file may have been frozen between truncation and write
        assert int(first) - int(second) in (0, 1)
    before = (node.state_dir / "volumes/pair/b").read_text()
    wait_until("the job has resumed", lambda: (node.state_dir / "volumes/pair/b").read_text() != before)
    assert node.hostd("volume", "restore", "pair", "one").returncode == 75
    node.stop("writer")
    assert node.hostd("volume", "restore", "pair", "one").returncode == 0
    assert (node.state_dir / "volumes/pair/a").read_bytes() == (snapshot_dir / "a").read_bytes()
    assert "one" in node.hostd("volume", "snapshots", "pair").stdout
    assert node.hostd("volume", "remove-snapshot", "pair", "one").returncode == 0
    assert node.hostd("volume", "rm", "pair").returncode == 0


def test_full_volume_affects_no_other_job_and_stays_shared_across_a_daemon_restart(node: LabNode) -> None:
    def volume(name: str) -> VolumeMount:
        return VolumeMount(name=name, path="/data", size_bytes=64 * MIB)

    script = "echo mine > /data/first; cat /dev/zero > /data/big; echo full; sleep 600"
    node.start(node.spec("flooder", "/bin/sh", "-c", script, volumes=(volume("greedy"),)))
    wait_until("the job's volume is full", lambda: "full" in node.log("flooder"))
    assert any("No space left on device" in line for line in node.log("flooder"))
    node.start(node.spec("modest", "/bin/sh", "-c", "head -c 20M /dev/zero > /data/x", volumes=(volume("modest"),)))
    assert node.wait_ended("modest").exit_status == 0
    node.kill_daemon()
    node.up()
    successor_script = "set -e; cat /data/first; rm /data/big; head -c 20M /dev/zero > /data/mine; stat -c %u:%a /data"
    node.start(node.spec("successor", "/bin/sh", "-c", successor_script, volumes=(volume("greedy"),)))
    assert node.wait_ended("successor").exit_status == 0
    assert node.log("successor") == ["mine", "0:755"]
    exec_result = node.hostd("exec", "flooder", "--", "/bin/ls", "/data")
    assert exec_result.stdout.split() == ["first", "mine"]
    (volume_line,) = [line for line in node.hostd("volume", "list").stdout.splitlines() if line.startswith("greedy")]
    assert volume_line.split()[1:5] == ["-", "64.0", "MiB", "flooder"]
    result = node.hostd("volume", "snapshot", "--freeze", "greedy", "now")
    assert "flooder frozen" in result.stdout, result.stderr
    node.stop("flooder")
    for name in ("greedy", "modest"):
        assert node.hostd("volume", "remove", name).returncode == 0
    assert node.hostd("volume", "remove-snapshot", "greedy", "now").returncode == 0


def test_up_waits_for_a_dying_daemon_to_release_its_lock(node: LabNode) -> None:
    node.kill_daemon()
    lock_path = str(node.state_dir / "hostd.lock")
    with subprocess.Popen(
        ["flock", lock_path, "sh", "-c", "echo held; sleep 3"], stdout=subprocess.PIPE
    ) as lock_holder:
        assert lock_holder.stdout is not None
        assert lock_holder.stdout.readline() == b"held\n"
        node.up()
