"""Measure the time to run `true` with full isolation through hostd's HTTP API, against crun.

Our arm sends `PUT /jobs/ID` to the Unix socket of a real hostd, using the controller's client, and waits for the
`ended` event. At that point the job's process, cgroups, files and published ports have been removed, and its exit is
recorded on disk. Its empty network namespace and its disk are released immediately afterwards.

In addition to the work in `job_start_spawner`, our arm sets up a network (a veth pair on the bridge, an address, a
route and DNS), a log and an init. It also writes durable database records. crun only creates an empty network
namespace. Both use the unpacked `base` image as their root. hostd runs with its own network namespace, state directory
and cgroups.
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import aclosing, closing
from pathlib import Path

from bench.job_start_spawner import RUNS_PER_ROUND, CrunArm
from bench.measure import Row, interleave, row
from hostd.client import HostClient
from hostd.types.images import LayerRef
from hostd.types.jobs import JobEvent, JobSpec
from hostd.types.limits import Resources
from vagrant.lab.node import LabNode, node
from vagrant.lab.timeouts import wait_until

JOB_RESOURCES = Resources(memory_bytes=256 * 2**20, cpu_weight=500, pids_max=100)


class HostdArm:
    """Run jobs sequentially through hostd's API, using one client with persistent connections."""

    def __init__(self, lab_node: LabNode, resources: Resources = JOB_RESOURCES) -> None:
        self._resources = resources
        self._loop = asyncio.new_event_loop()
        self._layers: tuple[LayerRef, ...] = lab_node.image().layers
        self._job_count = 0
        self._loop.run_until_complete(self._open(f"unix://{lab_node.run_dir}/api/hostd.sock"))

    async def _open(self, address: str) -> None:
        self._client = HostClient(address)
        self._events: AsyncIterator[JobEvent] = self._client.events()
        async for event in self._events:
            if event.kind == "current":
                break

    def measure_round_ms(self) -> float:
        started_s = time.perf_counter()
        self._loop.run_until_complete(self._run(RUNS_PER_ROUND))
        return (time.perf_counter() - started_s) * 1000 / RUNS_PER_ROUND

    async def _run(self, count: int) -> None:
        for _ in range(count):
            self._job_count += 1
            spec = JobSpec(
                id=f"b{self._job_count}",
                layers=self._layers,
                args=("true",),
                resources=self._resources,
            )
            await self._client.start(spec)
            async for event in self._events:
                if event.kind == "ended" and event.job is not None and event.job.spec.id == spec.id:
                    assert event.job.status == "done", event.job
                    break

    def close(self) -> None:
        self._loop.run_until_complete(self._close())
        self._loop.close()

    async def _close(self) -> None:
        async with aclosing(self._events):  # type: ignore[type-var]
            await self._client.close()


def wait_for_base_root(lab_node: LabNode) -> Path:
    """Wait until hostd has unpacked its images in the background, and return the root of the `base` image."""
    layers = {layer.digest for name in ("base", "system") for layer in lab_node.image(name).layers}
    paths = {digest: lab_node.state_dir / "layers" / digest.removeprefix("sha256:") for digest in layers}
    wait_until("the images are unpacked", lambda: all(path.is_dir() for path in paths.values()), 120)
    (base,) = lab_node.image().layers
    return paths[base.digest]


def measure(rounds: int) -> list[Row]:
    """Return the row `job_start`."""
    with node() as lab_node, tempfile.TemporaryDirectory(prefix="hostd-bench-") as name:
        lab_node.up()
        with closing(HostdArm(lab_node)) as hostd:
            crun = CrunArm(Path(name), wait_for_base_root(lab_node))
            samples = interleave({"hostd": hostd.measure_round_ms, "crun": crun.measure_round_ms}, rounds)
    return [row("job_start", samples["hostd"], samples["crun"], "crun run", "ms", rounds * RUNS_PER_ROUND)]
