"""Choose the certificate for each host name. A change costs the same for any number of other names."""

from __future__ import annotations

import binascii
import re
from collections.abc import Callable

from router.names import host_names
from router.types import UNKNOWN_OWNER, CertificateRecord, EdgeSettings, Route

_PEM_BLOCK_PATTERN = re.compile(
    r"-----BEGIN ((?:[A-Z]+ )?(?:CERTIFICATE|PRIVATE KEY))-----([A-Za-z0-9+/=\s]+)-----END \1-----", re.ASCII
)
_EC_PUBLIC_KEY_OID = bytes.fromhex("06072a8648ce3d0201")
"""id-ecPublicKey (RFC 5480) in DER."""


def pem_blocks(text: str) -> str:
    """Return only the certificates and private keys in a text. The result is safe as a runtime API payload."""
    return "".join(
        "\n".join((f"-----BEGIN {label}-----", *body.split(), f"-----END {label}-----\n"))
        for label, body in _PEM_BLOCK_PATTERN.findall(text)
    )


def is_ecdsa(pem: str) -> bool:
    """Return whether the first certificate in a PEM text has an elliptic curve key."""
    body = next((body for label, body in _PEM_BLOCK_PATTERN.findall(pem) if label.endswith("CERTIFICATE")), "")
    try:
        return _EC_PUBLIC_KEY_OID in binascii.a2b_base64(body)
    except binascii.Error:
        return False


class CertificateSelection:
    """The certificate records and routes, indexed by host name. `on_change` is called with each affected name."""

    def __init__(self, on_change: Callable[[str], None]) -> None:
        self._on_change = on_change
        self._routes_by_domain: dict[str, dict[str, Route]] = {}
        self._settings = EdgeSettings()
        self.records: dict[str, CertificateRecord] = {}

    def set_record(self, name: str, record: CertificateRecord | None) -> None:
        """Add, replace or remove the record for a name."""
        if record is None:
            self.records.pop(name, None)
        else:
            self.records[name] = record
        self._on_change(name)

    def set_settings(self, settings: EdgeSettings) -> None:
        """Set the cluster's domains, which decide the aliases of routes."""
        if settings != self._settings:
            self._settings = settings
            for record in self.records.values():
                if record.owner:
                    self._on_change(record.name)

    def replace_route(self, old: Route | None, new: Route | None) -> None:
        """Add, replace or remove a validated route."""
        if old is not None and old.id in (routes := self._routes_by_domain.get(old.domain, {})):
            del routes[old.id]
            if not routes:
                del self._routes_by_domain[old.domain]
            self._route_changed(old)
        if new is not None and new.domain:
            self._routes_by_domain.setdefault(new.domain, {})[new.id] = new
            self._route_changed(new)

    def _route_changed(self, route: Route) -> None:
        for name in host_names(route, self._settings):
            if name == route.domain or name in self.records:
                self._on_change(name)

    def routes(self, name: str) -> list[Route]:
        """Return the routes whose domain is exactly `name`, oldest first."""
        return sorted(self._routes_by_domain.get(name, {}).values(), key=lambda route: (route.created_at, route.id))

    def candidates(self, name: str) -> list[str]:
        """Return the PEM bundles that may be served for exactly this name, in order of precedence.

        A route's own certificate comes first. An app's record is served only while that app routes the name.
        """
        pems = [route.pem for route in self.routes(name) if route.certificate]
        record = self.records.get(name)
        if record and (not record.owner or self._is_routed_by(name, record.owner)):
            pems.append(record.pem)
        return [pem_blocks(pem) for pem in pems]

    def _is_routed_by(self, name: str, app_id: str) -> bool:
        owners = {route.owner for route in self.routes(name)} or {self.owner(name) or ""}
        return app_id in owners or UNKNOWN_OWNER in owners

    def owner(self, name: str) -> str | None:
        """Return the first app that has `name` as the domain of a route, or else as an alias."""
        label, settings = name.partition(".")[0], self._settings
        routes = self.routes(name) or [
            route
            for domain in (settings.domain, *settings.previous_domains)
            for route in self.routes(f"{label}.{domain}")
            if name in host_names(route, settings)
        ]
        return min(routes, key=lambda route: (route.created_at, route.id)).owner if routes else None
