"""`flynn export` and `flynn apply`: an app's whole configuration as one file.

The commands import the controller's validation when they run, because it would slow down `flynn --help`.
"""

from __future__ import annotations

import sys
from pathlib import Path

import click
from msgspec.structs import replace

from controller.cli import output
from controller.cli.options import json_option, with_app, yes_option
from controller.cli.session import Session
from controller.model.endpoints.apps import GET_APP, LIST_APPS
from controller.model.redaction import has_hidden_values, hidden_values_error
from discovery.kit.cli import CliCommand, CommandFailed
from discovery.wire.errors import Invalid, ServiceError


@click.command("export", cls=CliCommand, example="flynn export")
@click.option("--secrets", "has_secrets", is_flag=True, help="Include the values of variables and mounted files.")
@json_option
@with_app
def export(session: Session, has_secrets: bool, is_json: bool) -> None:
    """Print the app's whole configuration, for `flynn apply`.

    Variables are listed as null, which keeps their values when the file is applied. The output has no data,
    certificates or route passwords.
    """
    from controller.cli.apply import read_snapshot
    from controller.cli.config_file import format_config
    from controller.model.app_config import to_document
    from controller.model.apps import check_changeable
    from controller.server.changes.appconfig.diff import without_secrets
    from controller.server.changes.appconfig.snapshot import exported_config

    app = session.send(GET_APP(session.app))
    check_changeable(app)
    snapshot = read_snapshot(session, app.name)
    if has_secrets and has_hidden_values(snapshot.release):
        raise hidden_values_error(app.name)
    config = exported_config(snapshot)
    config = config if has_secrets else without_secrets(config)
    if is_json:
        output.print_json(to_document(config))
    else:
        print(format_config(config), end="")


@click.command("apply", cls=CliCommand, example="flynn apply flynn.yaml")
@click.argument(
    "file", type=click.Path(allow_dash=True), default="flynn.yaml", help="Default: flynn.yaml. Use - for stdin."
)
@click.option("--dry-run", "is_dry_run", is_flag=True, help="Only validate the file and show the changes.")
@click.option("--prune", "prunes", is_flag=True, help="Also remove the settings that the file does not list.")
@yes_option
@with_app
def apply(session: Session, file: str, is_dry_run: bool, prunes: bool, is_confirmed: bool) -> None:
    """Show how a file differs from the app's configuration, and apply it.

    The app is the one that -a or FLYNN_APP selects, then the file's `name`, then that of the git remote. It is created
    if necessary. No database or volume is ever deleted. Repeating the command completes an interrupted one.
    """
    from controller.cli.apply import apply_plan, plan_config
    from controller.cli.config_file import parse_config
    from controller.cli.deploy_checks import check_image, not_serving, probe_app
    from controller.model.app_config import PRUNABLE_SECTIONS
    from controller.server.changes.appconfig.diff import for_app

    config = parse_config(_read_file(file), "<stdin>" if file == "-" else file)
    if session.has_explicit_app or not config.name:
        names = {app.id: app.name for app in session.send(LIST_APPS())}
        config = for_app(config, names.get(session.app, session.app))
    if config.source and config.source.directory:
        directory = Path(file).parent / config.source.directory
        config = replace(config, source=replace(config.source, directory=str(directory)))
    plan = plan_config(session, config, prune=PRUNABLE_SECTIONS if prunes else ())
    print(f"Changes to {config.name}:" if plan.changes else f"No changes to {config.name}")
    for line in (*(f"  {change}" for change in plan.changes), *plan.notes):
        print(line, flush=True)
    if is_dry_run:
        return
    if plan.changes and not is_confirmed and not output.confirm(f"Apply these changes to {config.name}?"):
        raise CommandFailed("cancelled; nothing was changed")
    if plan.deploys_source and plan.has_early_changes:
        check_image(session, plan.target)
    try:
        apply_plan(session, plan)
    except (ServiceError, CommandFailed, KeyboardInterrupt):
        output.print_notice("The file was not applied completely. `flynn apply` shows and applies what remains.")
        raise
    # A release that failed its first deploy stays current, so a repeated command may have nothing to change.
    if config.source and (problem := probe_app(session.for_app(config.name)).problem):
        raise not_serving(config.name, problem)
    if plan.changes:
        print(f"Applied the configuration of {config.name}")


def _read_file(path: str) -> bytes:
    try:
        return sys.stdin.buffer.read() if path == "-" else Path(path).read_bytes()
    except OSError as error:
        raise Invalid(
            f"cannot read {path}: {error.strerror}", hint="`flynn export > flynn.yaml` creates one"
        ) from error
