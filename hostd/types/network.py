"""A job's ports and links, and the policy that filters its connections."""

from __future__ import annotations

import re
from collections.abc import Sequence
from ipaddress import IPv4Address, IPv4Network
from typing import Annotated, Literal

import msgspec

from discovery.wire.errors import Invalid
from discovery.wire.limits import LineStr, NameStr, max_items
from hostd.types.health import HealthCheck

APP_PORTS = range(57000, 65536)
"""Host ports that the controller reserves for apps. hostd assigns one only to a `Port` whose `ranges` contain it."""
EXTENSION_PORTS = range(16384, 32768)
"""The bounds of `ExtraPorts`. Only NAT uses these as source ports, so publishing them takes none from the router."""
INTERNAL_ROUTER_HOST = "router.internal"
"""A name in every job's /etc/hosts for its node's gateway address, where NAT rules serve the internal routes."""
INTERNAL_ROUTER_PORTS = range(15700, 19700)
"""The TCP ports of `INTERNAL_ROUTER_HOST` that lead to primaries. They are unrelated to the node's own ports."""
READ_PORT_OFFSET = 4000
"""The distance from a route's port to its read-only port, which leads to a standby."""
ROUTE_PORTS = range(INTERNAL_ROUTER_PORTS.start, INTERNAL_ROUTER_PORTS.stop + READ_PORT_OFFSET)
PROXY_PORTS = range(15700, 15956)
"""The first internal routes, which `NetworkPolicy.open_ports` covers. No job or public route can use these ports."""


class Port(msgspec.Struct, frozen=True, kw_only=True):
    """A port that the job listens on, published as `host_ip:number`.

    The program listens on `number`, or on `target` if that is not 0. A `target` slows down the start. The port to
    listen on is in the environment as `PORT_i`, and the first one also as `PORT`, except with `OWN_PORT_LABEL`.

    `number=0` allocates a free port from `ranges` (inclusive pairs of the apps' ports), or else from the host's range,
    which starts at 55000 by default. With `service`, the job is registered under that name once `check` passes.
    `is_public` opens the port to all clients.

    `is_shared` lets a successor bind the same fixed port while this job still has it. It requires the host's network,
    and a program that listens with SO_REUSEPORT and drains its own connections on the stop signal.
    """

    number: int = 0
    protocol: Literal["tcp", "udp"] = "tcp"
    service: NameStr = ""
    check: HealthCheck = HealthCheck()
    is_public: bool = False
    is_shared: bool = False
    ranges: Annotated[tuple[tuple[int, int], ...], max_items(2048)] = ()
    target: int = 0


class RoutedUrl(msgspec.Struct, frozen=True, kw_only=True):
    """A URL at which visitors reach a service. It `is_alias` unless the app's owner has chosen its host name."""

    service: NameStr
    url: LineStr
    is_alias: bool = False


class JobLink(msgspec.Struct, frozen=True, kw_only=True):
    """A host name and TCP port at which a job reaches another service.

    Connections go to a random instance of `service`. Without a service, they go to `internal_port` of
    `INTERNAL_ROUTER_HOST`.
    """

    hostname: NameStr
    port: int
    service: NameStr = ""
    internal_port: int = 0


OTHER_TYPES = "*"
"""The key in `AppNetwork.processes` for the process types that have no entry."""
PLATFORM_CLIENT = "platform"
"""The client in a `NetworkPolicy` that can reach every port."""
BACKUP_CLIENT = "volume-backups"
"""The client of the jobs that back up and restore volumes. They have the label `volume_backup`, and no app."""


class NetworkRights(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The connections that an app or a process type can open and accept.

    Attributes:
        clients: The clients that its jobs act as.
        ports: Its own ports, which `admitted_clients` can reach.
        fixed_ports: Its private ports outside `APP_PORTS`.
        server_ports: The internal routes that it uses. They are open to the first of `clients`, and to
            `BACKUP_CLIENT` if that is admitted.
        is_internal: Its jobs reach only the ports that are open to `clients`.
        is_outbound_only: They also reach the Internet and DNS, but nothing else in the cluster, not even the router.
    """

    clients: tuple[str, ...] = ()
    admitted_clients: tuple[str, ...] = ()
    ports: tuple[tuple[int, int], ...] = ()
    fixed_ports: tuple[int, ...] = ()
    server_ports: tuple[int, ...] = ()
    is_internal: bool = False
    is_outbound_only: bool = False


class AppNetwork(NetworkRights, frozen=True, kw_only=True):
    """One app's part of the `NetworkPolicy`. The jobs of the types in `processes` have those rights instead."""

    processes: dict[str, NetworkRights] = {}
    skips_drains: bool = False
    """Whether the drains of the whole cluster omit its logs."""


class ExtraPorts(msgspec.Struct, frozen=True, kw_only=True):
    """The ports `first` to `last`, inclusive, which the operator has added to `APP_PORTS`."""

    first: int = EXTENSION_PORTS[0]
    last: int = EXTENSION_PORTS[-1]

    def __post_init__(self) -> None:
        if not EXTENSION_PORTS[0] <= self.first < self.last <= EXTENSION_PORTS[-1]:
            raise ValueError(f"must be a range within {EXTENSION_PORTS[0]} to {EXTENSION_PORTS[-1]}")

    @property
    def numbers(self) -> range:
        return range(self.first, self.last + 1)


class NetworkPolicy(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The ports of the cluster's nodes that each app can connect to. Port ranges are inclusive and do not overlap.

    Attributes:
        is_enabled: Close `APP_PORTS`, `ROUTE_PORTS` and `fixed_ports` to apps, except for their `open_ports`.
        fixed_ports: The private ports of apps outside `APP_PORTS`.
        clients: By app ID or `APPID/TYPE`, the opaque names of the clients that its jobs act as, such as their team.
        internal_keys: The keys of `clients` whose jobs reach nothing but their open ports.
        outbound_keys: Those whose jobs also reach the Internet and DNS.
        open_ports: By client, the ports that it can reach over TCP and UDP.
        open_routes: By client, its internal routes beyond `PROXY_PORTS`, whose numbers may also be ports of apps.
        has_app_records: The rules are in the `AppNetwork` records instead, as they are from cluster version 2 on.
        extra_ports: Closed in the same way as `APP_PORTS`.
    """

    is_enabled: bool = False
    fixed_ports: tuple[tuple[int, int], ...] = ()
    clients: dict[str, tuple[str, ...]] = {}
    open_ports: dict[str, tuple[tuple[int, int], ...]] = {}
    open_routes: dict[str, tuple[tuple[int, int], ...]] | msgspec.UnsetType = msgspec.UNSET
    has_app_records: bool = False
    internal_keys: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    outbound_keys: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    extra_ports: ExtraPorts | msgspec.UnsetType = msgspec.UNSET

    @staticmethod
    def of_apps(apps: dict[str, AppNetwork]) -> NetworkPolicy:
        """Combine the records of all apps, which are keyed by app ID."""
        ports: dict[str, list[tuple[int, int]]] = {BACKUP_CLIENT: []}
        routes: dict[str, list[tuple[int, int]]] = {}
        rights = {f"{id}/{type}": item for id, app in apps.items() for type, item in app.processes.items()}
        rights.update(apps)
        for app in rights.values():
            for client in app.admitted_clients:
                ports.setdefault(client, []).extend(app.ports)
            if app.clients:
                ports.setdefault(app.clients[0], []).extend((n, n) for n in app.server_ports if n in PROXY_PORTS)
            for port in app.server_ports:
                if port in INTERNAL_ROUTER_PORTS and port not in PROXY_PORTS:
                    for client in {*app.clients[:1]} | {BACKUP_CLIENT}.intersection(app.admitted_clients):
                        routes.setdefault(client, []).append((port, port))
        return NetworkPolicy(
            is_enabled=True,
            fixed_ports=_merged_ranges([(port, port) for app in apps.values() for port in app.fixed_ports]),
            clients={id: tuple(name for name in app.clients if name in ports) for id, app in sorted(rights.items())},
            internal_keys=tuple(sorted(key for key, item in rights.items() if item.is_internal)) or msgspec.UNSET,
            outbound_keys=tuple(sorted(key for key, item in rights.items() if item.is_outbound_only)) or msgspec.UNSET,
            open_ports={client: _merged_ranges(ranges) for client, ranges in sorted(ports.items())},
            open_routes={client: _merged_ranges(ranges) for client, ranges in sorted(routes.items())} or msgspec.UNSET,
        )


def _merged_ranges(ranges: list[tuple[int, int]]) -> tuple[tuple[int, int], ...]:
    """Merge port ranges. An invalid one is dropped, because the kernel would refuse the rules of all apps."""
    merged: list[tuple[int, int]] = []
    for first, last in sorted(ranges):
        if not 0 < first <= last <= 65535:
            continue
        if merged and first <= merged[-1][1] + 1:
            merged[-1] = (merged[-1][0], max(last, merged[-1][1]))
        else:
            merged.append((first, last))
    return tuple(merged)


LINKS_MAX = 200
_LINK_NETWORK = IPv4Network("198.19.255.0/24")
"""Virtual addresses that never leave a job's namespace. RFC 2544 reserves the range, so it hides no real server."""
_LINK_HOSTNAME = re.compile(r"(?![0-9.]+$)[a-z0-9][a-z0-9._-]{0,252}")


def check_link_names(names: Sequence[tuple[str, int]]) -> None:
    """Validate the host name and port of each link. Raises `Invalid`."""
    if len(names) > LINKS_MAX:
        raise Invalid(f"{len(names)} links exceed the limit of {LINKS_MAX}", hint="remove unused links", field="links")
    for hostname, port in names:
        if not _LINK_HOSTNAME.fullmatch(hostname) or hostname in ("localhost", INTERNAL_ROUTER_HOST):
            hint = "use a name such as api, with lowercase letters, digits, dots, dashes and underscores"
            raise Invalid(f"{hostname[:80]!r} is not allowed as the host name of a link", hint=hint, field="links")
        if not 1 <= port <= 65535:
            raise Invalid(f"link {hostname} has the invalid port {port}", hint="use 1 to 65535", field="links")
        if names.count((hostname, port)) > 1:
            raise Invalid(f"link {hostname}:{port} is defined twice", hint="remove one definition", field="links")


def link_addresses(links: Sequence[JobLink]) -> dict[str, IPv4Address]:
    """Return the virtual address of each host name. Running jobs rely on this order across updates of hostd."""
    return dict(zip(sorted({link.hostname for link in links}), _LINK_NETWORK.hosts(), strict=False))


def link_hosts(links: Sequence[JobLink], ports: Sequence[Port], ip: str) -> str:
    """Return the hosts(5) lines of a job's links. A server may bind or check its own name before it is registered."""
    own_ports = {(port.service, port.target) for port in ports if port.service}
    remote_names = {link.hostname for link in links if (link.service, link.port) not in own_ports}
    return "".join(
        f"{address if name in remote_names else ip}\t{name}\n" for name, address in link_addresses(links).items()
    )


class PortWithdrawal(msgspec.Struct, frozen=True, kw_only=True):
    """TCP ports at a node's address, whose instances were deregistered because their jobs are about to stop."""

    host: NameStr
    ports: Annotated[tuple[int, ...], max_items(65535)]
