"""Prints for the pusher from inside the build job, as Heroku's buildpacks do; standard library only.

A step begins with an arrow, its details are indented by seven spaces, an exclamation mark stands before errors.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from buildpack.builder.errors import BuildRefused

ARROW = "-----> "
INDENT = "       "
MARK = " !     "


def _say(prefix: str, text: str) -> None:
    for line in text.splitlines() or [""]:
        sys.stdout.write(f"{prefix}{line}".rstrip() + "\n")
    sys.stdout.flush()


def step(text: str) -> None:
    _say(ARROW, text)


def detail(text: str) -> None:
    """Add to the current step."""
    _say(INDENT, text)


def warn(text: str) -> None:
    """Warn of a likely problem."""
    _say(MARK, text)


def refuse(error: BuildRefused) -> None:
    """Show why there will be no slug."""
    _say(MARK, error.message)
    if error.hint:
        _say(MARK, error.hint)


def follow(
    command: Sequence[str],
    *,
    cwd: Path,
    environment: Mapping[str, str],
    prefix: str = INDENT,
    silent: bool = False,
    heard: list[str] | None = None,
) -> int:
    """Run a program, show both its streams line by line behind `prefix`, and return its exit status.

    With `silent` the output is shown only if the program fails; `heard` gets it in any case. Raises `BuildRefused` if
    it cannot be started.
    """
    kept: list[str] = []
    try:
        process = subprocess.Popen(
            command,
            cwd=cwd,
            env=dict(environment),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            encoding="utf-8",
            errors="replace",
        )
    except OSError as error:
        raise BuildRefused(f"{command[0]} cannot be started: {error.strerror}") from error
    with process:
        assert process.stdout is not None
        for line in process.stdout:
            if heard is not None:
                heard.append(line)
            if silent:
                kept.append(line)
            else:
                _say(prefix, line.rstrip("\r\n"))
    if process.returncode != 0:
        for line in kept:
            _say(prefix, line.rstrip("\r\n"))
    return process.returncode
