"""Enforce the cluster's `NetworkPolicy` on the connections that this node's jobs open.

App ports are closed unless the policy opens them, so an outdated policy opens no new automatic port, and nothing to a
new app. A job's rules are installed before its process starts. They stay in the kernel while hostd is down. The policy
is cached on disk, so that jobs can start while the store is down. An unreadable record keeps its cached value.

A *confined* job belongs to a fork. It starts only once the policy has its app's rules. If the policy then loses them or
is disabled, as when the fork is deleted, the job reaches nothing for as long as it runs.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path

import msgspec

from discovery.kit.files import write_private
from discovery.kit.informer import Informers
from discovery.kit.notifier import ChangeNotifier
from discovery.kit.supervisor import Supervisor
from discovery.types import INTERNAL_CLIENTS_DIR
from discovery.wire.errors import Unavailable
from hostd.config import HostdConfig
from hostd.tables import APP_NETWORKS, FLOATING_ADDRESS, NETWORK_POLICY
from hostd.types.jobs import CONFINED_BUILD, CONFINED_JOB, CONFINEMENT_LABEL, process_type_of
from hostd.types.logs import access_log_prefix
from hostd.types.network import (
    APP_PORTS,
    BACKUP_CLIENT,
    INTERNAL_ROUTER_PORTS,
    OTHER_TYPES,
    PLATFORM_CLIENT,
    PROXY_PORTS,
    READ_PORT_OFFSET,
    AppNetwork,
    NetworkPolicy,
)
from netns.nat import IsolationRules, Nat, PortGrant

_log = logging.getLogger(__name__)

_FIRST_POLICY_TIMEOUT_S = 30.0
_BACKUP_JOBS = "/volume-backups"
"""Stands for the app of a volume's backup job. No app ID has a slash."""


class _CachedPolicy(NetworkPolicy, frozen=True, kw_only=True):
    """The combined policy, and the records that it was made of."""

    apps: dict[str, AppNetwork] = {}
    floating_address: str = ""


def network_app_id(labels: Mapping[str, str]) -> str:
    """Return the app whose network rights a job has, as `APPID/TYPE` if it has a type, or an empty string."""
    if labels.get(CONFINEMENT_LABEL) == CONFINED_BUILD:
        return ""
    if labels.get("app") and (type := process_type_of(labels)):
        return f"{labels['app']}/{type}"
    return labels.get("app", _BACKUP_JOBS if "volume_backup" in labels else "")


def is_confined(labels: Mapping[str, str]) -> bool:
    """Return whether a job must never run without the rules of its app."""
    return labels.get(CONFINEMENT_LABEL) == CONFINED_JOB


def isolation_rules(
    policy: NetworkPolicy,
    jobs: Iterable[tuple[str, IPv4Address]],
    members: frozenset[IPv4Address],
    confined: Collection[IPv4Address] = (),
) -> IsolationRules | None:
    """Return the rules for `jobs`, each a `network_app_id` and an address. A job without an app gets no port."""
    if not policy.is_enabled:
        if not confined:
            return None
        policy = NetworkPolicy(is_enabled=True, clients={PLATFORM_CLIENT: (PLATFORM_CLIENT,)})
        jobs = [("" if address in confined else PLATFORM_CLIENT, address) for _, address in jobs]
    addresses_by_client = defaultdict(list)
    internal_keys, internal_addresses = set(policy.internal_keys or ()), []
    outbound_keys, outbound_addresses = set(policy.outbound_keys or ()), []
    for job_key, address in jobs:
        app_id, _, type = job_key.partition("/")
        key = f"{app_id}/{OTHER_TYPES}" if type and job_key not in policy.clients else job_key
        app_clients = policy.clients.get(app_id, ())
        for client in (BACKUP_CLIENT,) if job_key == _BACKUP_JOBS else policy.clients.get(key, app_clients):
            addresses_by_client[client].append(address)
        rights_key = key if key in policy.clients else app_id
        if rights_key in outbound_keys:
            outbound_addresses.append(address)
        elif rights_key in internal_keys or address in confined:
            internal_addresses.append(address)
    open_ports = policy.open_ports | {PLATFORM_CLIENT: ((1, 65535),)}
    extra_ports = [(policy.extra_ports.first, policy.extra_ports.last)] if policy.extra_ports else []
    return IsolationRules(
        members=members,
        internal_addresses=tuple(internal_addresses),
        outbound_addresses=tuple(outbound_addresses),
        closed_ports=((APP_PORTS[0], APP_PORTS[-1]), *extra_ports, *policy.fixed_ports),
        grants=tuple(
            PortGrant(addresses=tuple(addresses), ports=open_ports[client])
            for client, addresses in sorted(addresses_by_client.items())
            if open_ports.get(client)
        ),
        forward_grants=tuple(
            PortGrant(addresses=tuple(addresses), ports=ports)
            for client, addresses in sorted(addresses_by_client.items())
            if (ports := _route_ports(client, open_ports.get(client, ()), policy.open_routes or {}))
        ),
    )


def _route_ports(
    client: str, open_ports: Iterable[tuple[int, int]], open_routes: Mapping[str, Iterable[tuple[int, int]]]
) -> tuple[tuple[int, int], ...]:
    """Return the ports of the internal routes that a client can use, with their read-only ports."""
    scope = INTERNAL_ROUTER_PORTS if client == PLATFORM_CLIENT else PROXY_PORTS
    clipped = [(max(first, scope[0]), min(last, scope[-1])) for first, last in open_ports]
    ranges = [(first, last) for first, last in (*clipped, *open_routes.get(client, ())) if first <= last]
    return tuple((first + offset, last + offset) for offset in (0, READ_PORT_OFFSET) for first, last in ranges)


class JobIsolation:
    """The policy, and the app of each job that has its own network namespace."""

    def __init__(self, config: HostdConfig) -> None:
        self._config = config
        self._cache_file = config.state_dir / "network-policy.json"
        self._internal_dir = Path(config.discovery_socket).with_name(INTERNAL_CLIENTS_DIR)
        self._jobs: dict[str, tuple[str, IPv4Address]] = {}
        self._policy = _CachedPolicy()
        self._confined: dict[str, IPv4Address] = {}
        self._has_policy = asyncio.Event()
        self._changes = ChangeNotifier()
        self._may_have_rules = True
        with suppress(OSError, ValueError, msgspec.MsgspecError):
            if config.has_discovery:
                self._policy = msgspec.json.decode(self._cache_file.read_bytes(), type=_CachedPolicy)
            self._has_policy.set()

    def add(self, job_id: str, app_id: str, address: IPv4Address, *, is_confined: bool = False) -> None:
        """Include a job in the next `install`."""
        self._jobs[job_id] = (app_id, address)
        if is_confined:
            self._confined[job_id] = address

    def remove(self, job_id: str) -> None:
        """Forget a job. Its rules can stay, because `install` runs before another job uses its address."""
        self._jobs.pop(job_id, None)
        self._confined.pop(job_id, None)

    def is_withheld_from_drains(self, labels: Mapping[str, str]) -> bool:
        """Return whether the drains of the whole cluster must omit a job's log."""
        record = self._policy.apps.get(labels.get("app", ""))
        return record.skips_drains if record else CONFINEMENT_LABEL in labels

    def withheld_access_logs(self) -> tuple[str, ...]:
        """Return the prefixes of the routers' log lines that those drains must omit."""
        return tuple(access_log_prefix(id) for id, app in self._policy.apps.items() if app.skips_drains)

    async def wait_for_confinement(self, job_key: str) -> None:
        """Wait until the policy confines the app of a `network_app_id`. Raises `Unavailable`."""

        def is_ready() -> bool:
            record = self._policy.apps.get(job_key.partition("/")[0])
            return record is not None and (record.is_internal or record.is_outbound_only)

        if not await self._changes.wait_until(is_ready, _FIRST_POLICY_TIMEOUT_S):
            message = f"node {self._config.host_id} has not received the network rules of the fork"
            raise Unavailable(message, hint="run `hostd doctor`")

    async def wait_for_policy(self) -> None:
        """Wait until a node without a cached policy has read it. Raises `Unavailable`."""
        try:
            async with asyncio.timeout(_FIRST_POLICY_TIMEOUT_S):
                await self._has_policy.wait()
        except TimeoutError:
            message = f"node {self._config.host_id} cannot read the network policy from the store"
            raise Unavailable(message, hint="run `hostd doctor`") from None

    def forget_installed_rules(self) -> None:
        """Make the next `install` write even if it needs no rules, because another program may have loaded some."""
        self._may_have_rules = True

    async def install(self, nat: Nat, members: frozenset[IPv4Address]) -> None:
        """Replace the kernel's rules. They are left as they are while the policy is unknown. Raises `KernelError`."""
        if not self._has_policy.is_set():
            return
        rules = isolation_rules(self._policy, self._jobs.values(), members, set(self._confined.values()))
        if rules or self._may_have_rules:
            self._restrict_dns(rules.internal_addresses if rules else ())
        if rules:
            with suppress(ValueError):  # It may be the name of a DNS record, which leads to a member.
                rules = dataclasses.replace(rules, floating_address=IPv4Address(self._policy.floating_address))
            self._may_have_rules = True
            await nat.set_isolation(rules)
        elif self._may_have_rules:
            await nat.set_isolation(None)
            self._may_have_rules = self._policy.is_enabled or bool(self._confined)  # Both can change during the call.

    def _restrict_dns(self, addresses: Iterable[IPv4Address]) -> None:
        """Have the node's DNS server answer only the names of their links to these jobs."""
        names, old_names = set(map(str, addresses)), {path.name for path in self._internal_dir.glob("*")}
        for name in names - old_names:
            self._internal_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
            (self._internal_dir / name).touch()
        for name in old_names - names:
            (self._internal_dir / name).unlink()

    def start(self, supervisor: Supervisor, informers: Informers, install: Callable[[], Awaitable[None]]) -> None:
        """Call `install` after each change of the policy."""
        informers.watch_together(NETWORK_POLICY, APP_NETWORKS)
        loop = supervisor.loop("network policy", partial(self._apply, informers, install))
        informers.of(NETWORK_POLICY).subscribe(loop.wake)
        informers.of(APP_NETWORKS).subscribe(loop.wake)
        informers.of(FLOATING_ADDRESS).subscribe(loop.wake)

    async def _apply(self, informers: Informers, install: Callable[[], Awaitable[None]]) -> None:
        await informers.wait_synced(NETWORK_POLICY, FLOATING_ADDRESS)
        policy, records = informers.of(NETWORK_POLICY).get() or NetworkPolicy(), informers.of(APP_NETWORKS)
        apps: dict[str, AppNetwork] = {}
        if policy.has_app_records:
            apps = {id: app for id, app in self._policy.apps.items() if id in records.unreadable} | records.last_known
            policy = msgspec.structs.replace(NetworkPolicy.of_apps(apps), extra_ports=policy.extra_ports)
        floating = informers.of(FLOATING_ADDRESS).last_known.get("")
        address = floating.address if floating else ""
        cached = _CachedPolicy(**msgspec.structs.asdict(policy), apps=apps, floating_address=address)
        await asyncio.to_thread(self._save, msgspec.json.encode(cached, order="deterministic"))
        self._policy = cached
        self._has_policy.set()
        self._changes.notify()
        await install()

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
