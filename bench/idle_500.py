"""Measure the overhead of 500 idle jobs on a node with discovery: hostd, the spawner and each job's init.

Each job runs `sleep` with its own network namespace and full isolation. Memory is PSS. CPU usage is the CPU time of
hostd and the spawner over one minute, as a percentage of one core. The CPU cost of `GET /stats` is also measured.

The `job_memory_*` rows compare with podman's conmon and Docker's shim, averaged over 20 idle containers. The other rows
compare with fixed budgets.
"""

from __future__ import annotations

import contextlib
import os
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import msgspec

from bench.idle import PlatformProcess, interruptible_sleep, measure_cpu_percent
from bench.job_start import wait_for_base_root
from bench.job_start_network import open_peers
from bench.measure import Row, pss_mib, row
from bench.support.interrupts import raise_if_interrupted
from hostd.types import Job
from vagrant.lab.node import LabNode, node
from vagrant.lab.timeouts import wait_until

JOB_COUNT = 500
SETTLE_S = 15.0
START_TIMEOUT_S = 300.0
PEER_JOB_COUNT = 20
STATS_REQUEST_COUNT = 10


@contextlib.contextmanager
def node_with_idle_jobs() -> Iterator[tuple[LabNode, list[Job]]]:
    """Start a node with `JOB_COUNT` running jobs."""
    with node() as lab:
        lab.subnet = "100.102.0.0/21"
        lab.up()
        spec = lab.spec("idle", "/bin/sleep", "86400")
        for number in range(JOB_COUNT):
            raise_if_interrupted()
            lab.start(msgspec.structs.replace(spec, id=f"idle-{number}"))
        wait_until(
            "all jobs are running", lambda: all(job.status == "running" for job in lab.jobs(active="")), START_TIMEOUT_S
        )
        yield lab, lab.jobs(active="")


def stats_cpu_ms(lab: LabNode, hostd: PlatformProcess) -> float:
    """Return hostd's CPU time for one `GET /stats` over all jobs."""
    before_s = hostd.cpu_s()
    for _ in range(STATS_REQUEST_COUNT):
        lab.client().request("GET", "/stats")
    return (hostd.cpu_s() - before_s) / STATS_REQUEST_COUNT * 1000


def compare_job_memory(hostd_mib: float, root: Path) -> list[Row]:
    """Return the `job_memory_*` rows, which compare our overhead per job with each peer's helper process."""
    rows = []
    with (
        tempfile.TemporaryDirectory(prefix=f"hostd-bench-{os.getpid()}-") as name,
        open_peers(Path(name), root) as peers,
    ):
        for peer_name, peer in peers.items():
            for _ in range(PEER_JOB_COUNT):
                raise_if_interrupted()
                peer.run_idle()
            helper_mib = peer.helper_pss_mib()
            rows.append(
                row(f"job_memory_{peer_name}", [hostd_mib], [helper_mib], f"{peer_name}'s {peer.helper}", "MiB/job")
            )
    return rows


def measure(_: int) -> list[Row]:
    """Return the memory, CPU and `stats_500` rows."""
    with node_with_idle_jobs() as (lab, jobs):
        hostd = PlatformProcess(lab.pid, "hostd")
        spawner = PlatformProcess(int((lab.run_dir / "spawner.pid").read_text()), "spawner")
        interruptible_sleep(SETTLE_S)
        cpu = measure_cpu_percent([hostd, spawner])
        pss = [pss_mib(hostd.pid), pss_mib(spawner.pid)]
        print(f"idle_500: hostd and the spawner use {pss} MiB and {cpu} % of a core", file=sys.stderr)
        # `job.pid` is the job's init process.
        per_job_mib = (sum(pss) + sum(pss_mib(job.pid) for job in jobs)) / len(jobs)
        return [
            row("idle_500_pss", [sum(pss)], [100.0], "budget", "MiB"),
            row("idle_500_cpu", [sum(cpu)], [1.0], "budget", "% core"),
            row("idle_job_pss", [per_job_mib], [0.3], "budget", "MiB/job"),
            *compare_job_memory(per_job_mib, wait_for_base_root(lab)),
            row("stats_500", [stats_cpu_ms(lab, hostd)], [50.0], "budget", "ms CPU"),
        ]
