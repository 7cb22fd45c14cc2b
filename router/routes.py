"""Keep routes in the store.

A route's key is derived from its domain and path, or from its port and SNI name. The routers watch these keys, so a
change takes effect within milliseconds.
"""

from __future__ import annotations

import builtins
import contextlib
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Mapping, Sequence

import msgspec

from discovery.client import Store
from discovery.errors import RecordUnreadable
from discovery.kit.table import Transaction, transact
from discovery.types import Delete, Put
from hostd.tables import EXTRA_APP_PORTS
from hostd.types.network import EXTENSION_PORTS
from router import tables
from router.errors import InvalidRoute, RouteExists, RouteNotFound
from router.names import canonical_name, covers, normalize_host
from router.settings import read_problems, read_settings
from router.tables import ROUTES_PREFIX
from router.types import NO_SERVICE, UNKNOWN_OWNER, EdgeSettings, Route, RouteStatus
from router.validation import validate_route

AUTOMATIC_PORTS = range(3000, 3501)
"""The ports for TCP and UDP routes that do not specify one."""
SharingRule = Callable[[Route, Route], Awaitable[bool]]
"""Returns whether a new route may share its domain with an existing route of another owner."""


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


def route_name(route: Route) -> str:
    """Return a route's name for messages, such as `example.com/api`, `db.example.com:5432` or `UDP port 3000`."""
    if route.kind == "http":
        return route.domain + route.path.rstrip("/")
    return f"{route.domain}:{route.port}" if route.domain else f"{route.kind.upper()} port {route.port}"


async def never_share(route: Route, other: Route) -> bool:
    """The `SharingRule` under which a domain has one owner."""
    return False


async def find_conflict(
    new_route: Route,
    routes: Sequence[Route],
    settings: EdgeSettings,
    *,
    is_default: bool,
    may_share: SharingRule = never_share,
) -> Route | None:
    """Return an existing route that has the address of `new_route`, or a domain that it may not share."""
    if other := find_same_address(new_route, routes):
        return other
    for other in find_other_owners(new_route, routes, settings, is_default=is_default):
        if not await may_share(new_route, other):
            return other
    return None


def find_same_address(new_route: Route, routes: Iterable[Route]) -> Route | None:
    """Return a route with the same domain and path, or the same port. Only routes with a domain can share a port."""
    for other in routes:
        has_same_port = (other.kind, other.port) == (new_route.kind, new_route.port)
        if route_key(other) == route_key(new_route) or (has_same_port and not (other.domain and new_route.domain)):
            return other
    return None


def find_other_owners(
    route: Route, routes: Sequence[Route], settings: EdgeSettings, *, is_default: bool
) -> list[Route]:
    """Return the routes of other owners that claim the domain of `route`: directly, as an alias or by a wildcard.

    HTTP and TCP routes claim the same names. A route for exactly this domain always counts. An alias or a wildcard
    does not count if the owner already gets all requests that `route` would get. For example, the owner of
    `shop.example.com/` may add `shop.example.com/login`, although another app has `*.example.com`.
    """
    if not route.domain:
        return []
    new_name = canonical_name(route.domain, settings)

    def overlapping(*, is_own: bool) -> Iterator[tuple[Route, bool]]:
        for other in (other for other in routes if other.domain and (other.owner == route.owner) == is_own):
            name = canonical_name(other.domain, settings)
            pairs = ((name, new_name), (other.domain, route.domain))
            if any(covers(first, second) or covers(second, first) for first, second in pairs):
                yield other, name == new_name

    foreign_routes = list(overlapping(is_own=False))
    if not foreign_routes:  # A plan can add thousands of routes, so avoid the second pass.
        return []
    own_routes = [other for other, is_same_name in overlapping(is_own=True) if is_same_name]
    own_domains = {other.domain for other in own_routes if route.path.startswith(other.path)}
    if route.domain in own_domains:
        return [other for other, _ in foreign_routes if other.domain == route.domain]
    return [other for other, is_same_name in foreign_routes if is_same_name or not (is_default or own_domains)]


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


async def _check_not_app_port(transaction: Transaction, port: int) -> None:
    if port not in EXTENSION_PORTS:
        return
    extra = await transaction.get(EXTRA_APP_PORTS)
    if extra and port in extra.numbers:
        raise InvalidRoute(f"ports {extra.first} to {extra.last} are reserved for jobs", hint="choose another port")


def _record_name(route: Route) -> str:
    return route_key(route).removeprefix(tables.ROUTES.prefix)


def _is_same_route(stored: Route, route: Route) -> bool:
    """Return whether a route has been neither replaced nor moved to another owner since it was read."""
    return (stored.id, stored.owner) == (route.id, route.owner)


def _conflict_error(existing: Route) -> RouteExists:
    if existing.owner == UNKNOWN_OWNER:
        message = f"{route_name(existing)} is reserved by a route whose record is unreadable"
        return RouteExists(message, hint="`hostd doctor` on a node shows how to repair it", owner="")
    hint = "choose another port, or transfer the route with `flynn route move`"
    if existing.domain:
        hint = (
            "an admin of two apps in one team can share a name between them by path, "
            "or transfer its route with `flynn route move`"
        )
    return RouteExists(f"{route_name(existing)} is already routed", hint=hint, owner=existing.owner)


class Routes:
    """The cluster's routes."""

    def __init__(self, store: Store) -> None:
        self._store = store

    async def list(self, owner: str = "", *, kind: str = "") -> list[Route]:
        """Return all readable routes, or those of `owner` or of one `kind`, oldest first."""
        routes = (await tables.ROUTES.list(self._store, kind)).readable.values()
        return sorted((r for r in routes if owner in ("", r.owner)), key=lambda r: (r.created_at, r.id))

    async def claims(self, name_prefix: str = "") -> builtins.list[Route]:
        """Return the routes, with a placeholder for each unreadable one. Only this can show that a name is free."""
        listing = await tables.ROUTES.list(self._store, name_prefix)
        return sorted(with_placeholders(listing.readable, listing.unreadable), key=lambda r: (r.created_at, r.id))

    async def _claims_against(self, route: Route, *, is_default: bool) -> builtins.list[Route]:
        """Return the claims that can conflict with a new route.

        A default domain conflicts only with itself and its aliases, which all have the same first label.
        """
        if not (is_default and route.kind == "http"):
            return await self.claims()
        label, dot, _ = normalize_host(route.domain).partition(".")
        return [*await self.claims(f"http/{label}{dot}"), *await self.claims("tcp/")]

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
        claims: Sequence[Route] | None = None,
        may_share: SharingRule = never_share,
    ) -> Route:
        """Add a route. A TCP or UDP route with port 0 gets the lowest free port of `AUTOMATIC_PORTS`.

        A route claims all paths of its domain, and a wildcard claims every name that it matches. `NAME.DOMAIN` also
        claims its aliases. `may_share` decides about the claims of other owners, who are then listed in `shared_with`.
        An app's default domain (`is_default`) is exempt from other owners' wildcards, and from `count_max`.

        `replacing` is an earlier stored value of the route, whose unknown fields are kept. `claims` stands in for the
        stored routes. If the transaction will be committed, it must have read `LAST_ADDED` before they were listed.

        Raises:
            InvalidRoute: The owner already has `count_max` routes of this kind. See also `validate_route`.
            RouteExists: The port, or the domain and path, is already routed, or the domain may not be shared.
                `detail["owner"]` is the owner of the existing route.
        """
        await transaction.exists(tables.LAST_ADDED)
        await _check_not_app_port(transaction, route.port)
        routes = await self._claims_against(route, is_default=is_default) if claims is None else claims
        count = sum((other.owner, other.kind) == (route.owner, route.kind) for other in routes)
        if count_max is not None and count >= count_max and not is_default:
            raise InvalidRoute(
                f"the app already has {count} {route.kind.upper()} routes, and the limit is {count_max}",
                hint="remove one with `flynn route remove`, or use a second app",
            )
        new_route = validate_route(_with_port(route, routes))
        settings = await read_settings(self._store)
        if conflict := await find_conflict(new_route, routes, settings, is_default=is_default, may_share=may_share):
            raise _conflict_error(conflict)
        if partners := find_other_owners(new_route, routes, settings, is_default=is_default):
            owners = {*(new_route.shared_with or ()), *(other.owner for other in partners)}
            new_route = msgspec.structs.replace(new_route, shared_with=tuple(sorted(owners)))
        transaction.add(
            Put(route_key(new_route), tables.ROUTES.encode(new_route, replacing=replacing)),
            Put(tables.LAST_ADDED.key(), new_route.id.encode()),
        )
        return new_route

    async def move_in(
        self,
        transaction: Transaction,
        route: Route,
        owner: str,
        service: str,
        *,
        count_max: int,
        may_share: SharingRule,
    ) -> Route:
        """Give a route another owner and service. It keeps its ID, its options and its certificate.

        Raises:
            RouteNotFound: The route was removed or moved meanwhile. See also `add_in`.
        """
        name = _record_name(route)
        await transaction.exists(tables.LAST_ADDED)
        stored = await transaction.get(tables.ROUTES, name)
        if stored is None or not _is_same_route(stored, route):
            raise RouteNotFound(f"route {route.id} was just removed or moved")
        moved = await self.add_in(
            transaction,
            msgspec.structs.replace(stored, owner=owner, service=service, shared_with=msgspec.UNSET),
            count_max=count_max,
            replacing=await transaction.value(tables.ROUTES, name),
            claims=[other for other in await self.claims() if other.id != route.id],
            may_share=may_share,
        )
        await self.hand_over_certificate(transaction, route, leaving_ids={route.id}, heir=owner)
        return moved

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
        """Delete a route, unless it was replaced or moved meanwhile."""

        async def delete(transaction: Transaction) -> None:
            stored = await transaction.get(tables.ROUTES, _record_name(route))
            if stored and _is_same_route(stored, route):
                transaction.delete(tables.ROUTES, _record_name(route))
                await self.hand_over_certificate(transaction, route, leaving_ids={route.id})

        await transact(self._store, delete)

    async def hand_over_certificate(
        self, transaction: Transaction, route: Route, *, leaving_ids: Container[str], heir: str = ""
    ) -> None:
        """Pass on the certificate for a route's domain, if its owner has no route for that domain but `leaving_ids`.

        Routers serve an app's certificate only while that app routes the name, so the other apps on the domain would
        lose it. The new owner is `heir`, or else one of those apps.
        """
        record = None
        with contextlib.suppress(RecordUnreadable):  # It must not prevent the removal of a route.
            record = await transaction.get(tables.CERTIFICATES, route.domain) if route.domain else None
        if record is None or record.owner != route.owner:
            return
        routes = [*await self.list(kind=f"http/{route.domain}/"), *await self.list(kind="tcp")]
        owners = [other.owner for other in routes if other.domain == route.domain and other.id not in leaving_ids]
        if (heir or owners) and route.owner not in owners:
            new_record = msgspec.structs.replace(record, owner=heir or owners[0])
            await transaction.put(tables.CERTIFICATES, route.domain, new_record)


def decode_route(value: bytes) -> Route:
    """Decode a stored route."""
    return msgspec.json.decode(value, type=Route)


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
