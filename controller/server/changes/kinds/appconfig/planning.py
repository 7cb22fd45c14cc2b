"""Validate a configuration with the controller's own rules, and plan its changes. Performs no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from msgspec import UNSET
from msgspec.structs import replace

from controller.appliances.providers.registry import find_provider
from controller.model.app_config import PRUNABLE_SECTIONS, AppConfig, ConfigChange, ResourceConfig, ReviewConfig
from controller.model.apps import check_changeable
from controller.model.builds import BUILD_MEMORY_META_KEY, DEFAULT_REGISTRY, SOURCE_DIGEST_META_KEY
from controller.model.cron import SCHEDULES_MAX
from controller.model.deployments import DEPLOY_TIMEOUT_MAX_S
from controller.model.extensions import require_extensions
from controller.model.formations import SLEEP_AFTER_MAX_S, Scale
from controller.model.generated_secrets import generated_variables
from controller.model.grants import grant_kind, needed_grants, shared_names
from controller.model.releases import Release, team_references
from controller.model.route_targets import choose_service
from controller.model.routes import NewRoute
from controller.server.changes.kinds.appconfig.diff import diff, resolve, route_label
from controller.server.changes.kinds.appconfig.snapshot import (
    AppSnapshot,
    current_config,
    route_config,
    route_request,
    target_release,
)
from controller.server.volume_backups import check_policy
from controller.state import ownership, validation
from controller.state.admission import specs
from controller.state.autoscaling.records import validate_rule
from controller.state.cron import build_schedule
from controller.state.resources import records
from discovery import clock
from discovery.wire.errors import Invalid, NotFound
from rootfs.errors import NameInvalid
from rootfs.oci import reference
from router.routes import find_same_address
from router.validation import validate_route

_PLACEHOLDER_PORT = 3000
"""The port with which a route is validated if the controller has yet to choose one."""
_ROUTE_COMPARISONS_MAX = 10_000
"""Planning cannot be interrupted. `check_plan` finds the remaining conflicts, one route at a time."""
GRANTS_SECTION = "grants"
RESTART_META_KEY = "apply.restart"
"""App metadata key: the ID of a release whose jobs lack the links or resources that an interrupted apply added."""


@dataclass(frozen=True, kw_only=True)
class ConfigPlan:
    """The step from the `current` configuration to the `target`. `notes` are sentences for the operator."""

    snapshot: AppSnapshot
    current: AppConfig
    target: AppConfig
    deploys_source: bool
    changes: list[ConfigChange]
    notes: list[str]
    grants: tuple[str, ...] = ()
    """The grants to add. `changes` also lists those that are needed but were not requested."""

    @property
    def needs_upload(self) -> bool:
        return self.deploys_source and self.target.source is not None and bool(self.target.source.directory)


def plan(
    snapshot: AppSnapshot,
    wanted: AppConfig,
    *,
    prune: Collection[str] = (),
    source_digest: str = "",
    has_default_route: bool = True,
    grants: Collection[str] = (),
) -> ConfigPlan:
    """Plan the changes that `wanted` asks for. `source_digest` identifies the content of its source directory.

    `prune` names the `PRUNABLE_SECTIONS` whose unlisted entries are removed. With `has_default_route`, a web app that
    lists no routes gets the default one. `grants` are those that the caller offers. Raises `Invalid` or `AppProtected`.
    """
    app, current = snapshot.app, current_config(snapshot)
    check_changeable(app)
    is_private = not wanted.routes and not has_default_route
    wanted, notes = _normalize(snapshot, current, wanted)
    if is_private:
        wanted = replace(wanted, routes=())
    wanted = replace(wanted, env=dict.fromkeys(generated_variables(snapshot.release)) | wanted.env)  # Never pruned.
    if source_digest and source_digest == snapshot.release.meta.get(SOURCE_DIGEST_META_KEY):
        current = replace(current, source=wanted.source)
    target = resolve(current, wanted, prune)
    deploys_source = target.source != current.source or (
        bool(source_digest) and any(map(_selects_build, dict(target.env.items() ^ current.env.items())))
    )
    _check_processes(snapshot, current, target, deploys_source=deploys_source)
    if snapshot.deployed_types and not deploys_source:  # New code may bring further process types and ports.
        _check_route_targets(snapshot, current, target)
    _check_settings(snapshot, target)
    for variable, resource in wanted.resources.items():
        with _section(f"resources.{variable}"):
            notes += _check_resource(snapshot, target, variable, resource)
    new_grants = _new_grants(snapshot, target)
    changes = [*(_grant_change(name, is_offered=name in grants) for name in new_grants), *diff(current, target)]
    if not app.id:
        changes.insert(0, ConfigChange(action="+", path="app", detail=app.name))
    elif app.meta.get(RESTART_META_KEY) == app.release_id:
        changes.append(ConfigChange(action="~", path="jobs", detail="restart, to complete an earlier apply"))
    if kept := [change.path for change in diff(target, resolve(current, wanted, PRUNABLE_SECTIONS))]:
        notes.append(f"Not in the file, and kept: {', '.join(kept)}")
    for name in sorted(item.name for key, item in current.resources.items() if key not in wanted.resources):
        notes.append(f"The resource {name} is not in the file, and is kept. To remove it: flynn resource remove {name}")
    for name in sorted(_volume_names(current) - _volume_names(target)):
        notes.append(f"The volume {name} will be unmounted. Its data is kept.")
    return ConfigPlan(
        snapshot=snapshot,
        current=current,
        target=target,
        deploys_source=deploys_source,
        changes=changes,
        notes=notes,
        grants=tuple(name for name in new_grants if name in grants),
    )


def _new_grants(snapshot: AppSnapshot, target: AppConfig) -> list[str]:
    """A reference that the current release holds as plain text, from before shared variables existed, stays text."""
    current = snapshot.release
    held = needed_grants(current) if snapshot.app.grants is UNSET else set(snapshot.app.grants)
    plain_text = shared_names(team_references(current.all_envs)) - needed_grants(current)
    return sorted(needed_grants(target_release(snapshot, target)) - held - plain_text)


def _grant_change(name: str, *, is_offered: bool) -> ConfigChange:
    action = "will be granted" if is_offered else f"needs --grant {name}"
    return ConfigChange(action="+", path=f"{GRANTS_SECTION}.{name}", detail=f"this {grant_kind(name)} {action}")


def _selects_build(variable: str) -> bool:
    names = ("APP_BASE", "BUILDPACK_URL", "BUILD_NODE_VERSION", "BUILD_PYTHON_VERSION", "SLUGIGNORE")
    return variable in names or variable.startswith(("APTFILE_", "DOCKERFILE_", "PROCFILE_", "STATICFILE_"))


def _volume_names(config: AppConfig) -> set[str]:
    return {mount.name for process in config.processes.values() for mount in process.volumes}


@contextmanager
def _section(path: str) -> Iterator[None]:
    """Prefix a validation error with its place in the configuration."""
    try:
        yield
    except NameInvalid as error:
        raise Invalid(f"{path}: {error}", hint=error.hint) from error
    except (Invalid, NotFound) as error:
        raise Invalid.wrapping(error, f"{path}: ") from error


def _normalize(snapshot: AppSnapshot, current: AppConfig, wanted: AppConfig) -> tuple[AppConfig, list[str]]:
    """Return `wanted` in the form in which `current_config` will report it, and notes on what has to wait."""
    if wanted.source and bool(wanted.source.image) == bool(wanted.source.directory):
        raise Invalid("source: set either image or directory")
    if wanted.source and wanted.source.image:
        with _section("source.image"):
            reference.parse(wanted.source.image, DEFAULT_REGISTRY)
    routes, notes = wanted.routes, []
    has_web = "web" in wanted.processes or all(process.command is None for process in wanted.processes.values())
    if not routes and snapshot.app.id:
        routes = tuple(route for route in current.routes if has_web and route_label(route) == route_label(NewRoute()))
    elif not routes and has_web and snapshot.domain:
        routes = (NewRoute(),)
    if wanted.review_apps and not wanted.review_apps.is_enabled:
        wanted = replace(wanted, review_apps=ReviewConfig(is_enabled=False))
    if not wanted.source and not snapshot.deployed_types and any(p.autoscale for p in wanted.processes.values()):
        notes.append("Autoscaling needs a deployed app. Apply the file again after the first deploy.")
        wanted = replace(wanted, processes={type: replace(p, autoscale=None) for type, p in wanted.processes.items()})
    return replace(wanted, routes=tuple(_normalize_routes(snapshot, current, routes))), notes


def _normalize_routes(snapshot: AppSnapshot, current: AppConfig, routes: Iterable[NewRoute]) -> Iterator[NewRoute]:
    app = replace(snapshot.app, id=snapshot.app.id or "(new)")
    old_services, old_labels = {item.service for item in current.routes}, set(map(route_label, current.routes))
    others, comparison_count = [other for other in snapshot.routes if other.owner != app.id], 0
    for new in routes:
        with _section(f"routes.{route_label(new)}"):
            if new.certificate or new.private_key:
                raise Invalid("certificates are not part of the file", hint="add it with `flynn cert add`")
            route = validation.build_route(route_request(snapshot, new), app, 0)
            port = new.port or (0 if new.kind == "http" else _PLACEHOLDER_PORT)
            route = replace(validate_route(replace(route, port=port)), port=new.port)
            ownership.check_services([route.service], app, old_services)
            ownership.check_route_port(new)
            normalized = replace(route_config(snapshot, route), basic_auth=new.basic_auth)
            if route_label(normalized) not in old_labels and comparison_count < _ROUTE_COMPARISONS_MAX:
                comparison_count += len(others)
                if conflict := find_same_address(route, others):
                    owner = snapshot.app_names.get(conflict.owner, "the platform")
                    hint = "choose another domain, path or port, or transfer that route with `flynn route move`"
                    raise Invalid(f"it conflicts with a route of {owner}", hint=hint)
        yield normalized


def _check_processes(snapshot: AppSnapshot, current: AppConfig, target: AppConfig, *, deploys_source: bool) -> None:
    app = snapshot.app
    with _section("env"):
        release = _deployable_release(snapshot, replace(target, processes={}))
        validation.check_env_size(release.env, snapshot.release.env)
    for type, process in target.processes.items():
        with _section(f"processes.{type}"):
            release = _deployable_release(snapshot, replace(target, processes={type: process}))
            ownership.check_services(ownership.services_of([release]), app, ownership.services_of([snapshot.release]))
            validation.validate_scale(Scale(processes={type: process.count or 0}), release, app, {})
            if process.autoscale and process != current.processes.get(type):
                validate_rule(process.autoscale, app, release, type)
            has_code = deploys_source or type in snapshot.deployed_types or release.processes[type].has_override
            if snapshot.deployed_types and not has_code:
                raise Invalid("the app has no such process type", hint="give it a command, or add it to the Procfile")
    with _section("processes"):
        _deployable_release(snapshot, target)


def _check_route_targets(snapshot: AppSnapshot, current: AppConfig, target: AppConfig) -> None:
    """Refuse a route that gets a service which the planned release lacks."""
    release = _deployable_release(snapshot, target)
    old_services = {route_label(route): route.service for route in current.routes}
    for route in target.routes:
        if route.service != old_services.get(route_label(route)):
            with _section(f"routes.{route_label(route)}"):
                choose_service(snapshot.app.name, release, route_request(snapshot, route))


def _deployable_release(snapshot: AppSnapshot, target: AppConfig) -> Release:
    """Validate the release of a configuration, and return it as if it already had code."""
    return specs.validate_settings(replace(target_release(snapshot, target), artifact_ids=("",)), snapshot.app, 0)


def _check_settings(snapshot: AppSnapshot, target: AppConfig) -> None:
    validation.check_links(target.links)
    if variables := sorted({link.variable for link in target.links} - {"", *target.resources}):
        raise Invalid(f"links: no resource sets {variables[0]}", hint="add it under `resources`")
    if len(target.cron) > SCHEDULES_MAX:
        raise Invalid("cron: too many schedules", hint=f"use at most {SCHEDULES_MAX}")
    for schedule in target.cron:
        with _section(f"cron.{schedule.name}"):
            build_schedule(schedule, snapshot.app, clock.now_s())
    for name, policy in target.volume_backups.items():
        with _section(f"volume_backups.{name}"):
            check_policy(policy)
            if name not in _volume_names(target) | {report.name for report in snapshot.volume_backups}:
                raise Invalid("no process type mounts this volume", hint="add it to the `volumes` of one")
    if target.deploy_timeout_s is not None and not 1 <= target.deploy_timeout_s <= DEPLOY_TIMEOUT_MAX_S:
        raise Invalid("deploy_timeout_s is out of range", hint=f"use 1 to {DEPLOY_TIMEOUT_MAX_S:g}")
    if target.sleep_after_s and target.sleep_after_s != snapshot.sleep_after_s:
        if not 1 <= target.sleep_after_s <= SLEEP_AFTER_MAX_S:
            raise Invalid("sleep_after_s is out of range", hint=f"use 1 to {SLEEP_AFTER_MAX_S:.0f}, or 0 to stay awake")
        if {route.kind for route in target.routes} != {"http"}:
            raise Invalid("sleep_after_s: only an app whose routes are all HTTP can sleep", hint="set it to 0")
    if target.build_memory_bytes:
        with _section("build_memory_bytes"):
            validation.check_app_meta({BUILD_MEMORY_META_KEY: str(target.build_memory_bytes)})
    review = target.review_apps or ReviewConfig()
    if review.template not in ("", target.name, *snapshot.app_names.values()):
        raise Invalid(f"review_apps.template: no app is named {review.template!r}", hint="see `flynn apps`")
    if review.copy_data not in ("", *target.resources):
        raise Invalid(f"review_apps.copy_data: no resource sets {review.copy_data!r}", hint="use a key of `resources`")


def _check_resource(snapshot: AppSnapshot, target: AppConfig, variable: str, resource: ResourceConfig) -> list[str]:
    """Validate a resource. Return a note if the app is about to get an existing one."""
    records.check_variable(variable)
    records.check_limits(resource.memory_bytes, resource.volume_bytes)
    is_shared = find_provider(resource.provider).is_shareable and not target.resources[variable].is_dedicated
    if is_shared and not resource.extensions and (resource.memory_bytes or resource.volume_bytes):
        raise Invalid("memory and disk limits apply to a whole server", hint="add `is_dedicated: true`")
    if any(item.attachments.get(target.name) == variable for item in snapshot.resources):
        return []
    if variable in target.env or variable in snapshot.release.env:
        hint = f"remove it from `env` in the file, and from an existing app with `flynn env unset {variable}`"
        raise Invalid("the app also sets this variable", hint=hint)
    if not resource.name:
        return []
    records.check_name(resource.name)
    if sum(item.name == resource.name for item in target.resources.values()) > 1:
        raise Invalid(f"{resource.name} already sets another variable", hint="use `flynn resource attach --as`")
    if (existing := next((item for item in snapshot.resources if item.name == resource.name), None)) is None:
        return []
    is_same_kind = (existing.provider, bool(existing.is_cache)) == (resource.provider, bool(resource.is_cache))
    if not is_same_kind or resource.is_dedicated > existing.is_dedicated:
        raise Invalid(f"{resource.name} exists, and is another kind of database", hint="choose another name")
    require_extensions(existing.name, existing.extensions or (), resource.extensions or ())
    users = ", ".join(sorted(existing.attachments)) or "no app"
    return [f"{variable} will be the existing resource {resource.name} with its data, which is used by {users}."]
