"""Compute the routing table from routes and service instances, and the changes between two tables.

All functions are pure. A change of `RoutingTable.static_config` requires a reload of HAProxy. Servers and HTTP rules
can be changed through its runtime API.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, replace

from discovery.types import Instance
from discovery.wire.tls.services import HTTPS_SERVICES, server_name
from router.types import Route

WILDCARD_LABELS_MAX = 5


@dataclass(frozen=True, order=True)
class BackendServer:
    """One instance in a backend. `name` identifies it in HAProxy's runtime API."""

    name: str
    host: str
    port: int
    has_proxy_header: bool = False
    tls_name: str = ""
    """If set, connect with TLS and require a certificate for this name from the cluster CA."""


@dataclass(frozen=True)
class Backend:
    """The servers of one service. A sticky backend pins each client to a server with a cookie."""

    name: str
    service: str
    mode: str
    is_sticky: bool
    servers: tuple[BackendServer, ...]


@dataclass(frozen=True, order=True)
class HttpRule:
    """Sends requests to a backend. `key` is matched against the host and path, for example `www.example.com/api/`."""

    key: str
    backend: str


@dataclass(frozen=True, order=True)
class TcpRule:
    """Sends the connections on a port to a backend."""

    port: int
    backend: str
    proxy_token: str = ""


@dataclass(frozen=True, order=True)
class Certificate:
    """A domain's certificate and private key."""

    domain: str
    pem: str


@dataclass(frozen=True)
class RoutingTable:
    """The input from which HAProxy's configuration is rendered."""

    http: tuple[HttpRule, ...] = ()
    tcp: tuple[TcpRule, ...] = ()
    certificates: tuple[Certificate, ...] = ()
    backends: tuple[Backend, ...] = ()
    ca_pem: str = ""
    """The cluster's CA bundle. Without it, servers with a `tls_name` are omitted."""

    @property
    def static_config(self) -> object:
        """The parts that only a reload can change. A new backend may also require one."""
        return has_wildcards(self), self.tcp, self.certificates, self.ca_pem


def backend_name(service: str, mode: str, is_sticky: bool) -> str:
    """Return a backend name that is valid in HAProxy and unique to the service."""
    safe_name = re.sub(r"[^a-z0-9-]", "_", service.lower())[:60]
    suffix = hashlib.sha256(service.encode()).hexdigest()[:8]
    return f"{mode}-{safe_name}-{suffix}" + ("-sticky" if is_sticky else "")


def server_for(instance: Instance, has_proxy_header: bool = False, tls_name: str = "") -> BackendServer:
    """Return the server for an instance. Its name derives from its address, so the name is stable."""
    name = f"s-{instance.host.replace(':', '_')}-{instance.port}"
    return BackendServer(name, instance.host, instance.port, has_proxy_header, tls_name)


def build_table(
    routes: Iterable[Route],
    instances: Mapping[str, Iterable[Instance]],
    unreachable_hosts: Container[str] = frozenset(),
    *,
    ca_pem: str = "",
) -> RoutingTable:
    """Build the routing table. If two routes have the same domain and path, or the same port, the older one wins.

    Instances on `unreachable_hosts` get no requests, unless their service has no other instance.
    """
    http: dict[str, HttpRule] = {}
    tcp: dict[int, TcpRule] = {}
    certificates: dict[str, Certificate] = {}
    backends: dict[str, Backend] = {}
    for route in sorted(routes, key=lambda r: (r.created_at, r.id)):
        is_sticky = route.kind == "http" and route.is_sticky
        name = backend_name(route.service, route.kind, is_sticky)
        if route.kind == "tcp":
            name += "-proxy" if route.proxy_token else ""
            tcp.setdefault(route.port, TcpRule(route.port, name, route.proxy_token))
        else:
            key = route.domain.lower() + route.path
            http.setdefault(key, HttpRule(key, name))
            if route.certificate and route.private_key:
                certificates.setdefault(route.domain.lower(), Certificate(route.domain.lower(), route.pem))
        tcp_instances = [i for i in instances.get(route.service, ()) if i.protocol == "tcp"]
        reachable_instances = [i for i in tcp_instances if i.host not in unreachable_hosts] or tcp_instances
        tls_name = server_name(route.service) if route.service in HTTPS_SERVICES else ""
        if tls_name and not ca_pem:
            reachable_instances = []
        servers = tuple(sorted({server_for(i, bool(route.proxy_token), tls_name) for i in reachable_instances}))
        backends[name] = Backend(name, route.service, route.kind, is_sticky, servers)
    return RoutingTable(
        tuple(sorted(http.values())),
        tuple(sorted(tcp.values())),
        tuple(sorted(certificates.values())),
        tuple(backends[name] for name in sorted(backends)),
        ca_pem=ca_pem,
    )


def has_wildcards(table: RoutingTable) -> bool:
    """Return whether any rule needs the label-by-label lookup."""
    return any(rule.key.startswith("*.") for rule in table.http)


def without_reload(running: RoutingTable, desired: RoutingTable, backend_names: Container[str]) -> RoutingTable:
    """Return the part of `desired` that can be applied without a reload, using only `backend_names`."""
    backends = {backend.name: replace(backend, servers=()) for backend in running.backends}
    backends |= {backend.name: backend for backend in desired.backends if backend.name in backend_names}
    rules = (rule for rule in desired.http if has_wildcards(running) or not rule.key.startswith("*."))
    return replace(
        running, http=tuple(rule for rule in rules if rule.backend in backend_names), backends=tuple(backends.values())
    )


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
