"""Add a machine to the cluster: `hostd token` on an existing node, and `hostd join` on the new one."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import re
import shutil
import ssl
import time
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

import click
import msgspec

from discovery import clock
from discovery.kit.cli import CliCommand, parse_url
from discovery.text import DURATION_UNITS_S
from discovery.types import StoreStatus
from discovery.wire.errors import Conflict, Invalid, Unavailable
from discovery.wire.http.sync_client import SyncHttpClient
from discovery.wire.tls.contexts import read_ca_file
from discovery.wire.version import MAX_CLUSTER_VERSION
from hostd.cli.options import json_option
from hostd.cli.output import print_json
from hostd.cli.target import SLOW_TIMEOUT_S, DaemonTarget
from hostd.config import HostdConfig, settings_file, stored_mesh_address, with_host_ip
from hostd.types.cluster import JoinRequest, JoinResponse, JoinToken, JoinTokenRequest, NodeStatus

_MESH_TIMEOUT_S = 60.0


def _parse_duration(text: str) -> int:
    """Return a duration such as `30m` in seconds."""
    match = re.fullmatch(r"([1-9]\d{0,5})([mhd])", text)
    if match is None:
        raise click.BadParameter(f"{text[:20]!r} is not a duration such as 30m, 1h or 2d")
    return int(match[1]) * DURATION_UNITS_S[match[2]]


@click.command("token", cls=CliCommand, example="hostd token")
@click.option(
    "--valid-for",
    "ttl_s",
    type=_parse_duration,
    default="1h",
    show_default=True,
    metavar="DURATION",
    help="Lifetime of the token, such as 30m or 2d.",
)
@click.option(
    "--mesh",
    is_flag=True,
    help="Connect the nodes with WireGuard. Enable this while the cluster has only one node.",
)
@click.option("--cloud-init", is_flag=True, help="Print the command as cloud-init user data.")
@json_option
@click.pass_obj
def print_token(target: DaemonTarget, ttl_s: int, mesh: bool, cloud_init: bool, as_json: bool) -> None:
    """Print a command that joins another machine to the cluster.

    The command is valid for one machine, which needs only Debian and curl.
    """
    # The daemon runs two subprocesses and writes to the store. Each has its own deadline, with a specific error.
    config, client = target.local_config(), target.client(SLOW_TIMEOUT_S)
    if mesh:
        _enable_mesh(client, SyncHttpClient(f"unix://{config.discovery_socket}"))
    token = client.request("POST", "/tokens", into=JoinToken, body=JoinTokenRequest(ttl_s=ttl_s))
    if not token.command:
        raise Conflict("the daemon is older than this command", hint="run `hostd update` first")
    _warn_of_blocked_ports(config)
    if as_json:
        print_json({"command": token.command, "url": token.url, "secret": token.secret, "expires_at": token.expires_at})
    elif cloud_init:
        print(f'#cloud-config\nruncmd:\n  - "{token.command}"')
    else:
        time_format = "%H:%M" if token.expires_at - clock.now_s() < DURATION_UNITS_S["d"] else "%F %H:%M"
        expiry = time.strftime(time_format, time.localtime(token.expires_at))
        print(
            f"Paste this as root on a Debian machine. It is valid for one machine, until {expiry}:\n\n{token.command}"
        )


def _warn_of_blocked_ports(config: HostdConfig) -> None:
    """Name the firewall command without which the new machine would wait in vain for a connection."""
    from netns.errors import KernelError
    from netns.firewalls import Firewalls
    from netns.nat import Transport

    ports: list[tuple[Transport, int]] = [("tcp", config.join_port)]
    if stored_mesh_address(config.state_dir):
        ports.append(("udp", config.mesh_port))
    with (
        contextlib.suppress(KernelError),  # The token is valid even if the rules are unreadable.
        contextlib.closing(Firewalls(config.nat_name, config.bridge)) as firewalls,
    ):
        for problem in firewalls.find_problems(ports, checks_ipv6=False):
            click.echo(f"warning: {problem}", err=True)


def _enable_mesh(hostd: SyncHttpClient, store: SyncHttpClient) -> None:
    """Enable the WireGuard mesh and wait until the store uses it. Raises `Conflict` or `Unavailable`."""
    hostd.request("POST", "/mesh")
    deadline_s = clock.monotonic_s() + _MESH_TIMEOUT_S
    while clock.monotonic_s() < deadline_s:
        with contextlib.suppress(Unavailable):  # both daemons reopen their listeners
            nodes = hostd.request("GET", "/nodes", into=list[NodeStatus])
            mesh_addresses = {node.address for node in nodes if node.mesh_key}
            status = store.request("GET", "/status", into=StoreStatus)
            if mesh_addresses and (status.role == "agent" or status.leader_address.partition(":")[0] in mesh_addresses):
                return
        time.sleep(0.2)
    raise Unavailable(f"the store is not on the mesh after {_MESH_TIMEOUT_S:g} s", hint="run `hostd doctor`")


@click.command("join", cls=CliCommand, example="hostd join --ca cluster.pem https://192.0.2.1:1114/join")
@click.argument("url")
@click.option(
    "--ca",
    "ca_file",
    type=click.Path(path_type=Path),
    required=True,
    metavar="FILE",
    help="The cluster's CA certificate.",
)
@click.pass_obj
def join(target: DaemonTarget, url: str, ca_file: Path) -> None:
    """Join this machine to a cluster.

    The command that `hostd token` prints runs this for you. It reads the token from the environment variable JOIN_TOKEN
    and stores the node's credentials. The daemon completes the join when it starts.
    """
    from hostd.node import identity, state_format
    from rootfs.files import write_durably

    config = with_host_ip(target.local_config())
    state_format.check(config.state_dir)
    token = os.environ.get("JOIN_TOKEN", "")
    if not token:
        raise Invalid("JOIN_TOKEN is not set", hint="run `hostd token` on a node, and run its output on this machine")
    token_hash = hashlib.sha256(token.encode()).hexdigest()
    marker_file, is_retired = config.state_dir / "joined_by", identity.retirement(config) is not None
    if not is_retired and marker_file.exists() and marker_file.read_text() == token_hash:
        # This is a retry of an interrupted install.
        print(f"this machine is node {config.host_id}")
        return
    if not is_retired and config.discovery_state_dir.exists():
        raise Conflict(
            "this machine is already a node of a cluster",
            hint="run `hostd leave`, which stops its jobs and keeps its volumes, then run the join command again",
        )
    join_url = parse_url(url, hint="use the URL that `hostd token` printed")
    tls = ssl.create_default_context(cadata=read_ca_file(ca_file))
    state_format.initialize(config.state_dir)
    # The new identity is staged in its own directory, so that a refused join keeps the current one.
    staging_config = msgspec.structs.replace(config, state_dir=config.state_dir / "joining" / token_hash)
    client = SyncHttpClient(f"https://{join_url.netloc}", key=token, tls=tls)
    query = {"cluster_version": str(MAX_CLUSTER_VERSION), "architecture": os.uname().machine}
    response = client.request(
        "POST", join_url.path, into=JoinResponse, body=_join_request(config, staging_config), query=query
    )
    if is_retired:
        _discard_previous_cluster(config)
    _install_identity(config, staging_config, response)
    config.retired_file.unlink(missing_ok=True)
    write_durably(marker_file, token_hash.encode())
    shutil.rmtree(staging_config.state_dir.parent)
    print(f"this machine is node {response.host_id} of a cluster of {len(response.roster.members)}")


def _join_request(config: HostdConfig, staging_config: HostdConfig) -> JoinRequest:
    """Build the join request. Its ID, keys and secret are staged on disk, so that a retry sends the same ones."""
    from hostd.node import identity
    from hostd.node.cluster import mesh
    from rootfs.files import write_durably

    certificate = asyncio.run(identity.ensure_key(staging_config))
    secret_file = staging_config.state_dir / "secret"
    if not secret_file.exists():
        write_durably(secret_file, identity.new_id().encode(), mode=0o600)
    return JoinRequest(
        host_id=config.host_id,
        uuid=identity.node_uuid(staging_config),
        certificate=certificate,
        secret=secret_file.read_text(),
        address=config.external_ip,
        mesh_key=asyncio.run(mesh.public_key(staging_config)),
        mesh_port=config.mesh_port,
        previous_uuid=identity.node_uuid(config) if config.uuid_file.exists() else "",
    )


def _install_identity(config: HostdConfig, staging_config: HostdConfig, response: JoinResponse) -> None:
    """Write the staged keys, the cluster's credentials and its roster to the state directory."""
    from hostd.node.cluster import mesh, roster
    from rootfs.files import write_durably

    config.tls_dir.mkdir(mode=0o700, exist_ok=True)
    for path in (staging_config.uuid_file, staging_config.node_pem, staging_config.mesh_key):
        write_durably(config.state_dir / path.relative_to(staging_config.state_dir), path.read_bytes(), mode=0o600)
    files = {
        "tls/ca.key": response.ca_key_pem,
        "tls/ca.pem": response.ca_pem,
        "host_id": response.host_id + "\n",
    }
    if response.store and not config.store:
        files |= {"tls/store-ca.pem": response.store_ca, "tls/store.pem": response.store_cert}
        _configure_external_store(response.store, config)
    for name, text in files.items():
        write_durably(config.state_dir / name, text.encode())  # only root can enter this directory
    if response.mesh_subnet:
        mesh.save_address(
            config, IPv4Address(response.roster.nodes[response.host_id].address), IPv4Network(response.mesh_subnet)
        )
    roster.write(config, response.roster)


def _discard_previous_cluster(config: HostdConfig) -> None:
    """Stop a retired node and delete its jobs and certificates. Keep its volumes, and rename the old store."""
    from hostd.cli import background
    from hostd.node import identity

    background.down(config, print)
    if config.discovery_state_dir.exists():
        old_store = config.discovery_state_dir.rename(config.state_dir / f"discovery.of-{identity.node_uuid(config)}")
        print(f"this machine keeps its volumes; its previous store is in {old_store}")
    credentials = [path for path in config.tls_dir.glob("*") if not path.name.startswith("store")]
    for path in (*credentials, *config.state_dir.glob(f"{config.database.name}*"), config.mesh_file):
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)


def _configure_external_store(store_urls: str, config: HostdConfig) -> None:
    """Append the cluster's external etcd to the settings file."""
    from rootfs.files import write_durably

    path, tls_dir = settings_file(), config.tls_dir
    path.parent.mkdir(parents=True, exist_ok=True)
    old_text = path.read_text() if path.exists() else ""
    store_settings = (
        f'\nstore = "{store_urls}"\nstore_ca = "{tls_dir}/store-ca.pem"\nstore_cert = "{tls_dir}/store.pem"\n'
    )
    write_durably(path, (old_text + store_settings).encode())
