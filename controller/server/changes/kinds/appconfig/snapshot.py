"""Translate between an `AppConfig` and the controller's records. All functions are pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar

from msgspec import UNSET, Struct
from msgspec.structs import replace

from controller.model.app_config import NO_RELEASE, AppConfig, ProcessConfig, ResourceConfig, ReviewConfig, SourceConfig
from controller.model.apps import REVIEW_COPY_META_KEY, REVIEW_TEMPLATE_META_KEY, App
from controller.model.builds import BUILD_MEMORY_META_KEY
from controller.model.cron import NewSchedule, Schedule
from controller.model.formations import AutoscaleRule, NewAutoscaleRule
from controller.model.names import service_name
from controller.model.releases import (
    IMAGE_REFERENCE_META_KEY,
    PLACEHOLDER_PROCESS,
    RELEASE_PROCESS,
    NewRelease,
    ProcessType,
    Release,
)
from controller.model.resources import ResourceInfo
from controller.model.routes import NewRoute
from controller.model.volume_backups import NewVolumeBackupPolicy, VolumeBackupReport
from controller.server.changes.kinds.appconfig.diff import complete_ports
from controller.state.ownership import qualify_volumes
from router.types import Route

StructT = TypeVar("StructT", bound=Struct)


@dataclass(frozen=True, kw_only=True)
class AppSnapshot:
    """The records that a configuration is compared with. `app.id` is empty if the app does not exist.

    `app_names` (by ID), `routes` and `resources` cover the whole cluster.
    """

    app: App
    domain: str
    app_names: Mapping[str, str] = field(default_factory=dict)
    routes: Sequence[Route] = ()
    resources: Sequence[ResourceInfo] = ()
    release: Release = NO_RELEASE
    counts: Mapping[str, int] = field(default_factory=dict)
    schedules: Sequence[Schedule] = ()
    autoscale_rules: Sequence[AutoscaleRule] = ()
    volume_backups: Sequence[VolumeBackupReport] = ()
    sleep_after_s: float = 0
    has_access_log: bool = False

    @property
    def default_domain(self) -> str:
        """The domain of the app's default route."""
        return f"{self.app.name}.{self.domain}"

    @property
    def deployed_types(self) -> set[str]:
        """The process types that have code to run."""
        return set(self.release.processes if self.release.artifact_ids else ())

    @property
    def configured_types(self) -> set[str]:
        """The same without the placeholder, which is all that an app has if a deploy has only fetched its code."""
        return self.deployed_types - {PLACEHOLDER_PROCESS}


def convert(source: Struct, into: type[StructT], **changes: Any) -> StructT:
    """Return a struct with the fields that it has in common with `source`, unless they are unset, and `changes`."""
    common = {name: getattr(source, name, UNSET) for name in into.__struct_fields__}
    return into(**{name: value for name, value in common.items() if value is not UNSET} | changes)


def current_config(snapshot: AppSnapshot) -> AppConfig:
    """Return an app's configuration, with its secret values."""
    app, release = snapshot.app, snapshot.release
    if not app.id:
        return AppConfig(name=app.name)
    variables = {item.name: item.attachments.get(app.name, "") for item in snapshot.resources}
    image = release.meta.get(IMAGE_REFERENCE_META_KEY)
    return AppConfig(
        name=app.name,
        source=SourceConfig(image=image) if image else None,
        env=dict(release.env),
        processes={type: _process_config(snapshot, type) for type in release.processes},
        resources={
            item.attachments[app.name]: convert(item, ResourceConfig)
            if item.is_dedicated
            else ResourceConfig(provider=item.provider, name=item.name)
            for item in snapshot.resources
            if app.name in item.attachments
        },
        routes=tuple(route_config(snapshot, route) for route in snapshot.routes if route.owner == app.id),
        links=app.links or (),
        cron=tuple(convert(schedule, NewSchedule) for schedule in snapshot.schedules),
        volume_backups={
            item.name: convert(item, NewVolumeBackupPolicy) for item in snapshot.volume_backups if item.interval_s
        },
        review_apps=ReviewConfig(
            is_enabled=REVIEW_TEMPLATE_META_KEY in app.meta,
            template=snapshot.app_names.get(app.meta.get(REVIEW_TEMPLATE_META_KEY, ""), ""),
            copy_data=variables.get(app.meta.get(REVIEW_COPY_META_KEY, ""), ""),
        ),
        sleep_after_s=snapshot.sleep_after_s,
        deploy_timeout_s=app.deploy_timeout_s,
        build_memory_bytes=int(app.meta.get(BUILD_MEMORY_META_KEY, 0)),
        has_access_log=snapshot.has_access_log,
    )


def exported_config(snapshot: AppSnapshot) -> AppConfig:
    """Like `current_config`, without the names of unshared resources, so that a copy of the app gets its own."""
    config = current_config(snapshot)
    shared_names = {item.name for item in snapshot.resources if len(item.attachments) > 1}
    resources = {
        variable: item if item.name in shared_names else replace(item, name="")
        for variable, item in config.resources.items()
    }
    return replace(config, resources=resources)


def _process_config(snapshot: AppSnapshot, type: str) -> ProcessConfig:
    app, process = snapshot.app, snapshot.release.processes[type]
    count = snapshot.counts.get(type, 0) if type in snapshot.deployed_types else process.initial_count
    rule = next((rule for rule in snapshot.autoscale_rules if rule.type == type), None)
    return convert(
        process,
        ProcessConfig,
        count=None if count is UNSET or type == RELEASE_PROCESS else count,
        command=None if process.command is UNSET else process.command,
        entrypoint=None if process.entrypoint is UNSET else process.entrypoint,
        limits=process.resources,
        ports=complete_ports(app.name, type, process.ports),
        volumes=tuple(replace(mount, name=mount.name.removeprefix(f"{app.id}.")) for mount in process.volumes),
        files=process.files or (),
        hostname=process.hostname or "",
        autoscale=convert(rule, NewAutoscaleRule) if rule else None,
    )


def route_config(snapshot: AppSnapshot, route: Route) -> NewRoute:
    """Return a route without its certificate and passwords, and with an empty default domain and service."""
    return convert(
        route,
        NewRoute,
        domain="" if (route.kind, route.domain) == ("http", snapshot.default_domain) else route.domain,
        service="" if route.service == service_name(snapshot.app.name, "web") else route.service,
        basic_auth={login.username: "" for login in route.basic_auth},
        certificate="",
        private_key="",
    )


def route_request(snapshot: AppSnapshot, route: NewRoute) -> NewRoute:
    """Return a configured route with its default domain and service filled in, and only its new users."""
    return replace(
        route,
        domain=route.domain or (snapshot.default_domain if route.kind == "http" else ""),
        service=route.service or service_name(snapshot.app.name, "web"),
        basic_auth={user: password for user, password in route.basic_auth.items() if password},
    )


def target_release(snapshot: AppSnapshot, target: AppConfig) -> NewRelease:
    """Return the current release with the variables and process types of a complete configuration."""
    processes = {type: _process_type(snapshot, type, process) for type, process in target.processes.items()}
    return convert(snapshot.release, NewRelease, id="", env=target.env, processes=processes)


def _process_type(snapshot: AppSnapshot, type: str, config: ProcessConfig) -> ProcessType:
    app, old = snapshot.app, snapshot.release.processes.get(type, ProcessType())
    return convert(
        config,
        ProcessType,
        args=old.args,
        command=UNSET if config.command is None else config.command,
        entrypoint=UNSET if config.entrypoint is None else config.entrypoint,
        initial_count=old.initial_count if config.count is None or type in snapshot.deployed_types else config.count,
        resources=config.limits,
        ports=old.ports if config.ports == complete_ports(app.name, type, old.ports) else config.ports,
        volumes=qualify_volumes(app.id, config.volumes),
        files=config.files or UNSET,
        hostname=config.hostname or UNSET,
    )
