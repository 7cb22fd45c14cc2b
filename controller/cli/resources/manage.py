"""`flynn resource`: add, attach, resize and remove an app's databases."""

from __future__ import annotations

from typing import Any

import click
from msgspec import UNSET

from controller.cli import completion, output
from controller.cli.log import line_prefix
from controller.cli.options import json_option, with_app, with_cluster, yes_option
from controller.cli.pending import print_pending
from controller.cli.resources import operations
from controller.cli.resources.operations import poll, run_command
from controller.cli.resources.selection import ENGINES, app_name, find_resource
from controller.cli.session import Session
from controller.model.endpoints.logs import STREAM_LOG
from controller.model.endpoints.resources import (
    GET_PROVIDER_IMAGE,
    LIST_APP_RESOURCES,
    LIST_BACKUP_KEYS,
    LIST_RESOURCES,
    PURGE_RESOURCE,
    UPDATE_PROVIDER_IMAGE,
)
from controller.model.errors import ResourceNotFound
from controller.model.resource_commands import (
    AddResource,
    AttachResource,
    RemoveResource,
    ResizeResource,
    RestartResource,
    RotateResource,
)
from controller.model.resources import ApplianceResize, NewAttachment, NewResource
from discovery.kit.cli import CliGroup, CommandFailed, WholeNumber
from discovery.text import guide_reference
from discovery.wire.errors import Conflict, Invalid
from hostd.types.cluster import DATABASE_RESTART_NOTICE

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
            "cache" if resource.is_cache else "dedicated" if resource.is_dedicated else "shared",
            operations.format_state(resource),
            ", ".join(f"{app} as {variable}" for app, variable in sorted(resource.attachments.items())),
        )
        for resource in resources
    ]
    output.print_table(("NAME", "PROVIDER", "SERVER", "STATE", "APPS"), sorted(rows))
    for resource in resources:
        if resource.state in ("unavailable", "failed") and resource.message:
            print(f"{resource.name}: {resource.message}")
    if not show_all:
        print_pending(session, "variables")


@group.command("add", example="flynn resource add postgres")
@_provider_argument
@operations.variable_option
@operations.dedicated_option
@operations.extension_option
@click.option("--cache", "is_cache", is_flag=True, help="For redis: evict keys, and keep no replica or backups.")
@operations.memory_option
@operations.disk_option
@with_app
def add(session: Session, *, provider: str, is_cache: bool, **options: Any) -> None:
    """Create a database and give its URL to the app.

    postgres sets DATABASE_URL and the PG* variables, redis sets REDIS_URL, and mysql sets DATABASE_URL. A running app
    is restarted. The first use of a provider builds its image, which takes a minute or two.

    It continues if the command is interrupted. To add a second database of a provider, pass --as.
    """
    new = NewResource(provider=provider, is_cache=is_cache or UNSET, **options)
    run_command(session, AddResource(app=session.app, new=new))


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
    run_command(session, AttachResource(app=session.app, resource=name, new=body))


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
        run_command(session, RemoveResource(app=session.app, resource=name, purges=should_purge))
    else:
        session.send(PURGE_RESOURCE(name))
        print(f"Deleted {name}")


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
    limits = ApplianceResize(memory_bytes=memory_bytes, volume_bytes=volume_bytes)
    run_command(session, ResizeResource(resource=find_resource(session, reference).name, limits=limits))


@group.command("restart", example="flynn resource restart example-redis")
@_optional_resource_argument
@with_app
def restart(session: Session, reference: str | None) -> None:
    """Restart a resource's server.

    Its members restart one at a time, which closes open connections. Restarting the shared PostgreSQL cluster affects
    all of its databases.
    """
    run_command(session, RestartResource(resource=find_resource(session, reference).name))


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


@group.command("rotate", example="flynn resource rotate DATABASE_URL")
@_optional_resource_argument
@with_app
def rotate(session: Session, reference: str | None) -> None:
    """Replace a resource's password without downtime.

    This adds a second login, restarts every attached app, and then revokes the old login. One-off jobs that still use
    it are disconnected. After a failure, both logins keep working, and repeating the command finishes the rotation.
    """
    run_command(session, RotateResource(resource=find_resource(session, reference).name))


@group.command(
    "backup-keys",
    example="flynn resource backup-keys",
    epilog=f"See {guide_reference('databases', 'Recover from S3 without the cluster')}.",
)
@json_option
@with_cluster
def backup_keys(session: Session, is_json: bool) -> None:
    """Print the locations and passphrases of all database and volume backups in S3.

    Keep the output secret, and outside the cluster. Without it, these backups are unreadable once the whole cluster is
    lost. Each new server or volume gets a new passphrase.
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
