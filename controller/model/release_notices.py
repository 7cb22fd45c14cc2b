"""Lines for the output of a deploy, about what an image, volumes and variables mean for it. All functions are pure."""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Mapping

from controller.model.builds import PUBLIC_VARIABLE
from controller.model.releases import RELEASE_PROCESS, Release
from controller.model.survey import covering_mounts, survey_of
from discovery.text import guide_reference
from hostd.types.images import ImageDefaults

_VOLUME_WARNINGS_MAX = 20
_BUILD_VARIABLE = re.compile(
    r"PROCFILE_(?:WEB|RELEASE)|BUILD_(?:NODE|PYTHON)_VERSION|BUILDPACK_URL|APP_BASE|APTFILE_PACKAGES|SLUGIGNORE"
    r"|STATICFILE_ROOT|DOCKERFILE_(?:PATH|CONTEXT|TARGET|ARGS)"
)
_FOREIGN_VARIABLE = re.compile(r"(?:DOKKU|NIXPACKS|RAILPACK|PROCFILE)_\w+|(?:NODE|PYTHON)_VERSION")
_LOCAL_DATABASE_URL = re.compile(
    r"(?:postgres|mysql|mariadb|redis|mongodb|amqp)[\w+]{0,20}://(?:[^@/]*@)?(?:localhost|127\.0\.0\.1)[:/]"
)


def variable_notices(app_name: str, variables: Mapping[str, str], *, is_compose_service: bool = False) -> list[str]:
    """Return a line for each kind of variable that was just set, and has no effect yet, none at all, or cannot work."""
    for_builds = [name for name in variables if _BUILD_VARIABLE.fullmatch(name)]
    public = [name for name in variables if PUBLIC_VARIABLE.fullmatch(name)]
    foreign = [name for name in variables if _FOREIGN_VARIABLE.fullmatch(name) and name not in for_builds]
    local_urls = [name for name, value in variables.items() if _LOCAL_DATABASE_URL.match(value)]
    notices = (
        (for_builds if is_compose_service else for_builds + public, "Applied from the next build on: {}"),
        (public if is_compose_service else [], "Note: a build gets {} only from build.args in the compose file."),
        (foreign, f"Warning: hostd ignores {{}}. For its build settings, see {guide_reference('builds')}."),
        (
            local_urls,
            f"Warning: localhost in {{}} is the job itself. See: flynn -a {app_name} resource add -h",
        ),
    )
    return [text.format(", ".join(sorted(names)[:10])) for names, text in notices if names]


def image_notices(app_name: str, release: Release, image: ImageDefaults) -> list[str]:
    """Return lines of build output about the image's HEALTHCHECK and port, and each VOLUME that no volume backs."""
    processes = {type: process for type, process in release.processes.items() if type != RELEASE_PROCESS}
    lines = [
        f"       {type} uses the image's HEALTHCHECK. To replace it: flynn healthcheck set {type} --path PATH"
        for type, process in processes.items()
        if process.ports and image.check_for(process.ports[0]) != process.ports[0].check
        if release.with_declared_check(type, image) == image
    ]
    if "PORT" not in release.env and f"{image.env.get('PORT')}/tcp" in image.exposed_ports:
        advice = "To route to another port: flynn env set PORT=NUMBER"
        lines.append(f"       The image exposes port {image.env['PORT']}. {advice}")
    mounts = [mount for process in processes.values() for mount in process.volumes]
    names = {mount.name.removeprefix(f"{release.app_id}.") for mount in mounts}
    for path in image.unmounted_volumes([mount.path for mount in mounts])[:_VOLUME_WARNINGS_MAX]:
        if path == survey_of(release).code_dir:  # A volume there would be refused.
            continue
        name = stem = re.sub("[^a-z0-9]+", "-", posixpath.basename(path).lower())[:30].strip("-") or "data"
        number = 1
        while name in names:
            number += 1
            name = f"{stem}-{number}"
        names.add(name)
        lines += [
            f" !     VOLUME {path} has no volume, so its data is lost at each deploy or restart.",
            f" !     To keep it: flynn -a {app_name} volume add {shlex.quote(f'{name}:{path}')}",
        ]
    return lines


def replaced_check_notices(release: Release) -> list[str]:
    """Return a line for each process type whose own health check replaces that of app.json."""
    return [
        f" !     {type} keeps its own health check. To use that of app.json: flynn healthcheck set {type} --path ''"
        for type, process in release.processes.items()
        if process.ports and not process.ports[0].check.is_default
        if release.with_declared_check(type, ImageDefaults()).health_check
    ]


def hidden_code_notices(release: Release, image: ImageDefaults) -> list[str]:
    """Return a warning for each volume over a directory that may hold either code or data."""
    survey = survey_of(release)
    paths = [posixpath.join(survey.code_dir, name) for name in (*survey.directories, "node_modules", "dist", ".venv")]
    if image.working_dir not in image.volumes:
        paths.append(image.working_dir)
    return [
        f" !     The volume at {mount.path} keeps its files, so a deploy does not update any code in that directory."
        for mount in covering_mounts(release, *paths)[:_VOLUME_WARNINGS_MAX]
    ]
