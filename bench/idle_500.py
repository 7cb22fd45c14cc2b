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
from bench.job_start_network import open_engines
from bench.measure import Row, pss_mib, row
from bench.support.interrupts import raise_if_interrupted
from hostd.types.jobs import Job
from vagrant.lab.node import LabNode, node
from vagrant.lab.timeouts import wait_until

JOB_COUNT = 500
SETTLE_S = 15.0
START_TIMEOUT_S = 300.0
BASELINE_CONTAINER_COUNT = 20
STATS_REQUEST_COUNT = 10


@contextlib.contextmanager
def node_with_idle_jobs() -> Iterator[tuple[LabNode, list[Job]]]:
    """Start a node with `JOB_COUNT` running jobs."""
    with node() as lab_node:
        lab_node.subnet = "100.102.0.0/21"
        lab_node.up()
        spec = lab_node.spec("idle", "/bin/sleep", "86400")
        for number in range(JOB_COUNT):
            raise_if_interrupted()
            lab_node.start(msgspec.structs.replace(spec, id=f"idle-{number}"))
        wait_until(
            "all jobs are running",
            lambda: all(job.status == "running" for job in lab_node.jobs(active="")),
            START_TIMEOUT_S,
        )
        yield lab_node, lab_node.jobs(active="")


def stats_cpu_ms(lab_node: LabNode, hostd: PlatformProcess) -> float:
    """Return hostd's CPU time for one `GET /stats` over all jobs."""
    before_s = hostd.cpu_s()
    for _ in range(STATS_REQUEST_COUNT):
        lab_node.client().request("GET", "/stats")
    return (hostd.cpu_s() - before_s) / STATS_REQUEST_COUNT * 1000


def compare_job_memory(hostd_mib: float, root: Path) -> list[Row]:
    """Return the `job_memory_*` rows, which compare our per-job overhead with each engine's helper process."""
    rows = []
    with (
        tempfile.TemporaryDirectory(prefix=f"hostd-bench-{os.getpid()}-") as name,
        open_engines(Path(name), root) as engines,
    ):
        for engine_name, engine in engines.items():
            for _ in range(BASELINE_CONTAINER_COUNT):
                raise_if_interrupted()
                engine.run_idle()
            helper_mib = engine.helper_pss_mib()
            rows.append(
                row(
                    f"job_memory_{engine_name}",
                    [hostd_mib],
                    [helper_mib],
                    f"{engine_name}'s {engine.helper_name}",
                    "MiB/job",
                )
            )
    return rows


def measure(_: int) -> list[Row]:
    """Return the memory, CPU and `stats_500` rows."""
    with node_with_idle_jobs() as (lab_node, jobs):
        hostd = PlatformProcess(lab_node.pid, "hostd")
        spawner = PlatformProcess(int((lab_node.run_dir / "spawner.pid").read_text()), "spawner")
        interruptible_sleep(SETTLE_S)
        cpu_percent = measure_cpu_percent([hostd, spawner], include_descendants=False)
        memory_mib = [pss_mib(hostd.pid), pss_mib(spawner.pid)]
        print(f"idle_500: hostd and the spawner use {memory_mib} MiB and {cpu_percent} % of a core", file=sys.stderr)
        # `job.pid` is the job's init process.
        per_job_mib = (sum(memory_mib) + sum(pss_mib(job.pid) for job in jobs)) / len(jobs)
        return [
            row("idle_500_pss", [sum(memory_mib)], [100.0], "budget", "MiB"),
            row("idle_500_cpu", [sum(cpu_percent)], [1.0], "budget", "% core"),
            row("idle_job_pss", [per_job_mib], [0.3], "budget", "MiB/job"),
            *compare_job_memory(per_job_mib, wait_for_base_root(lab_node)),
            row("stats_500", [stats_cpu_ms(lab_node, hostd)], [50.0], "budget", "ms CPU"),
        ]
