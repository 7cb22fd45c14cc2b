"""`flynn cluster`: manage the clusters in the client's configuration."""

from __future__ import annotations

import os
import re
import socket
import sys
from importlib.util import find_spec
from itertools import pairwise

import click
import msgspec

from controller.cli import completion, config, output, ssh
from controller.cli.config import GIT_PORT, parse_cluster
from controller.cli.options import json_option, with_cluster
from controller.cli.session import ClusterClient, Session, is_plaintext, refresh_cluster_profile
from controller.model.endpoints.client import GET_INSTALL_COMMANDS
from controller.model.endpoints.cluster import GET_CLUSTER
from discovery.kit.cli import CliCommand, CliGroup
from discovery.wire.errors import Invalid, ServiceError, Unavailable
from discovery.wire.keepalive import enable_keepalive

VERIFY_TIMEOUT_S = 5.0

group = CliGroup("cluster", help="Manage the configured clusters.", default_command="list")


@group.command("list", example="flynn cluster list")
@json_option
def list_clusters(is_json: bool) -> None:
    """List the configured clusters."""
    settings = config.load()
    if is_json:
        public_fields = ("name", "url", "git_address", "address", "pin")  # The key is never printed.
        output.print_json(
            [
                {field: getattr(cluster, field) for field in public_fields}
                | {"is_default": cluster.name == settings.default}
                for cluster in settings.clusters
            ]
        )
        return
    rows = [
        (cluster.name, cluster.url, cluster.git_address, "default" if cluster.name == settings.default else "")
        for cluster in settings.clusters
    ]
    output.print_table(("NAME", "CONTROLLER", "GIT", ""), rows)


class _AddClusterCommand(CliCommand):
    """Accept `-a IP`, as in the line that earlier versions printed. An address is never the name of an app."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        pairs = pairwise([*args, ""])
        args = ["--address" if arg == "-a" and re.search("[.:]", value) else arg for arg, value in pairs]
        return super().parse_args(ctx, args)


@group.command(
    "add",
    cls=_AddClusterCommand,
    example="flynn cluster add -p Hey8twCAAZtTJBc8QO7zyOhh+EOMRU6MHdAv5Sb32og= default example.test KEY",
)
@click.argument("name", help="Local name for the cluster.")
@click.argument("domain", help="The cluster's domain, or the URL of its controller.")
@click.argument("key", required=False, help="The controller key, or - to read it from stdin.")
@click.option("-g", "--git", default="", metavar="HOST:PORT", help=f"Address for git. Default: DOMAIN:{GIT_PORT}.")
@click.option("-p", "--pin", default="", metavar="PIN", help="Base64 SHA-256 digest of the controller's certificate.")
@click.option("--address", default="", metavar="IP", help="Connect to this address instead of resolving DOMAIN.")
@click.option("--host-socket", default="", metavar="FILE", help="On a node: hostd's socket, to bypass the router.")
@click.option("-d", "--default", "is_default", is_flag=True, help="Make this the default cluster.")
@click.option("-f", "--force", "is_forced", is_flag=True, help="Replace a cluster with the same name.")
def add(
    *,
    name: str,
    domain: str,
    key: str | None,
    git: str,
    pin: str,
    address: str,
    host_socket: str,
    is_default: bool,
    is_forced: bool,
) -> None:
    """Add a cluster to the configuration.

    `hostd bootstrap` prints the complete command. The cluster is saved in ~/.flynnrc (mode 0600) once the controller
    has accepted the key. An unreachable cluster is added with a warning. The first cluster becomes the default.
    """
    if key is None:  # Flynn's original form, `-g HOST:PORT NAME KEY`, uses the git host as the domain.
        if not git:
            raise Invalid("the controller key is missing", hint="usage: flynn cluster add -p PIN NAME DOMAIN KEY")
        domain, key = git.rpartition(":")[0], domain
    if key == "-":  # Arguments are visible to every local user.
        key = sys.stdin.readline().strip()
    cluster = msgspec.structs.replace(parse_cluster(name, domain, key, git, pin, address), host_socket=host_socket)
    if is_plaintext(cluster):
        output.print_notice("flynn: warning: http:// sends the key unencrypted, which is safe only on localhost")
    settings = config.load().with_cluster(cluster, is_default=is_default, is_forced=is_forced)
    cluster = _verify(cluster, has_explicit_git_address=bool(git))
    settings = msgspec.structs.replace(settings, clusters=(*settings.clusters[:-1], cluster))
    config.save(settings)
    if cluster.url.startswith("https:"):
        refresh_cluster_profile(cluster, ClusterClient(cluster, VERIFY_TIMEOUT_S))
    print(f"Cluster {cluster.name!r} added" + (" (default)" if settings.default == cluster.name else ""))


def _verify(cluster: config.ClusterProfile, *, has_explicit_git_address: bool) -> config.ClusterProfile:
    """Check the key, and use the cluster's git address unless one was given.

    An unreachable controller causes only a warning.
    """
    try:
        with output.Spinner(cluster.url):
            info = ClusterClient(cluster, VERIFY_TIMEOUT_S).send(GET_CLUSTER())
    except Unavailable as error:
        output.print_notice(f"flynn: warning: the key was not verified, because {error.message}")
        return cluster
    if has_explicit_git_address or cluster.address or not info.git_address:
        return cluster
    return msgspec.structs.replace(cluster, git_address=info.git_address)


@group.command("connect", example="flynn cluster connect default --config ~/.flynnrc")
@click.argument("name", shell_complete=completion.clusters)
@click.option("--config", "config_file", metavar="FILE", help="The configuration file that defines the cluster.")
def connect(name: str, config_file: str | None) -> None:
    """Connect ssh to a reachable node.

    You do not need to run this. flynn sets it as ssh's ProxyCommand for the cluster's git address.
    """
    if config_file:
        os.environ["FLYNNRC"] = config_file
    cluster = config.load().find(name)
    client = ClusterClient(msgspec.structs.replace(cluster, host_socket=""))
    host, _, port = cluster.git_address.rpartition(":")
    try:
        client.http.connect_to_router().close()  # A frozen node accepts connections, but fails the TLS handshake.
        refresh_cluster_profile(cluster, client)
        host = client.http.connect_to or host
    except ServiceError as error:  # The host key still protects the push.
        output.print_notice(f"flynn: warning: {error.message}")
    try:
        with socket.create_connection((host.strip("[]"), int(port)), VERIFY_TIMEOUT_S) as connection:
            connection.settimeout(None)
            enable_keepalive(connection)
            if sys.platform == "linux" and not config_file:
                # The first push after an update: ssh has read the settings of 0.3.0, which have ProxyUseFdpass.
                with socket.socket(fileno=os.dup(1)) as ssh_socket:
                    socket.send_fds(ssh_socket, [b"\0"], [connection.fileno()])
            else:
                ssh.relay(connection)
    except OSError as error:
        raise Unavailable(
            f"cannot connect ssh to {host}:{port}: {error}", hint="run `hostd doctor` on that node"
        ) from error


@group.command("installer", example="flynn cluster installer")
@click.option("--update", "is_update", is_flag=True, help="Print only the line that updates flynn on this computer.")
@json_option
@with_cluster
def installer(session: Session, is_update: bool, is_json: bool) -> None:
    """Print the line that installs the cluster's version of flynn and signs in.

    The line contains no secret. The computer needs curl, Python 3.11 or later, and uv or pipx.
    """
    commands = session.send(GET_INSTALL_COMMANDS(query={"address": session.cluster.address}))
    if is_json:
        output.print_json(commands)
    elif is_update:
        line = commands.powershell if sys.platform == "win32" else commands.posix
        print(f"{line} --no-login" + (" --mcp" if find_spec("mcp") else ""))
    else:
        print(f"To install flynn on Linux or macOS and sign in (needs uv or pipx):\n\n    {commands.posix}\n")
        print(f"On Windows, in PowerShell:\n\n    {commands.powershell}")


@group.command("remove", example="flynn cluster remove staging")
@click.argument("name", shell_complete=completion.clusters)
def remove(name: str) -> None:
    """Remove a cluster from the configuration."""
    settings = config.load().without_cluster(name)
    config.save(settings)
    ssh.install(settings)
    print(f"Cluster {name!r} removed")


@group.command("default", example="flynn cluster default staging")
@click.argument("name", default="", shell_complete=completion.clusters)
@json_option
def default(name: str, is_json: bool) -> None:
    """Show or set the default cluster."""
    settings = config.load()
    cluster = settings.find(name)
    if name:
        config.save(msgspec.structs.replace(settings, default=cluster.name))
        print(f"Default cluster is {cluster.name!r}")
    elif is_json:
        output.print_json({"name": cluster.name})
    else:
        print(cluster.name)
