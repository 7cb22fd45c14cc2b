"""Compare an idle node's memory with that of the last version without users, metrics history and the dashboard."""

from __future__ import annotations

import subprocess

from bench.idle import SETTLE_S, interruptible_sleep, running_platform
from bench.measure import Row, row
from bench.sleep import memory_mib
from vagrant.lab.apps import set_up_user
from vagrant.lab.sandbox import ROOT, open_sandbox


def baseline_commit() -> str:
    """Return the parent of the commit that added the libraries for sign-in."""
    command = ["git", "log", "--format=%P", "-Swebauthn==", "--", "pyproject.toml"]
    return subprocess.check_output(command, cwd=ROOT, text=True).split()[-1]


def measure(_: int) -> list[Row]:
    """Print the memory per component, and return the row `dashboard_idle_pss`."""
    with open_sandbox("b") as baseline:
        set_up_user(baseline)
        baseline.run("git", "clone", "-q", "--no-checkout", str(ROOT), "source")
        baseline.run("git", "-C", "source", "checkout", "-q", baseline_commit())
        baseline.run("make", "-C", "source", "up")
        with running_platform() as lab:
            interruptible_sleep(2 * SETTLE_S)
            current_mib, baseline_mib = memory_mib(lab), memory_mib(baseline)
    for name in sorted(current_mib):
        print(f"dashboard_idle: {name:<12} {current_mib[name]:>6.1f} MiB, before {baseline_mib[name]:>6.1f}")
    return [row("dashboard_idle_pss", [current_mib.total()], [baseline_mib.total()], "before the dashboard", "MiB")]
