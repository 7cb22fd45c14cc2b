"""`flynn webhook`: deploy when GitHub, GitLab or Forgejo reports a push or a pull request."""

from __future__ import annotations

from contextlib import suppress

import click
from msgspec import UNSET

from controller.cli import output
from controller.cli.options import json_option, with_app
from controller.cli.session import Session
from controller.cli.source import print_webhook, read_token, repository_options, webhook_options
from controller.model.ci import NewWebhook, WebhookOptions
from controller.model.endpoints.webhooks import GET_DELIVERY, GET_WEBHOOK, PUT_WEBHOOK, REMOVE_WEBHOOK
from discovery.kit.cli import CliGroup
from discovery.wire.errors import NotFound, ServiceError

group = CliGroup("webhook", help="Add a webhook by hand, and list what the forge has sent.", default_command="show")


@group.command("add", example="flynn webhook add https://git.example.test/team/shop.git --branch main")
@click.argument("url", help="The repository's HTTPS clone URL.")
@repository_options
@json_option
@with_app
def add(
    session: Session,
    url: str,
    *,
    branch: str,
    has_token: bool,
    forge: str | None,
    checks_timeout: str | None,
    tag: str,
    is_json: bool,
) -> None:
    """Add the app's webhook, and print the URL and the secret to enter in the repository's settings.

    Every push to the branch is then deployed. After `flynn review enable`, each pull request gets a review app until
    it is closed, unless it comes from a fork. Running this again replaces the settings and keeps the secret.
    `flynn source set` does the same, and also creates the hook in the forge.
    """
    options = webhook_options(forge, checks_timeout, tag)
    token = read_token() if has_token else ""
    new = NewWebhook(url=url, branch=branch, token=token, options=UNSET if options == WebhookOptions() else options)
    old_options = WebhookOptions()
    with suppress(ServiceError):  # There may be no webhook yet, or an unreadable one.
        old_options = session.send(GET_WEBHOOK(session.app)).options or old_options
    webhook = session.send(PUT_WEBHOOK(session.app, body=new))
    _warn_of_removed_options(old_options, options)
    if is_json:
        output.print_json(webhook)
        return
    print_webhook(webhook)
    events = f"{'(tag) push' if tag else 'push'} and pull (merge) request events"
    print(f"\nAdd a webhook with this URL and secret to the repository, for {events}.")


@group.command("show", example="flynn webhook")
@json_option
@with_app
def show(session: Session, is_json: bool) -> None:
    """Show the webhook, and its recent deliveries with their results."""
    webhook = session.send(GET_WEBHOOK(session.app))
    if is_json:
        output.print_json(webhook)
        return
    print_webhook(webhook)
    print("" if webhook.deliveries else "\nNo deliveries yet. The forge's webhook settings list refused requests.")
    rows = [
        (
            str(delivery.number),
            output.format_age(delivery.received_at),
            delivery.event,
            delivery.ref_name,
            delivery.commit[:8],
            delivery.state,
            delivery.headline,
        )
        for delivery in reversed(webhook.deliveries)
    ]
    if rows:
        output.print_table(("NUMBER", "RECEIVED", "EVENT", "BRANCH", "COMMIT", "STATE", "DETAIL"), rows)


@group.command("log", example="flynn webhook log 12")
@click.argument("number", type=int, required=False, help="The delivery. Default: the latest one that started a build.")
@json_option
@with_app
def show_log(session: Session, number: int | None, is_json: bool) -> None:
    """Print a delivery's build output and result."""
    if number is None:
        deliveries = session.send(GET_WEBHOOK(session.app)).deliveries
        number = max((item.number for item in deliveries if item.attempt_count and item.action != "close"), default=0)
        if not number:
            raise NotFound("no delivery has started a build", hint="`flynn webhook` lists the deliveries")
    log = session.send(GET_DELIVERY(session.app, number))
    if is_json:
        output.print_json(log)
    else:
        print(f"{log.output}Delivery {number}: {log.delivery.state}: {log.delivery.message}".removesuffix(": "))


@group.command("remove", example="flynn webhook remove")
@with_app
def remove(session: Session) -> None:
    """Remove the webhook with its secret and token, and cancel its builds. Review apps remain."""
    session.send(REMOVE_WEBHOOK(session.app))
    print("Webhook removed. If you added it to the repository's settings by hand, remove it there too.")


def _warn_of_removed_options(old: WebhookOptions, new: WebhookOptions) -> None:
    for flag, is_removed, effect in (
        ("--tag", old.tag_pattern and not new.tag_pattern, "pushes to the branch are now deployed"),
        (
            "--wait-for-checks",
            old.checks_timeout_s and not new.checks_timeout_s,
            "failed checks no longer stop a deploy",
        ),
        ("--forge", old.forge and not new.forge, "commit statuses are no longer posted"),
    ):
        if is_removed:
            output.print_notice(f"Warning: {effect}. To undo that, repeat the command with {flag}.")
