"""Predict the URLs of apps that do not exist yet, for the variables of their compose project."""

from __future__ import annotations

from urllib.parse import urlsplit

from controller.server.api.routing import ApiBackend
from controller.state import domains
from controller.state.certificates.acme.names import ineligibility
from hostd.client import NodeRecords
from router.tables import ACME_SETTINGS
from router.types import Route


async def public_origin(backend: ApiBackend, name: str, preferred_address: str) -> tuple[str, str, str]:
    """Return the node address, the scheme and the parent domain of the URLs that new apps will have."""
    store = backend.store.raw
    nodes = await NodeRecords(store).list()
    settings = domains.with_aliases(await backend.provisioner.edge_settings(), nodes)
    address = domains.choose_address(nodes, backend.hosts.by_id.keys(), preferred_address)
    route = Route(id="", kind="http", domain=f"{name}.{settings.domain}", service="")
    [route_url] = await domains.route_urls(store, [route], settings, address)
    url = urlsplit(route_url.url)
    acme = await ACME_SETTINGS.get(store)
    gets_certificate = acme and acme.cas and url.netloc == route.domain and not ineligibility(route.domain, acme)
    return address, "https" if gets_certificate else url.scheme, url.netloc.partition(".")[2]
