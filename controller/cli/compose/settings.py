"""`flynn compose settings` and `flynn compose env`: what a project stores for its next deploy."""

from __future__ import annotations

import os
import shlex

import click

from controller.cli import output
from controller.cli.options import CommandCallback, json_option, with_app
from controller.cli.session import Session
from controller.model.endpoints.sources import EDIT_PROJECT, GET_PROJECT
from controller.model.projects import CheckoutOptions, ProjectEdit, ProjectInfo, ProjectOptions
from discovery.kit.cli import CliCommand, CliGroup
from discovery.wire.errors import Invalid, NotFound

_NEXT_STEP = "This applies from the next deploy on. To start one: flynn -a {} deploy"

env_group = CliGroup("env", help="Set the variables that the project's compose files use.", default_command="list")
profile_option = click.option(
    "--profile", "profiles", metavar="NAME", multiple=True, help="Also deploy this profile's services."
)
_review_option = click.option(
    "--review", "is_review", is_flag=True, help="Only for review copies, which get no others."
)


def stored_options(callback: CommandCallback) -> CommandCallback:
    """Add the options that a project remembers."""
    for option in (
        click.option(
            "--forget-options", "forgets_options", is_flag=True, help="Discard the four stored options above."
        ),
        click.option(
            "--publish",
            "published",
            metavar="SERVICE[:PORT][=HOST[/PATH]]",
            multiple=True,
            help="Give it a URL. Repeatable.",
        ),
        click.option(
            "--drop-privileges",
            "unprivileged_services",
            metavar="SERVICE",
            multiple=True,
            help="Run it without Docker's socket, devices and other access to the host.",
        ),
        click.option(
            "--use-resource",
            "resource_services",
            metavar="SERVICE",
            multiple=True,
            help="Replace it even if the resource has another engine, version or options.",
        ),
        click.option(
            "--keep-image", "kept_images", metavar="SERVICE", multiple=True, help="Do not replace it with a resource."
        ),
    ):
        callback = option(callback)
    return callback


@click.command("settings", cls=CliCommand, example="flynn -a shop compose settings --publish web=shop.example.com")
@click.option(
    "-f", "--file", "files", metavar="FILE", multiple=True, help="A compose file in the repository. Repeatable."
)
@profile_option
@stored_options
@json_option
@with_app
def settings(
    session: Session,
    *,
    files: tuple[str, ...],
    profiles: tuple[str, ...],
    kept_images: tuple[str, ...],
    resource_services: tuple[str, ...],
    unprivileged_services: tuple[str, ...],
    published: tuple[str, ...],
    forgets_options: bool,
    is_json: bool,
) -> None:
    """Show or change the options with which a push deploys the app's project.

    They are those of `flynn compose up`, which stores them too. -f replaces the stored files and profiles. The other
    options are added to the stored ones.
    """
    project = session.send(GET_PROJECT(session.app))
    checkout = None
    if files or profiles:
        old = project.checkout or CheckoutOptions()
        new_files = tuple(file.removeprefix("./") for file in files)
        checkout = CheckoutOptions(files=new_files or old.files, env_files=old.env_files, profiles=profiles)
    options = ProjectOptions(
        kept_images=kept_images,
        resource_services=resource_services,
        unprivileged_services=unprivileged_services,
        published=published,
    )
    edit = ProjectEdit(checkout=checkout, options=options, forgets_options=forgets_options)
    if edit != ProjectEdit():
        project = session.send(EDIT_PROJECT(session.app, body=edit))
        output.print_notice(_NEXT_STEP.format(session.app))
    if is_json:
        output.print_json(project)
    else:
        _print_settings(project)


def _print_settings(project: ProjectInfo) -> None:
    checkout = project.checkout or CheckoutOptions()
    flags = {
        "-f": checkout.files,
        "--env-file": checkout.env_files,
        "--profile": checkout.profiles,
        "--keep-image": project.options.kept_images,
        "--use-resource": project.options.resource_services,
        "--drop-privileges": project.options.unprivileged_services,
        "--publish": project.options.published,
    }
    arguments = [word for flag, values in flags.items() for value in values for word in (flag, value)]
    fields = {
        "Project": project.name,
        "Options": shlex.join(arguments),
        "Variables": ", ".join(project.variables),
        "Variables for review copies": ", ".join(project.review_variables),
        "Stored env files": ", ".join(project.env_files),
    }
    output.print_fields({label: value or "none" for label, value in fields.items()})


@env_group.command("list", example="flynn -a shop compose env")
@_review_option
@json_option
@with_app
def list_variables(session: Session, *, is_review: bool, is_json: bool) -> None:
    """List the names of the project's variables. `flynn env` shows the values that a service has got."""
    project = session.send(GET_PROJECT(session.app))
    names = project.review_variables if is_review else project.variables
    if is_json:
        output.print_json(names)
        return
    for name in names:
        print(name)


@env_group.command("set", example="flynn -a shop compose env set SECRET_KEY=s3cret")
@click.argument("assignments", metavar="NAME[=VALUE]...", nargs=-1, required=True)
@_review_option
@with_app
def set_variables(session: Session, assignments: tuple[str, ...], is_review: bool) -> None:
    """Store variables for ${NAME} in the compose files, and for services with `env_file: .env`.

    A NAME without a value takes it from this shell, which keeps a secret out of the command line.
    """
    values = {}
    for assignment in assignments:
        name, equals, value = assignment.partition("=")
        if not equals and name not in os.environ:
            raise Invalid(f"{name[:40]!r} has no value, and this shell has no such variable", hint="pass NAME=VALUE")
        values[name] = value if equals else os.environ[name]
    session.send(EDIT_PROJECT(session.app, body=ProjectEdit(scope="review" if is_review else "project", values=values)))
    print(_NEXT_STEP.format(session.app))


@env_group.command("unset", example="flynn -a shop compose env unset DEBUG")
@click.argument("names", metavar="NAME...", nargs=-1, required=True)
@_review_option
@with_app
def unset_variables(session: Session, names: tuple[str, ...], is_review: bool) -> None:
    """Remove variables. A generated password is then generated again, which can lock a service out of its data."""
    project = session.send(GET_PROJECT(session.app))
    if unknown := set(names).difference(project.review_variables if is_review else project.variables):
        raise NotFound(f"{project.name} has no variable {min(unknown)}", hint="`flynn compose env` lists them")
    session.send(EDIT_PROJECT(session.app, body=ProjectEdit(scope="review" if is_review else "project", unset=names)))
    print(_NEXT_STEP.format(session.app))
