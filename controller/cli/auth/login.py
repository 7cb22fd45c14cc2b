"""`flynn login` and `flynn logout`: get a personal token by approval in a browser, and revoke it."""

from __future__ import annotations

import contextlib
import re
import socket
import time

import click
from msgspec.structs import replace

from controller.cli import config, output
from controller.cli.config import ClusterProfile
from controller.cli.session import CLUSTER_OPTION, RECONNECT_TIMEOUT_S, ClusterClient, Session, refresh_cluster_profile
from controller.model.auth import TOKEN_PREFIX, PrincipalKind
from controller.model.endpoints.credentials import CREATE_SETUP_LINK
from controller.model.endpoints.signin import COLLECT_CLI_TOKEN, START_CLI_LOGIN
from controller.model.endpoints.tokens import GET_CALLER, SIGN_OUT
from controller.model.signin import CliLoginPoll, NewCliLogin, SignedIn
from discovery import clock
from discovery.kit.cli import CliCommand
from discovery.wire.errors import AlreadyExists, Invalid, ServiceError, Unauthorized, Unavailable

POLL_INTERVAL_S = 1.0


@click.command(cls=CliCommand, example="flynn login -p Hey8twCAAZtTJBc8QO7zyOhh+EOMRU6MHdAv5Sb32og= example.test")
@click.argument("domain", default="", help="The cluster's domain. Default: the configured cluster.")
@click.option("-p", "--pin", default="", metavar="PIN", help="Base64 SHA-256 digest of the controller's certificate.")
@click.option("--address", default="", metavar="IP", help="Connect to this address instead of resolving DOMAIN.")
@click.option("-f", "--force", "is_forced", is_flag=True, help="Replace a saved cluster key.")
@click.pass_context
def login(ctx: click.Context, domain: str, pin: str, address: str, is_forced: bool) -> None:
    """Sign in as a user.

    Type the printed code into the dashboard, on any device. The token is saved in ~/.flynnrc and lasts 30 days.
    `flynn user add` prints the complete command for a new computer. `--cluster NAME` names the saved cluster.
    """
    cluster = _profile_for(ctx.meta.get(CLUSTER_OPTION, ""), domain, pin, address) if domain else _saved_profile(ctx)
    if not domain and (pin or address):
        raise Invalid("--pin and --address need a domain", hint="usage: flynn login -p PIN DOMAIN")
    if cluster.key and not cluster.key.startswith(TOKEN_PREFIX) and not is_forced:
        raise AlreadyExists(f"the cluster key of {cluster.name!r} is saved here", hint="pass -f to replace it")

    signed_in = _wait_for_approval(ClusterClient(replace(cluster, key="")))
    new_profile = replace(cluster, key=signed_in.token)
    _save(new_profile)
    if cluster.key:
        with contextlib.suppress(ServiceError):
            _revoke_login(cluster)
    if cluster.url.startswith("https:"):
        refresh_cluster_profile(new_profile, ClusterClient(new_profile))
    print(f"Signed in to cluster {cluster.name!r} as {signed_in.user_name}")


@click.command(cls=CliCommand, example="flynn logout")
@click.pass_context
def logout(ctx: click.Context) -> None:
    """Revoke and forget the token from `flynn login`."""
    cluster = _saved_profile(ctx)
    if cluster.key:
        _revoke_login(cluster)
        _save(replace(cluster, key=""))
    print(f"Signed out of cluster {cluster.name!r}")


def print_setup_link(session: Session, name: str) -> None:
    """Create an invitation or reset link, and print the instructions to send to the user."""
    link = session.send(CREATE_SETUP_LINK(name))
    print(f"Send this link to {name} privately. It works once, within {link.lifetime_s // 3600} h:\n\n    {link.url}\n")
    print(f"Then {name} can sign in the CLI:\n\n    {_login_command(session.cluster)}")


def _login_command(cluster: ClusterProfile) -> str:
    """Return the command that signs in to this cluster on another computer."""
    addresses = [address for address in (cluster.address, *cluster.addresses) if not address.startswith("127.")]
    options = f" -p {cluster.pin}" if cluster.pin else ""
    options += f" --address {addresses[0]}" if cluster.address and addresses else ""
    return f"flynn login{options} {cluster.url.removeprefix('https://controller.')}"


def _revoke_login(cluster: ClusterProfile) -> None:
    """Revoke the saved token. Raises `Invalid` for the cluster key or an API token, which others may be using."""
    client = ClusterClient(cluster)
    try:
        if client.send(GET_CALLER()).principal.kind is not PrincipalKind.USER:
            hint = f"`flynn cluster remove {cluster.name}` forgets it"
            raise Invalid(f"the key of cluster {cluster.name!r} is not from `flynn login`", hint=hint)
        client.send(SIGN_OUT())
    except Unauthorized:
        if not client.http.has_connected:  # A TLS failure does not show that the token has ended.
            raise


def _saved_profile(ctx: click.Context) -> ClusterProfile:
    cluster = Session.from_context(ctx).cluster
    if cluster not in config.load().clusters:
        raise Invalid("FLYNN_DOMAIN and FLYNN_KEY replace the saved clusters", hint="unset them")
    return cluster


def _profile_for(name: str, domain: str, pin: str, address: str) -> ClusterProfile:
    """Return the saved profile that matches the arguments, or a new one. Raises `AlreadyExists` or `Invalid`."""
    cluster = config.parse_cluster(name or "default", domain, "", "", pin, address)
    saved_profiles = config.load().clusters
    for saved in saved_profiles:
        if saved.url == cluster.url and pin in ("", saved.pin) and name in ("", saved.name):
            return replace(saved, address=address or saved.address)
    if any(saved.name == cluster.name for saved in saved_profiles):
        raise AlreadyExists(
            f"a cluster with another domain or pin is saved as {cluster.name!r}",
            hint=f"pass --cluster NEW_NAME, or run `flynn cluster remove {cluster.name}`",
        )
    return cluster


def _save(cluster: ClusterProfile) -> None:
    config.save(config.load().with_cluster(cluster, is_default=False, is_forced=True))


def _wait_for_approval(client: ClusterClient) -> SignedIn:
    """Print a code, and poll until it is approved. The controller raises `SigninExpired` after ten minutes."""
    computer = re.sub(r"[^A-Za-z0-9._-]", "", socket.gethostname())[:40] or "unknown"
    started = client.send(START_CLI_LOGIN(body=NewCliLogin(computer=computer)))
    print(f"Open {started.url} and enter this code:\n\n    {started.code}\n", flush=True)
    poll = CliLoginPoll(code=started.code, secret=started.secret)
    last_response_s = clock.monotonic_s()
    with output.Spinner("your approval"):
        while True:
            time.sleep(POLL_INTERVAL_S)
            try:
                if signed_in := client.send(COLLECT_CLI_TOKEN(body=poll)).signed_in:
                    return signed_in
                last_response_s = clock.monotonic_s()
            except Unavailable:
                if clock.monotonic_s() - last_response_s > RECONNECT_TIMEOUT_S:
                    raise
