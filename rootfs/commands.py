"""Runs the small programs of every Debian, such as rm and cp, for what they do better than we would. Blocking."""

from __future__ import annotations

import subprocess
from pathlib import Path


def run(*command: str | Path) -> subprocess.CompletedProcess[str]:
    """Run one to its end and return what it said, in English.

    It dies with the thread that waits for it, so that none works on files behind the next daemon's back.
    """
    return subprocess.run(
        ["setpriv", "--pdeathsig", "KILL", *command],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        errors="replace",
        check=False,
        env={"LC_ALL": "C", "PATH": "/usr/sbin:/sbin:/usr/bin:/bin"},
    )
