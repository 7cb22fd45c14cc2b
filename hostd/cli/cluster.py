"""The nodes of the cluster: who is there, how another one joins, how one leaves."""

from __future__ import annotations

import argparse
import asyncio
import base64
import contextlib
import hashlib
import os
import re
import shutil
import ssl
import subprocess
import sys
import time
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlsplit

import msgspec

from discovery.types import StoreStatus
from discovery.wire import clock
from discovery.wire.errors import Conflict, Invalid, ServiceError, Unavailable
from discovery.wire.http.sync_client import SyncHttpClient
from hostd import config as settings_of
from hostd.cli.command import add, find_program
from hostd.cli.connect import caller_of, is_remote, local_config
from hostd.cli.output import print_json
from hostd.config import Config
from hostd.types import Admitted, Newcomer, NewToken, NodeStatus, Token

_MESH_S = 60.0
_UNITS_S = {"m": 60, "h": 3600, "d": 86400}


def remove_node(arguments: argparse.Namespace) -> None:
    try:
        _evacuate_blobs(arguments)
    except ServiceError as error:
        if not arguments.force:
            raise
        print(f"hostd: {error.message}; continuing because of --force", file=sys.stderr)
    query = {"force": "1"} if arguments.force else None
    caller_of(arguments).request("DELETE", "/nodes/" + quote(arguments.node_id, safe=""), query=query)
    name = arguments.node_id
    print(f"{name} was removed. If it is on, or boots later, it stops its jobs and keeps its volumes.")
    print(f"{name} still has the cluster's keys. Replace them with `hostd rotate`.")


def _evacuate_blobs(arguments: argparse.Namespace) -> None:
    """Copy the blobs that only the node has to other nodes. Raises `ServiceError` if its removal could lose any."""
    name = arguments.node_id
    hint = f"`hostd remove --force {name}` removes it anyway, and may lose slugs and git repositories"
    if is_remote(arguments):
        raise Invalid("blobs cannot be copied through --host", hint=f"run this command on a node; {hint}")
    config, nodes = local_config(arguments), caller_of(arguments).request("GET", "/nodes", into=list[NodeStatus])
    if name == config.host_id or name not in {node.id for node in nodes}:
        return  # the daemon refuses the removal and explains why
    command = [find_program("blobstore"), "--run-dir", str(config.run_dir), "evacuate", "--", name]
    if subprocess.run(command, check=False).returncode:
        raise Conflict(
            f"node {name} may have the last copy of some blobs",
            hint=f"start the nodes that are down (see `hostd doctor`) and retry; {hint}",
        )


def _seconds(text: str) -> int:
    match = re.fullmatch(r"([1-9]\d{0,5})([mhd])", text)
    if match is None:
        raise Invalid(f"time {text[:20]!r}", hint="such as 30m, 1h or 2d")
    return int(match[1]) * _UNITS_S[match[2]]


def print_token(arguments: argparse.Namespace) -> None:
    config = local_config(arguments)
    if arguments.mesh:
        _put_on_mesh(caller_of(arguments), SyncHttpClient(f"unix://{config.discovery_socket}"))
    token = caller_of(arguments).request(
        "POST", "/tokens", into=Token, body=NewToken(valid_s=_seconds(arguments.valid_for))
    )
    # echo is a shell builtin, so the token is in no process's arguments.
    fetch = f"echo user=join:{token.secret} | curl -sSfk -K - --pinnedpubkey '{_pin(config)}' {token.url}"
    line = f"({fetch} || echo exit 1) | sh"
    if arguments.json:
        print_json({"line": line, "url": token.url, "secret": token.secret, "ends_at": token.ends_at})
    elif arguments.cloud_init:
        print(f'#cloud-config\nruncmd:\n  - "{line}"')
    else:
        until = time.strftime("%H:%M" if token.ends_at - clock.now_s() < _UNITS_S["d"] else "%F %H:%M",
                              time.localtime(token.ends_at))  # fmt: skip
        print(f"Paste this as root on a Debian 12 or 13 machine; it is good for one machine, until {until}:\n\n{line}")


def _put_on_mesh(host: SyncHttpClient, store: SyncHttpClient) -> None:
    """Have the cluster on a mesh, and wait until its store is there, too. Raises `Conflict`, `Unavailable`."""
    host.request("POST", "/mesh")
    deadline_s = clock.monotonic_s() + _MESH_S
    while clock.monotonic_s() < deadline_s:
        with contextlib.suppress(Unavailable):  # both open everything again
            on_mesh = {node.address for node in host.request("GET", "/nodes", into=list[NodeStatus]) if node.mesh_key}
            seen = store.request("GET", "/status", into=StoreStatus)
            if on_mesh and (seen.role == "agent" or seen.leader_address.partition(":")[0] in on_mesh):
                return
        time.sleep(0.2)
    raise Unavailable(f"the store is not on the mesh after {_MESH_S:g} s", hint="hostd doctor")


def _pin(config: Config) -> str:
    """Return the pin of the door's key as curl takes it: base64 of the SHA-256 of the public key's DER form."""
    from cryptography import x509
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

    from hostd.node.ca import server_file

    certificate = x509.load_pem_x509_certificate(server_file(config.tls_dir).read_bytes())
    key = certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return "sha256//" + base64.b64encode(hashlib.sha256(key).digest()).decode()


def join(arguments: argparse.Namespace) -> None:
    """Get what makes a node of this machine, and keep it; hostd does the rest when it starts."""
    config = settings_of.with_host_ip(local_config(arguments))
    from hostd.node import identity
    from hostd.node.cluster import mesh, roster
    from rootfs.oci.store import write_durably

    token = os.environ.get("JOIN_TOKEN", "")
    if not token:
        raise Invalid("JOIN_TOKEN is not set", hint="run the line that `hostd token` prints on a node")
    token_hash = hashlib.sha256(token.encode()).hexdigest()
    done, is_retired = config.state_dir / "joined_by", identity.retirement(config) is not None
    if not is_retired and done.exists() and done.read_text() == token_hash:  # what comes after this was cut off
        print(f"this machine is node {config.host_id}")
        return
    if not is_retired and config.discovery_state_dir.exists():
        raise Conflict(
            "this machine is already a node of a cluster",
            hint="`hostd leave` stops its jobs and keeps its volumes; then run this line again",
        )
    config.state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    # The new identity is prepared on the side: a machine that is refused stays as it was.
    draft = msgspec.structs.replace(config, state_dir=config.state_dir / "joining" / token_hash)
    caller = SyncHttpClient(
        f"https://{urlsplit(arguments.url).netloc}",
        key=token,
        tls=ssl.create_default_context(cadata=Path(arguments.ca).read_text()),
    )
    admitted = caller.request("POST", urlsplit(arguments.url).path, into=Admitted, body=_newcomer(config, draft))
    if is_retired:
        _forget_cluster(config)
    config.tls_dir.mkdir(mode=0o700, exist_ok=True)
    for path in (draft.uuid_file, draft.node_pem, draft.mesh_key):
        write_durably(config.state_dir / path.relative_to(draft.state_dir), path.read_bytes(), mode=0o600)
    files = {
        "tls/ca.key": admitted.authority_key,
        "tls/ca.pem": admitted.authority,
        "host_id": admitted.host_id + "\n",
    }
    if admitted.store and not config.store:
        files |= {"tls/store-ca.pem": admitted.store_ca, "tls/store.pem": admitted.store_cert}
        _set_store(admitted.store, config)
    for name, text in files.items():
        write_durably(config.state_dir / name, text.encode())  # nobody else may enter this directory
    if admitted.mesh:
        mesh.settle(config, IPv4Address(admitted.roster.nodes[admitted.host_id].address), IPv4Network(admitted.mesh))
    roster.write(config, admitted.roster)
    config.retired_file.unlink(missing_ok=True)
    write_durably(done, token_hash.encode())
    shutil.rmtree(draft.state_dir.parent)
    print(f"this machine is node {admitted.host_id} of a cluster of {len(admitted.roster.members)}")


def _newcomer(config: Config, draft: Config) -> Newcomer:
    """Return the request to join. Its ID, keys and secret are kept in `draft`, so that a repeat sends the same."""
    from hostd.node import identity
    from hostd.node.cluster import mesh
    from rootfs.oci.store import write_durably

    certificate = asyncio.run(identity.ensure_key(draft))
    secret = draft.state_dir / "secret"
    if not secret.exists():
        write_durably(secret, identity.new_id().encode(), mode=0o600)
    return Newcomer(
        host_id=config.host_id,
        uuid=identity.node_uuid(draft),
        certificate=certificate,
        secret=secret.read_text(),
        address=config.outside_ip,
        mesh_key=asyncio.run(mesh.public_key(draft)),
        mesh_port=config.mesh_port,
        previous_uuid=identity.node_uuid(config) if config.uuid_file.exists() else "",
    )


def _forget_cluster(config: Config) -> None:
    """Stop a retired node and drop its jobs and certificates. Volumes stay, and the old store is set aside."""
    from hostd.cli import background
    from hostd.node import identity

    background.down(config, print)
    if config.discovery_state_dir.exists():
        aside = config.discovery_state_dir.rename(config.state_dir / f"discovery.of-{identity.node_uuid(config)}")
        print(f"this machine keeps its volumes; its previous store is in {aside}")
    credentials = [path for path in config.tls_dir.glob("*") if not path.name.startswith("store")]
    for path in (*credentials, *config.state_dir.glob(f"{config.database.name}*"), config.mesh_file):
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)


def _set_store(store: str, config: Config) -> None:
    """Have the settings name the store that the other nodes follow."""
    from rootfs.oci.store import write_durably

    file, tls = settings_of.settings_file(), config.tls_dir
    file.parent.mkdir(parents=True, exist_ok=True)
    before = file.read_text() if file.exists() else ""
    added = f'\nstore = "{store}"\nstore_ca = "{tls}/store-ca.pem"\nstore_cert = "{tls}/store.pem"\n'
    write_durably(file, (before + added).encode())


def declare(commands: Any) -> None:
    """Add these commands."""
    token = add(
        commands, "token", print_token, "print a line that makes another machine a node", "hostd token", has_json=True,
        details="The line is good for one machine and for an hour. It needs nothing there but Debian and curl.",
    )  # fmt: skip
    token.add_argument("--valid-for", default="1h", metavar="TIME", help="such as 30m or 2d (default: 1h)")
    token.add_argument(
        "--mesh", action="store_true",
        help="connect the nodes by WireGuard, as they share no private network; say it while the cluster has one node",
    )  # fmt: skip
    token.add_argument("--cloud-init", action="store_true", help="print it as user data for a new cloud machine")
    leave = add(commands, "remove", remove_node, "take another node out of the cluster", "hostd remove node3")
    leave.add_argument("node_id", metavar="NODE")
    leave.add_argument("--force", action="store_true", help="even if volumes, slugs or git repositories are lost")
    entry = add(
        commands, "join", join, "become a node of a cluster; the line of `hostd token` calls it",
        "hostd join --ca cluster.pem https://192.0.2.1:1114/join",
        details="The token is read from the environment variable JOIN_TOKEN.",
    )  # fmt: skip
    entry.add_argument("url", metavar="URL")
    entry.add_argument("--ca", required=True, metavar="FILE", help="the cluster's authority")
