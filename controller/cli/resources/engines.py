"""`flynn pg`, `flynn redis` and `flynn mysql`: work with the data in an app's database.

The commands are templates. `_bind` copies one for an engine, which it passes as the parameter `engine` and substitutes
for `{engine}` in the help and the example.
"""

from __future__ import annotations

import copy
import functools
import getpass
import os
import re
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import click
from msgspec import UNSET

from controller.cli import output
from controller.cli.job import attach_to_job
from controller.cli.options import dry_run_option, json_option, parse_restore_time, with_app, yes_option
from controller.cli.resources import backups, operations, postgres, transfer
from controller.cli.resources.backups import resource_option
from controller.cli.resources.selection import ENGINES, DatabaseEngine, app_name, find_resource
from controller.cli.session import Session
from controller.model.endpoints.apps import GET_APP
from controller.model.endpoints.history import PLAN_RESOURCE_RESTORE
from controller.model.endpoints.resources import ADD_RESOURCE, LIST_APP_RESOURCES, PROMOTE_LAST_MEMBER, RECOVER_RESOURCE
from controller.model.errors import ChangeFailed
from controller.model.history import DRY_RUN_NOTICE
from controller.model.resource_commands import AddResource
from controller.model.resources import CopySource, NewRecovery, NewResource, NewResourceJob, ResourceInfo, format_time
from discovery import clock
from discovery.kit.cli import CliCommand, CliGroup, CommandFailed
from discovery.text import format_bytes
from discovery.wire.errors import Conflict, Invalid, ServiceError

SOURCE_URL_VARIABLE = "FLYNN_SOURCE_URL"
_URL_PATTERN = re.compile(r"[a-z][a-z0-9+]*://[!-~]+")


def read_source_url() -> str:
    """Read a URL from the environment, a hidden prompt or stdin. Raises `Invalid`, without quoting the URL."""
    url = os.environ.get(SOURCE_URL_VARIABLE)
    if url is None and sys.stdin is not None:
        try:
            url = getpass.getpass("URL of the source database: ") if sys.stdin.isatty() else sys.stdin.readline()
        except EOFError:
            url = ""
    url = (url or "").strip()
    if not _URL_PATTERN.fullmatch(url):
        hint = f"enter SCHEME://USER:PASSWORD@HOST:PORT/NAME at the prompt, on stdin or in {SOURCE_URL_VARIABLE}"
        raise Invalid("the source URL is missing or malformed", hint=hint)
    return url


@click.command("info", cls=CliCommand, example="flynn {engine.command} info")
@resource_option
@json_option
@with_app
def info(session: Session, engine: DatabaseEngine, reference: str | None, is_json: bool) -> None:
    """Show the database's state, servers and backup destination."""
    operations.print_resource(session, find_resource(session, reference, engine.provider), is_json=is_json)


@click.command("console", cls=CliCommand, example="flynn {engine.command} {engine.console} -- --version")
@click.argument("args", metavar="[-- ARGS...]", nargs=-1, help="Arguments for the client.")
@resource_option
@with_app
def console(session: Session, engine: DatabaseEngine, reference: str | None, args: tuple[str, ...]) -> int:
    """Open the database's command-line client.

    The client runs in a job on the cluster, so it cannot read local files. Pass scripts on stdin. The exit status is
    the client's.
    """
    from discovery.kit import terminal

    name = find_resource(session, reference, engine.provider).name
    has_tty = sys.stdin is not None and sys.stdin.isatty() and sys.stdout.isatty()
    rows, columns = terminal.window_size()
    term = os.environ.get("TERM", "xterm") if has_tty else ""
    new = NewResourceJob(operation="console", args=args, has_tty=has_tty, term=term, rows=rows, columns=columns)
    return attach_to_job(session, transfer.start_job(session, name, new), has_tty=has_tty)


@click.command("diagnose", cls=CliCommand, example="flynn {engine.command} diagnose")
@resource_option
@with_app
def diagnose(session: Session, engine: DatabaseEngine, reference: str | None) -> int:
    """Report likely causes of performance problems."""
    name = find_resource(session, reference, engine.provider).name
    job_id = transfer.start_job(session, name, NewResourceJob(operation="diagnose"))
    with Path(os.devnull).open("rb") as null:
        return attach_to_job(session, job_id, has_tty=False, stdin=null.fileno())


@click.command("promote", cls=CliCommand, example="flynn {engine.command} promote")
@resource_option
@yes_option
@with_app
def promote(session: Session, engine: DatabaseEngine, reference: str | None, is_confirmed: bool) -> None:
    """Make the last member the primary, after the other members were lost.

    Commits that this member has not received are lost, in all databases of the server. Remove the lost nodes first,
    with `hostd remove --force`.
    """
    resource = find_resource(session, reference, engine.provider)
    question = f"Promote the last member of {resource.appliance}, and lose the commits that it has not received?"
    if not is_confirmed and not output.confirm(question):
        raise CommandFailed(f"cancelled; {resource.name} was not changed")
    operations.wait_until_ready(session, session.send(PROMOTE_LAST_MEMBER(resource.name)))
    print(f"{resource.name} has a primary again")


@click.command("recover", cls=CliCommand, example="flynn {engine.command} recover")
@click.option("--at", "time_text", metavar="TIME", default="latest", help="Use the newest data at or before TIME.")
@resource_option
@yes_option
@with_app
def recover(
    session: Session, engine: DatabaseEngine, reference: str | None, time_text: str, is_confirmed: bool
) -> None:
    """Start a lost database again from its backups.

    It keeps its name, URL and backups. Writes that they lack are lost. Remove a lost node first, with
    `hostd remove --force`. A corrupt volume is deleted.
    """
    target_at, _ = parse_restore_time(time_text, clock.now_s())
    name = find_resource(session, reference, engine.provider).name
    if not is_confirmed and not output.confirm(f"Give up the volume of {name}, and the writes since its backup?"):
        raise CommandFailed(f"cancelled; {name} was not changed")
    resource = session.send(RECOVER_RESOURCE(name, body=NewRecovery(target_at=target_at)))
    try:
        operations.wait_until_ready(session, resource)
    except ChangeFailed as error:
        raise CommandFailed(error.message, "run this command again, or choose an older backup with --at") from error
    print(f"{name} was recovered from its backup. Its URL is unchanged.")


@click.command("dump", cls=CliCommand, example="flynn {engine.command} dump -f latest.dump")
@click.option("-f", "--file", "path", metavar="FILE", default="-", help="File to write. Default: stdout.")
@resource_option
@with_app
def dump(session: Session, engine: DatabaseEngine, reference: str | None, path: str) -> None:
    """Download a consistent snapshot of the database.

    FILE is replaced only when the dump is complete, and only its owner can read it.

    To copy the data to another app: `flynn {engine.command} dump | flynn -a OTHER {engine.command} restore`
    """
    if path == "-" and (sys.stdout is None or sys.stdout.isatty()):
        raise Invalid("refusing to write a dump to a terminal", hint="pass -f FILE, or redirect the output")
    name = find_resource(session, reference, engine.provider).name
    if path == "-":
        transfer.download(session, name, sys.stdout.buffer)
        return
    with transfer.dump_file(Path(path)) as file:
        size_bytes = transfer.download(session, name, file)
    output.print_notice(f"Dumped {name} to {path} ({format_bytes(size_bytes)})")


@click.command("restore", cls=CliCommand, example="flynn {engine.command} restore -f latest.dump")
@click.option("-f", "--file", "path", metavar="FILE", help="Dump to read. Default: stdin.")
@click.option("--from-url", "is_from_url", is_flag=True, help="Read from another server instead of a dump.")
@click.option("--database", metavar="NAME", help="Database to take from a dump of several (PostgreSQL and MariaDB).")
@click.option("--clean", "replaces_data", is_flag=True, help="Replace existing data.")
@click.option("--no-backup", "skips_backup", is_flag=True, help="Take no backup before --clean (Valkey and MariaDB).")
@yes_option
@click.option("--at", "time_text", metavar="TIME", help="Restore the backups into a new resource.")
@dry_run_option
@operations.variable_option
@operations.dedicated_option
@operations.memory_option
@operations.disk_option
@resource_option
@with_app
def restore(
    session: Session,
    *,
    engine: DatabaseEngine,
    reference: str | None,
    path: str | None,
    is_from_url: bool,
    database: str | None,
    replaces_data: bool,
    skips_backup: bool,
    is_confirmed: bool,
    time_text: str | None,
    is_dry_run: bool,
    **copy_options: Any,
) -> None:
    """Load a dump or another server's data, or restore from the backups.

    Loading requires an empty database, or --clean. A corrupt dump changes nothing. With --from-url, the URL is read
    from FLYNN_SOURCE_URL, a prompt or stdin, because it contains a password.

    A dump may be in gzip or tar. PostgreSQL reads the output of pg_dump and pg_dumpall. It lists what is incompatible
    before it loads, and compares the result with a running source. Without --clean, it loads in parallel.

    An interrupted load leaves Valkey and MariaDB empty or incomplete. For them, --clean therefore takes a backup first,
    and stops if that fails. If the load fails, the command that restores that backup is printed.

    --at restores the database that the app used at TIME into a new resource. TIME is `latest`, an age such as
    '10m ago', or an ISO 8601 time, which is in UTC unless it has a zone. Valkey uses its newest backup from before
    TIME. --as, --dedicated, --memory and --disk apply to the new resource.
    """
    if (path is not None) + is_from_url + (time_text is not None) > 1:
        raise Invalid("-f, --from-url and --at cannot be combined", hint="pass one of them")
    if database and (is_from_url or time_text is not None):
        raise Invalid("--database applies only to a dump", hint="omit it")
    if time_text is not None:
        if replaces_data:
            raise Invalid("--clean cannot be used with --at", hint="--at restores into a new resource; omit --clean")
        _restore_backup(session, engine, reference, time_text, copy_options, is_dry_run=is_dry_run)
        return
    if is_dry_run or any(copy_options.values()):
        raise Invalid(
            "--dry-run, --as, --dedicated, --memory and --disk require --at", hint="select the target with -r"
        )
    source_path = os.devnull if is_from_url else "-" if path is None else path
    if source_path == "-" and (sys.stdin is None or sys.stdin.isatty()):
        raise Invalid("refusing to read a dump from a terminal", hint="pass -f FILE, --from-url or --at TIME")
    with ExitStack() as stack:
        file = sys.stdin.buffer if source_path == "-" else stack.enter_context(Path(source_path).open("rb"))
        resource = find_resource(session, reference, engine.provider)
        if replaces_data and not is_confirmed and not output.confirm(f"Replace all data in {resource.name}?"):
            raise CommandFailed(f"cancelled; {resource.name} was not changed")
        source_url = read_source_url() if is_from_url else ""
        new = NewResourceJob(
            operation="load", source_url=source_url, source_database=database or UNSET, replaces_data=replaces_data
        )
        if not (engine.has_atomic_replace and replaces_data):
            stack.enter_context(
                _non_atomic_load(session, engine, resource, needs_backup=replaces_data and not skips_backup)
            )
        transfer.upload(session, resource.name, new, file)
    print(f"Restored {resource.name}")


@contextmanager
def _non_atomic_load(
    session: Session, engine: DatabaseEngine, resource: ResourceInfo, *, needs_backup: bool
) -> Iterator[None]:
    """Take a backup before a load that is not atomic, and explain how to recover if the load does not finish."""
    name, advice = resource.name, "To load it again, pass --clean --no-backup."
    if needs_backup and not resource.is_cache:
        output.print_notice(f"Backing up {name} before replacing its data")
        try:
            backup, _ = backups.take_backup(session, resource)
        except (CommandFailed, ServiceError) as error:
            hint = f"{name} was not changed; to replace its data without a backup, pass --no-backup"
            raise CommandFailed(error.message, hint) from error
        # `latest` would include the load, which MariaDB logs.
        time_text = format_time(backup.finished_at + 1)
        command = f"flynn -a {app_name(session)} {engine.command} restore -r {name} --at {time_text}"
        advice += f"\nTo recover the previous data from backup {backup.id}, run: {command}"
    try:
        yield
    except BaseException as error:
        if isinstance(error, click.exceptions.Exit) and error.exit_code in (Conflict.exit_code, Invalid.exit_code):
            output.print_notice(f"{name} was not changed.")
        else:
            output.print_notice(f"The restore did not finish, so the data in {name} may be incomplete. {advice}")
        raise


def _restore_backup(
    session: Session,
    engine: DatabaseEngine,
    reference: str | None,
    time_text: str,
    copy_options: dict[str, Any],
    *,
    is_dry_run: bool,
) -> None:
    target_at, is_zone_assumed = parse_restore_time(time_text, clock.now_s())
    name = find_resource(session, reference, engine.provider).name
    if is_zone_assumed:
        output.print_notice(f"The time has no zone, so it means {format_time(target_at)}")
    plan = session.send(PLAN_RESOURCE_RESTORE(session.app, name, query={"at": repr(target_at)}))
    plan.check()
    print(*plan.lines(), "  It becomes a new resource. The app's code and its other data stay as they are.", sep="\n")
    if is_dry_run:
        print(DRY_RUN_NOTICE)
    else:
        sys.stdout.flush()
        _copy(session, engine, CopySource(resource=name, is_from_backup=True, target_at=target_at), copy_options)


@click.command("fork", cls=CliCommand, example="flynn {engine.command} fork")
@operations.variable_option
@operations.dedicated_option
@operations.extension_option
@operations.memory_option
@operations.disk_option
@resource_option
@with_app
def fork(session: Session, engine: DatabaseEngine, reference: str | None, **copy_options: Any) -> None:
    """Copy the database into a new resource of the app.

    A running app is restarted only if --as is given. To copy another app's database, pass its name with -r.
    """
    name = find_resource(session, reference, engine.provider).name
    _copy(session, engine, CopySource(resource=name), copy_options)


def _copy(session: Session, engine: DatabaseEngine, source: CopySource, copy_options: dict[str, Any]) -> None:
    """Create a resource from `source` and explain how to use it. `copy_options` are fields of `NewResource`."""
    new = NewResource(provider=engine.provider, source=source, **copy_options)
    if new.variable:
        operations.run_command(session, AddResource(app=session.app, new=new))
        name = find_resource(session, new.variable).name
    else:  # The app's code does not read a generated variable, so it needs no restart, and no deploy has to wait.
        resource = session.send(ADD_RESOURCE(session.app, body=new))
        name = resource.name
        output.print_notice(f"Creating {name}. This continues if the command is interrupted.")
        operations.wait_until_ready(session, resource)
    app = session.send(GET_APP(session.app))
    resources = session.send(LIST_APP_RESOURCES(session.app))
    variables = {item.name: item.attachments.get(app.name, "") for item in resources}
    users = {app.name: engine.variable}
    users |= next((item.attachments for item in resources if item.name == source.resource), {})
    switches = [
        f"flynn -a {user} resource attach {name} --as {variable.removesuffix('_URL')} --force"
        for user, variable in users.items()
    ]
    if notice := next(item.copy_notice for item in resources if item.name == name):
        output.print_notice(notice)
    print(f"{name} is ready, and its URL is in {variables[name]}. {source.resource} is unchanged.")
    if len(users) > 1:
        print(f"{len(users)} apps use {source.resource}. Switch all of them, or they write to different databases.")
    output.print_fields(
        {
            "To inspect it": f"flynn -a {app.name} {engine.command} {engine.console} -r {name}",
            "To switch to it": "\n".join(switches),
            "To discard it": f"flynn -a {app.name} resource remove {name} --purge",
        }
    )


def _bind(template: click.Command, engine: DatabaseEngine) -> click.Command:
    assert isinstance(template, CliCommand)
    assert template.callback is not None
    command = copy.copy(template)
    command.name = engine.console if template is console else template.name
    command.callback = functools.partial(template.callback, engine=engine)
    command.help = (template.help or "").format(engine=engine)
    command.example = template.example.format(engine=engine)
    return command


def _group(engine: DatabaseEngine, *extra_commands: click.Command, aliases: dict[str, str]) -> CliGroup:
    description = f"Work with an app's {engine.title} database."
    group = CliGroup(engine.command, help=description, default_command="info", aliases=aliases)
    for template in (info, console, dump, restore, fork, *extra_commands):
        group.add_command(_bind(template, engine))
    backups_group = CliGroup("backups", help="Inspect, take and verify backups.", default_command="list")
    for template in (backups.list_backups, backups.create, backups.verify):
        backups_group.add_command(_bind(template, engine))
    group.add_command(backups_group)
    return group


pg = _group(ENGINES["postgres"], diagnose, promote, aliases={"console": "psql"})
pg.add_command(postgres.extensions)
pg.add_command(postgres.reader)
redis = _group(ENGINES["redis"], promote, recover, aliases={"cli": "console", "redis-cli": "console"})
mysql = _group(ENGINES["mysql"], recover, aliases={})
