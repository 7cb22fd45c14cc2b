"""Compare benchmarks between two checkouts: `python -m bench.tools.compare CHECKOUT BENCHMARK...` (requires root).

Each checkout runs its own version of the benchmark with the Python of its `.venv`. The two alternate round by round, so
that background load affects both equally. The baselines must already have been installed by `bench/run`.
"""

from __future__ import annotations

import argparse
import json
import subprocess
from pathlib import Path

from bench.main import BENCHMARKS, ROOT, UNSHARE_COMMAND
from bench.measure import Row, format_table, row

# Runs in both checkouts, so it uses only the API common to all versions of `bench.measure`. It prints `null` and waits
# for a line before each measurement, and prints all samples at the end.
_WORKER_SCRIPT = """
import functools, importlib, json, os, sys
from bench import measure

interleave, row, samples = measure.interleave, measure.row, {}
parent = os.fdopen(os.dup(1), "w", buffering=1)
os.dup2(2, 1)

def run_when_signaled(arm):
    print("null", file=parent)
    input()
    return arm()

def synchronized_interleave(arms, rounds):
    return interleave({name: functools.partial(run_when_signaled, arm) for name, arm in arms.items()}, rounds)

def recording_row(name, hostd_samples, baseline_samples, baseline_name, unit, *args):
    samples[name] = hostd_samples, unit
    return row(name, hostd_samples, baseline_samples, baseline_name, unit, *args)

measure.interleave, measure.row = synchronized_interleave, recording_row
importlib.import_module("bench." + sys.argv[1]).measure(int(sys.argv[2]))
print(json.dumps(samples), file=parent)
"""


_Samples = dict[str, tuple[list[float], str]]
"""The values and their unit, by row name."""


def _start_worker(checkout: Path, benchmark: str, rounds: int) -> subprocess.Popen[str]:
    wrapper = UNSHARE_COMMAND if BENCHMARKS[benchmark].needs_mount_namespace else ()
    command = [*wrapper, ".venv/bin/python", "-c", _WORKER_SCRIPT, benchmark, str(rounds)]
    return subprocess.Popen(command, cwd=checkout, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)


def compare(other_checkout: Path, benchmark: str, rounds: int) -> list[Row]:
    """Return a benchmark's rows, with the other checkout as the baseline.

    Raises:
        RuntimeError: The benchmark failed in one of the checkouts.
    """
    with (
        _start_worker(ROOT, benchmark, rounds) as current_worker,
        _start_worker(other_checkout, benchmark, rounds) as other_worker,
    ):

        def read_samples(worker: subprocess.Popen[str]) -> _Samples:
            """Wait until the worker pauses or finishes. The result is empty if it has only paused."""
            assert worker.stdout is not None
            if not (line := worker.stdout.readline()):
                raise RuntimeError(f"{benchmark} failed in {ROOT if worker is current_worker else other_checkout}")
            return json.loads(line) or {}

        order = [current_worker, other_worker]
        samples = {worker: read_samples(worker) for worker in order}
        while not samples[current_worker]:
            order.reverse()
            for worker in order:
                assert worker.stdin is not None
                worker.stdin.write("\n")
                samples[worker] = read_samples(worker)
    return [
        row(name, values, samples[other_worker][name][0], other_checkout.name, unit)
        for name, (values, unit) in samples[current_worker].items()
    ]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.tools.compare", description=__doc__)
    parser.add_argument("checkout", type=Path, help="another checkout, in which `make deps` has been run")
    parser.add_argument("benchmarks", nargs="+", choices=BENCHMARKS)
    parser.add_argument("--rounds", type=int, default=20)
    args = parser.parse_args()
    rows = []
    for benchmark in args.benchmarks:
        rows += compare(args.checkout, benchmark, args.rounds)
    print(format_table(rows))


if __name__ == "__main__":
    main()
