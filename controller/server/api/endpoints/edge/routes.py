"""Handlers for HTTP, TCP and UDP routes. Responses and events never contain a route's secrets."""

from __future__ import annotations

import contextlib
import dataclasses
from typing import Any, TypeVar

from msgspec.structs import asdict, replace

from controller.model.apps import App
from controller.model.endpoints.routes import (
    ADD_ROUTE,
    GET_DOMAIN_SETUP,
    LIST_ALL_ROUTES,
    LIST_ROUTES,
    LIST_URLS,
    MOVE_ROUTE,
    PROBE_APP,
    REMOVE_ROUTE,
    UPDATE_ROUTE,
)
from controller.model.permissions import Permission, check_permission
from controller.model.projects import deployed_project
from controller.model.releases import Release
from controller.model.route_targets import choose_service
from controller.model.routes import AppProbe, DomainSetup, NewCertificate, NewRoute, RouteChange, RouteMove, RouteUrl
from controller.server import probe
from controller.server.api.routing import ApiBackend, ApiRequest, EndpointGroup
from controller.server.changes.kinds import overrides
from controller.state import dns_records, domains, ownership, validation
from controller.state.admission.forecast import PlanForecast
from controller.state.admission.usage import check_route_ports
from controller.state.store import ControllerStore, event_put
from discovery.wire.errors import Conflict, Forbidden
from hostd import cluster_version
from hostd.client import NodeRecords
from router.errors import CertificateNotFound, InvalidRoute, RouteNotFound
from router.names import cluster_suffix, normalize_host
from router.redirects import check_no_loop
from router.settings import read_policy
from router.tables import SLEEP_STATES
from router.types import CertificateRecord, Route, RouteStatus
from router.validation import validate_route

RouteT = TypeVar("RouteT", bound=Route)


endpoints = EndpointGroup()


@endpoints.add(LIST_ALL_ROUTES)
async def list_all_routes(request: ApiRequest[None]) -> list[RouteStatus]:
    """List the routes of all apps that the caller may see."""
    apps = {app.id: app for app in await request.backend.store.apps()}
    routes = await request.backend.routes.statuses("")
    return [_redact(route) for route in routes if request.can(Permission.ROUTE_READ, apps.get(route.owner))]


@endpoints.add(LIST_ROUTES)
async def list_routes(request: ApiRequest[None]) -> list[RouteStatus]:
    """List an app's routes."""
    return [_redact(route) for route in await request.backend.routes.statuses(request.app.id)]


@endpoints.add(LIST_URLS)
async def list_urls(request: ApiRequest[None]) -> list[RouteUrl]:
    """List the URLs of an app's HTTP routes, starting with the one that is most likely to open."""
    return await urls_of(request, await request.backend.routes.list(request.app.id))


async def urls_of(request: ApiRequest[None], routes: list[Route]) -> list[RouteUrl]:
    """Return the URLs of the HTTP routes for the client of a request with `URLS_QUERY`, best first."""
    backend, store = request.backend, request.backend.store.raw
    nodes = await NodeRecords(store).list()
    settings = domains.with_aliases(await backend.provisioner.edge_settings(), nodes)
    address = domains.choose_address(nodes, backend.hosts.by_id.keys(), request.http.query.get("address", ""))
    return await domains.route_urls(store, routes, settings, address)


@endpoints.add(PROBE_APP)
async def probe_app(request: ApiRequest[None]) -> AppProbe:
    """Check that an app's processes are up, and request its URL."""
    backend, app = request.backend, request.app
    if not app.release_id:
        return AppProbe(error="it has no release")
    await backend.jobs.wait_for_hosts()
    sleep_state = await SLEEP_STATES.get(backend.store.raw, app.id)
    release = await backend.store.release(app.id, app.release_id)
    formation, routes = await backend.store.formation(app.id, app.release_id), await backend.routes.list(app.id)
    result = await probe.probe_release(
        release,
        formation,
        urls=[url for url in await list_urls(request) if request.http.query.get("route", "") in ("", url.route_id)],
        routes=routes,
        jobs=backend.hosts.jobs_of(app.id),
        is_asleep=sleep_state is not None and sleep_state.phase == "asleep",
    )
    policy = await read_policy(backend.store.raw, app.id)
    obstacle = probe.find_obstacle(app.name, release, formation, routes, is_in_maintenance=policy.is_in_maintenance)
    return replace(result, obstacle=obstacle) if obstacle else result


@endpoints.add(GET_DOMAIN_SETUP)
async def get_domain_setup(request: ApiRequest[None]) -> DomainSetup:
    """Get the DNS records that a route's domain needs, and whether ACME can issue its certificate."""
    route = await _find_route(request.backend, request.app, request.http.path["route"])
    if not route.domain:
        raise InvalidRoute(f"route {route.id} has a port, but no domain", hint="use the address of any node")
    checks_dns = request.http.query_flag("check")
    return await dns_records.describe_domain(request.backend.store.raw, route.domain, checks_dns=checks_dns)


@endpoints.add(ADD_ROUTE)
async def add_route(request: ApiRequest[NewRoute]) -> Route:
    """Add a route."""
    backend, app, new = request.backend, request.app, await admit_route(request)
    new = replace(new, service=choose_service(app.name, await _release_to_check(request), new))
    if new.redirect_host:
        await _check_no_loop(backend, validation.build_route(replace(new, certificate="", private_key=""), app, 0))
    record = None
    if new.certificate or new.private_key:
        record = await _validate_certificate(request, new, new.certificate, new.private_key)
    route = await backend.provisioner.add_route(
        app, replace(new, certificate="", private_key=""), request.can_write_routes
    )
    if record:
        await backend.certificates.put(record, await backend.routes.list(app.id))
    await _record_event(backend.store, "route", route)
    await _record_override(request, route)
    return _redact(route)


async def admit_route(request: ApiRequest[NewRoute], forecast: PlanForecast | None = None) -> NewRoute:
    """Check that the app may have a route, and return it with a normalized domain."""
    request.check_stored_bytes(is_listed=True)
    backend, app, new = request.backend, request.app, request.body
    await backend.store.check_services(app, {new.service} - {""})
    await _check_cluster_version(backend, new)
    ownership.check_route_port(new)
    if new.kind != "http" and (team_app_ids := await backend.admission.team_app_ids(app, forecast)):
        claims = await (backend.provisioner.predicted_routes(forecast) if forecast else backend.routes.claims())
        check_route_ports(new, claims, team_app_ids)
    if new.kind == "udp":
        await _check_mesh_port(backend, new.port)
    if new.domain:
        new = replace(new, domain=normalize_host(new.domain))
        await _check_routers_accept(backend, new.domain)
        await backend.provisioner.check_domain(app, new.domain)
        await _check_operator_name(request, new.domain)
    return new


@endpoints.add(UPDATE_ROUTE)
async def update_route(request: ApiRequest[RouteChange]) -> Route:
    """Update a route."""
    backend, change = request.backend, request.body
    route = await _find_route(backend, request.app, request.http.path["route"])
    await _check_cluster_version(backend, change)
    if change.certificate or change.allowed_networks or any((change.basic_auth or {}).values()):
        request.check_stored_bytes(is_listed=True, is_recovery=True)
    fields = {name: value for name, value in asdict(change).items() if value is not None}
    if change.service is not None:
        await backend.store.check_services(request.app, {change.service})
    if change.service is not None or change.redirect_host == "":
        target = replace(route, **{name: fields[name] for name in ("service", "redirect_host") if name in fields})
        choose_service(request.app.name, await _release_to_check(request), target)
    if change.redirect_host and change.redirect_host != route.redirect_host:
        await _check_no_loop(backend, replace(route, redirect_host=change.redirect_host))
    certificate, private_key = fields.pop("certificate", None), fields.pop("private_key", "")
    record = None
    if certificate or private_key:
        record = await _validate_certificate(request, route, certificate or "", private_key)

    def apply_change(current: Route) -> Route:
        if current.owner != route.owner:
            raise RouteNotFound(f"route {route.id} was just moved to another app")
        if change.basic_auth is not None:
            fields["basic_auth"] = validation.merge_logins(current.login_salt, current.basic_auth, change.basic_auth)
        return replace(current, **fields)

    await backend.routes.change(route.id, apply_change)
    if record:
        await backend.certificates.put(record, await backend.routes.list(route.owner))
    elif certificate == "":
        with contextlib.suppress(CertificateNotFound):
            await backend.certificates.remove(route.owner, route.domain)
    if change.service not in (None, route.service):
        await _record_override(request, route)
        await _record_override(request, replace(route, service=change.service))
    route = await backend.routes.get(route.id)
    await _record_event(backend.store, "route", route)
    return _redact(route)


@endpoints.add(MOVE_ROUTE)
async def move_route(request: ApiRequest[RouteMove]) -> Route:
    """Transfer a route, with its options and its certificate, to another app. The caller must administer both."""
    backend = request.backend
    route = await _find_route(backend, request.app, request.http.path["route"])
    target = await request.find_app(request.body.app)
    check_permission(request.principal, Permission.ROUTE_WRITE, target)
    dataclasses.replace(request, target=target).check_stored_bytes(is_listed=True)
    await backend.store.check_services(target, {request.body.service} - {""})
    if route.domain:
        await backend.provisioner.check_domain(target, route.domain)
        await _check_operator_name(request, route.domain)
    release = await _deployed_release(backend, target)
    service = choose_service(target.name, release, replace(route, service=request.body.service))
    if not route.redirect_host:
        await _check_would_serve(backend, target, release, replace(route, service=service))
    moved = await backend.provisioner.move_route(route, target, service, request.can_write_routes)
    await _record_event(backend.store, "route_deleted", route)
    await _record_event(backend.store, "route", moved)
    await _record_override(request, route)
    await _record_override(dataclasses.replace(request, target=target), moved)
    return _redact(moved)


async def _check_would_serve(backend: ApiBackend, app: App, release: Release | None, route: Route) -> None:
    """Raise `Conflict` if the visitors of a route would get errors from `app`, whose current release is `release`."""
    if release is None:
        raise Conflict(f"{app.name} has not been deployed", hint="deploy it first, so that no request fails")
    formation = await backend.store.formation(app.id, release.id)
    policy = await read_policy(backend.store.raw, app.id)
    obstacle = probe.find_obstacle(app.name, release, formation, [route], is_in_maintenance=policy.is_in_maintenance)
    if obstacle:
        raise Conflict(f"{app.name} would not serve the route: {obstacle}")


async def _deployed_release(backend: ApiBackend, app: App) -> Release | None:
    release = await backend.store.release(app.id, app.release_id) if app.release_id else None
    return release if release and release.artifact_ids else None


async def _release_to_check(request: ApiRequest[Any]) -> Release | None:
    """Return the release that must have a route's service. A change adds its routes before it deploys their release."""
    return None if request.is_local else await _deployed_release(request.backend, request.app)


@endpoints.add(REMOVE_ROUTE)
async def remove_route(request: ApiRequest[None]) -> None:
    """Remove a route."""
    route = await _find_route(request.backend, request.app, request.http.path["route"])
    await request.backend.routes.remove(route.id)
    await _record_event(request.backend.store, "route_deleted", route)
    await _record_override(request, route)


async def _record_override(request: ApiRequest[Any], route: Route) -> None:
    """Keep the next deploy of a compose project from undoing a user's edit of a route."""
    if deployed_project(request.app) and not request.is_local:
        settings = await request.backend.provisioner.edge_settings()
        await overrides.record_route(request.backend.store, request.app, route, settings.domain)


async def _check_cluster_version(backend: ApiBackend, options: NewRoute | RouteChange) -> None:
    if options.is_compressed or options.rate_limit_per_min:
        await cluster_version.require(backend.store.raw, cluster_version.RELEASE_1_1, "compression or a rate limit")
    if options.response_timeout_s:
        await cluster_version.require(backend.store.raw, cluster_version.RELEASE_1_2, "a response timeout")
    if options.redirect_host:
        await _check_routers_accept(backend, normalize_host(options.redirect_host))


async def _check_routers_accept(backend: ApiBackend, host: str) -> None:
    """Raise `Conflict` if a router of release 1.1 may still run, which would drop a route with this host name."""
    if "_" in host:
        await cluster_version.require(backend.store.raw, cluster_version.RELEASE_1_2, "an underscore in a host name")


async def _check_no_loop(backend: ApiBackend, route: Route) -> None:
    """Check a new redirect. `Routes` does not, because an undo or a restore must be able to store any earlier route."""
    routes = await backend.routes.list(kind="http")
    check_no_loop(validate_route(route), routes, await backend.provisioner.edge_settings())


async def _check_mesh_port(backend: ApiBackend, port: int) -> None:
    """Raise `InvalidRoute` if a node's WireGuard endpoint has this UDP port."""
    if any(node.endpoint.endswith(f":{port}") for node in await NodeRecords(backend.store.raw).list()):
        raise InvalidRoute(f"UDP port {port} is reserved for WireGuard", hint="omit the port to get a free one")


async def _validate_certificate(
    request: ApiRequest[Any], route: Route | NewRoute, certificate: str, private_key: str
) -> CertificateRecord:
    """Return the record for a certificate that was given with a route. It applies to the whole domain."""
    if route.kind != "http" and route.tls_mode != "terminate":
        raise InvalidRoute("a route that does not terminate TLS has no certificate", hint="use `--tls terminate`")
    new = NewCertificate(certificate=certificate, private_key=private_key)
    routes = await request.backend.routes.list()
    return await request.backend.certificates.validate(
        request.app.id, route.domain, new, routes, request.can_write_routes
    )


async def _find_route(backend: ApiBackend, app: App, route_id: str) -> Route:
    route = await backend.routes.get(route_id)
    if route.owner != app.id:
        raise RouteNotFound(f"{app.name} has no route {route.id}", hint="run `flynn route` to list its routes")
    return route


async def _record_event(store: ControllerStore, kind: str, route: Route) -> None:
    await store.add_events([event_put(kind, route.owner, route.id, _redact(route))])


def _redact(route: RouteT) -> RouteT:
    logins = tuple(replace(login, digest="") for login in route.basic_auth)
    return replace(route, private_key="", proxy_token="", basic_auth=logins)


async def _check_operator_name(request: ApiRequest[Any], name: str) -> None:
    """Reserve the names that visitors take for the operator's: the cluster's domain, its aliases and IP addresses."""
    if request.can(Permission.ROUTE_WRITE):
        return
    is_address = name.replace(".", "").isdecimal()  # A node may get any address later.
    if is_address or cluster_suffix(f".{name}", await request.backend.provisioner.edge_settings()) == name:
        raise Forbidden(f"{name} names the cluster itself", hint="ask a cluster admin to add this route")
