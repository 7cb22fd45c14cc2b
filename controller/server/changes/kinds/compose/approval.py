"""Decide which parts of a commit's plan need an approval. All functions are pure.

Anyone who can push decides what is in a commit, and nobody reads its plan. A commit may therefore change the code and
the settings of a project's services, but not who can reach them, what they are granted, or which data they have.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from controller.model.app_config import AppConfig, to_document
from controller.model.apps import TEAM_NETWORK, ProcessNetworks
from controller.model.projects import APPROVAL_REASONS_MAX
from controller.model.routes import NewRoute
from controller.server.changes.engine.records import digest
from controller.server.changes.kinds.appconfig.diff import route_label
from controller.server.changes.kinds.appconfig.planning import GRANTS_SECTION, ConfigPlan
from controller.server.changes.kinds.compose.planner import ProjectPlan
from discovery.wire.errors import Invalid

_REASON_CHARS_MAX = 300


def approval_reasons(project: ProjectPlan) -> list[str]:
    """Return one sentence for each part that needs an approval. Raises `Invalid` if there are too many to read.

    A deploy plans several times, and each plan is compared with the approved sentences. So a sentence describes the
    result of a step, which stays the same, and not its difference from a state that the deploy itself changes.
    """
    reasons = _reasons(project, with_http_routes=True)
    if len(reasons) > APPROVAL_REASONS_MAX:
        message = f"the plan has {len(reasons)} parts that need an approval, and the limit is {APPROVAL_REASONS_MAX}"
        raise Invalid(message, hint="deploy this commit with `flynn compose up`")
    return reasons


def cautions(project: ProjectPlan) -> tuple[str, ...]:
    """Return the reasons for an approval except new HTTP routes, which a form shows as fields."""
    return tuple(_reasons(project, with_http_routes=False))


def _reasons(project: ProjectPlan, *, with_http_routes: bool) -> list[str]:
    reasons = [
        f"{plan.target.name} {text}"
        for plan in project.apps.values()
        for text in _app_reasons(plan, with_http_routes=with_http_routes)
    ]
    reasons += _network_reasons(project)
    if any(not plan.snapshot.app.id for plan in project.apps.values()):
        # A renamed service looks like this. Its new app would start with empty volumes.
        reasons += [
            f"{name} is no longer in the file, and no new service gets its volumes" for name in project.abandoned
        ]
    return list(map(bounded_reason, reasons))


def bounded_reason(text: str) -> str:
    """Shorten a sentence. It then ends with a digest, so that an approval of it cannot cover another one."""
    return text if len(text) <= _REASON_CHARS_MAX else f"{text[:_REASON_CHARS_MAX]}... ({digest(text, 16)})"


def needed_grants(project: ProjectPlan) -> tuple[str, ...]:
    """Return the grants that the project's apps lack."""
    return tuple(sorted({name for plan in project.apps.values() for name in _new_grants(plan)}))


def plan_digest(project: ProjectPlan) -> str:
    """Identify a plan by its changes, the lines that its approver reads, and its reasons for an approval."""
    summary = project.summary()
    return digest(json.dumps([sorted(summary.keys), sorted(summary.lines), sorted(approval_reasons(project))]), 16)


def _network_reasons(project: ProjectPlan) -> Iterator[str]:
    """Yield a sentence for each network that is new to the project, and for each service that opens to the team.

    A compose file chooses the names of its networks, so a new name may be that of another project's private network.
    """
    old_networks: dict[tuple[str, str], set[str]] = {}
    for main, plan in project.apps.items():
        for type in plan.snapshot.configured_types:
            old_networks[main, type] = _network_names(plan.snapshot.app.networks or {}, type)
    known_names = set[str]().union(*old_networks.values()) or {TEAM_NETWORK}

    for main, plan in project.apps.items():
        for type in plan.target.processes:
            names = _network_names(project.translation.networks[main], type)
            if TEAM_NETWORK in names - old_networks.get((main, type), known_names):
                yield f"{plan.target.name} is opened to the team's other apps, for its process type {type}"
            for name in sorted(names - known_names - {TEAM_NETWORK}):
                yield f"{plan.target.name} joins the network {name}, for its process type {type}"


def _network_names(networks: Mapping[str, ProcessNetworks], type: str) -> set[str]:
    """Return the networks of a process type. One that has no entry is open to its team."""
    return set(networks[type].names) if type in networks else {TEAM_NETWORK}


def _app_reasons(plan: ConfigPlan, *, with_http_routes: bool) -> Iterator[str]:
    # A new app has a default route until its first deploy removes it. Keeping that route makes the service public.
    is_deployed = bool(plan.snapshot.configured_types)
    old_routes = {route_label(route): route for route in plan.current.routes} if is_deployed else {}
    new_routes = {route_label(route): route for route in plan.target.routes}
    for label, route in new_routes.items():
        if route != old_routes.get(label) and (with_http_routes or route.kind != "http"):
            yield f"becomes public at {_describe_route(plan, route)}"
    for label in old_routes.keys() - new_routes.keys():  # A route for a shorter path may then serve a protected one.
        yield f"loses the route {_address(plan, old_routes[label])}"
    for name in _new_grants(plan):
        yield f"is granted {name}"
    for name in sorted(_volume_names(plan.current) - _volume_names(plan.target)):
        yield f"loses the data in the volume {name}, which is kept but no longer mounted"
    for variable, resource in plan.current.resources.items():
        if _uses(plan.current, variable) and not _uses(plan.target, variable):
            yield f"stops using the database {resource.name}, which is kept"


def _uses(config: AppConfig, variable: str) -> bool:
    """Return whether an app reaches a resource. A plan never detaches one, but it removes the link to it."""
    return any(link.variable == variable for link in config.links)


def _new_grants(plan: ConfigPlan) -> list[str]:
    prefix = f"{GRANTS_SECTION}."
    return [change.path.removeprefix(prefix) for change in plan.changes if change.path.startswith(prefix)]


def _volume_names(config: AppConfig) -> set[str]:
    return {mount.name for process in config.processes.values() for mount in process.volumes}


def _address(plan: ConfigPlan, route: NewRoute) -> str:
    is_default = route.kind == "http" and not route.domain
    return route_label(replace(route, domain=plan.snapshot.default_domain) if is_default else route)


def _describe_route(plan: ConfigPlan, route: NewRoute) -> str:
    """Name a route's address, the port that it leads to, and its options without any password."""
    ports = [port for process in plan.target.processes.values() for port in process.ports]
    targets = [str(port.target) for port in ports if port.service == (route.service or f"{plan.target.name}-web")]
    options = to_document(replace(route, basic_auth=dict.fromkeys(route.basic_auth, "")))
    for name in ("kind", "domain", "path", "port", "service"):
        options.pop(name, None)
    description = f"{_address(plan, route)}, which leads to port {', '.join(targets) or route.service}"
    return f"{description}, with {json.dumps(options)}" if options else description
