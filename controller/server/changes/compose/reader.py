"""Read a compose file through `docker compose config`, together with the local files that it mounts.

Compose resolves variables, `env_file`, `extends`, `include`, profiles and overrides. It needs no daemon for that.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec

from controller.model.releases import PROCESS_FILES_MAX, RELEASE_FILES_MAX_BYTES
from controller.server.changes.compose.types import ComposeProject, LocalFile, LocalPath, OtherKey
from discovery.wire.errors import Invalid, NotFound

TIMEOUT_S = 60.0
_DEFAULT_FILES = ("compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml")
_PLACEHOLDER_FILES = (".gitkeep", ".gitignore", ".keep", ".DS_Store")
_SYSTEM_PATH = re.compile(
    r"/(etc|var|usr|home|tmp|var/log|etc/(passwd|group|shadow|hosts|hostname|resolv\.conf|machine-id|os-release))?"
    r"|/(proc|sys|dev|run|boot|cgroup|s?bin|lib|usr/(s?bin|lib)|var/run|var/lib/docker)(/.*)?|.*\.sock"
)
_LOG_LINE = re.compile(r'time="[^"]*" level=\w+ msg="(.*)"')


def find_compose() -> tuple[str, ...]:
    """Return the command of Docker Compose 2 or later. Raises `NotFound`."""
    for command in (("docker-compose",), ("docker", "compose")):
        with contextlib.suppress(OSError, subprocess.SubprocessError):
            result = subprocess.run([*command, "version"], capture_output=True, check=True, timeout=TIMEOUT_S)
            if b"Docker Compose version" in result.stdout:  # Version 1 calls itself docker-compose.
                return command
    raise NotFound(
        "Docker Compose 2 or later is not installed on this computer; it reads the file, and needs no Docker daemon",
        hint="on Debian 13, run `apt install --no-install-recommends docker-compose`; Debian 12's package is too old, "
        "so install Docker's docker-compose-plugin or conda-forge's docker-compose there (see docs/compose.md)",
    )


def read_project(
    files: Sequence[str] = (),
    *,
    name: str = "",
    profiles: Sequence[str] = (),
    env_files: Sequence[str] = (),
    reads_paths: bool = True,
) -> ComposeProject:
    """Read a project. Raises `NotFound` or `Invalid`.

    Without `reads_paths`, every file that it mounts counts as missing. The other arguments are Compose's own options.
    """
    directory = _project_directory(files)
    command = [*find_compose(), *(f"--env-file={path}" for path in env_files)]
    options = [*(f"--file={path}" for path in files), *(f"--profile={profile}" for profile in profiles)]
    document, warnings = _run_config([*command, *options, *([f"--project-name={name}"] if name else [])])
    try:
        project = msgspec.convert(document, ComposeProject, strict=False)
    except msgspec.ValidationError as error:
        raise Invalid(f"the compose file has an unsupported value: {error}") from error
    sources, services = [*project.secrets.values(), *project.configs.values()], project.services.values()
    paths = {mount.source for service in services for mount in service.volumes if mount.type == "bind"}
    paths |= {str(Path(service.build.context, service.build.dockerfile)) for service in services if service.build}
    paths |= {source.file for source in sources if source.file}
    return msgspec.structs.replace(
        project,
        directory=str(directory),
        paths={path: _read_path(Path(path), directory, is_readable=reads_paths) for path in paths},
        variables=_read_variables(command, directory, [item.environment for item in sources if item.environment]),
        other_keys=tuple(_other_keys(document, msgspec.to_builtins(project))),
        warnings=warnings,
    )


def _project_directory(files: Sequence[str]) -> Path:
    if first_file := files[0] if files else os.environ.get("COMPOSE_FILE", "").partition(os.pathsep)[0]:
        return Path(os.path.normpath(Path(first_file).absolute())).parent
    candidates = (Path.cwd(), *Path.cwd().parents)
    return next((path for path in candidates if any((path / name).exists() for name in _DEFAULT_FILES)), Path.cwd())


def _run_config(command: Sequence[str], stdin: bytes | None = None) -> tuple[dict[str, Any], tuple[str, ...]]:
    """Return Compose's canonical document and its warnings."""
    # With PWD, Compose would keep the symbolic links in the working directory, and its paths would differ from ours.
    env = {**os.environ, "PWD": str(Path.cwd())}
    args = [*command, "config", "--format=json"]
    try:
        result = subprocess.run(args, input=stdin, env=env, capture_output=True, check=False, timeout=TIMEOUT_S)
    except subprocess.TimeoutExpired as error:
        raise Invalid(f"Compose did not read the file within {TIMEOUT_S:g} s") from error
    lines = result.stderr.decode(errors="replace").splitlines()
    if result.returncode:
        reason = " ".join(line.strip() for line in lines if not _LOG_LINE.fullmatch(line))
        raise Invalid(f"cannot read the compose file: {reason}", hint="fix it, or select another file with -f")
    warnings = {match[1].replace('\\"', '"') for line in lines if (match := _LOG_LINE.fullmatch(line))}
    # The output is itself a compose file, so every dollar sign is doubled.
    return json.loads(result.stdout.replace(b"$$", b"$")), tuple(sorted(warnings))


def _read_variables(command: Sequence[str], directory: Path, names: Sequence[str]) -> dict[str, str]:
    """Look up variables as Compose does, including `.env`. Version 2.26 lacks `config --environment`."""
    if not names:
        return {}
    query = {"name": "query", "services": {"query": {"image": "query", "environment": dict.fromkeys(names)}}}
    document, _ = _run_config([*command, f"--project-directory={directory}", "--file=-"], json.dumps(query).encode())
    return msgspec.convert(document, ComposeProject).services["query"].env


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


def _read_path(path: Path, project_directory: Path, *, is_readable: bool) -> LocalPath:
    is_in_project = path.is_relative_to(project_directory) and project_directory != Path("/")
    if _SYSTEM_PATH.fullmatch(str(path)) and not is_in_project:
        return LocalPath("system")
    try:
        if not is_readable or not path.exists():
            return LocalPath("missing")
        result, size_bytes = LocalPath("directory" if path.is_dir() else "file"), 0
        for file in _walk(path) if path.is_dir() else [path]:
            # In a container, a link cannot lead out of the mounted directory.
            if not file.is_file() or not file.resolve().is_relative_to(path.resolve()):
                return LocalPath(result.kind, problem=f"includes {file.name}, which is not a regular file")
            size_bytes += file.stat().st_size
            if size_bytes > RELEASE_FILES_MAX_BYTES or len(result.files) == PROCESS_FILES_MAX:
                limit = f"{PROCESS_FILES_MAX} files or {RELEASE_FILES_MAX_BYTES // 1024} KiB"
                return LocalPath(result.kind, problem=f"has more than {limit}")
            name = "/".join(file.relative_to(path).parts)
            local_file = LocalFile(name, file.read_bytes(), bool(file.stat().st_mode & 0o100))
            result = LocalPath(result.kind, (*result.files, local_file))
    except OSError as error:
        return LocalPath("file", problem=f"cannot be read ({error.strerror})")
    return result


def _walk(directory: Path) -> Iterator[Path]:
    """Yield the files below a directory. Unlike `Path.rglob`, it does not skip unreadable directories."""
    for path in sorted(directory.iterdir()):
        if path.is_dir() and not path.is_symlink():
            yield from _walk(path)
        elif path.name not in _PLACEHOLDER_FILES:
            yield path
