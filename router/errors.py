"""Errors raised by the router's public API."""

from __future__ import annotations

from discovery.wire.errors import AlreadyExists, Invalid, NotFound, Unavailable


class RouteNotFound(NotFound):
    code = "route_not_found"


class RouteExists(AlreadyExists):
    code = "route_exists"


class InvalidRoute(Invalid):
    code = "invalid_route"


class InvalidCertificate(InvalidRoute):
    code = "invalid_certificate"


class CertificateNotFound(NotFound):
    code = "certificate_not_found"


class CaRefused(Invalid):
    """An ACME CA rejected a request, or failed to validate a name."""

    code = "ca_refused"


class CaUnavailable(Unavailable):
    """An ACME CA failed or is rate limiting. `detail` has `retry_after_s`, and `status` (0 without a response)."""

    code = "ca_unavailable"


class DnsUpdateFailed(Unavailable):
    """The TXT record of a DNS-01 challenge could not be published."""

    code = "dns_update_failed"


class NameNotReady(Invalid):
    """A CA would fail to validate the name, so it was not ordered."""

    code = "name_not_ready"
