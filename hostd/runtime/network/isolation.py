"""Enforce the cluster's `NetworkPolicy` on the connections that this node's jobs open.

App ports are closed unless the policy opens them, so an outdated policy opens no new automatic port, and nothing to a
new app. A job's rules are installed before its process starts. They stay in the kernel while hostd is down. The policy
is cached on disk, so that jobs can start while the store is down.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from ipaddress import IPv4Address

import msgspec

from discovery.client import Store
from discovery.wire.errors import Unavailable
from discovery.wire.files import write_private
from hostd.config import HostdConfig
from hostd.types import APP_PORTS, NETWORK_POLICY_KEY, PLATFORM_CLIENT, NetworkPolicy
from netns.nat import IsolationRules, Nat, PortGrant

_log = logging.getLogger(__name__)

_FIRST_POLICY_TIMEOUT_S = 30.0


def isolation_rules(
    policy: NetworkPolicy, jobs: Iterable[tuple[str, IPv4Address]], members: frozenset[IPv4Address]
) -> IsolationRules | None:
    """Return the rules for `jobs`, which are pairs of an app ID and an address. A job without an app is root's."""
    if not policy.is_enabled:
        return None
    addresses_by_client = defaultdict(list)
    for app_id, address in jobs:
        for client in policy.clients.get(app_id, ()) if app_id else (PLATFORM_CLIENT,):
            addresses_by_client[client].append(address)
    open_ports = policy.open_ports | {PLATFORM_CLIENT: ((1, 65535),)}
    return IsolationRules(
        members=members,
        closed_ports=((APP_PORTS[0], APP_PORTS[-1]), *policy.fixed_ports),
        grants=tuple(
            PortGrant(addresses=tuple(addresses), ports=open_ports[client])
            for client, addresses in sorted(addresses_by_client.items())
            if open_ports.get(client)
        ),
    )


class JobIsolation:
    """The policy, and the app of each job that has its own network namespace."""

    def __init__(self, config: HostdConfig) -> None:
        self._config = config
        self._cache_file = config.state_dir / "network-policy.json"
        self._jobs: dict[str, tuple[str, IPv4Address]] = {}
        self._policy = NetworkPolicy()
        self._has_policy = asyncio.Event()
        self._may_have_rules = True
        with suppress(OSError, ValueError, msgspec.MsgspecError):
            if config.has_discovery:
                self._policy = msgspec.json.decode(self._cache_file.read_bytes(), type=NetworkPolicy)
            self._has_policy.set()

    def add(self, job_id: str, app_id: str, address: IPv4Address) -> None:
        """Include a job in the next `install`."""
        self._jobs[job_id] = (app_id, address)

    def remove(self, job_id: str) -> None:
        """Forget a job. Its rules can stay, because `install` runs before another job uses its address."""
        self._jobs.pop(job_id, None)

    async def wait_for_policy(self) -> None:
        """Wait until a node without a cached policy has read it. Raises `Unavailable`."""
        try:
            async with asyncio.timeout(_FIRST_POLICY_TIMEOUT_S):
                await self._has_policy.wait()
        except TimeoutError:
            message = f"node {self._config.host_id} cannot read the network policy from the store"
            raise Unavailable(message, hint="run `hostd doctor`") from None

    async def install(self, nat: Nat, members: frozenset[IPv4Address]) -> None:
        """Replace the kernel's rules. They are left as they are while the policy is unknown. Raises `KernelError`."""
        if not self._has_policy.is_set():
            return
        if rules := isolation_rules(self._policy, self._jobs.values(), members):
            self._may_have_rules = True
            await nat.set_isolation(rules)
        elif self._may_have_rules:
            await nat.set_isolation(None)
            self._may_have_rules = self._policy.is_enabled  # It may have been enabled during the call.

    async def follow(self, install: Callable[[], Awaitable[None]]) -> None:
        """Call `install` after each change of the policy, until cancelled."""
        value, is_current = b"{}", False
        async with Store(f"unix://{self._config.discovery_socket}") as store:
            async for event in store.watch(NETWORK_POLICY_KEY):
                is_current |= event.is_current
                if event.key == NETWORK_POLICY_KEY:
                    value = event.value or b"{}"
                if not is_current:
                    continue
                try:
                    policy = msgspec.json.decode(value, type=NetworkPolicy)
                    await asyncio.to_thread(self._save, value)
                    self._policy = policy
                    self._has_policy.set()
                    await install()
                except (OSError, ValueError, msgspec.MsgspecError) as error:
                    _log.error("failed to apply the network policy: %s", error)  # The periodic repair retries.

    def _save(self, value: bytes) -> None:
        with suppress(OSError):
            if self._cache_file.read_bytes() == value:
                return
        try:
            write_private(self._cache_file, value.decode(), sync=True)
        except OSError as error:
            _log.warning("failed to cache the network policy: %s", error)
            with suppress(OSError):
                self._cache_file.unlink()  # A restart must not bring back an older policy.
