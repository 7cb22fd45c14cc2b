"""Compare the memory of an idle node with that of the last release. Both run at the same time."""

from __future__ import annotations

from bench.idle import current_and_baseline_nodes, wait_until_settled
from bench.measure import BASELINE_RELEASE, Row, row
from bench.sleep import memory_mib


def measure(_: int) -> list[Row]:
    """Print the memory per component, and return the row `idle_pss_release`."""
    with current_and_baseline_nodes() as (current, baseline):
        wait_until_settled(current, baseline)
        current_mib, baseline_mib = memory_mib(current), memory_mib(baseline)
    for name in sorted(current_mib | baseline_mib):
        print(f"idle_memory: {name:<12} {current_mib[name]:>6.1f} MiB, before {baseline_mib[name]:>6.1f}")
    return [
        row("idle_pss_release", [current_mib.total()], [baseline_mib.total()], f"release {BASELINE_RELEASE}", "MiB")
    ]
