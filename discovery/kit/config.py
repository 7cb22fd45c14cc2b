"""Declare a program's settings once, and read them from a file, the environment and the command line.

Later sources override earlier ones: the default, the TOML file, the variable `PREFIX_NAME`, the option `--name`.
An unknown key in the file is an error, so that a typo is never silently ignored.
"""

from __future__ import annotations

import os
import tomllib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import click

from discovery.wire.errors import Invalid

_Callback = TypeVar("_Callback", bound=Callable[..., Any])
_BOOLEANS = {"1": True, "true": True, "yes": True, "0": False, "false": False, "no": False}


@dataclass(frozen=True)
class Setting:
    """One setting. `parse` converts text to its value, and raises `ValueError` if the text is invalid.

    `former_name` is still accepted in the file and in the environment, so that an update does not break a node.
    """

    name: str
    default: Any
    parse: Callable[[str], Any]
    help: str
    former_name: str = ""

    @property
    def flag(self) -> str:
        """The command-line option, such as `--state-dir`."""
        return "--" + self.name.replace("_", "-")


def setting_options(settings: Sequence[Setting], *, hidden: bool = False) -> Callable[[_Callback], _Callback]:
    """Return a decorator that adds one option per setting to a click command.

    The callback receives each setting as a keyword argument: unparsed text, or `None` if the option was omitted.
    Pass these to `load` as `flags`.
    """

    def decorate(callback: _Callback) -> _Callback:
        for setting in reversed(settings):
            default = "none" if setting.default in ("", None) else setting.default
            text = f"{setting.help}  [default: {default}]"
            callback = click.option(setting.flag, setting.name, metavar="VALUE", help=text, hidden=hidden)(callback)
        return callback

    return decorate


def load(
    settings: Sequence[Setting],
    *,
    prefix: str,
    file: Path | None = None,
    environment: Mapping[str, str] = os.environ,
    flags: Mapping[str, Any] | None = None,
) -> dict[str, Any]:
    """Return the value of every setting by name. A missing file is ignored.

    Raises `Invalid` if the file is malformed or has an unknown key, or if a value is invalid.
    """
    by_name = {setting.name: setting for setting in settings}
    # Current names come last, so they override former ones.
    by_key = {setting.former_name: setting for setting in settings if setting.former_name} | by_name
    content = _read_file(file, by_key) if file is not None and file.exists() else {}
    variables = {f"{prefix}_{key.upper()}": setting.name for key, setting in by_key.items()}
    sources = [
        (str(file), {setting.name: content[key] for key, setting in by_key.items() if key in content}),
        ("the environment", {name: environment[key] for key, name in variables.items() if key in environment}),
        ("the command line", {name: flags[name] for name in by_name if flags and flags.get(name) is not None}),
    ]
    values = {setting.name: setting.default for setting in settings}
    for source, overrides in sources:
        for name, value in overrides.items():
            try:
                values[name] = by_name[name].parse(value) if isinstance(value, str) else value
            except ValueError as error:
                message = f"invalid setting {name}={value!r} from {source}: {error}"
                raise Invalid(message, hint=f"{name}: {by_name[name].help}") from error
    return values


def _read_file(file: Path, settings: Mapping[str, Setting]) -> dict[str, Any]:
    try:
        content = tomllib.loads(file.read_text())
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise Invalid(f"{file} is not valid TOML: {error}", hint="fix or remove the file") from error
    if unknown_keys := sorted(content.keys() - settings.keys()):
        names = sorted({setting.name for setting in settings.values()})
        raise Invalid(f"{file}: unknown setting {unknown_keys[0]!r}", hint="known settings: " + ", ".join(names))
    return content


def parse_bool(text: str) -> bool:
    """Parse true/false, yes/no or 1/0, ignoring case. Raises `ValueError` for anything else."""
    if text.lower() not in _BOOLEANS:
        raise ValueError("expected true or false")
    return _BOOLEANS[text.lower()]
