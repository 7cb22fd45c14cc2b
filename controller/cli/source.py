"""`flynn source`: store where the code of an app or a compose project comes from."""

from __future__ import annotations

import getpass
import sys
from collections.abc import Mapping
from urllib.parse import urlsplit

import click

from controller.cli import output
from controller.cli.attempts import follow_attempt, start_attempt
from controller.cli.change import patch_config
from controller.cli.options import CommandCallback, json_option, parse_duration_s, with_app
from controller.cli.session import Session
from controller.model.builds import GitBranch
from controller.model.ci import ForgeKind, WebhookInfo, WebhookOptions
from controller.model.config_patch import ConfigPatch, EnvEdit
from controller.model.endpoints.sources import GET_SOURCE, LIST_ATTEMPTS, REMOVE_SOURCE, SET_SOURCE
from controller.model.projects import CheckoutOptions
from controller.model.sources import SET_SOURCE_TIMEOUT_S, NewAttempt, NewSource, SourceInfo
from discovery.kit.cli import CliGroup, CommandFailed
from discovery.wire.errors import Invalid

_FORGES: dict[str, ForgeKind] = {"github": "github", "gitlab": "gitlab", "gitea": "gitea", "forgejo": "gitea"}
_FORGES_BY_HOST = {"github.com": "github", "gitlab.com": "gitlab"}

group = CliGroup("source", help="Connect a repository or an image, and deploy every push.", default_command="show")


def repository_options(callback: CommandCallback) -> CommandCallback:
    """Add the options that `flynn source set` shares with `flynn webhook add`."""
    for option in (
        click.option(
            "--tag", default="", metavar="PATTERN", help="Deploy the highest tag that matches, instead of the branch."
        ),
        click.option(
            "--wait-for-checks",
            "checks_timeout",
            metavar="DURATION",
            help="Deploy a commit only if its checks pass within this time, such as 30m. Needs --forge.",
        ),
        click.option("--forge", type=click.Choice(list(_FORGES)), help="Use this forge's API. Needs a token."),
        click.option(
            "--token-stdin",
            "has_token",
            is_flag=True,
            help="Read TOKEN or USER:TOKEN from stdin. A private repository needs it.",
        ),
        click.option("-b", "--branch", default="main", metavar="BRANCH", help="The branch to deploy. Default: main."),
    ):
        callback = option(callback)
    return callback


def webhook_options(forge: str | None, checks_timeout: str | None, tag: str) -> WebhookOptions:
    """Convert the values of `repository_options`. Raises `Invalid`."""
    timeout_s = parse_duration_s(checks_timeout)
    if timeout_s == 0:
        raise Invalid("the wait for checks must be longer than 0", hint="to ignore checks, omit --wait-for-checks")
    return WebhookOptions(forge=_FORGES.get(forge or ""), checks_timeout_s=int(timeout_s or 0), tag_pattern=tag)


def read_token() -> str:
    """Read a token from the terminal without showing it, or from a pipe. Raises `Invalid`."""
    token = (getpass.getpass("Token: ") if sys.stdin.isatty() else sys.stdin.read()).strip()
    if not token:
        raise Invalid("the token is empty", hint="for a public repository, omit --token-stdin")
    return token


@group.command("set", example="flynn source set https://git.example.test/team/shop.git --forge gitea --token-stdin")
@click.argument("url", required=False, help="The repository's HTTPS clone URL.")
@repository_options
@click.option("--token-from", default="", metavar="APP", help="Use this app's token. Needs an admin of the team.")
@click.option(
    "--private-submodules",
    "has_private_submodules",
    is_flag=True,
    help="Use the token for submodules too. Needs an admin of the team.",
)
@click.option("--path", metavar="DIRECTORY", help="The app's directory in the repository. This sets APP_BASE.")
@click.option(
    "--compose",
    "compose_files",
    metavar="FILE",
    multiple=True,
    help="Deploy this compose file of the repository as a project. Repeatable.",
)
@click.option("--image", default="", metavar="REF", help="Store this image instead of a repository.")
@click.option(
    "--no-deploy", "skips_deploy", is_flag=True, help="Do not start a deploy. The forge's test may start one."
)
@with_app
def set_source(
    session: Session,
    url: str | None,
    *,
    branch: str,
    has_token: bool,
    forge: str | None,
    checks_timeout: str | None,
    tag: str,
    token_from: str,
    has_private_submodules: bool,
    path: str | None,
    compose_files: tuple[str, ...],
    image: str,
    skips_deploy: bool,
) -> None:
    """Store the source of the app or its project, and deploy it.

    With --forge and a token, the cluster creates the webhook, waits for a test delivery, and posts commit statuses.
    Otherwise this prints the URL and the secret to enter in the repository's settings. Running it again replaces the
    settings, but keeps the token for the same repository.

    For a new compose project, first create an empty app with its name: `flynn create shop`.
    """
    if path is not None and (compose_files or image or session.send(GET_SOURCE(session.app)).project):
        raise Invalid(
            "--path selects the directory of a single app", hint="for a project, use --compose DIRECTORY/FILE"
        )
    token = read_token() if has_token else ""
    if forge is None and (token or token_from):
        forge = _FORGES_BY_HOST.get(urlsplit(url or "").hostname or "")
    new = NewSource(
        git=GitBranch(url=url, branch=branch, token=token) if url else None,
        image_reference=image,
        options=webhook_options(forge, checks_timeout, tag),
        token_from=token_from,
        has_private_submodules=has_private_submodules,
        checkout=CheckoutOptions(files=tuple(file.removeprefix("./") for file in compose_files))
        if compose_files
        else None,
    )
    if path is not None:  # It comes first, because the forge's test delivery can start a build.
        edit = EnvEdit(values={"APP_BASE": path}) if path.strip("./") else EnvEdit(unset=("APP_BASE",))
        patch_config(session, ConfigPatch(env=edit))
    source = session.send(SET_SOURCE(session.app, body=new), timeout_s=SET_SOURCE_TIMEOUT_S)
    _print_source(source)
    if source.webhook and source.webhook.secret:
        print("\nAdd a webhook with this URL and secret to the repository, for push and pull (merge) request events.")
    if not skips_deploy:
        _deploy(session)
    if source.hook_problem:
        raise CommandFailed("the source is stored, but see the warning about its hook", "fix that, and set it again")


def _deploy(session: Session) -> None:
    """Follow the deploy that the forge's test delivery has started, or else start one."""
    print(flush=True)
    for attempt in reversed(session.send(LIST_ATTEMPTS(session.app))):
        if attempt.trigger == "webhook" and attempt.is_pending and not attempt.is_review:
            follow_attempt(session, attempt)
            return
    start_attempt(session, NewAttempt())


@group.command("show", example="flynn source")
@json_option
@with_app
def show(session: Session, is_json: bool) -> None:
    """Show the source of the app or its project."""
    source = session.send(GET_SOURCE(session.app))
    if is_json:
        output.print_json(source)
    elif source.webhook or source.image_reference:
        _print_source(source)
    else:
        print(f"{source.project or source.app} has no stored source. To connect one: flynn source set URL")


@group.command("remove", example="flynn source remove")
@with_app
def remove(session: Session) -> None:
    """Remove the source with its token and its hook, and stop its builds. The running version and review apps stay."""
    source = session.send(REMOVE_SOURCE(session.app), timeout_s=SET_SOURCE_TIMEOUT_S)
    if source.hook_problem:
        raise CommandFailed(f"the source was removed, but {source.hook_problem}")
    print("Removed the source and its hook" if source.has_hook else "Removed the source")


def _print_source(source: SourceInfo) -> None:
    fields = {"Project": f"{source.project} (its source is kept in the app {source.app})"} if source.project else {}
    fields |= {"Path": source.path} if source.path else {}
    has_working_hook = source.has_hook and not source.hook_problem
    if source.has_hook:
        fields["Hook"] = "created, and a delivery has arrived" if has_working_hook else "created in the forge"
    if source.webhook:
        print_webhook(source.webhook, fields, has_working_hook=has_working_hook)
    else:
        output.print_fields({"Image": source.image_reference})
    if source.hook_problem:
        output.print_notice(f"Warning: {source.hook_problem}.")


def print_webhook(webhook: WebhookInfo, more_fields: Mapping[str, str] = {}, *, has_working_hook: bool = False) -> None:
    """Print a repository's settings, and what keeps the forge and the cluster from reaching each other."""
    options = webhook.options or WebhookOptions()
    fields = {
        "Repository": webhook.repository_url + (" (with a token)" if webhook.has_token else " (without a token)"),
        **({"Tags": options.tag_pattern} if options.tag_pattern else {"Branch": webhook.branch}),
        **more_fields,
        "Commit statuses": f"posted to {options.forge}" if options.forge else "disabled (to enable them: --forge)",
        "Checks": f"must pass within {options.checks_timeout_s} s" if options.checks_timeout_s else "ignored",
        "Review apps": "enabled" if webhook.has_review_apps else "disabled (to enable them: flynn review enable)",
        "URL": webhook.url,
    }
    output.print_fields(fields | ({"Secret": webhook.secret} if webhook.secret else {}))
    if webhook.status_error:
        output.print_notice(f"The last attempt to post a commit status failed: {webhook.status_error}.")
    if not webhook.has_public_certificate and not has_working_hook:
        output.print_notice(
            "The URL has no publicly trusted certificate yet. With ACME, one is ordered now: see "
            "`flynn -a gitreceive cert`. Otherwise the forge must trust `flynn cert ca`."
        )
