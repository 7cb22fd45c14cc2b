"""Compare the CPU usage of an idle node with that of the last release. Both run at the same time."""

from __future__ import annotations

from collections import defaultdict

from bench.idle import current_and_baseline_nodes, measure_cpu_percent, platform_processes, wait_until_settled
from bench.measure import BASELINE_RELEASE, Row, row


def measure(rounds: int) -> list[Row]:
    """Print the mean usage per component, and return the row `idle_cpu_release`."""
    with current_and_baseline_nodes() as (current, baseline):
        wait_until_settled(current, baseline)
        current_processes = platform_processes(current)
        processes = current_processes + platform_processes(baseline)
        samples = [measure_cpu_percent(processes) for _ in range(rounds)]
    split = len(current_processes)
    current_percent, baseline_percent = defaultdict[str, float](float), defaultdict[str, float](float)
    for index, process in enumerate(processes):
        by_component = current_percent if index < split else baseline_percent
        by_component[process.name] += sum(sample[index] for sample in samples) / rounds
    for name in sorted(current_percent | baseline_percent):
        print(
            f"idle_release: {name:<12} {current_percent[name]:>6.3f} % of a core, before {baseline_percent[name]:>6.3f}"
        )
    current_totals = [sum(sample[:split]) for sample in samples]
    baseline_totals = [sum(sample[split:]) for sample in samples]
    return [row("idle_cpu_release", current_totals, baseline_totals, f"release {BASELINE_RELEASE}", "% core")]
