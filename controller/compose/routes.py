"""Decide which ports of a service are public, and under which names. All functions are pure."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from controller.compose import names, network
from controller.compose.network import HTTP_PORT_LABEL, ROUTES_LABEL
from controller.compose.types import ComposePort, ComposeProject, ComposeService, DeployedApp, Remarks
from controller.model.app_config import AppConfig
from controller.model.names import is_port, service_name
from controller.model.routes import NewRoute
from controller.state.ownership import JOB_PORT_MIN, SYSTEM_PORTS
from hostd.types.network import Port

PUBLIC_DATABASE_LABEL = "flynn.public-database"
LABELS = frozenset({HTTP_PORT_LABEL, ROUTES_LABEL, PUBLIC_DATABASE_LABEL})
ROUTES_META_KEY = "compose.routes"
"""App metadata key: the `route_key` of each route that the file has declared. Other domains were added by hand."""
_ENDPOINTS_MAX = 32
_DATABASE_PORTS = frozenset({1433, 1521, 2379, 3306, 5432, 6379, 6432, 7687, 9042, 11211, 26257, 26379, 27017, 28015})
_DATABASE_IMAGE = re.compile(
    r"(.*/)?(postgres(ql)?|postgis|pgvector|timescaledb(-ha)?|pgbouncer|mysql|mariadb|percona|redis(-stack)?|valkey"
    r"|keydb|dragonfly|memcached|mongo(db)?(-community)?|ferretdb|couchdb|cassandra|scylla|clickhouse|cockroach"
    r"|elasticsearch|opensearch|solr|qdrant|etcd|influxdb|neo4j|rethinkdb)(-server)?"
)


def with_private_databases(project: ComposeProject, remarks: Remarks) -> ComposeProject:
    """Move the published ports of databases to `expose`, unless a label asks for them.

    Files publish these ports for tools on a developer's computer, often with a weak password or none.
    """
    services = {}
    for name, service in project.services.items():
        private = [port for port in service.ports if network.is_public(port) and is_database_port(service, port)]
        if private and service.labels.get(PUBLIC_DATABASE_LABEL) == "true":
            remarks.note(name, "the database is public, as its label asks; make sure that it has a strong password")
            private = []
        for port in private:
            advice = f"the label {PUBLIC_DATABASE_LABEL}=true publishes it"
            remarks.note(name, f"port {port.target} is not published, because it is a database's; {advice}")
        services[name] = replace(
            service,
            ports=tuple(port for port in service.ports if port not in private),
            expose=(*(str(port.target) for port in private if port.protocol == "tcp"), *service.expose),
        )
    return replace(project, services=services)


def has_database_image(service: ComposeService) -> bool:
    """Return whether the image's name is that of a known database."""
    return bool(_DATABASE_IMAGE.fullmatch(service.repository))


def is_database_port(service: ComposeService, port: ComposePort) -> bool:
    """Return whether a port is that of a database, and no label says that it serves HTTP."""
    labeled_ports = {service.labels.get(HTTP_PORT_LABEL), *(str(item.port) for item in network.http_endpoints(service))}
    is_database = port.target in _DATABASE_PORTS or has_database_image(service)
    return is_database and not (port.protocol == "tcp" and str(port.target) in labeled_ports)


def check_labels(name: str, service: ComposeService, remarks: Remarks) -> None:
    """Refuse an invalid value of one of the `LABELS`."""
    labels, endpoints = service.labels, network.http_endpoints(service)
    if labels.get(HTTP_PORT_LABEL, "none") != "none" and not is_port(labels[HTTP_PORT_LABEL]):
        remarks.refuse(name, f"labels: {HTTP_PORT_LABEL} must be a port number or none")
    if labels.get(PUBLIC_DATABASE_LABEL, "true") not in ("true", "false"):
        remarks.refuse(name, f"labels: {PUBLIC_DATABASE_LABEL} must be true or false")
    if ROUTES_LABEL not in labels:
        return
    if HTTP_PORT_LABEL in labels:
        remarks.refuse(name, f"labels: {ROUTES_LABEL} replaces {HTTP_PORT_LABEL}; remove one of them")
    if not len(labels[ROUTES_LABEL].split(",")) == len(endpoints) <= _ENDPOINTS_MAX:
        form = 'PORT[=[HOST][/PATH]], such as "80, 9001=console, 8000=example.com/api"'
        remarks.refuse(name, f"labels: {ROUTES_LABEL} must be a list of 1 to {_ENDPOINTS_MAX} entries {form}")
    if any(endpoint.path != "/" for endpoint in endpoints):
        remarks.note(name, "receives the whole path of a request, including the prefix of its route")


def domain_of(project: ComposeProject, name: str, host: str, cluster_domain: str) -> str:
    """Return the domain for the `HttpEndpoint.host` of a service."""
    if "." in host and host not in project.services:
        return host.lower()
    return f"{names.host_label(project.name, host or name)}.{cluster_domain}"


def public_endpoints(service: ComposeService) -> list[network.HttpEndpoint]:
    """Return the endpoints of `ROUTES_LABEL`, or else the service's HTTP port if that is published."""
    published = {port.target for port in service.ports if port.protocol == "tcp" and network.is_public(port)}
    guessed = [network.HttpEndpoint(port) for port in published & {network.http_port(service)}]
    return network.http_endpoints(service) or guessed


def port_routes(name: str, service: ComposeService, ports: Sequence[Port], remarks: Remarks) -> Iterator[NewRoute]:
    """Yield a TCP or UDP route for each published port that has no HTTP route."""
    services = {(port.protocol, port.target): port.service for port in ports}
    web_port, http_ports = network.http_port(service), {endpoint.port for endpoint in public_endpoints(service)}
    for port in service.ports:
        if port.protocol == "tcp" and port.target in http_ports:
            continue
        label, number = f"{port.target}/{port.protocol}", int(port.published) if is_port(port.published) else 0
        if not network.is_public(port):
            advice = "; `flynn route add http DOMAIN` publishes it" if label == f"{web_port}/tcp" else ""
            remarks.note(name, f"port {label} stays private, because it is bound to {port.host_ip}{advice}")
        elif number == 443 and re.search("caddy|traefik|proxy|swag", service.repository):
            advice = "remove this proxy, and publish the port of the service behind it"
            remarks.refuse(name, f"ports: the cluster's router owns port 443 and obtains the certificates; {advice}")
        elif number == 443 and web_port:
            remarks.note(name, f"port {label} is not published: the router serves HTTPS from port {web_port}")
        else:
            if number in SYSTEM_PORTS or number >= JOB_PORT_MIN:
                text = f"port {label} is published on a free port, because the nodes use port {number}"
                if keys := [key for key, value in service.env.items() if re.search(rf"\b{number}\b", value)]:
                    text += f"; if {', '.join(keys)} advertises {number}, change it to the port in `flynn route`"
                remarks.note(name, text)
                number = 0
            if network.may_be_http(port) and LABELS.isdisjoint(service.labels):
                value = f"{web_port},{port.target}=NAME" if http_ports else port.target
                advice = f"if it is HTTP, the label {ROUTES_LABEL}={value} gives it a URL"
                remarks.note(name, f"port {port.target} is published as plain TCP, without HTTPS; {advice}")
            yield NewRoute(kind=port.protocol, port=number, service=services.get((port.protocol, port.target), ""))


def is_named(route: NewRoute) -> bool:
    """Return whether a route has a domain or a path of its own."""
    return bool(route.domain) or route.path != "/"


def route_key(route: NewRoute) -> str:
    """Return a short identifier of a route's address."""
    return hashlib.sha256(f"{route.kind} {route.domain}{route.path}".encode()).hexdigest()[:10]


def merge_routes(
    app: DeployedApp, declared: Iterable[NewRoute], ports_by_type: Mapping[str, Sequence[Port]]
) -> tuple[NewRoute, ...]:
    """Return the declared routes with the options that were set by hand, and the domains that were added by hand."""
    existing, routes = app.config.routes, {}
    for new in declared:
        matches = [old for old in existing if _is_same_route(old, new)]
        if new.domain:  # A route keeps its password when the cluster's domain changes.
            matches += [old for old in existing if route_key(old) in app.route_keys and _stem(old) == _stem(new)]
        route = replace(matches[0], service=new.service, domain=new.domain) if matches else new
        routes[route_key(route), route.port, route.service] = route
    file_keys = app.route_keys | set(map(route_key, routes.values()))
    manual_routes = (old for old in existing if is_named(old) and route_key(old) not in file_keys)
    renamed = _renamed_services(app.config, ports_by_type)
    return (*routes.values(), *(replace(old, service=renamed.get(old.service, old.service)) for old in manual_routes))


def _renamed_services(old: AppConfig, ports_by_type: Mapping[str, Sequence[Port]]) -> dict[str, str]:
    """Return the successor of each service that disappears while its port stays, as when it is recognized as HTTP."""
    new = {(type, port.protocol, port.target): port.service for type, ports in ports_by_type.items() for port in ports}
    remaining = set(new.values())
    return {
        port.service: new.get((type, port.protocol, port.target), port.service)
        for type, process in old.processes.items()
        for port in process.ports
        if port.service not in remaining
    }


def check_protection(name: str, old: AppConfig, new: AppConfig, remarks: Remarks) -> None:
    """Refuse a new open route to a container port that has a route which was protected by hand."""
    added = [route for route in new.routes if not any(_is_same_route(other, route) for other in old.routes)]
    protected_ports = {_target_port(old, route) for route in old.routes if _is_protected(route)}
    open_ports = {_target_port(new, route) for route in added if not _is_protected(route)}
    for port in sorted(protected_ports & open_ports):
        problem = f"port {port} would lose its password or allowed addresses, because it gets a new route without them"
        advice = f"add that route by hand first, or remove the old one; see `flynn -a {old.name} route`"
        remarks.refuse(name, f"{problem}; {advice}")


def _is_protected(route: NewRoute) -> bool:
    return bool(route.basic_auth or route.allowed_networks)


def _target_port(config: AppConfig, route: NewRoute) -> int:
    targets = {port.service: port.target for process in config.processes.values() for port in process.ports}
    return targets.get(route.service or service_name(config.name, "web"), 0)


def _stem(route: NewRoute) -> tuple[str, str]:
    return route.domain.partition(".")[0], route.path


def _is_same_route(old: NewRoute, new: NewRoute) -> bool:
    if (old.kind, old.domain, old.path) != (new.kind, new.domain, new.path):
        return False
    return new.kind == "http" or (old.port == new.port if new.port else old.service == new.service)
