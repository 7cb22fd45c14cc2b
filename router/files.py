"""Wait for changes of files without polling.

This uses `F_NOTIFY`, because the standard library has no inotify. Source: fcntl(2), "File and directory change
notification (dnotify)".
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import signal
from collections.abc import Callable
from pathlib import Path

POLL_INTERVAL_S = 1.0
"""Only for a kernel without dnotify."""
_SIGNAL = signal.SIGURG
"""It is ignored by default, so a late one cannot end the process."""


async def watch_directory(directory: Path, on_change: Callable[[], object]) -> None:
    """Call `on_change` at first, and whenever a file is created in the directory or renamed into it.

    A process can run only one watch at a time. Raises `OSError`.
    """
    loop = asyncio.get_running_loop()
    with contextlib.ExitStack() as stack:
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        stack.callback(os.close, descriptor)
        loop.add_signal_handler(_SIGNAL, on_change)
        stack.callback(loop.remove_signal_handler, _SIGNAL)
        fcntl.fcntl(descriptor, fcntl.F_SETSIG, _SIGNAL)
        try:
            fcntl.fcntl(descriptor, fcntl.F_NOTIFY, fcntl.DN_CREATE | fcntl.DN_MULTISHOT)
        except OSError:
            while True:
                on_change()
                await asyncio.sleep(POLL_INTERVAL_S)
        on_change()
        await asyncio.Future()
