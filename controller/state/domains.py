"""The names at which apps answer without any DNS setup, and the URLs to show for them.

Browsers and curl resolve `APP.localhost` to the loopback address (RFC 6761 section 6.3). The public DNS service
sslip.io resolves a name that contains an IP address to that address.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Collection, Iterable, Mapping, Sequence

from msgspec.structs import replace

from controller.model.routes import RouteUrl
from discovery import clock
from discovery.client import Store
from hostd.types.cluster import Node
from router.certificates import Certificates
from router.names import covering_names, host_names
from router.types import CertificateRecord, EdgeSettings, Route

PLACEHOLDER_DOMAINS = frozenset({"flynn.test", "cluster.test"})
"""The default domains of `make up` and `hostd bootstrap`. They do not resolve, so URLs use an alias instead."""
_SINGLE_READS_MAX = 10
"""For more routes than this, all certificates are read in one request."""
_LOOPBACK_ADDRESS = "127.0.0.1"
ALIAS_NODES_MAX = 9
"""Each adds two names for every app to every router. The built-in store has no more members than this."""


def external_address(node: Node) -> str:
    """Return the IPv4 address at which clients reach a node. On a mesh, that is the host of its endpoint."""
    return node.endpoint.rpartition(":")[0] or node.address


def sslip_domain(address: str) -> str:
    """Return the sslip.io domain for an IPv4 address.

    It has dashes, because sslip.io takes the first four numbers: `fix-2.10.0.0.5.sslip.io` resolves to 2.10.0.0.
    """
    return f"{address.replace('.', '-')}.sslip.io"


def is_own_domain(domain: str) -> bool:
    """Return whether a domain is set, and is neither a placeholder nor one that works without DNS records."""
    return domain not in ("", "localhost", *PLACEHOLDER_DOMAINS) and not domain.endswith((".sslip.io", ".localhost"))


def _nodes_with_aliases(nodes: Iterable[Node]) -> list[Node]:
    """Return the oldest members in their given order, so that a node that joins takes no name away."""
    members = [node for node in nodes if not node.is_superseded]
    oldest = sorted(members, key=lambda node: (node.joined_at, node.id))[:ALIAS_NODES_MAX]
    return [node for node in members if node in oldest]


def with_aliases(settings: EdgeSettings, nodes: Iterable[Node]) -> EdgeSettings:
    """Return the settings with the alias domains that the earlier domains and the nodes' addresses call for."""
    addresses = sorted(map(external_address, _nodes_with_aliases(nodes)))
    sslip_domains = (domain for address in addresses for domain in (sslip_domain(address), f"{address}.sslip.io"))
    aliases = dict.fromkeys((*settings.previous_domains, "localhost", *sslip_domains))
    return replace(settings, alias_domains=tuple(alias for alias in aliases if alias != settings.domain))


def choose_address(nodes: Iterable[Node], up_ids: Collection[str], client_choice: str = "") -> str:
    """Return the node address for URLs: the one that the client uses, or else a working node's, public if possible."""
    if client_choice == _LOOPBACK_ADDRESS:
        return client_choice

    def rank(node: Node) -> tuple[bool, ...]:
        address = external_address(node)
        return client_choice in (address, node.address), node.id in up_ids, ipaddress.ip_address(address).is_global

    best_node = max(_nodes_with_aliases(nodes), key=rank, default=None)
    return external_address(best_node) if best_node else _LOOPBACK_ADDRESS


def resolvable_name(route: Route, settings: EdgeSettings, address: str) -> str:
    """Return a route's domain, or else an alias that leads to `address` if that domain is a placeholder."""
    label, _, parent = route.domain.partition(".")
    if parent not in PLACEHOLDER_DOMAINS or len(host_names(route, settings)) == 1:
        return route.domain
    if settings.domain not in PLACEHOLDER_DOMAINS:
        return f"{label}.{settings.domain}"
    return f"{label}.{'localhost' if address == _LOOPBACK_ADDRESS else sslip_domain(address)}"


async def route_urls(store: Store, routes: Sequence[Route], settings: EdgeSettings, address: str) -> list[RouteUrl]:
    """Return the URLs of the HTTP routes, for a client that reaches a node at `address`. Raises `Unavailable`.

    Routes that serve the app come before redirects. Among them, HTTPS comes first, and then the oldest.
    """
    ranked_urls = []
    all_records = await Certificates(store).list() if len(routes) > _SINGLE_READS_MAX else None
    for route in (route for route in routes if route.kind == "http"):
        names, local_url = host_names(route, settings), ""
        name, path = resolvable_name(route, settings, address), "" if route.path == "/" else route.path
        if name != route.domain and settings.domain in PLACEHOLDER_DOMAINS and address != _LOOPBACK_ADDRESS:
            local_url = f"http://{name.partition('.')[0]}.localhost{path}"
        has_own_certificate = bool(route.certificate and name == route.domain)
        is_https = has_own_certificate or await has_public_certificate(store, name, all_records)
        url = f"{'https' if is_https else 'http'}://{name}{path}"
        rank = (bool(route.redirect_host), bool(path), not is_https)
        ranked_urls.append((rank, RouteUrl(route_id=route.id, url=url, local_url=local_url, host_names=names)))
    return [url for _, url in sorted(ranked_urls, key=lambda pair: pair[0])]


async def has_public_certificate(store: Store, name: str, all_records: Mapping[str, CertificateRecord] | None) -> bool:
    """Return whether a name has an unexpired certificate that is not the cluster CA's. `None` reads the records."""
    by_name = await Certificates(store).select(covering_names(name)) if all_records is None else all_records
    records = map(by_name.get, covering_names(name))
    return any(record and record.is_public and record.expires_at > clock.now_s() for record in records)
