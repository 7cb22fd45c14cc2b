"""`hostd tls`: manage the certificate authority and the client certificates for the API over TCP."""

from __future__ import annotations

import sys
from collections.abc import Sequence

import click

from discovery.kit.cli import CliGroup
from discovery.wire.errors import Invalid
from discovery.wire.tls.identity import ROLES
from hostd.cli.options import json_option
from hostd.cli.output import print_json
from hostd.cli.target import DaemonTarget


@click.group("tls", cls=CliGroup, example="hostd tls show")
def tls_group() -> None:
    """Manage certificates for remote access to this host."""


@tls_group.command("init", example="hostd tls init")
@click.option("--fresh", is_flag=True, help="Replace the existing CA. This invalidates every certificate it issued.")
@click.pass_obj
def init_ca(target: DaemonTarget, fresh: bool) -> None:
    """Create this host's certificate authority (CA)."""
    from hostd.node.ca import CertificateAuthority, expiry, trusted_ca_file

    directory = target.local_config().tls_dir
    CertificateAuthority.ensure(directory, replace=fresh)
    print(f"this host's CA is in {directory} and is valid until {expiry(trusted_ca_file(directory)):%Y-%m-%d}")
    if fresh:
        print("all earlier certificates become invalid when hostd restarts; jobs keep running")


@tls_group.command(
    "client",
    example="hostd tls client alice --days 30 > alice.pem\nhostd --host https://192.0.2.1:1113 --cert alice.pem ps",
)
@click.argument("name")
@click.option("--read-only", is_flag=True, help="Allow reading, but not starting, stopping, attaching or executing.")
@click.option(
    "--role",
    type=click.Choice(ROLES),
    help="Role in discovery, which denies all access without one. The roles host and job have no access to hostd.",
)
@click.option(
    "--prefix",
    "prefixes",
    multiple=True,
    metavar="PREFIX",
    help="With --role job: allow access to the keys with this prefix. Repeatable.",
)
@click.option("--days", type=float, default=365, show_default=True, metavar="DAYS", help="Validity period.")
@click.pass_obj
def issue_client_certificate(
    target: DaemonTarget, name: str, read_only: bool, role: str | None, prefixes: Sequence[str], days: float
) -> None:
    """Issue a client certificate and print it with its key.

    By default the certificate is equivalent to root access on this host until it expires, so protect the file like any
    private key. A single certificate cannot be revoked. `hostd tls init --fresh` revokes all of them.
    """
    from hostd.node.ca import CertificateAuthority

    ca = CertificateAuthority.ensure(target.local_config().tls_dir)
    if sys.stdout.isatty():
        raise Invalid("refusing to print a private key to a terminal", hint="run `hostd tls client NAME > FILE`")
    bundle = ca.issue_client(name, is_read_only=read_only, role=role or "", prefixes=prefixes, days=days)
    print(bundle.decode(), end="")


@tls_group.command("show", example="hostd tls show")
@json_option
@click.pass_obj
def show_certificates(target: DaemonTarget, as_json: bool) -> None:
    """Show the certificates' paths and expiry dates."""
    from hostd.node.ca import CertificateAuthority, expiry, server_file, trusted_ca_file

    config = target.local_config()
    CertificateAuthority.open(config.tls_dir)
    fields = {"api_listen": config.api_listen}
    for name, path in (("authority", trusted_ca_file(config.tls_dir)), ("server", server_file(config.tls_dir))):
        fields[name] = str(path)
        fields[f"{name}_expires"] = expiry(path).isoformat() if path.exists() else ""
    if as_json:
        print_json(fields)
        return
    for name, value in fields.items():
        print(f"{name.replace('_', ' ') + ':':<20} {value or '-'}")
