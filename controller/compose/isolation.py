"""Translate a project's networks to those of process types. All functions are pure.

Source: the Compose Specification, "Networks". A project with only the default network stays open to its team.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from msgspec.structs import replace

from controller.compose.databases import DatabaseReplacement
from controller.compose.names import settings_text
from controller.compose.network import ROUTES_LABEL, is_public
from controller.compose.types import ComposeNetwork, ComposeProject, Remarks
from controller.model.app_config import ConfigChange
from controller.model.apps import TEAM_NETWORK, ProcessNetworks


def _networks_of(project: ComposeProject, name: str) -> list[ComposeNetwork]:
    networks = {key: project.networks.get(key, ComposeNetwork()) for key in project.services[name].networks}
    return [replace(item, name=item.name or f"{project.name}_{key}") for key, item in networks.items()]


def is_internal(project: ComposeProject, name: str) -> bool:
    """Return whether all networks of a service are internal."""
    return {item.internal for item in _networks_of(project, name)} == {True}


def declares_networks(project: ComposeProject) -> bool:
    """Return whether a service is in any other network than a plain default one."""
    default = ComposeNetwork(name=f"{project.name}_default")
    return any(item != default for name in project.services for item in _networks_of(project, name))


def without_internal_ports(project: ComposeProject, remarks: Remarks) -> ComposeProject:
    """Move the published ports of internal services to `expose`, because Docker does not publish them."""
    services = {}
    for name, service in project.services.items():
        if is_internal(project, name) and any(map(is_public, service.ports)):
            reason = "as in Docker, because all its networks are internal"
            remarks.note(name, f"its ports are not published, {reason}; the label {ROUTES_LABEL} gives it a URL")
            exposed = (str(port.target) for port in service.ports if port.protocol == "tcp")
            services[name] = replace(service, ports=(), expose=(*exposed, *service.expose))
    return replace(project, services=project.services | services)


def service_networks(
    project: ComposeProject, name: str, databases: Iterable[DatabaseReplacement], remarks: Remarks
) -> ProcessNetworks:
    """Return the networks of a service, and note what they do not enforce."""
    networks, closed_resources = _networks_of(project, name), []
    names = {item.name for item in networks}
    if not networks or any(item.external for item in networks):
        names.add(TEAM_NETWORK)
        remarks.note(name, "is in an external network, so the team's other apps can connect to it, but not by name")
    else:
        remarks.note(name, "accepts connections only from its networks and routes; `flynn network allow` admits an app")
    if is_internal(project, name):
        remarks.note(name, "has no Internet access and no DNS, because all its networks are internal")
        if "127.0.0.11" in settings_text(project, name):
            advice = "remove the resolver, since service names are in /etc/hosts, or add a network that is not internal"
            remarks.refuse(name, f"uses Docker's DNS server at 127.0.0.11, but internal networks have no DNS; {advice}")
    remarks.note(
        project.name, "builds, `flynn run` and cron reach the Internet, the team and all networks of their app"
    )
    for database in databases:
        remarks.note(database.service, "a server that it shares with other resources is open to their clients too")
        if name not in database.clients and set(networks).isdisjoint(_networks_of(project, database.service)):
            closed_resources.append(database.variable)
    return ProcessNetworks(
        names=tuple(sorted(names)), is_internal=is_internal(project, name), closed_resources=tuple(closed_resources)
    )


def describe_networks(networks: ProcessNetworks | None) -> str:
    """Describe the networks of a process type for a plan."""
    if networks is None:
        return "open to the team"
    names = ", ".join("the team's network" if name == TEAM_NETWORK else name for name in networks.names)
    closed = [*(["the Internet"] if networks.is_internal else []), *networks.closed_resources]
    return f"in {names}" + (f" (cannot reach {', '.join(closed)})" if closed else "")


def network_changes(old: Mapping[str, ProcessNetworks], new: Mapping[str, ProcessNetworks]) -> Iterator[ConfigChange]:
    """Yield the differences between two values of `App.networks`."""
    for type in sorted(old.keys() | new.keys()):
        if new and type not in new:
            yield ConfigChange(action="-", path=f"networks.{type}")
        elif old and type not in old:
            yield ConfigChange(action="+", path=f"networks.{type}", detail=describe_networks(new[type]))
        elif old.get(type) != new.get(type):
            detail = f"{describe_networks(old.get(type))} -> {describe_networks(new.get(type))}"
            yield ConfigChange(action="~", path=f"networks.{type}", detail=detail)
