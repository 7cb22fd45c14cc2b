"""Routes, their certificates, maintenance mode and an app's own pages."""

from __future__ import annotations

from http import HTTPStatus
from typing import Annotated, Literal

import msgspec

from discovery.wire.limits import LineStr, NameList, NameStr, TextStr, max_chars, max_entries
from router.types import PAGE_MAX_BYTES, BackendProtocol, Balance, HttpsRedirect, ProxyProtocol, RouteKind, TlsMode

BASIC_AUTH_PASSWORD_LENGTH_MIN = 16
"""Routers use a fast hash and do not limit attempts, so a password must be too long to guess."""

HOST_REFUSAL_STATUSES = (400, 403)


class NewRoute(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A request to add a route. `router.types.Route` describes the fields.

    For a TCP or UDP route, the `port` 0 selects a free port. An empty `service` means the app's only service, or else
    `APP-web`. `basic_auth` maps user names to passwords of at least `BASIC_AUTH_PASSWORD_LENGTH_MIN` characters.
    """

    kind: RouteKind = "http"
    domain: NameStr = ""
    path: LineStr = "/"
    port: int = 0
    service: NameStr = ""
    is_sticky: bool = False
    certificate: TextStr = ""
    private_key: TextStr = ""
    balance: Balance = "round_robin"
    backend_protocol: BackendProtocol = "http1"
    https_redirect: HttpsRedirect = "auto"
    hsts_max_age_s: int = 0
    redirect_host: NameStr = ""
    basic_auth: Annotated[dict[str, LineStr], max_entries(256)] = {}
    allowed_networks: NameList = ()
    proxy_protocol: ProxyProtocol = "off"
    tls_mode: TlsMode = "off"
    is_compressed: bool = False
    rate_limit_per_min: int = 0
    response_timeout_s: int = 0


class RouteChange(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An update to a route. Omitted fields are left unchanged, so a new `certificate` can reuse the existing key.

    `basic_auth` is merged into the route's logins: a password adds or replaces that user, and `None` removes the user.
    Only an empty `basic_auth` can remove the last user. It removes all of them.
    """

    service: NameStr | None = None
    is_sticky: bool | None = None
    certificate: TextStr | None = None
    private_key: TextStr | None = None
    balance: Balance | None = None
    backend_protocol: BackendProtocol | None = None
    https_redirect: HttpsRedirect | None = None
    hsts_max_age_s: int | None = None
    redirect_host: NameStr | None = None
    basic_auth: Annotated[dict[str, LineStr | None], max_entries(256)] | None = None
    allowed_networks: NameList | None = None
    proxy_protocol: ProxyProtocol | None = None
    tls_mode: TlsMode | None = None
    is_compressed: bool | None = None
    rate_limit_per_min: int | None = None
    response_timeout_s: int | None = None


class RouteMove(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A request to transfer a route to another app of the same team. `service` has the default of `NewRoute`."""

    app: NameStr
    service: NameStr = ""


class RouteUrl(msgspec.Struct, frozen=True, kw_only=True):
    """The URL of an HTTP route.

    If the cluster's domain is not in DNS, `url` uses an sslip.io name, and `local_url` is the URL for a browser on a
    node. `host_names` are the route's domain and all its aliases.
    """

    route_id: str
    url: str
    local_url: str = ""
    host_names: tuple[str, ...] = ()

    @property
    def is_wildcard(self) -> bool:
        """Whether the URL is a pattern, which a browser cannot open."""
        return "://*." in self.url


class DnsRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A record that the owner of a domain has to create."""

    type: Literal["A", "CNAME"]
    name: str
    value: str


class DnsCheck(msgspec.Struct, frozen=True, kw_only=True):
    """Where a host name leads, according to the cluster's resolver.

    It is `correct` if all its IPv4 addresses are the cluster's. Behind NAT or a CDN, a name that leads `elsewhere` may
    also work. The cluster does not know its IPv6 addresses, so it cannot check those.
    """

    state: Literal["correct", "missing", "elsewhere", "failed"]
    addresses: tuple[str, ...] = ()
    has_ipv6: bool = False
    error: str = ""


class DomainSetup(msgspec.Struct, frozen=True, kw_only=True):
    """What a route's host name needs in order to be served with a public certificate.

    Attributes:
        records: Is empty for a name that needs none, such as one under sslip.io.
        has_private_address: Whether a record has an address that the internet cannot reach.
        acme_obstacle: Why ACME cannot issue a certificate for the name, even if it is enabled.
        check: Is set only on request, and only if there are `records`.
    """

    records: tuple[DnsRecord, ...]
    has_private_address: bool
    has_acme: bool
    acme_obstacle: str = ""
    check: DnsCheck | None = None


class AppProbe(msgspec.Struct, frozen=True, kw_only=True):
    """Whether an app's current release serves.

    `status` is the app's answer to a request for `path` at `url`, or 0 if there is none. `error` is set if a process is
    down, the request failed or the app refuses its host name. If all process types are scaled to zero,
    `stopped_type` is the one to suggest starting.
    """

    url: RouteUrl | None = None
    path: str = ""
    status: int = 0
    error: str = ""
    stopped_type: str = ""
    is_asleep: bool = False
    obstacle: str = ""
    """What keeps visitors from this release: endless redirects, or a setting and the command that changes it."""

    @property
    def may_refuse_host(self) -> bool:
        """Whether the status is that of Django or Rails for a host name that is not allowed."""
        return self.status in HOST_REFUSAL_STATUSES

    @property
    def refuses_host(self) -> bool:
        """Whether the app's page confirms that."""
        return self.may_refuse_host and bool(self.error)

    @property
    def answer(self) -> str:
        """The request and its status, as a sentence without a period."""
        phrase = next((status.phrase for status in HTTPStatus if status == self.status), "")
        return f"GET {self.path} answered {self.status} {phrase}".rstrip()

    @property
    def problem(self) -> str:
        """The reason why the release does not count as deployed, or an empty string."""
        reason = self.answer if self.status >= 500 else self.error
        return f"{reason} at {self.url.url}" if reason and self.url else reason


class NewCertificate(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A request to serve a PEM chain for `names`, or by default for every eligible name that it covers.

    Without a `private_key`, the key must be part of `certificate`, or be that of the certificate being replaced.
    """

    certificate: TextStr
    private_key: TextStr = ""
    names: NameList = ()


class CertificateInfo(msgspec.Struct, frozen=True, kw_only=True):
    """The certificate that is served for a host name. `source` is empty if there is none yet.

    `app` is the name of the app that routes it. `certificate_name` differs from `name` if a wildcard covers it.
    `error` comes from a router or from the last ACME attempt. `next_attempt_at` and `renew_at` are 0 without ACME.
    """

    name: str
    app: str
    certificate_name: str
    source: Literal["", "cluster_ca", "acme", "custom"]
    issuer: str
    expires_at: float
    error: str = ""
    next_attempt_at: float = 0
    renew_at: float = 0


class CaCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """The common name and the PEM certificate of the cluster CA."""

    name: str
    certificate: str


class Maintenance(msgspec.Struct, frozen=True, kw_only=True):
    """Whether the routers answer an app's HTTP requests with a maintenance page instead of forwarding them."""

    is_enabled: bool


class PagesChange(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """New HTML for the fields of `router.types.AppPages`. An omitted page is kept, and an empty one is removed."""

    error: Annotated[str, max_chars(PAGE_MAX_BYTES)] | None = None
    maintenance: Annotated[str, max_chars(PAGE_MAX_BYTES)] | None = None
