"""Track platform updates on this node and in the store, and apply an update that this node missed.

The update itself runs in a separate process (`hostd.cli.switch`), because it restarts hostd.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
import subprocess
from pathlib import Path
from typing import Literal

import msgspec

from discovery.client import Store
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from discovery.types import StoreStatus
from discovery.wire.errors import Conflict, ServiceError
from discovery.wire.http.client import HttpClient
from discovery.wire.limits import NameStr
from hostd.config import HostdConfig
from hostd.node import self_update
from hostd.node.identity import node_uuid
from hostd.tables import PENDING_UPDATES, UPDATE_VERSION
from rootfs.files import try_lock, write_durably

log = logging.getLogger(__name__)

_HOST_INSTANCES_PREFIX = "/discoverd/instances/hostd/"
PROBE_TIMEOUT_S = 3.0
_POLL_INTERVAL_S, _RETRY_DELAY_S = 3.0, 60.0

UpdateOutcome = Literal["running", "updated", "postponed", "rolled-back", "failed"]


class UpdateRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request to switch a node to a version. It is safe to retry with the same `id`."""

    id: NameStr
    version_id: NameStr


class UpdateAttempt(msgspec.Struct, frozen=True, kw_only=True):
    """One update of one node.

    `postponed`: hostd is updated, but the store cannot restart without losing the quorum.
    `rolled-back`: a check failed, and the node runs its boot version again.
    `failed`: the update ended before it restarted anything, was killed, or could not roll back.
    """

    id: str = ""
    version_id: str = ""
    outcome: UpdateOutcome = "failed"
    steps: tuple[str, ...] = ()
    error: str = ""
    reason: str | msgspec.UnsetType = msgspec.UNSET
    """The cause of the `error`, without the lines of a log that it quotes."""


class UpdateStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The version that hostd runs, the one that the node boots, and the last attempt since the node booted."""

    running_version: str
    boot_version: str
    last_attempt: UpdateAttempt


def _lock_file(config: HostdConfig) -> Path:
    return config.run_dir / "update.lock"


def log_path(config: HostdConfig) -> Path:
    """Return the log of the last update."""
    return config.state_dir / "update.log"


def save_attempt(config: HostdConfig, attempt: UpdateAttempt) -> None:
    """Publish the progress of an update."""
    write_durably(config.run_dir / "update.json", msgspec.json.encode(attempt))


def last_attempt(config: HostdConfig) -> UpdateAttempt:
    """Return the last update since boot, or an empty `UpdateAttempt` if there was none."""
    try:
        # Test the lock first. In the other order, an update that ends in between would be reported as killed.
        with _lock_file(config).open("a") as lock:
            is_updater_running = not try_lock(lock)
        attempt = msgspec.json.decode((config.run_dir / "update.json").read_bytes(), type=UpdateAttempt)
    except FileNotFoundError:
        return UpdateAttempt()
    if attempt.outcome == "running" and not is_updater_running:
        return msgspec.structs.replace(attempt, outcome="failed", error="the update process was killed")
    return attempt


async def status(config: HostdConfig) -> UpdateStatus:
    """Return this node's running and boot versions and its last update."""
    return UpdateStatus(
        running_version=self_update.current_version(),
        boot_version=self_update.boot_version(),
        last_attempt=last_attempt(config),
    )


async def start(config: HostdConfig, request: UpdateRequest) -> None:
    """Start an update in a process that runs the boot version and outlives both hostd and the caller.

    Raises `Conflict` (another update is running), `Invalid` or `Unavailable` (hostd runs from a checkout).
    """
    self_update.require_installed()
    self_update.version_dir(request.version_id)
    if last_attempt(config).id == request.id:
        return
    with _lock_file(config).open("a") as lock:
        if not try_lock(lock):
            raise Conflict(f"node {config.host_id} is already being updated", hint=f"see {log_path(config)} there")
        save_attempt(config, UpdateAttempt(id=request.id, version_id=request.version_id, outcome="running"))
        python = self_update.version_dir(self_update.boot_version()) / "bin/python3"
        flags = config.flags()
        with log_path(config).open("wb") as output:
            await asyncio.to_thread(
                subprocess.run, ["setsid", "--fork", str(python), "-I", "-m", "hostd.cli.switch", *flags],
                stdin=subprocess.DEVNULL, stdout=output, stderr=output, pass_fds=[lock.fileno()], cwd="/", check=True,
            )  # fmt: skip


def open_store(config: HostdConfig) -> Store:
    """Return a client of this node's store with a short timeout."""
    return Store(f"unix://{config.discovery_socket}", timeout_s=PROBE_TIMEOUT_S)


def node_address(config: HostdConfig, node_id: str) -> str:
    """Return the address of any node's API."""
    return f"unix://{config.api_socket.parent}/nodes/{node_id}.sock"


async def check_store(config: HostdConfig) -> None:
    """Read through this node's store. Reads are linearizable, so success means that it has caught up with a leader.

    Raises `ServiceError`.
    """
    async with open_store(config) as store:
        await store.get(UPDATE_VERSION.key())


async def host_lease(store: Store, node_id: str) -> int:
    """Return the lease under which a node and its jobs are registered, or 0. Raises `ServiceError`."""
    instance = await store.get(_HOST_INSTANCES_PREFIX + node_id)
    return instance.lease if instance else 0


async def keep_registered(store: Store, node_id: str) -> None:
    """Renew a node's lease until cancelled, so that its jobs keep receiving requests while its daemons restart."""
    while True:
        with contextlib.suppress(ServiceError):
            if lease := await host_lease(store, node_id):
                await store.lease_keep_alive(lease)
        await asyncio.sleep(1)


def is_needed_for_quorum(node_id: str, voters: set[str], healthy_ids: set[str]) -> bool:
    """Return whether the other healthy voters are too few for a quorum.

    A sole voter is exempt, because postponing would not help. Writes wait for its restart.
    """
    return len(voters) > 1 and node_id in voters and len(healthy_ids & voters - {node_id}) <= len(voters) // 2


async def quorum_blockers(config: HostdConfig) -> list[str]:
    """Return the voters that must recover before this node's store may restart, if there are any."""
    try:
        await check_store(config)
        async with HttpClient(f"unix://{config.discovery_socket}", timeout_s=PROBE_TIMEOUT_S) as client:
            store_status = await client.request("GET", "/status", into=StoreStatus)
    except ServiceError:
        return []  # this member is not part of a quorum, and the update may fix that
    voters = {member.id for member in store_status.members if member.is_voter}
    healthy_ids = {config.host_id}

    async def probe(node_id: str) -> None:
        with contextlib.suppress(ServiceError):
            async with HttpClient(node_address(config, node_id), timeout_s=2 * PROBE_TIMEOUT_S) as node_client:
                await node_client.request("GET", "/update/store")
            healthy_ids.add(node_id)

    await asyncio.gather(*map(probe, voters - healthy_ids))
    return sorted(voters - healthy_ids) if is_needed_for_quorum(config.host_id, voters, healthy_ids) else []


def catch_up(config: HostdConfig, store: Store, supervisor: Supervisor, informers: Informers) -> None:
    """Start applying each update that is recorded for this node in `PENDING_UPDATES`."""
    if not self_update.current_version():
        return

    async def reconcile() -> float | None:
        # The record is absent at the cluster's first start.
        await UPDATE_VERSION.update(store, "", lambda version_id: version_id or self_update.boot_version())
        is_pending = await _advance_pending_update(config, store, PENDING_UPDATES.key(node_uuid(config)))
        return _POLL_INTERVAL_S if is_pending else None

    loop = supervisor.loop("pending update", reconcile)
    for table in (PENDING_UPDATES, UPDATE_VERSION):
        informers.of(table).subscribe(loop.wake)


async def _advance_pending_update(config: HostdConfig, store: Store, key: str) -> bool:
    """Take the next step of the pending update, and return whether one is still pending."""
    pending_item = await store.get(key)
    if pending_item is None:
        return False
    target_version, update_status = pending_item.value.decode(), await status(config)
    request_id_prefix = f"pending-{pending_item.mod_revision}-"
    is_same_request = update_status.last_attempt.id.startswith(request_id_prefix)
    if update_status.last_attempt.outcome == "running":
        return True
    if update_status.running_version == update_status.boot_version == target_version or (
        is_same_request and update_status.last_attempt.outcome == "rolled-back"
    ):
        # A version that failed its checks is not tried again. The `version` condition reports the difference.
        await store.remove(key, mod_revision=pending_item.mod_revision)
        return False
    if is_same_request and update_status.last_attempt.outcome == "failed":
        log.warning(
            "the update to version %s failed and will be retried: %s", target_version, update_status.last_attempt.error
        )
        await asyncio.sleep(_RETRY_DELAY_S)
        if await store.get(key) != pending_item:
            return True
    if update_status.running_version != target_version or not await quorum_blockers(config):
        await start(config, UpdateRequest(id=request_id_prefix + secrets.token_hex(4), version_id=target_version))
    return True
