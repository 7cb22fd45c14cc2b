"""`flynn resource`: add, attach, resize and remove an app's databases."""

from __future__ import annotations

import click

from controller.cli import completion, output
from controller.cli.limit import format_size
from controller.cli.log import line_prefix
from controller.cli.options import json_option, with_app, with_cluster, yes_option
from controller.cli.resources import operations
from controller.cli.resources.operations import poll, redeploy, request_with_retry, wait_until_ready
from controller.cli.resources.selection import ENGINES, app_name, find_resource
from controller.cli.session import Session
from controller.model.endpoints.apps import GET_APP
from controller.model.endpoints.logs import STREAM_LOG
from controller.model.endpoints.resources import (
    ADD_LOGIN,
    ATTACH_RESOURCE,
    DETACH_RESOURCE,
    GET_BACKUPS,
    GET_PROVIDER_IMAGE,
    GET_RESOURCE,
    LIST_APP_RESOURCES,
    LIST_BACKUP_KEYS,
    LIST_RESOURCES,
    LIST_SERVER_JOBS,
    PURGE_RESOURCE,
    RESIZE_RESOURCE,
    RESTART_SERVER,
    REVOKE_OLD_LOGIN,
    UPDATE_PROVIDER_IMAGE,
)
from controller.model.errors import ResourceNotFound
from controller.model.jobs import AppJob
from controller.model.progress import are_replaced
from controller.model.resources import RETENTION_S, ApplianceResize, NewAttachment, NewResource, ResourceInfo
from discovery import clock
from discovery.kit.cli import CliGroup, CommandFailed, WholeNumber
from discovery.wire.errors import Conflict, Invalid, ServiceError
from hostd.types import DATABASE_RESTART_NOTICE

RESTART_TIMEOUT_S = 900.0
_REFERENCE_HELP = "Name, variable or provider of the resource."
_provider_argument = click.argument("provider", type=click.Choice(list(ENGINES)))
_resource_argument = click.argument(
    "reference", metavar="RESOURCE", shell_complete=completion.resources, help=_REFERENCE_HELP
)
_optional_resource_argument = click.argument(
    "reference",
    metavar="[RESOURCE]",
    required=False,
    shell_complete=completion.resources,
    help=f"{_REFERENCE_HELP} Default: the app's only one.",
)

group = CliGroup("resource", help="Manage an app's databases.", default_command="list")


@group.command("list", example="flynn resource")
@click.option("--all", "show_all", is_flag=True, help="List those of all apps, including deleted apps.")
@json_option
@with_app
def list_resources(session: Session, show_all: bool, is_json: bool) -> None:
    """List the app's resources, including removed ones that can still be recovered."""
    resources = session.send(LIST_RESOURCES() if show_all else LIST_APP_RESOURCES(session.app))
    if is_json:
        output.print_json(resources)
        return
    rows = [
        (
            resource.name,
            resource.provider,
            "dedicated" if resource.is_dedicated else "shared",
            operations.format_state(resource),
            ", ".join(f"{app} as {variable}" for app, variable in sorted(resource.attachments.items())),
        )
        for resource in resources
    ]
    output.print_table(("NAME", "PROVIDER", "SERVER", "STATE", "APPS"), sorted(rows))
    for resource in resources:
        if resource.state in ("unavailable", "failed") and resource.message:
            print(f"{resource.name}: {resource.message}")


@group.command("add", example="flynn resource add postgres")
@_provider_argument
@operations.variable_option
@operations.dedicated_option
@operations.memory_option
@operations.disk_option
@with_app
def add(
    session: Session, *, provider: str, variable: str, is_dedicated: bool, memory_bytes: int, volume_bytes: int
) -> None:
    """Create a database and give its URL to the app.

    postgres sets DATABASE_URL and the PG* variables, redis sets REDIS_URL, and mysql sets DATABASE_URL. A running app
    is restarted. The first use of a provider builds its image, which takes a minute or two.

    Repeating the command completes an interrupted one. To add a second database of a provider, pass --as.
    """
    new = NewResource(
        provider=provider,
        variable=variable,
        is_dedicated=is_dedicated,
        memory_bytes=memory_bytes,
        volume_bytes=volume_bytes,
    )
    resource = operations.create_resource(session, new)
    app = session.send(GET_APP(session.app))
    print(f"{resource.name} is ready, and its URL is in {resource.attachments[app.name]}", flush=True)
    report = session.send(GET_BACKUPS(resource.name))
    output.print_fields({"Guarantee": resource.guarantee, "Backups": operations.format_destination(report)})
    redeploy(session)


@group.command("info", example="flynn resource info DATABASE_URL")
@_optional_resource_argument
@json_option
@with_app
def info(session: Session, reference: str | None, is_json: bool) -> None:
    """Show a resource's state, servers and backup destination."""
    operations.print_resource(session, find_resource(session, reference), is_json=is_json)


@group.command("attach", example="flynn -a worker resource attach example-postgres")
@_resource_argument
@operations.variable_option
@click.option(
    "--force", "may_displace", is_flag=True, help="If another resource has the variable, move it to another variable."
)
@with_app
def attach(session: Session, reference: str, variable: str, may_displace: bool) -> None:
    """Attach an existing resource to the app, change its variable, or recover a removed one.

    A running app is restarted.
    """
    name = find_resource(session, reference).name
    body = NewAttachment(variable=variable, may_displace=may_displace)
    resource = wait_until_ready(session, session.send(ATTACH_RESOURCE(session.app, name, body=body)))
    app = session.send(GET_APP(session.app))
    print(f"Attached {resource.name} to {app.name} as {resource.attachments[app.name]}")
    redeploy(session)


@group.command("remove", example="flynn resource remove example-postgres")
@_resource_argument
@click.option("--purge", "should_purge", is_flag=True, help="Delete the data now. This cannot be undone.")
@yes_option
@with_app
def remove(session: Session, reference: str, should_purge: bool, is_confirmed: bool) -> None:
    """Remove a resource from the app.

    A running app is restarted. A resource that no app uses refuses connections and is deleted after 7 days. Until
    then, `flynn resource attach NAME` recovers it.
    """
    resource = find_resource(session, reference)
    name, is_attached = resource.name, bool(resource.attachments)
    if not is_attached and not should_purge:
        print(f"{name} is already {operations.format_state(resource)}. To delete it now, pass --purge")
        return
    app = app_name(session) if is_attached else ""
    other_apps = ", ".join(sorted(resource.attachments.keys() - {app}))
    if is_attached and app not in resource.attachments:
        raise ResourceNotFound(f"{name} is not attached to {app}", hint=f"it is attached to {other_apps}")
    if should_purge and other_apps:
        raise Conflict(f"{name} is also attached to {other_apps}", hint="remove it there first, or omit --purge")
    question = f"Permanently delete {name} and its data?" if should_purge else f"Remove {name} from {app}?"
    if not is_confirmed and not output.confirm(question):
        raise CommandFailed(f"cancelled; {name} was not changed")
    if is_attached:
        session.send(DETACH_RESOURCE(session.app, name))
        print(f"Removed {name} from {app}")
        if other_apps:
            print(f"It remains attached to {other_apps}")
        elif not should_purge:
            alias = resource.attachments[app]
            option = "" if alias == ENGINES[resource.provider].variable else f" --as {alias.removesuffix('_URL')}"
            print(f"To recover it within {RETENTION_S / 86400:g} days, run: flynn resource attach {name}{option}")
    if should_purge:  # This precedes the deployment, which fails if the app cannot start without its database.
        session.send(PURGE_RESOURCE(name))
        print(f"Deleted {name}")
    if is_attached:
        redeploy(session)


@group.command("resize", example="flynn resource resize example-postgres --memory 2G --disk 50G")
@_optional_resource_argument
@operations.memory_option
@operations.disk_option
@with_app
def resize(session: Session, reference: str | None, memory_bytes: int, volume_bytes: int) -> None:
    """Change the memory or disk size of a resource's server.

    Its members restart one at a time, which closes open connections. The disk can only grow. Resizing the shared
    PostgreSQL cluster affects all of its databases.
    """
    if not memory_bytes and not volume_bytes:
        raise Invalid("no new size was given", hint="pass --memory or --disk")
    resize_resource(session, find_resource(session, reference), memory_bytes, volume_bytes)


def resize_resource(session: Session, old: ResourceInfo, memory_bytes: int, volume_bytes: int) -> None:
    """Change the limits of a resource's server, and wait until it has restarted. 0 keeps a value."""
    jobs = session.send(LIST_SERVER_JOBS(old.name))
    body = ApplianceResize(memory_bytes=memory_bytes, volume_bytes=volume_bytes)
    new = session.send(RESIZE_RESOURCE(old.name, body=body))
    if (new.memory_bytes, new.volume_bytes) != (old.memory_bytes, old.volume_bytes):
        output.print_notice(f"Restarting {new.appliance}. This continues if the command is interrupted.")
        output.print_notice(DATABASE_RESTART_NOTICE)
        _wait_for_restart(session, new.name, jobs)
    wait_until_ready(session, request_with_retry(session, GET_RESOURCE(new.name)))
    print(f"{new.name} has memory {format_size(new.memory_bytes)} and disk {format_size(new.volume_bytes)}")


@group.command("restart", example="flynn resource restart example-redis")
@_optional_resource_argument
@with_app
def restart(session: Session, reference: str | None) -> None:
    """Restart a resource's server.

    Its members restart one at a time, which closes open connections. Restarting the shared PostgreSQL cluster affects
    all of its databases.
    """
    name = find_resource(session, reference).name
    jobs = session.send(LIST_SERVER_JOBS(name))
    session.send(RESTART_SERVER(name))
    output.print_notice(f"Restarting the server of {name}. This continues if the command is interrupted.")
    output.print_notice(DATABASE_RESTART_NOTICE)
    _wait_for_restart(session, name, jobs)
    wait_until_ready(session, request_with_retry(session, GET_RESOURCE(name)))
    print(f"Restarted the server of {name}")


@group.command("log", example="flynn resource log example-postgres")
@_optional_resource_argument
@click.option("-n", "--lines", metavar="N", type=WholeNumber(0), default=100, help="Only the last N lines.")
@with_app
def show_log(session: Session, reference: str | None, lines: int) -> None:
    """Show the log of a resource's server.

    This needs a role on the whole cluster.
    """
    call = STREAM_LOG(find_resource(session, reference).appliance, query={"lines": str(lines)})
    for line in session.client.stream(call):
        print(f"{line_prefix(line, is_access=False)} {line.text}")


def _wait_for_restart(session: Session, name: str, old_jobs: list[AppJob]) -> None:
    """Wait until each member among `old_jobs` runs in a new job. One-off jobs have no type and are ignored."""
    deadline_s = clock.monotonic_s() + RESTART_TIMEOUT_S

    def is_restarted(jobs: list[AppJob]) -> bool:
        if clock.monotonic_s() > deadline_s:
            raise CommandFailed("the restart has not finished yet", "check the members with `flynn resource info`")
        return are_replaced(old_jobs, jobs)

    def progress(_: list[AppJob]) -> str:
        return request_with_retry(session, GET_RESOURCE(name)).message

    poll(session, LIST_SERVER_JOBS(name), old_jobs, until=is_restarted, subject="the restart", progress=progress)


@group.command("rotate", example="flynn resource rotate DATABASE_URL")
@_optional_resource_argument
@with_app
def rotate(session: Session, reference: str | None) -> None:
    """Replace a resource's password without downtime.

    This adds a second login, restarts every attached app, and then revokes the old login. One-off jobs that still use
    it are disconnected. After a failure, both logins keep working, and repeating the command finishes the rotation.
    """
    name = find_resource(session, reference).name
    resource = wait_until_ready(session, request_with_retry(session, ADD_LOGIN(name)))
    print(f"Added a new login to {name}")
    for app in sorted(resource.attachments):
        try:
            redeploy(session.for_app(app))
        except (ServiceError, CommandFailed) as error:
            hint = f"both logins still work; fix {app}, then run `flynn resource rotate {name}` again"
            raise CommandFailed(f"cannot restart {app}: {error.message}", hint) from error
    wait_until_ready(session, request_with_retry(session, REVOKE_OLD_LOGIN(name)))
    print("Revoked the old login")


@group.command("backup-keys", example="flynn resource backup-keys")
@json_option
@with_cluster
def backup_keys(session: Session, is_json: bool) -> None:
    """Print the locations and passphrases of all database and volume backups in S3.

    Keep the output secret, and outside the cluster. Without it, these backups are unreadable once the whole cluster is
    lost. Each new server or volume gets a new passphrase. docs/databases.md describes the recovery.
    """
    keys = session.send(LIST_BACKUP_KEYS())
    if is_json:
        output.print_json(keys)
        return
    if not keys:
        output.print_notice("No backups go to the S3 bucket yet.")
    for key in keys:
        location = {"Bucket": key.bucket_url, "Region": key.region, "Repository": key.path}
        output.print_fields({"Contents": "\n".join(key.contents), **location, "Passphrase": key.passphrase})
        print()


@group.command("update", example="flynn resource update postgres")
@_provider_argument
@with_cluster
def update(session: Session, provider: str) -> None:
    """Rebuild a provider's image with the newest Debian packages.

    All of its servers in the cluster then restart, one member at a time.
    """
    status = poll(
        session,
        GET_PROVIDER_IMAGE(provider),
        session.send(UPDATE_PROVIDER_IMAGE(provider)),
        until=lambda status: not status.is_update_requested,
        subject="the image build",
        progress=lambda status: status.progress,
    )
    if status.error:
        raise CommandFailed(f"cannot build the {provider} image: {status.error}", "the servers keep their image")
    print(f"The {provider} image is up to date. Servers with an older image now restart, one member at a time.")
    output.print_notice(DATABASE_RESTART_NOTICE)
