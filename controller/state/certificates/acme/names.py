"""Decide which host names should have a certificate from ACME. All functions are pure."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple

from controller.state.certificates.plan import with_sharing_owners
from router.names import covering_names, host_names, is_host_name
from router.types import AcmeSettings, CertificateRecord, EdgeSettings, Route

_LOCAL_DOMAINS = ("localhost", "discoverd")
_RESERVED_DOMAINS = (
    *("test", "example", "invalid", "example.com", "example.net", "example.org"),  # RFC 6761
    *("local", "internal", "arpa", "onion", "alt", "lan", "home", "corp", "localdomain"),
)
_ADDRESS_DOMAINS = ("sslip.io", "nip.io")
"""Services that resolve a name to the address in it."""
_EMBEDDED_IPV4_PATTERN = re.compile(r"(?<![^.-])\d{1,3}([.-])\d{1,3}\1\d{1,3}\1\d{1,3}(?=[.-])")


class NameSelection(NamedTuple):
    """`owners` maps the names to order to their app IDs. `skipped` maps the other routed names to the reason."""

    owners: dict[str, str]
    skipped: dict[str, str]


def select_names(
    routes: Iterable[Route], edge: EdgeSettings, settings: AcmeSettings, records: Mapping[str, CertificateRecord]
) -> NameSelection:
    """Select among the names of HTTP routes and TLS-terminating TCP routes.

    If DNS-01 may write the record of the cluster's domain, that domain gets a wildcard, whose owner is "". An alias
    gets no certificate, but one under an earlier domain of the cluster keeps the one that it has.
    """
    routes = [r for r in routes if is_host_name(r.domain) and r.terminates_tls]
    inline = {(route.domain, route.owner) for route in routes if route.certificate}
    owners, cluster_wildcard = {route.domain: route.owner for route in routes}, f"*.{edge.domain}"
    owners = with_sharing_owners(_earlier_names(routes, edge, records) | owners, routes, records)
    is_writable = not settings.dns_domains or edge.domain in settings.dns_domains
    if is_writable and is_host_name(cluster_wildcard) and not ineligibility(cluster_wildcard, settings):
        owners[cluster_wildcard] = ""
    else:
        cluster_wildcard = ""
    skipped = {}
    for name, owner in owners.items():
        wildcard = covering_names(name)[-1]
        own_records = (records.get(candidate) for candidate in (name, wildcard))
        sources = [record.source if record and record.owner in ("", owner) else "" for record in own_records]
        # A name keeps renewing its own certificate until the wildcard has been issued.
        awaits_wildcard = wildcard == cluster_wildcard and sources[0] != "acme"
        if "custom" in sources or {(name, owner), (wildcard, owner)} & inline:
            skipped[name] = "has its own certificate"
        elif reason := ineligibility(name, settings):
            skipped[name] = reason
        elif wildcard != name and (awaits_wildcard or _is_renewed_wildcard(wildcard, sources[1], owners, settings)):
            skipped[name] = f"covered by {wildcard}" if sources[1] == "acme" else f"waiting for {wildcard}"
    return NameSelection({name: owner for name, owner in owners.items() if name not in skipped}, skipped)


def _earlier_names(
    routes: Iterable[Route], edge: EdgeSettings, records: Mapping[str, CertificateRecord]
) -> dict[str, str]:
    """Return the owners of the served names under the cluster's earlier domains that have an ACME certificate."""
    owners = {f"*.{domain}": "" for domain in edge.previous_domains}
    for route in routes if edge.previous_domains else ():
        aliases = host_names(route, edge)[1:]
        owners |= {name: route.owner for name in aliases if name.partition(".")[2] in edge.previous_domains}
    return {name: owner for name, owner in owners.items() if name in records and records[name].source == "acme"}


def _is_renewed_wildcard(wildcard: str, source: str, owners: Mapping[str, str], settings: AcmeSettings) -> bool:
    return source == "acme" and wildcard in owners and not ineligibility(wildcard, settings)


def ineligibility(name: str, settings: AcmeSettings) -> str:
    """Return why no configured CA can issue a certificate for a name, or "" if one may."""
    base = name.removeprefix("*.")
    if base.rpartition(".")[2].isdecimal():
        return "an IP address"
    if _is_within(base, _LOCAL_DOMAINS):
        return "a local name"
    if name != base and _is_within(base, _ADDRESS_DOMAINS):
        return "no wildcard is possible in this domain"
    if name != base and settings.dns_provider is None:
        return "a wildcard needs DNS-01 (`hostd acme dns`)"
    if any(ca.ca_pem for ca in settings.cas):
        return ""
    if "." not in base or _is_within(base, _RESERVED_DOMAINS):
        return "not a public domain"
    if "_" in base:  # CA/Browser Forum, ballot SC12
        return "public CAs refuse names with an underscore"
    if _is_within(base, _ADDRESS_DOMAINS) and (match := _EMBEDDED_IPV4_PATTERN.search(base)):
        with suppress(ValueError):
            if not ipaddress.ip_address(match[0].replace("-", ".")).is_global:
                return "points to a private address"
    return ""


def _is_within(name: str, domains: Iterable[str]) -> bool:
    return any(name == domain or name.endswith(f".{domain}") for domain in domains)
