"""`flynn cert`: list the certificates of an app's host names, add your own, and export the cluster CA."""

from __future__ import annotations

import click

from controller.cli import output
from controller.cli.edge.route_options import read_pem
from controller.cli.options import json_option, with_app, with_cluster
from controller.cli.session import Session
from controller.model.endpoints.certificates import (
    ADD_CERTIFICATE,
    ADD_SHARED_CERTIFICATE,
    GET_CA_CERTIFICATE,
    LIST_ALL_CERTIFICATES,
    LIST_CERTIFICATES,
    REMOVE_CERTIFICATE,
    REMOVE_SHARED_CERTIFICATE,
)
from controller.model.routes import CertificateInfo, NewCertificate
from discovery import clock
from discovery.kit.cli import CliGroup

_shared_option = click.option(
    "--shared", "is_shared", is_flag=True, help="A wildcard certificate for the cluster's domain, used by all apps."
)

group = CliGroup("cert", help="Manage the certificates for HTTPS and TLS.", default_command="list")


@group.command("list", example="flynn cert")
@click.option("--all", "is_all", is_flag=True, help="List the names of all apps.")
@json_option
@with_app
def list_certificates(session: Session, is_all: bool, is_json: bool) -> None:
    """List the certificate that is served for each host name, with its last error.

    The source is `acme` (a public CA), `custom` (added with `flynn cert add`) or `cluster-ca` (see `flynn cert ca`).
    """
    infos = session.send(LIST_ALL_CERTIFICATES() if is_all else LIST_CERTIFICATES(session.app))
    if is_json:
        output.print_json(infos)
        return
    header = ("APP", "NAME", "SOURCE", "ISSUER", "EXPIRES", "LAST ERROR")
    rows = [
        (info.app, info.name, info.source.replace("_", "-") or "none yet", info.issuer, _expiry(info), _error(info))
        for info in infos
    ]
    start = 0 if is_all else 1
    output.print_table(header[start:], [row[start:] for row in rows])


def _expiry(info: CertificateInfo) -> str:
    if not info.source:
        return ""
    return output.format_utc(info.expires_at)[:10] + (" (expired)" if info.expires_at < clock.now_s() else "")


def _error(info: CertificateInfo) -> str:
    if not info.next_attempt_at:
        return info.error
    return f"{info.error} (next attempt by {output.format_utc(info.next_attempt_at)[:16].replace('T', ' ')} UTC)"


@group.command("add", example="flynn cert add fullchain.pem key.pem")
@click.argument("certificate", metavar="CERT", type=click.Path(), help="PEM file: the certificate, then its chain.")
@click.argument(
    "key", required=False, type=click.Path(), help="PEM file of the private key. Default: in CERT, or unchanged."
)
@click.option("--name", "names", metavar="NAME", multiple=True, help="Use it only for this name. Can be repeated.")
@_shared_option
@with_app
def add(session: Session, certificate: str, key: str | None, names: tuple[str, ...], is_shared: bool) -> None:
    """Add or replace your own certificate.

    It is served for every name that it covers and that the app has a route for. It is not renewed automatically.
    `hostd doctor` warns before it expires.
    """
    body = NewCertificate(certificate=read_pem(certificate), private_key=read_pem(key) if key else "", names=names)
    call = ADD_SHARED_CERTIFICATE(body=body) if is_shared else ADD_CERTIFICATE(session.app, body=body)
    for info in session.send(call):
        print(f"Certificate for {info.name} added (issuer: {info.issuer or 'unnamed'}, expires: {_expiry(info)})")


@group.command("remove", example="flynn cert remove www.example.test")
@click.argument("name", help="Host name, as `flynn cert` lists it.")
@_shared_option
@with_app
def remove(session: Session, name: str, is_shared: bool) -> None:
    """Remove a certificate that you added. The name gets an automatic one instead."""
    session.send(REMOVE_SHARED_CERTIFICATE(name) if is_shared else REMOVE_CERTIFICATE(session.app, name))
    print(f"Certificate for {name} removed")


@group.command("ca", example="flynn cert ca")
@json_option
@with_cluster
def export_ca(session: Session, is_json: bool) -> None:
    """Print the certificate of the cluster CA, in PEM.

    This CA certifies every name that has no public certificate. Trust it only for testing: the cluster's operators
    and apps can get a certificate from it for any name.
    """
    ca = session.send(GET_CA_CERTIFICATE())
    if is_json:
        output.print_json(ca)
    else:
        print(ca.certificate, end="")
