"""Print build output in the format of Heroku's buildpacks.

Steps start with an arrow. Details are indented by seven spaces. Warnings and errors start with `!`. The output of
other programs starts with `|`, and git-receive folds it.
"""

from __future__ import annotations

import subprocess
import sys
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from buildpack.builder.errors import BuildError

STEP_PREFIX = "-----> "
DETAIL_PREFIX = "       "
WARNING_PREFIX = " !     "
TOOL_PREFIX = "     | "
failure_lines: deque[str] = deque(maxlen=80)
"""The last lines of output of the most recent program, if it failed."""


def _print(prefix: str, text: str) -> None:
    for line in text.splitlines() or [""]:
        sys.stdout.write(f"{prefix}{line}".rstrip() + "\n")
    sys.stdout.flush()


def step(text: str) -> None:
    """Print the heading of a build step."""
    _print(STEP_PREFIX, text)


def detail(text: str) -> None:
    """Print a detail of the current step."""
    _print(DETAIL_PREFIX, text)


def tool_line(text: str) -> None:
    """Print a line as if a program had printed it."""
    _print(TOOL_PREFIX, text)


def warn(text: str) -> None:
    """Print a warning."""
    _print(WARNING_PREFIX, text)


def print_error(error: BuildError) -> None:
    """Print the error that ended the build, and its hint."""
    _print(WARNING_PREFIX, error.message)
    if error.hint:
        _print(WARNING_PREFIX, error.hint)


def run(
    command: Sequence[str],
    *,
    cwd: Path,
    environment: Mapping[str, str],
    prefix: str = TOOL_PREFIX,
    silent: bool = False,
    captured_lines: list[str] | None = None,
    on_line: Callable[[str], None] | None = None,
    rewrite: Callable[[str], str | None] = lambda line: line,
) -> int:
    """Run a program, print its stdout and stderr with `prefix` on each line, and return its exit status.

    With `silent`, the output is printed only if the program fails. Every line is also appended to `captured_lines` and
    passed to `on_line`, if given. `rewrite` returns what is printed for a line, or None to omit it.
    Raises `BuildError` if the program cannot be started.
    """
    buffered_lines: list[str] = []
    failure_lines.clear()
    try:
        process = subprocess.Popen(
            command,
            cwd=cwd,
            env={**environment, "PWD": str(cwd)},  # Yarn's built-in shell does not set PWD
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            encoding="utf-8",
            errors="replace",
        )
    except OSError as error:
        raise BuildError(f"Failed to start {command[0]}: {error.strerror}") from error
    with process:
        assert process.stdout is not None
        for line in process.stdout:
            failure_lines.append(line)
            if on_line is not None:
                on_line(line)
            if captured_lines is not None:
                captured_lines.append(line)
            if (shown_line := rewrite(line)) is None:
                continue
            if silent:
                buffered_lines.append(shown_line)
            else:
                _print(prefix, shown_line.rstrip("\r\n"))
    if process.returncode == 0:
        failure_lines.clear()
    else:
        for line in buffered_lines:
            _print(prefix, line.rstrip("\r\n"))
    return process.returncode
