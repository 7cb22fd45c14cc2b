"""The router's public API: validate routes and keep them in the discovery store.

A route's key is derived from its domain and path, or from its port and SNI name. The routers watch these keys, so a
change takes effect within milliseconds.
"""

from __future__ import annotations

import base64
import builtins
import contextlib
import hashlib
import ipaddress
import os
import re
import ssl
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NoReturn, TypeVar
from urllib.parse import unquote

import msgspec

from discovery.client import Store
from discovery.errors import RecordUnreadable
from discovery.kit.table import Table, Transaction, transact
from discovery.types import Delete, Put
from hostd.types import INTERNAL_ROUTER_PORTS
from router import tables
from router.errors import InvalidCertificate, InvalidRoute, RouteExists, RouteNotFound
from router.types import (
    AcmeSettings,
    AcmeStatus,
    AppPolicy,
    CertificateRecord,
    CertificateSource,
    EdgeSettings,
    LoadReport,
    Route,
    RouteStatus,
)

RecordT = TypeVar("RecordT", bound=msgspec.Struct)

ROUTES_PREFIX = "/router/routes/"
LOAD_INTERVAL_S = 2.0
"""How often a router measures the load."""
ACME_WORK_PREFIX = "/router/acme/work/"
"""The only keys that the ACME job can access. It cannot read the routes or the keys of installed certificates."""
ACME_REQUEST_PATH = "/run/secrets/acme.json"
"""The file with the job's `AcmeJobRequest`."""
CERTIFICATE_PEM_MAX_BYTES = 15_000
"""The limit for a chain and its key. A runtime API command must fit into HAProxy's buffer, 16 KiB by default."""
CERTIFICATE_PROBLEM_PREFIX = "certificate/"
"""Followed by a host name, this takes the place of a route ID for a problem with that name's certificate."""
INTERNAL_PORTS = INTERNAL_ROUTER_PORTS
"""The ports of internal routes. An internal route forwards `router.internal:PORT` to the primary of a service."""
INTERNAL_PREFIX = "/router/internal/"
UNKNOWN_OWNER = "?"
"""The owner of a `placeholder_route`."""
NO_SERVICE = "?"
"""A service name that no instance can register."""
AUTOMATIC_PORTS = range(3000, 3501)
"""The ports for TCP and UDP routes that do not specify one."""
ALLOWED_NETWORKS_MAX = 100
BASIC_AUTH_USERS_MAX = 100
HSTS_MAX_AGE_MAX_S = 10 * 366 * 86400
_RESERVED_PORTS = {
    "tcp": {80: "HTTP routes", 443: "HTTP routes"} | dict.fromkeys(INTERNAL_PORTS, "databases"),
    "udp": {53: "the nodes' DNS server", 443: "HTTP/3", 1113: "the nodes' probes", 51820: "WireGuard"}
    | dict.fromkeys((68, 546), "the nodes' DHCP clients"),
}
_HTTP_OPTIONS = {
    "path": "a path",
    "is_sticky": "sticky sessions",
    "certificate": "its own certificate",
    "private_key": "its own certificate",
    "backend_protocol": "a backend protocol",
    "https_redirect": "an HTTPS redirect",
    "hsts_max_age_s": "HSTS",
    "redirect_host": "a redirect",
    "basic_auth": "basic authentication",
}
_TCP_OPTIONS = {"proxy_protocol": "the PROXY protocol", "proxy_token": "a PROXY token", "tls_mode": "a TLS mode"}
_UNSUPPORTED_OPTIONS = {
    "http": _TCP_OPTIONS,
    "tcp": _HTTP_OPTIONS,
    "udp": _HTTP_OPTIONS | _TCP_OPTIONS | {"domain": "a domain"},
}
"""By kind of route, the fields that must have their default value, each with its name in messages."""
_DEFAULT_ROUTE = Route(id="", kind="http", service="")
_LABEL_PATTERN = r"(?!-)[a-z0-9-]{1,63}(?<!-)"
_DOMAIN_PATTERN = re.compile(rf"(\*\.)?{_LABEL_PATTERN}(\.{_LABEL_PATTERN})*")
_SSLIP_SUFFIX_PATTERN = re.compile(r"\.((?:\d{1,3}[.-]){3}\d{1,3}\.sslip\.io)$")
_SSLIP_PARENT_PATTERN = re.compile(r"\*\.((\d{1,3}\.){0,3}sslip\.)?io")
_TOKEN_PATTERN = re.compile(r"[0-9a-f]*")
_PATH_PATTERN = re.compile(r"/([A-Za-z0-9._~!$&'()*+,;=:@%-]+/)*")


def validate_route(route: Route) -> Route:
    """Validate a route and return it normalized: the domain in lowercase, the path enclosed in slashes.

    Raises:
        InvalidCertificate: The certificate and key cannot be served.
        InvalidRoute: The domain, path or port cannot be routed, or an option is invalid for this kind of route.
    """
    if not route.service:
        raise InvalidRoute("the route does not specify a service")
    for field, option in _UNSUPPORTED_OPTIONS[route.kind].items():
        if getattr(route, field) != getattr(_DEFAULT_ROUTE, field):
            raise InvalidRoute(
                f"{route.kind.upper()} routes cannot have {option}",
                hint=f"`flynn route add {route.kind} --help` lists their options",
            )
    route = msgspec.structs.replace(route, allowed_networks=_validate_networks(route.allowed_networks))
    return _validate_http_route(route) if route.kind == "http" else _validate_port_route(route)


def parse_network(text: str) -> ipaddress.IPv4Network | ipaddress.IPv6Network | None:
    """Parse an address, or a network without host bits. Return `None` for any other text."""
    try:
        return None if "%" in text else ipaddress.ip_network(text)  # Python accepts arbitrary text as an IPv6 zone.
    except ValueError:
        return None


def _validate_networks(networks: Sequence[str]) -> tuple[str, ...]:
    """Return the networks in canonical CIDR notation, without duplicates."""
    if len(networks) > ALLOWED_NETWORKS_MAX:
        raise InvalidRoute(f"too many allowed networks ({len(networks)})", hint=f"use at most {ALLOWED_NETWORKS_MAX}")
    canonical_networks = []
    for text in networks:
        if (network := parse_network(text)) is None:
            hint = "use an address, or a network without host bits, such as 192.0.2.0/24 or 2001:db8::/32"
            raise InvalidRoute(f"invalid network {text[:80]!r}", hint=hint)
        canonical_networks.append(str(network))
    return tuple(dict.fromkeys(canonical_networks))


def _validate_domain(text: str) -> str:
    """Return a host name or wildcard in the normal form of RFC 3986, section 6.2, with IDNA labels in ASCII."""
    domain = unquote(text[:1000]).lower()
    if not domain.isascii():
        import idna

        wildcard = "*." if domain.startswith("*.") else ""
        with contextlib.suppress(UnicodeError):
            domain = wildcard + idna.encode(domain.removeprefix(wildcard), uts46=True).decode()
    if not is_host_name(domain := domain.rstrip(".")):
        raise InvalidRoute(f"invalid domain {text[:80]!r}", hint="use a name such as www.example.com or *.example.com")
    return domain


def normalize_host(text: str) -> str:
    """Return a host name, wildcard or bracketed IPv6 address in the form that routes store. Raises `InvalidRoute`."""
    if re.fullmatch(r"\[[0-9A-Fa-f:.]+\]", text):
        with contextlib.suppress(ValueError):
            return f"[{ipaddress.IPv6Address(text[1:-1])}]"
    return _validate_domain(text)


def _validate_http_options(route: Route) -> Route:
    """Validate the options of an HTTP route whose domain is normalized."""
    if not 0 <= route.hsts_max_age_s <= HSTS_MAX_AGE_MAX_S:
        raise InvalidRoute(f"invalid HSTS lifetime of {route.hsts_max_age_s} s", hint="use at most ten years")
    if len(route.basic_auth) > BASIC_AUTH_USERS_MAX:
        raise InvalidRoute(f"too many users ({len(route.basic_auth)})", hint=f"use at most {BASIC_AUTH_USERS_MAX}")
    for user in route.basic_auth:
        if not 0 < len(user.username) <= 100 or ":" in user.username or not user.username.isprintable():
            hint = "use 1 to 100 characters, without a colon or control characters"
            raise InvalidRoute(f"invalid user name {user.username[:80]!r}", hint=hint)
        has_safe_ids = all(re.fullmatch(r"[\w./*-]{1,100}", text, re.ASCII) for text in (route.id, route.login_salt))
        if not has_safe_ids or not re.fullmatch(r"[0-9a-f]{64}", user.digest):
            raise InvalidRoute(f"the login of {user.username!r} is malformed", hint="set the password again")
    if route.inherited_salt and not route.basic_auth:
        route = msgspec.structs.replace(route, inherited_salt="")
    if not route.redirect_host:
        return route
    target = normalize_host(route.redirect_host)
    if target.startswith("*.") or target == route.domain:
        hint = "redirect to another host name, without a wildcard"
        raise InvalidRoute(f"{route.domain} cannot redirect to {target}", hint=hint)
    return msgspec.structs.replace(route, redirect_host=target)


def _validate_port_route(route: Route) -> Route:
    if not 1 <= route.port <= 65535:
        raise InvalidRoute(f"invalid port {route.port}", hint="use a port from 1 to 65535")
    if user := _RESERVED_PORTS[route.kind].get(route.port):
        raise InvalidRoute(
            f"{route.kind.upper()} port {route.port} is reserved for {user}",
            hint="choose another port, or omit the port to get a free one",
        )
    if not _TOKEN_PATTERN.fullmatch(route.proxy_token):
        raise InvalidRoute("the route's PROXY token is not hexadecimal")
    if route.tls_mode == "off":
        if route.domain:
            raise InvalidRoute(
                "a TCP route can have a domain only with TLS, because it is selected by SNI",
                hint="set the TLS mode to terminate or passthrough, or omit the domain",
            )
        return route
    # Without a domain, the route would receive the connections for other apps' names, under their certificates.
    if not route.domain:
        raise InvalidRoute("a TCP route with TLS needs a domain", hint="give the name that clients connect to")
    return msgspec.structs.replace(route, domain=_validate_domain(route.domain))


def _validate_http_route(route: Route) -> Route:
    domain = normalize_host(route.domain)
    path = "/" + route.path.strip("/") + "/" if route.path.strip("/") else "/"
    if len(path) > 500 or not _PATH_PATTERN.fullmatch(path):
        raise InvalidRoute(
            f"path {route.path[:80]!r} cannot be routed", hint="use a path such as /api/, without spaces or a query"
        )
    if bool(route.certificate) != bool(route.private_key):
        raise InvalidRoute("a certificate and its private key must be given together")
    if route.certificate:
        if not is_host_name(domain):
            raise InvalidRoute(f"{domain} cannot have a certificate, because clients send no SNI for an address")
        if "CERTIFICATE-----" not in route.pem:
            raise InvalidCertificate(
                "no PEM certificate was found", hint="use a file that contains `-----BEGIN CERTIFICATE-----`"
            )
        if "PRIVATE KEY-----" not in route.pem:
            raise InvalidCertificate(
                "no PEM private key was found",
                hint="use the certificate's key file, which contains a line such as `-----BEGIN PRIVATE KEY-----`",
            )
        validate_key_pair(route.pem)
    return _validate_http_options(msgspec.structs.replace(route, domain=domain, path=path, port=0))


def validate_key_pair(pem: str) -> None:
    """Load a certificate and its key as a TLS server would. One bad pair would make HAProxy reject every reload.

    Raises:
        InvalidCertificate: The pair cannot be served.
    """

    def reject_passphrase() -> NoReturn:
        raise InvalidCertificate(
            "the private key has a passphrase", hint="remove it with `openssl pkey -in KEY -out PLAIN`"
        )

    with os.fdopen(os.memfd_create("pair"), "w") as file:  # Keep the key off the disk.
        file.write(pem)
        file.flush()
        try:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(f"/proc/self/fd/{file.fileno()}", password=reject_passphrase)
        except (OSError, ValueError) as error:
            reason = (getattr(error, "reason", "") or "invalid PEM data").replace("_", " ")
            raise InvalidCertificate(
                f"the certificate and its key cannot be served: {reason}",
                hint="use PEM files: the site's certificate followed by its chain, and the matching private key",
            ) from error


def route_key(route: Route) -> str:
    """Return the store key of a validated route."""
    if route.kind == "http":
        return f"{ROUTES_PREFIX}http/{route.domain}{route.path}"
    return f"{ROUTES_PREFIX}{route.kind}/{route.port}" + (f"/{route.domain}" if route.domain else "")


def placeholder_route(name: str) -> Route | None:
    """Return a route to no service that claims the domain, path or port in the name of an unreadable record.

    Returns `None` if no valid route can have this name.
    """
    kind, _, address = name.partition("/")
    first, _, rest = address.partition("/")
    route = Route(id=f"unreadable/{name}", kind="http", service=NO_SERVICE, owner=UNKNOWN_OWNER)
    with contextlib.suppress(InvalidRoute, ValueError):
        if kind == "http":
            return validate_route(msgspec.structs.replace(route, domain=first, path=rest))
        if kind in ("tcp", "udp"):
            mode = "terminate" if rest else "off"
            return validate_route(
                msgspec.structs.replace(route, kind=kind, port=int(first), domain=rest, tls_mode=mode)
            )
    return None


def with_placeholders(known: Mapping[str, Route], unreadable_names: Iterable[str]) -> list[Route]:
    """Return the known routes, and a placeholder for each unreadable record that is not among them."""
    placeholders = (placeholder_route(name) for name in unreadable_names if name not in known)
    return [*known.values(), *filter(None, placeholders)]


def internal_route_key(port: int) -> str:
    """Return the store key of the internal route on a port of `INTERNAL_PORTS`."""
    return f"{tables.INTERNAL_ROUTES.prefix}{port}"


def primary_prefix(service: str) -> str:
    """Return the store prefix that a service's jobs need write access to in order to announce their primary."""
    return f"{INTERNAL_PREFIX}primaries/{service}/"


def primary_key(service: str) -> str:
    """Return the store key that holds the job ID of a service's primary.

    The job writes the key itself, so the value is untrusted. It only selects among the service's registered instances.
    """
    return primary_prefix(service) + "job"


def route_name(route: Route) -> str:
    """Return a route's name for messages, such as `example.com/api`, `db.example.com:5432` or `UDP port 3000`."""
    if route.kind == "http":
        return route.domain + route.path.rstrip("/")
    return f"{route.domain}:{route.port}" if route.domain else f"{route.kind.upper()} port {route.port}"


def find_conflict(
    new_route: Route, routes: Sequence[Route], settings: EdgeSettings, *, is_default: bool
) -> Route | None:
    """Return an existing route that conflicts with `new_route`, if there is one.

    Only routes with a domain can share a port. A domain has one owner, across HTTP and TCP routes.
    """
    for other in routes:
        has_same_port = (other.kind, other.port) == (new_route.kind, new_route.port)
        if route_key(other) == route_key(new_route) or (has_same_port and not (other.domain and new_route.domain)):
            return other
    return find_other_owner(new_route, routes, settings, is_default=is_default) if new_route.domain else None


def find_other_owner(
    route: Route, routes: Sequence[Route], settings: EdgeSettings, *, is_default: bool
) -> Route | None:
    """Return a route of another owner that claims the domain of `route`, directly or as an alias."""
    new_name = canonical_name(route.domain, settings)
    overlapping_routes = []
    for other in (other for other in routes if other.domain):
        name = canonical_name(other.domain, settings)
        pairs = ((name, new_name), (other.domain, route.domain))
        if any(_covers(first, second) or _covers(second, first) for first, second in pairs):
            overlapping_routes.append((other, name == new_name))
    if any((other.owner, other.domain) == (route.owner, route.domain) for other, _ in overlapping_routes):
        return None
    has_name = any(other.owner == route.owner and is_same_name for other, is_same_name in overlapping_routes)
    for other, is_same_name in overlapping_routes:
        if other.owner != route.owner and (is_same_name or not (is_default or has_name)):
            return other
    return None


def _covers(domain: str, name: str) -> bool:
    """Return whether `domain` matches `name`. Either may be a wildcard."""
    return name == domain or (domain.startswith("*.") and name.endswith(domain[1:]))


def _with_port(route: Route, routes: Sequence[Route]) -> Route:
    """Assign a free port to a TCP or UDP route that has none. Raises `RouteExists`."""
    if route.kind == "http" or route.port:
        return route
    used_ports = {other.port for other in routes if other.kind == route.kind}
    for port in AUTOMATIC_PORTS:
        if port not in used_ports:
            return msgspec.structs.replace(route, port=port)
    message = f"all {route.kind.upper()} ports from {AUTOMATIC_PORTS[0]} to {AUTOMATIC_PORTS[-1]} are routed"
    raise RouteExists(message, hint="specify a port", owner="")


def _record_name(route: Route) -> str:
    return route_key(route).removeprefix(tables.ROUTES.prefix)


def _conflict_error(existing: Route) -> RouteExists:
    if existing.owner == UNKNOWN_OWNER:
        message = f"{route_name(existing)} is reserved by a route whose record is unreadable"
        return RouteExists(message, hint="`hostd doctor` on a node shows how to repair it", owner="")
    hint = "remove the existing route first (see `flynn route`), or choose another name"
    return RouteExists(f"{route_name(existing)} is already routed", hint=hint, owner=existing.owner)


class Routes:
    """The cluster's routes."""

    def __init__(self, store: Store) -> None:
        self._store = store

    async def list(self, owner: str = "", *, kind: str = "") -> list[Route]:
        """Return all readable routes, or those of `owner` or of one `kind`, oldest first."""
        routes = (await tables.ROUTES.list(self._store, kind)).readable.values()
        return sorted((r for r in routes if owner in ("", r.owner)), key=lambda r: (r.created_at, r.id))

    async def claims(self) -> builtins.list[Route]:
        """Return all routes, with a placeholder for each unreadable one. Only this can show that a name is free."""
        listing = await tables.ROUTES.list(self._store)
        return sorted(with_placeholders(listing.readable, listing.unreadable), key=lambda r: (r.created_at, r.id))

    async def statuses(self, owner: str = "") -> builtins.list[RouteStatus]:
        """Return the routes, each with any problem that a router has reported for it."""
        problems = await read_problems(self._store)
        return [
            RouteStatus(**msgspec.structs.asdict(route), problem=problems.get(route.id, ""))
            for route in await self.list(owner)
        ]

    async def get(self, id: str) -> Route:
        """Return a route by its ID.

        Raises:
            RouteNotFound: No route has this ID.
        """
        for route in await self.list():
            if route.id == id:
                return route
        raise RouteNotFound(f"no route {id}", hint="run `flynn route` to list the routes")

    async def add(self, route: Route, *, is_default: bool = False, count_max: int | None = None) -> Route:
        """Add a route in a transaction of its own. See `add_in`."""
        return await transact(
            self._store, lambda transaction: self.add_in(transaction, route, is_default=is_default, count_max=count_max)
        )

    async def add_in(
        self,
        transaction: Transaction,
        route: Route,
        *,
        is_default: bool = False,
        count_max: int | None = None,
        replacing: bytes | None = None,
    ) -> Route:
        """Add a route. A TCP or UDP route with port 0 gets the lowest free port of `AUTOMATIC_PORTS`.

        The owner of a domain owns all its paths, and a wildcard claims every name that it matches. The owner of
        `NAME.DOMAIN` also owns its aliases. An app's default domain (`is_default`) is exempt from other owners'
        wildcards. `replacing` is an earlier stored value of the route, whose unknown fields are kept.

        Raises:
            InvalidRoute: The owner already has `count_max` routes of this kind. See also `validate_route`.
            RouteExists: The port, or the domain and path, is already routed, or the domain has another owner.
                `detail["owner"]` is the owner of the existing route.
        """
        await transaction.exists(tables.LAST_ADDED)
        routes = await self.claims()
        count = sum((other.owner, other.kind) == (route.owner, route.kind) for other in routes)
        if count_max is not None and count >= count_max:
            raise InvalidRoute(
                f"the app already has {count} {route.kind.upper()} routes, and the limit is {count_max}",
                hint="remove one with `flynn route remove`, or use a second app",
            )
        new_route = validate_route(_with_port(route, routes))
        if conflict := find_conflict(new_route, routes, await read_settings(self._store), is_default=is_default):
            raise _conflict_error(conflict)
        transaction.add(
            Put(route_key(new_route), tables.ROUTES.encode(new_route, replacing=replacing)),
            Put(tables.LAST_ADDED.key(), new_route.id.encode()),
        )
        return new_route

    async def remove(self, id: str) -> Route:
        """Remove a route by its ID and return it.

        Raises:
            RouteNotFound: No route has this ID.
        """
        route = await self.get(id)
        await self._delete(route)
        return route

    async def update(self, id: str, **fields: object) -> Route:
        """Set fields of a route. See `change`."""
        return await self.change(id, lambda route: msgspec.structs.replace(route, **fields))

    async def change(self, id: str, change: Callable[[Route], Route]) -> Route:
        """Apply `change` to a route atomically, and return the result. It is called again after a concurrent write.

        Raises:
            InvalidRoute: See `validate_route`.
            RouteNotFound: No route has this ID.
        """
        name = _record_name(await self.get(id))

        async def update(transaction: Transaction) -> Route:
            route = await transaction.get(tables.ROUTES, name)
            if route is None or route.id != id:
                raise RouteNotFound(f"route {id} was just removed")
            updated_route = validate_route(change(route))
            if _record_name(updated_route) != name:
                raise InvalidRoute(
                    "a route's domain, path and port cannot be changed", hint="add a new route and remove this one"
                )
            if updated_route != route:
                await transaction.put(tables.ROUTES, name, updated_route)
            return updated_route

        return await transact(self._store, update)

    async def remove_owned(self, owner: str) -> int:
        """Remove all routes of an owner and return how many were removed."""
        routes = await self.list(owner)
        for route in routes:
            await self._delete(route)
        return len(routes)

    async def _delete(self, route: Route) -> None:
        """Delete a route, unless another one has taken its name meanwhile."""
        await tables.ROUTES.update(
            self._store, _record_name(route), lambda stored: stored if stored and stored.id != route.id else None
        )


def encode_route(route: Route) -> bytes:
    """Encode a route for the store."""
    return tables.ROUTES.encode(route)


def decode_route(value: bytes) -> Route:
    """Decode a stored route."""
    return msgspec.json.decode(value, type=Route)


def host_names(route: Route, settings: EdgeSettings) -> tuple[str, ...]:
    """Return a route's domain, followed by its aliases. A route without a domain has no names."""
    label, _, parent = route.domain.partition(".")
    if not label or label == "*" or not parent or parent not in (settings.domain, *settings.previous_domains):
        return (route.domain,) if route.domain else ()
    return tuple(f"{label}.{domain}" for domain in dict.fromkeys((parent, settings.domain, *settings.alias_domains)))


def cluster_suffix(name: str, settings: EdgeSettings) -> str:
    """Return the longest suffix of `name` that is the cluster's domain or an alias domain, or else an empty string.

    Every sslip.io address counts, because a node may get that address later.
    """
    suffixes = {settings.domain, "localhost", *settings.previous_domains, *_SSLIP_SUFFIX_PATTERN.findall(name)}
    return max((suffix for suffix in suffixes if name.endswith(f".{suffix}")), key=len, default="")


def covers_alias_domain(name: str, settings: EdgeSettings) -> bool:
    """Return whether `name` is a wildcard for a parent of an alias domain, and so matches the aliases of all apps."""
    return bool(_SSLIP_PARENT_PATTERN.fullmatch(name)) or (
        name.startswith("*.") and any(_covers(name, domain) for domain in settings.previous_domains)
    )


def canonical_name(name: str, settings: EdgeSettings) -> str:
    """Return the name under the cluster's domain of which `name` is an alias. Other names are returned unchanged."""
    suffix = cluster_suffix(name, settings) if settings.domain else ""
    return name.removesuffix(suffix) + settings.domain if suffix else name


def is_host_name(name: str) -> bool:
    """Return whether `name` is a normalized host name or a wildcard such as `*.example.com`."""
    return len(name) <= 253 and bool(_DOMAIN_PATTERN.fullmatch(name))


def covering_names(name: str) -> tuple[str, ...]:
    """Return the certificate names that are valid for `name`: itself, then the wildcard for its first label."""
    label, _, parent = name.partition(".")
    return (name, f"*.{parent}") if parent and label != "*" else (name,)


def covering_record(name: str, records: Mapping[str, CertificateRecord]) -> CertificateRecord | None:
    """Return the record for exactly `name`, or else the wildcard record that covers it. `records` is keyed by name."""
    return next((records[candidate] for candidate in covering_names(name) if candidate in records), None)


def certificate_record(
    name: str, source: CertificateSource, certificate: str, private_key: str, *, now_s: float | None, owner: str = ""
) -> CertificateRecord:
    """Validate a PEM chain and its key, and return the record that serves them for `name`. Loads `cryptography`.

    Text around the PEM blocks and CRLF line endings are removed. `now_s` is the Unix time at which the certificate must
    be valid, or `None` to accept any validity period.

    Raises:
        InvalidCertificate: The pair cannot be served, or clients would reject it for this name.
    """
    from router import pem

    if not is_host_name(name):
        raise InvalidCertificate(f"invalid host name {name[:80]!r}", hint="use a name such as www.example.com")
    chain = pem.read_chain(certificate)
    record = pem.build_record(name, source, chain, private_key, now_s)
    if set(names := pem.dns_names(chain[0])).isdisjoint(covering_names(name)):
        listed = ", ".join(filter(is_host_name, names[:5])) or "no DNS names"
        hint = "use a certificate that lists the name as a subject alternative name"
        raise InvalidCertificate(f"the certificate does not cover {name}: it has {listed}", hint=hint)
    if len(record.pem) > CERTIFICATE_PEM_MAX_BYTES:
        raise InvalidCertificate(
            f"the chain and its key have {len(record.pem)} bytes, more than the limit of {CERTIFICATE_PEM_MAX_BYTES}",
            hint="remove the root certificate from the chain, or use a certificate with fewer names",
        )
    validate_key_pair(record.pem)
    return msgspec.structs.replace(record, owner=owner)


def certificate_names(certificate: str) -> list[str]:
    """Return the host names of the first certificate in a PEM text. Loads `cryptography`.

    Raises:
        InvalidCertificate: The text contains no well-formed certificate.
    """
    from router import pem

    return list(filter(is_host_name, pem.dns_names(pem.read_chain(certificate)[0])))


def inline_record(route: Route) -> CertificateRecord | None:
    """Describe a route's own certificate as a record without a key, unless it is malformed. Loads `cryptography`."""
    from router import pem

    try:
        record = pem.unchecked_record(route.domain, "custom", pem.read_chain(route.certificate), "")
    except InvalidCertificate:
        return None
    return msgspec.structs.replace(record, owner=route.owner)


def is_record_for(name: str, record: CertificateRecord) -> bool:
    """Return whether a certificate record belongs under the name at which it is stored."""
    return record.name == name and is_host_name(name)


class Certificates:
    """The cluster's certificate records, one per name. All methods raise `Unavailable`."""

    _PRECEDENCE = ("cluster_ca", "acme", "custom")

    def __init__(self, store: Store) -> None:
        self._store = store

    async def list(self) -> dict[str, CertificateRecord]:
        """Return all well-formed records by name."""
        records = (await tables.CERTIFICATES.list(self._store)).readable
        return {name: record for name, record in records.items() if is_record_for(name, record)}

    async def get(self, name: str) -> CertificateRecord | None:
        """Return the record for exactly this name, if there is one. Raises `RecordUnreadable`."""
        record = await tables.CERTIFICATES.get(self._store, name)
        return record if record and is_record_for(name, record) else None

    async def select(self, names: Iterable[str]) -> dict[str, CertificateRecord]:
        """Like `list`, but read only these names."""
        records = {}
        for name in names:
            with contextlib.suppress(RecordUnreadable):
                if record := await self.get(name):
                    records[name] = record
        return records

    async def put(self, record: CertificateRecord) -> bool:
        """Store a record, unless the name has one of higher precedence: `custom`, then `acme`, then `cluster_ca`.

        Returns whether the record was stored. Only a `custom` record replaces an unreadable one, and any other raises
        `RecordUnreadable`.
        """
        rank = self._PRECEDENCE.index
        return await self._swap(record.name, record, lambda old: not old or rank(old.source) <= rank(record.source))

    async def replace(self, old: CertificateRecord, new: CertificateRecord) -> bool:
        """Replace exactly `old`, regardless of precedence. Return `False` if the name's record has changed."""
        return await self._swap(old.name, new, lambda current: current == old)

    async def remove(self, record: CertificateRecord) -> bool:
        """Remove exactly this record. Return `False` if the name's record has changed."""
        return await self._swap(record.name, None, lambda current: current == record)

    async def _swap(
        self, name: str, new: CertificateRecord | None, may_replace: Callable[[CertificateRecord | None], bool]
    ) -> bool:
        async def swap(transaction: Transaction) -> bool:
            try:
                old = await transaction.get(tables.CERTIFICATES, name)
            except RecordUnreadable:
                if new is None or new.source != "custom" or not may_replace(None):
                    raise
                transaction.add(Put(tables.CERTIFICATES.key(name), tables.CERTIFICATES.encode(new)))
                return True
            if not may_replace(old if old and is_record_for(name, old) else None):
                return False
            if new:
                await transaction.put(tables.CERTIFICATES, name, new)
            else:
                transaction.delete(tables.CERTIFICATES, name)
            return True

        return await transact(self._store, swap)


def access_log_prefix(app_id: str) -> str:
    """Return the start of each line of an app's access log, which routers write to their standard output."""
    return f"access {app_id} "


def basic_auth_digest(salt: str, username: str, password: str) -> str:
    """Return the SHA-256 (hex) of a route's `login_salt` followed by the credentials as a request has them.

    HAProxy computes this for every request in its event loop, which rules out a slow password hash.
    """
    credentials = base64.b64encode(f"{username}:{password}".encode())
    return hashlib.sha256(salt.encode() + credentials).hexdigest()


async def read_problems(store: Store) -> dict[str, str]:
    """Return the problems in the routers' readable reports, by route ID. Raises `Unavailable`."""
    reports = (await tables.ROUTE_PROBLEMS.list(store)).readable.values()
    return {route_id: problem for report in reports for route_id, problem in report.items()}


async def read_settings(store: Store) -> EdgeSettings:
    """Return the routers' settings. Raises `Unavailable`."""
    return await tables.SETTINGS.get(store) or EdgeSettings()


async def update_settings(store: Store, change: Callable[[EdgeSettings], EdgeSettings]) -> EdgeSettings:
    """Apply `change` to the routers' settings atomically, and return the result. Raises `Unavailable`."""
    return await _update_record(store, tables.SETTINGS, "", change)


async def read_policy(store: Store, app_id: str) -> AppPolicy:
    """Return an app's policy. Raises `Unavailable`."""
    return await tables.POLICIES.get(store, app_id) or AppPolicy()


async def update_policy(store: Store, app_id: str, change: Callable[[AppPolicy], AppPolicy]) -> AppPolicy:
    """Apply `change` to an app's policy atomically, and return the result. Raises `Unavailable`."""
    return await _update_record(store, tables.POLICIES, app_id, change)


async def _update_record(
    store: Store, table: Table[RecordT], name: str, change: Callable[[RecordT], RecordT]
) -> RecordT:
    """Update a record that is stored only while it has a field that differs from the default, or an unknown one."""

    async def update(transaction: Transaction) -> RecordT:
        old = await transaction.get(table, name) or table.record_type()
        new = change(old)
        if new != old:
            stored = await store.get(table.key(name))  # If this differs from `old`, the commit fails.
            if table.encode(new, replacing=stored.value if stored else None) == b"{}":
                transaction.delete(table, name)
            else:
                await transaction.put(table, name, new)
        return new

    return await transact(store, update)


async def read_acme_statuses(store: Store) -> dict[str, AcmeStatus]:
    """Return the readable statuses of the names that ACME has worked on, by name. Raises `Unavailable`."""
    return (await tables.ACME_STATUSES.list(store)).readable


async def read_load(store: Store) -> list[LoadReport]:
    """Return the routers' readable reports. Raises `Unavailable`."""
    return list((await tables.LOAD_REPORTS.list(store)).readable.values())


async def update_acme_settings(store: Store, change: Callable[[AcmeSettings], AcmeSettings]) -> AcmeSettings:
    """Apply `change` to the ACME settings atomically, and return the result. Raises `Unavailable`."""
    return await _update_record(store, tables.ACME_SETTINGS, "", change)


async def read_acme_settings(store: Store) -> AcmeSettings:
    """Return the ACME settings, including their secrets. Raises `Unavailable`."""
    return await tables.ACME_SETTINGS.get(store) or AcmeSettings()


async def lookup_name(name: str, resolver: tuple[str, int] | None) -> tuple[str, ...]:
    """Return the DNS answers that decide whether a CA can validate `name`. Loads dnspython. Raises `Unavailable`.

    For a host name, these are its IPv4 and IPv6 addresses, sorted. For a wildcard, they are the chain of CNAME targets
    of its `_acme-challenge` record.
    """
    from router import lookup

    return await (lookup.challenge_aliases if name.startswith("*.") else lookup.addresses)(name, resolver)


async def request_backend_ports(store: Store, request_id: str) -> None:
    """Ask every router for its backends' ports. `backend_ports` reads the replies. Raises `Unavailable`."""
    await store.txn(
        [], [Delete(tables.PORTS_REPLIES.prefix, is_prefix=True), Put(tables.PORTS_REQUEST.prefix, request_id.encode())]
    )


async def backend_ports(store: Store, request_id: str) -> dict[str, frozenset[int]]:
    """Return the replies received so far for a request, by router host address. Raises `Unavailable`."""
    replies = (await tables.PORTS_REPLIES.list(store)).readable
    return {host: ports for host, (reply_id, ports) in replies.items() if reply_id == request_id}
