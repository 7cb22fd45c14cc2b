"""Resource limits and end reasons on a real node, with either cgroup version."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from hostd.runtime.cgroup.detect import open_cgroups
from hostd.types.limits import MIB, Resources
from tests.support import machine
from tests.support.waiting import wait_until
from vagrant.lab.node import LabNode, up_node

pytestmark = pytest.mark.needs_root

MEMORY_HOG_SCRIPT = "exec python3 -c \"x = bytearray(512 << 20); print('not reached')\""
FORK_BOMB_SCRIPT = "import os\nwhile True:\n    try: os.fork()\n    except OSError: pass\n"


@pytest.fixture(scope="module")
def node() -> Iterator[LabNode]:
    with up_node(has_discovery=False) as running_node:
        yield running_node


@pytest.mark.parametrize(
    ("job_id", "script", "reason", "exit_status"),
    [
        ("fine", "exit 0", "exited", 0),
        ("fails", "exit 3", "exited", 3),
        ("signaled", "kill -9 $$", "signaled", 137),
        ("hog", MEMORY_HOG_SCRIPT, "oom", 137),
    ],
)
def test_end_reason_and_exit_status_are_recorded(
    node: LabNode, job_id: str, script: str, reason: str, exit_status: int
) -> None:
    node.start(node.spec(job_id, "/bin/sh", "-c", script, image="system"))
    job = node.wait_ended(job_id)
    assert (job.end_reason, job.exit_status) == (reason, exit_status)
    if reason == "oom":
        assert "hostd: the job was killed because it ran out of memory" in node.log(job_id)
        assert "hostd: 1 process was killed for exceeding the memory limit of 256 MiB" in node.log(job_id)


def test_stopped_and_failed_jobs_record_their_end_reasons(node: LabNode) -> None:
    node.start(node.spec("sleeper", "/bin/sleep", "600"))
    assert node.stop("sleeper").end_reason == "stopped"
    node.start(node.spec("nothing", "/bin/not-there"))
    job = node.wait_ended("nothing")
    assert (job.status, job.end_reason) == ("failed", "start-failed")


def test_oom_kill_of_a_child_is_logged_and_the_job_keeps_running(node: LabNode) -> None:
    script = f"sleep 0.5; ({MEMORY_HOG_SCRIPT}); echo continued; sleep 600"
    node.start(node.spec("parent", "/bin/sh", "-c", script, image="system"))
    wait_until("the job has continued", lambda: "continued" in node.log("parent"))
    wait_until("the kill is logged", lambda: any("memory limit of 256 MiB" in line for line in node.log("parent")))
    assert node.job("parent").status == "running"
    assert node.stop("parent").end_reason == "stopped"


def test_pids_limit_is_logged_while_a_fork_bomb_runs(node: LabNode) -> None:
    resources = Resources(memory_bytes=256 * MIB, pids_max=50)
    script = "import time\ntime.sleep(1)\n" + FORK_BOMB_SCRIPT  # start forking after hostd's first poll
    node.start(node.spec("bomb", "/usr/bin/python3", "-c", script, image="system", resources=resources))
    wait_until("the limit is logged", lambda: any("pids limit of 50 reached" in line for line in node.log("bomb")), 60)
    assert node.job("bomb").status == "running"
    assert node.stop("bomb").end_reason == "stopped"


@pytest.mark.needs(machine.CGROUP_V2_MOUNT)  # for its freezer
def test_restart_thaws_frozen_jobs(node: LabNode) -> None:
    node.start(node.spec("service", "/bin/sh", "-c", "while :; do sleep 0.1; echo on; done"))
    wait_until("the job is running", lambda: node.log("service"))
    node.kill_daemon()
    files = [Path(procs).with_name("cgroup.freeze") for procs in open_cgroups(node.name).procs("service")]
    next(file for file in files if file.exists()).write_text("1")
    node.up()
    line_count = len(node.log("service"))
    wait_until("the frozen job has resumed", lambda: len(node.log("service")) > line_count)
    assert node.stop("service").end_reason == "stopped"


@pytest.mark.parametrize(("is_batch", "expected"), [(True, "1000"), (False, "600")])
def test_oom_score_follows_the_class(node: LabNode, is_batch: bool, expected: str) -> None:
    job_id, resources = f"score-{expected}", Resources(memory_bytes=256 * MIB, is_batch=is_batch)
    node.start(node.spec(job_id, "sh", "-c", "cat /proc/self/oom_score_adj; exec sleep 600", resources=resources))
    assert wait_until("the job prints", lambda: node.log(job_id)) == [expected]
    assert node.hostd("exec", job_id, "--", "cat", "/proc/self/oom_score_adj").stdout.strip() == expected
    node.stop(job_id)


def test_io_limit_throttles_writes(node: LabNode) -> None:
    script = (
        "import mmap, os, time\n"
        "fd = os.open('/file', os.O_RDWR | os.O_CREAT | os.O_DIRECT)\n"
        "page = mmap.mmap(-1, 1 << 20)\n"
        "started_s = time.monotonic()\n"
        "for _ in range(8): os.write(fd, page)\n"
        "print(time.monotonic() - started_s)\n"
    )
    resources = Resources(memory_bytes=256 * MIB, io_write_bytes_per_s=4 * MIB)
    node.start(node.spec("writer", "/usr/bin/python3", "-c", script, image="system", resources=resources))
    assert node.wait_ended("writer").exit_status == 0
    assert float(node.log("writer")[-1]) > 1.4


@pytest.mark.needs(machine.CGROUP_V1)  # v2 also throttles buffered writes
def test_unenforceable_limit_is_logged(node: LabNode) -> None:
    resources = Resources(io_write_bytes_per_s=64 * MIB)
    node.start(node.spec("unenforced", "/bin/sleep", "600", resources=resources))
    wait_until("the warning is logged", lambda: any("not enforced" in line for line in node.log("unenforced")))
    node.stop("unenforced")
