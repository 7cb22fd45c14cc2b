"""Run a local command in the foreground, as if the shell had started it directly."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from controller.cli.programs import find_program
from discovery.kit.cli import CommandFailed

EXIT_NOT_EXECUTABLE, EXIT_NOT_FOUND = 126, 127
_SIGNAL_POLL_INTERVAL_S = 0.5

if sys.platform == "win32":
    _HANDLED_SIGNALS = (signal.SIGINT, signal.SIGBREAK)

    def _reaches_child(number: int) -> bool:
        return True  # The console signals all its processes.

    def _exit_status(code: int) -> int:
        return code - 2**32 if code >= 2**31 else code  # `sys.exit` takes a signed number.

else:
    _HANDLED_SIGNALS = (signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)

    def _reaches_child(number: int) -> bool:
        """A terminal signals its whole foreground group. Many programs skip their cleanup on a second Ctrl-C."""
        with suppress(OSError), Path("/dev/tty").open("rb", buffering=0) as terminal:
            return number in (signal.SIGINT, signal.SIGQUIT) and os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
        return False

    def _exit_status(code: int) -> int:
        return 128 - code if code < 0 else code


def run_child(command: Sequence[str], variables: Mapping[str, str]) -> int:
    """Run a command with additional variables, and return its exit status, or 128+N if signal N killed it."""
    if sys.platform == "win32":
        variables = {name.upper(): value for name, value in variables.items()}
    child: subprocess.Popen[bytes] | None = None
    early_signals: list[int] = []

    def forward(number: int, _: object) -> None:
        if child is None:
            early_signals.append(number)
        elif not _reaches_child(number):
            child.send_signal(number)

    with ExitStack() as cleanup:
        for number in _HANDLED_SIGNALS:
            if signal.getsignal(number) != signal.SIG_IGN:  # The command inherits that, as `nohup` intends.
                cleanup.callback(signal.signal, number, signal.signal(number, forward))
        child = _start(command, {**os.environ, **variables})
        if early_signals:
            child.terminate()
        # The kernel may give a signal to the tunnels' thread. Its handler then runs only when this thread wakes.
        while True:
            with suppress(subprocess.TimeoutExpired):
                return _exit_status(child.wait(_SIGNAL_POLL_INTERVAL_S))


def _start(command: Sequence[str], env: Mapping[str, str]) -> subprocess.Popen[bytes]:
    program = command[0]
    if sys.platform == "win32":  # It does not find `npm.cmd` by itself, and prefers the working directory.
        is_bare_name = Path(program).name == program
        program = (find_program(program) if is_bare_name else shutil.which(program)) or program
    try:
        # Inherited descriptors stay open, for arguments such as `<(...)`. Python's own are not inheritable.
        return subprocess.Popen([program, *command[1:]], env=env, close_fds=False)
    except OSError as error:
        hint = "the command runs on this computer, and without a shell"
        failure = CommandFailed(f"cannot run {command[0]!r}: {error.strerror}", hint)
        failure.exit_code = EXIT_NOT_FOUND if isinstance(error, FileNotFoundError) else EXIT_NOT_EXECUTABLE
        raise failure from error
