"""`flynn cluster list|add|remove|default` (and `server-add`): which clusters this machine may command."""

from __future__ import annotations

import os
import re
import socket
import sys
from argparse import Namespace
from urllib.parse import urlsplit

import msgspec

from controller.cli import config, output, ssh
from controller.cli.command import argument, command
from controller.cli.session import Session, SyncControllerClient, is_clear, refresh
from controller.types import ClusterInfo
from discovery.wire.errors import Invalid, ServiceError, Unavailable
from discovery.wire.keepalive import enable_keepalive

GIT_PORT = 2222
CHECK_TIMEOUT_S = 5.0
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
_ADDRESS = re.compile(r"\[?[A-Za-z0-9.:_-]+?\]?:\d{1,5}")
_DOMAIN = re.compile(r"(?=.{1,253}$)[A-Za-z0-9](?:[A-Za-z0-9.-]*[A-Za-z0-9])?(?::\d{1,5})?")


@command("cluster list", "flynn cluster list", has_json=True, needs_cluster=False)
def show(session: Session, arguments: Namespace) -> None:
    """List the clusters that this machine knows."""
    known = session.config
    if arguments.is_json:  # without the keys
        shown = ("name", "url", "git_address", "address", "pin")
        output.print_json(
            [{k: getattr(c, k) for k in shown} | {"is_default": c.name == known.default} for c in known.clusters]
        )
        return
    rows = [(c.name, c.url, c.git_address, "default" if c.name == known.default else "") for c in known.clusters]
    output.table(("NAME", "CONTROLLER", "GIT", ""), rows)


@command(
    "cluster add",
    "flynn cluster add -p Hey8twCAAZtTJBc8QO7zyOhh+EOMRU6MHdAv5Sb32og= default example.test KEY",
    argument("name", metavar="NAME", help="what you call the cluster"),
    argument("domain", metavar="DOMAIN|URL", help="the cluster's domain, or its controller's URL"),
    argument("key", metavar="KEY", nargs="?", help="the controller's key; - reads it from stdin"),
    argument("-g", "--git", metavar="HOST:PORT", help=f"where git pushes go (default: DOMAIN:{GIT_PORT})"),
    argument("-p", "--pin", metavar="PIN", default="", help="base64 SHA-256 of the controller's certificate"),
    argument("-a", "--address", metavar="IP", default="", help="dial this instead of asking DNS for the domain"),
    argument("--host-socket", metavar="FILE", default="", help="on a node: hostd's socket, to need no router there"),
    argument("-d", "--default", action="store_true", dest="is_default", help="make it the default"),
    argument("-f", "--force", action="store_true", dest="is_forced", help="replace one of the same name"),
    needs_cluster=False,
)
def add(session: Session, arguments: Namespace) -> None:
    """Remember a cluster.

    `hostd bootstrap` ends with the line to paste. It is written to ~/.flynnrc (mode 0600) after the
    cluster has taken the key; one that cannot be reached yet is added with a warning. The first cluster
    becomes the default.
    """
    domain, key = arguments.domain, arguments.key
    if key is None:  # the article's line: NAME KEY, the domain being the git host's
        if not arguments.git:
            raise Invalid("the controller's key is missing", hint="flynn cluster add -p PIN NAME DOMAIN KEY")
        domain, key = arguments.git.rpartition(":")[0], arguments.domain
    if key == "-":  # what stands in a command line, every user of the machine can see
        key = sys.stdin.readline().strip()
    cluster = parse_cluster(arguments.name, domain, key, arguments.git or "", arguments.pin, arguments.address)
    cluster = msgspec.structs.replace(cluster, host_socket=arguments.host_socket)
    if is_clear(cluster):
        output.note("flynn: warning: http:// sends the key in clear; that is all right on this machine only")
    changed = session.config.with_cluster(cluster, is_default=arguments.is_default, is_forced=arguments.is_forced)
    cluster = _verify(cluster, has_git=bool(arguments.git))
    changed = msgspec.structs.replace(changed, clusters=(*changed.clusters[:-1], cluster))
    config.save(changed)
    if cluster.url.startswith("https:"):
        refresh(cluster, SyncControllerClient(cluster, CHECK_TIMEOUT_S))
    print(f"Cluster {cluster.name!r} added" + (" (default)" if changed.default == cluster.name else ""))


def parse_cluster(name: str, domain: str, key: str, git: str, pin: str, address: str) -> config.ClusterProfile:
    """Make a cluster's record of what was typed. Raises `Invalid`."""
    is_url = "://" in domain
    parts = urlsplit(domain if is_url else f"https://{domain}")
    if not _NAME.fullmatch(name):
        raise Invalid(f"cluster name {name!r} is not allowed", hint="letters, digits, dot, dash, underscore")
    if parts.scheme not in ("https", "http", "unix") or (
        parts.scheme != "unix" and not _DOMAIN.fullmatch(parts.netloc)
    ):
        raise Invalid(
            f"{domain!r} is neither a domain nor a URL", hint="such as example.test or https://controller.example.test"
        )
    if git and not _ADDRESS.fullmatch(git):
        raise Invalid(f"git address {git!r} is not HOST:PORT", hint=f"such as example.test:{GIT_PORT}")
    if pin and not re.fullmatch(r"[A-Za-z0-9+/]{43}=", pin):
        raise Invalid(f"pin {pin!r} is not a pin", hint="44 characters of base64, as `hostd bootstrap` printed it")
    host = parts.hostname or "localhost"
    return config.ClusterProfile(
        name=name,
        url=domain.rstrip("/") if is_url else f"https://controller.{domain}",
        key=key,
        pin=pin,
        git_address=git or f"{address or host.removeprefix('controller.')}:{GIT_PORT}",
        address=address,
    )


def _verify(cluster: config.ClusterProfile, *, has_git: bool) -> config.ClusterProfile:
    """Ask the cluster who it is; one that is not up yet is remembered all the same."""
    try:
        with output.Waiting(cluster.url):
            info = SyncControllerClient(cluster, CHECK_TIMEOUT_S).request("GET", "/cluster", into=ClusterInfo)
    except Unavailable as error:
        output.note(f"flynn: warning: {error.message}; added unchecked")
        return cluster
    if has_git or cluster.address or not info.git_address:
        return cluster
    return msgspec.structs.replace(cluster, git_address=info.git_address)


@command(
    "cluster connect",
    "flynn cluster connect default",
    argument("name", metavar="NAME", help="the cluster"),
    needs_cluster=False,
)
def connect(session: Session, arguments: Namespace) -> None:
    """Connect ssh to a node that is up.

    You do not need to run this. flynn sets it as ssh's ProxyCommand for the cluster's git address.
    """
    cluster = session.config.find(arguments.name)
    caller = SyncControllerClient(msgspec.structs.replace(cluster, host_socket=""))
    host, _, port = cluster.git_address.rpartition(":")
    try:
        caller.connect_to_router().close()  # a frozen node accepts connections, but fails the TLS handshake
        refresh(cluster, caller)
        host = caller.connect_to or host
    except ServiceError as error:  # the host key still protects the push
        output.note(f"flynn: warning: {error.message}")
    try:
        with socket.create_connection((host.strip("[]"), int(port)), CHECK_TIMEOUT_S) as connection:
            connection.settimeout(None)
            enable_keepalive(connection)
            with socket.socket(fileno=os.dup(1)) as to_ssh:
                socket.send_fds(to_ssh, [b"\0"], [connection.fileno()])  # ProxyUseFdpass in ssh_config(5)
    except OSError as error:
        raise Unavailable(f"cannot connect ssh to {host}:{port}: {error}", hint="hostd doctor") from error


@command(
    "cluster remove",
    "flynn cluster remove staging",
    argument("name", metavar="NAME", help="the cluster"),
    needs_cluster=False,
)
def remove(session: Session, arguments: Namespace) -> None:
    """Forget a cluster."""
    remaining = session.config.without_cluster(arguments.name)
    config.save(remaining)
    ssh.install(remaining)
    print(f"Cluster {arguments.name!r} removed")


@command(
    "cluster default",
    "flynn cluster default staging",
    argument("name", metavar="NAME", nargs="?", help="the cluster to become the default"),
    has_json=True,
    needs_cluster=False,
)
def default(session: Session, arguments: Namespace) -> None:
    """Show or set the default cluster."""
    if arguments.name:
        chosen = session.config.find(arguments.name)
        config.save(msgspec.structs.replace(session.config, default=chosen.name))
        print(f"Default cluster is {chosen.name!r}")
    elif arguments.is_json:
        output.print_json({"name": session.config.find("").name})
    else:
        print(session.config.find("").name)
