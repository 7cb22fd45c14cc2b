"""`flynn problems` and `flynn alert`: see what is wrong, and be notified by e-mail or webhook."""

from __future__ import annotations

import getpass
import sys
from pathlib import Path

import click

from controller.cli import output
from controller.cli.options import json_option, with_cluster
from controller.cli.session import Session
from controller.model.alerts import NewAlertChannel
from controller.model.endpoints.alerts import (
    ADD_ALERT_CHANNEL,
    LIST_ALERT_CHANNELS,
    LIST_PROBLEMS,
    REMOVE_ALERT_CHANNEL,
    SEND_TEST_ALERT,
)
from discovery.kit.cli import CliCommand, CliGroup

group = CliGroup("alert", help="Send problems to e-mail addresses and webhooks.", default_command="list")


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
        entries = (
            f"- {item.severity}, {output.format_age(item.started_at)}: {item.message}\n  {item.hint}"
            for item in problems
        )
        print("\n".join(entries) or "No problems found.")
    return 1 if problems else 0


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
