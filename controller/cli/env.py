"""`flynn env`: manage an app's environment variables. Every change creates and deploys a release.

Only the commands that read variables import the types of releases, so that the others send their request sooner.
"""

from __future__ import annotations

from collections.abc import Iterable

import click

from controller.cli import completion, output
from controller.cli.change import patch_config
from controller.cli.options import discard_option, json_option, with_app
from controller.cli.pending import print_pending
from controller.cli.session import Session
from controller.model.config_patch import ConfigPatch, EnvEdit
from controller.model.envfile import NAME_PATTERN, check_value, parse_env_file, quote_value
from discovery.kit.cli import CliGroup
from discovery.wire.errors import Invalid, NotFound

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
    if not NAME_PATTERN.fullmatch(text):
        hint = "use letters, digits, underscores, dots and hyphens, and start with a letter or an underscore"
        raise Invalid(f"invalid variable name {text!r}", hint=hint)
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


def _env(session: Session, process_type: str) -> dict[str, str]:
    """Return the variables of the current release, or of one of its process types. Raises `NotFound`."""
    from controller.cli.app import current_release

    release = current_release(session)
    if not process_type:
        return release.env if release else {}
    processes = release.processes if release else {}
    if process_type not in processes:
        available_types = ", ".join(sorted(processes)) or "none"
        raise NotFound(f"no process type {process_type!r}", hint=f"available types: {available_types}")
    return processes[process_type].env


def _resource_env(session: Session) -> dict[str, str]:
    from controller.model.endpoints.resources import GET_RESOURCE_ENV

    return session.send(GET_RESOURCE_ENV(session.app))


def _visible_env(session: Session, process_type: str) -> dict[str, str]:
    """Return the variables of the app and its resources, or those of one process type."""
    env = _env(session, process_type)
    return env if process_type else env | _resource_env(session)


def _refuse_hidden(session: Session, values: Iterable[str]) -> None:
    from controller.model.redaction import hidden_values_error
    from controller.model.releases import HIDDEN_VALUE

    if HIDDEN_VALUE in values:
        raise hidden_values_error(session.app)


@group.command("list", example="flynn env")
@_type_option
@json_option
@with_app
def list_variables(session: Session, process_type: str, is_json: bool) -> None:
    """Print the app's variables, including those that its resources set."""
    print_variables(_visible_env(session, process_type), is_json=is_json)
    if not is_json:
        print_pending(session, "variables")


def print_variables(env: dict[str, str], *, is_json: bool) -> None:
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
    _refuse_hidden(session, [env[key]])
    if is_json:
        output.print_json(env[key])
    else:
        print(env[key])


@group.command("set", example="flynn env set COLOR=blue SIZE=2")
@click.argument(
    "assignments", metavar="KEY=VALUE...", nargs=-1, required=True, shell_complete=completion.env_assignments
)
@_type_option
@discard_option
@with_app
def set_variables(session: Session, assignments: tuple[str, ...], process_type: str) -> None:
    """Set variables.

    This creates and deploys a release. New jobs start before the old ones stop.
    """
    values = parse_assignments(assignments)
    _warn_of_unusual_names(values)
    patch_config(session, ConfigPatch(env=EnvEdit(process_type=process_type, values=values)))


def _warn_of_unusual_names(names: Iterable[str]) -> None:
    if unusual_names := [name for name in names if not name.isidentifier()]:
        _warn(
            f"a process that starts through /bin/sh, as with a buildpack, may not get {', '.join(unusual_names)}, "
            "because that shell drops names with a dot or a hyphen"
        )


def _warn(message: str) -> None:
    output.print_notice(f"Warning: {message}")


@group.command("unset", example="flynn env unset COLOR")
@click.argument("keys", metavar="KEY...", nargs=-1, required=True, shell_complete=completion.env_keys)
@_type_option
@discard_option
@with_app
def unset(session: Session, keys: tuple[str, ...], process_type: str) -> None:
    """Remove variables.

    This creates and deploys a release. New jobs start before the old ones stop.
    """
    keys = tuple(parse_variable_name(key) for key in keys)
    patch_config(session, ConfigPatch(env=EnvEdit(process_type=process_type, unset=keys)))


@group.command("import", example="flynn env import .env")
@click.argument("file", default="-", type=click.Path(), help="A dotenv or JSON file. Default: stdin.")
@click.option("--replace", "replaces_all", is_flag=True, help="Also remove the variables that the file lacks.")
@_type_option
@discard_option
@with_app
def import_variables(session: Session, file: str, replaces_all: bool, process_type: str) -> None:
    """Set variables from a dotenv or JSON file.

    This creates and deploys one release, or changes nothing if the file has an error. A quoted value can have several
    lines. References such as ${HOME} are not expanded. A warning names each line that has one outside single quotes.
    """
    file_name = "standard input" if file == "-" else file
    with click.open_file(file, "rb") as stream:
        if stream.isatty():
            output.print_notice("Enter NAME=VALUE lines, and then press Ctrl-D.")
        changes = parse_env_file(stream.read(), file_name, _warn)
    if not changes:  # With --replace, a failed command before the pipe would remove every variable.
        raise Invalid(f"{file_name} contains no variables", hint="write one NAME=VALUE per line")
    for key, value in changes.items():
        check_value(key, value)
    _warn_of_unusual_names(changes)
    edit = EnvEdit(process_type=process_type, values=changes, replaces_all=replaces_all, skips_resource_values=True)
    patch_config(session, ConfigPatch(env=edit))


@group.command("export", example="flynn env export")
@click.option("--with-resources", is_flag=True, help="Include the variables that resources set.")
@_type_option
@json_option
@with_app
def export_variables(session: Session, with_resources: bool, process_type: str, is_json: bool) -> None:
    """Print the variables as a dotenv file for `flynn env import`.

    The variables of resources are omitted, so that a copy of the app does not use this app's database.
    """
    env, resource_env = _env(session, process_type), {} if process_type else _resource_env(session)
    if with_resources:
        env = env | resource_env
    elif resource_env:
        env = {key: value for key, value in env.items() if key not in resource_env}
        output.print_notice(f"Omitted {', '.join(sorted(resource_env))}; --with-resources includes resources")
    _refuse_hidden(session, env.values())
    if is_json:
        output.print_json(env)
        return
    for key, value in sorted(env.items()):
        print(f"{key}={quote_value(value)}")
