"""Run a fuzz target on mutated inputs and save the inputs that cause failures.

A target has seeds, a structure-aware mutator and a `run` method. `run` returns a short label for the outcome, such as
the error class, and raises on a bug. The search is guided by coverage if atheris is installed, and otherwise by new
outcome labels.

One finding is saved for each failure location, as `findings/TARGET/NAME`. To add a target, write a class in this
package and list it in `TARGETS` in `__main__`.
"""

from __future__ import annotations

import hashlib
import os
import random
import sys
import time
import traceback
from collections.abc import Iterable
from pathlib import Path
from typing import Protocol

FUZZ_DIR = Path(__file__).parent
CORPUS_DIR = FUZZ_DIR / "corpus"


class FuzzTarget(Protocol):
    """A parser to fuzz."""

    def open(self) -> None: ...
    def close(self) -> None: ...
    def seeds(self) -> Iterable[bytes]: ...
    def mutate(self, data: bytes, rng: random.Random) -> bytes: ...
    def run(self, data: bytes) -> str: ...


class InvariantViolation(AssertionError):
    """An invariant was violated."""


class FuzzSession:
    """Runs inputs, counts their outcomes and saves findings."""

    def __init__(self, name: str, target: FuzzTarget, directory: Path) -> None:
        self.target = target
        self.directory = directory / name
        self.input_count = 0
        self.outcomes: dict[str, int] = {}
        self.findings: dict[str, str] = {}
        self.slowest_s = 0.0
        self.start_s = time.monotonic()

    def run(self, data: bytes) -> bool:
        """Run one input and return whether its outcome is new."""
        self.input_count += 1
        start_s = time.monotonic()
        try:
            outcome = self.target.run(data)
        except Exception as error:
            self._save_finding(data, error)
            return False
        self.slowest_s = max(self.slowest_s, time.monotonic() - start_s)
        self.outcomes[outcome] = self.outcomes.get(outcome, 0) + 1
        return self.outcomes[outcome] == 1

    def _save_finding(self, data: bytes, error: Exception) -> None:
        frames = traceback.extract_tb(error.__traceback__)
        location = "|".join(f"{Path(frame.filename).name}:{frame.lineno}" for frame in frames[-3:])
        key = f"{type(error).__name__}|{location}"
        if key in self.findings:
            return
        name = hashlib.sha256(key.encode()).hexdigest()[:12]
        self.findings[key] = name
        self.directory.mkdir(parents=True, exist_ok=True)
        (self.directory / name).write_bytes(data)
        text = "".join(traceback.format_exception(error))
        (self.directory / f"{name}.txt").write_text(text)
        print(f"FINDING {name} of {len(data)} bytes\n{text[-1500:]}", flush=True)

    def report(self) -> str:
        elapsed_s = time.monotonic() - self.start_s
        outcomes = ", ".join(
            f"{outcome} {count}" for outcome, count in sorted(self.outcomes.items(), key=lambda x: -x[1])[:12]
        )
        return (
            f"{self.input_count} inputs in {elapsed_s:.0f} s ({self.input_count / max(elapsed_s, 0.001):.0f}/s), "
            f"slowest {self.slowest_s * 1000:.0f} ms, {len(self.outcomes)} outcomes ({outcomes}), "
            f"{len(self.findings)} findings"
        )


def replay(name: str, target: FuzzTarget) -> int:
    """Run every seed and every input in the saved corpus, and return their number."""
    count = 0
    for data in (*target.seeds(), *(path.read_bytes() for path in sorted((CORPUS_DIR / name).glob("*")))):
        target.run(data)
        count += 1
    return count


def search(session: FuzzSession, duration_s: float, seed: int) -> None:
    """Mutate known inputs, and keep each one that produces a new outcome."""
    rng = random.Random(seed)
    inputs = list(session.target.seeds())
    for data in inputs:
        session.run(data)
    deadline_s, last_report_s = time.monotonic() + duration_s, time.monotonic()
    while time.monotonic() < deadline_s:
        data = rng.choice(inputs)
        for _ in range(rng.choice((1, 1, 2, 3, 5))):
            data = session.target.mutate(data, rng)
        if session.run(data) and len(inputs) < 5000:
            inputs.append(data)
        if time.monotonic() - last_report_s > 30:
            last_report_s = time.monotonic()
            print(session.report(), flush=True)


def search_by_coverage(session: FuzzSession, duration_s: float, seed: int, corpus_dir: Path) -> None:
    """Fuzz with libFuzzer through atheris. This never returns, because libFuzzer exits the process."""
    import atheris

    corpus_dir.mkdir(parents=True, exist_ok=True)
    session.directory.parent.mkdir(parents=True, exist_ok=True)
    for data in session.target.seeds():
        (corpus_dir / hashlib.sha256(data).hexdigest()[:16]).write_bytes(data)

    def mutate(data: bytes, size_max_bytes: int, mutation_seed: int) -> bytes:
        rng = random.Random(mutation_seed)
        if rng.random() < 0.25:
            return bytes(atheris.Mutate(data, size_max_bytes))
        for _ in range(rng.choice((1, 1, 2, 4))):
            data = session.target.mutate(data, rng)
        return data[:size_max_bytes]

    last_report_s = [time.monotonic()]

    def run_one(data: bytes) -> int:
        session.run(data)
        now_s = time.monotonic()
        is_finished = now_s - session.start_s > duration_s
        if now_s - last_report_s[0] > 60 or is_finished:
            last_report_s[0] = now_s
            print(session.report(), flush=True)
        if is_finished:
            os._exit(1 if session.findings else 0)  # libFuzzer's own exit would skip the report and status.
        return 0

    flags = [
        f"-seed={seed or 1}",
        "-max_len=65536",
        "-timeout=60",
        "-rss_limit_mb=1500",
        "-len_control=0",
        "-verbosity=0",
    ]
    flags += [f"-artifact_prefix={session.directory}-"]
    atheris.Setup([sys.argv[0], *flags, str(corpus_dir)], run_one, custom_mutator=mutate)
    atheris.Fuzz()
