"""Compute the rules that select an HTTP request's backend and options. All functions are pure.

A route is *protected* if it has basic authentication or an allow list. An app may read a path differently from the
router, for example `/%61dmin` as `/admin`. A request could then reach a protected path through another route to the
same app, or to an app that shares its host name. Routes that are exposed to this are *guarded*: their requests are
refused unless `canonical_path` selects the same route as the path that was sent.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from enum import StrEnum
from urllib.parse import unquote_to_bytes

import msgspec

from router.names import covering_names, host_names, is_host_name
from router.types import NO_SERVICE, UNKNOWN_OWNER, AppPages, AppPolicy, EdgeSettings, Route

_APP_ID_PATTERN = re.compile(r"[a-z0-9-]{1,64}")
"""The owners that are safe to write to the route map and the access log."""


class RouteFlag(StrEnum):
    """A property of a route that HAProxy's frontend tests. Requests for a route without flags skip those tests."""

    MAINTENANCE = "maintenance"
    MAINTENANCE_PAGE = "maintenance-page"
    ERROR_PAGE = "error-page"
    RATE_LIMIT = "rate"
    RESPONSE_TIMEOUT = "timeout"
    UNREADABLE = "unreadable"
    ACCESS_LOG = "log"
    CAN_SLEEP = "sleep"
    HTTPS_ONLY = "https"
    HTTPS_IF_CERTIFIED = "auto"
    """The redirect to HTTPS depends on the request's host name, because the route is a wildcard."""
    HSTS = "hsts"
    HOST_REDIRECT = "redirect"
    ALLOW_LIST = "networks"
    BASIC_AUTH = "auth"
    GUARDED = "guarded"
    H2C = "h2c"
    STICKY_PATH = "path"
    """The sticky cookie is limited to the route's path, so that it does not replace that of another route.

    A cookie's path cannot contain a semicolon, so a route with such a path keeps the cookie for `/`.
    """
    ADDRESS = "address"
    """The domain may be an IPv4 address, under which the router also answers its health check."""


class HttpRule(msgspec.Struct, frozen=True, order=True, gc=False):
    """Sends requests to a backend. `key` is matched against the host and path, for example `www.example.com/api/`.

    The other fields are those of the route. `digests` are those of its `basic_auth`.
    """

    key: str
    backend: str
    flags: tuple[RouteFlag, ...] = ()
    route_id: str = ""
    hsts_max_age_s: int = 0
    redirect_host: str = ""
    allowed_networks: tuple[str, ...] = ()
    digests: tuple[str, ...] = ()
    has_auto_redirect: bool = False
    owner: str = ""
    login_salt: str = ""
    rate_limit_per_min: int = 0
    response_timeout_s: int = 0

    @property
    def host(self) -> str:
        return self.key.partition("/")[0]

    @property
    def is_protected(self) -> bool:
        return bool(self.allowed_networks or self.digests) or self.owner == UNKNOWN_OWNER


def http_rules(
    backends: Iterable[tuple[Route, str]], settings: EdgeSettings, policies: Mapping[str, AppPolicy]
) -> tuple[HttpRule, ...]:
    """Return a rule for each name of each HTTP route. `backends` pairs the routes, oldest first, with their backends.

    An alias is omitted if any route has that name as its domain, or if it already serves another domain.
    """
    backends = list(backends)
    domains_by_name = {route.domain.lower(): route.domain.lower() for route, _ in backends}
    flags_by_owner = {owner: _policy_flags(owner, policy) for owner, policy in policies.items()}
    rules: dict[str, HttpRule] = {}
    rules_by_owner: dict[str, list[HttpRule]] = {}
    partners_by_owner: dict[str, set[str]] = {}
    for route, backend in backends:
        partners_by_owner.setdefault(route.owner, set()).update(route.shared_with or ())
        domain = route.domain.lower()
        rule = _rule(route, backend, flags_by_owner.get(route.owner, ()))
        for name in (domain, *filter(is_host_name, host_names(route, settings)[1:])):
            key = name + route.path
            if domains_by_name.setdefault(name, domain) == domain and key not in rules:
                rules[key] = msgspec.structs.replace(rule, key=key)
                rules_by_owner.setdefault(route.owner, []).append(rules[key])
    if UNKNOWN_OWNER in rules_by_owner:  # An unreadable route may be a protected route of any app on its host.
        rules_by_owner = {UNKNOWN_OWNER: list(rules.values())}
    for owner, owner_rules in rules_by_owner.items():
        partner_rules = [rule for partner in partners_by_owner[owner] for rule in rules_by_owner.get(partner, ())]
        rules |= {rule.key: _with_flag(rule, RouteFlag.GUARDED) for rule in _guarded_rules(owner_rules + partner_rules)}
    return tuple(rules.values())


def _policy_flags(owner: str, policy: AppPolicy) -> tuple[RouteFlag, ...]:
    is_set = {
        RouteFlag.MAINTENANCE: policy.is_in_maintenance,
        RouteFlag.ACCESS_LOG: policy.has_access_log and bool(_APP_ID_PATTERN.fullmatch(owner)),
        RouteFlag.CAN_SLEEP: policy.sleep_after_s > 0,
    }
    return tuple(flag for flag in is_set if is_set[flag])


def _rule(route: Route, backend: str, policy_flags: tuple[RouteFlag, ...]) -> HttpRule:
    # A route's own certificate hides any public one. The controller's is pinned, and browsers would reject it.
    is_auto, is_wildcard = route.https_redirect == "auto" and not route.certificate, route.domain.startswith("*.")
    options = (
        (RouteFlag.UNREADABLE, route.service == NO_SERVICE),
        (RouteFlag.HTTPS_ONLY, route.https_redirect == "on"),
        (RouteFlag.HTTPS_IF_CERTIFIED, is_auto and is_wildcard),
        (RouteFlag.HSTS, route.hsts_max_age_s),
        (RouteFlag.HOST_REDIRECT, route.redirect_host),
        (RouteFlag.ALLOW_LIST, route.allowed_networks),
        (RouteFlag.RATE_LIMIT, route.rate_limit_per_min),
        (RouteFlag.RESPONSE_TIMEOUT, route.response_timeout_s),
        (RouteFlag.BASIC_AUTH, route.basic_auth),
        (RouteFlag.H2C, route.backend_protocol == "h2c"),
        (RouteFlag.STICKY_PATH, route.is_sticky and route.path != "/" and ";" not in route.path),
        (RouteFlag.ADDRESS, route.domain[-1:].isdigit()),
    )
    return HttpRule(
        key="",
        backend=backend,
        flags=(*policy_flags, *[flag for flag, is_set in options if is_set]),
        route_id=route.id,
        owner=route.owner,
        hsts_max_age_s=route.hsts_max_age_s,
        redirect_host=route.redirect_host,
        allowed_networks=route.allowed_networks,
        digests=tuple([user.digest for user in route.basic_auth]),
        login_salt=route.login_salt if route.basic_auth else "",
        rate_limit_per_min=route.rate_limit_per_min or 0,
        response_timeout_s=route.response_timeout_s or 0,
        has_auto_redirect=is_auto and not is_wildcard,
    )


def _with_flag(rule: HttpRule, flag: RouteFlag) -> HttpRule:
    return msgspec.structs.replace(rule, flags=(*rule.flags, flag))


def _guarded_rules(rules: Collection[HttpRule]) -> Iterator[HttpRule]:
    """Yield those of the rules whose host has both a protected rule and a rule for a path other than `/`.

    A wildcard and the names below it count as one host, because a request falls through from one to the other.
    """
    if not any(rule.is_protected for rule in rules):
        return
    hosts = {rule.host for rule in rules}
    groups: dict[str, list[HttpRule]] = {}
    for rule in rules:
        labels = rule.host.split(".")
        wildcards = (".".join(("*", *labels[start:])) for start in range(len(labels) - 1, 0, -1))
        groups.setdefault(next((name for name in wildcards if name in hosts), rule.host), []).append(rule)
    for group in groups.values():
        if any(rule.is_protected for rule in group) and any(rule.key != rule.host + "/" for rule in group):
            yield from group


def with_auto_redirects(rules: Iterable[HttpRule], certified_names: frozenset[str]) -> tuple[HttpRule, ...]:
    """Redirect to HTTPS where the route leaves that to the router, and one of `certified_names` covers the host."""
    return tuple(
        _with_flag(rule, RouteFlag.HTTPS_ONLY)
        if rule.has_auto_redirect and not certified_names.isdisjoint(covering_names(rule.host))
        else rule
        for rule in rules
    )


def with_pages(rules: tuple[HttpRule, ...], pages: Mapping[str, AppPages]) -> tuple[HttpRule, ...]:
    """Flag the rules whose owner has a page that they may need. `pages` are keyed by app ID."""

    def flagged(rule: HttpRule) -> HttpRule:
        if rule.owner not in pages or not _APP_ID_PATTERN.fullmatch(rule.owner):
            return rule
        if RouteFlag.MAINTENANCE in rule.flags:
            return _with_flag(rule, RouteFlag.MAINTENANCE_PAGE) if pages[rule.owner].maintenance else rule
        return _with_flag(rule, RouteFlag.ERROR_PAGE) if pages[rule.owner].error else rule

    return tuple(map(flagged, rules)) if pages else rules


def canonical_path(path: str) -> bytes:
    """Return the most lenient reading of a path: decoded, in lowercase, and without parameters or empty segments."""
    decoded = unquote_to_bytes(path).lower().replace(b"\\", b"/")
    return re.sub(rb"/+", b"/", re.sub(rb";[^/]*", b"", decoded))
