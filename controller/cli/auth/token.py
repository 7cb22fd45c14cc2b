"""`flynn token`: manage tokens for CI and other programs."""

from __future__ import annotations

import click

from controller.cli import output
from controller.cli.auth.user import scope_options, secrets_option, selected_scope
from controller.cli.options import json_option, parse_duration_s, with_cluster
from controller.cli.session import Session
from controller.model.auth import DEFAULT_TOKEN_TTLS_S, ROLES, AccessRole, NewToken, TokenInfo
from controller.model.endpoints.tokens import CREATE_TOKEN, LIST_TOKENS, REVOKE_TOKEN
from discovery.kit.cli import CliGroup
from discovery.wire.errors import NotFound

_all_option = click.option("--all", "includes_all", is_flag=True, help="Include the tokens of all users.")

group = CliGroup("token", help="Manage tokens for CI and other programs.", default_command="list")


def _tokens(session: Session, includes_all: bool) -> list[TokenInfo]:
    return session.send(LIST_TOKENS(query={"all": ""} if includes_all else {}))


@group.command("list", example="flynn token")
@_all_option
@json_option
@with_cluster
def list_tokens(session: Session, includes_all: bool, is_json: bool) -> None:
    """List your tokens, logins and browser sessions."""
    tokens = _tokens(session, includes_all)
    if is_json:
        output.print_json(tokens)
        return
    rows = []
    for token in tokens:
        access = str(token.limit or ("browser session" if token.kind == "session" else "flynn login"))
        expiry, last_use = output.format_utc(token.expires_at)[:10], output.format_age(token.last_used_at) or "never"
        rows.append((token.id, token.name, token.user, access, expiry, last_use))
    output.print_table(("ID", "NAME", "USER", "ACCESS", "EXPIRES", "LAST USED"), rows)


@group.command("create", example="flynn token create ci --role deployer -a storefront")
@click.argument("name", help="What the token is for.")
@click.option("--role", type=click.Choice(ROLES), default="viewer", show_default=True, help="The token's role.")
@scope_options
@secrets_option
@click.option(
    "--expires",
    metavar="DURATION",
    default=output.format_duration(DEFAULT_TOKEN_TTLS_S["api"]),
    show_default=True,
    help="The lifetime, up to 366d.",
)
@with_cluster
def create(
    session: Session, name: str, *, role: AccessRole, team: str, is_cluster: bool, can_read_secrets: bool, expires: str
) -> None:
    """Create a token and print it. It can never do more than you currently can."""
    team, app = selected_scope(team, is_cluster)
    ttl_s = parse_duration_s(expires) or 0
    new = NewToken(name=name, role=role, can_read_secrets=can_read_secrets, team=team, app=app, ttl_s=ttl_s)
    token = session.send(CREATE_TOKEN(body=new))
    output.print_notice(f"Token {name} is {token.limit} for {expires}. It is shown only once.")
    output.print_notice("Use it as FLYNN_KEY, together with FLYNN_DOMAIN and FLYNN_PIN; see `flynn deploy --help`.")
    print(token.secret)


@group.command("revoke", example="flynn token revoke ci")
@click.argument("reference", metavar="TOKEN", help="The token's ID or name.")
@_all_option
@with_cluster
def revoke(session: Session, reference: str, includes_all: bool) -> None:
    """Revoke a token or end a session. Its open streams and terminals close within 5 seconds."""
    matches = [token for token in _tokens(session, includes_all) if reference in (token.id, token.name or None)]
    if len(matches) != 1:  # The reference is not repeated, because it may be the secret.
        problem = f"{len(matches)} tokens have this name" if matches else "no token has this ID or name"
        raise NotFound(problem, hint="`flynn token` lists the IDs; pass --all for another user's token")
    session.send(REVOKE_TOKEN(matches[0].id))
    print(f"Revoked token {matches[0].id}")
