"""Measure a service's p99 latency beside other jobs on the same node, against the same service alone.

The neighbours are restarted for each round. The service must answer every request. Two clients run concurrently: one in
a job, like the router, and one on the host.
"""

from __future__ import annotations

import contextlib
import secrets
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from msgspec.structs import replace

from bench.measure import Row, row
from bench.support.interrupts import raise_if_interrupted
from hostd.types.jobs import Job, JobSpec
from rootfs.build.images import build_images
from vagrant.lab import neighbours
from vagrant.lab.neighbours import LatencyReport
from vagrant.lab.node import LabNode
from vagrant.lab.node import node as new_node

HOSTILE_S, EVERYDAY_S = 35.0, 15.0
HOSTILE_LIFETIME_S = 600.0
START_INTERVAL_S = 0.7
REQUESTS_PER_S = 97.0
"""With 100, every request of a round would meet the same two phases of the kernel's timer tick."""


def measure(rounds: int) -> list[Row]:
    """Return a row for each kind of neighbour. Raise `RuntimeError` if a request fails or a neighbour exits."""
    job_ms, host_ms = defaultdict[str, list[float]](list), defaultdict[str, list[float]](list)
    clients = (neighbours.measure_latency_from_job, neighbours.measure_latency_from_host)
    with node_with_service() as (node, service):
        everyday = {spec.id: [spec] for spec in neighbours.everyday_specs(node)}
        cases = {"alone": [], **everyday, "hostile": neighbours.hostile_specs(node, HOSTILE_LIFETIME_S)}
        for _ in range(rounds):
            for name, specs in cases.items():
                raise_if_interrupted()
                duration_s = HOSTILE_S if name == "hostile" else EVERYDAY_S
                from_job, from_host = measure_beside(node, service, specs, duration_s, clients)
                job_ms[name].append(from_job.percentile_ms(99))
                host_ms[name].append(from_host.percentile_ms(99))
                print(f"{name}: {job_ms[name][-1]:.2f} ms, host {host_ms[name][-1]:.2f} ms", file=sys.stderr)
    return [
        row("noisy_neighbours_p99", job_ms["hostile"], job_ms["alone"], "alone", "ms p99"),
        row("noisy_neighbours_host_p99", host_ms["hostile"], host_ms["alone"], "alone", "ms p99"),
        *(row(f"neighbour_{name}_p99", job_ms[name], job_ms["alone"], "alone", "ms p99") for name in everyday),
    ]


@contextlib.contextmanager
def node_with_service(source_dir: Path | None = None) -> Iterator[tuple[LabNode, Job]]:
    """Start a node with the measured service. With `source_dir`, the node runs the code in that directory."""
    with new_node(int(source_dir is not None), has_discovery=False) as node:
        if source_dir is not None:
            node.settings |= {"PYTHONPATH": str(source_dir), "PYTHONSAFEPATH": "1"}
        build_images(node.state_dir / "images", names=["restic"], progress=lambda text: None)
        node.up()
        service = neighbours.start_service(node)
        neighbours.measure_latency_from_job(node, service, 1.0)
        yield node, service


def measure_beside(
    node: LabNode,
    service: Job,
    specs: Sequence[JobSpec],
    duration_s: float,
    clients: Sequence[Callable[[LabNode, Job, float, float], LatencyReport]],
) -> list[LatencyReport]:
    """Run neighbours for about `duration_s`, and return each client's requests from that time.

    The fork bomb starts last and stops first. While it runs, another Python job can take minutes to start or to exit.

    Raises:
        RuntimeError: A request failed, or a neighbour started late or ended early.
    """
    total_s = duration_s + len(specs) * START_INTERVAL_S
    end_s = time.monotonic() + total_s
    with ThreadPoolExecutor() as threads:
        futures = [threads.submit(client, node, service, total_s, REQUESTS_PER_S) for client in clients]
        job_ids = []
        for spec in sorted(specs, key=lambda spec: spec.id == "bomb"):
            time.sleep(START_INTERVAL_S)
            job_ids.append(node.start(replace(spec, id=f"{spec.id}-{secrets.token_hex(4)}")).spec.id)
        for job_id in job_ids:
            node.wait_up(job_id)
        start_s = time.monotonic()
        time.sleep(max(0, end_s - start_s))
        ended_early = [job_id for job_id in reversed(job_ids) if node.stop(job_id).end_reason != "stopped"]
    if ended_early:
        raise RuntimeError(f"neighbour {ended_early[0]} ended during the measurement: {node.log(ended_early[0])[-5:]}")
    reports = [future.result().between(start_s, end_s) for future in futures]
    for report in reports:
        if report.failure_count or len(report.samples_ms) < duration_s * REQUESTS_PER_S / 2:
            raise RuntimeError(f"{len(report.samples_ms)} requests in {duration_s} s, {report.failure_count} failed")
    return reports
