"""Measure the time to run `true` with a network through hostd's API, against `docker run` and `podman run`.

Each arm creates and removes a container from the same root. The container has all namespaces, a veth pair on a bridge,
an address, a route, NAT, a log, and the default capabilities and seccomp profile. It is limited to 256 MiB, one CPU and
100 processes.

Our arm is timed from the API request to the `ended` event. The container engines are timed through their command lines,
with dockerd already running. An engine that fails to start is reported and gets no row.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

from bench.job_start import HostdArm, wait_for_base_root
from bench.measure import Row, interleave, mean_ms, row
from bench.support.container_engines import ContainerEngine, Docker, EngineUnavailable, Podman
from hostd.types.limits import Resources
from vagrant.lab.node import node

JOB_RESOURCES = Resources(memory_bytes=256 * 2**20, cpu_quota_millicores=1000, pids_max=100)
BASELINE_RUNS_PER_ROUND = 3
CONTAINER_ENGINES: dict[str, type[ContainerEngine]] = {"docker": Docker, "podman": Podman}


@contextlib.contextmanager
def open_engines(directory: Path, root: Path) -> Iterator[dict[str, ContainerEngine]]:
    """Start the engines that work on this machine, and print the reason for each one that does not."""
    with contextlib.ExitStack() as stack:
        engines: dict[str, ContainerEngine] = {}
        for name, engine_class in CONTAINER_ENGINES.items():
            try:
                engine = engine_class(directory / name)
                stack.callback(engine.close)
                engine.import_image(root)
                engine.run_true()
                engines[name] = engine
            except EngineUnavailable as error:
                print(f"{name}: skipped, cannot run on this machine: {error}", flush=True)
        yield engines


def measure(rounds: int) -> list[Row]:
    """Return the rows `job_start_docker` and `job_start_podman`."""
    with node() as lab_node, tempfile.TemporaryDirectory(prefix=f"hostd-bench-{os.getpid()}-") as name:
        lab_node.up()
        with (
            open_engines(Path(name), wait_for_base_root(lab_node)) as engines,
            closing(HostdArm(lab_node, JOB_RESOURCES)) as hostd,
        ):
            arms: dict[str, Callable[[], float]] = {"hostd": hostd.measure_round_ms}
            for engine_name, engine in engines.items():
                arms[engine_name] = partial(mean_ms, engine.run_true, BASELINE_RUNS_PER_ROUND)
            samples = interleave(arms, rounds)
    return [
        row(
            f"job_start_{engine_name}",
            samples["hostd"],
            samples[engine_name],
            f"{engine_name} run",
            "ms",
            rounds * BASELINE_RUNS_PER_ROUND,
        )
        for engine_name in engines
    ]
