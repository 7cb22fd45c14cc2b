"""HAProxy's settings, and the parts of its configuration that all frontends share. All functions are pure.

Supports HAProxy 2.6 (Debian 12) to 3.0 (Debian 13). TLS follows Mozilla's intermediate profile, guideline 6.0 of
April 2026.

Source: HAProxy configuration manual, sections 4 and 5; management manual, section 9.3.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from pathlib import Path

from router.haproxy.ports import Descriptors, all_descriptors
from router.table import Backend, BackendServer
from router.types import RESPONSE_TIMEOUT_S

SERVER_OPTIONS = "pool-max-conn -1 pool-purge-delay 500ms"
"""Close a removed server's idle connections within half a second. hostd waits for that before it signals the job."""

MAX_CONNS_PER_IP_UNDER_LOAD = 64
"""The connection limit per address when a frontend is busy, so that a few clients cannot take every connection."""

CLIENT_KEY = "src,ipmask(32,64)"
"""The key that identifies a client. An IPv6 client can use any address in its /64."""

RATE_WINDOW_S = 60
"""The period of a route's rate limit."""

COMPRESSED_TYPES = (
    *("text/html", "text/css", "text/plain", "text/javascript", "text/xml", "text/csv", "text/markdown"),
    *("application/javascript", "application/json", "application/xml", "application/wasm", "image/svg+xml"),
    *(f"application/{name}+json" for name in ("ld", "manifest", "vnd.api", "graphql-response")),
    *(f"application/{name}+xml" for name in ("xhtml", "rss", "atom")),
)
"""Prefixes of `Content-Type`. Server-sent events and gRPC are left out on purpose."""

CIPHERS = ":".join(
    f"ECDHE-{key}-{cipher}"
    for cipher in ("AES128-GCM-SHA256", "AES256-GCM-SHA384", "CHACHA20-POLY1305")
    for key in ("ECDSA", "RSA")
)
CIPHERSUITES = "TLS_AES_128_GCM_SHA256:TLS_AES_256_GCM_SHA384:TLS_CHACHA20_POLY1305_SHA256"
CURVES = "X25519:prime256v1:secp384r1"

ALGORITHMS = {"round_robin": "roundrobin", "least_connections": "leastconn", "random": "random"}

H2C_SERVER_OPTIONS = "proto h2 ws h1"
"""WebSockets use HTTP/1.1, because few servers accept them over HTTP/2 (RFC 8441)."""

STICKY_COOKIE = "_backend"

RESPONSE_TIMEOUT_RULE = "    http-request set-timeout server var(txn.timeout_ms) if { var(txn.timeout_ms) -m found }"
"""Apply the route's own timeout, which the frontend has looked up. HAProxy accepts this rule only in a backend."""

PROXY_HEADER_OPTIONS = {
    "off": "",
    "v1": " send-proxy",
    "v2": " send-proxy-v2",
    "signed": " send-proxy-v2 proxy-v2-options unique-id",
}

CLIENT_CONNECTION_OPTIONS = (
    "    timeout client-fin 10s",
    "    option clitcpka",  # Detect peers that disappear without closing the connection.
    "    clitcpka-idle 60s",
    "    clitcpka-intvl 10s",
    "    clitcpka-cnt 6",
)

HEADERS_MAX_BYTES = 32 * 1024
"""The limit for a request's headers. Larger ones get status 431."""
BUFFER_BYTES = 48 * 1024
"""HAProxy can only answer 431 to a request that fits into a buffer. It answers 400 to larger ones."""
CACHED_BUFFER_COUNT = 96
"""The size of each thread's cache of freed memory. Buffers that overflow it also evict the small objects."""


@dataclass(frozen=True)
class HaproxySettings:
    """HAProxy's listeners, files and connection limits. If `user` is empty, HAProxy does not switch users.

    `source_connections_max` applies to one client address, which may be a whole office or a proxy.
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
    def hold_socket(self) -> Path:
        return self.directory / "hold.sock"

    @property
    def hold_script(self) -> Path:
        return self.directory / "hold.lua"

    @property
    def config_file(self) -> Path:
        return self.directory / "haproxy.cfg"

    def map_file(self, name: str) -> Path:
        return self.directory / f"{name}.map"

    @property
    def tcp_script(self) -> Path:
        return self.directory / "tcp.lua"

    @property
    def tls_terminator_name(self) -> str:
        """The name of an abstract Unix socket. An unprivileged HAProxy could not reach a socket in `directory`."""
        return "router-tls-" + hashlib.sha256(bytes(self.directory)).hexdigest()[:32]

    @property
    def crt_list(self) -> Path:
        return self.directory / "crt-list.txt"

    @property
    def tcp_crt_list(self) -> Path:
        return self.directory / "tcp-crt-list.txt"

    @property
    def ca_file(self) -> Path:
        return self.directory / "cluster-ca.crt"


def global_section(settings: HaproxySettings, descriptors: Descriptors) -> list[str]:
    """Render the `global` section."""
    user_lines = [f"    user {settings.user}", f"    group {settings.user}"] if settings.user else []
    return [
        "global",
        "    log stdout len 2048 format raw local0 warning",
        f"    stats socket {settings.socket} mode 600 level admin",
        "    stats timeout 1m",
        # Inherited descriptors must be below HAProxy's computed descriptor limit. This setting raises that limit.
        f"    stats maxconn {max(all_descriptors(descriptors)) + 1}",
        f"    tune.bufsize {BUFFER_BYTES}",
        "    .if version_atleast(2.8)",
        f"    tune.memory.hot-size {CACHED_BUFFER_COUNT * BUFFER_BYTES}",
        "    .endif",
        "    tune.pattern.cache-size 0",  # Every pattern is in a tree or alone, so this cache would only cost time.
        f"    maxconn {settings.connections_max}",
        "    maxcompcpuusage 80",  # Stop compressing before one app's responses delay the others'.
        "    .if version_atleast(2.8)",
        "    tune.stick-counters 4",
        "    .endif",
        f"    ssl-default-bind-ciphers {CIPHERS}",
        f"    ssl-default-bind-ciphersuites {CIPHERSUITES}",
        "    .if openssl_version_atleast(3.5.0)",  # Older versions reject unknown curve names.
        f"    ssl-default-bind-curves X25519MLKEM768:{CURVES}",
        "    .else",
        f"    ssl-default-bind-curves {CURVES}",
        "    .endif",
        "    ssl-default-bind-options prefer-client-ciphers ssl-min-ver TLSv1.2 no-tls-tickets",
        # The session cache is allocated at startup. The default of 20000 entries takes 4.8 MiB (measured).
        "    tune.ssl.cachesize 2000",
        "    httpclient.ssl.verify none",  # HAProxy's HTTP client is unused, and would otherwise load all public CAs.
        f"    lua-load {settings.hold_script}",
        *user_lines,
        "",
    ]


def http3_section() -> list[str]:
    """Render the global settings that QUIC needs."""
    return [
        "global",
        "    .if feature(QUIC_OPENSSL_COMPAT)",
        "    limited-quic",
        "    .endif",
        "    .if feature(QUIC) && feature(LINUX_CAP)",
        "    setcap cap_net_bind_service",  # A connection survives a reload only if it can bind its own socket.
        "    .endif",
        "",
    ]


def defaults_section() -> list[str]:
    """Render the timeouts and options that all but the TCP routes' frontends inherit."""
    return [
        "defaults",
        "    log global",
        "    mode http",
        "    option dontlognull",
        "    option dontlog-normal",
        "    log-format %B",  # The default format is built for every request, even if the line is then discarded.
        "    option redispatch 1",
        "    retries 3",
        "    retry-on conn-failure",  # Nothing has been sent yet, so this retry is always safe.
        "    timeout connect 3s",
        "    timeout client 75s",
        *CLIENT_CONNECTION_OPTIONS,
        f"    timeout server {RESPONSE_TIMEOUT_S}s",
        "    timeout http-request 5s",
        "    .if version_atleast(2.9)",
        "    timeout client-hs 5s",  # Older versions allow a TLS handshake the 75 s of `timeout client`.
        "    .endif",
        "    option http-ignore-probes",  # Do not send 408 on connections that browsers open in advance.
        "    option abortonclose",  # Abort a request when its client disconnects.
        "    option srvtcpka",
        "    srvtcpka-idle 4s",  # Detect a lost host about as soon as its lease expires.
        "    srvtcpka-intvl 2s",
        "    srvtcpka-cnt 3",
        "    timeout http-keep-alive 75s",
        # Otherwise a reload closes idle connections, and their next request fails.
        "    option idle-close-on-response",
        "    timeout tunnel 1h",
        "    timeout queue 30s",
        "",
    ]


def source_tables() -> list[str]:
    """Render the stick tables that count each address's connections across all ports, and its requests per route."""
    table = "    stick-table type ipv6 size 100k expire 1m store conn_cur"
    rates = (
        f"    stick-table type string len 64 size 100k expire {RATE_WINDOW_S}s store http_req_rate({RATE_WINDOW_S}s)"
    )
    return ["backend sources", table, "", "backend h2-sources", table, "", "backend request-rates", rates, ""]


def connection_limit_rules(settings: HaproxySettings, busy_threshold: int, stage: str = "connection") -> list[str]:
    """Limit connections per address, more strictly while the frontend has more than `busy_threshold` of them.

    The address from a PROXY header is known only in the `stage` "session".
    """
    is_busy = f"{{ fe_conn gt {busy_threshold} }}"
    return [
        f"    tcp-request {stage} track-sc0 {CLIENT_KEY} table sources",
        f"    tcp-request {stage} reject if {{ sc0_conn_cur gt {settings.source_connections_max} }}",
        f"    tcp-request {stage} reject if {{ sc0_conn_cur gt {MAX_CONNS_PER_IP_UNDER_LOAD} }} {is_busy}",
    ]


def tls_options(name: str, settings: HaproxySettings) -> str:
    """Return the server options that require a certificate for `name` from the cluster's CA."""
    return f"ssl verify required ca-file {settings.ca_file} verifyhost {name}"


def server_options(server: BackendServer, settings: HaproxySettings) -> str:
    """Return a server's options, for the configuration file or the runtime API."""
    proxy = PROXY_HEADER_OPTIONS[server.proxy_header]
    tls = f" {tls_options(server.tls_name, settings)}" if server.tls_name else ""
    return SERVER_OPTIONS + proxy + tls + (f" {H2C_SERVER_OPTIONS}" if server.protocol == "h2c" else "")


def cluster_ca_backend(settings: HaproxySettings) -> list[str]:
    """Load the CA bundle at startup, because a server added at run time can use only files that are already loaded."""
    server = f"    server unused 127.0.0.1:1 disabled ssl verify required ca-file {settings.ca_file}"
    return ["backend cluster-ca", server, ""]


def backend_section(backend: Backend, settings: HaproxySettings) -> list[str]:
    """Render a backend and its servers."""
    lines = [f"backend {backend.name}", f"    mode {backend.mode}", f"    balance {ALGORITHMS[backend.balance]}"]
    # Otherwise every reload would log a line for each route and spare. Requests are logged by the frontend.
    lines += ["    no log"]
    if backend.mode == "http":
        lines += ["    http-reuse safe", RESPONSE_TIMEOUT_RULE]
    else:
        lines += ["    no option abortonclose"]  # A TCP client that has finished sending may still expect a reply.
    if backend.mode == "tcp" or backend.protocol == "h2c":  # A gRPC stream may be quiet for a long time.
        lines += ["    timeout server 1h"]
    if backend.is_compressed:  # HAProxy cannot decide this by a rule, without hiding `Accept-Encoding` from the app.
        lines += [
            "    compression algo gzip",
            f"    compression type {' '.join(COMPRESSED_TYPES)}",
            "    option http-no-delay",  # Otherwise the kernel holds each part of a streamed page for 200 ms.
            "    http-response del-header Accept-Ranges if { res.comp }",  # A range counts uncompressed bytes.
        ]
    if backend.is_sticky:
        # The cookie is derived from the server's address, so it is the same for all routes and routers.
        lines += [
            "    dynamic-cookie-key sticky",
            f"    cookie {STICKY_COOKIE} insert indirect nocache httponly dynamic",
        ]
    lines += [f"    server {s.name} {s.host}:{s.port} {server_options(s, settings)}" for s in backend.servers]
    return [*lines, ""]
