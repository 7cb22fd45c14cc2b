"""Render the HTTP frontend. All functions are pure.

Source: HAProxy configuration manual, sections 4.2 and 7.
"""

from __future__ import annotations

from collections.abc import Sequence

from hostd.types.platform import NODE_HEALTH_PATH
from router.haproxy import access_log, hold, latency, options
from router.haproxy.config import CLIENT_KEY, HEADERS_MAX_BYTES, HaproxySettings, connection_limit_rules
from router.haproxy.maps import REQUEST_DEADLINE_KEY, WITHDRAWN_KEY
from router.haproxy.pages import Refusal, error_rules, refuse
from router.haproxy.ports import Descriptors, bind_line
from router.table import UNAVAILABLE_BACKEND, RoutingTable

TRUSTED_HOPS_MAX = 5
"""The number of trusted proxies that a request may have passed through."""
ALT_SVC_MAX_AGE_S = 3600

PROXY_HEADERS = "|".join(
    (
        # A client could list the router's headers here, and a proxy inside the app would then strip them.
        "connection$",
        "http2-settings$",  # It belongs to `Upgrade: h2c`, which is not forwarded.
        "forwarded$|x[-_]forwarded[-_]|x[-_]real[-_]ip$|x[-_]client[-_]ip$|true[-_]client[-_]ip$|x[-_]request[-_]start$",
        "proxy$",  # CGI programs would read it as HTTP_PROXY.
        # gunicorn and Daphne take a part of the path from these. A request for an open route could then reach a path
        # that has a password.
        "script_name$|path_info$|daphne[-_]root[-_]path$",
    )
)
"""Request headers that only the router may set. They are removed from client requests.

Underscores match too, because CGI and WSGI do not distinguish them from dashes.
"""

SAFE_REQUEST_ID_ACL = "{ req.hdr(x-request-id) -m reg ^[A-Za-z0-9_-]{20,200}$ }"
"""An ACL that accepts a client's own request ID if it is safe to log."""

RESERVED_LOCAL_CONNS = 20
"""Connections reserved for this host, because hostd replaces a router that fails its health check."""

_UNMAP_IPV4 = "set-src src,ipmask(32)"
"""A proxy with a dual-stack socket may report an IPv4 client as ::ffff:a.b.c.d. `ipmask` converts that to IPv4."""


def http_sections(table: RoutingTable, settings: HaproxySettings, descriptors: Descriptors) -> list[str]:
    """Render the HTTP frontend and its own backends."""
    return [
        "frontend http",
        *_listeners(settings, descriptors),
        *(_http3_listener(settings, table.http3_hosts) if table.http3_hosts else ()),
        *_connection_rules(settings, table),
        *error_rules(settings),
        *access_log.log_options(),
        f"    monitor-uri {NODE_HEALTH_PATH}",
        f"    monitor fail if {{ str({WITHDRAWN_KEY}),map_str({settings.map_file('settings')}) -m found }}",
        *_stopping_rules(settings),
        *(_proxied_client_rules(settings) if table.trusted_proxies else _direct_client_rules(settings)),
        *_header_rules(settings, has_proxies=bool(table.trusted_proxies)),
        *options.shortcut_rules(settings),
        # Most requests have left the list by now. A rule above costs every request, so add new ones below.
        *_upgrade_rules(),
        *options.challenge_rules(settings),
        *options.lookup_rules(settings),
        *access_log.access_log_rules(),
        *options.option_rules(settings),
        *hold.hold_rules(settings),
        "    use_backend %[var(txn.backend),word(1,|)]",  # The shortcut leaves the route's whole value there.
        "    default_backend unknown-host",
        *latency.response_rules(settings),
        "",
        *latency.table_section(),
        *hold.direct_backends(settings, has_ca=bool(table.ca_pem)),
        f"backend {UNAVAILABLE_BACKEND}",
        "",
        *_unknown_host_backend(settings),
    ]


def _listeners(settings: HaproxySettings, descriptors: Descriptors) -> list[str]:
    return [
        bind_line(descriptors, settings.http_port),
        f"{bind_line(descriptors, settings.https_port)} ssl crt-list {settings.crt_list} alpn h2,http/1.1",
    ]


def _http3_listener(settings: HaproxySettings, hosts: Sequence[str]) -> list[str]:
    """HAProxy binds these UDP sockets itself, because it cannot inherit a socket for QUIC."""
    addresses = ",".join(f"quic{6 if ':' in host else 4}@{host}:{settings.https_port}" for host in hosts)
    alt_svc = f'h3=":{settings.https_port}"; ma={ALT_SVC_MAX_AGE_S}'
    return [
        "    .if feature(QUIC)",
        f"    bind {addresses} name quic v6only ssl crt-list {settings.crt_list} alpn h3",
        f"    http-after-response set-header Alt-Svc '{alt_svc}' if {{ ssl_fc }}",
        "    .endif",
    ]


def _connection_rules(settings: HaproxySettings, table: RoutingTable) -> list[str]:
    """Limit connections. A trusted proxy carries many clients, whose requests are limited instead."""
    remote_connections_max = settings.connections_max - RESERVED_LOCAL_CONNS
    busy_threshold = settings.connections_max * 3 // 4
    lines = [
        "    tcp-request connection set-var(sess.local_addr) dst",
        "    tcp-request connection set-var-fmt(sess.client) %[src]",  # Format the address once per connection.
        "    acl is_local fc_src,strcmp(sess.local_addr) eq 0",
        f"    tcp-request connection reject if {{ fe_conn gt {remote_connections_max} }} !is_local",
    ]
    if table.proxy_protocol_senders:
        # The header is never optional, or a visitor could send one through a balancer that adds none.
        sends_header = "is_balancer !is_local !{ so_name -m str quic }"
        lines += [
            *(f"    acl is_balancer fc_src {network}" for network in table.proxy_protocol_senders),
            f"    tcp-request connection expect-proxy layer4 if {sends_header}",
            f"    tcp-request connection accept if {sends_header}",
        ]
    for network in table.trusted_proxies:
        lines.append(f"    acl is_proxy fc_src {network}")
        lines += [f"    acl trusts_hop_{hop} {_hop(hop)} {network}" for hop in range(1, TRUSTED_HOPS_MAX)]
    if table.trusted_proxies:
        lines += [
            "    tcp-request connection set-var(sess.is_proxy) bool(true) if is_proxy",
            "    tcp-request connection accept if is_proxy",
        ]
    lines += connection_limit_rules(settings, busy_threshold)
    if table.proxy_protocol_senders:
        lines += _balanced_session_rules(settings, table.trusted_proxies, busy_threshold)
    return lines


def _balanced_session_rules(
    settings: HaproxySettings, trusted_proxies: Sequence[str], busy_threshold: int
) -> list[str]:
    """Treat a load balancer's connection as if it came from the address in its PROXY header, which may be a proxy's.

    `fc_src` remains the balancer's address, so no header makes a client local. Source: "The PROXY protocol", section 2.
    """
    return [
        "    tcp-request session accept unless { fc_rcvd_proxy }",
        f"    tcp-request session {_UNMAP_IPV4} if {{ src ::ffff:0:0/96 }}",
        "    tcp-request session set-var-fmt(sess.client) %[src]",
        *(f"    tcp-request session set-var(sess.is_proxy) bool(true) if {{ src {n} }}" for n in trusted_proxies),
        "    tcp-request session accept if { var(sess.is_proxy) -m found }",
        *connection_limit_rules(settings, busy_threshold, "session"),
    ]


def _stopping_rules(settings: HaproxySettings) -> list[str]:
    """Close a connection instead of routing its request, if this process is stopping and its deadline has passed."""
    deadline = f"str({REQUEST_DEADLINE_KEY}),map_str({settings.map_file('settings')})"
    return [
        f"    http-request reject if {{ stopping }} {{ {deadline},set-var(txn.deadline) -m found }} "
        "{ date,sub(txn.deadline) ge 0 }"
    ]


def _hop(number: int) -> str:
    """Return the fetch for an address in `X-Forwarded-For`, counted from the right."""
    return f"req.hdr_ip(x-forwarded-for,-{number})"


def _request_limit_rules(settings: HaproxySettings, condition: str) -> list[str]:
    """Limit a client's concurrent requests where the limit on its connections does not."""
    return [
        f"    http-request track-sc1 {CLIENT_KEY} table h2-sources if {condition}",
        refuse(settings, Refusal.CONCURRENCY_LIMIT, "Retry-After 1")
        + f" if {{ sc1_conn_cur gt {settings.source_connections_max} }}",
    ]


def _direct_client_rules(settings: HaproxySettings) -> list[str]:
    # One HTTP/2 or HTTP/3 connection can carry a hundred concurrent requests, each with its own backend connection.
    return ["    acl is_https ssl_fc", *_request_limit_rules(settings, "{ fc_http_major ge 2 }")]


def _proxied_client_rules(settings: HaproxySettings) -> list[str]:
    """Take the client's address and scheme from a trusted proxy. The client is the rightmost untrusted hop."""
    is_proxied = "{ var(sess.is_proxy) -m found }"
    lines = [
        # With an unbalanced quote, a client could hide the address that the proxy appends.
        refuse(settings, Refusal.INVALID_FORWARDED_FOR)
        + f""" if {is_proxied} {{ req.fhdr(x-forwarded-for) -m sub '"' }}""",
        # HAProxy accepts a port after an IPv4 address, but not after an IPv6 address in brackets.
        rf"    http-request replace-value x-forwarded-for '^\[(.*)\](:[0-9]+)?$' '\1' if {is_proxied}",
    ]
    for hop in range(1, TRUSTED_HOPS_MAX + 1):
        trusts_nearer_hops = " ".join(f"trusts_hop_{nearer_hop}" for nearer_hop in range(1, hop))
        lines.append(f"    http-request set-src {_hop(hop)} if {is_proxied} {trusts_nearer_hops}")
    return [
        *lines,
        f"    http-request {_UNMAP_IPV4} if {is_proxied} {{ src ::ffff:0:0/96 }}",
        "    http-request set-var(txn.scheme) ssl_fc,iif(https,http)",
        "    http-request set-var(txn.port) dst_port",
        *(
            f"    http-request set-var({assignment} if {is_proxied} {{ req.hdr(x-forwarded-proto,1) -i {scheme} }}"
            for scheme, port in (("http", 80), ("https", 443))
            for assignment in (f"txn.scheme) str({scheme})", f"txn.port) int({port})")
        ),
        "    acl is_https var(txn.scheme) -m str https",
        *_request_limit_rules(settings, f"{{ fc_http_major ge 2 }} || {is_proxied}"),
    ]


def _header_rules(settings: HaproxySettings, *, has_proxies: bool) -> list[str]:
    client, scheme, port = (
        ("src", "var(txn.scheme)", "var(txn.port)")
        if has_proxies
        else ("var(sess.client)", "ssl_fc,iif(https,http)", "dst_port")
    )
    # `req.hdrs` copies all headers. `req.len` is a counter, which omits only the four separator bytes of each header.
    is_large = f"{{ req.len gt {HEADERS_MAX_BYTES // 2} }}"
    return [
        f"{refuse(settings, Refusal.LARGE_HEADERS)} if {is_large} {{ req.hdrs,length gt {HEADERS_MAX_BYTES} }}",
        f"    http-request del-header '^({PROXY_HEADERS})' -m reg",
        f"    http-request add-header X-Forwarded-For %[{client}]",
        f"    http-request add-header X-Real-IP %[{client}]",
        "    http-request add-header X-Forwarded-Host %[req.hdr(host)]",
        f"    http-request add-header X-Forwarded-Proto %[{scheme}]",
        f"    http-request add-header X-Forwarded-Port %[{port}]",
        f"    http-request add-header X-Request-Start t=%[{latency.START_TIME_MS}]",
        "    http-request set-header X-Request-Id %[uuid] unless " + SAFE_REQUEST_ID_ACL,
        # Translating a body to HTTP/1.1 must never affect a later request, which may be another visitor's.
        "    http-request add-header Connection close if { fc_http_major ge 2 } { req.hdr_val(content-length) gt 0 }",
    ]


def _upgrade_rules() -> list[str]:
    """Restore the `Connection` header of a request for a protocol upgrade, unless the protocol is h2c."""
    return [
        "    .if version_before(3.0)",  # Requests after this upgrade would bypass all rules. Later versions remove it.
        "    http-request del-header Upgrade if { req.hdr(upgrade) -i h2c }",
        "    .endif",
        "    http-request add-header Connection upgrade if is_upgrade",
    ]


def _unknown_host_backend(settings: HaproxySettings) -> list[str]:
    """Render the backend that returns 404 for unrouted requests and answers the router's health check."""
    address = settings.bind_address or "127.0.0.1"
    return [
        "backend unknown-host",
        # The health check is forwarded from the HTTP port to the TLS port, so it tests both ports.
        "    acl is_health_check path /ping",
        "    acl is_local fc_src,strcmp(sess.local_addr) eq 0",
        f"{refuse(settings, Refusal.NO_ROUTE)} unless is_health_check is_local",
        "    http-request return status 200 if { ssl_fc }",
        f"    http-request set-header Host {address}",
        "    http-reuse never",
        f"    server tls {address}:{settings.https_port} ssl verify none",
        "",
    ]
