"""`flynn page`: give an app its own error page and maintenance page."""

from __future__ import annotations

from pathlib import Path
from typing import get_args

import click
from msgspec.structs import asdict

from controller.cli import output
from controller.cli.options import json_option, with_app
from controller.cli.session import Session
from controller.model.endpoints.maintenance import GET_PAGES, UPDATE_PAGES
from controller.model.routes import PagesChange
from discovery.kit.cli import CliGroup
from discovery.wire.errors import Invalid, NotFound
from router.types import PAGE_MAX_BYTES, AppPageKind

_kind_argument = click.argument("kind", type=click.Choice(get_args(AppPageKind)), metavar="error|maintenance")

group = CliGroup("page", help="Set an app's own error page and maintenance page.", default_command="list")


@group.command("list", example="flynn page")
@json_option
@with_app
def list_pages(session: Session, is_json: bool) -> None:
    """Show which pages are the app's own. With --json, print their HTML."""
    pages = asdict(session.send(GET_PAGES(session.app)))
    if is_json:
        output.print_json(pages)
        return
    rows = [(kind, f"own, {len(html.encode())} bytes" if html else "default") for kind, html in pages.items()]
    output.print_table(("PAGE", "CONTENT"), rows)


@group.command("set", example="flynn page set error public/500.html")
@_kind_argument
@click.argument("file", type=click.Path(), help=f"An HTML file in UTF-8, of up to {PAGE_MAX_BYTES // 1024} KiB.")
@with_app
def set_page(session: Session, kind: AppPageKind, file: str) -> None:
    """Upload the page that visitors see while the app does not answer, or is in maintenance.

    The app cannot serve the page's styles and images then. Put them into the file, or on another site.
    """
    session.send(UPDATE_PAGES(session.app, body=PagesChange(**{kind: _read_page(file)})))
    print(f"{session.app} now has its own {kind} page.")


@group.command("remove", example="flynn page remove error")
@_kind_argument
@with_app
def remove(session: Session, kind: AppPageKind) -> None:
    """Return to the default page."""
    session.send(UPDATE_PAGES(session.app, body=PagesChange(**{kind: ""})))
    print(f"{session.app} now has the default {kind} page.")


def _read_page(file: str) -> str:
    try:
        with Path(file).open("rb") as stream:
            content = stream.read(PAGE_MAX_BYTES + 1)
    except OSError as error:
        raise NotFound(f"cannot read {file}: {error.strerror}", hint="pass the path of an HTML file") from error
    if len(content) > PAGE_MAX_BYTES:
        raise Invalid(f"{file} is larger than {PAGE_MAX_BYTES // 1024} KiB", hint="load its images from another site")
    if not content:
        raise Invalid(f"{file} is empty", hint="to return to the default page, use `flynn page remove`")
    try:
        return content.decode()
    except UnicodeDecodeError as error:
        raise Invalid(f"{file} is not text in UTF-8", hint="pass an HTML file, saved as UTF-8") from error
