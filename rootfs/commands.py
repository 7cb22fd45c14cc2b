"""Run standard system utilities such as rm and cp."""

from __future__ import annotations

import subprocess
from pathlib import Path

LOW_PRIORITY = ("nice", "-n", "5")
"""The command prefix for bulk work that someone waits for. It gets a third of the default CPU weight."""
ENVIRONMENT = {"LC_ALL": "C", "PATH": "/usr/sbin:/sbin:/usr/bin:/bin"}


def run(*command: str | Path, timeout_s: float | None = None) -> subprocess.CompletedProcess[str]:
    """Run a command to completion in the C locale and capture its output. Blocks.

    The command is killed when the calling thread exits, so it cannot keep changing files after the daemon restarts.
    It is also killed after `timeout_s`, which raises `subprocess.TimeoutExpired`.
    """
    return subprocess.run(
        ["setpriv", "--pdeathsig", "KILL", *command],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        errors="replace",
        check=False,
        env=ENVIRONMENT,
        timeout=timeout_s,
    )
