"""Compute the configuration that results from applying a file, and its differences. All functions are pure."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, TypeVar

from msgspec import UNSET
from msgspec.structs import asdict, replace

from controller.model.app_config import (
    COMMAND_FIELDS,
    AppConfig,
    ConfigChange,
    ProcessConfig,
    ResourceConfig,
    to_document,
)
from controller.model.extensions import require_extensions
from controller.model.names import is_web, service_name
from controller.model.releases import HIDDEN_VALUE, RELEASE_PROCESS
from controller.model.routes import NewRoute
from discovery.wire.errors import Invalid
from hostd.types.jobs import SecretFile
from hostd.types.network import Port
from hostd.types.volumes import VolumeMount

T = TypeVar("T")
DEFAULT_ROUTE_SECTION = "default route"
"""Among the sections to prune, this stands for only one of the routes."""
_PUBLIC_VARIABLES = (
    "PORT",
    "APP_BASE",
    "APP_JSON_PATH",
    "DOCKERFILE_PATH",
    "DOCKERFILE_CONTEXT",
    "DOCKERFILE_TARGET",
    "DOCKERFILE_ARGS",
)
_KEY_FIELDS = {"routes": ("kind", "domain", "path", "port"), "links": ("hostname", "port"), "cron": ("name",)}
_SECRET_LENGTH_MIN = 6
_SEARCHED_CHARS_MAX, _SEARCH_OVERHEAD_CHARS = 10_000_000, 50
_EXPORT_HINT = "add it to the file, or export the file with `flynn export --secrets`"


def route_label(route: NewRoute) -> str:
    """Return the text that identifies a route among those of its app."""
    if route.kind == "http":
        return (route.domain or "(default)") + route.path.rstrip("/")
    port = route.port or f"(free port for {route.service or 'web'})"
    return f"{route.kind}/{port}" + (f"/{route.domain}" if route.domain else "")


def without_secrets(config: AppConfig) -> AppConfig:
    """Return a configuration that names its variables and files, without their values."""

    def redact(env: Mapping[str, str | None]) -> dict[str, str | None]:
        return {name: value if name in _PUBLIC_VARIABLES else None for name, value in env.items()}

    processes = {
        type: replace(
            process,
            env=redact(process.env),
            files=tuple(replace(file, content=HIDDEN_VALUE, content_base64="") for file in process.files),
        )
        for type, process in config.processes.items()
    }
    return replace(config, env=redact(config.env), processes=processes)


def for_app(config: AppConfig, name: str) -> AppConfig:
    """Return a configuration for another app, with the names of its own services changed to match."""

    def rename(item: Any) -> Any:
        is_own = item.service == service_name(config.name, "web") or item.service.startswith(f"{config.name}--")
        return replace(item, service=name + item.service.removeprefix(config.name)) if is_own else item

    processes = {type: replace(item, ports=tuple(map(rename, item.ports))) for type, item in config.processes.items()}
    routes, links = tuple(map(rename, config.routes)), tuple(map(rename, config.links))
    return replace(config, name=name, processes=processes, routes=routes, links=links)


def resolve(current: AppConfig, wanted: AppConfig, prune: Collection[str] = ()) -> AppConfig:
    """Return the complete configuration after applying `wanted`. The routes of both must be normalized.

    Entries that `wanted` does not list are kept, unless their section is in `prune`. A process type that the code
    defines is always kept. Raises `Invalid` for a duplicate entry, or if a value to keep does not exist.
    """
    processes = {
        type: process
        for type, process in current.processes.items()
        if "processes" not in prune or (process.command is None and process.entrypoint is None)
    }
    for type in wanted.processes:
        processes[type] = _resolve_process(current.processes.get(type), wanted, type, prunes="processes" in prune)
    resources = {
        name: _resolve_resource(current.resources.get(name), item, name) for name, item in wanted.resources.items()
    }
    policies = {
        name: replace(current.volume_backups.get(name, item), **_given_fields(item))
        for name, item in wanted.volume_backups.items()
    }
    routes = tuple(_resolve_routes(current, wanted, prunes="routes" in prune))
    old_lists, new_lists = _keyed_lists(current), _keyed_lists(replace(wanted, routes=routes))
    if DEFAULT_ROUTE_SECTION in prune:
        old_lists["routes"].pop(route_label(NewRoute()), None)
    return replace(
        replace(current, **_given_fields(wanted)),
        env=_resolve_env(current.env, wanted.env, prunes="env" in prune),
        processes=processes,
        resources=current.resources | resources,
        volume_backups=current.volume_backups | policies,
        **{name: _merge(old_lists[name], items, prunes=name in prune) for name, items in new_lists.items()},
    )


def _given_fields(struct: Any) -> dict[str, Any]:
    return {name: value for name, value in asdict(struct).items() if value not in (None, UNSET)}


def _keyed(subject: str, entries: Sequence[tuple[str, T]]) -> dict[str, T]:
    result: dict[str, T] = {}
    for key, entry in entries:
        if key in result:
            raise Invalid(f"the {subject} {key} is listed twice", hint="remove one of the entries")
        result[key] = entry
    return result


def _keyed_lists(config: AppConfig) -> dict[str, dict[str, Any]]:
    return {
        "routes": _keyed("route", [(route_label(route), route) for route in config.routes]),
        "links": _keyed("link", [(f"{link.hostname}:{link.port}", link) for link in config.links]),
        "cron": _keyed("schedule", [(schedule.name, schedule) for schedule in config.cron]),
    }


def _by_path(mounts: Sequence[Any]) -> dict[str, Any]:
    return _keyed("path", [(mount.path, mount) for mount in mounts])


def _merge(old: dict[str, T], new: dict[str, T], *, prunes: bool) -> tuple[T, ...]:
    """Return the entries in their existing order, so that reordering a file changes nothing."""
    return tuple(entry for key, entry in (old | new).items() if key in new or not prunes)


def _resolve_env(old: dict[str, str | None], new: dict[str, str | None], *, prunes: bool) -> dict[str, str | None]:
    if missing := [name for name, value in new.items() if value is None and name not in old]:
        raise Invalid(f"neither the file nor the app has a value for {', '.join(missing)}", hint=_EXPORT_HINT)
    return ({} if prunes else old) | {name: old[name] if value is None else value for name, value in new.items()}


def complete_ports(app_name: str, type: str, ports: tuple[Port, ...]) -> tuple[Port, ...]:
    """Return a type's ports with the default port, services and checks that a push and `flynn port add` choose."""
    result = []
    for index, port in enumerate(ports or ((Port(),) if is_web(type) else ())):
        name = type if is_web(type) and not index else f"{type.lower().replace('_', '-')}-{port.target or port.number}"
        check = replace(port.check, kind=port.protocol) if port.check.kind == "tcp" else port.check
        result.append(replace(port, service=port.service or service_name(app_name, name), check=check))
    return tuple(result)


def _resolve_process(old: ProcessConfig | None, wanted: AppConfig, type: str, *, prunes: bool) -> ProcessConfig:
    new, old = wanted.processes[type], old or ProcessConfig(count=None if type == RELEASE_PROCESS else 1)
    count = old.count if new.count is None else new.count
    if new.autoscale and count:  # Autoscaling owns the count, unless 0 pauses it.
        count = min(max(old.count or 0, new.autoscale.min_count), new.autoscale.max_count)
    elif new.count is None and count and (new.is_singleton or new.is_global):
        count = 1
    old_mounts = {mount.name: mount for mount in old.volumes}
    volumes = [_resolve_volume(old_mounts.get(mount.name, mount), mount) for mount in new.volumes]
    files = [_resolve_file(_by_path(old.files).get(file.path), file) for file in new.files]
    runs_image_default = type not in ("web", RELEASE_PROCESS) and wanted.source is not None and wanted.source.image
    return replace(
        new,
        count=count,
        command=() if new.command is None and runs_image_default else new.command,
        env=_resolve_env(old.env, new.env, prunes=prunes),
        ports=complete_ports(wanted.name, type, new.ports),
        volumes=_merge(_by_path(old.volumes), _by_path(volumes), prunes=prunes),
        files=_merge(_by_path(old.files), _by_path(files), prunes=prunes),
    )


def _resolve_volume(old: VolumeMount, new: VolumeMount) -> VolumeMount:
    kept_paths = old.kept_paths if new.kept_paths is UNSET else new.kept_paths or UNSET
    return replace(new, size_bytes=new.size_bytes or old.size_bytes, kept_paths=kept_paths)


def _resolve_file(old: SecretFile | None, new: SecretFile) -> SecretFile:
    if new.content != HIDDEN_VALUE:
        return new
    if old is None:
        raise Invalid(f"neither the file nor the app has the content of {new.path}", hint=_EXPORT_HINT)
    return replace(new, content=old.content, content_base64=old.content_base64)


def _resolve_resource(old: ResourceConfig | None, new: ResourceConfig, variable: str) -> ResourceConfig:
    if old is None:
        return new
    is_same_kind = (new.provider, bool(new.is_cache)) == (old.provider, bool(old.is_cache))
    if not is_same_kind or new.name not in ("", old.name) or new.is_dedicated > old.is_dedicated:
        raise Invalid(
            f"{variable} is set by the {old.provider} resource {old.name}, and the file describes another database",
            hint=f"describe {old.name} in the file, choose another variable, or first switch the app with "
            f"`flynn resource attach RESOURCE --as {variable} --force`",
        )
    require_extensions(old.name, old.extensions or (), new.extensions or ())
    if 0 < new.volume_bytes < old.volume_bytes:
        raise Invalid(f"the volume of {old.name} cannot shrink", hint="remove its volume_bytes from the file")
    memory_bytes, volume_bytes = new.memory_bytes or old.memory_bytes, new.volume_bytes or old.volume_bytes
    return replace(old, memory_bytes=memory_bytes, volume_bytes=volume_bytes)


def _resolve_routes(current: AppConfig, wanted: AppConfig, *, prunes: bool) -> Iterator[NewRoute]:
    fixed_labels = set(map(route_label, wanted.routes))
    candidates = [route for route in current.routes if route_label(route) not in fixed_labels]
    first_ports = {route_label(replace(route, port=0)): route.port for route in reversed(candidates)}
    users = {route_label(route): route.basic_auth for route in current.routes}
    for route in wanted.routes:
        needs_port = route.kind != "http" and not route.port
        new = replace(route, port=first_ports.get(route_label(route), 0)) if needs_port else route
        yield _with_users(new, users.get(route_label(new), {}), prunes=prunes)


def _with_users(new: NewRoute, users: Collection[str], *, prunes: bool) -> NewRoute:
    if missing := [user for user, password in new.basic_auth.items() if not password and user not in users]:
        raise Invalid(
            f"the new user {missing[0]!r} of the route {route_label(new)} has no password",
            hint="add it to the file; passwords cannot be exported",
        )
    kept_users = {user: "" for user in users if user in new.basic_auth or not prunes}
    return replace(new, basic_auth=new.basic_auth | kept_users)


def diff(current: AppConfig, target: AppConfig) -> list[ConfigChange]:
    """List the differences between two complete configurations, without variable values, files or passwords."""
    scopes = [env for item in (current, target) for env in (item.env, *(p.env for p in item.processes.values()))]
    values = {value for env in scopes for value in env.values() if value and len(value) >= _SECRET_LENGTH_MIN}
    return list(_changes((), _tree(current), _tree(target), _CommandMask(values)))


def _tree(config: AppConfig) -> dict[str, Any]:
    """Return nested dicts in which every entry of a list has a key instead of a position."""
    tree: dict[str, Any] = to_document(replace(config, name="")) | to_document(_keyed_lists(config))
    for section, fields in _KEY_FIELDS.items():
        tree[section] = {key: _without(entry, fields) for key, entry in tree[section].items()}
    for type, process in config.processes.items():
        volumes = {mount.path: _without(to_document(mount), ["path"]) for mount in process.volumes}
        ports = {str(index): to_document(port) for index, port in enumerate(process.ports)}
        lists = {"volumes": volumes, "ports": ports, "files": _by_path(process.files)}
        tree["processes"][type] |= {name: entries for name, entries in lists.items() if entries}
    return tree


def _without(entry: dict[str, Any], fields: Collection[str]) -> dict[str, Any]:
    return {name: value for name, value in entry.items() if name not in fields}


def _changes(path: tuple[str, ...], old: Any, new: Any, mask: _CommandMask) -> Iterator[ConfigChange]:
    if old == new:
        return
    is_removed_entry = new is None and len(path) > 1 and (len(path) == 2 or path[-2] in ("volumes", "ports"))
    is_tree = isinstance(old, dict) or isinstance(new, dict)
    if is_tree and (old or new) and not is_removed_entry:
        old, new = old or {}, new or {}
        for key in new | old:
            yield from _changes((*path, key), old.get(key), new.get(key), mask)
        return
    is_secret = len(path) > 1 and path[-2] in ("env", "files", "basic_auth")
    values = [] if is_tree or is_secret else [value for value in (old, new) if value is not None]
    if path[-1] in (*COMMAND_FIELDS, "entrypoint"):
        values = [mask.apply(value) if isinstance(value, list) else value for value in values]
    detail = " -> ".join(value if isinstance(value, str) else json.dumps(value) for value in values)
    yield ConfigChange(action="+" if old is None else "-" if new is None else "~", path=".".join(path), detail=detail)


class _CommandMask:
    """Hides secrets in the commands of one plan. Once the search gets too costly, it hides whole commands."""

    def __init__(self, secrets: Collection[str]) -> None:
        self._secrets = sorted(secrets, key=len, reverse=True)
        self._searched_chars = 0

    def apply(self, args: list[str]) -> list[str]:
        self._searched_chars += len(self._secrets) * sum(_SEARCH_OVERHEAD_CHARS + len(arg) for arg in args or [""])
        if self._searched_chars > _SEARCHED_CHARS_MAX:
            return ["***"]
        for secret in self._secrets:
            args = [arg.replace(secret, "***") for arg in args]
        return args
