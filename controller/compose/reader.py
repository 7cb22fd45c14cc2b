"""Resolve a project's files through `docker compose config`, and decode the result.

Compose resolves variables, `env_file`, `extends`, `include`, profiles and overrides. It needs no daemon for that. A
project can make it open any file, so this module must run only in the job of `sandbox.py`.
"""

from __future__ import annotations

import json
import posixpath
import re
import shutil
import subprocess
import tempfile
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path, PurePosixPath
from typing import Any

import msgspec

from controller.compose.types import ComposeProject, OtherKey, check_service_count
from controller.model.compose import (
    ComposeInputs,
    ComposeResolution,
    LocalPath,
    ResolvedProject,
    UnsetVariable,
    is_system_path,
)
from discovery.wire.errors import Invalid, NotFound

COMPOSE_VERSION = "5.5.1"
"""The version in the recipe of system-dashboard. That build reports its own version as `dev`."""
_MISSING_VARIABLE = re.compile(r"required variable (\w+) is missing a value(.*)")
_UNSET_VARIABLE = re.compile(r'The "(\w+)" variable is not set')
_MISSING_DETAIL = "missing_variables"
_PLACEHOLDER = "1"
"""Compose accepts this as a port, a number, an image and a name."""
_PREVIEW_RUNS_MAX = 8
_LOG_LINE = re.compile(r'time="[^"]*" level=\w+ msg="(.*)"')


def resolve_project(inputs: ComposeInputs) -> ComposeResolution:
    """Run Compose on a copy of the client's files. Raises `Invalid` or `NotFound`."""
    placeholders: dict[str, str] = {}
    # Compose stops at the first file that lacks required variables, so another run can find further ones.
    for _ in range(_PREVIEW_RUNS_MAX - 1 if inputs.is_preview else 0):
        try:
            return _resolve(inputs, placeholders)
        except Invalid as error:
            if _MISSING_DETAIL not in error.detail:
                raise
            placeholders |= dict.fromkeys(error.detail[_MISSING_DETAIL], _PLACEHOLDER)
    return _resolve(inputs, placeholders)


def _resolve(inputs: ComposeInputs, placeholders: dict[str, str]) -> ComposeResolution:
    inputs = msgspec.structs.replace(inputs, variables=inputs.variables | placeholders)
    if not inputs.files:
        raise Invalid("the request names no compose file")
    directory = posixpath.dirname(inputs.files[0])
    with tempfile.TemporaryDirectory() as root:
        _write_files(root, inputs)
        options = [f"--file={root}{path}" for path in inputs.files]
        options += [f"--profile={profile}" for profile in inputs.profiles]
        output, warnings = _run_config(root, inputs, [*options, f"--project-name={inputs.name}"])
        document = json.loads(_client_paths(root, output))
        relative_paths = [path for path in _mounted_paths(_convert(json.loads(output))) if path.startswith(root)]
    project = _convert(document)
    sources = [*project.secrets.values(), *project.configs.values()]
    variables = read_variables(inputs, [item.environment for item in sources if item.environment])
    builds = [service.build for service in project.services.values() if service.build]
    local_builds = {
        (posixpath.normpath(build.context), "" if build.dockerfile_inline else build.dockerfile)
        for build in builds
        if build.context.startswith("/")
    }
    text = msgspec.json.encode(document).decode()
    return ComposeResolution(
        project=ResolvedProject(
            name=project.name,
            directory=directory,
            document=text,
            variables=variables,
            relative_mounts=tuple(sorted(_client_paths(root, path) for path in relative_paths)),
        ),
        mounts=tuple(sorted(set(map(posixpath.normpath, _mounted_paths(project))))),
        builds=tuple(sorted(local_builds)),
        warnings=warnings,
        unset_variables=_unset_variables(project, warnings, placeholders) if inputs.is_preview else msgspec.UNSET,
    )


def _unset_variables(
    project: ComposeProject, warnings: Sequence[str], required_names: Collection[str]
) -> tuple[UnsetVariable, ...]:
    """Return the required variables, those that became empty, and those that a service lists without a value."""
    names = {name for warning in warnings for name in _UNSET_VARIABLE.findall(warning)}
    for service in project.services.values():
        names.update(name for name, value in service.environment.items() if value is None and name.isidentifier())
    names.update(required_names)
    return tuple(UnsetVariable(name=name, is_required=name in required_names) for name in sorted(names))


def decode_project(resolved: ResolvedProject) -> ComposeProject:
    """Combine Compose's document with the client's files. Raises `Invalid`."""
    try:
        document = msgspec.json.decode(resolved.document, type=dict[str, Any])
    except msgspec.DecodeError as error:
        raise Invalid(f"the project's document is not the output of Compose: {error}") from error
    project, uploaded = _convert(document), dict(resolved.paths)
    builds = [service.build for service in project.services.values() if service.build]
    paths = {}
    for path in _mounted_paths(project) | {str(PurePosixPath(item.context, item.dockerfile)) for item in builds}:
        source = posixpath.normpath(path)
        default = LocalPath("system" if is_system_path(source, resolved.directory) else "missing")
        paths[path] = uploaded.get(source, default)
    return msgspec.structs.replace(
        project,
        name=resolved.name,
        directory=resolved.directory,
        paths=paths,
        variables=resolved.variables,
        relative_mounts=resolved.relative_mounts,
        requested_routes=resolved.requested_routes,
        other_keys=tuple(_other_keys(document, msgspec.to_builtins(project))),
    )


def _convert(document: dict[str, Any]) -> ComposeProject:
    try:
        project = msgspec.convert(document, ComposeProject, strict=False)
    except msgspec.ValidationError as error:
        raise Invalid(f"the compose file has an unsupported value: {error}") from error
    check_service_count(len(project.services))
    return project


def _mounted_paths(project: ComposeProject) -> set[str]:
    mounts = [mount for service in project.services.values() for mount in service.volumes]
    sources = [*project.secrets.values(), *project.configs.values()]
    return {mount.source for mount in mounts if mount.type == "bind"} | {item.file for item in sources if item.file}


def _write_files(root: str, inputs: ComposeInputs) -> None:
    contents = dict(inputs.contents)
    for path in (*inputs.directories, *contents):
        if not posixpath.isabs(path) or posixpath.normpath(path) != path or "\0" in path:
            raise Invalid(f"{path[:200]!r} is not a normalized absolute path")
        copy = Path(root + path)
        try:
            (copy.parent if path in contents else copy).mkdir(parents=True, exist_ok=True)
            if path in contents:
                copy.write_bytes(contents[path])
        except OSError as error:
            raise Invalid(f"cannot store a copy of {path[:200]}: {error.strerror}") from error


def _client_paths(root: str, text: str) -> str:
    return re.sub(f"{re.escape(root)}/?", "/", text)


def _run_config(
    root: str, inputs: ComposeInputs, options: Sequence[str], stdin: bytes = b""
) -> tuple[str, tuple[str, ...]]:
    """Return Compose's canonical document as JSON, in which relative paths start with `root`, and its warnings."""
    if (program := shutil.which("docker-compose")) is None:
        hint = "run `hostd update` on a node that can download from conda-forge"
        raise NotFound("the image system-dashboard lacks Compose", hint=hint)
    env_options = [f"--env-file={root}{path}" for path in inputs.env_files]
    args = [program, *env_options, *options, "config", "--format=json"]
    cwd = root + posixpath.dirname(inputs.files[0])
    result = subprocess.run(args, input=stdin, env=inputs.variables, cwd=cwd, capture_output=True, check=False)
    lines = _client_paths(root, result.stderr.decode(errors="replace")).splitlines()
    if result.returncode:
        # Compose repeats its error for every use of a variable.
        missing = {match[1]: match[2] for line in lines if (match := _MISSING_VARIABLE.search(line))}
        if missing:
            explanations = "".join(f"\n{name}{text}" for name, text in missing.items() if text)
            hint = "set each in .env, or with `flynn compose env set NAME=VALUE` (for review copies, add --review)"
            message = f"the compose file requires a value for {', '.join(missing)}"
            error = Invalid(message[:2000], hint=hint + explanations[:2000])
            error.detail[_MISSING_DETAIL] = list(missing)
            raise error
        reason = " ".join(line.strip() for line in lines if not _LOG_LINE.fullmatch(line))[:2000]
        reason = reason or "it was killed, probably for lack of memory"
        raise Invalid(f"Compose {COMPOSE_VERSION} cannot read the compose file: {reason}", hint="correct the file")
    warnings = {match[1].replace('\\"', '"') for line in lines if (match := _LOG_LINE.fullmatch(line))}
    # The output is itself a compose file, so every dollar sign is doubled.
    return result.stdout.decode(errors="replace").replace("$$", "$"), tuple(sorted(warnings))


def read_variables(inputs: ComposeInputs, names: Sequence[str]) -> dict[str, str]:
    """Look up variables as Compose does, including `.env`. `config --environment` does not quote line breaks."""
    if not names:
        return {}
    query = {"name": "query", "services": {"query": {"image": "query", "environment": dict.fromkeys(names)}}}
    with tempfile.TemporaryDirectory() as root:
        _write_files(root, inputs)
        output, _ = _run_config(root, inputs, ["--file=-"], json.dumps(query).encode())
    return _convert(json.loads(output)).services["query"].env


def _other_keys(document: dict[str, Any], decoded: dict[str, Any]) -> Iterator[OtherKey]:
    for section, entries in document.items():
        if isinstance(entries, dict) and not section.startswith("x-"):
            for name, entry in entries.items():
                for path, value in _missing_keys(entry, decoded.get(section, {}).get(name, {})):
                    yield OtherKey(section, name, ".".join(path), value)


def _missing_keys(original: Any, decoded: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Yield the path and the value of each non-empty setting that decoding has dropped."""
    if isinstance(original, dict):
        for key, value in original.items():
            if not key.startswith("x-"):
                yield from _missing_keys(value, (decoded or {}).get(key), (*path, key))
    elif decoded is None:
        if original:
            yield path, original
    elif isinstance(original, list):
        for item, decoded_item in zip(original, decoded, strict=True):
            yield from _missing_keys(item, decoded_item, path)
