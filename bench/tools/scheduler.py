"""Measure how the scheduler scales, by running the controller's decision functions on a simulated cluster.

`python -m bench.tools.scheduler` simulates up to 1,000 nodes, 10,000 apps and 50,000 jobs, prints a table and writes
docs/scheduler.svg. It fails if the cost grows faster than `check_growth` allows.
"""

from __future__ import annotations

import asyncio
import gc
import itertools
import math
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from statistics import median

from bench.support.plot import SVG_STYLE
from controller.state.fleet.diff import JobGroup, ObservedJob, diff
from controller.state.fleet.observed import Fleet, HostInfo, workload_of
from controller.state.fleet.placement import PlacementConstraints, place
from discovery.kit.supervisor import Supervisor, supervise

PLOT_PATH = Path(__file__).parents[2] / "docs" / "scheduler.svg"
NODE_COUNT, APP_COUNT, JOBS_PER_APP = 1000, 10_000, 5
SCALE_FACTORS = (0.02, 0.05, 0.1, 0.2, 0.5, 1.0)
EVENT_SAMPLE_COUNT = 300
SERIES_LABELS = {
    "reconcile": "reconcile all apps",
    "node_loss": "reschedule after losing 10% of the nodes",
    "event": "replace one job that exited",
}


class SchedulerSimulation:
    """A simulated cluster in which a job is up as soon as it is placed."""

    def __init__(self, scale: float, supervisor: Supervisor) -> None:
        self.fleet = Fleet()
        self.changed_app_ids: set[str] = set()
        self.fleet.app_changes.add(supervisor, self.changed_app_ids.add)
        for number in range(round(NODE_COUNT * scale)):
            self.fleet.set_host(f"node-{number:04d}", HostInfo(memory_bytes=64 << 30, cpus=16))
        groups = [JobGroup(f"app-{number:05d}", "v1", "web") for number in range(round(APP_COUNT * scale))]
        self.desired = {group.app_id: {group: JOBS_PER_APP} for group in groups}
        self._numbers = itertools.count()
        self.reconcile(self.desired)

    def reconcile(self, app_ids: Iterable[str]) -> int:
        """Reconcile these apps like one pass of the scheduler, and return the number of jobs started."""
        start_count = 0
        for app_id in sorted(app_ids):
            jobs = self.fleet.jobs_of(app_id)
            for start in diff(self.desired[app_id], jobs, evicted=self.fleet.evicted_job_ids(jobs)).starts:
                for _ in range(start.count):
                    host_id = place(PlacementConstraints(workload_of(start.group)), self.fleet.hosts_by_load())
                    assert host_id is not None
                    self.fleet.put(ObservedJob(str(next(self._numbers)), start.group, host_id, "up"))
                    start_count += 1
        self.changed_app_ids.clear()
        return start_count

    def replace_job(self) -> None:
        """Remove the oldest job and replace it."""
        self.fleet.remove(next(iter(self.fleet.jobs)))
        assert self.reconcile(set(self.changed_app_ids)) == 1

    def lose_nodes(self) -> None:
        """Remove every tenth node and reschedule its jobs."""
        lost_host_ids = list(self.fleet.hosts)[::10]
        count = sum(len(self.fleet.hosts[host_id].job_ids) for host_id in lost_host_ids)
        for host_id in lost_host_ids:
            self.fleet.remove_host(host_id)
        assert self.reconcile(set(self.changed_app_ids)) == count


def cpu_time_s(operation: Callable[[], object]) -> float:
    """Return the CPU time of a call, which excludes other activity on the machine."""
    started_s = time.process_time()
    operation()
    return time.process_time() - started_s


async def measure_cpu_s(scale: float) -> dict[str, float]:
    """Return the CPU seconds for each of `SERIES_LABELS`, on a cluster of `scale` times the full size."""
    async with supervise() as supervisor:
        simulation = SchedulerSimulation(scale, supervisor)
        gc.collect()
        cpu_s = {"reconcile": min(cpu_time_s(lambda: simulation.reconcile(simulation.desired)) for _ in range(3))}
        cpu_s["event"] = median(cpu_time_s(simulation.replace_job) for _ in range(EVENT_SAMPLE_COUNT))
        cpu_s["node_loss"] = cpu_time_s(simulation.lose_nodes)
    return cpu_s


def check_growth() -> None:
    """Assert that the cost of an event is independent of the cluster's size, and that the other costs are linear."""
    factor = 8
    rounds = [(asyncio.run(measure_cpu_s(0.01)), asyncio.run(measure_cpu_s(0.01 * factor))) for _ in range(5)]
    # The best of five rounds filters out CPU frequency changes. Quadratic growth would show in every round.
    growth = {name: min(large[name] / small[name] for small, large in rounds) for name in SERIES_LABELS}
    assert growth["event"] < factor / 2, growth
    assert growth["reconcile"] < factor * 3, growth  # quadratic growth would be factor * 8
    assert growth["node_loss"] < factor * 4, growth


def draw_line_chart(results: dict[int, dict[str, float]]) -> str:
    """Return an SVG line chart of CPU time by number of jobs, with logarithmic axes."""
    left, right, top, bottom = 70, 480, 30, 300
    times_s = [cpu_s for entry in results.values() for cpu_s in entry.values()]
    low, high = math.floor(math.log10(min(times_s))), math.ceil(math.log10(max(times_s)))
    first, last = math.log10(min(results)), math.log10(max(results))

    def x(job_count: int) -> float:
        return round(left + (math.log10(job_count) - first) / (last - first) * (right - left), 1)

    def y(cpu_s: float) -> float:
        return round(bottom - (math.log10(cpu_s) - low) / (high - low) * (bottom - top), 1)

    elements = [
        '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 860 350" width="860" height="350">',
        f"<style>{SVG_STYLE} polyline {{ fill: none; stroke: #2f81c7; stroke-width: 2 }}</style>",
        '<rect class="card" x=".5" y=".5" width="859" height="349" rx="8"/>',
    ]
    for power in range(low, high + 1):
        text = f"{10**power:g} s" if power >= 0 else f"{10 ** (power + 3):g} ms"
        elements.append(f'<line class="grid" x1="{left}" x2="{right}" y1="{y(10**power)}" y2="{y(10**power)}"/>')
        elements.append(f'<text class="axis" x="{left - 8}" y="{y(10**power) + 4}" text-anchor="end">{text}</text>')
    for job_count in results:
        elements.append(
            f'<text class="axis" x="{x(job_count)}" y="{bottom + 20}" text-anchor="middle">{job_count:,}</text>'
        )
    elements.append(f'<text class="axis" x="{(left + right) / 2}" y="{bottom + 38}" text-anchor="middle">jobs</text>')
    label_y = float(top)
    for name, text in sorted(SERIES_LABELS.items(), key=lambda entry: -results[max(results)][entry[0]]):
        points = " ".join(f"{x(job_count)},{y(cpu_s[name])}" for job_count, cpu_s in results.items())
        full_size_s = results[max(results)][name]
        formatted_time_ms = f"{full_size_s * 1000:.0f}" if full_size_s > 0.001 else f"{full_size_s * 1000:.2f}"
        elements.append(f'<polyline points="{points}"/>')
        label_y = max(label_y + 18, y(full_size_s) + 4)
        elements.append(f'<text x="{right + 10}" y="{label_y}">{formatted_time_ms} ms: {text}</text>')
    return "\n".join([*elements, "</svg>", ""])


def main() -> None:
    check_growth()
    results = {}
    for scale in SCALE_FACTORS:
        job_count = round(APP_COUNT * scale) * JOBS_PER_APP
        results[job_count] = asyncio.run(measure_cpu_s(scale))
        print(
            f"{round(NODE_COUNT * scale):5} nodes {job_count:6} jobs",
            *(f"{n} {s * 1000:.3f} ms" for n, s in results[job_count].items()),
        )
    PLOT_PATH.write_text(draw_line_chart(results))


if __name__ == "__main__":
    main()
