"""Interleaved measurement of our implementation and a baseline, and storage of the results.

An arm is one side of a comparison: a callable that performs one round and returns its result.
"""

from __future__ import annotations

import json
import statistics
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TypeVar

import msgspec

from bench.support.interrupts import raise_if_interrupted

T = TypeVar("T")
RESULTS_PATH = Path(__file__).parent / "results.json"
BASELINE_RELEASE = "1.0.0"
"""The release that benchmarks compare with if there is no comparable product."""


@dataclass(frozen=True)
class Row:
    """One entry of results.json.

    `ratio` is the median of hostd/baseline over all rounds. `ratio_quartiles` is its Q1 and Q3.
    """

    name: str
    value: float
    baseline_value: float
    baseline_name: str
    ratio: float
    unit: str
    runs: int
    ratio_quartiles: tuple[float, float]


def quartiles(values: list[float]) -> tuple[float, float]:
    if len(values) < 2:
        return values[0], values[0]
    low, _, high = statistics.quantiles(values, n=4, method="inclusive")
    return low, high


def row(
    name: str, hostd_samples: list[float], baseline_samples: list[float], baseline_name: str, unit: str, runs: int = 0
) -> Row:
    """Build a row from samples that are paired by round. `runs` defaults to the number of rounds."""
    ratios = [a / b for a, b in zip(hostd_samples, baseline_samples, strict=True)]
    low, high = quartiles(ratios)
    return Row(
        name=name,
        value=round(statistics.median(hostd_samples), 4),
        baseline_value=round(statistics.median(baseline_samples), 4),
        baseline_name=baseline_name,
        ratio=round(statistics.median(ratios), 3),
        unit=unit,
        runs=runs or len(hostd_samples),
        ratio_quartiles=(round(low, 3), round(high, 3)),
    )


def mean_ms(operation: Callable[[], object], count: int) -> float:
    """Return the mean duration of `count` consecutive calls."""
    started_s = time.perf_counter()
    for _ in range(count):
        operation()
    return (time.perf_counter() - started_s) * 1000 / count


def interleave(arms: Mapping[str, Callable[[], T]], rounds: int) -> dict[str, list[T]]:
    """Warm up each arm once, then run all arms `rounds` times, reversing their order in every other round."""
    for arm in arms.values():
        raise_if_interrupted()
        arm()
    values: dict[str, list[T]] = {name: [] for name in arms}
    for number in range(rounds):
        for name in list(arms) if number % 2 == 0 else reversed(list(arms)):
            raise_if_interrupted()
            values[name].append(arms[name]())
        print(".", end="", file=sys.stderr, flush=True)
    print(file=sys.stderr)
    return values


def pss_mib(pid: int) -> float:
    """Return the proportional set size of a process, in which a page shared by n processes counts as 1/n."""
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("Pss:")) / 1024


def format_table(rows: list[Row]) -> str:
    """Format rows as a plain-text table."""
    header = f"{'name':<20} {'hostd':>10} {'baseline':>10} {'unit':<8} {'ratio':>7} {'quartiles':>15} {'runs':>5}"
    header += "  compared with"
    lines = [header, "-" * len(header)]
    for r in rows:
        spread = f"{r.ratio_quartiles[0]:.2f} .. {r.ratio_quartiles[1]:.2f}"
        numbers = f"{r.value:>10.3f} {r.baseline_value:>10.3f} {r.unit:<8} {r.ratio:>7.2f} {spread:>15} {r.runs:>5}"
        lines.append(f"{r.name:<20} {numbers}  {r.baseline_name}")
    return "\n".join(lines)


def load_results() -> list[Row]:
    """Return the rows of results.json."""
    return msgspec.json.decode(RESULTS_PATH.read_bytes(), type=list[Row])


def save_results(rows: list[Row]) -> None:
    """Write rows to results.json, replacing existing rows with the same names."""
    names = {r.name for r in rows}
    unchanged_rows = [r for r in load_results() if r.name not in names]
    RESULTS_PATH.write_text(json.dumps([asdict(r) for r in unchanged_rows + rows], indent=1) + "\n")
