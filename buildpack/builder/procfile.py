"""Reads a Procfile: one `type: command` a line, blank lines and lines that begin with `#` aside.

Anything else is an error, because a Procfile that was half understood would run half an app. Called by `compile` and
`packs`; standard library only.
"""

from __future__ import annotations

import re
from pathlib import Path

from buildpack.builder.errors import BuildRefused

_TYPE = re.compile(r"[a-z0-9](?:[a-z0-9_-]{0,30}[a-z0-9])?", re.IGNORECASE)  # as controller.types parses it
_HINT = "each line is `type: command`, for example `web: node server.js`"


def read(app: Path) -> dict[str, str]:
    """Return the types of an app's Procfile, none if it has no Procfile. Raises `BuildRefused`."""
    try:
        return parse((app / "Procfile").read_bytes())
    except FileNotFoundError:
        return {}
    except OSError as error:
        raise BuildRefused(f"Procfile cannot be read: {error.strerror}", "it must be a text file") from error


def parse(raw: bytes) -> dict[str, str]:
    """Return the command of each process type, in the file's order. Raises `BuildRefused`, naming the line."""
    try:
        text = raw.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        number = raw[: error.start].count(b"\n") + 1
        raise BuildRefused(f"Procfile line {number}: not UTF-8 text", _HINT) from error
    types: dict[str, str] = {}
    for number, line in enumerate(text.splitlines(), 1):
        if line.strip() and not line.lstrip().startswith("#"):
            name, command = _entry(number, line)
            if name in types:
                raise BuildRefused(f"Procfile line {number}: process type {name!r} is declared twice", _HINT)
            types[name] = command
    return types


def _entry(number: int, line: str) -> tuple[str, str]:
    name, colon, command = line.partition(":")
    name, command = name.strip(), command.strip()
    if not colon:
        raise BuildRefused(f"Procfile line {number}: no colon in {_short(line)}", _HINT)
    if not _TYPE.fullmatch(name):
        raise BuildRefused(
            f"Procfile line {number}: {_short(name)} is not a process type",
            "a process type is 1 to 32 letters, digits, dashes and underscores",
        )
    if not command:
        raise BuildRefused(f"Procfile line {number}: no command after {name!r}", _HINT)
    if "\0" in command:
        raise BuildRefused(f"Procfile line {number}: a zero byte in the command", _HINT)
    return name, command


def _short(text: str) -> str:
    return repr(text.strip() if len(text.strip()) <= 60 else text.strip()[:57] + "...")
