"""`flynn compose`: deploy and stop the services of a compose file."""

from __future__ import annotations

import click

from controller.cli import output
from controller.cli.options import CommandCallback, with_cluster, yes_option
from controller.cli.session import Session
from controller.model.endpoints.deletion import DELETE_APP
from controller.model.endpoints.volumes import LIST_VOLUMES
from discovery.kit.cli import CliGroup, CommandFailed
from discovery.wire.errors import Invalid, NotFound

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
@click.option("--profile", "profiles", metavar="NAME", multiple=True, help="Also deploy this profile's services.")
@click.option(
    "--keep-image", "kept_images", metavar="SERVICE", multiple=True, help="Do not replace it with a resource."
)
@click.option("--pull", "pulls", is_flag=True, help="Copy and deploy the images again, in case their tags have moved.")
@click.option("--dry-run", "is_dry_run", is_flag=True, help="Only show the plan.")
@click.option("-d", "--detach", is_flag=True, expose_value=False, help="No effect: services always run detached.")
@yes_option
@with_cluster
def up(
    session: Session,
    *,
    files: tuple[str, ...],
    name: str | None,
    env_files: tuple[str, ...],
    profiles: tuple[str, ...],
    kept_images: tuple[str, ...],
    pulls: bool,
    is_dry_run: bool,
    is_confirmed: bool,
) -> None:
    """Show a plan for a compose file, and apply it.

    Each service becomes the app PROJECT-SERVICE. PostgreSQL, Redis and MySQL become resources where that is possible.
    Repeating the command changes only what differs, and completes an interrupted run. This computer needs Docker
    Compose 2 or later to read the file, but no Docker daemon.
    """
    # Imported here to keep `flynn --help` and shell completion fast.
    from controller.cli.compose.deployer import ProjectDeployer
    from controller.server.changes.compose.reader import read_project
    from controller.server.changes.compose.report import format_plan, format_remarks

    project = read_project(files, name=_checked_name(name), profiles=profiles, env_files=env_files)
    for warning in project.warnings:
        output.print_notice(f"Compose: {warning}")
    deployer = ProjectDeployer(session, project, kept_images, pulls=pulls)
    plans, tasks = deployer.plan(), deployer.pending_tasks()
    has_changes = bool(tasks) or any(plan.changes for plan in plans.values())
    print(f"Plan for {project.name}:" if has_changes else f"No changes to {project.name}")
    if has_changes:
        print("\n".join(format_plan(deployer.translation, plans, tasks)))
    remarks = deployer.translation.remarks
    if notes := (remarks.notes if has_changes or is_dry_run else {}) | remarks.leftovers:
        print(f"Notes:\n{format_remarks(notes)}", flush=True)
    if is_dry_run:
        return
    if has_changes:
        if not is_confirmed and not output.confirm(f"Apply this plan to {project.name}?"):
            raise CommandFailed("cancelled; nothing was changed")
        deployer.apply(plans)
    deployer.verify()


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
    from controller.cli.apply import read_config
    from controller.cli.compose.deployer import project_apps, stop_types
    from controller.server.changes.compose.reader import read_project

    name = _checked_name(name) or read_project(files, env_files=env_files).name
    apps = sorted(project_apps(session, name).values(), key=lambda app: -app.created_at)  # clients first
    if not apps:
        raise NotFound(f"the project {name} has no apps", hint="select another project with -p")
    for app in apps:
        app_session = session.for_app(app.id)
        volumes = app_session.send(LIST_VOLUMES(app_session.app))
        data = [f"volume {volume.name}" for volume in volumes]
        data += [f"resource {resource.name}" for resource in read_config(app_session).resources.values()]
        print(f"  {app.name}" + (f" ({', '.join(data)})" if data else ""), flush=True)
    deletes |= purge
    question = f"Delete these apps with their data{' permanently' if purge else ''}?" if deletes else "Stop these apps?"
    if not is_confirmed and not output.confirm(question):
        raise CommandFailed("cancelled; nothing was changed")
    for app in apps:
        app_session = session.for_app(app.id)
        if deletes:
            app_session.send(DELETE_APP(app_session.app, query={"volumes": "", "purge": str(purge)}))
        else:
            stop_types(app_session, read_config(app_session).processes)
        print(f"{'Deleted' if deletes else 'Stopped'} {app.name}", flush=True)
    if deletes and not purge:
        print("To restore an app within 7 days: flynn trash restore NAME")
    elif not deletes:
        print(f"The apps and their data are kept. To delete them: flynn compose down -p {name} --volumes")
