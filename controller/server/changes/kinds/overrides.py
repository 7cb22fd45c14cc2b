"""Keep a deploy of a compose project from undoing what a user has changed by hand on one of its apps.

Each deploy plans the whole project from its file. A manual change that the plan would overwrite is therefore either
recorded as an override, which `keep_overrides` puts into the plan, or it is refused. The functions that record or
refuse do nothing for an app outside a project.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from msgspec.structs import asdict, replace

from controller import tables
from controller.compose.routes import ROUTES_META_KEY, is_named, route_key
from controller.compose.types import DeployedApp, ProjectTranslation
from controller.model.app_config import NO_RELEASE, AppConfig, ConfigChange, ProcessConfig
from controller.model.apps import COMPOSE_PROJECT_META_KEY, App, AppChange
from controller.model.compose import apps_of_project
from controller.model.compose_overrides import (
    ComposeOverrides,
    meta_with_overrides,
    read_overrides,
)
from controller.model.config_patch import ConfigPatch
from controller.model.projects import deployed_project, is_source_app
from controller.model.releases import ProcessType, Release
from controller.model.routes import NewRoute
from controller.state.store import ControllerStore
from controller.state.validation import check_app_size
from discovery.wire.errors import Invalid
from discovery.wire.limits import check_maxima
from hostd.types.network import Port
from hostd.types.volumes import VolumeMount
from router.types import Route

DEPLOY_TIMEOUT_NAME = "deploy_timeout_s"
_PLANNED_SECTIONS = ("source", "env", "processes", "routes", "links", DEPLOY_TIMEOUT_NAME)
"""The sections of an `AppConfig` that a compose file decides."""


# The names of overrides


def _variable_name(type: str, variable: str) -> str:
    return f"processes.{type}.env.{variable}" if type else f"env.{variable}"


def _limit_name(type: str, field: str) -> str:
    return f"processes.{type}.limits.{field}"


def _check_name(type: str) -> str:
    return f"processes.{type}.healthcheck"


def _volume_name(volume: str) -> str:
    return f"volumes.{volume}"


def _route_name(app_name: str, route: NewRoute) -> str:
    """A TCP or UDP route is named after its target, because the cluster may have chosen its port."""
    if route.kind == "http":
        return f"routes.{route.domain or 'default'}{route.path.rstrip('/')}"
    target = route.service.removeprefix(app_name).lstrip("-") or "web"
    return f"routes.{route.kind}/{target}"


def _patched_names(patch: ConfigPatch) -> set[str]:
    names = set()
    if patch.env:
        names |= {_variable_name(patch.env.process_type, variable) for variable in patch.env.values}
    if patch.limits:
        fields = [field for field, value in asdict(patch.limits).items() if value is not None]
        names |= {_limit_name(patch.limits.process_type, field) for field in fields if field != "process_type"}
    if patch.health_check:
        names.add(_check_name(patch.health_check.process_type))
    if patch.volume and not patch.volume.removes:
        names.add(_volume_name(patch.volume.name))
    return names


# Refusing


async def check_patch(store: ControllerStore, app: App, patch: ConfigPatch) -> None:
    """Raise `Invalid` if the next deploy of the project would undo a part of a patch."""
    if not deployed_project(app):
        return
    if is_source_app(app):
        hint = f"select the app of a service with -a, or use `flynn -a {app.name} compose env set`"
        raise Invalid(f"{app.name} only holds the source of its project, and runs nothing", hint=hint)
    overrides = read_overrides(app)
    if key := _deciding_key(await _current_release(store, app), overrides, patch):
        raise await _refusal(store, app, key)
    if patch.volume and not patch.volume.removes:
        await _check_volume_name(store, app, patch.volume.name)
    _app_with(app, replace(overrides, names=overrides.names | _patched_names(patch)))  # Raises if they do not fit.


def _deciding_key(release: Release, overrides: ComposeOverrides, patch: ConfigPatch) -> str:
    """Return the key of the compose file that would undo a patch, or an empty string if the patch can be kept."""
    if patch.port:
        return "`ports` or `expose`"
    if patch.volume and patch.volume.kept_paths:
        return "`volumes`"
    if patch.volume and patch.volume.removes and _volume_name(patch.volume.name) not in overrides.names:
        return "`volumes`"
    if patch.link:
        return "`networks` or `expose`"
    for type, edit in patch.placement.items():
        old = release.processes.get(type, ProcessType())
        new = edit.applied_to(old)
        if (new.is_global, new.is_singleton) != (old.is_global, old.is_singleton):
            return "`deploy.replicas`"
    if patch.env:
        type = patch.env.process_type
        variables = release.processes.get(type, ProcessType()).env if type else release.env
        removed = variables.keys() if patch.env.replaces_all else variables.keys() & patch.env.unset
        if any(_variable_name(type, variable) not in overrides.names for variable in removed - patch.env.values.keys()):
            return "`environment`"
    return ""


async def _check_volume_name(store: ControllerStore, app: App, name: str) -> None:
    """Raise `Invalid` if another app of the project has a volume with this name.

    In a compose file, services that name the same volume share it. The next deploy would try to merge the two apps.
    """
    for other in apps_of_project(await store.apps(), deployed_project(app)):
        if other.id == app.id or other.team_id != app.team_id:
            continue
        is_mounted = name in _mounted_volumes(await _current_release(store, other))
        if is_mounted or f"{other.id}.{name}" in await store.volumes(other.id):
            raise Invalid(f"{other.name} of the same project has a volume named {name}", hint="choose another name")


async def check_applied_changes(store: ControllerStore, app: App, changes: Iterable[ConfigChange]) -> None:
    """Raise `Invalid` if `flynn apply` would change a section that the compose file decides."""
    sections = {change.path.partition(".")[0] for change in changes}
    if deployed_project(app) and sections.intersection(_PLANNED_SECTIONS):
        raise await _refusal(store, app, "the service")


async def _refusal(store: ControllerStore, app: App, subject: str) -> Invalid:
    project = app.meta[COMPOSE_PROJECT_META_KEY]
    hint = f"change {subject} in the compose file, and push it, or run `flynn compose up -p {project}`"
    if installed := await tables.INSTALLED_TEMPLATES.get(store.raw, app.id):
        command = f"flynn catalog install {installed.template.name} -p {project} --override FILE"
        hint = f"change {subject} in a compose file of your own, and run `{command}`"
    return Invalid(f"{app.name} is part of the project {project}, whose next deploy would undo this change", hint=hint)


# Recording


async def record_patch(store: ControllerStore, app: App, patch: ConfigPatch) -> None:
    """Record the settings of a patch that is now in effect, and end those of variables and mounts that are gone."""
    if not deployed_project(app):
        return
    release = await _current_release(store, await store.app(app.id))
    existing = {_variable_name("", variable) for variable in release.env}
    for type, process in release.processes.items():
        existing |= {_variable_name(type, variable) for variable in process.env}
    existing |= set(map(_volume_name, _mounted_volumes(release)))
    prefixes = (_volume_name(""), *(_variable_name(type, "") for type in ["", *release.processes]))

    def update(old: ComposeOverrides) -> ComposeOverrides:
        names = old.names | _patched_names(patch)
        absent_names = {name for name in names if name.startswith(prefixes)} - existing
        return replace(old, names=names - absent_names)

    await _update(store, app, update)


async def record_counts(store: ControllerStore, app: App, counts: Mapping[str, int]) -> None:
    """Record the counts that a user has set."""
    await _update(store, app, lambda old: replace(old, counts={**old.counts, **counts}))


async def record_name(store: ControllerStore, app: App, name: str) -> None:
    """Record one setting that keeps its current value."""
    await _update(store, app, lambda old: replace(old, names=old.names | {name}))


async def record_route(store: ControllerStore, app: App, route: Route, cluster_domain: str) -> None:
    """Record that a user has added, removed or retargeted a route. A plan keeps a custom domain anyway."""
    domain = "" if route.domain == f"{app.name}.{cluster_domain}" else route.domain
    config = NewRoute(kind=route.kind, domain=domain, path=route.path, service=route.service)
    is_declared = route_key(config) in app.meta.get(ROUTES_META_KEY, "").split()
    if is_declared or not is_named(config):
        await record_name(store, app, _route_name(app.name, config))


async def _update(store: ControllerStore, app: App, update: Callable[[ComposeOverrides], ComposeOverrides]) -> None:
    if deployed_project(app):
        await store.change_app(app.id, lambda current: _app_with(current, update(read_overrides(current))))


def _app_with(app: App, overrides: ComposeOverrides) -> App:
    """Return an app with other overrides. Raises `Invalid` if the API would refuse its metadata from then on."""
    changed = replace(app, meta=meta_with_overrides(app, overrides))
    try:
        check_maxima(AppChange(meta=changed.meta))
        check_app_size(changed, app)
    except Invalid as error:
        raise Invalid(
            f"{app.name} has too many settings that were changed by hand, so its next deploy would undo this one",
            hint=f"move settings to the compose file, and run `flynn -a {app.name} compose reset`",
        ) from error
    return changed


async def _current_release(store: ControllerStore, app: App) -> Release:
    return await store.release(app.id, app.release_id) if app.release_id else NO_RELEASE


def _mounted_volumes(release: Release) -> set[str]:
    mounts = (mount for process in release.processes.values() for mount in process.volumes)
    return {mount.name.removeprefix(f"{release.app_id}.") for mount in mounts}


# Planning


def keep_overrides(translation: ProjectTranslation, main: str, app: DeployedApp) -> None:
    """Put the manual settings of a deployed app into a translation, with a note, or a refusal if they cannot stay."""
    config = _kept_config(translation.apps[main], app.config, app.overrides)
    translation.apps[main] = config
    flynn = f"flynn -a {config.name}"
    if names := ", ".join(app.overrides.all_names):
        note = f"keeps what was set by hand, whatever the file says: {names}; `{flynn} compose reset [NAME]` ends that"
        translation.remarks.leftovers[note] = {main}
    for type, process in config.processes.items():
        if process.is_singleton and (process.autoscale or (process.count or 0) > 1):
            remedy = f"autoscale off {type}" if process.autoscale else f"scale {type}=1"
            problem = f"{type} was set by hand to run several jobs, but its volume allows only one"
            translation.remarks.refuse(main, f"{problem}; run `{flynn} {remedy}`")


def _kept_config(new: AppConfig, old: AppConfig, overrides: ComposeOverrides) -> AppConfig:
    kept_env = _kept_variables("", old.env, overrides)
    processes = {}
    for type, process in new.processes.items():
        old_process = old.processes.get(type, ProcessConfig())
        # A variable becomes a process type's own once the services of an app disagree on it. It would then take
        # precedence over the app's variable, which the user has set.
        env = {name: value for name, value in process.env.items() if name not in kept_env or name in old_process.env}
        env |= _kept_variables(type, old_process.env, overrides)
        processes[type] = _kept_process(type, replace(process, env=env), old_process, overrides)

    routes = [route for route in new.routes if _route_name(new.name, route) not in overrides.names]
    routes += [route for route in old.routes if _route_name(new.name, route) in overrides.names]
    timeout_s = old.deploy_timeout_s if DEPLOY_TIMEOUT_NAME in overrides.names else new.deploy_timeout_s
    return replace(new, env=new.env | kept_env, processes=processes, routes=tuple(routes), deploy_timeout_s=timeout_s)


def _kept_variables(type: str, variables: Iterable[str], overrides: ComposeOverrides) -> dict[str, None]:
    """In an `AppConfig`, a variable that is `None` keeps its current value."""
    return {variable: None for variable in variables if _variable_name(type, variable) in overrides.names}


def _kept_process(type: str, new: ProcessConfig, old: ProcessConfig, overrides: ComposeOverrides) -> ProcessConfig:
    count = overrides.counts.get(type, new.count)
    if old.autoscale and old.count and type in overrides.counts:
        count = old.count  # `flynn autoscale` also starts a type that was scaled to zero by hand.
    limits = {
        field: value for field, value in asdict(old.limits).items() if _limit_name(type, field) in overrides.names
    }
    keeps_stop_grace = _limit_name(type, "stop_grace_s") in overrides.names
    return replace(
        new,
        count=count,
        limits=replace(new.limits, **limits),
        ports=_kept_ports(type, new, old, overrides),
        volumes=_kept_volumes(new, old, overrides),
        stop_grace_s=old.stop_grace_s if keeps_stop_grace else new.stop_grace_s,
        # No key of a compose file sets these two, so they are kept without a record.
        tags=old.tags,
        autoscale=old.autoscale,
    )


def _kept_ports(type: str, new: ProcessConfig, old: ProcessConfig, overrides: ComposeOverrides) -> tuple[Port, ...]:
    """Return the file's ports. The first one has the health check, and keeps it if that was set by hand."""
    if _check_name(type) not in overrides.names or not (new.ports and old.ports):
        return new.ports
    first, *others = new.ports
    if first.protocol != old.ports[0].protocol:  # A check of a TCP port could never pass on a UDP port.
        return new.ports
    return (replace(first, check=old.ports[0].check), *others)


def _kept_volumes(new: ProcessConfig, old: ProcessConfig, overrides: ComposeOverrides) -> tuple[VolumeMount, ...]:
    """Return the file's mounts and the manual ones. At the same path the manual one stays, because it has the data."""
    kept = [mount for mount in old.volumes if _volume_name(mount.name) in overrides.names]
    return tuple({mount.path: mount for mount in (*new.volumes, *kept)}.values())
