"""Keep the cluster's floating address on one healthy node.

A node is healthy while its router's health URL succeeds. The first healthy node that finds no holder writes its name
under a short lease. It then adds the address, announces it, and runs the operator's hook. It gives the lease up once
it is unhealthy.

The address is added before it is removed elsewhere, so two nodes can have it for a while. That is harmless as long as
both serve, and it lets a node that has lost only the store keep its traffic. A former holder removes the address
once its successor has the traffic, or once it is unhealthy and cannot learn of a successor.
"""

from __future__ import annotations

import asyncio
import logging
import os
import stat
import subprocess
from contextlib import suppress
from ipaddress import IPv4Address
from pathlib import Path

from discovery import clock
from discovery.client import Store
from discovery.errors import LeaseNotFound, RecordUnreadable
from discovery.kit.informer import Informers
from discovery.kit.notifier import ChangeNotifier
from discovery.kit.process import run_process
from discovery.kit.supervisor import Supervisor, supervise
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import Invalid, ServiceError, Unavailable
from discovery.wire.http.client import HttpClient
from hostd.conditions import Conditions
from hostd.config import HostdConfig
from hostd.tables import ADDRESS_HOLDER, FLOATING_ADDRESS
from hostd.types.cluster import AddressHolder, FloatingAddress
from hostd.types.conditions import Condition
from hostd.types.platform import NODE_HEALTH_PATH
from netns import floating

log = logging.getLogger(__name__)
HOOK_FILE = Path("/etc/hostd/address-hook")
"""The path is fixed, so that write access to the store cannot choose a program to run as root."""
ROUTER_URL = "http://127.0.0.1"
LEASE_TTL_S = 3
HEALTH_INTERVAL_S, HEALTH_TIMEOUT_S, HEALTH_FAILURES_MAX = 1.0, 2.0, 3
ANNOUNCE_INTERVAL_S = 5.0
HOOK_TIMEOUT_S = 30.0
HOOK_ATTEMPTS, HOOK_RETRY_DELAY_S, HOOK_REST_S = 3, 1.0, 30.0
"""A holder whose hook keeps failing leaves the lease to the other nodes for a while."""
_HOOK_OUTPUT_CHARS_MAX = 2000


def parse_address(text: str) -> IPv4Address | None:
    """Return the address, or `None` for the name of a DNS record."""
    with suppress(ValueError):
        return IPv4Address(text)
    return None


def check_hook() -> None:
    """Raise `Invalid` unless the hook is a program that only root can change."""
    if not (HOOK_FILE.is_file() and os.access(HOOK_FILE, os.X_OK)):
        raise Invalid(f"the hook {HOOK_FILE} is missing or not executable", hint="install it on every node")
    status = HOOK_FILE.stat()
    if status.st_uid != 0 or status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        hint = f"run `chown root {HOOK_FILE}` and `chmod go-w {HOOK_FILE}`"
        raise Invalid(f"the hook {HOOK_FILE} can be changed by another user than root", hint=hint)


async def find_device(config: HostdConfig, settings: FloatingAddress) -> str:
    """Return the address's device, or "" for a DNS record. Raises `Invalid` if this node cannot hold it."""
    if settings.has_hook:
        check_hook()
    if (address := parse_address(settings.address)) is None:
        return ""
    devices = await floating.host_addresses((config.bridge, config.mesh_device))
    for interface, device in devices.items():
        network = interface.network
        if address in network and address not in (network.network_address, network.broadcast_address):
            return device
    for interface, device in devices.items():
        if settings.has_hook and str(interface.ip) == config.external_ip:
            return device
    networks = ", ".join(sorted({str(interface.network) for interface in devices}))
    raise Invalid(
        f"{address} is not a host address of the networks of node {config.host_id} ({networks})",
        hint="choose an unused address in a network that all nodes share, or use --hook for a provider's floating IP",
    )


def keeps_address(node: str, holder: AddressHolder | None, *, is_healthy: bool, has_store: bool) -> bool:
    """Return whether a node that has the address keeps it. Without the store, `holder` is the last one that it saw."""
    if holder and holder.node != node and holder.has_traffic:
        return False
    return is_healthy or has_store


class AddressCandidate:
    """The part of this node, for one value of the settings."""

    def __init__(self, config: HostdConfig, store: Store, conditions: Conditions, settings: FloatingAddress) -> None:
        self._config, self._store, self._conditions, self._settings = config, store, conditions, settings
        self._address = parse_address(settings.address)
        self._notifier = ChangeNotifier()
        self._device: str | None = None
        """`None` while this node cannot hold the address."""
        self._is_healthy: bool | None = None
        self._failure_count = 0
        self._has_store = True
        self._lease = 0
        self._lease_until_s = self._rest_until_s = 0.0
        self._is_holder = self._has_traffic = False

    def start(self, supervisor: Supervisor) -> None:
        """Start the tasks."""
        self._holder = Informers(self._store, supervisor).of(ADDRESS_HOLDER)
        self._holder.subscribe(lambda _: self._notifier.notify())
        supervisor.every("address check", ANNOUNCE_INTERVAL_S, self._check_device)
        supervisor.every("node health", HEALTH_INTERVAL_S, self._check_health)
        for loop in (
            supervisor.loop("address lease", self._maintain_lease),
            supervisor.loop("address removal", self._remove_if_replaced),
        ):
            self._notifier.subscribers.add(supervisor, loop.wake)
        supervisor.start("address holder", self._act_as_holder)

    async def _check_device(self) -> None:
        node, device = self._config.host_id, None
        try:
            device = await find_device(self._config, self._settings)
            self._conditions.set("address", None)
        except Invalid as error:
            message = f"Node {node} cannot hold the floating address: {error.message}."
            self._conditions.set("address", Condition("address", message, f"To fix that, {error.hint}."))
        if device != self._device:
            self._device = device
            self._notifier.notify()

    async def _check_health(self) -> None:
        is_healthy: bool | None = True
        try:
            async with HttpClient(ROUTER_URL, timeout_s=HEALTH_TIMEOUT_S) as router:
                await router.request("GET", NODE_HEALTH_PATH)
            self._failure_count = 0
        except ServiceError:  # One failure is not worth the connections that a move resets.
            self._failure_count += 1
            is_healthy = self._is_healthy if self._failure_count < HEALTH_FAILURES_MAX else False
        if is_healthy != self._is_healthy:
            self._is_healthy = is_healthy
            self._notifier.notify()

    async def _maintain_lease(self) -> float | None:
        is_holder, has_store = self._is_holder and bool(self._is_healthy), False
        with suppress(ServiceError, TimeoutError):  # The store has a condition of its own.
            async with asyncio.timeout(2 * LEASE_TTL_S):
                await self._holder.synced.wait()
                is_holder, has_store = await self._compete(), True
        if (is_holder, has_store) != (self._is_holder, self._has_store):
            self._is_holder, self._has_store, self._has_traffic = is_holder, has_store, self._has_traffic and is_holder
            self._notifier.notify()
        holder = self._holder.last_known.get("")
        is_resting = self._is_healthy and has_store and holder and holder.node != self._config.host_id
        return None if is_resting else LEASE_TTL_S / 4

    async def _compete(self) -> bool:
        """Renew, take or give up the lease. Return whether this node is the holder."""
        node, holder, started_s = self._config.host_id, self._holder.last_known.get(""), clock.monotonic_s()
        is_eligible = self._is_healthy and self._device is not None and started_s >= self._rest_until_s
        try:
            if (holder and holder.node != node) or not is_eligible:
                await (self._store.lease_revoke(self._lease) if self._lease else ADDRESS_HOLDER.list(self._store))
                self._lease = 0
                return False
            self._lease = self._lease or await self._store.lease_grant(LEASE_TTL_S)
            self._lease_until_s = started_s + await self._store.lease_keep_alive(self._lease)
            is_current = self._is_holder and holder == AddressHolder(node, self._has_traffic)
            return is_current or await transact(self._store, self._claim)
        except LeaseNotFound:
            self._lease = 0
            return False

    async def _claim(self, transaction: Transaction) -> bool:
        """Write this node's name unless another one is the holder. That also replaces the lease of a former hostd."""
        own = AddressHolder(self._config.host_id, self._has_traffic)
        with suppress(RecordUnreadable):
            if (await transaction.get(ADDRESS_HOLDER) or own).node != own.node:
                return False
        await transaction.put(ADDRESS_HOLDER, "", own, lease=self._lease)
        return True

    async def _remove_if_replaced(self) -> None:
        holder, is_healthy = self._holder.last_known.get(""), self._is_healthy is not False
        if holder and holder.has_traffic:
            self._conditions.set("address-hook", None)
        if not keeps_address(self._config.host_id, holder, is_healthy=is_healthy, has_store=self._has_store):
            await floating.ensure_floating(None)

    async def _act_as_holder(self) -> None:
        while True:
            await self._notifier.wait_until(lambda: self._is_holder, None)
            log.info("this node holds the floating address %s", self._settings.address)
            await self._announce()
            async with supervise() as supervisor:
                supervisor.every("address announcement", ANNOUNCE_INTERVAL_S, self._announce)
                supervisor.start("address hook", self._attract_traffic)
                await self._notifier.wait_until(lambda: not self._is_holder, None)

    async def _announce(self) -> None:
        await floating.ensure_floating(self._address if self._device else None, self._device or "")
        if self._address and self._device and clock.monotonic_s() < self._lease_until_s:  # or there may be a successor
            floating.announce(self._address, self._device)

    async def _attract_traffic(self) -> None:
        for _ in range(HOOK_ATTEMPTS):
            if not (reason := await self._run_hook() if self._settings.has_hook else ""):
                self._conditions.set("address-hook", None)
                self._has_traffic = self._is_holder
                break
            message = f"The floating address {self._settings.address} has not moved to node {self._config.host_id}"
            hint = f"It is retried automatically. Fix {HOOK_FILE} there. hostd's log has its output."
            self._conditions.set("address-hook", Condition("address-hook", f"{message}: its hook {reason}.", hint))
            await asyncio.sleep(HOOK_RETRY_DELAY_S)
        else:
            self._rest_until_s = clock.monotonic_s() + HOOK_REST_S
        self._notifier.notify()

    async def _run_hook(self) -> str:
        """Return how the hook has failed, or an empty string. Its output may hold a token, so only root can read it."""
        config = self._config
        env = os.environ | {
            "HOSTD_FLOATING_ADDRESS": self._settings.address,
            "HOSTD_NODE": config.host_id,
            "HOSTD_NODE_ADDRESS": config.external_ip,
        }
        try:
            check_hook()
            result = await run_process(str(HOOK_FILE), timeout_s=HOOK_TIMEOUT_S, stderr=subprocess.STDOUT, env=env)
        except TimeoutError:
            return f"did not finish within {HOOK_TIMEOUT_S:g} s"
        except (OSError, Invalid) as error:
            return f"did not start ({error})"
        if result.returncode:
            log.warning("output of the address hook: %r", result.stdout[-_HOOK_OUTPUT_CHARS_MAX:])
        return f"exited with status {result.returncode}" if result.returncode else ""


class FloatingAddressAgent:
    """Run an `AddressCandidate` while the cluster has a floating address."""

    def __init__(self, config: HostdConfig, store: Store, conditions: Conditions) -> None:
        self._config, self._store, self._conditions = config, store, conditions
        self._notifier = ChangeNotifier()

    def start(self, supervisor: Supervisor, informers: Informers) -> None:
        """Follow the settings. An unreadable record keeps its last value."""
        self._settings = informers.of(FLOATING_ADDRESS)
        self._settings.subscribe(lambda _: self._notifier.notify())
        supervisor.start("floating address", lambda: self._run(supervisor))

    async def _run(self, parent: Supervisor) -> None:
        await self._settings.synced.wait()
        while True:
            await self._follow(parent, self._settings.last_known.get(""))

    async def _follow(self, parent: Supervisor, settings: FloatingAddress | None) -> None:
        if settings is None and not self._settings.unreadable:
            await floating.ensure_floating(None)
        async with supervise(parent.health) as supervisor:
            if settings:
                AddressCandidate(self._config, self._store, self._conditions, settings).start(supervisor)
            await self._notifier.wait_until(lambda: self._settings.last_known.get("") != settings, None)
        self._conditions.set("address", None)
        self._conditions.set("address-hook", None)


async def check_left(store: Store, node: str) -> None:
    """Raise `Unavailable` unless the cluster has no floating address, or its traffic goes to another node."""
    holder = await ADDRESS_HOLDER.get(store)
    if await FLOATING_ADDRESS.get(store) and not (holder and holder.node != node and holder.has_traffic):
        raise Unavailable("no other node has taken the floating address", hint="see `hostd doctor`")
