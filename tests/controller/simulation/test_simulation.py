"""A sample of the simulation's seeds. `make simulation` runs 10,000."""

from __future__ import annotations

import subprocess
import sys

import pytest

from vagrant.lab.sandbox import ROOT


def run_seeds(first: int, count: int) -> list[str]:
    """Return the line of each seed, which includes the digest of its requests."""
    command = [sys.executable, "-m", "tests.controller.simulation.run", f"--seed={first}", f"--count={count}"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout.splitlines()[:count]


def test_invariants_hold_and_seeds_replay_exactly_in_another_process() -> None:
    assert run_seeds(1, 60)[50:] == run_seeds(51, 10)


@pytest.mark.slow
@pytest.mark.parametrize("first", range(100, 1100, 100))
@pytest.mark.campaign
def test_invariants_hold_for_more_seeds(first: int) -> None:
    run_seeds(first, 100)
