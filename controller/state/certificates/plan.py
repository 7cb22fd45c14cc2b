"""Decide which certificates the cluster CA issues, and which records are removed. All functions are pure.

A record is *public* if it comes from an ACME CA or from a user. A public record is costly or impossible to get back,
and the clock may be wrong. The calendar alone therefore never removes one at once: the reason must persist for a grace
period, which the caller measures on the monotonic clock.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping

from hostd.types.conditions import Condition
from router.certificates import covering_record
from router.names import covering_names, host_names, is_host_name
from router.types import UNKNOWN_OWNER, CertificateRecord, EdgeSettings, Route

DAY_S = 86400
RENEW_BEFORE_S = 120 * DAY_S
EXPIRED_GRACE_S = DAY_S
UNROUTED_GRACE_S = 300
"""An app's certificate outlives its route for this long. A restore writes the certificates before the routes."""
WARN_BEFORE_S = 21 * DAY_S


def name_owners(routes: Iterable[Route], settings: EdgeSettings) -> dict[str, str]:
    """Return the names for which routers terminate TLS, each with the ID of its app. Domains precede aliases."""
    routes = sorted(routes, key=lambda route: (route.created_at, route.id))
    tls_routes = [route for route in routes if route.terminates_tls]
    owners = {route.domain: route.owner for route in tls_routes}
    domains = {route.domain for route in routes}
    for route in tls_routes:
        for alias in host_names(route, settings)[1:]:
            if alias not in domains:
                owners.setdefault(alias, route.owner)
    # Clients send no SNI for an IP address, so they would never get its certificate.
    return {name: owner for name, owner in owners.items() if is_host_name(name) and not _is_address(name)}


def with_presumed_owners(owners: Mapping[str, str], records: Mapping[str, CertificateRecord]) -> dict[str, str]:
    """Attribute each name of an unreadable route to the owner of its certificate, so that the certificate stays."""
    unknown = {name: covering_record(name, records) for name, owner in owners.items() if owner == UNKNOWN_OWNER}
    return {**owners, **{name: record.owner for name, record in unknown.items() if record}}


def with_sharing_owners(
    owners: Mapping[str, str], routes: Collection[Route], records: Mapping[str, CertificateRecord]
) -> dict[str, str]:
    """Attribute each name that apps share to the app that has added its certificate, so that it serves all of them.

    That app must still have a route for the certificate's name, which may be the wildcard above the shared name.
    """
    routed = {(route.domain, route.owner) for route in routes}
    partners = {frozenset((route.owner, other)) for route in routes for other in route.shared_with or ()}

    def certificate_owner(name: str, owner: str) -> str:
        for record in filter(None, map(records.get, covering_names(name))):
            is_usable = record.name == name or frozenset((owner, record.owner)) in partners
            if record.owner and is_usable and (record.name, record.owner) in routed:
                return record.owner
        return owner

    return {name: certificate_owner(name, owner) for name, owner in owners.items()}


def _is_address(name: str) -> bool:
    return name.rpartition(".")[2].isdecimal()


def shared_wildcards(settings: EdgeSettings) -> set[str]:
    """Return the wildcards of the cluster's domains. Clients reject one below a single label, such as `*.localhost`."""
    return {f"*.{domain}" for domain in (settings.domain, *settings.alias_domains) if "." in domain}


def wildcard_only_domains(
    routes: Collection[Route], settings: EdgeSettings, records: Mapping[str, CertificateRecord]
) -> set[str]:
    """Return the nodes' alias domains that need the cluster CA's wildcard and nothing else.

    No route and no public record has a name directly below them, so a plan need not list each app's name there.
    """
    if not any(route.terminates_tls and len(host_names(route, settings)) > 1 for route in routes):
        return set()
    names = [*(route.domain for route in routes), *(name for name, record in records.items() if record.is_public)]
    parents = {name.partition(".")[2] for name in names}
    return {domain for domain in settings.alias_domains if "." in domain} - parents - set(settings.previous_domains)


def can_plan_alone(new_routes: Iterable[Route], covering_records: Iterable[CertificateRecord]) -> bool:
    """Return whether new routes can only add certificates, and cannot change the fate of an existing one."""
    are_routes_plain = not any(route.certificate or route.domain.startswith("*.") for route in new_routes)
    return are_routes_plain and all(record.name.startswith("*.") and not record.owner for record in covering_records)


def served_records(records: Mapping[str, CertificateRecord], owners: Mapping[str, str]) -> dict[str, CertificateRecord]:
    """Return the records that routers serve. An app's record is served only while that app routes the name."""
    return {name: record for name, record in records.items() if record.owner in ("", owners.get(name))}


def _public_record(name: str, owner: str, records: Mapping[str, CertificateRecord]) -> CertificateRecord | None:
    """Return the public record with exactly this name, unless it belongs to another app."""
    record = records.get(name)
    return record if record and record.is_public and record.owner in ("", owner) else None


def needed_names(
    owners: Mapping[str, str], settings: EdgeSettings, records: Mapping[str, CertificateRecord]
) -> set[str]:
    """Return the names that need a certificate from the cluster CA, whether or not they have one."""
    needed, wildcards = set(), shared_wildcards(settings)
    for name, owner in owners.items():
        wildcard = covering_names(name)[-1]
        if _public_record(wildcard, owner, records):
            continue
        if wildcard in wildcards and (wildcard not in records or not records[wildcard].is_public):
            needed.add(wildcard)
        elif not _public_record(name, owner, records):
            needed.add(name)
    return needed


def without_inline_wildcards(owners: Mapping[str, str], routes: Iterable[Route]) -> dict[str, str]:
    """Omit the names that a certificate in their app's wildcard route covers. Version 0.2.0 stored them there."""
    inline = {(route.domain, route.owner) for route in routes if route.certificate}
    return {
        name: owner
        for name, owner in owners.items()
        if not any((wildcard, owner) in inline for wildcard in covering_names(name)[1:])
    }


def is_due(record: CertificateRecord | None, ca_name: str, now_s: float) -> bool:
    """Return whether the cluster CA must issue a certificate in place of `record`."""
    if record is None or record.is_public or record.issuer != ca_name:
        return True
    return not record.issued_at <= now_s < record.expires_at - RENEW_BEFORE_S


def grace_period_s(
    record: CertificateRecord, owners: Mapping[str, str], records: Mapping[str, CertificateRecord], now_s: float
) -> float:
    """Return how long a public record may remain in its present state before it is removed. Infinite means keep it."""
    if record.owner:
        if record.name not in owners:
            return UNROUTED_GRACE_S
        return math.inf if owners[record.name] == record.owner else 0
    if record.source == "custom":
        return math.inf
    # ACME does not renew a name that a wildcard covers, so its old certificate would hide the wildcard as it expires.
    wildcard = _public_record(covering_names(record.name)[-1], owners.get(record.name, ""), records)
    is_ending = now_s > record.expires_at - (record.expires_at - record.issued_at) / 10
    if is_ending and wildcard and wildcard.expires_at > record.expires_at:
        return 0
    return EXPIRED_GRACE_S if now_s > record.expires_at else math.inf


def expiry_warning(record: CertificateRecord, app_name: str, now_s: float) -> Condition | None:
    """Warn about a user's certificate in its last three weeks, or in its last quarter if that is shorter."""
    name, remaining_s = record.name, record.expires_at - now_s
    if remaining_s > min(WARN_BEFORE_S, (record.expires_at - record.issued_at) / 4):
        return None
    days = int(remaining_s // DAY_S)
    state = "has expired" if days < 0 else f"expires in {days} days" if days > 1 else "expires within two days"
    command, scope = (f"flynn -a {app_name} cert", "") if app_name else ("flynn cert", " --shared")
    hint = (
        f"Replace it with `{command} add{scope} CERT KEY`, "
        f"or switch to automatic certificates with `{command} remove{scope} '{name}'`."
    )
    return Condition(
        "certificate", f"The certificate that was added for {name} {state}.", hint, app=app_name, subject=name
    )
