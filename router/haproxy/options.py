"""Render the HTTP frontend's rules that find a request's route and enforce its options. All functions are pure.

The rules are the same for all routes. They read each route's options from the maps of `router.haproxy.maps`.

Source: HAProxy configuration manual, sections 4.2 and 7; RFC 3986, section 6.2; RFC 7617; RFC 8555, section 8.3.
"""

from __future__ import annotations

from router.haproxy.config import CLIENT_KEY, RATE_WINDOW_S, STICKY_COOKIE, HaproxySettings
from router.haproxy.maps import RouteField
from router.haproxy.pages import Refusal, refuse
from router.names import WILDCARD_LABELS_MAX
from router.rules import RouteFlag
from router.types import AppPageKind

CHALLENGE_PATH = "/.well-known/acme-challenge/"

_HOST_PATTERN = r"^([a-z0-9_~.-]*|\[[0-9a-f:.]+\])$"
_AMBIGUOUS_PATH_PATTERN = r"^/(/|\\|%2f|%5c)|%[01][0-9a-f]|#|;[^/]*(\\|%2f|%5c)"
"""A path that an app may read as a host name or truncate, or that has a parameter whose end depends on the app."""
_CANONICAL_PATH = r"""url_dec,lower,regsub('\x5c',/,g),regsub(';[^/]*',,g),regsub(/+,/,g)"""
"""The converters that correspond to `router.rules.canonical_path`."""


def has_flag(flag: RouteFlag) -> str:
    """Return an ACL that matches if the request's route has a flag."""
    return f"{{ var(txn.flags) -m sub ,{flag}, }}"


def _quote(text: str) -> str:
    return '"' + text.replace("\\", "\\\\").replace("$", "\\$") + '"'


def _field(field: RouteField) -> str:
    return f"var(txn.route),field({field},|)"


def shortcut_rules(settings: HaproxySettings) -> list[str]:
    """Route an ordinary request with one lookup, and skip all later rules, if no option of its route applies to it.

    The host and path must match a route as they were sent. `lookup_rules` handles all other requests.
    """
    lookup = f"base,concat(/),map_beg({settings.map_file('routes')}),set-var(txn.backend)"
    only_redirects = f"{{ var(txn.backend) -m end |,{RouteFlag.HTTPS_ONLY}, }}"
    return [
        "    acl is_upgrade req.hdr(upgrade) -m found",
        f"    acl is_challenge path_beg {CHALLENGE_PATH}",
        # `base` would misread such a host. HAProxy keeps one Host header, so the index avoids a search for a second.
        "    acl has_delimiter_in_host req.fhdr(host,1) -m sub / ,",
        f"    http-request allow if !is_upgrade !is_challenge !has_delimiter_in_host {{ {lookup} -m beg http- }} "
        f"|| is_https {only_redirects}",
        "    http-request unset-var(txn.backend)",
    ]


def challenge_rules(settings: HaproxySettings) -> list[str]:
    """Answer ACME's HTTP-01 challenges for any host name, without knowing the orders."""
    thumbprint = f"str(thumbprint),map_str({settings.map_file('settings')})"
    return [
        f"    acl has_token path_reg '^{CHALLENGE_PATH}[A-Za-z0-9_-]+$'",
        f"    http-request return status 200 content-type text/plain lf-string %[path,field(4,/)].%[{thumbprint}] "
        f"if is_challenge has_token {{ {thumbprint} -m found }}",
    ]


def lookup_rules(settings: HaproxySettings) -> list[str]:
    """Set `txn.backend`. Requests for a route without flags then skip all later rules. Others also get `txn.flags`."""
    host = r"req.fhdr(host),regsub(':[0-9]*$',),url_dec,lower,regsub('\.$',)"
    return [
        # The router's health check, for local clients. It also works if an app has the host's address as its domain.
        "    acl is_addressed_by_ip req.hdr(host),field(1,:),strcmp(sess.local_addr) eq 0",
        "    http-request allow if { path /ping } is_local is_addressed_by_ip",
        f"    http-request set-var(txn.host) {_quote(host)}",
        refuse(settings, Refusal.INVALID_HOST)
        + f" if {{ req.fhdr(host) -m len gt 0 }} !{{ var(txn.host) -m reg '{_HOST_PATTERN}' }}",
        "    http-request set-var-fmt(txn.path) %[path]/",
        *_cascade("txn.route", settings, "routes", ""),
        "    http-request set-var(txn.backend) var(txn.route),word(1,|)",
        "    http-request allow unless { var(txn.route) -m beg | }",
        f"    http-request set-var(txn.flags) {_field(RouteField.FLAGS)}",
    ]


def _cascade(variable: str, settings: HaproxySettings, map_name: str, condition: str) -> list[str]:
    """Look up `txn.host` and `txn.path`, and then each wildcard that covers the host, until one is found."""
    lookup = f"concat(,txn.path),map_beg({settings.map_file(map_name)})"
    is_missing = f"if {condition} !{{ var({variable}) -m found }}"
    lines = [f"    http-request set-var({variable}) var(txn.host),{lookup} {is_missing}"]
    for label_count in range(1, WILDCARD_LABELS_MAX + 1):
        wildcard = _quote(rf"var(txn.host),regsub('^([^.]+\.){{{label_count}}}',*.),{lookup}")
        lines.append(f"    http-request set-var({variable}) {wildcard} {is_missing}")
    return lines


def option_rules(settings: HaproxySettings) -> list[str]:
    """Render the rules that may answer a request instead of its app. A password is requested only after redirects."""
    return [
        f"    http-request set-var(txn.hsts) {_field(RouteField.HSTS_MAX_AGE)} if {has_flag(RouteFlag.HSTS)} is_https",
        "    http-after-response allow unless { var(txn.flags) -m found }",
        "    http-after-response set-header Strict-Transport-Security max-age=%[var(txn.hsts)] "
        "if { var(txn.hsts) -m found }",
        *_guard_rules(settings),
        refuse(settings, Refusal.UNREADABLE_ROUTE) + f" if {has_flag(RouteFlag.UNREADABLE)}",
        *_allow_list_rules(settings),
        *_redirect_rules(settings),
        _own_page_rule("maintenance", RouteFlag.MAINTENANCE_PAGE),
        refuse(settings, Refusal.MAINTENANCE, "Retry-After 60") + f" if {has_flag(RouteFlag.MAINTENANCE)}",
        *_rate_limit_rules(settings),  # Before the password, so that it also limits guessing.
        *_basic_auth_rules(settings),
        _own_page_rule("error", RouteFlag.ERROR_PAGE),
        *_sticky_path_rules(),
        f"    http-request set-var(txn.timeout_ms) {_field(RouteField.RESPONSE_TIMEOUT_MS)} "
        f"if {has_flag(RouteFlag.RESPONSE_TIMEOUT)}",
        "    .if version_atleast(2.9)",  # The client of a gRPC stream may be quiet for a long time.
        f"    http-request set-timeout client 1h if {has_flag(RouteFlag.H2C)}",
        "    .endif",
    ]


def _own_page_rule(kind: AppPageKind, flag: RouteFlag) -> str:
    """Return the rule after which every refusal has the app's own page."""
    return f"    http-request set-var-fmt(txn.page) %[{_field(RouteField.OWNER)}]:{kind} if {has_flag(flag)}"


def _rate_limit_rules(settings: HaproxySettings) -> list[str]:
    """Refused requests are not counted, so a client that keeps retrying still gets its share."""
    has_limit = has_flag(RouteFlag.RATE_LIMIT)
    is_reached = "{ var(txn.rate_key),table_http_req_rate(request-rates),sub(txn.rate_limit) ge 0 }"
    key = f"%[{_field(RouteField.RATE_COUNTER)}]%[{CLIENT_KEY}]"
    return [
        f"    http-request set-var-fmt(txn.rate_key) {key} if {has_limit}",
        f"    http-request set-var(txn.rate_limit) {_field(RouteField.RATE_LIMIT)} if {has_limit}",
        f"{refuse(settings, Refusal.RATE_LIMIT, f'Retry-After {RATE_WINDOW_S}')} if {has_limit} {is_reached}",
        "    .if version_atleast(2.8)",
        f"    http-request track-sc3 var(txn.rate_key) table request-rates if {has_limit}",
        "    .else",  # Older versions have three counters, so they do not measure the latency of such a route.
        f"    http-request track-sc2 var(txn.rate_key) table request-rates if {has_limit}",
        "    .endif",
    ]


def _sticky_path_rules() -> list[str]:
    """Replace the sticky cookie's path, which HAProxy always sets to `/`."""
    path = _quote(f"{_field(RouteField.KEY)},regsub('^[^/]*',),rtrim(/)")
    return [
        f"    http-request set-var(txn.cookie_path) {path} if {has_flag(RouteFlag.STICKY_PATH)}",
        f"    http-after-response replace-header Set-Cookie '^({STICKY_COOKIE}=[^;]*; path=)/(;.*)' "
        r"'\1%[var(txn.cookie_path)]\2' if { var(txn.cookie_path) -m found }",
    ]


def _guard_rules(settings: HaproxySettings) -> list[str]:
    """Refuse a request if its app might read the path as that of another route. See `router.rules`.

    Some apps decode a path twice, and so read `/%2561dmin` as `/admin`. A path that still has an escape after it was
    decoded is therefore checked again. One that has an escape after the second decoding is refused.

    `url_dec` fails on an invalid escape, and HAProxy then leaves the variable unchanged. The escape is still there, so
    such a path is refused too.
    """
    is_guarded = has_flag(RouteFlag.GUARDED)
    has_escape = f"{is_guarded} {{ var(txn.checked_path) -m reg -i %[0-9a-f]{{2}} }}"
    decode = f"    http-request set-var(txn.checked_path) var(txn.checked_path),url_dec if {is_guarded}"
    refusal = refuse(settings, Refusal.AMBIGUOUS_PATH)
    return [
        f"{refusal} if {is_guarded} !{{ url -m reg -i ^(/|https?://) }}",
        f"    http-request set-var-fmt(txn.checked_path) %[path] if {is_guarded}",
        *_same_route_rules(settings, is_guarded),
        decode,
        *_same_route_rules(settings, has_escape),
        decode,
        f"{refusal} if {has_escape}",
    ]


def _same_route_rules(settings: HaproxySettings, condition: str) -> list[str]:
    """Refuse a request that meets `condition`, unless the canonical form of `txn.checked_path` selects its route."""
    refusal = f"{refuse(settings, Refusal.AMBIGUOUS_PATH)} if {condition}"
    canonical_path = _quote(f"var(txn.checked_path),concat(/),{_CANONICAL_PATH}")
    return [
        f"{refusal} {{ var(txn.checked_path) -m reg -i '{_AMBIGUOUS_PATH_PATTERN}' }}",
        f"{refusal} !{{ var(txn.checked_path),url_dec -m found }}",
        f"    http-request set-var(txn.path) {canonical_path} if {condition}",
        f"{refusal} {{ var(txn.path) -m sub /./ /../ }}",
        f"    http-request set-var-fmt(txn.path) /%[var(txn.path),hex] if {condition}",
        f"    http-request unset-var(txn.canonical_key) if {condition}",
        *_cascade("txn.canonical_key", settings, "canonical", condition),
        f"{refusal} !{{ {_field(RouteField.KEY)},strcmp(txn.canonical_key) eq 0 }}",
    ]


def _allow_list_rules(settings: HaproxySettings) -> list[str]:
    has_list = has_flag(RouteFlag.ALLOW_LIST)
    key = f"%[{_field(RouteField.NETWORK_LIST)}]:%[src,hex,length]:%[src,hex]"
    return [
        f"    http-request set-var-fmt(txn.network_key) {key} if {has_list}",
        refuse(settings, Refusal.ADDRESS_NOT_ALLOWED)
        + f" if {has_list} !{{ var(txn.network_key),map_beg({settings.map_file('networks')}) -m found }}",
    ]


def _redirect_rules(settings: HaproxySettings) -> list[str]:
    """Redirect with status 308, which keeps the method. An app may answer challenges itself, so they are exempt."""
    port = "" if settings.https_port == 443 else f":{settings.https_port}"
    to_https = f"    http-request redirect code 308 location https://%[var(txn.host)]{port}%[pathq] if !is_https"
    to_host = f"://%[{_field(RouteField.REDIRECT_HOST)}]%[pathq] if {has_flag(RouteFlag.HOST_REDIRECT)}"
    is_certified = f"map_str({settings.map_file('certified')}) -m found"
    wildcard = _quote(r"var(txn.host),regsub('^[^.]+',*)")
    return [
        f"    acl is_certified var(txn.host),{is_certified}",
        f"    acl is_certified {wildcard},{is_certified}",
        f"{to_https} {has_flag(RouteFlag.HTTPS_ONLY)} !is_challenge",
        f"{to_https} {has_flag(RouteFlag.HTTPS_IF_CERTIFIED)} is_certified !is_challenge",
        f"    http-request redirect code 308 location https{to_host} is_https",
        f"    http-request redirect code 308 location http{to_host}",
    ]


def _basic_auth_rules(settings: HaproxySettings) -> list[str]:
    """Compare the result of `router.settings.basic_auth_digest`, and keep the credentials from the app."""
    has_auth = has_flag(RouteFlag.BASIC_AUTH)
    key = f"%[{_field(RouteField.ROUTE_ID)}]:%[{_field(RouteField.LOGIN_SALT)},concat(,txn.credentials),sha2(256),hex]"
    is_basic = "{ req.fhdr(authorization) -m reg -i '^basic +[^ ]+$' }"
    return [
        f"""    http-request set-var(txn.credentials) "req.fhdr(authorization),word(2,' ')" if {has_auth} {is_basic}""",
        f"    http-request set-var-fmt(txn.user_key) {key} if {{ var(txn.credentials) -m found }}",
        refuse(settings, Refusal.PASSWORD_REQUIRED, """WWW-Authenticate 'Basic realm="Restricted", charset="UTF-8"'""")
        + f" if {has_auth} !{{ var(txn.user_key),map_str({settings.map_file('users')}) -m found }}",
        f"    http-request del-header Authorization if {has_auth}",
    ]
