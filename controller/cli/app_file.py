"""`flynn export` and `flynn apply`: an app's whole configuration as one file.

The commands import the YAML library when they run, because it would slow down `flynn --help`.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

import click
from msgspec import UNSET
from msgspec.structs import replace

from controller.cli import output
from controller.cli.change import new_request_id, report_denial, run_change
from controller.cli.deploy import source_digest, upload_directory
from controller.cli.options import discard_option, grant_option, json_option, with_app, yes_option
from controller.cli.session import Session
from controller.model.app_config import ApplyRequest, to_document
from controller.model.endpoints.app_config import APPLY_CONFIG, EXPORT_CONFIG, PLAN_CONFIG
from discovery.kit.cli import CliCommand, CommandFailed
from discovery.wire.errors import Invalid

_INCOMPLETE_NOTICE = "The file was not applied completely. `flynn apply` shows and applies what remains."


@click.command("export", cls=CliCommand, example="flynn export")
@click.option("--secrets", "has_secrets", is_flag=True, help="Include the values of variables and mounted files.")
@json_option
@with_app
def export(session: Session, has_secrets: bool, is_json: bool) -> None:
    """Print the app's whole configuration, for `flynn apply`.

    Variables are listed as null, which keeps their values when the file is applied. The output has no data,
    certificates or route passwords.
    """
    from controller.cli.config_file import format_config

    config = session.send(EXPORT_CONFIG(session.app, query={"secrets": ""} if has_secrets else {}))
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
@grant_option
@yes_option
@discard_option
@with_app
def apply(
    session: Session, *, file: str, is_dry_run: bool, prunes: bool, grants: tuple[str, ...], is_confirmed: bool
) -> None:
    """Show how a file differs from the app's configuration, and apply it.

    The app is the one that -a or FLYNN_APP selects, then the file's `name`, then that of the git remote. It is created
    if necessary. No database or volume is ever deleted. The change continues if the command is interrupted; see
    `flynn change`. After a failure, repeating the command applies what remains.
    """
    from controller.cli.config_file import parse_config

    config = parse_config(_read_file(file), "<stdin>" if file == "-" else file)
    directory = Path(file).parent / config.source.directory if config.source and config.source.directory else None
    if directory and not directory.is_dir():
        raise Invalid(f"source.directory: {directory} is not a directory", hint="use a path relative to the file")
    request = ApplyRequest(
        config=config,
        request_id=new_request_id(),
        app=session.app if session.has_explicit_app or not config.name else "",
        team=os.environ.get("FLYNN_TEAM", ""),
        prunes=prunes,
        grants=grants or UNSET,
        source_digest=source_digest(directory) if directory else "",
    )
    plan = session.send(PLAN_CONFIG(body=request))
    print(f"Changes to {plan.app}:" if plan.changes else f"No changes to {plan.app}")
    for line in (*(f"  {change}" for change in plan.changes), *plan.notes):
        print(line, flush=True)
    report_denial(plan.denial, is_dry_run=is_dry_run)
    if is_dry_run or not (plan.changes or config.source):  # With a source, the change checks that the app serves.
        return
    if not is_confirmed:
        if plan.changes and not output.confirm(f"Apply these changes to {plan.app}?"):
            raise CommandFailed("cancelled; nothing was changed")
        request = replace(request, confirmed=tuple(change.key for change in plan.changes))
    if directory and plan.needs_upload:
        request = replace(request, upload_id=upload_directory(session, directory))
    run_change(session, APPLY_CONFIG(body=request), failure_notice=_INCOMPLETE_NOTICE)


def _read_file(path: str) -> bytes:
    try:
        return sys.stdin.buffer.read() if path == "-" else Path(path).read_bytes()
    except OSError as error:
        raise Invalid(
            f"cannot read {path}: {error.strerror}", hint="`flynn export > flynn.yaml` creates one"
        ) from error
