"""Determine from its name which app owns a volume or a service. All functions are pure.

A volume is named `APPID.NAME` in releases, and a service `APP-web` or `APP--NAME`, so no other app can refer to them.
The platform's own services have bare names, which do not identify an owner. An app may keep using the bare service
names that its existing releases have.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping

import msgspec
from msgspec.structs import replace

from controller.model.apps import App
from controller.model.deployments import RenamePlan
from controller.model.names import service_name
from controller.model.releases import ProcessType, Release
from controller.model.routes import NewRoute
from discovery.wire.errors import Invalid
from hostd.types.volumes import VolumeMount
from router.errors import InvalidRoute

SYSTEM_PORTS = frozenset({22, 53, 80, 443, 1111, 1113, 1114, 1115, 2222, 4001})
"""Ports that the host uses: SSH, DNS, the router, discovery, hostd (API, join, peers) and git."""
JOB_PORT_MIN = 55000
_VOLUME_NAME_PATTERN = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}")


def check_route_port(new: NewRoute) -> None:
    """Raise `InvalidRoute` if a TCP or UDP route asks for a port that belongs to the host."""
    if new.kind != "http" and (new.port in SYSTEM_PORTS or new.port >= JOB_PORT_MIN):
        raise InvalidRoute(f"port {new.port} is reserved for the host", hint="omit the port to get a free one")


def is_own_volume(app_id: str, name: str) -> bool:
    """Return whether a volume name belongs to the app."""
    return name.startswith(f"{app_id}.")


def qualify_volumes(app_id: str, mounts: Iterable[VolumeMount], *, size_bytes: int = 0) -> tuple[VolumeMount, ...]:
    """Return the mounts with app-qualified volume names. `size_bytes` is the default size.

    Raises `Invalid` for a malformed name.
    """

    def qualify(name: str) -> str:
        short_name = name.removeprefix(f"{app_id}.")
        if not _VOLUME_NAME_PATTERN.fullmatch(short_name):
            raise Invalid(
                f"invalid volume name {name[:80]!r}", hint="use 1 to 63 lowercase letters, digits, dots and dashes"
            )
        return f"{app_id}.{short_name}"

    return tuple(
        replace(mount, name=qualify(mount.name), size_bytes=mount.size_bytes or size_bytes) for mount in mounts
    )


def per_node_volumes(release: Release | None) -> frozenset[str]:
    """Return the volumes of process types that run on every node. Each node has its own, and they have no ID."""
    processes = release.processes.values() if release else ()
    return frozenset(mount.name for process in processes if process.is_global for mount in process.volumes)


def services_of(releases: Iterable[Release]) -> frozenset[str]:
    """Return the names of all services that the releases' ports register."""
    ports = (port for release in releases for process in release.processes.values() for port in process.ports)
    return frozenset(port.service for port in ports if port.service)


def service_owner(name: str) -> str:
    """Return the name of the app that a service belongs to, or an empty string for a bare name."""
    if "--" in name:
        return name.partition("--")[0]
    return name.removesuffix("-web") if name.endswith("-web") else ""


def renamed_service(name: str, app_name: str) -> str:
    """Return the same service of the app `app_name`. A bare name stays the same."""
    return app_name + name.removeprefix(owner) if (owner := service_owner(name)) else name


def renamed_processes(processes: Mapping[str, ProcessType], app_name: str) -> dict[str, ProcessType]:
    """Return the process types with the services of the app `app_name`."""
    return {
        type: replace(
            process,
            ports=tuple(replace(port, service=renamed_service(port.service, app_name)) for port in process.ports),
        )
        for type, process in processes.items()
    }


def copied_service(name: str, app: App) -> str:
    """Return the service of `app` that corresponds to another app's service, even to one with a bare name."""
    return renamed_service(name, app.name) if service_owner(name) or not name else f"{app.name}--{name}"


def copied_process(process: ProcessType, source_app_id: str, app: App) -> ProcessType:
    """Return another app's process type with the volumes and services of `app`, and no fixed or public port."""
    volumes = [replace(item, name=item.name.removeprefix(f"{source_app_id}.")) for item in process.volumes]
    ports = tuple(
        replace(
            port,
            number=0,
            target=port.target or port.number,
            is_public=False,
            service=copied_service(port.service, app),
        )
        for port in process.ports
    )
    return replace(process, volumes=qualify_volumes(app.id, volumes), ports=ports)


def with_renamed_links(app: App, rename: RenamePlan) -> App:
    """Return an app whose links to the renamed app point at the new services."""
    links = tuple(
        replace(link, service=renamed_service(link.service, rename.new_name))
        if service_owner(link.service) == rename.old_name
        else link
        for link in app.links or ()
    )
    return replace(app, links=links or msgspec.UNSET)


def is_own_service(app: App, name: str) -> bool:
    """Return whether a service name belongs to the app. This is unambiguous because app names cannot contain `--`."""
    return name == service_name(app.name, "web") or name.startswith(f"{app.name}--")


def linked_app_names(app: App) -> set[str]:
    """Return the names of the other apps to whose services an app links."""
    return {
        link.service.partition("--")[0] if "--" in link.service else link.service.removesuffix("-web")
        for link in app.links or ()
        if not is_own_service(app, link.service)
    }


def linked_app_ids(apps: Collection[App]) -> set[str]:
    """Return the IDs of the apps that have a service to which another app links."""
    names = {name for app in apps for name in linked_app_names(app)}
    return {app.id for app in apps if app.name in names}


def check_services(names: Iterable[str], app: App, bare_names: Collection[str]) -> None:
    """Raise `Invalid` for a service name that neither belongs to the app nor is in `bare_names`."""
    for name in sorted(names):
        # The releases from before a rename have services that another app can own now.
        if not is_own_service(app, name) and (name not in bare_names or service_owner(name)):
            raise Invalid(
                f"service {name[:80]!r} does not belong to app {app.name}",
                hint=f"use {service_name(app.name, 'web')} or {service_name(app.name, 'NAME')}",
            )
