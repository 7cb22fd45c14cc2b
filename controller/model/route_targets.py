"""Find the services of a release to which a route can lead. All functions are pure."""

from __future__ import annotations

from collections.abc import Iterator

from controller.model.names import is_web, service_name
from controller.model.releases import Release
from controller.model.routes import NewRoute
from discovery.wire.errors import Invalid
from hostd.types.network import Port
from router.types import Route, RouteKind


def routable_services(app_name: str, release: Release, kind: RouteKind) -> list[str]:
    """Return the sorted names of the services that a release provides for routes of this kind."""
    protocol = "udp" if kind == "udp" else "tcp"
    return sorted({port.service for _, port in _service_ports(app_name, release) if port.protocol == protocol})


def service_labels(app_name: str, release: Release) -> dict[str, str]:
    """Describe each service of a release by its process type and its port, as in `web, port 80`."""
    labels = {}
    for type, port in _service_ports(app_name, release):
        number = port.target or port.number
        noun = "UDP port" if port.protocol == "udp" else "port"
        labels[port.service] = f"{type}, {noun} {number}" if number else type
    return labels


def _service_ports(app_name: str, release: Release) -> Iterator[tuple[str, Port]]:
    """Yield each port that has a service, with its process type."""
    for type, process in release.processes.items():
        yield from ((type, port) for port in process.ports if port.service)
        if is_web(type) and not process.ports:
            yield type, Port(service=service_name(app_name, type))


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
