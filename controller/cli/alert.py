"""`flynn problems` and `flynn alert`: see what is wrong, and be notified by e-mail or webhook."""

from __future__ import annotations

import getpass
import sys
from pathlib import Path

import click

from controller.cli import output
from controller.cli.options import app_option, json_option, parse_duration_s, with_cluster
from controller.cli.session import APP_OPTION, Session
from controller.model.alerts import SILENCE_DURATION_MAX_S, NewAlertChannel, NewSilence, Problem
from controller.model.endpoints.alerts import (
    ADD_ALERT_CHANNEL,
    ADD_SILENCE,
    LIST_ALERT_CHANNELS,
    LIST_PROBLEMS,
    LIST_SILENCES,
    REMOVE_ALERT_CHANNEL,
    REMOVE_SILENCE,
    SEND_TEST_ALERT,
)
from controller.model.resources import format_time
from discovery.kit.cli import CliCommand, CliGroup
from discovery.wire.errors import Invalid

group = CliGroup("alert", help="Send problems to e-mail addresses and webhooks.", default_command="list")
silence_group = CliGroup("silence", help="Hold back alerts for some time.", default_command="list")
group.add_command(silence_group)


@click.command("problems", cls=CliCommand, example="flynn problems")
@json_option
@with_cluster
def list_problems(session: Session, is_json: bool) -> int:
    """List what is wrong now, with the next steps.

    Exits with status 1 if there is a problem.
    """
    problems = session.send(LIST_PROBLEMS())
    if is_json:
        output.print_json(problems)
    else:
        print("\n".join(map(_format_problem, problems)) or "No problems found.")
    return 1 if problems else 0


def _format_problem(problem: Problem) -> str:
    silence = f", silenced until {format_time(problem.silenced_until_at)}" if problem.silenced_until_at else ""
    age = output.format_age(problem.started_at)
    return f"- {problem.severity}, {age}{silence}: {problem.message}\n  {problem.hint}"


@group.command("add", example="flynn alert add ops smtp://mail.example.com --to ops@example.com --user bot@example.com")
@click.argument("name", help="A name for the channel.")
@click.argument("url", required=False, help="The mail server or the webhook. If omitted, it is read from stdin.")
@click.option("--to", "recipients", multiple=True, metavar="ADDRESS", help="A recipient. May be repeated.")
@click.option(
    "--from", "sender", default="", metavar="ADDRESS", help="The sender. Default: --user, if it is an address."
)
@click.option("--user", "username", default="", metavar="USER", help="The SMTP login. Its password is read from stdin.")
@click.option(
    "--ca-file", type=click.Path(exists=True, dir_okay=False, path_type=Path), help="Trust only this CA (PEM)."
)
@click.option("--no-test", "skips_test", is_flag=True, help="Add the channel without sending a test message.")
@json_option
@with_cluster
def add(
    session: Session,
    *,
    name: str,
    url: str | None,
    recipients: tuple[str, ...],
    sender: str,
    username: str,
    ca_file: Path | None,
    skips_test: bool,
    is_json: bool,
) -> None:
    """Add a channel, if it accepts a test message.

    The channel gets one message when a problem starts and one when it ends. URL is smtp://HOST (STARTTLS, port 587),
    smtps://HOST (TLS, port 465), smtp+insecure://HOST (port 25) or a webhook. A webhook's URL is often a secret, so
    omit it to be prompted.
    """
    new = NewAlertChannel(
        name=name,
        url=url or _read_secret("URL: ").strip(),
        recipients=recipients,
        sender=sender or (username if "@" in username else ""),
        username=username,
        password=_read_secret("Password: ") if username else "",
        ca_pem=ca_file.read_text("utf-8-sig", "replace") if ca_file else "",
        skips_test=skips_test,
    )
    channel = session.send(ADD_ALERT_CHANNEL(body=new))
    if is_json:
        output.print_json(channel)
        return
    outcome = f"Test it with `flynn alert test {name}`." if skips_test else "It accepted a test message."
    print(f"Added alert channel {name}: {channel.destination}. {outcome}")
    if channel.signing_secret:
        print(f"Signing secret (shown only once): {channel.signing_secret}")


def _read_secret(prompt: str) -> str:
    return getpass.getpass(prompt) if sys.stdin.isatty() else sys.stdin.readline().rstrip("\r\n")


@group.command("list", example="flynn alert list")
@json_option
@with_cluster
def list_channels(session: Session, is_json: bool) -> None:
    """List the channels, with their undelivered messages and errors."""
    channels = session.send(LIST_ALERT_CHANNELS())
    if is_json:
        output.print_json(channels)
    elif channels:
        rows = [(item.name, item.kind, item.destination, str(item.pending_count), item.error) for item in channels]
        output.print_table(("NAME", "KIND", "DESTINATION", "PENDING", "ERROR"), rows)
    else:
        print("No alert channels. Add one with `flynn alert add`.")


@group.command("test", example="flynn alert test ops")
@click.argument("name", help="The channel.")
@with_cluster
def send_test(session: Session, name: str) -> None:
    """Send a test message."""
    session.send(SEND_TEST_ALERT(name))
    print(f"Alert channel {name} accepted a test message.")


@group.command("remove", example="flynn alert remove ops")
@click.argument("name", help="The channel.")
@with_cluster
def remove(session: Session, name: str) -> None:
    """Remove a channel and its undelivered messages."""
    session.send(REMOVE_ALERT_CHANNEL(name))
    print(f"Removed alert channel {name}.")


@silence_group.command("add", example='flynn alert silence add "Replacing a disk" --node node2 --for 2h')
@click.argument("reason", help="What is being done.")
@click.option("--for", "duration", default="1h", show_default=True, metavar="DURATION", help="How long, up to 7d.")
@app_option("-a", "--app", help="Only the problems of this app.")
@click.option("--node", default="", metavar="NODE", help="Only this node's problems, and what its absence causes.")
@click.option("--kind", default="", metavar="KIND", help="Only this kind, as in `flynn problems --json`.")
@click.option("--all", "is_all", is_flag=True, help="All problems of the cluster.")
@json_option
@with_cluster
def add_silence(
    session: Session, *, reason: str, duration: str, node: str, kind: str, is_all: bool, is_json: bool
) -> None:
    """Send no new alerts about the matching problems.

    They are still listed, and are reported if they outlast the silence. Drains, updates, key rotations, restores and
    database restarts have their own silences.
    """
    app = click.get_current_context().meta.get(APP_OPTION, "")  # The app of the directory must not narrow it.
    if is_all == bool(app or node or kind):
        raise Invalid("choose what to silence", hint="pass either --all, or any of --app, --node and --kind")
    duration_s = parse_duration_s(duration) or 0
    if not 0 < duration_s <= SILENCE_DURATION_MAX_S:
        raise Invalid(f"a silence cannot last {duration}", hint="use 1s to 7d")
    new = NewSilence(reason=reason, duration_s=duration_s, app=app, node=node, kind=kind)
    silence = session.send(ADD_SILENCE(body=new))
    if is_json:
        output.print_json(silence)
    else:
        print(f"Added silence {silence.id} for {silence.scope}, until {format_time(silence.expires_at)}.")


@silence_group.command("list", example="flynn alert silence list")
@json_option
@with_cluster
def list_silences(session: Session, is_json: bool) -> None:
    """List the silences, including those of planned work."""
    silences = session.send(LIST_SILENCES())
    if is_json:
        output.print_json(silences)
    elif silences:
        rows = [(item.id, item.scope, format_time(item.expires_at), item.created_by, item.reason) for item in silences]
        output.print_table(("ID", "COVERS", "UNTIL", "BY", "REASON"), rows)
    else:
        print("No silences.")


@silence_group.command("remove", example="flynn alert silence remove 1f0c9a2e")
@click.argument("id", help="The silence.")
@with_cluster
def remove_silence(session: Session, id: str) -> None:
    """End a silence.

    A running update, key rotation or restore adds its own again.
    """
    session.send(REMOVE_SILENCE(id))
    print(f"Removed silence {id}.")
