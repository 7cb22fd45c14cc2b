"""`flynn env`: manage an app's environment variables. Every change creates and deploys a release."""

from __future__ import annotations

import re
from collections.abc import Iterable

import click
import msgspec

from controller.cli import completion, output
from controller.cli.app import current_release
from controller.cli.deployment import apply_release, next_release
from controller.cli.options import json_option, with_app
from controller.cli.session import Session
from controller.model.endpoints.resources import GET_RESOURCE_ENV
from controller.model.envfile import check_value, parse_env_file, quote_value
from controller.model.redaction import hidden_values_error
from controller.model.releases import HIDDEN_VALUE, Release
from discovery.kit.cli import CliGroup
from discovery.wire.errors import Conflict, Invalid, NotFound

_VARIABLE_NAME_PATTERN = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_type_option = click.option(
    "-t",
    "--type",
    "process_type",
    metavar="TYPE",
    default="",
    shell_complete=completion.process_types,
    help="Use the variables of this process type instead of the app's.",
)

group = CliGroup("env", help="Manage an app's environment variables.", default_command="list")


def parse_variable_name(text: str) -> str:
    """Validate and return a variable name. Raises `Invalid`."""
    if not _VARIABLE_NAME_PATTERN.fullmatch(text):
        raise Invalid(
            f"invalid variable name {text!r}", hint="use letters, digits and underscores, and do not start with a digit"
        )
    return text


def parse_assignments(assignments: Iterable[str]) -> dict[str, str]:
    """Parse `KEY=VALUE` arguments. A value may be empty and may contain `=`. Raises `Invalid`."""
    env: dict[str, str] = {}
    for assignment in assignments:
        key, separator, value = assignment.partition("=")
        if not separator:
            raise Invalid(f"{assignment!r} is not KEY=VALUE", hint="for example: COLOR=blue")
        check_value(key, value)
        env[parse_variable_name(key)] = value
    return env


def _env(release: Release | None, process_type: str) -> dict[str, str]:
    """Return the variables of a release, or of one of its process types. Raises `NotFound`."""
    if not process_type:
        return release.env if release else {}
    processes = release.processes if release else {}
    if process_type not in processes:
        available_types = ", ".join(sorted(processes)) or "none"
        raise NotFound(f"no process type {process_type!r}", hint=f"available types: {available_types}")
    return processes[process_type].env


def _resource_env(session: Session) -> dict[str, str]:
    return session.send(GET_RESOURCE_ENV(session.app))


def _visible_env(session: Session, process_type: str) -> dict[str, str]:
    """Return the variables of the app and its resources, or those of one process type."""
    env = _env(current_release(session), process_type)
    return env if process_type else env | _resource_env(session)


def _refuse_resource_variables(session: Session, keys: Iterable[str]) -> None:
    if managed_keys := sorted(_resource_env(session).keys() & keys):
        raise Conflict(
            f"{managed_keys[0]} is set by a resource",
            hint="`flynn resource` lists them; free the variable with `flynn resource attach NAME --as OTHER` or "
            "`flynn resource remove NAME`",
        )


@group.command("list", example="flynn env")
@_type_option
@json_option
@with_app
def list_variables(session: Session, process_type: str, is_json: bool) -> None:
    """Print the app's variables, including those that its resources set."""
    env = _visible_env(session, process_type)
    if is_json:
        output.print_json(env)
        return
    for key, value in sorted(env.items()):
        has_line_break = "\n" in value or "\r" in value
        print(f"{key}={quote_value(value) if has_line_break else value}")


@group.command("get", example="flynn env get COLOR")
@click.argument("key", shell_complete=completion.env_keys)
@_type_option
@json_option
@with_app
def get(session: Session, key: str, process_type: str, is_json: bool) -> None:
    """Print the value of a variable."""
    parse_variable_name(key)
    env = _visible_env(session, process_type)
    if key not in env:
        raise NotFound(f"{key} is not set", hint="`flynn env` lists the variables")
    if env[key] == HIDDEN_VALUE:
        raise hidden_values_error(session.app)
    if is_json:
        output.print_json(env[key])
    else:
        print(env[key])


@group.command("set", example="flynn env set COLOR=blue SIZE=2")
@click.argument(
    "assignments", metavar="KEY=VALUE...", nargs=-1, required=True, shell_complete=completion.env_assignments
)
@_type_option
@with_app
def set_variables(session: Session, assignments: tuple[str, ...], process_type: str) -> None:
    """Set variables.

    This creates and deploys a release. New jobs start before the old ones stop.
    """
    changes = parse_assignments(assignments)
    _refuse_resource_variables(session, changes)
    current = current_release(session)
    _replace_env(session, current, process_type, _env(current, process_type) | changes)


@group.command("unset", example="flynn env unset COLOR")
@click.argument("keys", metavar="KEY...", nargs=-1, required=True, shell_complete=completion.env_keys)
@_type_option
@with_app
def unset(session: Session, keys: tuple[str, ...], process_type: str) -> None:
    """Remove variables.

    This creates and deploys a release. New jobs start before the old ones stop.
    """
    keys = tuple(parse_variable_name(key) for key in keys)
    current = current_release(session)
    env = _env(current, process_type)
    if missing_keys := [key for key in keys if key not in env]:
        _refuse_resource_variables(session, missing_keys)
        raise NotFound(f"{missing_keys[0]} is not set", hint="`flynn env` lists the variables")
    _replace_env(session, current, process_type, {key: value for key, value in env.items() if key not in keys})


@group.command("import", example="flynn env import .env")
@click.argument("file", default="-", type=click.Path(), help="A dotenv or JSON file. Default: stdin.")
@click.option("--replace", "replaces_all", is_flag=True, help="Also remove the variables that the file lacks.")
@_type_option
@with_app
def import_variables(session: Session, file: str, replaces_all: bool, process_type: str) -> None:
    """Set variables from a dotenv or JSON file.

    This creates and deploys one release, or changes nothing if the file has an error. A quoted value can have several
    lines. References such as $HOME are not expanded.
    """
    file_name = "standard input" if file == "-" else file
    with click.open_file(file, "rb") as stream:
        if stream.isatty():
            output.print_notice("Enter NAME=VALUE lines, and then press Ctrl-D.")
        changes = parse_env_file(stream.read(), file_name)
    if not changes:  # With --replace, a failed command before the pipe would remove every variable.
        raise Invalid(f"{file_name} contains no variables", hint="write one NAME=VALUE per line")
    for key, value in changes.items():
        check_value(key, value)
    changes = dict(changes.items() - _resource_env(session).items())
    _refuse_resource_variables(session, changes)
    current = current_release(session)
    _replace_env(session, current, process_type, changes if replaces_all else _env(current, process_type) | changes)


@group.command("export", example="flynn env export")
@click.option("--with-resources", is_flag=True, help="Include the variables that resources set.")
@_type_option
@json_option
@with_app
def export_variables(session: Session, with_resources: bool, process_type: str, is_json: bool) -> None:
    """Print the variables as a dotenv file for `flynn env import`.

    The variables of resources are omitted, so that a copy of the app does not use this app's database.
    """
    env, resource_env = _env(current_release(session), process_type), {} if process_type else _resource_env(session)
    if with_resources:
        env = env | resource_env
    elif resource_env:
        env = {key: value for key, value in env.items() if key not in resource_env}
        output.print_notice(f"Omitted {', '.join(sorted(resource_env))}; --with-resources includes resources")
    if HIDDEN_VALUE in env.values():
        raise hidden_values_error(session.app)
    if is_json:
        output.print_json(env)
        return
    for key, value in sorted(env.items()):
        print(f"{key}={quote_value(value)}")


def _replace_env(session: Session, current: Release | None, process_type: str, env: dict[str, str]) -> None:
    if current is not None and env == _env(current, process_type):
        print("nothing to change")
    elif process_type and current is not None:
        process = msgspec.structs.replace(current.processes[process_type], env=env)
        apply_release(session, current, next_release(current, processes=current.processes | {process_type: process}))
    else:
        apply_release(session, current, next_release(current, env=env))
