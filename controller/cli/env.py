"""`flynn env list|get|set|unset`: an app's environment; every change is a new release that is deployed."""

from __future__ import annotations

import re
from argparse import Namespace

import msgspec

from controller.cli import output
from controller.cli.app import current_release
from controller.cli.command import argument, command
from controller.cli.deployment import change, next_release
from controller.cli.session import Session
from controller.types import Release, is_port
from discovery.wire.errors import Invalid, NotFound

_KEY = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_TYPE = argument("-t", "--type", metavar="TYPE", default="", help="of this process type only")


def parse_key(text: str) -> str:
    """Return a variable's name. Raises `Invalid`."""
    if not _KEY.fullmatch(text):
        raise Invalid(f"{text!r} is not a variable's name", hint="letters, digits and underscores, no digit first")
    return text


def parse_assignments(texts: list[str]) -> dict[str, str]:
    """Read `K=V` words; a value may be empty and may contain `=`. Raises `Invalid`."""
    pairs: dict[str, str] = {}
    for text in texts:
        key, sign, value = text.partition("=")
        if not sign:
            raise Invalid(f"{text!r} is not K=V", hint="such as: flynn env set COLOUR=blue")
        if "\0" in value:
            raise Invalid(f"the value of {key} has a NUL character")
        if key == "PORT" and value and not is_port(value):
            raise Invalid("PORT is not a port", hint="1 to 65535; without it each process is given one")
        pairs[parse_key(key)] = value
    return pairs


def _env(release: Release | None, kind: str) -> dict[str, str]:
    """Return the environment of a release, or with `kind` that of one process type. Raises `NotFound`."""
    known = release.processes if release else {}
    if kind and kind not in known:
        raise NotFound(f"no process type {kind!r}", hint=f"there are: {', '.join(sorted(known)) or 'none yet'}")
    return known[kind].env if kind else release.env if release else {}


@command("env list", "flynn env", _TYPE, has_json=True, needs_app=True)
def show(session: Session, arguments: Namespace) -> None:
    """Print the app's variables."""
    env = _env(current_release(session), arguments.type)
    if arguments.is_json:
        output.print_json(env)
    else:
        print("".join(f"{key}={value}\n" for key, value in sorted(env.items())), end="")


@command("env get", "flynn env get COLOUR", _TYPE, argument("key", metavar="KEY"), has_json=True, needs_app=True)
def get(session: Session, arguments: Namespace) -> None:
    """Print one variable's value."""
    key = parse_key(arguments.key)
    env = _env(current_release(session), arguments.type)
    if key not in env:
        raise NotFound(f"{key} is not set", hint="`flynn env` lists what is")
    output.print_json(env[key]) if arguments.is_json else print(env[key])


@command(
    "env set",
    "flynn env set COLOUR=blue SIZE=2",
    _TYPE,
    argument("assignments", metavar="K=V", nargs="+"),
    needs_app=True,
)
def set_(session: Session, arguments: Namespace) -> None:
    """Set variables.

    Makes a release and deploys it: new jobs come up before the old ones go.
    """
    added, current = parse_assignments(arguments.assignments), current_release(session)
    _change(session, current, arguments.type, _env(current, arguments.type) | added)


@command("env unset", "flynn env unset COLOUR", _TYPE, argument("keys", metavar="KEY", nargs="+"), needs_app=True)
def unset(session: Session, arguments: Namespace) -> None:
    """Remove variables.

    Makes a release and deploys it: new jobs come up before the old ones go.
    """
    keys = tuple(parse_key(key) for key in arguments.keys)
    current = current_release(session)
    present = _env(current, arguments.type)
    if missing := [key for key in keys if key not in present]:
        raise NotFound(f"{missing[0]} is not set", hint="`flynn env` lists what is")
    _change(session, current, arguments.type, {key: value for key, value in present.items() if key not in keys})


def _change(session: Session, current: Release | None, kind: str, after: dict[str, str]) -> None:
    if current is not None and after == _env(current, kind):
        print("nothing to change")
    elif kind and current is not None:
        process = msgspec.structs.replace(current.processes[kind], env=after)
        change(session, current, next_release(current, processes=current.processes | {kind: process}))
    else:
        change(session, current, next_release(current, env=after))
