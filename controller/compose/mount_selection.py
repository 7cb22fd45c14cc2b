"""Decide which mounts of a project apply in the cluster, before anything else reads them. All functions are pure.

A mount of the build context serves development, and is dropped. Dropping a directory of data would lose that data at
each restart, so a part of the context is dropped only if the Dockerfile copies it and it contains source code.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Collection, Iterator
from pathlib import PurePosixPath

from msgspec.structs import replace

from controller.compose import mounts
from controller.compose.names import to_label
from controller.compose.types import ComposeBuild, ComposeMount, ComposeProject, ProjectState, Remarks
from controller.model.app_config import ProcessConfig
from controller.model.compose import LocalPath

_CLOCK_FILES = ("/etc/localtime", "/etc/timezone")
_RANDOM_DEVICES = frozenset({"/dev/random", "/dev/urandom"})
_JOB_PATHS = ("/dev/null", "/dev/zero", "/dev/shm", "/etc/resolv.conf")
_DATA_NAME = re.compile(r"(?i)(.*[-_.])?(\w*data|uploads?|media|files|storage|logs?|backups?|instance|content|var|tmp)")
_BUILD_OUTPUT_NAME = re.compile(
    r"node_modules|\.?venv|vendor|deps|target|dist|_?build|bin|obj|\.(next|nuxt|svelte-kit)"
)
_COPY = re.compile(r"(?im)^[ \t]*(?:COPY|ADD)[ \t]+(?!.*--from=)(.*)")
_SETUP_FILE = re.compile(r".*(\.(json|txt|lock|toml|ya?ml|mod|sum|sh|ini|conf)|Gemfile|Pipfile)\*?")


def select_mounts(
    project: ComposeProject, state: ProjectState, unprivileged_services: Collection[str], remarks: Remarks
) -> ComposeProject:
    """Return the project with `volumes_from` expanded, and without the mounts of the host and of built code.

    A local directory of data appears empty in the result, so that it becomes a volume.
    """
    services = {}
    for name, service in project.services.items():
        is_dropped = name in unprivileged_services
        inherited = _with_inherited(project, name, remarks)
        volumes = [
            item for item in inherited if not _drops_host_mount(project, name, item, remarks, is_dropped=is_dropped)
        ]
        services[name] = replace(service, volumes=tuple(volumes))
    project = replace(project, services=services)
    project = replace(project, kept_volumes=_kept_volumes(project, state))
    data_paths = {}
    for name, mount in _unresolved_binds(project):
        if _is_deployed_volume(project, state, name, mount) or _is_data_in_context(project, name, mount):
            data_paths[mount.source] = LocalPath("directory")
            source = mounts.display_path(project, mount.source)
            remarks.note(name, f"{source} counts as data, so deploys do not update its files; `flynn cp` copies them")
    project = replace(project, paths=project.paths | data_paths)
    services = {
        name: replace(service, volumes=_without_code(project, name, remarks)) for name, service in services.items()
    }
    return replace(project, services=services)


def _with_inherited(project: ComposeProject, name: str, remarks: Remarks) -> list[ComposeMount]:
    """Return a service's mounts with those of its `volumes_from`, in which Compose allows no cycle."""
    inherited = []
    for entry in project.services[name].volumes_from:
        owner, _, mode = entry.partition(":")
        shared = _with_inherited(project, owner, remarks) if owner in project.services else []
        if not shared:
            remarks.refuse(name, f"volumes_from: {entry} lists no volumes; mount a named volume in both services")
        remarks.note(name, f"shares the volumes that {owner} lists, but none that only its image declares")
        inherited += [
            replace(item, source=item.source or f"{owner}:{item.target}", read_only=item.read_only or mode == "ro")
            for item in shared
        ]
    volumes = [replace(item, target=posixpath.normpath(item.target)) for item in project.services[name].volumes]
    return list({item.target: item for item in (*inherited, *volumes)}.values())


def _drops_host_mount(
    project: ComposeProject, name: str, mount: ComposeMount, remarks: Remarks, *, is_dropped: bool
) -> bool:
    """Return whether a mount is of Docker's host, and record its note or refusal."""
    if mount.type != "bind" and mount.target not in _CLOCK_FILES:
        return False
    paths, subject = {mount.source, mount.target}, f"volumes: {mounts.display_path(project, mount.source or '/')}"
    if mount.target in _CLOCK_FILES:
        remarks.note(name, f"the mount of {mount.target} is ignored: set TZ for a time zone other than UTC")
    elif paths <= _RANDOM_DEVICES or (mount.source == mount.target and mount.target in _JOB_PATHS):
        advice = ", whose size is shm_size" if mount.target.endswith("shm") else ""
        remarks.note(name, f"the mount of {mount.target} is ignored: every job has its own{advice}")
    elif any(path.endswith(("/docker.sock", "/podman.sock")) for path in paths):
        text = f"{subject} is Docker's socket, and the nodes run no Docker daemon"
        remarks.deny_privilege(name, text, is_dropped=is_dropped)
    elif project.paths[mount.source].kind == "system":
        remarks.deny_privilege(name, f"{subject} belongs to the host, which apps cannot access", is_dropped=is_dropped)
    else:
        return False
    return True


def _service_binds(project: ComposeProject) -> Iterator[tuple[str, ComposeMount]]:
    for name, service in project.services.items():
        yield from ((name, mount) for mount in service.volumes if mount.type == "bind")


def _unresolved_binds(project: ComposeProject) -> Iterator[tuple[str, ComposeMount]]:
    """Yield the mounts of directories that are neither empty nor configuration."""
    for name, mount in _service_binds(project):
        local = project.paths[mount.source]
        if local.kind == "directory" and (local.files or local.problem) and not mounts.is_configuration(project, mount):
            yield name, mount


# Deployed volumes


def _deployed_process(project: ComposeProject, state: ProjectState, name: str) -> ProcessConfig:
    """Return a service's process type. It is in the service's own app, or in that of one that shares its volumes."""
    label = to_label(name, 24)
    sources = {mount.source for mount in project.services[name].volumes} - {""}
    sharing = [key for key, other in project.services.items() if sources & {mount.source for mount in other.volumes}]
    processes = next((state.apps[key].config.processes for key in (name, *sharing) if key in state.apps), {})
    return next((processes[type] for type in (f"{label}-service", label, "web") if type in processes), ProcessConfig())


def _kept_volumes(project: ComposeProject, state: ProjectState) -> dict[str, str]:
    """Keep the volume at the target of a path outside the project, because its name may come from another computer.

    That is so for `~/data`. Release 0.3.0 also named the volume of `../data` after the client's absolute path.
    """
    claimed = {mounts.bind_volume_name(project, mount.source) for _, mount in _service_binds(project)}
    claimed |= {
        mounts.volume_name(mount.source)
        for service in project.services.values()
        for mount in service.volumes
        if mount.type == "volume"
    }
    deployed = {
        volume.name for app in state.apps.values() for item in app.config.processes.values() for volume in item.volumes
    }
    outside = [
        (name, mount) for name, mount in _service_binds(project) if not _is_within(mount.source, project.directory)
    ]
    absolute_names = {mount.source: mounts.volume_name(mount.source) for _, mount in outside}
    kept = {path: volume for path, volume in absolute_names.items() if volume in deployed}
    for name, mount in outside:
        if mounts.bind_volume_name(project, mount.source) in deployed:
            continue
        for volume in _deployed_process(project, state, name).volumes:
            if volume.path == mount.target and volume.name not in (*claimed, *kept.values()):
                kept.setdefault(mount.source, volume.name)
    return kept


def _is_deployed_volume(project: ComposeProject, state: ProjectState, name: str, mount: ComposeMount) -> bool:
    """Return whether a directory was deployed while it was empty. Its local files must not hide the cluster's."""
    process = _deployed_process(project, state, name)
    own_targets = {item.target for item in project.services[name].volumes}
    has_copies = any(_is_within(file.path, mount.target) and file.path not in own_targets for file in process.files)
    return not has_copies and mounts.bind_volume_name(project, mount.source) in {item.name for item in process.volumes}


# Build contexts


def _is_within(path: str, directory: str) -> bool:
    return PurePosixPath(path).is_relative_to(directory)


def _overlaps(first: str, second: str) -> bool:
    return _is_within(first, second) or _is_within(second, first)


def _is_in_image(project: ComposeProject, build: ComposeBuild, path: str) -> bool:
    """Return whether a Dockerfile copies a directory, or more of it than the files that install dependencies."""
    text = re.sub(r"\\\s*\n", " ", project.dockerfile_text(build))
    for arguments in _COPY.findall(text):
        for source in re.findall(r'[^\s",\[\]]+', arguments)[:-1]:
            if source.startswith(("--", "<<")) or "://" in source or _SETUP_FILE.fullmatch(source):
                continue
            if _overlaps(posixpath.normpath(f"{build.context}/{source}"), path):
                return True
    return False


def _is_data_in_context(project: ComposeProject, name: str, mount: ComposeMount) -> bool:
    build, local = project.build_of(name), project.paths[mount.source]
    if (
        not build
        or mount.read_only
        or _is_within(build.context, mount.source)
        or not _is_within(mount.source, build.context)
    ):
        return False
    if any(_DATA_NAME.fullmatch(PurePosixPath(path).name) for path in (mount.source, mount.target)):
        return True
    return not local.has_code and not mounts.is_text(local) and _is_in_image(project, build, mount.source)


def _without_code(project: ComposeProject, name: str, remarks: Remarks) -> tuple[ComposeMount, ...]:
    """Drop the mounts of built code, and the volumes that only keep those mounts from hiding the build's output."""
    build, volumes = project.build_of(name), project.services[name].volumes
    dropped = []
    for mount in (mount for service, mount in _unresolved_binds(project) if service == name):
        if not build or not _is_in_image(project, build, mount.source):
            continue
        if _is_within(build.context, mount.source) or project.paths[mount.source].has_code:
            subject = f"the mount of {mounts.display_path(project, mount.source)} at {mount.target}"
            effect = "files written there are lost at a restart, so mount a named volume for any data"
            remarks.note(name, f"{subject} is dropped, because the image is built from it; {effect}")
            dropped.append(mount)
    code_targets = [mount.target for mount in dropped]
    for mount in volumes:
        target = PurePosixPath(mount.target)
        is_beside_code = any(_overlaps(str(target.parent), path) for path in code_targets)
        is_shared = mount.source and target.name not in ("node_modules", ".venv", "vendor")  # perhaps with a web server
        if mount.type == "volume" and is_beside_code and _BUILD_OUTPUT_NAME.fullmatch(target.name) and not is_shared:
            remarks.note(name, f"the volume at {mount.target} is dropped, because it would hide each new build's files")
            dropped.append(mount)
    return tuple(mount for mount in volumes if mount not in dropped)
