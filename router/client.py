"""The front door of the router: routes as keys of discovery's store; the router follows them from there.

A route's key is made from its domain and path (or its port).
Called by the controller; a change is live as soon as the routers have seen it, a few milliseconds later.
"""

from __future__ import annotations

import builtins
import logging
import os
import re
import ssl
from collections.abc import AsyncIterator, Sequence
from typing import NoReturn

import msgspec

from discovery.client import Store, compare_revision
from discovery.types import Delete, Put, WatchEvent
from router.errors import InvalidCertificate, InvalidRoute, RouteExists, RouteNotFound
from router.types import Route, RouteStatus

log = logging.getLogger(__name__)

PREFIX = "/router/routes/"
LAST_ADDED = "/router/last_added"
"""Changes with every new route, so that two that clash cannot be added at the same time."""
PROBLEMS = "/router/problems/"
"""Under it each router that cannot serve all routes has one key, bound to a lease: problems by the id of the route."""
PORTS_REQUEST = "/router/ports_request"
"""A random ID. When it changes, every router reports the ports of its backends."""
PORTS_REPLIES = "/router/ports_replies/"
"""By host address: the request's ID and the ports, as a JSON pair."""
TCP_PORT_LOW, TCP_PORT_HIGH = 3000, 3500
RESERVED_TCP_PORTS = frozenset({80, 443})
_LABEL = r"(?!-)[a-z0-9-]{1,63}(?<!-)"
_DOMAIN = re.compile(rf"(\*\.)?{_LABEL}(\.{_LABEL})*")
_TOKEN = re.compile(r"[0-9a-f]*")
_PATH = re.compile(r"/([A-Za-z0-9._~!$&'()*+,;=:@%-]+/)*")


def check(route: Route) -> Route:
    """Return the route in its one spelling: domain in lower case, path between slashes.

    Raises:
        InvalidCertificate: the certificate and key cannot be served.
        InvalidRoute: no such domain, path or port can be routed; says which and why.
    """
    if not route.service:
        raise InvalidRoute("the route names no service")
    if route.kind == "tcp":
        if route.domain or not 1 <= route.port <= 65535 or route.port in RESERVED_TCP_PORTS:
            raise InvalidRoute(f"TCP route on port {route.port}", hint="1 to 65535 but 80 and 443, and no domain")
        if not _TOKEN.fullmatch(route.proxy_token):
            raise InvalidRoute("the route's PROXY token is not hexadecimal")
        return route
    domain = route.domain.lower().rstrip(".")
    if len(domain) > 253 or not _DOMAIN.fullmatch(domain):
        raise InvalidRoute(f"domain {route.domain[:80]!r} is not one", hint="such as www.example.com or *.example.com")
    path = "/" + route.path.strip("/") + "/" if route.path.strip("/") else "/"
    if len(path) > 500 or not _PATH.fullmatch(path):
        raise InvalidRoute(
            f"path {route.path[:80]!r} cannot be routed", hint="such as /api/, without spaces or queries"
        )
    if bool(route.certificate) != bool(route.private_key):
        raise InvalidRoute("a certificate needs its private key, and a key its certificate")
    if route.certificate:
        check_pair(route.pem)
    return msgspec.structs.replace(route, domain=domain, path=path, port=0)


def check_pair(pem: str) -> None:
    """Load a certificate and its key as a TLS server does; HAProxy would take no change at all with one that it cannot.

    Raises:
        InvalidCertificate: says why it cannot be served.
    """

    def refuse() -> NoReturn:
        raise InvalidCertificate("the private key has a passphrase", hint="openssl pkey -in KEY -out PLAIN removes it")

    with os.fdopen(os.memfd_create("pair"), "w") as file:  # the key is not to be on a disk
        file.write(pem)
        file.flush()
        try:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(f"/proc/self/fd/{file.fileno()}", password=refuse)
        except (OSError, ValueError) as error:
            reason = (getattr(error, "reason", "") or "no PEM").replace("_", " ")
            raise InvalidCertificate(
                f"the certificate and its key cannot be served: {reason}",
                hint="PEM: the site's certificate first, then its chain, and the key that it was made for",
            ) from error


def key_of(route: Route) -> str:
    """Return the store's key for a route that `check` has passed."""
    return f"{PREFIX}tcp/{route.port}" if route.kind == "tcp" else f"{PREFIX}http/{route.domain}{route.path}"


def name_of(route: Route) -> str:
    """Say a route as a person would."""
    return f"port {route.port}" if route.kind == "tcp" else route.domain + route.path.rstrip("/")


def clash(new: Route, routes: Sequence[Route], *, is_default: bool) -> Route | None:
    """Return a route that a new one cannot stand beside."""
    for other in routes:
        if key_of(other) == key_of(new):
            return other
    near = [r for r in routes if r.domain and (_covers(r.domain, new.domain) or _covers(new.domain, r.domain))]
    if new.kind == "tcp" or any((r.owner, r.domain) == (new.owner, new.domain) for r in near):
        return None
    return next((r for r in near if r.owner != new.owner and (r.domain == new.domain or not is_default)), None)


def _covers(domain: str, name: str) -> bool:
    """Tell whether a domain, perhaps a wildcard, serves a name, perhaps a narrower wildcard."""
    return name == domain or (domain.startswith("*.") and name.endswith(domain[1:]))


class Routes:
    """All routes of the cluster."""

    def __init__(self, store: Store) -> None:
        self._store = store

    async def list(self, owner: str = "") -> list[Route]:
        """Return the routes (of one owner), oldest first."""
        found = []
        for item in (await self._store.range(PREFIX)).items:
            try:
                found.append(decode(item.value))
            except (msgspec.MsgspecError, UnicodeDecodeError) as error:
                log.warning("%s is no route: %s", item.key, error)
        return sorted((r for r in found if owner in ("", r.owner)), key=lambda r: (r.created_at, r.id))

    async def statuses(self, owner: str = "") -> builtins.list[RouteStatus]:
        """Return the routes with the `problem` that any router has with them."""
        problems: dict[str, str] = {}
        for item in (await self._store.range(PROBLEMS)).items:
            problems |= msgspec.json.decode(item.value, type=dict[str, str])
        return [
            RouteStatus(**msgspec.structs.asdict(route), problem=problems.get(route.id, ""))
            for route in await self.list(owner)
        ]

    async def get(self, id: str) -> Route:
        """Return a route by its id.

        Raises:
            RouteNotFound: there is none.
        """
        for route in await self.list():
            if route.id == id:
                return route
        raise RouteNotFound(f"no route {id}", hint="flynn route lists them")

    async def add(self, route: Route, *, is_default: bool = False) -> Route:
        """Add a route; a TCP route with port 0 takes the lowest free port from 3000.

        Whoever has a host name has all its paths, and a wildcard claims every name below it, but for the default domain
        of an app (`is_default`).

        Raises:
            InvalidRoute: see `check`.
            RouteExists: the port, the domain and path, or the domain of another owner is taken; `detail["owner"]` says
                by whom.
        """
        if route.kind == "tcp" and route.port == 0:
            return await self._add_free_port(route)
        checked = check(route)
        while True:
            last = await self._store.get(LAST_ADDED)
            if other := clash(checked, await self.list(), is_default=is_default):
                raise RouteExists(
                    f"{name_of(other)} is routed already",
                    hint="flynn route lists an app's routes; remove that one first, or take another name",
                    owner=other.owner,
                )
            done = await self._store.txn(
                [compare_revision(LAST_ADDED, last.mod_revision if last else 0)],
                [Put(key_of(checked), msgspec.json.encode(checked)), Put(LAST_ADDED, checked.id.encode())],
            )
            if done.succeeded:
                return checked

    async def _add_free_port(self, route: Route) -> Route:
        taken = {r.port for r in await self.list() if r.kind == "tcp"}
        for port in range(TCP_PORT_LOW, TCP_PORT_HIGH + 1):
            if port not in taken:
                try:
                    return await self.add(msgspec.structs.replace(route, port=port))
                except RouteExists:
                    continue  # somebody was faster
        raise RouteExists(f"all TCP ports from {TCP_PORT_LOW} to {TCP_PORT_HIGH} are routed", owner="")

    async def remove(self, id: str) -> Route:
        """Remove a route by its id and return it.

        Raises:
            RouteNotFound: there is none.
        """
        route = await self.get(id)
        await self._store.delete(key_of(route))
        return route

    async def change(self, id: str, **fields: object) -> Route:
        """Change a route in its place: these fields get new values.

        Raises:
            InvalidRoute: see `check`.
            RouteNotFound: there is none.
        """
        key = key_of(await self.get(id))
        while (item := await self._store.get(key)) and (route := decode(item.value)).id == id:
            changed = check(msgspec.structs.replace(route, **fields))
            if changed == route:
                return route
            put = Put(key, msgspec.json.encode(changed))
            if (await self._store.txn([compare_revision(key, item.mod_revision)], [put])).succeeded:
                return changed
        raise RouteNotFound(f"route {id} was just removed")

    async def remove_owned(self, owner: str) -> int:
        """Remove all routes of an owner; return how many there were."""
        owned = await self.list(owner)
        for route in owned:
            await self._store.delete(key_of(route))
        return len(owned)

    def watch(self) -> AsyncIterator[WatchEvent]:
        """Follow all routes: snapshot, `is_current`, changes; decode values with `decode`."""
        return self._store.watch(PREFIX)


def decode(value: bytes) -> Route:
    """Read a stored route."""
    return msgspec.json.decode(value, type=Route)


async def request_backend_ports(store: Store, request_id: str) -> None:
    """Ask every router which ports its backends have; `backend_ports` reads the replies. Raises `Unavailable`."""
    await store.txn([], [Delete(PORTS_REPLIES, is_prefix=True), Put(PORTS_REQUEST, request_id.encode())])


async def backend_ports(store: Store, request_id: str) -> dict[str, frozenset[int]]:
    """Return the replies to a request so far, by the address of the router's host. Raises `Unavailable`."""
    found = {}
    for item in (await store.range(PORTS_REPLIES)).items:
        answered_id, ports = msgspec.json.decode(item.value, type=tuple[str, frozenset[int]])
        if answered_id == request_id:
            found[item.key.removeprefix(PORTS_REPLIES)] = ports
    return found
