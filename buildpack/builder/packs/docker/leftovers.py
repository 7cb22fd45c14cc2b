"""End the processes that a finished step has left running.

Docker runs each step in a PID namespace of its own, so a daemon ends with the step that started it. Our steps run in
a chroot. The daemon would keep its port, and a later step could not start it again.

Source: proc_pid_mountinfo(5).
"""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path

from buildpack.builder import output


def end_leftover_processes() -> None:
    """Kill the processes of the finished steps, and name them.

    buildah unmounts a step's root when the step ends. `mountinfo` lists only the mounts below a process's root, so it
    is then empty for the processes of that step. Every other process has at least its own root there.
    """
    if "FLYNN_APP_ID" not in os.environ:  # Outside a job, such as in a test, /proc shows other programs too.
        return
    names = set()
    for process_dir in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # The process has ended.
            if not (process_dir / "mountinfo").read_bytes():
                names.add((process_dir / "comm").read_text(errors="replace").strip())
                os.kill(int(process_dir.name), signal.SIGKILL)
    if names:
        output.detail(f"Ended what an earlier step had left running: {', '.join(sorted(names))}")
