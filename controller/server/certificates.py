"""List the certificates of routed names, and add or remove the ones that users supply.

An app adds certificates for the names that it routes. A *shared* certificate belongs to no app. It is a wildcard for
one of the cluster's domains.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Container, Iterable, Mapping, Sequence

from controller.model.apps import App
from controller.model.routes import CertificateInfo, NewCertificate
from controller.state.certificates import plan
from controller.state.certificates.acme.names import ineligibility
from controller.state.certificates.acme.planning import AcmeSnapshot, due_at
from controller.state.shared_names import AdminCheck, check_certificate_change
from discovery import clock
from discovery.client import Store
from router.certificates import Certificates, certificate_names, certificate_record, covering_record, inline_record
from router.errors import CertificateNotFound, InvalidCertificate
from router.names import covering_names, is_host_name
from router.routes import Routes
from router.settings import read_acme_settings, read_acme_statuses, read_problems, read_settings
from router.tables import CERTIFICATES
from router.types import CERTIFICATE_PROBLEM_PREFIX, CertificateRecord, Route

_LISTED_NAMES_MAX = 5


class CertificateService:
    """The operations of the certificate API. All methods raise `Unavailable`."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._routes = Routes(store)
        self._certificates = Certificates(store)

    async def describe(self, apps: Iterable[App], *, includes_shared: bool = False) -> list[CertificateInfo]:
        """Return the certificate that is served for each name of these apps, ordered by app."""
        app_names = {app.id: app.name for app in apps}
        routes, settings = await self._routes.list(), await read_settings(self._store)
        all_owners = plan.name_owners(routes, settings)
        owners = _names_of(app_names, all_owners, routes)
        if includes_shared:
            records = await self._certificates.list()
            shared_names = (name for name, record in records.items() if record.source == "custom" and not record.owner)
            owners = dict.fromkeys((*sorted(plan.shared_wildcards(settings)), *shared_names), "") | owners
        else:
            names = {candidate for name in owners for candidate in covering_names(name)}
            records = await self._certificates.select(names)
        records = plan.served_records(records, plan.with_sharing_owners(all_owners, routes, records))
        for route in reversed(routes):
            if route.certificate and route.owner in app_names and (record := inline_record(route)):
                records[route.domain] = record
        acme = AcmeSnapshot(
            now_s=clock.now_s(),
            settings=await read_acme_settings(self._store),
            owners=owners,
            records=records,
            statuses=await read_acme_statuses(self._store),
        )
        problems = await read_problems(self._store)
        infos = (_info(name, app_names.get(owner, ""), acme, problems) for name, owner in owners.items())
        return sorted(infos, key=lambda info: info.app)

    async def add(self, app: App | None, new: NewCertificate, is_admin_of: AdminCheck) -> list[str]:
        """Serve a certificate for an app's names, or as a shared one if `app` is `None`. Return the names.

        Raises:
            InvalidCertificate: See `router.certificates.certificate_record`. Also if a name is not the app's.
        """
        routes, settings = await self._routes.claims(), await read_settings(self._store)
        owner = app.id if app else ""
        allowed_names = sorted(plan.shared_wildcards(settings))
        if app:
            allowed_names = list(_names_of({owner}, plan.name_owners(routes, settings), routes))
        names = _choose_names(new, allowed_names, app)
        records = [await self.validate(owner, name, new, routes, is_admin_of) for name in names]
        for record in records:
            await self.put(record, routes)
        return names

    async def validate(
        self, owner: str, name: str, new: NewCertificate, routes: Sequence[Route], is_admin_of: AdminCheck
    ) -> CertificateRecord:
        """Return the record for a user's certificate. Raises `InvalidCertificate`, or `Forbidden` for a shared name.

        Without a key, this uses the one in the certificate's file, or else that of the owner's current certificate.
        """
        await check_certificate_change(self._store, owner, name, routes, is_admin_of)
        key = new.private_key
        if not key and "PRIVATE KEY-----" in new.certificate:
            key = new.certificate
        if not key:
            record = await self._custom_record(owner, name)
            inline_keys = (route.private_key for route in _inline_routes(routes, owner, name))
            key = next(inline_keys, record.private_key if record else "")
        return await asyncio.to_thread(
            certificate_record, name, "custom", new.certificate, key, now_s=clock.now_s(), owner=owner
        )

    async def put(self, record: CertificateRecord, routes: Iterable[Route]) -> None:
        """Store a validated record. Then remove its name's inline certificates, which would take precedence."""
        await self._certificates.put(record)
        for route in _inline_routes(routes, record.owner, record.name):
            await self._routes.update(route.id, certificate="", private_key="")

    async def remove(self, owner: str, name: str) -> None:
        """Remove the certificate that an app has added for a name, or the shared one if `owner` is empty.

        Raises:
            CertificateNotFound: There is no such certificate.
        """
        record, routes = await self._custom_record(owner, name), _inline_routes(await self._routes.list(), owner, name)
        if not record and not routes:
            raise CertificateNotFound(
                f"{'the app has added no' if owner else 'there is no shared'} certificate for {name[:253]!r}",
                hint="`flynn cert` lists the certificates; only those with the source `custom` can be removed",
            )
        if record:
            await CERTIFICATES.update(self._store, name, lambda stored: None if _is_added_by(owner, stored) else stored)
        for route in routes:
            await self._routes.update(route.id, certificate="", private_key="")

    async def _custom_record(self, owner: str, name: str) -> CertificateRecord | None:
        record = await self._certificates.get(name) if is_host_name(name) else None
        return record if _is_added_by(owner, record) else None


def _names_of(app_ids: Container[str], owners: Mapping[str, str], routes: Iterable[Route]) -> dict[str, str]:
    """Return the part of `plan.name_owners` that these apps route, including the domains that they share."""
    domains = {route.domain: route.owner for route in routes if route.owner in app_ids and route.terminates_tls}
    return {name: domains.get(name, owner) for name, owner in owners.items() if owner in app_ids or name in domains}


def _is_added_by(owner: str, record: CertificateRecord | None) -> bool:
    return record is not None and (record.source, record.owner) == ("custom", owner)


def _inline_routes(routes: Iterable[Route], owner: str, name: str) -> list[Route]:
    return [route for route in routes if route.certificate and (route.owner, route.domain) == (owner, name)]


def _choose_names(new: NewCertificate, allowed_names: Collection[str], app: App | None) -> list[str]:
    """Return the requested names, or else all allowed names that the certificate covers."""
    subject = f"routed to {app.name} with TLS" if app else "a wildcard for one of the cluster's domains"
    hint = "add the route first, with `flynn route add http DOMAIN`" if app else f"use {', '.join(allowed_names)}"
    names = list(dict.fromkeys(name.lower().rstrip(".") for name in new.names))
    for name in names:
        if name not in allowed_names:
            raise InvalidCertificate(f"{name[:253]!r} is not {subject}", hint=hint)
    certified_names = certificate_names(new.certificate)
    if not certified_names:
        hint = "put the site's certificate first, and check that it has subject alternative names"
        raise InvalidCertificate("the first certificate in the file has no DNS names", hint=hint)
    names = names or [name for name in allowed_names if set(covering_names(name)) & set(certified_names)]
    if not names:
        listed = ", ".join(certified_names[:_LISTED_NAMES_MAX])
        raise InvalidCertificate(f"the certificate is for {listed}, but no such name is {subject}", hint=hint)
    return names


def _info(name: str, app_name: str, acme: AcmeSnapshot, problems: Mapping[str, str]) -> CertificateInfo:
    record, names, statuses = covering_record(name, acme.records), covering_names(name), acme.statuses
    if record and record.is_public:
        status = statuses.get(record.name) if record.source == "acme" else None
    else:
        status = next((statuses[candidate] for candidate in names if candidate in statuses), None)
    error = status.error if status else ""
    if acme.settings.cas and app_name and name.startswith("*.") and not (record and record.source == "custom"):
        error = error or ineligibility(name, acme.settings)
    served_names = (name, record.name) if record else (name,)
    router_problems = (problems.get(CERTIFICATE_PROBLEM_PREFIX + served_name) for served_name in served_names)
    return CertificateInfo(
        name=name,
        app=app_name,
        certificate_name=record.name if record else "",
        source=record.source if record else "",
        issuer=record.issuer if record else "",
        expires_at=record.expires_at if record else 0,
        error=next(filter(None, router_problems), error),
        next_attempt_at=due_at(acme, status.name) if status and status.error else 0,
        renew_at=status.renew_at if status and record and record.source == "acme" else 0,
    )
