"""Handlers for certificates. Responses and events never contain a private key."""

from __future__ import annotations

from collections.abc import Collection

from controller.model.endpoints.certificates import (
    ADD_CERTIFICATE,
    ADD_SHARED_CERTIFICATE,
    GET_CA_CERTIFICATE,
    LIST_ALL_CERTIFICATES,
    LIST_CERTIFICATES,
    REMOVE_CERTIFICATE,
    REMOVE_SHARED_CERTIFICATE,
)
from controller.model.routes import CaCertificate, CertificateInfo, NewCertificate
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.state.certificates.cluster_ca import ensure_ca
from controller.state.store import event_put

endpoints = EndpointGroup()


@endpoints.add(LIST_CERTIFICATES)
async def list_certificates(request: ApiRequest[None]) -> list[CertificateInfo]:
    """List the certificate of each of an app's host names."""
    return await request.backend.certificates.describe([request.app])


@endpoints.add(ADD_CERTIFICATE)
async def add_certificate(request: ApiRequest[NewCertificate]) -> list[CertificateInfo]:
    """Add or replace the certificate of an app's host names."""
    request.check_stored_bytes(is_recovery=True)
    names = await request.backend.certificates.add(request.app, request.body, request.can_write_routes)
    await _record_event(request, "certificate", request.app.id, names)
    return [info for info in await request.backend.certificates.describe([request.app]) if info.name in names]


@endpoints.add(REMOVE_CERTIFICATE)
async def remove_certificate(request: ApiRequest[None]) -> None:
    """Remove the certificate that an app has added for a host name."""
    name = request.http.path["name"].lower()
    await request.backend.certificates.remove(request.app.id, name)
    await _record_event(request, "certificate_deleted", request.app.id, [name])


@endpoints.add(LIST_ALL_CERTIFICATES)
async def list_all_certificates(request: ApiRequest[None]) -> list[CertificateInfo]:
    """List the certificates of all apps that the caller may see, and of the cluster's domains."""
    return await request.backend.certificates.describe(await request.visible_apps(), includes_shared=True)


@endpoints.add(ADD_SHARED_CERTIFICATE)
async def add_shared_certificate(request: ApiRequest[NewCertificate]) -> list[CertificateInfo]:
    """Add or replace a wildcard certificate for the cluster's domain, which all apps share."""
    names = await request.backend.certificates.add(None, request.body, request.can_write_routes)
    await _record_event(request, "certificate", "", names)
    infos = await request.backend.certificates.describe([], includes_shared=True)
    return [info for info in infos if info.name in names]


@endpoints.add(REMOVE_SHARED_CERTIFICATE)
async def remove_shared_certificate(request: ApiRequest[None]) -> None:
    """Remove a shared certificate."""
    name = request.http.path["name"].lower()
    await request.backend.certificates.remove("", name)
    await _record_event(request, "certificate_deleted", "", [name])


@endpoints.add(GET_CA_CERTIFICATE)
async def get_ca_certificate(request: ApiRequest[None]) -> CaCertificate:
    """Get the certificate of the cluster CA."""
    ca = await ensure_ca(request.backend.store.raw)
    return CaCertificate(name=ca.name, certificate=ca.certificate)


async def _record_event(
    request: ApiRequest[None] | ApiRequest[NewCertificate], kind: str, app_id: str, names: Collection[str]
) -> None:
    await request.backend.store.add_events([event_put(kind, app_id, min(names), {"names": list(names)})])
