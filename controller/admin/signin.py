"""`hostd signin`: recover access to the dashboard, revoke tokens, and set up OpenID Connect."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import TextIO, TypeVar

import click

from controller import tables
from controller.admin import rootcommand
from controller.cli import output
from controller.model.auth import AccessToken
from controller.model.signin import OIDC_CALLBACK_PATH, OidcProvider
from controller.server.auth.directory import ROOT_NAME, DirectorySnapshot, UserDirectory
from controller.server.auth.signin import links
from controller.server.auth.signin.accounts import SigninAccounts
from controller.server.auth.signin.worker import SigninWorkers
from controller.state.dashboard import require_dashboard_origins
from controller.state.store import ControllerStore
from discovery.kit.cli import CliGroup, parse_url
from discovery.wire.errors import Invalid, NotFound, ServiceError

T = TypeVar("T")


def _with_store(run_dir: Path, action: Callable[[ControllerStore], Awaitable[T]]) -> T:
    async def run() -> T:
        async with rootcommand.connect(run_dir) as clients:
            return await action(ControllerStore(clients.store))

    return asyncio.run(run())


@click.group("hostd signin", cls=CliGroup, example="hostd signin link alice")
@rootcommand.run_dir_option
@click.pass_context
def signin_command(ctx: click.Context, run_dir: Path) -> None:
    """Recover access to the dashboard, revoke tokens, or set up OpenID Connect."""
    ctx.obj = run_dir


@signin_command.command("link", example="hostd signin link alice")
@click.argument("user", default="", help="The user whose password and second factors the link replaces.")
@click.option("--if-first", "is_optional", is_flag=True, help="Print nothing if there is an administrator.")
@click.pass_obj
def print_link(run_dir: Path, user: str, is_optional: bool) -> None:
    """Print a one-time link that resets a user's credentials.

    Without USER, the link creates the first administrator. A new link replaces the previous one.
    """

    async def create(store: ControllerStore) -> None:
        accounts = SigninAccounts(store, UserDirectory(store))
        if not user and (names := await accounts.administrators()):
            if is_optional:
                return
            raise Invalid("the cluster already has an administrator", hint=f"name a user to reset: {', '.join(names)}")
        origins = await require_dashboard_origins(store)
        link = await links.create(accounts, await accounts.user(user) if user else None, origins[0])
        purpose = (
            f"replace the credentials and revoke the tokens of {user}"
            if user
            else "become the dashboard's first administrator"
        )
        rootcommand.print_line(f"To {purpose}, open this link within {link.lifetime_s // 3600} h:\n\n    {link.url}")

    _with_store(run_dir, create)


@signin_command.command("tokens", example="hostd signin tokens")
@click.pass_obj
def list_tokens(run_dir: Path) -> None:
    """List the tokens, logins and browser sessions of all users. It needs no controller."""
    snapshot = _with_store(run_dir, lambda store: UserDirectory(store).read())
    _print_tokens(snapshot, snapshot.valid_tokens())


@signin_command.command("revoke", example="hostd signin revoke ci --user alice")
@click.argument("token", default="", help="The ID or the name of a token. Default: all of the user's.")
@click.option("--user", default="", metavar="USER", help=f"The owner. Tokens of the cluster key belong to {ROOT_NAME}.")
@click.pass_obj
def revoke_tokens(run_dir: Path, token: str, user: str) -> None:
    """Revoke tokens, logins or browser sessions. It needs no controller.

    The user can still sign in again, and push with an SSH key.
    """
    if not (token or user):
        raise Invalid("name a token or a user", hint="`hostd signin tokens` lists them")

    async def revoke(store: ControllerStore) -> None:
        directory = UserDirectory(store)
        snapshot = await directory.read()
        owned = [item for item in snapshot.tokens.values() if user in ("", _owner_name(snapshot, item))]
        selected = [item for item in owned if token in ("", item.id, item.name)]
        if not selected:
            raise NotFound("no token matches", hint="`hostd signin tokens` lists them")
        if len({item.user_id for item in selected}) > 1:
            raise Invalid(f"several users have a token named {token}", hint="add --user USER, or pass its ID")
        ids = {item.id for item in selected}
        await directory.revoke_tokens(lambda item: item.id in ids)
        rootcommand.print_line("Revoked:")
        _print_tokens(snapshot, selected)

    _with_store(run_dir, revoke)


def _owner_name(snapshot: DirectorySnapshot, token: AccessToken) -> str:
    user = snapshot.users.get(token.user_id)
    return user.name if user else token.user_id or ROOT_NAME


def _print_tokens(snapshot: DirectorySnapshot, tokens: Sequence[AccessToken]) -> None:
    rows = [
        (item.id, item.name, _owner_name(snapshot, item), item.kind, output.format_age(item.last_used_at) or "never")
        for item in tokens
    ]
    output.print_table(("ID", "NAME", "USER", "KIND", "LAST USED"), rows)


oidc_group = CliGroup(
    "oidc", help="Manage sign-in with an OpenID Connect provider.", default_command="show", example="hostd signin oidc"
)
signin_command.add_command(oidc_group)


@oidc_group.command("show", example="hostd signin oidc")
@click.option("--json", "is_json", is_flag=True, help="Print JSON.")
@click.pass_obj
def show_provider(run_dir: Path, is_json: bool) -> None:
    """Show the provider, and the redirect URI to register with it."""
    stored = _with_store(run_dir, lambda store: tables.OIDC_PROVIDER.get(store.raw))
    issuer, client_id = (stored.issuer, stored.client_id) if stored else ("", "")
    uri = _redirect_uri(run_dir)
    if is_json:
        output.print_json({"issuer": issuer, "client_id": client_id, "redirect_uri": uri})
    else:
        output.print_fields({"Issuer": issuer or "none", "Client ID": client_id or "none", "Redirect URI": uri})


@oidc_group.command("set", example="hostd signin oidc set https://id.example.com flynn --name Keycloak")
@click.argument("issuer", help="The provider's issuer URL, exactly as it spells it.")
@click.argument("client_id")
@click.option("--name", default="single sign-on", metavar="NAME", help="The provider's name on the sign-in page.")
@click.option("--ca", "ca_file", type=click.File(errors="replace"), metavar="FILE", help="Trust only this CA (PEM).")
@click.pass_obj
def set_provider(run_dir: Path, issuer: str, client_id: str, name: str, ca_file: TextIO | None) -> None:
    """Set the provider. The client secret is read from standard input.

    Users connect their account at the provider when they open an invitation or reset link.
    """
    parts = parse_url(issuer, hint="for example: https://id.example.com")
    if parts.scheme != "https" or "@" in parts.netloc or parts.query or parts.fragment:
        raise Invalid("the issuer must be an https:// URL without credentials or a query")
    if "PRIVATE KEY" in (ca_pem := ca_file.read() if ca_file else ""):
        raise Invalid("the CA file contains a private key", hint="pass only the CA's certificate")
    uri = _redirect_uri(run_dir)
    secret = click.prompt("Client secret", hide_input=True) if sys.stdin.isatty() else sys.stdin.readline().strip()
    if not secret:
        raise Invalid("the client secret is empty", hint="pass it on standard input")
    provider = OidcProvider(name=name, issuer=issuer, client_id=client_id, client_secret=secret, ca_pem=ca_pem)
    try:
        asyncio.run(SigninWorkers().in_process("oidc:start", dict[str, str], provider=provider, redirect_uri=uri))
    except ServiceError as error:
        error.hint = "nothing was changed; check the issuer URL, and pass --ca FILE for a private CA"
        raise
    _with_store(run_dir, lambda store: tables.OIDC_PROVIDER.put(store.raw, "", provider))
    rootcommand.print_line(
        f"Saved. The provider must allow the redirect URI {uri}\n"
        "The client ID and secret are first checked when a user signs in. Invite one with `flynn user add NAME`."
    )


@oidc_group.command("remove", example="hostd signin oidc remove")
@click.pass_obj
def remove_provider(run_dir: Path) -> None:
    """Remove the provider. Its users then need a reset link to sign in."""
    was_set = _with_store(run_dir, lambda store: tables.OIDC_PROVIDER.delete(store.raw))
    rootcommand.print_line("Removed. Current sessions last until they expire." if was_set else "No provider is set.")


def _redirect_uri(run_dir: Path) -> str:
    return _with_store(run_dir, require_dashboard_origins)[0] + OIDC_CALLBACK_PATH


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    return rootcommand.run(signin_command, argv)


if __name__ == "__main__":
    sys.exit(main())
