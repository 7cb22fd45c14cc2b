"""Compute the maps in which the frontends look up routes and their options. All functions are pure.

    routes      `HOST/PATH/` to the backend's name, or to the fields of `RouteField` if the route has flags.
    canonical   `HOST/PATH` with the canonical path in hexadecimal, to the key in `routes`. Only for guarded routes.
    networks    `LIST:DIGITS:PREFIX`, a prefix of an allowed address in hexadecimal. `DIGITS` is its full length.
    users       `ROUTE:DIGEST` for each login.
    pages       `NAME:OFFSET` to a part of a page in base64. `NAME` is a refusal's reason, or `APP_ID:KIND`.
    certified   The names with a public certificate, if a wildcard route needs them.
    settings    `thumbprint` to the ACME account key's thumbprint, `REQUEST_DEADLINE_KEY` and `WITHDRAWN_KEY`.
    frontends   A TCP frontend's name to its port.
    tcp         `PORT` or `PORT:NAME` to the fields of `TcpField`. A port with names has the value `SELECT_BY_SNI`.
    terminated  The routing table's name for a backend behind the TLS terminator, to HAProxy's name for it.

HAProxy indexes all of them in trees, so a lookup does not get slower with the number of routes.
"""

from __future__ import annotations

import base64
import hashlib
import operator
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from ipaddress import ip_network

from router.haproxy import pages
from router.haproxy.ports import tcp_frontend_name
from router.rules import HttpRule, RouteFlag, canonical_path
from router.table import RoutingTable

REQUEST_DEADLINE_KEY = "request_deadline"
"""The Unix time until which a stopping process routes requests. It is set just before the process is replaced."""
WITHDRAWN_KEY = "withdrawn"
_NO_DEADLINE = str(2**62)
SELECT_BY_SNI = "sni"
TLS_TERMINATOR_BACKEND = "to-tls-terminator"
_FLAGS_WITH_OWNER = frozenset((RouteFlag.ACCESS_LOG, RouteFlag.ERROR_PAGE, RouteFlag.MAINTENANCE_PAGE))


class RouteField(IntEnum):
    """The position of each field in a value of the route map, for HAProxy's `field` converter."""

    BACKEND = 2
    FLAGS = 3
    KEY = 4
    HSTS_MAX_AGE = 5
    REDIRECT_HOST = 6
    NETWORK_LIST = 7
    ROUTE_ID = 8
    HEX_ROUTE_ID = 9
    OWNER = 10
    LOGIN_SALT = 11
    RATE_COUNTER = 12
    RATE_LIMIT = 13
    RESPONSE_TIMEOUT_MS = 14


class TcpField(IntEnum):
    """The position of each field in a value of the TCP map."""

    BACKEND = 1
    NETWORK_LIST = 2
    SIGNING_KEY = 3
    TERMINATED_BACKEND = 4
    """The routing table's name, because after a reload the TLS terminator is in a process with other spares."""


@dataclass(frozen=True)
class MapChange:
    """A change to a map: `add` an entry, `set` its value, or `del` it."""

    verb: str
    map_name: str
    key: str
    value: str = ""


def route_value(rule: HttpRule, backend: str) -> str:
    """Return a rule's value in the route map. `backend` is HAProxy's name for the rule's backend."""
    if not rule.flags:
        return backend
    fields = (
        backend,
        f",{','.join(rule.flags)},",
        rule.key if RouteFlag.GUARDED in rule.flags or RouteFlag.STICKY_PATH in rule.flags else "",
        str(rule.hsts_max_age_s or ""),
        rule.redirect_host,
        _network_list_id(rule.allowed_networks),
        rule.route_id if rule.digests else "",
        rule.route_id.encode().hex() if RouteFlag.CAN_SLEEP in rule.flags else "",
        rule.owner if _FLAGS_WITH_OWNER.intersection(rule.flags) else "",
        rule.login_salt,
        hashlib.sha256(rule.route_id.encode()).hexdigest()[:16] if rule.rate_limit_per_min else "",
        str(rule.rate_limit_per_min or ""),
        str(rule.response_timeout_s * 1000 or ""),
    )
    return "|" + "|".join(fields).rstrip("|")


def _network_list_id(networks: tuple[str, ...]) -> str:
    """Derive the ID from the networks, so that one change of the route's value switches to a complete new list."""
    return hashlib.sha256(" ".join(networks).encode()).hexdigest()[:32] if networks else ""


def hex_prefixes(cidr: str) -> Iterator[str]:
    """Yield `DIGITS:PREFIX` for the one to eight hexadecimal prefixes that together cover a network."""
    network = ip_network(cidr)
    digit_count = (network.prefixlen + 3) // 4
    for subnet in network.subnets(new_prefix=4 * digit_count):
        address = subnet.network_address.packed.hex().upper()
        yield f"{len(address)}:{address[:digit_count]}"


def _tcp_maps(table: RoutingTable, backend_names: Mapping[str, str]) -> dict[str, dict[str, str]]:
    routes: dict[str, str] = {}
    terminated = {}
    for rule in table.tcp:
        backend = backend_names.get(rule.backend, rule.backend)
        fields = (
            TLS_TERMINATOR_BACKEND if rule.terminates_tls else backend,
            _network_list_id(rule.allowed_networks),
            base64.b64encode(rule.proxy_token.encode()).decode(),
            rule.backend if rule.terminates_tls else "",
        )
        routes[str(rule.port)] = SELECT_BY_SNI if rule.domain else "|".join(fields)
        for name in rule.names:
            routes.setdefault(f"{rule.port}:{name}", "|".join(fields))
        if rule.terminates_tls:
            terminated[rule.backend] = backend
    return {"tcp": routes, "terminated": terminated}


def _page_map(table: RoutingTable, rules: Sequence[HttpRule]) -> dict[str, str]:
    html_by_name = {refusal.reason: refusal.html for refusal in pages.Refusal}
    for rule in rules:
        if RouteFlag.ERROR_PAGE in rule.flags:
            html_by_name[f"{rule.owner}:error"] = table.pages[rule.owner].error
        if RouteFlag.MAINTENANCE_PAGE in rule.flags:
            html_by_name[f"{rule.owner}:maintenance"] = table.pages[rule.owner].maintenance
    return {key: part for name, html in html_by_name.items() for key, part in pages.page_entries(name, html).items()}


def _other_maps(table: RoutingTable, backend_names: Mapping[str, str]) -> dict[str, dict[str, str]]:
    """Return the entries of all maps except `routes` and `frontends`. A map precedes those that it refers to."""
    maps = _tcp_maps(table, backend_names)
    maps |= {name: {} for name in ("canonical", "networks", "users", "certified", "settings")}
    flagged_rules = [rule for rule in table.http if rule.flags]
    # If two paths have the same canonical form, a protected one must win.
    for rule in sorted((r for r in flagged_rules if RouteFlag.GUARDED in r.flags), key=lambda r: r.is_protected):
        path = canonical_path(rule.key.removeprefix(rule.host))
        maps["canonical"][f"{rule.host}/{path.hex().upper()}"] = rule.key
    for networks in {rule.allowed_networks for rule in flagged_rules} | {rule.allowed_networks for rule in table.tcp}:
        list_id = _network_list_id(networks)
        maps["networks"] |= {f"{list_id}:{prefix}": "1" for cidr in networks for prefix in hex_prefixes(cidr)}
    maps["users"] = {f"{rule.route_id}:{digest.upper()}": "1" for rule in flagged_rules for digest in rule.digests}
    if any(RouteFlag.HTTPS_IF_CERTIFIED in rule.flags for rule in flagged_rules):
        maps["certified"] = dict.fromkeys(table.certified_names, "1")
    maps[pages.MAP] = _page_map(table, flagged_rules)
    maps["settings"][REQUEST_DEADLINE_KEY] = _NO_DEADLINE
    if table.is_withdrawn:
        maps["settings"][WITHDRAWN_KEY] = "1"
    if re.fullmatch(r"[A-Za-z0-9_-]{1,100}", table.settings.acme_thumbprint):
        maps["settings"]["thumbprint"] = table.settings.acme_thumbprint
    return maps


def render_maps(table: RoutingTable) -> dict[str, str]:
    """Render the file of each map, by map name."""
    maps = {
        "routes": {rule.key: route_value(rule, rule.backend) for rule in table.http},
        "frontends": {tcp_frontend_name(port): str(port) for port in table.tcp_ports},
        **_other_maps(table, {}),
    }
    return {name: "".join(f"{key} {value}\n" for key, value in entries.items()) for name, entries in maps.items()}


def map_changes(current: RoutingTable, desired: RoutingTable, backend_names: Mapping[str, str]) -> list[MapChange]:
    """Return the changes from `current` to `desired`, in an order that never leaves a protected route open.

    A request matches the most specific key. Keys are written from the most specific to the least, and then deleted from
    the least specific to the most. A request therefore always matches either its old route or its new one, and never a
    broader route in between. Entries of the other maps exist for as long as a route refers to them.

    `backend_names` maps the table's backend names to those in the running process.
    """
    mapped_fields = operator.attrgetter("http", "tcp", "settings", "certified_names", "pages", "is_withdrawn")
    if mapped_fields(current) == mapped_fields(desired):
        return []
    old_rules = {rule.key: rule for rule in current.http}
    written_rules = [rule for rule in desired.http if old_rules.get(rule.key) != rule]
    writes = [
        MapChange(
            "set" if rule.key in old_rules else "add",
            "routes",
            rule.key,
            route_value(rule, backend_names.get(rule.backend, rule.backend)),
        )
        for rule in sorted(written_rules, key=lambda rule: _specificity(rule.key), reverse=True)
    ]
    removed_keys = old_rules.keys() - {rule.key for rule in desired.http}
    changes = writes + [MapChange("del", "routes", key) for key in sorted(removed_keys, key=_specificity)]
    old_maps = _other_maps(current, backend_names)
    for name, entries in _other_maps(desired, backend_names).items():
        old_entries = old_maps[name]
        changes[:0] = [
            MapChange("set" if key in old_entries else "add", name, key, entries[key])
            for key in sorted((k for k in entries if old_entries.get(k) != entries[k]), key=_specificity, reverse=True)
        ]
        changes += [MapChange("del", name, key) for key in sorted(old_entries.keys() - entries, key=_specificity)]
    return changes


def _specificity(key: str) -> tuple[bool, int, int]:
    host, _, path = key.partition("/")
    return "*." not in host, len(host), len(path)
