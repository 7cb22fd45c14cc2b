"""Apply a `ConfigPatch` to a release or to an app's links. All functions are pure, and raise `ServiceError`."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any

from msgspec import UNSET, Struct
from msgspec.structs import replace

from controller.model.apps import COMPOSE_PROJECT_META_KEY, App, Link
from controller.model.config_patch import (
    ConfigPatch,
    EnvEdit,
    HealthCheckEdit,
    LimitsEdit,
    LinkEdit,
    PortEdit,
    VolumeEdit,
    VolumeSizeEdit,
)
from controller.model.envfile import check_value
from controller.model.names import is_port, is_web, parse_process_type, service_name
from controller.model.release_notices import variable_notices
from controller.model.releases import (
    NewRelease,
    ProcessType,
    Release,
    common_volumes,
)
from controller.server import job_files
from discovery.wire.errors import AlreadyExists, Conflict, Invalid, NotFound
from hostd.types.health import HealthCheck
from hostd.types.limits import Resources
from hostd.types.network import Port
from hostd.types.volumes import VolumeMount

_SERVICE_PATTERN = re.compile(r"[a-z0-9][a-z0-9-]{0,61}[a-z0-9]")
_DEFAULT_CHECK = HealthCheck()
_TIMING_FIELDS = ("interval_s", "timeout_s", "failures_until_down")
_VOLUMES_HINT = "`flynn volume` lists the volumes"


def describe(patch: ConfigPatch) -> str:
    """Return a summary without values. Raises `Invalid` unless the patch has edits that can be combined."""
    env, port, volume, link, redeploy = patch.env, patch.port, patch.volume, patch.link, patch.redeploy
    resources = f"the resource {redeploy.resource}" if redeploy and redeploy.resource else "the current resources"
    candidates = [
        env and f"change the variables {', '.join([*env.values, *env.unset])}".strip(),
        patch.limits and f"change the limits of {patch.limits.process_type}",
        port and f"{'remove' if port.removes else 'add'} the port {port.number}/{port.protocol}",
        patch.health_check and f"change the health check of {patch.health_check.process_type}",
        volume and f"{'unmount' if volume.removes else 'mount'} the volume {volume.name}",
        patch.volume_size and f"resize the volume {patch.volume_size.name}",
        f"change the placement of {', '.join(patch.placement)}" if patch.placement else None,
        redeploy and f"restart with {resources}",
        link and f"{'remove' if link.removes else 'add'} the link {link.hostname}:{link.port}",
        patch.rollback and f"roll back to {patch.rollback.release_id}",
    ]
    parts = [part for part in candidates if part]
    if not parts or (len(parts) > 1 and (link or patch.rollback)):
        raise Invalid("a patch needs an edit, and `link` or `rollback` must be its only one", hint="see /openapi.json")
    return "; ".join(parts)


def edited_release(
    app: App, current: Release, resource_env: Mapping[str, str], patch: ConfigPatch
) -> NewRelease | None:
    """Return the release that replaces `current`, which may be `NO_RELEASE`, or `None` if none is needed."""
    new = copy = NewRelease(
        artifact_ids=current.artifact_ids, env=current.env, processes=current.processes, meta=current.meta
    )
    if patch.env:
        new = _with_env(new, patch.env, resource_env)
    if patch.limits:
        new = _with_limits(new, patch.limits)
    if patch.port:
        new = _without_port(new, patch.port) if patch.port.removes else _with_port(app, new, patch.port)
    if patch.health_check:
        new = _with_health_check(app, new, patch.health_check)
    if patch.volume:
        new = _without_volume(app, new, patch.volume) if patch.volume.removes else _with_volume(app, new, patch.volume)
    if patch.volume_size:
        new = _with_volume_size(app, new, patch.volume_size)
    for type, placement in patch.placement.items():
        new = replace(new, processes=new.processes | {type: placement.applied_to(_process(new, type))})
    return new if new != copy or (patch.redeploy and current.artifact_ids) else None


def edited_links(app: App, edit: LinkEdit) -> tuple[Link, ...]:
    links = {(link.hostname, link.port): link for link in app.links or ()}
    if not edit.removes:
        links[edit.hostname, edit.port] = Link(
            hostname=edit.hostname, port=edit.port, service=edit.service, variable=edit.variable
        )
    elif links.pop((edit.hostname, edit.port), None) is None:
        address = f"{edit.hostname}:{edit.port}"
        raise NotFound(f"the app has no link {address[:80]!r}", hint="`flynn link` lists them")
    return tuple(links.values())


def closing_lines(app: App, patch: ConfigPatch) -> list[str]:
    """Return the next steps for the user, once the patch has been applied."""
    if patch.env:
        return variable_notices(app.name, patch.env.values, is_compose_service=COMPOSE_PROJECT_META_KEY in app.meta)
    if patch.port and not patch.port.removes:
        command = f"flynn route add {patch.port.protocol} --service {_port_service(app, patch.port)}"
        return [f"To make the port public, run: {command}"]
    return ["Saved the links. To apply them to the running jobs: flynn restart"] if patch.link else []


def _process(release: NewRelease, type: str, *, must_exist: bool = False) -> ProcessType:
    """Return a process type. Before the first push, any name is accepted."""
    if type not in release.processes and (release.artifact_ids or must_exist):
        available_types = ", ".join(sorted(release.processes)) or "none; check the Procfile"
        raise NotFound(f"no process type {type!r}", hint=f"available types: {available_types}")
    default = ProcessType(volumes=common_volumes(release.processes.values()))
    return release.processes.get(parse_process_type(type), default)


def _with_process(release: NewRelease, type: str, **changes: Any) -> NewRelease:
    return replace(release, processes=release.processes | {type: replace(_process(release, type), **changes)})


def _given(struct: Struct, names: Iterable[str]) -> dict[str, Any]:
    return {name: getattr(struct, name) for name in names if getattr(struct, name, None) is not None}


def _with_env(release: NewRelease, edit: EnvEdit, resource_env: Mapping[str, str]) -> NewRelease:
    old = _process(release, edit.process_type, must_exist=True).env if edit.process_type else release.env
    skipped = resource_env if edit.skips_resource_values else {}
    values = {name: value for name, value in edit.values.items() if skipped.get(name) != value}
    for name, value in values.items():
        check_value(name, value)
    missing_names = [name for name in edit.unset if name not in old]
    if managed_names := resource_env.keys() & {*values, *missing_names}:
        raise Conflict(
            f"{min(managed_names)} is set by a resource",
            hint="`flynn resource` lists them; free the variable with `flynn resource attach NAME --as OTHER` or "
            "`flynn resource remove NAME`",
        )
    if missing_names:
        raise NotFound(f"{missing_names[0]} is not set", hint="`flynn env` lists the variables")
    removed_names = set(old if edit.replaces_all else edit.unset)
    env = {name: value for name, value in old.items() if name not in removed_names} | values
    return _with_process(release, edit.process_type, env=env) if edit.process_type else replace(release, env=env)


def _with_limits(release: NewRelease, edit: LimitsEdit) -> NewRelease:
    resources = replace(_process(release, edit.process_type).resources, **_given(edit, Resources.__struct_fields__))
    return _with_process(release, edit.process_type, resources=resources, **_given(edit, ["stop_grace_s"]))


def _ports(app: App, release: NewRelease, type: str) -> tuple[Port, ...]:
    """Return a type's ports. Before the first push, a web type does not have its default port yet."""
    return _process(release, type).ports or ((Port(service=service_name(app.name, type)),) if is_web(type) else ())


def _is_edited(port: Port, edit: PortEdit) -> bool:
    return bool(edit.number) and (port.target or port.number, port.protocol) == (edit.number, edit.protocol)


def _port_service(app: App, edit: PortEdit) -> str:
    return edit.service or service_name(app.name, f"{edit.process_type.lower().replace('_', '-')}-{edit.number}")


def _with_port(app: App, release: NewRelease, edit: PortEdit) -> NewRelease:
    ports, service = _ports(app, release, edit.process_type), _port_service(app, edit)
    if not is_port(str(edit.number)):
        raise Invalid(f"invalid port {edit.number}", hint="use a number from 1 to 65535")
    if not _SERVICE_PATTERN.fullmatch(service):
        hint = f"pass --service {app.name}--NAME, with at most 63 lowercase letters, digits and dashes"
        raise Invalid(f"invalid service name {service[:80]!r}", hint=hint)
    if not any(_is_edited(port, edit) for port in ports):
        ports = (*ports, Port(protocol=edit.protocol, target=edit.number, check=HealthCheck(kind=edit.protocol)))
    ports = tuple(replace(port, service=service) if _is_edited(port, edit) else port for port in ports)
    return _with_process(release, edit.process_type, ports=ports)


def _without_port(release: NewRelease, edit: PortEdit) -> NewRelease:
    old_ports = _process(release, edit.process_type).ports
    ports = tuple(port for port in old_ports if not _is_edited(port, edit))
    if ports == old_ports:
        message = f"process type {edit.process_type!r} has no port {edit.number}/{edit.protocol}"
        raise NotFound(message, hint="`flynn port` lists them")
    return _with_process(release, edit.process_type, ports=ports)


def _with_health_check(app: App, release: NewRelease, edit: HealthCheckEdit) -> NewRelease:
    type, changes = edit.process_type, _check_changes(edit)
    if not (ports := _ports(app, release, type)):
        raise Invalid(f"process type {type!r} has no port to check", hint="`flynn port add` declares one")
    port, *other_ports = ports
    if port.protocol == "udp" and changes.get("kind") == "http":
        hint = "use --command instead"
        raise Invalid(f"the first port of {type!r} is a UDP port, which cannot have an HTTP check", hint=hint)
    if "kind" in changes:  # A command also passes for a server that listens only on localhost.
        changes["requires_connection"] = True if edit.command and port.protocol == "tcp" else UNSET
    check = replace(port.check, **changes)
    if check.kind == _DEFAULT_CHECK.kind and port.protocol == "udp":
        check = replace(check, kind="udp")
    elif check.kind == _DEFAULT_CHECK.kind and is_web(type) and _given(edit, _TIMING_FIELDS):
        # The scheduler would take it for a plain TCP check, which passes before the app responds.
        raise Invalid("the default check of a web process has fixed timing", hint="also pass --path or --command")
    return _with_process(release, type, ports=(replace(port, check=check), *other_ports))


def _check_changes(edit: HealthCheckEdit) -> dict[str, Any]:
    """Return the fields of `HealthCheck` that an edit sets."""
    is_http = edit.path or edit.host or edit.status
    if edit.command and is_http:
        raise Invalid("--command cannot be combined with --path, --host or --status", hint="choose one kind of check")
    changes = _given(_DEFAULT_CHECK, _TIMING_FIELDS) if edit.path == "" or edit.command == () else {}
    if edit.path == "" or edit.command is not None:
        changes.update(kind=_DEFAULT_CHECK.kind, path=_DEFAULT_CHECK.path, host=UNSET, status=UNSET, command=())
    if edit.command:
        changes.update(kind="command", command=edit.command)
    if is_http:
        changes.update(kind="http", command=())
    if edit.path:
        changes["path"] = edit.path
    changes |= {name: value or UNSET for name, value in _given(edit, ("host", "status", "start_timeout_s")).items()}
    return changes | _given(edit, (*_TIMING_FIELDS, "down_timeout_s"))


def _mounts_of(app: App, release: NewRelease, name: str) -> list[VolumeMount]:
    mounts = (mount for process in release.processes.values() for mount in process.volumes)
    return [mount for mount in mounts if mount.name.removeprefix(f"{app.id}.") == name]


def _with_volume_size(app: App, release: NewRelease, edit: VolumeSizeEdit) -> NewRelease:
    if not (mounts := _mounts_of(app, release, edit.name)):
        raise NotFound(f"no process type mounts volume {edit.name!r}", hint=_VOLUMES_HINT)
    for type, process in release.processes.items():
        volumes = tuple(
            replace(item, size_bytes=edit.resize.size_bytes) if item in mounts else item for item in process.volumes
        )
        release = _with_process(release, type, volumes=volumes)
    return release


def _check_kept_paths(edit: VolumeEdit, old_paths: list[str]) -> None:
    """Raise `Invalid` for code, which a deploy must always replace, or for retained files that would be ignored."""
    if edit.source_job_id and not edit.kept_paths:
        raise Invalid("source_job_id needs kept_paths", hint="name the files to take from that job")
    for path in edit.kept_paths or ():
        job_files.check_keepable(path)
        if edit.source_job_id and path.removesuffix("/") in [old.removesuffix("/") for old in old_paths]:
            hint = "download the retained file with `flynn cp`, and then upload it"
            raise Invalid(f"the volume already keeps {path!r}", hint=hint)


def _with_volume(app: App, release: NewRelease, edit: VolumeEdit) -> NewRelease:
    size_bytes = edit.size_bytes or max((item.size_bytes for item in _mounts_of(app, release, edit.name)), default=0)
    old_paths = [path for item in _mounts_of(app, release, edit.name) for path in item.kept_paths or ()]
    if edit.source_job_id and not release.artifact_ids:
        raise Invalid(f"{app.name} has no code, so it has no ended jobs", hint="select the job's app with -a")
    _check_kept_paths(edit, old_paths)
    kept_paths = tuple(dict.fromkeys([*old_paths, *edit.kept_paths])) if edit.kept_paths else UNSET
    mount = VolumeMount(name=edit.name, path=edit.path, size_bytes=size_bytes, kept_paths=kept_paths)
    for type in [edit.process_type] if edit.process_type else sorted(release.processes) or ["web"]:
        volumes = _process(release, type).volumes
        others = tuple(other for other in volumes if other.path != edit.path)
        is_extended = edit.kept_paths and set(volumes) - set(others) <= set(_mounts_of(app, release, edit.name))
        # A new type's own volume replaces an inherited one.
        if others != volumes and type in release.processes and not is_extended:
            raise AlreadyExists(
                f"{type} already has a volume at {edit.path}",
                hint=f"{_VOLUMES_HINT}, and `flynn volume resize` enlarges one",
            )
        release = _with_process(release, type, volumes=(*others, mount))
    return release


def _without_volume(app: App, release: NewRelease, edit: VolumeEdit) -> NewRelease:
    new = release
    for type, process in release.processes.items():
        if edit.process_type in ("", type):
            volumes = tuple(mount for mount in process.volumes if mount.name.removeprefix(f"{app.id}.") != edit.name)
            new = _with_process(new, type, volumes=volumes)
    if new == release:
        raise NotFound(f"no process type mounts volume {edit.name!r}", hint=_VOLUMES_HINT)
    return new
