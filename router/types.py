"""Routes, certificates and the settings that all routers share."""

from __future__ import annotations

from typing import Literal

import msgspec

UDP_ROUTES_MAX = 64
RATE_LIMIT_MAX_PER_MIN = 1_000_000
RESPONSE_TIMEOUT_S = 300
"""How long an app may be silent before or during a response, unless its route has another limit."""
RESPONSE_TIMEOUT_MAX_S = 3600
"""The longest limit that a route can have. gRPC routes have it by default."""
REPORTED_SERVICES_MAX = 4000
"""Keeps a load report below the store's limit for a value. A record per app would cost a write per app and interval."""
LOAD_CHANGES_SUFFIX = ".changes"
"""Ends the name of a load report whose entries replace those of the report without the suffix."""
LOAD_INTERVAL_S = 2.0
"""How often a router measures the load."""
PAGE_MAX_BYTES = 32 * 1024
"""The limit for an app's own page. With its headers, it must fit into one of HAProxy's buffers."""
ACME_REQUEST_PATH = "/run/secrets/acme.json"
"""The file with the job's `AcmeJobRequest`."""
CERTIFICATE_PROBLEM_PREFIX = "certificate/"
"""Followed by a host name, this takes the place of a route ID for a problem with that name's certificate."""
UNKNOWN_OWNER = "?"
"""The owner of a `placeholder_route`."""
NO_SERVICE = "?"
"""A service name that no instance can register."""

RouteKind = Literal["http", "tcp", "udp"]
BackendProtocol = Literal["http1", "h2c"]
Balance = Literal["round_robin", "least_connections", "random"]
HttpsRedirect = Literal["auto", "on", "off"]
ProxyProtocol = Literal["off", "v1", "v2"]
TlsMode = Literal["off", "terminate", "passthrough"]
AppPageKind = Literal["error", "maintenance"]
CertificateSource = Literal["cluster_ca", "acme", "custom"]
AcmeErrorKind = Literal["", "precheck", "unavailable", "refused"]
"""The name is not ready for an order, a CA or DNS server did not work, or a CA rejected the order."""


class BasicAuthUser(msgspec.Struct, frozen=True, kw_only=True):
    """A login for HTTP basic authentication (RFC 7617). `digest` comes from `router.settings.basic_auth_digest`."""

    username: str
    digest: str


class Route(msgspec.Struct, frozen=True, kw_only=True):
    """A route to a service. `owner` is the ID of the app that it belongs to.

    An `http` route has a `domain`, which may be a wildcard such as `*.example.com`, and a `path` that starts and ends
    with `/`. `certificate` and `private_key` are PEM. They take precedence over the domain's `CertificateRecord`.

    A `tcp` or `udp` route has a `port`. A `tcp` route with a `tls_mode` also has a `domain`, which selects it by SNI
    among the routes on that port. With a `proxy_token` (hex), each connection starts with a PROXY protocol v2
    header. The header carries the client's address, and as its unique ID the HMAC-SHA256 of that address, keyed with
    the token.
    """

    id: str
    kind: RouteKind
    service: str
    owner: str = ""
    domain: str = ""
    path: str = "/"
    port: int = 0
    is_sticky: bool = False
    certificate: str = ""
    private_key: str = ""
    proxy_token: str = ""
    created_at: float = 0
    balance: Balance = "round_robin"
    backend_protocol: BackendProtocol = "http1"
    """`h2c` is HTTP/2 without TLS, which gRPC requires."""
    https_redirect: HttpsRedirect = "auto"
    """`auto` redirects once the host name has a certificate record from an ACME CA or from the user, unless the route
    has its own `certificate`."""
    hsts_max_age_s: int = 0
    redirect_host: str = ""
    """If set, requests are redirected to this host instead of being forwarded."""
    basic_auth: tuple[BasicAuthUser, ...] = ()
    inherited_salt: str = ""
    """The `login_salt` of the route from which `basic_auth` was copied, if it was."""
    allowed_networks: tuple[str, ...] = ()
    """Networks in CIDR notation. If there are any, other clients are refused."""
    proxy_protocol: ProxyProtocol = "off"
    tls_mode: TlsMode = "off"
    is_compressed: bool | msgspec.UnsetType = msgspec.UNSET
    """Whether the routers compress text responses with gzip."""
    rate_limit_per_min: int | msgspec.UnsetType = msgspec.UNSET
    """The requests per minute that each router admits from one IPv4 address or IPv6 /64."""
    response_timeout_s: int | msgspec.UnsetType = msgspec.UNSET
    """How long the app may be silent before or during a response. It does not apply to an open WebSocket."""
    shared_with: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    """The IDs of the other apps that had a route for this name when an admin of all of them added or moved this one."""

    @property
    def terminates_tls(self) -> bool:
        """Whether the routers decrypt this route's connections, and so need a certificate for its names."""
        return self.kind == "http" or self.tls_mode == "terminate"

    @property
    def login_salt(self) -> str:
        """The salt of the digests in `basic_auth`."""
        return self.inherited_salt or self.id

    @property
    def pem(self) -> str:
        """The certificate and its private key as a single PEM bundle."""
        return f"{self.certificate.strip()}\n{self.private_key.strip()}\n"


class RouteStatus(Route, frozen=True, kw_only=True):
    """A route and its status. `problem` explains why a router cannot serve it as configured."""

    problem: str = ""


class AppPolicy(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Settings that apply to all routes of an app."""

    is_in_maintenance: bool = False
    has_access_log: bool = False
    sleep_after_s: float = 0
    """If positive, the app is stopped after this long without a request, and routers hold requests until it is up."""
    reports_load: bool = False
    """Whether routers report the app's concurrent requests even if it cannot sleep. Autoscaling needs this."""


class AppPages(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The HTML that routers send while an app does not answer, or is in maintenance. Empty means the default page."""

    error: str = ""
    maintenance: str = ""


class SleepState(msgspec.Struct, frozen=True, kw_only=True):
    """The state of an app that can sleep and is not simply awake. A router deletes it to wake the app.

    `draining`: routers hold the app's requests, but its jobs still run. `asleep`: its web processes are stopped.
    `failing`: it is awake, but no web process comes up, so routers refuse requests instead of holding them.
    """

    phase: Literal["draining", "asleep", "failing"]


DRAINING, ASLEEP, FAILING = SleepState(phase="draining"), SleepState(phase="asleep"), SleepState(phase="failing")


class ServiceLoad(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One router's traffic to a service. A WebSocket or a connection on a TCP route counts as one request."""

    app_id: str
    concurrent_requests: int = 0
    """The requests in progress when the router last polled HAProxy, including those that it holds."""
    request_count: int = 0
    """A counter that grows with every request. A reload of HAProxy resets it."""


class LoadReport(msgspec.Struct, frozen=True, kw_only=True):
    """One router's load by service name, for the awake apps that have `sleep_after_s` or `reports_load`."""

    host_ip: str
    services: dict[str, ServiceLoad] = {}


class EdgeSettings(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Cluster-wide settings of the routers."""

    domain: str = ""
    """The cluster's domain. An app's default route is `APP.DOMAIN`."""
    alias_domains: tuple[str, ...] = ()
    """A route for `NAME.DOMAIN` also serves `NAME.ALIAS`, unless another route has that name."""
    previous_domains: tuple[str, ...] = ()
    """Earlier values of `domain`. They are alias domains, and a route under one of them has aliases too."""
    dashboard_domain: str = ""
    """If set, the dashboard's only host name, instead of `dashboard.DOMAIN` and its aliases."""
    trusted_proxies: tuple[str, ...] = ()
    """Networks in CIDR notation whose `X-Forwarded-For` and `X-Forwarded-Proto` headers are believed."""
    proxy_protocol_senders: tuple[str, ...] = ()
    """Networks whose connections to the HTTP ports must start with a PROXY header."""
    has_http3: bool = False
    acme_thumbprint: str = ""
    """The ACME account key's thumbprint (RFC 7638). If set, routers answer HTTP-01 challenges."""


class CertificateRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The certificate that routers serve for one host name, which may be a wildcard.

    `certificate` is the PEM chain, starting with the leaf. `owner` is the ID of the app that added a `custom` one.
    `directory` is the URL of the CA that issued an `acme` one.
    """

    name: str
    source: CertificateSource
    certificate: str
    private_key: str
    issuer: str
    issued_at: float
    expires_at: float
    owner: str = ""
    directory: str = ""

    @property
    def is_public(self) -> bool:
        """Whether the certificate is from an ACME CA or from a user, so that browsers are expected to accept it."""
        return self.source != "cluster_ca"

    @property
    def pem(self) -> str:
        """The chain and its private key as a single PEM bundle."""
        return f"{self.certificate.strip()}\n{self.private_key.strip()}\n"


class AcmeStatus(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The outcome of the last attempt to obtain or renew one name's certificate. It contains no secrets.

    `owner` is the ID of the app that routes the name. `error` is empty after a success. `renew_at` is on the CA's
    clock, and all other times are on the controller's.
    """

    name: str
    owner: str = ""
    error: str = ""
    error_kind: AcmeErrorKind = ""
    failure_count: int = 0
    attempted_at: float = 0
    next_attempt_at: float = 0
    renew_at: float = 0
    ordered_at: tuple[float, ...] = ()
    """The times of recent orders, which count against the CA's rate limits."""
    blocked_until: dict[str, float] = {}
    """The end of each CA's `Retry-After`, by directory URL."""
    dns_answers: tuple[str, ...] = ()
    """What DNS returned for a name that failed its precheck. A different answer triggers the next attempt."""
    settings_serial: int = 0


class AcmeCa(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A CA and the cluster's account there. A CA with `ca_pem`, the root of its HTTPS server, is a private one."""

    directory: str
    account_url: str = ""
    terms_url: str = ""
    ca_pem: str = ""
    profile: str = ""


class Rfc2136Server(msgspec.Struct, frozen=True, kw_only=True, tag="rfc2136"):
    """A DNS server that accepts updates (RFC 2136) with a TSIG key (RFC 8945). `secret` is base64."""

    host: str
    port: int
    key_name: str
    algorithm: str
    secret: str


class DnsHook(msgspec.Struct, frozen=True, kw_only=True, tag="hook"):
    """A script that is run as `SCRIPT present|cleanup RECORD VALUE`, with the variables in `env`."""

    script: str
    env: dict[str, str] = {}


class AcmeSettings(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The operator's ACME settings, including secrets. ACME is enabled if there are `cas`, in order of preference.

    All CAs share `account_key` (PEM), so that routers can answer every HTTP-01 challenge from one `thumbprint`.
    `serial` increases with every command, and makes the controller check all names again.
    """

    serial: int = 0
    email: str = ""
    account_key: str = ""
    thumbprint: str = ""
    cas: tuple[AcmeCa, ...] = ()
    resolver: tuple[str, int] | None = None
    """The address and port of the DNS resolver for prechecks, instead of the node's."""
    has_precheck: bool = True
    dns_provider: Rfc2136Server | DnsHook | None = None
    dns_domains: tuple[str, ...] = ()
    """The domains whose `_acme-challenge` record may be written. The default is the cluster's domain."""
    propagation_timeout_s: float = 300


class AcmeRegistration(msgspec.Struct, frozen=True, kw_only=True):
    """A request to register the account at the CAs in `settings`.

    `bindings` maps a directory URL to the key ID and base64url MAC key of an external account (RFC 8555, 7.3.4).
    """

    settings: AcmeSettings
    accepts_terms: bool
    bindings: dict[str, tuple[str, str]] = {}


class AcmeJobRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The input of the ACME job. The ports are those at which the CA contacts web servers and name servers."""

    job_id: str
    settings: AcmeSettings
    http_port: int = 80
    dns_port: int = 53


class AcmeTask(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A request to the job: obtain a certificate for `name`, unless `certificate` (PEM) needs no renewal yet.

    `directory` identifies its CA. `renew_at` and `failure_count` are those of the `AcmeStatus`. `blocked_directories`
    must not be contacted. `cluster_domains` is the default of `AcmeSettings.dns_domains`.
    """

    name: str
    certificate: str = ""
    directory: str = ""
    renew_at: float = 0
    failure_count: int = 0
    blocked_directories: tuple[str, ...] = ()
    cluster_domains: tuple[str, ...] = ()


class AcmeResult(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The job's answer to an `AcmeTask`. `record` is a new certificate.

    `wait_s` is the time until the next check after a success. `retry_after_s` has each CA's `Retry-After`, by directory
    URL. Both are durations, because the clocks of the job and the controller may differ.
    """

    settings_serial: int
    record: CertificateRecord | None = None
    renew_at: float = 0
    wait_s: float = 0
    has_ordered: bool = False
    error: str = ""
    error_kind: AcmeErrorKind = ""
    retry_after_s: dict[str, float] = {}
    dns_answers: tuple[str, ...] = ()


class PendingOrder(msgspec.Struct, frozen=True, kw_only=True):
    """An unfinished order. It is stored before the CA is asked, and `url` is added once the CA has answered."""

    directory: str
    private_key: str
    url: str = ""
