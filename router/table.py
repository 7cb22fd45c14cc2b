"""Compute the routing table from routes and service instances, and the changes between two tables.

All functions are pure. A change of `RoutingTable.static_config` requires a reload of HAProxy. Servers and rules
can be changed through its runtime API.
"""

from __future__ import annotations

import bisect
import contextlib
import functools
import hashlib
import re
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from ipaddress import ip_network
from typing import Literal

import msgspec

from discovery.types import Instance
from discovery.wire.tls.services import HTTPS_SERVICES, server_name
from router.names import host_names, is_host_name
from router.rules import HttpRule, http_rules, with_auto_redirects, with_pages
from router.types import (
    AppPages,
    AppPolicy,
    BackendProtocol,
    Balance,
    CertificateRecord,
    EdgeSettings,
    ProxyProtocol,
    Route,
)

UNAVAILABLE_BACKEND = "http-unavailable"
"""An empty backend for routes whose own backend is waiting for a reload."""
NO_TCP_BACKEND = "none"
"""The same for TCP routes. No backend has this name, so HAProxy closes the connection."""


class BackendServer(msgspec.Struct, frozen=True, order=True, gc=False):
    """One instance in a backend. `name` identifies it in HAProxy's runtime API."""

    name: str
    host: str
    port: int
    proxy_header: ProxyProtocol | Literal["signed"] = "off"
    tls_name: str = ""
    """If set, connect with TLS and require a certificate for this name from the cluster CA."""
    protocol: BackendProtocol = "http1"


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
    protocol: BackendProtocol = "http1"
    proxy_header: ProxyProtocol | Literal["signed"] = "off"
    is_compressed: bool = False

    @property
    def purpose(self) -> tuple[str, ...]:
        """Backends with the same purpose differ only in how they select a server, and in compression."""
        return self.route_id, self.service, self.mode, self.protocol, self.proxy_header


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

    @property
    def names(self) -> tuple[str, ...]:
        return (self.domain, *self.aliases) if self.domain else ()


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
    pages: Mapping[str, AppPages] = field(default_factory=dict)
    """The apps' own pages by app ID."""
    udp: tuple[UdpRule, ...] = ()
    """The UDP routes, oldest first. HAProxy does not serve them."""
    certified_names: frozenset[str] = frozenset()
    """The names of the records from an ACME CA or from a user."""
    trusted_proxies: tuple[str, ...] = ()
    """The valid networks among those in `settings`."""
    proxy_protocol_senders: tuple[str, ...] = ()
    """The same."""
    http3_hosts: tuple[str, ...] = ()
    """The addresses on which to serve HTTP/3. `Haproxy` fills them in."""
    is_withdrawn: bool = False
    """Whether this node's health URL fails."""

    @functools.cached_property
    def http_route_ids(self) -> frozenset[str]:
        """The HTTP routes that have a backend."""
        used_names = {rule.backend for rule in self.http}
        return frozenset(backend.route_id for backend in self.backends if backend.name in used_names)

    @property
    def tcp_ports(self) -> frozenset[int]:
        return frozenset(rule.port for rule in self.tcp)

    @property
    def terminated_names(self) -> frozenset[str]:
        """The names of the TCP routes that terminate TLS."""
        return frozenset(name for rule in self.tcp if rule.terminates_tls for name in rule.names)

    @property
    def static_config(self) -> object:
        """The parts that only a reload can change. A new backend or port may also require one."""
        return self.ca_pem, self.trusted_proxies, self.proxy_protocol_senders, self.http3_hosts


def backend_name(route: Route) -> str:
    """Return a backend name that is valid in HAProxy and unique to the route.

    The name changes with the options that HAProxy cannot change in a running backend or server.
    """
    safe_name = re.sub(r"[^a-z0-9-]", "_", route.service.lower())[:40]
    options = route.is_sticky, route.balance, route.backend_protocol, route.proxy_protocol, bool(route.proxy_token)
    identity = repr((route.id, route.service, options, bool(route.is_compressed)))
    return f"{route.kind}-{safe_name}-{hashlib.sha256(identity.encode()).hexdigest()[:16]}"


def server_for(instance: Instance, route: Route, tls_name: str = "") -> BackendServer:
    """Return the server for an instance. Its name derives from its address, so the name is stable."""
    name = f"s-{instance.host.replace(':', '_')}-{instance.port}"
    return BackendServer(
        name,
        instance.host,
        instance.port,
        "signed" if route.proxy_token else route.proxy_protocol,
        tls_name,
        route.backend_protocol,
    )


def build_table(
    routes: Iterable[Route],
    instances: Mapping[str, Iterable[Instance]],
    unreachable_hosts: Container[str] = frozenset(),
    *,
    ca_pem: str = "",
    settings: EdgeSettings | None = None,
    policies: Mapping[str, AppPolicy] | None = None,
    pages: Mapping[str, AppPages] | None = None,
    certificates: Mapping[str, CertificateRecord] | None = None,
) -> RoutingTable:
    """Build the routing table. If two routes have the same domain and path, or the same port, the older one wins.

    Instances on `unreachable_hosts` get no requests, unless their service has no other instance. `policies` and `pages`
    are keyed by app ID, and `certificates` by host name.
    """
    routes = tuple(sorted(routes, key=lambda r: (r.created_at, r.id)))
    settings, policies, certificates = settings or EdgeSettings(), dict(policies or {}), certificates or {}
    certified_names = frozenset(name for name, record in certificates.items() if record.is_public)
    usable_instances = {service: _usable_instances(instances[service], unreachable_hosts) for service in instances}
    backends = [
        _backend(route, name, usable_instances.get(route.service, ()), ca_pem)
        for route, name in zip(routes, _backend_names(routes), strict=True)
        if route.kind != "udp"
    ]
    rules = _with_auto_redirects(_http_rules(routes, settings, tuple(policies.items())), certified_names)
    return RoutingTable(
        with_pages(rules, pages or {}),
        _tcp_rules(routes, settings),
        tuple(sorted(backends, key=lambda backend: backend.name)),
        ca_pem=ca_pem,
        settings=settings,
        policies=policies,
        pages=dict(pages or {}),
        certified_names=certified_names,
        trusted_proxies=_valid_networks(settings.trusted_proxies),
        proxy_protocol_senders=_valid_networks(settings.proxy_protocol_senders),
        udp=tuple(_udp_rule(r, instances.get(r.service, ()), unreachable_hosts) for r in routes if r.kind == "udp"),
    )


def with_instances(
    table: RoutingTable,
    routes: Iterable[Route],
    instances: Mapping[str, Iterable[Instance]],
    unreachable_hosts: Container[str],
) -> RoutingTable:
    """Return a result of `build_table` with new servers for some of its routes. It shares everything else."""
    backends, udp_rules = list(table.backends), {rule.port: rule for rule in table.udp}
    for route in routes:
        candidates, name = instances.get(route.service, ()), backend_name(route)
        if route.kind == "udp":
            udp_rules[route.port] = _udp_rule(route, candidates, unreachable_hosts)
        else:
            index = bisect.bisect_left(backends, name, key=lambda backend: backend.name)
            backends[index] = _backend(route, name, _usable_instances(candidates, unreachable_hosts), table.ca_pem)
    return replace(table, backends=tuple(backends), udp=tuple(udp_rules.values()))


def _usable_instances(
    instances: Iterable[Instance], unreachable_hosts: Container[str], protocol: str = "tcp"
) -> list[Instance]:
    candidates = [instance for instance in instances if instance.protocol == protocol]
    return [instance for instance in candidates if instance.host not in unreachable_hosts] or candidates


def _backend(route: Route, name: str, instances: Iterable[Instance], ca_pem: str) -> Backend:
    tls_name = server_name(route.service) if route.service in HTTPS_SERVICES else ""
    if tls_name and not ca_pem:
        instances = ()
    servers = tuple(sorted({server_for(instance, route, tls_name) for instance in instances}))
    is_sticky = route.kind == "http" and route.is_sticky
    return Backend(
        name,
        route.service,
        route.kind,
        is_sticky,
        servers,
        route.id,
        route.owner,
        route.balance,
        route.backend_protocol,
        "signed" if route.proxy_token else route.proxy_protocol,
        bool(route.is_compressed),
    )


# These caches spare a change of certificates the work for each route.
@functools.lru_cache(maxsize=1)
def _backend_names(routes: tuple[Route, ...]) -> tuple[str, ...]:
    return tuple(map(backend_name, routes))


@functools.lru_cache(maxsize=1)
def _http_rules(
    routes: tuple[Route, ...], settings: EdgeSettings, policies: tuple[tuple[str, AppPolicy], ...]
) -> tuple[HttpRule, ...]:
    backends = zip(routes, _backend_names(routes), strict=True)
    return http_rules([(route, name) for route, name in backends if route.kind == "http"], settings, dict(policies))


_with_auto_redirects = functools.lru_cache(maxsize=1)(with_auto_redirects)


def _valid_networks(networks: Iterable[str]) -> tuple[str, ...]:
    valid_networks = []
    for text in networks:
        with contextlib.suppress(ValueError):
            valid_networks.append(str(ip_network(text.partition("%")[0])))
    return tuple(valid_networks)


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
                terminates_tls=route.terminates_tls,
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


def without_reload(
    running: RoutingTable, desired: RoutingTable, backend_names: Container[str], tcp_ports: Container[int] = ()
) -> RoutingTable:
    """Return the part of `desired` that can be applied without a reload, using only `backend_names` and `tcp_ports`.

    A route whose new backend is missing keeps its old one if it can. Otherwise it gets `UNAVAILABLE_BACKEND`. Its rules
    must stay, or its requests would reach a broader route, which may be unprotected.
    """
    backends = {backend.name: replace(backend, servers=()) for backend in running.backends}
    old_backends = {backend.purpose: backend for backend in running.backends}
    substitutes = {}
    for backend in desired.backends:
        if backend.name in backend_names:
            backends[backend.name] = backend
        elif old_backend := old_backends.get(backend.purpose):
            backends[old_backend.name] = replace(old_backend, servers=backend.servers)
            substitutes[backend.name] = old_backend.name
        else:
            substitutes[backend.name] = UNAVAILABLE_BACKEND if backend.mode == "http" else NO_TCP_BACKEND
    return replace(
        running,
        http=tuple(msgspec.structs.replace(r, backend=substitutes.get(r.backend, r.backend)) for r in desired.http),
        tcp=tuple(
            replace(r, backend=substitutes.get(r.backend, r.backend)) for r in desired.tcp if r.port in tcp_ports
        ),
        backends=tuple(backends.values()),
        settings=desired.settings,
        policies=desired.policies,
        pages=desired.pages,
        certified_names=desired.certified_names,
        is_withdrawn=desired.is_withdrawn,
    )


@dataclass(frozen=True)
class ServerChange:
    """A change to a backend: `add` a server, or `remove` one without interrupting its requests."""

    verb: str
    backend: str
    server: BackendServer


def server_changes(current: RoutingTable, desired: RoutingTable) -> tuple[ServerChange, ...]:
    """Return the server changes from `current` to `desired`. Additions come first, to avoid a gap in service."""
    old, new = ({backend.name: backend.servers for backend in table.backends} for table in (current, desired))
    before = {(name, server) for name, servers in old.items() if servers != new.get(name) for server in servers}
    after = {(name, server) for name, servers in new.items() if servers != old.get(name) for server in servers}
    return (
        *(ServerChange("add", *pair) for pair in sorted(after - before)),
        *(ServerChange("remove", *pair) for pair in sorted(before - after)),
    )
