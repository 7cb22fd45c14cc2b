"""How the scheduler grows: nodes, apps and jobs by simulation, through the functions that decide in the controller.

`python -m bench.scheduler` measures up to 1,000 nodes, 10,000 apps and 50,000 jobs, prints a table and draws
docs/scheduler.svg. It fails if the cost grows faster than `check_growth` allows.
"""

from __future__ import annotations

import gc
import itertools
import math
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from statistics import median

from bench.plot import STYLE
from controller.scheduler.diff import JobGroup, ObservedJob, diff
from controller.scheduler.observed import Fleet, HostInfo, workload_of
from controller.scheduler.placement import Constraints, place

PLOT = Path(__file__).parent.parent / "docs" / "scheduler.svg"
NODES, APPS, JOBS_PER_APP = 1000, 10_000, 5
PARTS = (0.02, 0.05, 0.1, 0.2, 0.5, 1.0)
EVENTS = 300
SERIES = {
    "compare": "everything compared",
    "lose": "jobs of a tenth of the nodes placed anew",
    "event": "one job ended, and replaced",
}


class Simulation:
    """A cluster whose jobs are up as soon as they are placed."""

    def __init__(self, part: float) -> None:
        self.fleet = Fleet()
        for number in range(round(NODES * part)):
            self.fleet.set_host(f"node-{number:04d}", HostInfo(memory_bytes=64 << 30, cpus=16))
        groups = [JobGroup(f"app-{number:05d}", "v1", "web") for number in range(round(APPS * part))]
        self.wanted = {group.app_id: {group: JOBS_PER_APP} for group in groups}
        self._numbers = itertools.count()
        self.compare(self.wanted)

    def compare(self, app_ids: Iterable[str]) -> int:
        """Do with these apps what a turn of the scheduler does; return how many jobs it started."""
        started = 0
        for app_id in sorted(app_ids):
            jobs = self.fleet.jobs_of(app_id)
            for start in diff(self.wanted[app_id], jobs, evicted=self.fleet.evicted(jobs)).starts:
                for _ in range(start.count):
                    host_id = place(Constraints(workload_of(start.group)), self.fleet.by_load())
                    assert host_id is not None
                    self.fleet.put(ObservedJob(str(next(self._numbers)), start.group, host_id, "up"))
                    started += 1
        self.fleet.changed.clear()
        return started

    def event(self) -> None:
        """End the oldest job."""
        self.fleet.remove(next(iter(self.fleet.jobs)))
        assert self.compare(set(self.fleet.changed)) == 1

    def lose(self) -> None:
        """Lose every tenth node."""
        lost = list(self.fleet.hosts)[::10]
        count = sum(len(self.fleet.hosts[id].job_ids) for id in lost)
        for id in lost:
            self.fleet.remove_host(id)
        assert self.compare(set(self.fleet.changed)) == count


def seconds(act: Callable[[], object]) -> float:
    """Return the CPU time that `act` takes: other work on the machine is not counted."""
    began = time.process_time()
    act()
    return time.process_time() - began


def measure(part: float) -> dict[str, float]:
    """Return what each of `SERIES` takes, in seconds; of events the median."""
    simulation = Simulation(part)
    gc.collect()
    took = {"compare": min(seconds(lambda: simulation.compare(simulation.wanted)) for _ in range(3))}
    took["event"] = median(seconds(simulation.event) for _ in range(EVENTS))
    took["lose"] = seconds(simulation.lose)
    return took


def check_growth() -> None:
    """Assert that the cost of an event is independent of the cluster's size, and that the other costs are linear."""
    factor = 8
    rounds = [(measure(0.01), measure(0.01 * factor)) for _ in range(5)]
    # The best of five rounds filters out changes of CPU frequency. Quadratic growth would show in all of them.
    growth = {name: min(large[name] / small[name] for small, large in rounds) for name in SERIES}
    assert growth["event"] < factor / 2, growth
    assert growth["compare"] < factor * 3, growth  # quadratic growth would be factor * 8
    assert growth["lose"] < factor * 4, growth


def draw(found: dict[int, dict[str, float]]) -> str:
    """Return lines over the number of jobs, both axes logarithmic."""
    left, right, top, bottom = 70, 480, 30, 300
    times = [took for each in found.values() for took in each.values()]
    low, high = math.floor(math.log10(min(times))), math.ceil(math.log10(max(times)))
    first, last = math.log10(min(found)), math.log10(max(found))

    def x(jobs: int) -> float:
        return round(left + (math.log10(jobs) - first) / (last - first) * (right - left), 1)

    def y(took: float) -> float:
        return round(bottom - (math.log10(took) - low) / (high - low) * (bottom - top), 1)

    out = [
        '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 860 350" width="860" height="350">',
        f"<style>{STYLE} polyline {{ fill: none; stroke: #2f81c7; stroke-width: 2 }}</style>",
        '<rect class="card" x=".5" y=".5" width="859" height="349" rx="8"/>',
    ]
    for power in range(low, high + 1):
        text = f"{10**power:g} s" if power >= 0 else f"{10 ** (power + 3):g} ms"
        out.append(f'<line class="grid" x1="{left}" x2="{right}" y1="{y(10**power)}" y2="{y(10**power)}"/>')
        out.append(f'<text class="axis" x="{left - 8}" y="{y(10**power) + 4}" text-anchor="end">{text}</text>')
    for jobs in found:
        out.append(f'<text class="axis" x="{x(jobs)}" y="{bottom + 20}" text-anchor="middle">{jobs:,}</text>')
    out.append(f'<text class="axis" x="{(left + right) / 2}" y="{bottom + 38}" text-anchor="middle">jobs</text>')
    label_y = float(top)
    for name, text in sorted(SERIES.items(), key=lambda each: -found[max(found)][each[0]]):
        points = " ".join(f"{x(jobs)},{y(took[name])}" for jobs, took in found.items())
        end = found[max(found)][name]
        ms = f"{end * 1000:.0f}" if end > 0.001 else f"{end * 1000:.2f}"
        out.append(f'<polyline points="{points}"/>')
        label_y = max(label_y + 18, y(end) + 4)
        out.append(f'<text x="{right + 10}" y="{label_y}">{ms} ms: {text}</text>')
    return "\n".join([*out, "</svg>", ""])


def main() -> None:
    check_growth()
    found = {}
    for part in PARTS:
        jobs = round(APPS * part) * JOBS_PER_APP
        found[jobs] = measure(part)
        print(
            f"{round(NODES * part):5} nodes {jobs:6} jobs", *(f"{n} {s * 1000:.3f} ms" for n, s in found[jobs].items())
        )
    PLOT.write_text(draw(found))


if __name__ == "__main__":
    main()
