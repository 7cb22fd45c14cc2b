"""The p99 of a well-behaved service beside five hostile jobs, against the same service alone, in turn in one run.

All are default jobs of one node. The hostile ones are started for each round and stopped after it. All that is asked
in the five minutes from their start on counts. The service must answer every request. Asked by a job beside it, as the
router is, and at the same time by a process of the host.
"""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor

from bench.measure import Row, row
from bench.stopping import check_stop
from hostd.types import Job
from vagrant.lab import neighbours
from vagrant.lab.node import LabNode
from vagrant.lab.node import node as new_node

ALONE_S, BESIDE_S = 60.0, 300.0
RATE = 100.0


CLIENTS = {"neighbours_p99": neighbours.measure, "neighbours_host_p99": neighbours.measure_outside}


def measure(rounds: int) -> list[Row]:
    """Return the rows. Raises `RuntimeError`: a request was not answered with 200."""
    alone_ms: dict[str, list[float]] = {name: [] for name in CLIENTS}
    beside_ms: dict[str, list[float]] = {name: [] for name in CLIENTS}
    with new_node(has_discovery=False) as node:
        node.up()
        service = neighbours.start_service(node)
        neighbours.measure(node, service, 1.0, RATE)
        for number in range(rounds):
            check_stop()
            for name, took_ms in ask(node, service, ALONE_S).items():
                alone_ms[name].append(p99(took_ms))
            specs = neighbours.hostile(node, BESIDE_S + 60, prefix=f"n{number}-")
            for spec in specs:
                node.start(spec)
            for name, took_ms in ask(node, service, BESIDE_S).items():
                beside_ms[name].append(p99(took_ms))
            for spec in specs:
                node.stop(spec.id)
            for name in alone_ms:
                print(f"{name} {alone_ms[name][-1]:.2f} -> {beside_ms[name][-1]:.2f} ms", file=sys.stderr, flush=True)
        node.stop("service")
    return [row(name, beside_ms[name], alone_ms[name], "alone", "ms p99") for name in alone_ms]


def ask(node: LabNode, service: Job, seconds: float) -> dict[str, tuple[float, ...]]:
    """Ask with all clients at once; return how long each request of each took, in ms."""
    with ThreadPoolExecutor(len(CLIENTS)) as threads:
        asked = {name: threads.submit(client, node, service, seconds, RATE) for name, client in CLIENTS.items()}
    found = {name: answer.result() for name, answer in asked.items()}
    if failed := sum(measured.failed for measured in found.values()):
        raise RuntimeError(f"{failed} requests were not answered")
    return {name: measured.took_ms for name, measured in found.items()}


def p99(took_ms: tuple[float, ...]) -> float:
    return neighbours.Latencies(took_ms, 0).percentile(99)
