"""`hostd discovery`: inspect and maintain the cluster's store, through this node's discovery daemon."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import struct
import subprocess
import sys
import time
from pathlib import Path
from urllib.parse import quote

import click
import msgspec

from discovery import clock
from discovery.keyring import KEY_FILE
from discovery.kit.cli import CliGroup, WriteFailed
from discovery.types import StoreStatus
from discovery.wire.errors import Conflict, ErrorBody, Internal, Invalid, NotFound, ServiceError, Unavailable
from hostd.cli.external import RecordCommand
from hostd.cli.options import json_option
from hostd.cli.output import format_mib, print_json, print_list
from hostd.cli.target import SLOW_TIMEOUT_S, DaemonTarget, local_client
from hostd.config import HostdConfig
from hostd.diagnosis import member_role
from hostd.types.cluster import HostStatus

_RESTART_TIMEOUT_S = 30.0
_UCRED = struct.Struct("iII")
"""`struct ucred` in unix(7): pid, uid and gid."""


class _SnapshotSummary(msgspec.Struct):
    """The output of `discovery.raft.offline` and `discovery.proxy.migrate`."""

    revision: int = 0
    key_count: int = msgspec.field(name="keys", default=0)
    lease_count: int = msgspec.field(name="leases", default=0)


def _store_status(config: HostdConfig) -> StoreStatus:
    return local_client("discovery", config.discovery_socket).request("GET", "/status", into=StoreStatus)


@click.group("discovery", cls=CliGroup, example="hostd discovery status")
def discovery_group() -> None:
    """Inspect and maintain the cluster's key-value store."""


discovery_group.add_command(RecordCommand("get", "Print a stored value, or list keys."))
discovery_group.add_command(RecordCommand("put", "Store a value, to repair a record."))
discovery_group.add_command(RecordCommand("delete", "Delete one key from the store."))


@discovery_group.command("status", example="hostd discovery status --json")
@json_option
@click.pass_obj
def show_status(target: DaemonTarget, as_json: bool) -> None:
    """Show the status of the store on this node."""
    status = _store_status(target.local_config())
    if as_json:
        print_json(status)
        return
    for field in msgspec.structs.fields(status):
        name, value = field.encode_name, getattr(status, field.name)
        if name == "members":
            value = ", ".join(member.id for member in status.members) or "-"
        elif name == "disk_bytes":
            value = format_mib(status.disk_bytes)
        print(f"{name.replace('_', ' ') + ':':<22} {value}")


@discovery_group.command("members", example="hostd discovery members")
@json_option
@click.pass_obj
def list_members(target: DaemonTarget, as_json: bool) -> None:
    """List the members of the store."""
    members = _store_status(target.local_config()).members
    rows = [(member.id, member.address or "-", member_role(member)) for member in members]
    print_list(members, ("MEMBER", "ADDRESS", "ROLE"), rows, as_json=as_json)


@discovery_group.command("promote", example="hostd discovery promote node4")
@click.argument("member")
@click.option("--address", metavar="HOST:PORT", help="Raft address, if it is not a member yet.")
@click.pass_obj
def promote_member(target: DaemonTarget, member: str, address: str | None) -> None:
    """Make a member eligible to vote, or add a new one.

    The store automatically keeps 1, 3 or 5 voters, chosen from the eligible members that have caught up.
    """
    _change_member(target, member, "promote", {"address": address} if address else None)
    print(f"{member} is eligible to vote. The store keeps 1, 3 or 5 voters among the members that have caught up")


@discovery_group.command("demote", example="hostd discovery demote node4")
@click.argument("member")
@click.option("--remove", is_flag=True, help="Also remove it from the member list.")
@click.pass_obj
def demote_member(target: DaemonTarget, member: str, remove: bool) -> None:
    """Make a member a learner until it is promoted.

    A learner keeps replicating the store, but does not vote.
    """
    _change_member(target, member, "remove" if remove else "demote")
    print(f"{member} is no longer a member" if remove else f"{member} does not vote until it is promoted")


def _change_member(target: DaemonTarget, member: str, action: str, query: dict[str, str] | None = None) -> None:
    """Request a membership change. The local daemon forwards it to the leader."""
    client = local_client("discovery", target.local_config().discovery_socket)
    client.request("POST", f"/members/{quote(member, safe='')}/{action}", query=query)


@discovery_group.command("force-new-cluster", example="hostd discovery force-new-cluster --accept-data-loss")
@click.option("--accept-data-loss", is_flag=True, help="Accept the loss of writes that this member has not received.")
@click.option("--ignore-leader", is_flag=True, help="Proceed even if the store has a leader.")
@click.pass_obj
def force_new_cluster(target: DaemonTarget, accept_data_loss: bool, ignore_leader: bool) -> None:
    """Restart as a single-member cluster after losing quorum.

    Use this only if most members are permanently lost. The new cluster has all of this member's data. The previous
    store is renamed, not deleted.
    """
    config = target.local_config()
    if config.store:
        raise Invalid(f"this node uses the external store {config.store}", hint="recover it with etcd's own tools")
    from hostd.node import identity
    from hostd.node.cluster import roster

    if retirement := identity.retirement(config):
        raise Conflict(retirement.message, hint=retirement.hint)
    old_roster = roster.read(config)
    pid = _discovery_pid(config)
    status = _store_status(config) if pid else None
    if status and status.leader_id and not ignore_leader:
        raise Conflict(
            f"the store has a leader, {status.leader_id}, and needs no recovery",
            hint="pass --ignore-leader to proceed anyway. This node then receives no more writes from other members",
        )
    if not accept_data_loss:
        raise Invalid(
            "forcing a new cluster loses the writes that this member has not received",
            hint="run this on the member with the highest revision, and pass --accept-data-loss",
        )
    if pid:
        _run_offline("force", "--state-dir", str(config.discovery_state_dir), "--on-next-start")
        _restart_discovery(config, pid)
        _wait_for_new_generation(config, old_roster.cluster.generation)
    else:
        _run_offline("force", "--state-dir", str(config.discovery_state_dir))
    print(f"{config.host_id} is now the only member of a new generation of the cluster.")
    if superseded_ids := sorted(old_roster.nodes.keys() - {config.host_id}):
        print(
            f"Superseded: {', '.join(superseded_ids)}. If one of them returns, it stops its jobs and keeps its volumes."
        )
        print("Run `hostd remove NODE` for each. To add a node again, run the join command from `hostd token` on it.")


def _wait_for_new_generation(config: HostdConfig, old_generation: str) -> None:
    """Wait until hostd has fenced off the other nodes. Raises `Unavailable` on timeout."""
    deadline_s = clock.monotonic_s() + _RESTART_TIMEOUT_S
    while clock.monotonic_s() < deadline_s:
        with contextlib.suppress(ServiceError):
            status = local_client("hostd", config.api_socket, 5.0).request("GET", "/status", into=HostStatus)
            if status.generation != old_generation:
                return
        time.sleep(0.2)
    raise Unavailable("the new store is running, but hostd has not started a new generation", hint="run `hostd status`")


@click.group("snapshot", cls=CliGroup, example="hostd discovery snapshot save /root/store.snapshot")
def snapshot_group() -> None:
    """Save or restore the whole store."""


discovery_group.add_command(snapshot_group)


@snapshot_group.command("save", example="hostd discovery snapshot save /root/store.snapshot")
@click.argument("path", type=click.Path(path_type=Path), metavar="FILE")
@click.option("--replace", is_flag=True, help="Overwrite FILE if it exists.")
@json_option
@click.pass_obj
def save_snapshot(target: DaemonTarget, path: Path, replace: bool, as_json: bool) -> None:
    """Save the store to a file and verify it.

    The file is written atomically. It is encrypted with this node's key, so a restore on another machine also needs a
    copy of /var/lib/hostd/encryption/keys.
    """
    if path.exists() and not replace:
        raise Conflict(f"{path} exists", hint="choose another name, or pass --replace")
    temp_path = path.with_name(f".{path.name}.{os.getpid()}.tmp")
    config = target.local_config()
    key_file = config.state_dir / KEY_FILE
    client = local_client("discovery", config.discovery_socket, SLOW_TIMEOUT_S)
    try:
        try:
            with os.fdopen(os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                file.writelines(client.stream("/snapshot"))
                file.flush()
                os.fsync(file.fileno())
            summary = _run_offline("verify", str(temp_path), f"--key-file={key_file}")
            temp_path.rename(path)
        finally:
            temp_path.unlink(missing_ok=True)
    except OSError as error:
        raise WriteFailed(path, error) from error
    size_bytes = path.stat().st_size
    if as_json:
        print_json({"file": str(path), "size_bytes": size_bytes} | msgspec.to_builtins(summary))
    else:
        print(f"{path}: {summary.key_count} keys as of revision {summary.revision}, {format_mib(size_bytes)}")
    if key_file.exists():
        print(f"To restore it without this node, keep a current copy of {key_file} in another place.", file=sys.stderr)


@snapshot_group.command("restore", example="hostd discovery snapshot restore /root/store.snapshot --discard-current")
@click.argument("file", type=click.Path())
@click.option("--discard-current", is_flag=True, help="Proceed even if this node has a store.")
@click.option(
    "--key-file",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="The keys of the node that saved the snapshot, if that was another node.",
)
@click.pass_obj
def restore_snapshot(target: DaemonTarget, file: str, discard_current: bool, key_file: Path | None) -> None:
    """Replace the store with a snapshot.

    The restored store starts a new cluster with this node as its only member. The current store is renamed, not
    deleted. If the setting `store` names an external etcd, the keys are written there instead, and it must be empty.
    """
    config = target.local_config()
    if not Path(file).exists():
        raise NotFound(f"snapshot {file} does not exist", hint="`hostd discovery snapshot save` creates one")
    key_file = key_file or config.state_dir / KEY_FILE
    if config.store:
        summary = _run_discovery_module(
            "discovery.proxy.migrate", file, config.store, config.store_ca, config.store_cert, str(key_file)
        )
        print(f"wrote {summary.key_count} keys as of revision {summary.revision} to {config.store}")
        return
    from hostd.node import state_format

    state_format.initialize(config.state_dir)  # on a new node, the restored store is the first state
    directory = config.discovery_state_dir
    flags = [f"--address={config.raft_address}", *(["--discard-current"] if discard_current else [])]
    summary = _run_offline("restore", file, "--state-dir", str(directory), f"--key-file={key_file}", *flags)
    if pid := _discovery_pid(config):
        _restart_discovery(config, pid)  # the daemon adopts the restored store at startup
    else:
        _run_offline("adopt", "--state-dir", str(directory))
    print(f"restored {summary.key_count} keys as of revision {summary.revision}")
    if old_store_dirs := sorted(
        directory.parent.glob(directory.name + ".before-*"), key=lambda path: path.stat().st_mtime
    ):
        print(f"the previous store is in {old_store_dirs[-1]}")


def _run_offline(*args: str) -> _SnapshotSummary:
    return _run_discovery_module("discovery.raft.offline", *args)


def _run_discovery_module(module: str, *args: str) -> _SnapshotSummary:
    """Run a module of discovery in a subprocess, because hostd must not import it.

    Raises the `ServiceError` that the module reports.
    """
    result = subprocess.run([sys.executable, "-I", "-m", module, *args], capture_output=True)
    if result.returncode:
        try:
            raise ServiceError.from_body(msgspec.json.decode(result.stderr, type=ErrorBody, strict=False))
        except msgspec.MsgspecError:
            raise Internal(f"{module} failed: {result.stderr[-2000:].decode(errors='replace')}") from None
    return msgspec.json.decode(result.stdout, type=_SnapshotSummary)


def _discovery_pid(config: HostdConfig) -> int:
    """Return the pid of the process that listens on discovery's socket, or 0 if there is none."""
    with socket.socket(socket.AF_UNIX) as sock:
        try:
            sock.connect(str(config.discovery_socket))
        except OSError:
            return 0
        return int(_UCRED.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))[0])


def _restart_discovery(config: HostdConfig, pid: int) -> None:
    """Stop the discovery daemon, and wait until hostd has started a new one that responds."""
    os.kill(pid, signal.SIGTERM)
    deadline_s = clock.monotonic_s() + _RESTART_TIMEOUT_S
    while True:
        if _discovery_pid(config) not in (0, pid):
            with contextlib.suppress(ServiceError):
                _store_status(config)
                return
        if clock.monotonic_s() > deadline_s:
            raise Unavailable(
                f"the new store is ready, but discovery has not restarted after {_RESTART_TIMEOUT_S:g} s",
                hint=f"check that hostd is running, and see {config.state_dir / 'discovery.log'}",
            )
        time.sleep(0.1)
