"""Translate a service's volumes, bind mounts, secrets and configs to volumes and files. All functions are pure.

A bind mount refers to the client's disk, which jobs cannot see. A missing or empty directory is a place for data, and
becomes a volume. Existing files are configuration, and are copied. A writable directory of text files gets both.
"""

from __future__ import annotations

import base64
import posixpath
import re
import shlex
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from controller.compose.names import to_label
from controller.compose.types import ComposeMount, ComposeProject, Remarks
from controller.model.compose import LocalPath
from hostd.types.images import ImageDefaults
from hostd.types.jobs import SecretFile
from hostd.types.volumes import BUILD_CACHE_VOLUME, VolumeMount

_CONFIG_DIRECTORIES = ("/etc/", "/usr/local/etc/", "/docker-entrypoint")
_DATABASE_FILE = re.compile(r".*\.(db|sqlite)3?")
_FILE_NAME = re.compile(r".*([^/]\.[a-z]{2,6}3?|/\.env|/[A-Z]\w+file)")


def display_path(project: ComposeProject, path: str) -> str:
    """Return a path as a compose file would spell it. It stays the same when the project's directory moves."""
    relative_path = posixpath.relpath(path, project.directory)
    if relative_path.startswith(".."):
        return relative_path if path in project.relative_mounts else path
    return f"./{relative_path}".removesuffix("/.")


def volume_name(source: str) -> str:
    """Return the name of the volume for a named volume, a `display_path`, or an anonymous `SERVICE:TARGET`."""
    is_valid = re.fullmatch(r"[a-z0-9][a-z0-9._-]{0,62}", source) and source != BUILD_CACHE_VOLUME
    return source if is_valid else to_label(source, 40, is_unique=True)


def bind_volume_name(project: ComposeProject, path: str) -> str:
    """Return the name of the volume that a mounted directory would become."""
    return project.kept_volumes.get(path) or volume_name(display_path(project, path))


def is_text(local: LocalPath) -> bool:
    """Return whether a path has files that can be copied, and none of them is binary or a database."""
    is_data = any(b"\0" in file.content or _DATABASE_FILE.fullmatch(file.name) for file in local.files)
    return bool(local.files) and not is_data


def is_configuration(project: ComposeProject, mount: ComposeMount) -> bool:
    """Return whether copies can stand for a bind mount."""
    local = project.paths[mount.source]
    if not local.files or mount.read_only:
        return bool(local.files)
    if local.kind == "file":
        return is_text(local) and bool(local.files[0].content or not _DATABASE_FILE.fullmatch(mount.target))
    return is_text(local) and mount.target.startswith(_CONFIG_DIRECTORIES)


def translate_mounts(project: ComposeProject, name: str, remarks: Remarks) -> list[VolumeMount | SecretFile]:
    """Return the volumes and files of a service. Volumes with the same source have the same name."""
    result: list[VolumeMount | SecretFile] = []
    # An inner mount comes later, and replaces a file of an outer one.
    for original in sorted(project.services[name].volumes, key=lambda mount: mount.target):
        mount = replace(original, target=posixpath.normpath(original.target))
        if not mount.target.startswith("/"):
            reason = "Compose reads a one-letter name as a drive" if mount.target[1:2] == ":" else "it is not absolute"
            remarks.refuse(name, f"volumes: {mount.target} is not a valid target: {reason}; use NAME:/PATH")
        elif mount.type == "bind":
            result += _translate_bind(project, name, mount, remarks)
        elif mount.type == "volume":
            result.append(_volume(mount.source or f"{name}:{mount.target}", mount))
        elif mount.type == "tmpfs":
            remarks.note(name, "tmpfs is ignored: the job's temporary disk is used instead")
        else:
            remarks.refuse(
                name, f"volumes: the type {mount.type} of {mount.target} is not supported; use a named volume"
            )
    result += _declared_files(project, name, remarks)
    return list({item.path: item for item in result}.values())


def image_volumes(name: str, image: ImageDefaults, mounted: Sequence[VolumeMount]) -> list[VolumeMount]:
    """Return a volume for each `VOLUME` that is not mounted. Compose keeps those when it recreates a container."""
    paths = dict.fromkeys(image.unmounted_volumes([volume.path for volume in mounted]))
    return [_volume(f"{name}:{path}", ComposeMount("volume", path)) for path in paths]


def _volume(source: str, mount: ComposeMount) -> VolumeMount:
    return VolumeMount(name=volume_name(source), path=mount.target, is_read_only=mount.read_only)


def _file(path: str, content: bytes, mode: int) -> SecretFile:
    try:
        return SecretFile(path=path, content=content.decode(), mode=mode)
    except UnicodeDecodeError:
        return SecretFile(path=path, content_base64=base64.b64encode(content).decode(), mode=mode)


def _translate_bind(
    project: ComposeProject, name: str, mount: ComposeMount, remarks: Remarks
) -> Iterator[VolumeMount | SecretFile]:
    local, source = project.paths[mount.source], display_path(project, mount.source)
    if problem := _bind_problem(project, mount):
        remarks.refuse(name, f"volumes: {source} {problem}", mount.target)
        return
    if local.kind == "missing" and mount.read_only:
        remarks.note(name, f"{source} does not exist, so {mount.target} is an empty directory at first, as in Docker")
    if _becomes_volume(project, mount.source):
        volume = _volume(bind_volume_name(project, mount.source), mount)
        remarks.note(name, f"{source} becomes the volume {volume.name} in the cluster")
        yield volume
    if local.files:
        suffix = ", beside the image's own files" if local.kind == "directory" else ""
        suffix = f", read-only{suffix}" if mount.read_only else f"{suffix}; changes to a copy are lost at a restart"
        remarks.note(name, f"{source} is copied to {mount.target}{suffix}")
        for file in local.files:
            path = f"{mount.target}/{file.name}".rstrip("/")
            copy = _file(path, file.content, 0o555 if file.is_executable else 0o444)
            yield copy if mount.read_only else replace(copy, mode=copy.mode | 0o200, is_writable=True)


def _binds(project: ComposeProject) -> list[ComposeMount]:
    return [mount for service in project.services.values() for mount in service.volumes if mount.type == "bind"]


def _becomes_volume(project: ComposeProject, path: str) -> bool:
    mounts = [mount for mount in _binds(project) if mount.source == path]
    return not project.paths[path].problem and not all(is_configuration(project, mount) for mount in mounts)


def _bind_problem(project: ComposeProject, mount: ComposeMount) -> str:
    local, binds = project.paths[mount.source], _binds(project)
    if local.problem:
        return f"{local.problem}; build it into the image, or use a named volume and fill it with `flynn cp`"
    if is_configuration(project, mount):
        return ""
    if local.kind == "file":
        return "is a data file that is mounted writable; keep it in a named volume, or add :ro if it is only read"
    if local.files and not is_text(local):
        return "exists and is mounted writable; add :ro to copy it, or use a named volume and fill it with `flynn cp`"
    for outer in binds:
        if mount.source.startswith(outer.source + "/") and _becomes_volume(project, outer.source):
            return f"is inside {display_path(project, outer.source)}, and volumes cannot overlap; separate them"
    if local.kind == "missing" and _FILE_NAME.fullmatch(mount.target):
        command = shlex.join(["mkdir", "-p", display_path(project, mount.source)])
        return f"does not exist on this computer; create it, remove the mount, or do as Docker does: {command}"
    return ""


def _declared_files(project: ComposeProject, name: str, remarks: Remarks) -> Iterator[SecretFile]:
    service = project.services[name]
    entries = [("secrets", "/run/secrets", item, project.secrets[item.source]) for item in service.secrets]
    entries += [("configs", "/", item, project.configs[item.source]) for item in service.configs]
    for key, directory, item, source in entries:
        content = project.variables.get(source.environment, source.content).encode()
        mode = int(item.mode, 8) if isinstance(item.mode, str) else item.mode
        if source.environment and source.environment not in project.variables:
            remarks.refuse(name, f"{key}: {item.source} needs the variable {source.environment}; set it in .env")
        elif source.file:
            local, path = project.paths[source.file], display_path(project, source.file)
            if local.kind != "file" or local.problem:
                problem = local.problem or "is not a file on this computer"
                remarks.refuse(name, f"{key}: {path} {problem}; provide a small, readable file there")
                continue
            remarks.note(name, f"{path} is copied as one of its {key}")
            content, mode = local.files[0].content, mode | (0o111 if local.files[0].is_executable else 0)
        file = _file(posixpath.join(directory, item.target or item.source), content, mode & 0o777)
        yield replace(file, uid=item.uid, gid=item.gid)
