"""The real hostd and discovery daemons with failing tasks. Run `launcher_command` in place of `hostd daemon`.

On SIGUSR1, a daemon makes the tasks named in the fault file raise on each pass. Such a task runs at once, even if it
is not due or has ended. Retries and recovery take a fraction of their usual time.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from discovery.kit import supervisor as supervisor_module
from discovery.kit import workqueue
from discovery.kit.backoff import Backoff
from discovery.kit.supervisor import Supervisor
from tests.support.task_faults import TaskFaults, task_faults


def listen_for_faults(patch: pytest.MonkeyPatch, faults: TaskFaults, fault_file: Path) -> None:
    triggers: dict[str, Callable[[], object]] = {}
    start, queue = Supervisor.start, Supervisor.queue

    def on_signal() -> None:
        names = fault_file.read_text().splitlines()
        faults.set(*names)
        for name in names:
            triggers[name]()

    def recording_start(supervisor: Supervisor, name: str, *args: Any, **options: Any) -> asyncio.Task[None]:
        task = start(supervisor, name, *args, **options)
        triggers[name] = lambda: task.done() and start(supervisor, name, *args, **options)
        return task

    def recording_queue(supervisor: Supervisor, name: str, *args: Any, **options: Any) -> workqueue.WorkQueue:
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, on_signal)
        work_queue = queue(supervisor, name, *args, **options)
        triggers[name] = work_queue.wake
        return work_queue

    patch.setattr(Supervisor, "start", recording_start)
    patch.setattr(Supervisor, "queue", recording_queue)
    patch.setattr(Backoff, "delay_s", lambda *_: 0.05)
    patch.setattr(supervisor_module, "STABLE_AFTER_S", 0.3)


def main(fault_file: str, *discovery_flags: str) -> int:
    with task_faults() as faults, pytest.MonkeyPatch.context() as patch:
        listen_for_faults(patch, faults, Path(fault_file))
        if discovery_flags:
            from discovery import daemon

            return daemon.main(discovery_flags)
        from hostd.cli.main import main as hostd_main
        from hostd.node import checks, discovery_process

        command = (sys.executable, *sys.orig_argv[1:])
        patch.setattr(
            discovery_process, "command_prefix", lambda config: (*command, f"--state-dir={config.discovery_state_dir}")
        )
        patch.setattr(checks, "STORE_TASK_CHECK_INTERVAL_S", 0.5)
        return hostd_main(["daemon"])


def launcher_command(fault_file: Path) -> list[str]:
    """Return the command that runs `main` from any directory and with any environment."""
    root = str(Path(__file__).parents[2])
    code = f"import sys; sys.path.insert(0, {root!r}); from {__name__} import main; sys.exit(main(*sys.argv[1:]))"
    return [sys.executable, "-c", code, str(fault_file)]
