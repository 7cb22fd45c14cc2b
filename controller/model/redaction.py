"""Hide the secrets of a release, and restore them when a client sends the release back with its changes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeVar

from msgspec.structs import replace

from controller.model.errors import ReleaseOutdated
from controller.model.releases import BUILD_ENV_META_KEY, HIDDEN_VALUE, NewRelease, ProcessType, Release
from discovery.wire.errors import Forbidden
from hostd.types.jobs import SecretFile

T = TypeVar("T")


def has_secrets(release: Release) -> bool:
    return bool(release.env) or any(process.env or process.files for process in release.processes.values())


def has_hidden_values(release: Release) -> bool:
    return has_secrets(release) and release == redacted(release)


def hidden_values_error(app_name: str) -> Forbidden:
    hint = "this needs a role that was granted with --secrets; the values of system apps are always hidden"
    return Forbidden(f"you may not read the secrets of {app_name}", hint=hint)


def redacted(release: Release) -> Release:
    """Return the release with `HIDDEN_VALUE` as the value of each variable and the content of each file."""
    processes = {
        type: replace(
            process,
            env=dict.fromkeys(process.env, HIDDEN_VALUE),
            files=process.files and tuple(map(_hidden_file, process.files)),
        )
        for type, process in release.processes.items()
    }
    meta = {key: HIDDEN_VALUE if key == BUILD_ENV_META_KEY else value for key, value in release.meta.items()}
    env = dict.fromkeys(release.env, HIDDEN_VALUE)
    referenced_values = release.referenced_values and dict.fromkeys(release.referenced_values, HIDDEN_VALUE)
    return replace(release, env=env, processes=processes, meta=meta, referenced_values=referenced_values)


def with_hidden_values(new: NewRelease, current: NewRelease | None) -> NewRelease:
    """Replace each `HIDDEN_VALUE` with the value that `current` has in the same place.

    Raises `ReleaseOutdated` if there is none, so that the placeholder never reaches a job.
    """
    current = current or NewRelease(artifact_ids=())
    processes = {}
    for type, process in new.processes.items():
        old = current.processes.get(type, ProcessType())
        old_files = {file.path: file for file in old.files or ()}
        files = tuple(_file(file, old_files) for file in process.files or ())
        processes[type] = replace(process, env=_values(process.env, old.env), files=files or process.files)
    if new.meta.get(BUILD_ENV_META_KEY) == HIDDEN_VALUE:
        new = replace(new, meta=new.meta | {BUILD_ENV_META_KEY: current.meta.get(BUILD_ENV_META_KEY, "")})
    return replace(new, env=_values(new.env, current.env), processes=processes)


def _values(new: Mapping[str, str], current: Mapping[str, str]) -> dict[str, str]:
    return {name: _current(name, current) if value == HIDDEN_VALUE else value for name, value in new.items()}


def _hidden_file(file: SecretFile) -> SecretFile:
    return replace(file, content=HIDDEN_VALUE, content_base64="")


def _file(new: SecretFile, current: Mapping[str, SecretFile]) -> SecretFile:
    if new.content != HIDDEN_VALUE:
        return new
    old = _current(new.path, current)
    return replace(new, content=old.content, content_base64=old.content_base64)


def _current(name: str, current: Mapping[str, T]) -> T:
    if name not in current:
        message = f"{name[:80]!r} is set to {HIDDEN_VALUE}, but the app has no current value to keep"
        raise ReleaseOutdated(message, hint="pass the real value")
    return current[name]
