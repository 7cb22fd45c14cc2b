"""Routes plus instances make a table of what HAProxy should do; pure, no clock, no I/O.

`router.daemon` calls `build` whenever a route or an instance changes and compares the result with
what runs: `shape` needs a reload when it differs, servers alone go through the runtime API.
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
class Server:
    """One instance behind a backend; `name` is what HAProxy's runtime API knows it by."""

    name: str
    host: str
    port: int
    has_proxy_header: bool = False
    tls_name: str = ""
    """If set, the connection is TLS, and the server's certificate must have this name and be the cluster CA's."""


@dataclass(frozen=True)
class Backend:
    """Where a service's requests go. A sticky backend sets a cookie naming the server."""

    name: str
    service: str
    mode: str
    is_sticky: bool
    servers: tuple[Server, ...]


@dataclass(frozen=True, order=True)
class HttpRule:
    """`key` is what a request's host and path are compared with: `www.example.com/api/`."""

    key: str
    backend: str


@dataclass(frozen=True, order=True)
class TcpRule:
    port: int
    backend: str
    proxy_token: str = ""


@dataclass(frozen=True, order=True)
class Certificate:
    domain: str
    pem: str


@dataclass(frozen=True)
class Table:
    """Everything that the configuration is rendered from."""

    http: tuple[HttpRule, ...] = ()
    tcp: tuple[TcpRule, ...] = ()
    certificates: tuple[Certificate, ...] = ()
    backends: tuple[Backend, ...] = ()
    ca_pem: str = ""
    """The cluster's CA bundle. Without it, servers with a `tls_name` are left out."""

    @property
    def shape(self) -> object:
        """What cannot change at run time, beside that not every new backend can come then."""
        return has_wildcards(self), self.tcp, self.certificates, self.ca_pem


def backend_name(service: str, mode: str, is_sticky: bool) -> str:
    """Name a backend so that HAProxy accepts it and two services never share one."""
    clean = re.sub(r"[^a-z0-9-]", "_", service.lower())[:60]
    mark = hashlib.sha256(service.encode()).hexdigest()[:8]
    return f"{mode}-{clean}-{mark}" + ("-sticky" if is_sticky else "")


def server_of(instance: Instance, has_proxy_header: bool = False, tls_name: str = "") -> Server:
    """Name a server by where it is, so that the same instance keeps its name."""
    name = f"s-{instance.host.replace(':', '_')}-{instance.port}"
    return Server(name, instance.host, instance.port, has_proxy_header, tls_name)


def build(
    routes: Iterable[Route],
    instances: Mapping[str, Iterable[Instance]],
    silent: Container[str] = frozenset(),
    *,
    ca_pem: str = "",
) -> Table:
    """Make the table. Routes that clash (same domain and path, same port): the older one wins.

    What runs on `silent` hosts gets no requests, unless all instances of its service are on such.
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
        listening = [i for i in instances.get(route.service, ()) if i.protocol == "tcp"]
        reachable = [i for i in listening if i.host not in silent] or listening
        tls_name = server_name(route.service) if route.service in HTTPS_SERVICES else ""
        if tls_name and not ca_pem:
            reachable = []
        servers = tuple(sorted({server_of(i, bool(route.proxy_token), tls_name) for i in reachable}))
        backends[name] = Backend(name, route.service, route.kind, is_sticky, servers)
    return Table(
        tuple(sorted(http.values())),
        tuple(sorted(tcp.values())),
        tuple(sorted(certificates.values())),
        tuple(backends[name] for name in sorted(backends)),
        ca_pem=ca_pem,
    )


def has_wildcards(table: Table) -> bool:
    """Return whether any rule needs the label-by-label lookup."""
    return any(rule.key.startswith("*.") for rule in table.http)


def within(running: Table, wanted: Table, names: Container[str]) -> Table:
    """Return as much of `wanted` as the process that serves `running`, and has these backends, can take at run time."""
    backends = {backend.name: replace(backend, servers=()) for backend in running.backends}
    backends |= {backend.name: backend for backend in wanted.backends if backend.name in names}
    rules = (rule for rule in wanted.http if has_wildcards(running) or not rule.key.startswith("*."))
    return replace(
        running, http=tuple(rule for rule in rules if rule.backend in names), backends=tuple(backends.values())
    )


@dataclass(frozen=True)
class RuleChange:
    """One step in HAProxy's map: `add` a rule, `set` its backend, or `del` it."""

    verb: str
    rule: HttpRule


def rule_changes(seen: Table, wanted: Table) -> tuple[RuleChange, ...]:
    """Say how to get from one table's rules to another's, whose backends are there already."""
    before = {rule.key: rule for rule in seen.http}
    after = {rule.key: rule for rule in wanted.http}
    gone = [RuleChange("del", before[key]) for key in sorted(before.keys() - after.keys())]
    new = [RuleChange("add", after[key]) for key in sorted(after.keys() - before.keys())]
    other = [RuleChange("set", after[k]) for k in sorted(before.keys() & after.keys()) if before[k] != after[k]]
    return (*new, *other, *gone)


@dataclass(frozen=True)
class ServerChange:
    """One step at the runtime API: `add` brings a server in, `remove` takes it out without cutting its requests."""

    verb: str
    backend: str
    server: Server


def server_changes(seen: Table, wanted: Table) -> tuple[ServerChange, ...]:
    """Say how to get from one table to another of the same shape: additions first, so that there is no gap."""
    before, after = ({(b.name, server) for b in table.backends for server in b.servers} for table in (seen, wanted))
    return (
        *(ServerChange("add", *one) for one in sorted(after - before)),
        *(ServerChange("remove", *one) for one in sorted(before - after)),
    )
