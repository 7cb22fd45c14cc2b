"""Writes HAProxy's configuration and maps from a table; pure.

HAProxy 2.6 (Debian 12) to 3.0 (Debian 13). Source: its configuration manual, sections 4 and 5, management manual 9.3.
TLS is Mozilla's intermediate profile, guideline 6.0 of April 2026.
"""

from __future__ import annotations

import base64
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from router.table import WILDCARD_LABELS_MAX, Backend, Server, Table, has_wildcards

SERVER_OPTIONS = "pool-max-conn -1 pool-purge-delay 500ms"
"""Idle pooled connections of a removed server go within half a second: hostd waits for them before it signals."""

TOLD_BY_US = "|".join(
    (
        "connection$",  # what it names, a proxy inside an app would remove: our own headers, if the client may choose
        "forwarded$|x[-_]forwarded[-_]|x[-_]real[-_]ip$|x[-_]client[-_]ip$|true[-_]client[-_]ip$|x[-_]request[-_]start$",
        "proxy$",  # CGI programs would take it for their HTTP_PROXY
    )
)
"""Headers by which apps learn of the client and its request: the edge says that, nobody else. Underscores, too: CGI and
WSGI take them for dashes."""

SAFE_ID = "{ req.hdr(x-request-id) -m reg ^[A-Za-z0-9_-]{20,200}$ }"
"""A client may number its requests itself, with what breaks no log."""

LITTLE = 64
"""So many connections an address may have while most are taken: a handful of clients cannot have them all."""

KEPT = 20
"""So many connections are left to this host itself: hostd replaces a router that does not answer its check."""

SOURCE = "src,ipmask(32,64)"
"""Who a client is: an IPv6 one can choose among all the addresses of its /64."""

NOT_FOUND = "No app is routed here.\\nAdd a route: flynn route add http DOMAIN\\n"
UNAVAILABLE = """HTTP/1.0 503 Service Unavailable\r
Content-Type: text/plain\r
Cache-Control: no-store\r
Retry-After: 2\r
Connection: close\r
\r
The app is routed here, but no instance of it is up.\r
See: flynn ps, flynn log, and flynn scale web=1 if it was never scaled.\r
"""


CIPHERS = ":".join(
    f"ECDHE-{key}-{cipher}"
    for cipher in ("AES128-GCM-SHA256", "AES256-GCM-SHA384", "CHACHA20-POLY1305")
    for key in ("ECDSA", "RSA")
)
CIPHERSUITES = "TLS_AES_128_GCM_SHA256:TLS_AES_256_GCM_SHA384:TLS_CHACHA20_POLY1305_SHA256"
CURVES = "X25519:prime256v1:secp384r1"

SPARES = tuple(f"spare-{number}" for number in range(32))
"""Empty backends, for services that get their first route at run time: only a reload can make new ones."""

OLD_PROCESS_S = 900
"""How long connections may outlive a reload: long enough for a large download, and clients of WebSockets come again."""


@dataclass(frozen=True)
class Settings:
    """Where HAProxy listens, where its files are, and how many clients it takes. `user` empty: stay who we are.

    `source_connections_max` is for one client address, which may be a whole office or a proxy.
    """

    directory: Path
    http_port: int = 80
    https_port: int = 443
    bind_address: str = ""
    user: str = ""
    connections_max: int = 4000
    source_connections_max: int = 1000

    @property
    def socket(self) -> Path:
        return self.directory / "haproxy.sock"

    @property
    def config_file(self) -> Path:
        return self.directory / "haproxy.cfg"

    @property
    def map_file(self) -> Path:
        return self.directory / "routes.map"

    @property
    def crt_list(self) -> Path:
        return self.directory / "crt-list.txt"

    @property
    def ca_file(self) -> Path:
        return self.directory / "cluster-ca.crt"

    @property
    def unavailable_file(self) -> Path:
        return self.directory / "503.http"


def _quoted(text: str) -> str:
    return '"' + text.replace("\\", "\\\\") + '"'


def render_map(table: Table) -> str:
    """One line a rule: `host/path/ backend`."""
    return "".join(f"{rule.key} {rule.backend}\n" for rule in table.http)


def _global(settings: Settings, descriptors: Mapping[int, int]) -> list[str]:
    user = [f"    user {settings.user}", f"    group {settings.user}"] if settings.user else []
    return [
        "global",
        "    log stdout format raw local0 warning",
        f"    stats socket {settings.socket} mode 600 level admin",
        "    stats timeout 1m",
        # an inherited socket's number has to be below the count of files that HAProxy expects to need: this adds to it
        f"    stats maxconn {max(descriptors.values()) + 1}",
        f"    hard-stop-after {OLD_PROCESS_S}s",
        f"    maxconn {settings.connections_max}",
        f"    ssl-default-bind-ciphers {CIPHERS}",
        f"    ssl-default-bind-ciphersuites {CIPHERSUITES}",
        "    .if openssl_version_atleast(3.5.0)",  # an older one refuses a name that it does not know
        f"    ssl-default-bind-curves X25519MLKEM768:{CURVES}",
        "    .else",
        f"    ssl-default-bind-curves {CURVES}",
        "    .endif",
        "    ssl-default-bind-options prefer-client-ciphers ssl-min-ver TLSv1.2 no-tls-tickets",
        # Sessions that may be resumed, held in memory from the start: the default of 20000 takes 4.8 MiB (measured).
        "    tune.ssl.cachesize 2000",
        "    httpclient.ssl.verify none",  # we never use HAProxy's own client, for which it would load all public CAs
        *user,
        "",
        "defaults",
        "    log global",
        "    mode http",
        "    option dontlognull",
        "    option dontlog-normal",
        "    log-format %B",  # without one it writes a line for every request, and only then finds that nobody wants it
        "    option redispatch 1",
        "    retries 3",
        "    retry-on conn-failure",  # nothing was sent yet: the only retry that is always safe
        "    timeout connect 3s",
        "    timeout client 75s",
        "    timeout client-fin 10s",
        "    timeout server 5m",
        "    timeout http-request 5s",
        "    .if version_atleast(2.9)",
        "    timeout client-hs 5s",  # before, an unfinished TLS handshake has the 75 s of `timeout client`
        "    .endif",
        "    option http-ignore-probes",  # browsers open connections in advance: no 408 into those
        "    option abortonclose",  # a client that has gone takes its request with it
        *(f"    option {side}tcpka" for side in ("cli", "srv")),  # who vanished without a word is noticed, too
        *(f"    clitcpka-{what}" for what in ("idle 60s", "intvl 10s", "cnt 6")),
        *(f"    srvtcpka-{what}" for what in ("idle 4s", "intvl 2s", "cnt 3")),  # as soon as a lost host's lease ends
        "    timeout http-keep-alive 75s",
        "    option idle-close-on-response",  # else a reload closes idle connections, and their next request fails
        "    timeout tunnel 1h",
        "    timeout queue 30s",
        f"    errorfile 503 {settings.unavailable_file}",
        "",
    ]


def _sources() -> list[str]:
    """Count what each address has open, over all ports."""
    table = "    stick-table type ipv6 size 100k expire 1m store conn_cur"
    return ["backend sources", table, "", "backend h2-sources", table, ""]


def _admission(settings: Settings, crowd: int) -> list[str]:
    """Bound what one address has open, more strictly while the port has a crowd: few addresses cannot take it all."""
    return [
        f"    tcp-request connection track-sc0 {SOURCE} table sources",
        f"    tcp-request connection reject if {{ sc0_conn_cur gt {settings.source_connections_max} }}",
        f"    tcp-request connection reject if {{ sc0_conn_cur gt {LITTLE} }} {{ fe_conn gt {crowd} }}",
    ]


def _frontend(table: Table, settings: Settings, descriptors: Mapping[int, int]) -> list[str]:
    find = f"map_beg({settings.map_file})"
    missing = "!{ var(txn.backend) -m found }"
    most = settings.source_connections_max
    tls = f"ssl crt-list {settings.crt_list} alpn h2,http/1.1"
    lines = [
        "frontend http",
        f"    bind fd@{descriptors[settings.http_port]}",
        f"    bind fd@{descriptors[settings.https_port]} {tls}",
        "    tcp-request connection set-var(sess.own) dst",
        "    tcp-request connection set-var-fmt(sess.client) %[src]",  # written out once, not for every request
        "    acl is_own src,strcmp(sess.own) eq 0",
        f"    tcp-request connection reject if {{ fe_conn gt {settings.connections_max - KEPT} }} !is_own",
        *_admission(settings, settings.connections_max * 3 // 4),
        # over HTTP/2 one connection asks for a hundred things at a time, each of which may need one to an app
        f"    http-request track-sc1 {SOURCE} table h2-sources if {{ fc_http_major 2 }}",
        f"    http-request deny deny_status 429 if {{ fc_http_major 2 }} {{ sc1_conn_cur gt {most} }}",
        f"    http-request del-header '^({TOLD_BY_US})' -m reg",
        "    http-request add-header Connection upgrade if { req.hdr(upgrade) -m found }",
        "    http-request add-header X-Forwarded-For %[var(sess.client)]",
        "    http-request add-header X-Forwarded-Host %[req.hdr(host)]",
        "    http-request add-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]",
        "    http-request add-header X-Forwarded-Port %[dst_port]",
        "    http-request add-header X-Request-Start t=%[date(0,ms)]",
        "    http-request set-header X-Request-Id %[uuid] unless " + SAFE_ID,
        # nearly every request is found as it was written; the others need their host without port and capitals
        f"    http-request set-var(txn.backend) base,concat(/),{find}",
        "    http-request allow if { var(txn.backend) -m found }",
        "    http-request set-var(txn.host) req.hdr(host),field(1,:),lower",
        "    http-request set-var(txn.path) path,concat(/)",
        f"    http-request set-var(txn.backend) var(txn.host),concat(,txn.path),{find}",
    ]
    if has_wildcards(table):
        for labels in range(1, WILDCARD_LABELS_MAX + 1):
            wild = r"var(txn.host),regsub('^([^.]+\.){" + str(labels) + "}','*.'),concat(,txn.path)"
            lines += [
                f"    http-request set-var(txn.wild) {_quoted(wild)} if {missing}",
                f"    http-request set-var(txn.backend) var(txn.wild),{find} if {missing}",
            ]
    address = settings.bind_address or "127.0.0.1"
    return [
        *lines,
        # the router's own check, for this host alone, also where an app has the host's address as its domain
        "    acl is_check path /ping",
        "    acl is_by_address req.hdr(host),field(1,:),strcmp(sess.own) eq 0",
        "    use_backend unknown-host if is_check is_own is_by_address",
        "    use_backend %[var(txn.backend)]",
        "    default_backend unknown-host",
        "",
        "backend unknown-host",
        # the check goes on from the HTTP port to the TLS port, so it needs both
        "    acl is_check path /ping",
        "    acl is_own src,strcmp(sess.own) eq 0",
        f'    http-request return status 404 content-type text/plain string "{NOT_FOUND}" unless is_check is_own',
        "    http-request return status 200 if { ssl_fc }",
        f"    http-request set-header Host {address}",
        "    http-reuse never",
        f"    server tls {address}:{settings.https_port} ssl verify none",
        "",
    ]


def options_of(server: Server, settings: Settings) -> str:
    """Return what HAProxy has to know of a server beside its address, in its configuration or at run time."""
    proxy = " send-proxy-v2 proxy-v2-options unique-id" if server.has_proxy_header else ""
    tls = f" ssl verify required ca-file {settings.ca_file} verifyhost {server.tls_name}" if server.tls_name else ""
    return SERVER_OPTIONS + proxy + tls


def _signed_source(token: str) -> str:
    """Return the log format of the client's address signed with `token`; the token itself is never sent."""
    return f"%[src,hmac(sha256,{base64.b64encode(token.encode()).decode()}),hex]"


def _cluster_ca(settings: Settings) -> list[str]:
    """Load the CA bundle at the start: a server that is added at run time can only use files that are loaded."""
    server = f"    server unused 127.0.0.1:1 disabled ssl verify required ca-file {settings.ca_file}"
    return ["backend cluster-ca", server, ""]


def _backend(backend: Backend, settings: Settings) -> list[str]:
    lines = [f"backend {backend.name}", f"    mode {backend.mode}", "    balance roundrobin"]
    if backend.mode == "http":
        lines.append("    http-reuse safe")
    if backend.mode == "tcp":
        lines += ["    timeout server 1h"]
    if backend.is_sticky:
        # made of the server's address, so that servers can come at run time
        lines += [
            f"    dynamic-cookie-key {backend.name}",
            "    cookie _backend insert indirect nocache httponly dynamic",
        ]
    lines += [f"    server {s.name} {s.host}:{s.port} {options_of(s, settings)}" for s in backend.servers]
    return [*lines, ""]


def render(table: Table, settings: Settings, descriptors: Mapping[int, int]) -> str:
    """Write the whole configuration file; `descriptors` has the listening socket of each port."""
    lines = _global(settings, descriptors) + _sources() + _frontend(table, settings, descriptors)
    for rule in table.tcp:
        lines += [
            f"frontend tcp-{rule.port}",
            f"    bind fd@{descriptors[rule.port]}",
            "    mode tcp",
            *_admission(settings, settings.connections_max // 8),
            "    timeout client 1h",
            *([f"    unique-id-format {_signed_source(rule.proxy_token)}"] if rule.proxy_token else []),
            f"    default_backend {rule.backend}",
            "",
        ]
    for backend in (*table.backends, *(Backend(name, "", "http", False, ()) for name in SPARES)):
        lines += _backend(backend, settings)
    if table.ca_pem:
        lines += _cluster_ca(settings)
    return "\n".join(lines)
