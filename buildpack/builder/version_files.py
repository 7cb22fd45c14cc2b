"""Read the files in which version managers pin the versions of languages and tools.

As with those managers, a file applies to its directory and to all directories below it, and the nearest one wins.

Source: the documentation of mise ("Configuration"), asdf (".tool-versions") and SDKMAN ("Env Command").
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from pathlib import Path

from buildpack.builder import context, output

_TOOL_BY_FILE = {
    ".nvmrc": "node",
    ".node-version": "node",
    ".bun-version": "bun",
    ".python-version": "python",
    ".ruby-version": "ruby",
    ".java-version": "java",
    ".go-version": "go",
    ".php-version": "php",
}
_MISE_FILES = (
    ".mise.toml",
    "mise.toml",
    ".mise/config.toml",
    "mise/config.toml",
    ".config/mise.toml",
    ".config/mise/config.toml",
)
_LIST_FILES = (".tool-versions", ".sdkmanrc")
FILE_NAMES = (*_TOOL_BY_FILE, *_MISE_FILES, *_LIST_FILES)
"""In order of precedence within one directory."""
_TOOL_BY_ALIAS = {"nodejs": "node", "golang": "go"}
_LIST_LINE = re.compile(r"^[ \t]*(\w[^\s=#]*)[ \t=]+([^\s#]+)", re.MULTILINE)
_NUMBER = re.compile(r"(?:v|prefix:|ruby-|c?python-)?(\d+(?:\.\d+){0,2})(?:-p\d+|(?:\.x)+)?")
_JAVA_NUMBER = re.compile(r"(?:[a-z][a-z0-9]*-)*(?:1\.)?(\d+)(?:\D.*)?")
"""The major version in `temurin-21.0.2+13`, `21.0.2-tem` or `1.8`."""
_ALIAS = re.compile(r"latest|stable|system|node|\*|lts.*", re.IGNORECASE)


@dataclass(frozen=True)
class VersionPin:
    """The version that a file requests for a tool. `text` is as written, such as `v22.12.0`, `lts` or `pypy3.10`."""

    tool: str
    text: str
    file_name: str

    @property
    def number(self) -> str:
        """The version as one to three numbers, or an empty string for an alias or another implementation."""
        match = (_JAVA_NUMBER if self.tool == "java" else _NUMBER).fullmatch(self.text)
        return match[1] if match else ""

    @property
    def is_alias(self) -> bool:
        """Whether it is a name such as `latest` or `lts/*`, whose version changes over time."""
        return _ALIAS.fullmatch(self.text) is not None

    def __str__(self) -> str:
        return f"{self.tool[:60]} {self.text[:60]} in {self.file_name}"


def read_pins(app: Path) -> dict[str, VersionPin]:
    """Return the pin that applies to the app's directory for each tool, by the tool's name in mise."""
    pins: dict[str, VersionPin] = {}
    for directory in (app, *app.parents):
        for name in FILE_NAMES:
            for written_tool, text in _entries(directory, name):
                tool = _TOOL_BY_ALIAS.get(written_tool, written_tool)
                pins.setdefault(tool, VersionPin(tool, text, name))
    return pins


def pinned_number(app: Path, tool: str) -> str:
    """Return the `VersionPin.number` of a tool, or an empty string if it has no pin."""
    pin = read_pins(app).get(tool)
    return pin.number if pin else ""


def _entries(directory: Path, name: str) -> Iterator[tuple[str, str]]:
    """Yield each tool of a file with its version. Of several versions, the managers run the first one."""
    file = directory / name
    if name in _TOOL_BY_FILE:
        if text := context.first_line(file):
            yield _TOOL_BY_FILE[name], text
    elif name in _LIST_FILES:
        yield from _LIST_LINE.findall(context.read_optional(file))
    else:
        yield from _mise_entries(file)


def _mise_entries(file: Path) -> Iterator[tuple[str, str]]:
    try:
        tools = context.section(tomllib.loads(context.read_optional(file)), "tools")
    except tomllib.TOMLDecodeError:
        # A build reads this file several times, so a warning from here would be repeated. But it lists the pins of the
        # tools that it does not install exactly once, and this entry makes the broken file appear in that list.
        yield "every tool", "(the file is not valid TOML)"
        return
    for tool, versions in tools.items():
        first = versions[0] if isinstance(versions, list) and versions else versions
        version = first.get("version", "") if isinstance(first, dict) else first
        yield tool.removeprefix("core:"), str(version)


def warn_if_overridden(app: Path, tool: str, used_version: str) -> None:
    """Warn if the build uses another major or minor version of a tool than the app has pinned."""
    pin = read_pins(app).get(tool)
    if pin is None or pin.is_alias:
        return
    if not pin.number:
        output.warn(f"{pin} is not a plain version number. This build uses {used_version}.")
    elif any(pinned != used for pinned, used in zip(pin.number.split(".")[:2], used_version.split("."), strict=False)):
        output.warn(f"Ignoring {pin}, because another file or a variable selects {used_version}.")


def warn_of_other_tools(app: Path, installed_tools: Collection[str]) -> None:
    """Name the pins of all tools but those whose versions this build selects."""
    if ignored_pins := [str(pin) for tool, pin in read_pins(app).items() if tool not in installed_tools]:
        output.warn(f"These versions have no effect on this build: {', '.join(ignored_pins)}")
