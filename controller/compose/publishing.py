"""Give services the URLs that `--publish`, a proxy's labels or Coolify's variables ask for. All functions are pure.

Each request becomes an entry of the service's `ROUTES_LABEL`, and from there an ordinary route. Nothing becomes public
by a guess. A guess is only returned as a proposal, which the user can pass to `--publish`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from controller.compose import isolation, network, proxy_labels, routes
from controller.compose.network import HTTP_PORT_LABEL, ROUTES_LABEL, HttpEndpoint
from controller.compose.proxy_labels import ANY_HOST
from controller.compose.types import ComposePort, ComposeProject, ComposeService, ProjectState, Remarks
from controller.model.names import is_port

_REQUEST = re.compile(rf"([\w.-]+)(?::(\d+))?{network.ADDRESS_PATTERN}", re.ASCII)
_PUBLIC_HOST = re.compile(r"([\w-]+\.)+(?!localhost$)[\w-]+", re.ASCII)
_WEB_SERVERS = frozenset({"nginx", "caddy", "httpd"})
_FRONT_END_WORDS = frozenset({"web", "webapp", "www", "frontend", "front", "ui", "client", "site", "app"})
_WORKER_WORDS = frozenset({"worker", "cron", "scheduler", "queue", "beat"})


def with_requested_routes(
    project: ComposeProject, state: ProjectState, published: Sequence[str], remarks: Remarks
) -> ComposeProject:
    """Return the project with the requested routes. A host name in `published` replaces its service's proxy labels.

    An entry without one does not. An accepted proposal is stored as such an entry, and the file may get labels later.
    """
    requests = _parse_requests(project, published, remarks)
    from_variables = _parse_requests(project, project.requested_routes or (), remarks)
    services = dict(project.services)
    for name, service in project.services.items():
        has_own_label = ROUTES_LABEL in service.labels or HTTP_PORT_LABEL in service.labels
        restriction = proxy_labels.find_restriction(project, name)
        if restriction and not has_own_label:
            services[name] = _without_guessed_url(project, name, state)
        if restriction and (name in requests or routes.public_endpoints(services[name])):
            advice = "`flynn route update` can add a password or allowed addresses"
            remarks.note(name, f"WARNING: it is public, but {restriction} in its labels does not apply; {advice}")
        elif restriction:
            advice = "`flynn route add http` can publish it with a password or allowed addresses"
            remarks.note(name, f"gets no route that {restriction} may restrict; {advice}")
        has_chosen_host = any(endpoint.host for endpoint in requests.get(name, ()))
        if not has_chosen_host and not has_own_label:
            requests.setdefault(name, []).extend(_label_endpoints(project, name, remarks))
        if name in from_variables and not has_own_label and not restriction:
            requests[name] += from_variables[name]
    return _with_endpoints(replace(project, services=services), requests, state.domain, remarks)


def _parse_requests(project: ComposeProject, texts: Iterable[str], remarks: Remarks) -> dict[str, list[HttpEndpoint]]:
    """Parse entries of the form `SERVICE[:PORT][=HOST[/PATH]]`. A missing port becomes 0."""
    requests: dict[str, list[HttpEndpoint]] = {}
    for text in texts:
        match = _REQUEST.fullmatch(text)
        if not match or (match[2] and not is_port(match[2])):
            remarks.refuse(project.name, f"cannot publish {text!r}; use the form SERVICE[:PORT][=HOST[/PATH]]")
        elif match[1] not in project.services:
            remarks.refuse(match[1], "an option names this service, but the file does not; correct the option")
        else:
            name, port, host, path = match.groups("")
            requests.setdefault(name, []).append(HttpEndpoint(int(port or 0), host, f"{path}/"))
    return requests


def _without_guessed_url(project: ComposeProject, name: str, state: ProjectState) -> ComposeService:
    """Return a service whose HTTP port is private, but is the default target of a route that is added by hand.

    A deployed URL stays, because it may have been protected by hand.
    """
    service = project.services[name]
    deployed_routes = state.apps[name].config.routes if name in state.apps else ()
    has_url = any(route.kind == "http" and not routes.is_named(route) for route in deployed_routes)
    rule_ports = [rule.port for rule in proxy_labels.read_rules(project, name)]
    port = next(filter(None, [network.http_port(service), *rule_ports, _guess_port(project, name)]), 0)
    if not port or (has_url and routes.public_endpoints(service)):
        return service
    return replace(
        service,
        labels=service.labels | {HTTP_PORT_LABEL: str(port)},
        ports=tuple(other for other in service.ports if (other.protocol, other.target) != ("tcp", port)),
        expose=(str(port), *service.expose),
    )


def _label_endpoints(project: ComposeProject, name: str, remarks: Remarks) -> Iterator[HttpEndpoint]:
    """Yield the addresses in a service's proxy labels.

    An open route for `/` would also serve a restricted `/admin`. One restricted rule therefore blocks its whole host.
    """
    rules = [rule for rule in proxy_labels.read_rules(project, name) if not rule.restriction]
    for rule in rules:
        address = rule.host + rule.path.rstrip("/")
        all_rules = (item for other in project.services for item in proxy_labels.read_rules(project, other))
        restriction = next((item.restriction for item in all_rules if _restricts(item, rule.host)), "")
        if restriction:
            remarks.note(name, f"gets no route for {address}, because {restriction} may restrict that host")
        elif _PUBLIC_HOST.fullmatch(rule.host) and re.fullmatch(network.ADDRESS_PATTERN, f"={address}", re.ASCII):
            yield HttpEndpoint(rule.port, rule.host, rule.path.rstrip("/") + "/")
        else:
            advice = f"set any variable in that label, or pass --publish {name}=HOST"
            remarks.note(name, f"gets no route for {address!r} in its labels, which is no public address; {advice}")


def _restricts(rule: proxy_labels.ProxyRule, host: str) -> bool:
    """A host with a wildcard or a path is not compared, and counts as any host."""
    return bool(rule.restriction) and (rule.host == host or ANY_HOST in rule.host or "/" in rule.host)


def _with_endpoints(
    project: ComposeProject, requests: Mapping[str, Sequence[HttpEndpoint]], cluster_domain: str, remarks: Remarks
) -> ComposeProject:
    """Add endpoints to the URLs that services already have. The first request for an address gets it."""
    services = dict(project.services)
    targets: dict[str, tuple[str, int]] = {}
    for name, requested in requests.items():
        if not requested:
            continue
        entries = []
        for port, host, path in (*requested, *routes.public_endpoints(services[name])):
            address = routes.domain_of(project, name, host, cluster_domain) + path
            target = (name, port or _assumed_port(project, name, remarks))
            if address not in targets:
                targets[address] = target
                entries.append(f"{target[1]}={host}{path}")
            elif targets[address] != target:
                remarks.note(name, f"port {target[1]} gets no route for {address}, which leads to another port")
        if entries:
            labels = {key: value for key, value in services[name].labels.items() if key != HTTP_PORT_LABEL}
            services[name] = replace(services[name], labels=labels | {ROUTES_LABEL: ", ".join(entries)})
    return replace(project, services=services)


def _assumed_port(project: ComposeProject, name: str, remarks: Remarks) -> int:
    port = _guess_port(project, name) or 80
    remarks.note(name, f"its URL is assumed to lead to port {port}; --publish {name}:PORT selects another")
    return port


def _guess_port(project: ComposeProject, name: str) -> int:
    """Return the port on which a service most likely serves HTTP, or 0."""
    service = project.services[name]
    build = project.build_of(name)
    candidates = [network.http_port(service), *network.named_ports(service)]
    exposed = re.findall(r"(?im)^[ \t]*EXPOSE[ \t]+(\d+)", project.dockerfile_text(build)) if build else []
    candidates += [int(text) for text in reversed(exposed) if is_port(text)]  # The last stage is the usual target.
    if service.repository in _WEB_SERVERS:
        candidates.append(80)
    return next((port for port in candidates if port and network.may_be_http(ComposePort(port))), 0)


def publishable_port(project: ComposeProject, name: str) -> int:
    """Return the port to offer a URL for, or 0 if the service has none or must stay private."""
    port = _guess_port(project, name)
    is_database = routes.is_database_port(project.services[name], ComposePort(port))
    is_private = isolation.is_internal(project, name) or proxy_labels.find_restriction(project, name)
    return 0 if is_database or is_private else port


def propose_entry(project: ComposeProject, names: Iterable[str]) -> tuple[str, ...]:
    """Return a value for `--publish` with the one of these services that visitors most likely open, or nothing."""
    # If the entry is restricted, the best other candidate would be the back end that it protects.
    if any(proxy_labels.find_restriction(project, name) for name in project.services):
        return ()

    def is_candidate(name: str) -> bool:
        service = project.services[name]
        is_private = isolation.is_internal(project, name) or proxy_labels.is_disabled(service)
        is_database = routes.is_database_port(service, ComposePort(_guess_port(project, name)))
        is_worker = bool(_words(name) & _WORKER_WORDS)
        return bool(service.count and _guess_port(project, name)) and not (is_private or is_database or is_worker)

    def rank(name: str) -> tuple[bool, ...]:
        service = project.services[name]
        is_web_server = bool(_WEB_SERVERS & {service.repository, *_words(name)})
        is_front_end = bool(_words(name) & _FRONT_END_WORDS)
        has_clients = any(name in project.services[other].depends_on for other in candidates)
        return is_web_server, is_front_end, bool(service.build), not has_clients, not service.command

    candidates = list(filter(is_candidate, names))
    if not candidates:
        return ()
    entry = max(candidates, key=rank)
    return (f"{entry}:{_guess_port(project, entry)}",)


def _words(name: str) -> set[str]:
    return set(re.findall("[a-z]+", name.lower()))
