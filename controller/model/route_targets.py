"""Find the services of a release to which a route can lead. All functions are pure."""

from __future__ import annotations

from controller.model.names import is_web, service_name
from controller.model.releases import Release
from controller.model.routes import NewRoute
from discovery.wire.errors import Invalid
from hostd.types.network import Port
from router.types import Route, RouteKind


def routable_services(app_name: str, release: Release, kind: RouteKind) -> list[str]:
    """Return the sorted names of the services that a release provides for routes of this kind."""
    ports: list[Port] = []
    for type, process in release.processes.items():
        ports += process.ports
        if is_web(type) and not process.ports:
            ports.append(Port(service=service_name(app_name, type)))
    protocol = "udp" if kind == "udp" else "tcp"
    return sorted({port.service for port in ports if port.service and port.protocol == protocol})


def choose_service(app_name: str, release: Release | None, route: NewRoute | Route) -> str:
    """Return a route's service. If it names none, that is the only service of `release`, or else `APP-web`.

    Raises `Invalid` if `release` lacks the service. Without a release, and for a redirect, any service is valid.
    """
    services = routable_services(app_name, release, route.kind) if release else []
    default = services[0] if len(services) == 1 else service_name(app_name, "web")
    service = route.service or default
    if release and service not in services and not route.redirect_host:
        hint = f"choose one of its services: {', '.join(services)}"
        raise Invalid(
            f"{app_name} has no service {service} for {route.kind.upper()} routes",
            hint=hint if services else "it has no such port; add one with `flynn port add TYPE PORT`",
        )
    return service
