"""`flynn compose`: deploy and stop the services of a compose file."""

from __future__ import annotations

import json
import os
import shlex
import sys
from pathlib import Path

import click
import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from controller.cli import output
from controller.cli.change import new_request_id, report_denial, run_change
from controller.cli.compose.overrides import reset
from controller.cli.compose.settings import env_group, profile_option, settings, stored_options
from controller.cli.deploy import source_digest, upload_directory
from controller.cli.options import (
    CommandCallback,
    discard_option,
    dry_run_option,
    grant_option,
    rehearse_option,
    with_cluster,
    yes_option,
)
from controller.cli.session import Session
from controller.client.compose.paths import to_local
from controller.model.compose import (
    COMPOSE_EDIT_DETAIL,
    COMPOSE_FIX_DETAIL,
    ComposeContext,
    ComposeDownRequest,
    ComposePlan,
    ComposeRequest,
    ResolvedProject,
    apps_of_project,
    refuse_project,
)
from controller.model.deployments import ComposeFix
from controller.model.endpoints.apps import LIST_APPS
from controller.model.endpoints.cluster import GET_CLUSTER
from controller.model.endpoints.compose import (
    COMPOSE_TIMEOUT_S,
    DEPLOY_PROJECT,
    PLAN_PROJECT,
    RESOLVE_PROJECT,
    STOP_PROJECT,
)
from controller.model.endpoints.resources import LIST_APP_RESOURCES
from controller.model.endpoints.volumes import LIST_VOLUMES
from controller.model.projects import is_source_app
from controller.model.sources import SOURCES_API_VERSION
from discovery.kit.cli import CliGroup, CommandFailed
from discovery.wire.errors import Invalid, NotFound, Remedy, ServiceError

_LEADING_OPTIONS = ("-f", "--file", "-p", "--project-name", "--env-file", "--profile", "--cluster")


class ComposeGroup(CliGroup):
    """Accepts options before the subcommand, where `docker compose` requires them."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse `-f FILE up` as `up -f FILE`."""
        count = 0
        while count < len(args) and args[count].partition("=")[0] in _LEADING_OPTIONS:
            count += 1 if "=" in args[count] else 2
        return super().parse_args(ctx, [*args[count : count + 1], *args[:count], *args[count + 1 :]])


group = ComposeGroup("compose", help="Deploy the services of a compose file.")
group.add_command(settings)
group.add_command(env_group)
group.add_command(reset)


def _project_options(callback: CommandCallback) -> CommandCallback:
    for option in (
        click.option("--env-file", "env_files", metavar="FILE", multiple=True, help="Variables to use. Default: .env"),
        click.option("-p", "--project-name", "name", metavar="NAME", help="Default: the file's or directory's name."),
        click.option("-f", "--file", "files", metavar="FILE", multiple=True, help="Default: compose.yaml. Repeatable."),
    ):
        callback = option(callback)
    return callback


def _checked_name(name: str | None) -> str:
    if name == "":  # An unset variable in a script must not select the default project.
        raise Invalid("the value of --project-name is empty", hint="pass a name, or omit the option")
    return name or ""


@group.command("up", example="flynn compose up -f compose.yaml -p shop")
@_project_options
@profile_option
@stored_options
@click.option("--pull", "pulls", is_flag=True, help="Copy and deploy the images again, in case their tags have moved.")
@grant_option
@rehearse_option
@dry_run_option
@click.option("-d", "--detach", is_flag=True, expose_value=False, help="No effect: services always run detached.")
@yes_option
@discard_option
@with_cluster
def up(
    session: Session,
    *,
    files: tuple[str, ...],
    name: str | None,
    env_files: tuple[str, ...],
    profiles: tuple[str, ...],
    kept_images: tuple[str, ...],
    resource_services: tuple[str, ...],
    unprivileged_services: tuple[str, ...],
    published: tuple[str, ...],
    forgets_options: bool,
    pulls: bool,
    grants: tuple[str, ...],
    is_rehearsed: bool,
    is_dry_run: bool,
    is_confirmed: bool,
) -> None:
    """Show a plan for a compose file, and apply it.

    Each service becomes the app PROJECT-SERVICE. PostgreSQL, Redis and MariaDB become resources where that is safe.
    The cluster reads the files and applies the plan, so this computer needs neither Docker nor Compose. The deploy
    continues if the command ends, and repeating the command changes only what differs. The project stores the options,
    the variables and the env files, so that a later push deploys it in the same way.
    """
    from controller.client.compose.project import LocalProject  # YAML would slow down `flynn --help` and completion.

    local = LocalProject(files, name=_checked_name(name), profiles=profiles, env_files=env_files)
    session.send(GET_CLUSTER())  # The response tells whether the cluster can store a project's settings.
    stores_settings = session.client.server_api_version >= SOURCES_API_VERSION
    inputs = replace(local.inputs, stored_project=local.name) if stores_settings else local.inputs
    resolution = session.send(RESOLVE_PROJECT(body=inputs), timeout_s=COMPOSE_TIMEOUT_S)
    for warning in resolution.warnings:
        output.print_notice(f"Compose: {warning}")
    project, directories = local.complete(resolution)
    contexts = tuple(ComposeContext(directory=path, digest=source_digest(to_local(path))) for path in directories)
    team = os.environ.get("FLYNN_TEAM", "")
    request = ComposeRequest(project=project, contexts=contexts, kept_images=kept_images, pulls=pulls, team=team)
    request = replace(request, resource_services=resource_services, unprivileged_services=unprivileged_services)
    request = replace(request, grants=grants or UNSET, is_rehearsed=is_rehearsed or UNSET, published=published or UNSET)
    if stores_settings:
        request = replace(request, edit=replace(local.stored_settings(), forgets_options=forgets_options))
    plan = session.send(PLAN_PROJECT(body=request), timeout_s=COMPOSE_TIMEOUT_S)
    question = f"Apply this plan to {project.name}?"
    if plan.proposal and not is_confirmed and not is_dry_run and sys.stdin.isatty():  # Only a person accepts a guess.
        question = f"Apply this plan to {project.name}, and make {', '.join(plan.proposal)} public?"
        request = replace(request, published=plan.proposal)
        plan = session.send(PLAN_PROJECT(body=request), timeout_s=COMPOSE_TIMEOUT_S)
    _print_plan(project.name, plan, is_dry_run=is_dry_run)
    for line in local.describe_outside_sources(project, directories) if plan.lines or is_dry_run else ():
        output.print_notice(line)
    report_denial(plan.denial, is_dry_run=is_dry_run)
    if is_dry_run:
        return
    if plan.lines and not is_confirmed and not output.confirm(question):
        raise CommandFailed("cancelled; nothing was changed")
    contexts = tuple(_uploaded(session, item) if item.directory in plan.uploads else item for item in contexts)
    confirmed = None if is_confirmed else plan.keys
    request = replace(request, contexts=contexts, confirmed=confirmed, request_id=new_request_id())
    try:
        run_change(session, DEPLOY_PROJECT(body=request))
    except ServiceError as error:
        if remedy := _edit_remedy(error, project, to_local(local.inputs.files[-1])):
            error.hint += f"\n{remedy.sentence()}"
            error.remedies += (remedy,)
        raise


def _edit_remedy(error: ServiceError, project: ResolvedProject, last_file: Path) -> Remedy | None:
    """Turn a suggested edit into a command. Compose merges the documents of a file, so appending one loses nothing."""
    fix = msgspec.convert(error.detail.get(COMPOSE_FIX_DETAIL, {}), ComposeFix)
    if (edit := error.detail.get(COMPOSE_EDIT_DETAIL)) and last_file.is_file():
        append = f"printf '\\n---\\n%s\\n' {shlex.quote(edit)} >> {shlex.quote(str(last_file))}"
    elif fix.file and (file := _source_file(project, fix)):
        append = f"printf '\\n%s\\n' {shlex.quote(fix.line)} >> {shlex.quote(str(file))}"
    else:
        return None
    steps = (fix.before, append, shlex.join(["flynn", *sys.argv[1:]]), fix.after)
    return Remedy(purpose="fix it", command=" && ".join(filter(None, steps)))


def _source_file(project: ResolvedProject, fix: ComposeFix) -> Path | None:
    """Find an image's file in the service's build context. The Dockerfile may have copied only a subdirectory."""
    build = json.loads(project.document)["services"].get(fix.service, {}).get("build")
    if not build:
        return None
    context = to_local(build["context"]).resolve()
    files = [context / fix.file] if (context / fix.file).is_file() else list(context.glob(f"*/{fix.file}"))
    return files[0] if len(files) == 1 and files[0].resolve().is_relative_to(context) else None


def _print_plan(name: str, plan: ComposePlan, *, is_dry_run: bool) -> None:
    if plan.refusals:
        refuse_project(name, plan.refusals, output.print_notice)
    heading = f"Plan for {name}:" if plan.lines else f"No changes to {name}"
    print(heading, *plan.lines, *plan.step_lines(), sep="\n", flush=True)
    if notes := (plan.notes if plan.lines or is_dry_run else ()) + plan.leftovers:
        print("Notes:", *notes, sep="\n  ", flush=True)
    for entry in plan.proposal or ():
        print(f"No service has a URL. To publish the likely entry, add: --publish {entry}", flush=True)


def _uploaded(session: Session, context: ComposeContext) -> ComposeContext:
    return replace(context, upload_id=upload_directory(session, to_local(context.directory)))


@group.command("down", example="flynn compose down -p shop")
@_project_options
@click.option("-v", "--volumes", "deletes", is_flag=True, help="Delete the apps, with their volumes and resources.")
@click.option("--purge", is_flag=True, help="Like --volumes, but permanently. This needs an admin.")
@yes_option
@with_cluster
def down(
    session: Session,
    *,
    files: tuple[str, ...],
    name: str | None,
    env_files: tuple[str, ...],
    deletes: bool,
    purge: bool,
    is_confirmed: bool,
) -> None:
    """Stop all apps of a project.

    The apps keep their data and domains, and `flynn compose up` starts them again. With -p, no file is read.
    """
    from controller.client.compose.project import LocalProject

    if not (name := _checked_name(name)):
        inputs = LocalProject(files, env_files=env_files).inputs
        name = session.send(RESOLVE_PROJECT(body=inputs), timeout_s=COMPOSE_TIMEOUT_S).project.name
    deletes |= purge
    members = apps_of_project(session.send(LIST_APPS()), name)
    apps = [app for app in members if deletes or not is_source_app(app)]  # Otherwise the next push would recreate them.
    apps.sort(key=lambda app: -app.created_at)  # clients first
    if not apps:
        raise NotFound(f"the project {name} has no apps", hint="select another project with -p")
    for app in apps:
        data = [f"volume {volume.name}" for volume in session.send(LIST_VOLUMES(app.id))]
        data += [f"resource {resource.name}" for resource in session.send(LIST_APP_RESOURCES(app.id))]
        print(f"  {app.name}" + (f" ({', '.join(data)})" if data else ""), flush=True)
    question = f"Delete these apps with their data{' permanently' if purge else ''}?" if deletes else "Stop these apps?"
    if not is_confirmed and not output.confirm(question):
        raise CommandFailed("cancelled; nothing was changed")
    request = ComposeDownRequest(
        name=name,
        app_ids=tuple(app.id for app in apps),
        operation="purge" if purge else "delete" if deletes else "stop",
        request_id=new_request_id(),
    )
    run_change(session, STOP_PROJECT(body=request))
    if deletes and not purge:
        print("To restore an app within 7 days: flynn trash restore NAME")
    elif not deletes:
        print(f"The apps and their data are kept. To delete them: flynn compose down -p {name} --volumes")
