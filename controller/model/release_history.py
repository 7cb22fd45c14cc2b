"""Plan deploys and rollbacks, and describe the differences between releases. All functions are pure.

A rollback is a new release with the code and variables of an earlier one. Volumes, limits, health checks and
placement belong to the app, so they are taken from its current release.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from controller.model.builds import SOURCE_META_KEY
from controller.model.names import is_web, service_name
from controller.model.releases import (
    LAUNCHER_COMMAND,
    PLACEHOLDER_PROCESS,
    PROCESS_TYPES_MAX,
    RELEASE_PROCESS,
    STAGED_ON_META_KEY,
    ProcessType,
    Release,
    common_volumes,
    initial_counts,
)
from discovery.text import join_first
from discovery.wire.errors import Invalid
from hostd.types.network import Port

_NAMED_CHANGES_MAX = 3
PROMOTED_FROM_META_KEY = "promoted_from"
"""Metadata key of a release whose code came from another app: that app's name and version."""
REBASE_ID_PREFIX = "rebase-"
"""Starts the ID of a release that `hostd rebase` made. Unlike metadata, later releases do not inherit it."""


def processes_for_code(
    app_name: str, previous: Mapping[str, ProcessType], code_args: Mapping[str, tuple[str, ...]], *, is_slug: bool
) -> dict[str, ProcessType]:
    """Return the types that new code defines, and those for which the operator chose a command, with their settings.

    `code_args` has the arguments of the code's types, which are empty for an image's default command. That command is
    assumed to be `web` only if the operator has not given the image other types instead. Raises `Invalid`.
    """
    if len(code_args) > PROCESS_TYPES_MAX:  # Each would get a copy of the common volumes before admission refuses it.
        message = f"the code defines {len(code_args)} process types, and an app can have {PROCESS_TYPES_MAX}"
        raise Invalid(message, hint="remove some from the Procfile")
    own_types = [type for type, process in previous.items() if process.has_override]
    args_by_type = {type: (*LAUNCHER_COMMAND, type) if is_slug else () for type in own_types} | dict(code_args)
    if own_types and "web" not in previous and args_by_type.get("web") == ():
        del args_by_type["web"]
    default, processes = ProcessType(volumes=common_volumes(previous.values())), {}
    for type, args in sorted(args_by_type.items()):
        process = previous.get(type, default)
        ports = process.ports or ((Port(service=service_name(app_name, type)),) if is_web(type) else ())
        processes[type] = replace(process, args=args, ports=ports)
    return processes


def process_notices(app_name: str, release: Release, current: Release | None) -> list[str]:
    """Return lines about the process types that a release removes, and those that it adds without starting them."""
    old_types = current.processes.keys() if current and current.artifact_ids else set()
    removed = old_types - release.processes.keys() - {RELEASE_PROCESS}
    stopped = release.processes.keys() - old_types - initial_counts(release, current).keys() - {RELEASE_PROCESS}
    return [
        *(f" !     This release removes {type}. To keep it, declare it in the Procfile." for type in sorted(removed)),
        *(
            f"       {type} is new and is not started. To start it: flynn scale {type}=1 -a {app_name}"
            for type in sorted(stopped)
        ),
    ]


def rollback_target(releases: Iterable[Release], current: Release) -> Release | None:
    """Return the last release that served before `current`, or before the release that `current` rolled back to."""
    limit = current.rollback_to or current.number
    served_releases = [
        release
        for release in releases
        if release.outcome == "served" and release.artifact_ids and release.number < limit
    ]
    return max(served_releases, key=lambda release: release.number, default=None)


def rollback_processes(old: Release, current: Release) -> dict[str, ProcessType]:
    """Return the process types of `old` with the settings of `current`.

    A type that `current` lacks keeps its own limits and volumes, and gains the volumes that all current types share.
    Global types are excluded from that sharing, because their volumes are separate on each node.
    """
    shared_mounts = common_volumes(current.processes.values())
    process_types = {}
    for type, process in old.processes.items():
        if current_process := current.processes.get(type):
            process_types[type] = replace(
                current_process,
                image=process.image,
                args=process.args,
                command=process.command,
                entrypoint=process.entrypoint,
                env=process.env,
                files=process.files,
                user=process.user,
                working_dir=process.working_dir,
            )
        elif process.is_global:
            process_types[type] = process
        else:
            own_mounts = tuple(
                mount for mount in process.volumes if all(mount.path != other.path for other in shared_mounts)
            )
            process_types[type] = replace(process, volumes=shared_mounts + own_mounts)
    return process_types


def changed_variables(before: Release, after: Release) -> list[str]:
    """Return `set NAME`, `unset NAME` or `change NAME` for each variable that differs. Values are omitted."""
    scopes = [("", before.env, after.env)]
    for type in sorted(before.processes.keys() & after.processes.keys()):
        scopes.append((f" ({type})", before.processes[type].env, after.processes[type].env))
    return [
        f"{'unset' if name not in new else 'change' if name in old else 'set'} {name}{scope}"
        for scope, old, new in scopes
        for name in sorted(old.keys() | new.keys())
        if old.get(name) != new.get(name)
    ]


def with_creation_reason(release: Release, base: Release | None, cause: str = "") -> Release:
    """Return a release that says why it was created, based on how it differs from the release that was current.

    `cause` describes a release with the same code and settings. Databases and links, for example, are not part of it.
    """
    base = base or replace(release, artifact_ids=(), env={}, processes={})
    if reason := _reason_of_code(release, base):
        return replace(release, reason=reason)
    if changes := _changed_settings(release, base):
        reason = join_first(changes, _NAMED_CHANGES_MAX)
        return replace(release, reason=reason, named_changes=tuple(changes[:_NAMED_CHANGES_MAX]))
    return replace(release, reason=cause or ("no change" if release.meta == base.meta else "metadata"))


def _reason_of_code(release: Release, base: Release) -> str:
    """Return the reason of a release that brings or awaits other code, or else an empty string."""
    if STAGED_ON_META_KEY in release.meta:
        return "settings for a build"
    if PLACEHOLDER_PROCESS in release.processes and not release.artifact_ids:
        return "image for a process type"
    if release.artifact_ids != base.artifact_ids:
        if PROMOTED_FROM_META_KEY in release.meta:
            return f"promote {release.meta[PROMOTED_FROM_META_KEY][:80]}"
        if SOURCE_META_KEY in release.meta:
            return f"deploy ({release.meta[SOURCE_META_KEY][:20]})"
        return "push" if "git.commit" in release.meta else "new code"
    return ""


def _changed_settings(release: Release, base: Release) -> list[str]:
    parts = changed_variables(base, release)
    old_values, new_values = base.referenced_values or {}, release.referenced_values or {}
    parts += [f"change {key}" for key, value in sorted(new_values.items()) if old_values.get(key, value) != value]
    parts += [f"remove process {type}" for type in sorted(base.processes.keys() - release.processes.keys())]
    for type, process in sorted(release.processes.items()):
        if base.artifact_ids and type not in base.processes:
            parts.append(f"add process {type}")
            continue
        old = base.processes.get(type, ProcessType())
        if process.volumes != old.volumes:
            parts.append(f"volumes of {type}")
        if replace(process, volumes=old.volumes, env=old.env) != old:
            parts.append(f"settings of {type}")
    return parts
