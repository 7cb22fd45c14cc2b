"""The options that `flynn route add` and `flynn route update` share, and their translation into request fields.

An option that was not given has the value `None`, so that an update leaves its field unchanged.
"""

from __future__ import annotations

import getpass
import os
import secrets
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, get_args

import click

from controller.cli.options import CommandCallback
from controller.model.routes import BASIC_AUTH_PASSWORD_LENGTH_MIN
from discovery.kit.cli import WholeNumber
from discovery.wire.errors import Invalid, NotFound
from router.types import (
    RATE_LIMIT_MAX_PER_MIN,
    RESPONSE_TIMEOUT_MAX_S,
    RESPONSE_TIMEOUT_S,
    Balance,
    HttpsRedirect,
    ProxyProtocol,
    TlsMode,
)

OptionDecorator = Callable[[CommandCallback], CommandCallback]
DEFAULT_HSTS_MAX_AGE_S = 365 * 86400
GENERATED_PASSWORD_BYTES = 16


def _choice(values: object) -> click.Choice[str]:
    return click.Choice([value.replace("_", "-") for value in get_args(values)])


SERVICE = click.option(
    "-s", "--service", metavar="SERVICE", help="Service to route to. Default: the app's only one, or else APP-web."
)
COMMON = (
    SERVICE,
    click.option("--balance", type=_choice(Balance), help="How to choose an instance. Default: round-robin."),
    click.option(
        "--allow",
        "allowed_networks",
        metavar="CIDR",
        multiple=True,
        help="Refuse clients outside this network or address. Can be repeated.",
    ),
)
CERTIFICATE = (
    click.option("-c", "--cert", "certificate", type=click.Path(), help="PEM certificate chain for the domain."),
    click.option("-k", "--key", "private_key", type=click.Path(), help="PEM private key of the certificate."),
)
HTTP = (
    click.option("--sticky/--no-sticky", "is_sticky", default=None, help="Keep each client on one instance."),
    click.option(
        "--h2c/--no-h2c", "--grpc/--no-grpc", "is_h2c", default=None, help="Speak HTTP/2 to the app, as gRPC needs."
    ),
    click.option(
        "--https-redirect",
        type=_choice(HttpsRedirect),
        help="Redirect HTTP to HTTPS. Default: auto, which redirects once the name has a public certificate.",
    ),
    click.option("--hsts/--no-hsts", "has_hsts", default=None, help="Tell browsers to use only HTTPS, for a year."),
    click.option(
        "--hsts-max-age",
        "hsts_max_age_s",
        metavar="SECONDS",
        type=WholeNumber(1, 10 * DEFAULT_HSTS_MAX_AGE_S),
        help="Like --hsts, for this long.",
    ),
    click.option("--compress/--no-compress", "is_compressed", default=None, help="Compress text responses with gzip."),
    click.option(
        "--rate-limit",
        "rate_limit_per_min",
        metavar="COUNT",
        type=WholeNumber(1, RATE_LIMIT_MAX_PER_MIN),
        help="Admit this many requests per minute from one address, on each node. Others get status 429.",
    ),
    click.option(
        "--response-timeout",
        "response_timeout_s",
        metavar="SECONDS",
        type=WholeNumber(1, RESPONSE_TIMEOUT_MAX_S),
        help=f"End a request after the app has been silent for this long. Default: {RESPONSE_TIMEOUT_S}.",
    ),
    click.option("--redirect-to", "redirect_host", metavar="HOST", help="Redirect every request to this host."),
    click.option("--basic-auth", metavar="USER", help="Require a login. Generates a password and shows it once."),
    click.option(
        "--password-stdin",
        "reads_password",
        is_flag=True,
        help=f"Read the password from stdin or a prompt. It needs {BASIC_AUTH_PASSWORD_LENGTH_MIN} characters or more.",
    ),
)
TCP = (
    click.option(
        "--tls", "tls_mode", type=_choice(TlsMode), help="Decrypt TCP connections in the router, or pass them through."
    ),
    click.option(
        "--proxy-protocol", type=_choice(ProxyProtocol), help="Send a TCP client's address to the app in a header."
    ),
)


def add(*groups: Sequence[OptionDecorator]) -> OptionDecorator:
    """Return a decorator that adds the groups' options to a command, in order."""

    def decorate(callback: CommandCallback) -> CommandCallback:
        for option in reversed([option for group in groups for option in group]):
            callback = option(callback)
        return callback

    return decorate


def request_fields(options: dict[str, Any]) -> dict[str, Any]:
    """Return the `NewRoute` or `RouteChange` fields for the options that were given. This may read files and stdin.

    Raises:
        Invalid: A value is empty, or the options contradict each other.
        NotFound: A PEM file cannot be read.
    """
    fields = {name: value for name, value in options.items() if value not in (None, ())}
    if "" in fields.values():  # An unset variable in a script must not leave a route unprotected.
        raise Invalid("the value of an option is empty", hint="pass a value, or omit the option")
    for name in fields.keys() & {"certificate", "private_key"}:
        fields[name] = read_pem(fields[name])
    if "balance" in fields:
        fields["balance"] = fields["balance"].replace("-", "_")
    if "is_h2c" in fields:
        fields["backend_protocol"] = "h2c" if fields.pop("is_h2c") else "http1"
    if (has_hsts := fields.pop("has_hsts", None)) is not None:
        if not has_hsts and "hsts_max_age_s" in fields:
            raise Invalid("--no-hsts contradicts --hsts-max-age", hint="pass only one of them")
        fields.setdefault("hsts_max_age_s", DEFAULT_HSTS_MAX_AGE_S if has_hsts else 0)
    reads_password = fields.pop("reads_password", False)
    if username := fields.get("basic_auth"):
        if ":" in username:
            raise Invalid(
                "--basic-auth takes only a user name, because other users can read a command line",
                hint="omit the password to generate one, or pass --password-stdin",
            )
        password = _read_password(username) if reads_password else secrets.token_hex(GENERATED_PASSWORD_BYTES)
        fields["basic_auth"] = {username: password}
    elif reads_password:
        raise Invalid("--password-stdin needs a user", hint="add --basic-auth USER")
    return fields


def _read_password(username: str) -> str:
    if not sys.stdin.isatty():
        return sys.stdin.readline().rstrip("\r\n")
    password = getpass.getpass(f"Password of {username}: ")
    if getpass.getpass("Repeat the password: ") != password:
        raise Invalid("the passwords differ", hint="run the command again")
    return password


def read_pem(file: str) -> str:
    """Return the text of a PEM file. Raises `NotFound` or `Invalid`."""
    try:
        path = os.path.expanduser(file)  # noqa: PTH111 - `Path.expanduser` raises for an unknown user.
        text = Path(path).read_text("utf-8-sig")
    except OSError as error:
        raise NotFound(f"cannot read {file}: {error.strerror}", hint="pass the path of a PEM file") from error
    except UnicodeDecodeError as error:
        raise Invalid(f"{file} is not a PEM file", hint="convert it with `openssl x509` or `openssl pkey`") from error
    if not text:
        raise Invalid(f"{file} is empty", hint="pass the path of a PEM file")
    return text
