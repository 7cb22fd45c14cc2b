"""`flynn catalog`: find, install and upgrade ready-made apps."""

from __future__ import annotations

import os
import textwrap
from collections.abc import Iterable
from typing import Any, TextIO

import click
from msgspec import UNSET
from msgspec.structs import replace

from controller.cli import output
from controller.cli.change import new_request_id, report_denial, run_change
from controller.cli.edge.urls import urls_query
from controller.cli.options import (
    CommandCallback,
    discard_option,
    dry_run_option,
    grant_option,
    json_option,
    rehearse_option,
    with_cluster,
    yes_option,
)
from controller.cli.session import Session
from controller.model.catalog import (
    REFUSAL_HINT,
    TemplateOptions,
    TemplateRequest,
    default_project_name,
    printable,
)
from controller.model.compose import COMPOSE_EDIT_DETAIL, ComposePlan, TemplateResolution
from controller.model.endpoints.catalog import (
    GET_INSTALLED_TEMPLATE,
    GET_TEMPLATE,
    LIST_CATALOG_PROJECTS,
    RESOLVE_TEMPLATE,
    SEARCH_CATALOG,
)
from controller.model.endpoints.compose import COMPOSE_TIMEOUT_S, DEPLOY_PROJECT, PLAN_PROJECT
from controller.model.envfile import quote_value
from discovery.kit.cli import CliGroup, CommandFailed
from discovery.wire.errors import Invalid, ServiceError

group = CliGroup("catalog", help="Install ready-made apps from a catalog of templates.")

_catalog_option = click.option(
    "--catalog", metavar="CATALOG", default="", help="coolify, dokploy or a URL. Default: the project's, or coolify."
)
_REPEATABLE_OPTIONS = (
    ("--set", "variables", "NAME=VALUE", "Set a variable of the template."),
    ("--url", "urls", "[HOST=]URL", "Serve it at your own domain."),
    ("--image", "images", "SERVICE=IMAGE", "Run another image."),
    ("--drop", "dropped", "SERVICE[:PART]", "Leave out a service, or one of its keys or mounts."),
    ("--drop-privileges", "unprivileged_services", "SERVICE", "Run it without access to Docker and the host."),
    ("--keep-image", "kept_images", "SERVICE", "Do not replace it with a resource."),
    ("--use-resource", "resource_services", "SERVICE", "Use a resource, even of another engine or version."),
    ("--unset", "unset", "NAME", "Forget the earlier options for this name, or `url` or `override`."),
)


def _deploy_options(callback: CommandCallback) -> CommandCallback:
    options = [
        _catalog_option,
        *(
            click.option(flag, name, metavar=metavar, multiple=True, help=text)
            for flag, name, metavar, text in _REPEATABLE_OPTIONS
        ),
        click.option("--override", type=click.File(encoding="utf-8"), metavar="FILE", help="A compose file to merge."),
        dry_run_option,
        grant_option,
        yes_option,
    ]
    for option in reversed(options):
        callback = option(callback)
    return callback


@group.command("search", example="flynn catalog search wiki")
@click.argument("words", nargs=-1, help="Words in the name, the description or the tags.")
@_catalog_option
@json_option
@with_cluster
def search(session: Session, words: tuple[str, ...], catalog: str, is_json: bool) -> None:
    """Find templates."""
    query = {"catalog": catalog, "words": " ".join(words)}
    entries = session.send(SEARCH_CATALOG(query=query), timeout_s=COMPOSE_TIMEOUT_S)
    if is_json:
        output.print_json(entries)
    elif entries:
        rows = [(item.name, textwrap.shorten(item.description, 75, placeholder="...")) for item in entries]
        output.print_table(("NAME", "DESCRIPTION"), rows)
    else:
        output.print_notice("No template matches. Try fewer words, or another catalog: --catalog dokploy")


@group.command("show", example="flynn catalog show umami")
@click.argument("template", help="The name of a template.")
@_catalog_option
@click.option("--source", "shows_source", is_flag=True, help="Print the template itself.")
@json_option
@with_cluster
def show(session: Session, *, template: str, catalog: str, shows_source: bool, is_json: bool) -> None:
    """Show a template's images and variables."""
    details = session.send(GET_TEMPLATE(template, query={"catalog": catalog}), timeout_s=COMPOSE_TIMEOUT_S)
    entry = details.entry
    if is_json:
        output.print_json(details)
    elif shows_source:
        print(*map(printable, details.template.source.splitlines()), sep="\n")
    else:
        fields = {
            "Name": entry.name,
            "About": entry.description,
            "Website": entry.website,
            "Digest": entry.digest,
            "Problem": details.problem,
            "Images": ", ".join(f"{service}={image}" for service, image in details.images.items()),
            "Required": ", ".join(details.required),
            "Generated": ", ".join(details.generated),
            "Optional": ", ".join(details.optional),
        }
        output.print_fields({name: printable(text) for name, text in fields.items() if text})


@group.command("install", example="flynn catalog install umami -p stats")
@click.argument("template", help="The name of a template.")
@click.option("-p", "--project-name", "name", metavar="NAME", help="Default: the template's name.")
@_deploy_options
@with_cluster
def install(session: Session, *, template: str, name: str | None, **options: Any) -> None:
    """Show a plan for a template, and apply it.

    The template becomes a compose project with generated passwords. The project remembers them, its template and these
    options. Repeat the command to change an option, to continue after a failure, or to start a stopped project.
    """
    if not template:
        raise Invalid("the template's name is empty", hint="find one with `flynn catalog search`")
    project = default_project_name(template) if name is None else name
    wanted = TemplateRequest(project=project, template=template, team=os.environ.get("FLYNN_TEAM", ""))
    _deploy(session, wanted, pulls=False, **options)


@group.command("upgrade", example="flynn catalog upgrade stats --pull")
@click.argument("project", help="The name of an installed project.")
@click.option("--pull", "pulls", is_flag=True, help="Also deploy the newer images of tags that have moved.")
@rehearse_option
@discard_option
@_deploy_options
@with_cluster
def upgrade(session: Session, *, project: str, **options: Any) -> None:
    """Show what the current template would change, and apply it.

    The project keeps its data, its generated values and its options. A tag that has moved is only reported.
    """
    _deploy(session, TemplateRequest(project=project), **options)


@group.command("list", example="flynn catalog list")
@json_option
@with_cluster
def list_projects(session: Session, is_json: bool) -> None:
    """List the installed projects."""
    projects = session.send(LIST_CATALOG_PROJECTS())
    if is_json:
        output.print_json(projects)
    else:
        rows = [(printable(item.name), printable(item.template), item.digest[:12]) for item in projects]
        output.print_table(("PROJECT", "TEMPLATE", "DIGEST"), rows)


@group.command("values", example="flynn catalog values stats")
@click.argument("project", help="The name of an installed project.")
@json_option
@with_cluster
def show_values(session: Session, project: str, is_json: bool) -> None:
    """Print a project's generated passwords and your own values."""
    installed = session.send(GET_INSTALLED_TEMPLATE(project))
    values = installed.generated | installed.options.variables
    if is_json:
        output.print_json(values)
    else:
        for name, value in sorted(values.items()):
            print(printable(f"{name}={quote_value(value)}"))
        output.print_notice("A database that became a resource has another login, which `flynn -a APP env` shows.")


def _pairs(option: str, texts: Iterable[str]) -> dict[str, str]:
    parts = [text.partition("=") for text in texts]
    if not all(equals for _, equals, _ in parts):  # The text is not repeated, because it may be a password.
        raise Invalid(f"an argument of {option} has no equals sign", hint=f"use {option} NAME=VALUE")
    return {name: value for name, _, value in parts}


def _template_options(override: TextIO | None, **lists: Any) -> TemplateOptions:
    maps: dict[str, Any] = {
        "variables": _pairs("--set", lists["variables"]),
        "images": _pairs("--image", lists["images"]),
        "urls": _pairs("--url", (text if "=" in text else f"={text}" for text in lists["urls"])),
    }
    return TemplateOptions(override=override.read() if override else "", **(lists | maps))


def _deploy(
    session: Session,
    wanted: TemplateRequest,
    *,
    catalog: str,
    unset: tuple[str, ...],
    pulls: bool,
    grants: tuple[str, ...],
    is_dry_run: bool,
    is_confirmed: bool,
    is_rehearsed: bool = False,
    **options: Any,
) -> None:
    name, address = wanted.project, urls_query(session)["address"]
    wanted = replace(wanted, catalog=catalog, unset=unset, options=_template_options(**options), address=address)
    output.print_notice("Reading the template...")
    resolution = session.send(RESOLVE_TEMPLATE(body=wanted), timeout_s=COMPOSE_TIMEOUT_S)
    request = replace(resolution.request, pulls=pulls, is_rehearsed=is_rehearsed or UNSET, grants=grants or UNSET)
    plan = session.send(PLAN_PROJECT(body=request), timeout_s=COMPOSE_TIMEOUT_S)
    print(format_template_plan(resolution, plan, shows_notes=is_dry_run or bool(plan.lines)), flush=True)
    if plan.refusals:
        raise Invalid(f"cannot deploy {name}; nothing was changed", hint=REFUSAL_HINT)
    report_denial(plan.denial, is_dry_run=is_dry_run)
    if is_dry_run:
        return
    if resolution.missing:
        hint = "pass " + " ".join(f"--set {variable}=VALUE" for variable in resolution.missing)
        raise Invalid(f"{name} needs values from you; nothing was changed", hint=hint)
    if plan.lines and not is_confirmed and not output.confirm(f"Apply this plan to {name}?"):
        raise CommandFailed("cancelled; nothing was changed")
    try:
        run_change(session, DEPLOY_PROJECT(body=replace(request, confirmed=plan.keys, request_id=new_request_id())))
    except ServiceError as error:
        if error.detail.get(COMPOSE_EDIT_DETAIL):
            error.hint += "\nFor a template, put that into a file, and repeat the command with --override FILE."
        raise
    if request.template and request.template.generated:
        print(f"To see its generated passwords: flynn catalog values {name}")


def format_template_plan(resolution: TemplateResolution, plan: ComposePlan, *, shows_notes: bool = True) -> str:
    """Return a plan as text, without secret values."""
    name, lines = resolution.request.project.name, list(resolution.summary)
    if not plan.refusals:
        lines += [f"Plan for {name}:" if plan.lines else f"No changes to {name}", *plan.lines, *plan.step_lines()]
    sections = {
        "URLs": () if plan.refusals else resolution.urls,
        "Notes": (resolution.notes + plan.notes if shows_notes else ()) + plan.leftovers,
        "Images": resolution.image_notices,
        "Values that you must --set": resolution.missing,
        "Not possible on this cluster": plan.refusals,
    }
    for title, items in sections.items():
        lines += [f"{title}:", *(f"  {item}" for item in items)] if items else []
    return "\n".join(map(printable, lines))
