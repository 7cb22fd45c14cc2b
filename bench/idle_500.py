"""What 500 idle jobs cost beside themselves: hostd, the spawner, and each job's own init, on a node with discovery.

Every job is `sleep` with a network of its own and all protections. Memory is PSS, CPU time is what hostd and spawner
spent within a minute, as a share of one core. The peer is the limit that was set, and for `job_memory_*` what podman's
conmon and docker's shim take for each of 20 idle containers. It also says what one look of `hostd stats` costs.
"""

from __future__ import annotations

import contextlib
import os
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import msgspec

from bench.idle import Process, cpu_percent, wait
from bench.job_start import unpacked
from bench.job_start_network import open_peers
from bench.measure import Row, pss_mib, row
from bench.stopping import check_stop
from hostd.types import Job
from vagrant.lab import node as nodes

JOBS = 500
SETTLE_S = 15.0
START_S = 300.0
PEER_JOBS = 20
LOOKS = 10


@contextlib.contextmanager
def five_hundred() -> Iterator[tuple[nodes.LabNode, list[Job]]]:
    """Bring up a node and its jobs."""
    with nodes.node() as node:
        node.subnet = "100.102.0.0/21"
        node.up()
        spec = node.spec("idle", "/bin/sleep", "86400")
        for number in range(JOBS):
            check_stop()
            node.start(msgspec.structs.replace(spec, id=f"idle-{number}"))
        nodes.wait_until("all run", lambda: all(job.status == "running" for job in node.jobs(active="")), START_S)
        yield node, node.jobs(active="")


def look_ms(node: nodes.LabNode, hostd: Process) -> float:
    """Return hostd's CPU time for one `GET /stats` over all jobs."""
    began = hostd.cpu_s()
    for _ in range(LOOKS):
        node.client().request("GET", "/stats")
    return (hostd.cpu_s() - began) / LOOKS * 1000


def beside_peers(ours_mib: float, root: Path) -> list[Row]:
    """Return the rows `job_memory_*`: ours beside the one process that a peer needs for each idle container."""
    rows = []
    with (
        tempfile.TemporaryDirectory(prefix=f"hostd-bench-{os.getpid()}-") as name,
        open_peers(Path(name), root) as peers,
    ):
        for each, peer in peers.items():
            for _ in range(PEER_JOBS):
                check_stop()
                peer.run_idle()
            helpers = peer.helper_pss_mib()
            rows.append(row(f"job_memory_{each}", [ours_mib], [helpers], f"{each}'s {peer.helper}", "MiB/job"))
    return rows


def measure(_: int) -> list[Row]:
    """Return the rows."""
    with five_hundred() as (node, jobs):
        hostd, spawner = Process(node.pid, "hostd"), Process(int((node.run_dir / "spawner.pid").read_text()), "spawner")
        wait(SETTLE_S)
        cpu = cpu_percent([hostd, spawner])
        pss = [pss_mib(hostd.pid), pss_mib(spawner.pid)]
        print(f"idle_500: hostd and spawner have {pss} MiB and use {cpu} % of a core", file=sys.stderr)
        each_pss = (sum(pss) + sum(pss_mib(job.pid) for job in jobs)) / len(jobs)  # a job's first process is our init
        return [
            row("idle_500_pss", [sum(pss)], [100.0], "the limit", "MiB"),
            row("idle_500_cpu", [sum(cpu)], [1.0], "the limit", "% core"),
            row("idle_job_pss", [each_pss], [0.3], "the limit", "MiB/job"),
            *beside_peers(each_pss, unpacked(node)),
            row("stats_500", [look_ms(node, hostd)], [50.0], "the limit", "ms CPU"),
        ]
