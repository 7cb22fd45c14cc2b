"""Compute the routing table from routes and service instances, and the changes between two tables.

All functions are pure. A change of `RoutingTable.static_config` requires a reload of HAProxy. Servers and HTTP rules
can be changed through its runtime API.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

from discovery.types import Instance
from discovery.wire.tls.services import HTTPS_SERVICES, server_name
from router.client import host_names, is_host_name
from router.rules import HttpRule, policy_flags
from router.types import AppPolicy, Balance, CertificateRecord, EdgeSettings, ProxyProtocol, Route


@dataclass(frozen=True, order=True)
class BackendServer:
    """One instance in a backend. `name` identifies it in HAProxy's runtime API."""

    name: str
    host: str
    port: int
    proxy_header: ProxyProtocol | Literal["signed"] = "off"
    tls_name: str = ""
    """If set, connect with TLS and require a certificate for this name from the cluster CA."""


@dataclass(frozen=True)
class Backend:
    """The servers of one route. A sticky backend pins each client to a server with a cookie."""

    name: str
    service: str
    mode: str
    is_sticky: bool
    servers: tuple[BackendServer, ...]
    route_id: str = ""
    owner: str = ""
    balance: Balance = "round_robin"


@dataclass(frozen=True, order=True)
class TcpRule:
    """Sends the connections on a port to a backend. With a `domain`, it applies only to TLS clients with that SNI."""

    port: int
    backend: str
    proxy_token: str = ""
    domain: str = ""
    terminates_tls: bool = False
    allowed_networks: tuple[str, ...] = ()
    aliases: tuple[str, ...] = ()


@dataclass(frozen=True)
class UdpRule:
    """Sends the datagrams on a port to servers, each of which is an IP address and a port."""

    route_id: str
    port: int
    servers: tuple[tuple[str, int], ...]
    balance: Balance = "round_robin"
    allowed_networks: tuple[str, ...] = ()


@dataclass(frozen=True)
class RoutingTable:
    """The input from which HAProxy's configuration is rendered."""

    http: tuple[HttpRule, ...] = ()
    tcp: tuple[TcpRule, ...] = ()
    backends: tuple[Backend, ...] = ()
    ca_pem: str = ""
    """The cluster's CA bundle. Without it, servers with a `tls_name` are omitted."""
    settings: EdgeSettings = field(default_factory=EdgeSettings)
    policies: Mapping[str, AppPolicy] = field(default_factory=dict)
    """The policies by app ID."""
    certificate_records: Mapping[str, CertificateRecord] = field(default_factory=dict)
    """The certificate records by host name."""
    udp: tuple[UdpRule, ...] = ()
    """The UDP routes, oldest first. HAProxy does not serve them."""

    @property
    def static_config(self) -> object:
        """The parts that only a reload can change. A new backend may also require one."""
        return self.tcp, self.ca_pem


def backend_name(route: Route) -> str:
    """Return a backend name that is valid in HAProxy and unique to the route.

    The name changes with the options that HAProxy cannot change in a running backend or server.
    """
    safe_name = re.sub(r"[^a-z0-9-]", "_", route.service.lower())[:40]
    options = route.is_sticky, route.balance, route.backend_protocol, route.proxy_protocol, bool(route.proxy_token)
    identity = repr((route.id, route.service, options))
    return f"{route.kind}-{safe_name}-{hashlib.sha256(identity.encode()).hexdigest()[:16]}"


def server_for(instance: Instance, route: Route, tls_name: str = "") -> BackendServer:
    """Return the server for an instance. Its name derives from its address, so the name is stable."""
    name = f"s-{instance.host.replace(':', '_')}-{instance.port}"
    return BackendServer(
        name, instance.host, instance.port, "signed" if route.proxy_token else route.proxy_protocol, tls_name
    )


def build_table(
    routes: Iterable[Route],
    instances: Mapping[str, Iterable[Instance]],
    unreachable_hosts: Container[str] = frozenset(),
    *,
    ca_pem: str = "",
    settings: EdgeSettings | None = None,
    policies: Mapping[str, AppPolicy] | None = None,
    certificates: Mapping[str, CertificateRecord] | None = None,
) -> RoutingTable:
    """Build the routing table. If two routes have the same domain and path, or the same port, the older one wins.

    Instances on `unreachable_hosts` get no requests, unless their service has no other instance. `policies` are keyed
    by app ID, and `certificates` by host name.
    """
    routes = sorted(routes, key=lambda r: (r.created_at, r.id))
    policies = dict(policies or {})
    usable_instances = {service: _usable_instances(instances[service], unreachable_hosts) for service in instances}
    backends = [
        _backend(route, usable_instances.get(route.service, ()), ca_pem) for route in routes if route.kind != "udp"
    ]
    return RoutingTable(
        _http_rules(routes, policies),
        _tcp_rules(routes, settings or EdgeSettings()),
        tuple(sorted(backends, key=lambda backend: backend.name)),
        ca_pem=ca_pem,
        settings=settings or EdgeSettings(),
        policies=policies,
        certificate_records=dict(certificates or {}),
        udp=tuple(_udp_rule(r, instances.get(r.service, ()), unreachable_hosts) for r in routes if r.kind == "udp"),
    )


def _usable_instances(
    instances: Iterable[Instance], unreachable_hosts: Container[str], protocol: str = "tcp"
) -> list[Instance]:
    candidates = [instance for instance in instances if instance.protocol == protocol]
    return [instance for instance in candidates if instance.host not in unreachable_hosts] or candidates


def _backend(route: Route, instances: Iterable[Instance], ca_pem: str) -> Backend:
    tls_name = server_name(route.service) if route.service in HTTPS_SERVICES else ""
    if tls_name and not ca_pem:
        instances = ()
    servers = tuple(sorted({server_for(instance, route, tls_name) for instance in instances}))
    is_sticky = route.kind == "http" and route.is_sticky
    return Backend(
        backend_name(route), route.service, route.kind, is_sticky, servers, route.id, route.owner, route.balance
    )


def _http_rules(routes: Iterable[Route], policies: Mapping[str, AppPolicy]) -> tuple[HttpRule, ...]:
    rules: dict[str, HttpRule] = {}
    for route in routes:
        if route.kind == "http":
            key = route.domain.lower() + route.path
            flags = policy_flags(policies.get(route.owner, AppPolicy()))
            rules.setdefault(key, HttpRule(key, backend_name(route), flags))
    return tuple(sorted(rules.values()))


def _tcp_rules(routes: Sequence[Route], settings: EdgeSettings) -> tuple[TcpRule, ...]:
    domains = {route.domain for route in routes}
    rules_by_port: dict[int, dict[str, TcpRule]] = {}
    for route in (route for route in routes if route.kind == "tcp"):
        rules = rules_by_port.setdefault(route.port, {})
        if not rules or (route.domain and "" not in rules):  # Only routes with a domain can share a port.
            rule = TcpRule(
                port=route.port,
                backend=backend_name(route),
                proxy_token=route.proxy_token,
                domain=route.domain,
                terminates_tls=route.tls_mode == "terminate",
                allowed_networks=route.allowed_networks,
                aliases=tuple(
                    name for name in host_names(route, settings) if name not in domains and is_host_name(name)
                ),
            )
            rules.setdefault(route.domain, rule)
    return tuple(sorted(rule for rules in rules_by_port.values() for rule in rules.values()))


def _udp_rule(route: Route, instances: Iterable[Instance], unreachable_hosts: Container[str]) -> UdpRule:
    servers = {
        (instance.host, instance.port)
        for instance in _usable_instances(instances, unreachable_hosts, "udp")
        if re.fullmatch(r"[0-9a-f.:]+", instance.host)
    }
    return UdpRule(route.id, route.port, tuple(sorted(servers)), route.balance, route.allowed_networks)


def without_reload(running: RoutingTable, desired: RoutingTable, backend_names: Container[str]) -> RoutingTable:
    """Return the part of `desired` that can be applied without a reload, using only `backend_names`."""
    backends = {backend.name: replace(backend, servers=()) for backend in running.backends}
    backends |= {backend.name: backend for backend in desired.backends if backend.name in backend_names}
    rules = tuple(rule for rule in desired.http if rule.backend in backend_names)
    return replace(running, http=rules, backends=tuple(backends.values()), policies=desired.policies)


@dataclass(frozen=True)
class RuleChange:
    """A change to HAProxy's route map: `add` a rule, `set` its backend, or `del` it."""

    verb: str
    rule: HttpRule


def rule_changes(current: RoutingTable, desired: RoutingTable) -> tuple[RuleChange, ...]:
    """Return the rule changes from `current` to `desired`. The backends must already exist."""
    before = {rule.key: rule for rule in current.http}
    after = {rule.key: rule for rule in desired.http}
    removals = [RuleChange("del", before[key]) for key in sorted(before.keys() - after.keys())]
    additions = [RuleChange("add", after[key]) for key in sorted(after.keys() - before.keys())]
    updates = [RuleChange("set", after[k]) for k in sorted(before.keys() & after.keys()) if before[k] != after[k]]
    return (*additions, *updates, *removals)


@dataclass(frozen=True)
class ServerChange:
    """A change to a backend: `add` a server, or `remove` one without interrupting its requests."""

    verb: str
    backend: str
    server: BackendServer


def server_changes(current: RoutingTable, desired: RoutingTable) -> tuple[ServerChange, ...]:
    """Return the server changes from `current` to `desired`. Additions come first, to avoid a gap in service."""
    before, after = ({(b.name, server) for b in table.backends for server in b.servers} for table in (current, desired))
    return (
        *(ServerChange("add", *pair) for pair in sorted(after - before)),
        *(ServerChange("remove", *pair) for pair in sorted(before - after)),
    )
