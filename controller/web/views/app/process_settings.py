"""The forms of the Processes page that change limits, health checks and sleep.

A form sends only the values that differ from the current ones. On an app of a compose project, each value that it
sends takes the place of the compose file's from then on.
"""

from __future__ import annotations

from msgspec.structs import replace
from starlette.responses import Response

from controller.model.config_patch import ConfigPatch, HealthCheckEdit, LimitsEdit
from controller.model.deployments import DEPLOY_TIMEOUT_MAX_S
from controller.model.endpoints.artifacts import GET_IMAGE_DEFAULTS
from controller.model.endpoints.changes import PATCH_CONFIG
from controller.model.endpoints.releases import GET_CURRENT_RELEASE
from controller.model.endpoints.sleep import SET_SLEEP
from controller.model.formations import SLEEP_AFTER_MAX_S, SleepSettings
from controller.model.jobs import command_text, job_args
from controller.model.limits import parse_limit
from controller.model.permissions import Permission
from controller.model.releases import Release
from controller.web.changes import follow_change
from controller.web.history import REDACTED
from controller.web.pages import PageGroup, PageRequest, fill_path
from discovery.wire.errors import Invalid, NotFound
from hostd.types.health import HealthCheck
from hostd.types.images import ImageDefaults

pages = PageGroup()


async def health_checks(request: PageRequest, release: Release) -> dict[str, HealthCheck]:
    """Return the check in effect for each process type that has a port. It may come from the image or from app.json."""
    images: dict[tuple[str, ...], ImageDefaults] = {}
    checks = {}
    for type, process in release.processes.items():
        if not process.ports:
            continue
        artifact_ids = release.artifact_ids_of(type)
        if artifact_ids not in images:
            images[artifact_ids] = await request.api.send(GET_IMAGE_DEFAULTS(request.app.id, query={"type": type}))
        checks[type] = release.with_declared_check(type, images[artifact_ids]).check_for(process.ports[0])
    return checks


def check_path(check: HealthCheck) -> str:
    """Return the path that must answer with success, or an empty string for any other kind of check."""
    return check.path if check.kind in ("http", "https") else ""


@pages.add("POST", "/apps/{app}/processes/{type}/limits", Permission.APP_UPDATE)
async def set_limits(request: PageRequest) -> Response:
    type = request.http.path["type"]
    old = (await _release_with(request, type)).processes[type].resources
    limits = parse_limit("memory=" + request.text("memory").replace(" ", ""))
    limits |= parse_limit("cpu=" + (request.text("cpu") or "0"))
    changed = {field: value for field, value in limits.items() if value != getattr(old, field)}
    return await _deploy(request, ConfigPatch(limits=LimitsEdit(process_type=type, **changed)))


@pages.add("POST", "/apps/{app}/processes/{type}/health-check", Permission.APP_UPDATE)
async def set_health_check(request: PageRequest) -> Response:
    type = request.http.path["type"]
    checks = await health_checks(request, await _release_with(request, type))
    old = checks.get(type, HealthCheck())
    path = request.text("path")
    command = request.text("command")
    start_timeout_s = (
        request.integer("start_timeout", 0, int(DEPLOY_TIMEOUT_MAX_S)) if request.text("start_timeout") else 0
    )
    if path and command:
        raise Invalid("a check has either a path or a command", hint="empty one of the two fields")
    if path and (not path.startswith("/") or " " in path):
        raise Invalid(f"invalid path {path[:200]!r}", hint="start with a slash and use no spaces, as in /health")

    edit = HealthCheckEdit(process_type=type)
    shown_command = command_text(old.command).replace("\n", "").strip()  # A browser removes newlines from a field.
    if (path, command) != (check_path(old), shown_command):
        edit = replace(edit, command=job_args((command,))) if command else replace(edit, path=path)
    if start_timeout_s != int(old.start_timeout_s or 0):
        edit = replace(edit, start_timeout_s=start_timeout_s)
    if edit == HealthCheckEdit(process_type=type):
        return _back(request, "The health check is unchanged.")
    return await _deploy(request, ConfigPatch(health_check=edit))


@pages.add("POST", "/apps/{app}/sleep", Permission.ROUTE_WRITE)
async def set_sleep(request: PageRequest) -> Response:
    minutes = request.integer("minutes", 0, int(SLEEP_AFTER_MAX_S // 60))
    await request.api.send(SET_SLEEP(request.app.id, body=SleepSettings(after_s=minutes * 60)))
    return _back(request, "Sleep is enabled." if minutes else "Sleep is disabled.")


async def _release_with(request: PageRequest, type: str) -> Release:
    """Return the current release. Raises `NotFound` unless it has this process type."""
    release = await request.api.send(GET_CURRENT_RELEASE(request.app.id, query=REDACTED))
    if type not in release.processes:
        raise NotFound(f"{request.app.name} has no process type {type[:40]!r}", hint="reload the page")
    return release


async def _deploy(request: PageRequest, patch: ConfigPatch) -> Response:
    change = await request.api.send(PATCH_CONFIG(request.app.id, body=replace(patch, request_id=request.request_id)))
    return follow_change(request, change, fill_path("/apps/{}/processes", request.app.name))


def _back(request: PageRequest, notice: str) -> Response:
    return request.redirect(fill_path("/apps/{}/processes", request.app.name), notice)
