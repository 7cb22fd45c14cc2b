"""Edit an app's variables together, and apply them as one release.

The form holds only the user's changes, so applying reads no secret and cannot alter an untouched value.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing, suppress

from starlette.responses import JSONResponse, Response

from controller.model.config_patch import ConfigPatch, EnvEdit
from controller.model.endpoints.changes import PATCH_CONFIG, WATCH_CHANGE
from controller.model.endpoints.releases import GET_RELEASE
from controller.model.endpoints.resources import GET_RESOURCE_ENV
from controller.model.endpoints.sources import EDIT_PROJECT, GET_PROJECT, START_ATTEMPT
from controller.model.envfile import check_value, parse_env_file
from controller.model.permissions import Permission
from controller.model.projects import ProjectEdit, deployed_project, is_source_app
from controller.model.releases import APP_ENV_MAX_BYTES, NewRelease
from controller.model.sources import NewAttempt
from controller.web.attempts import follow_attempt, load_source
from controller.web.history import REDACTED, AppHistory, without_internals
from controller.web.pages import PageGroup, PageRequest, fill_path
from controller.web.projects import can_on_all, load_members
from discovery.wire.errors import Invalid, NotFound, ServiceError

_EDIT_PREFIX = "value:"
_START_TIMEOUT_S = 10.0
_NO_RELEASE = NewRelease(artifact_ids=())

pages = PageGroup()


@pages.add("GET", "/apps/{app}/variables", Permission.RELEASE_READ)
async def show_variables(request: PageRequest) -> Response:
    if is_source_app(request.app) or (deployed_project(request.app) and "project" in request.http.query):
        return await _show_project_variables(request)
    release, type = await _release(request, request.app.release_id, REDACTED), request.http.query.get("type", "")
    return request.render(
        "app/variables.html",
        release=release,
        type=type,
        names=sorted(_env(release, type)),
        resource_names=[] if type else sorted(await _resource_env(request, REDACTED)),
    )


async def _show_project_variables(request: PageRequest) -> Response:
    """These act as the project's `.env` file. The API never returns their values."""
    project = await request.api.send(GET_PROJECT(request.app.id))
    return request.render(
        "app/project_variables.html",
        names=project.variables,
        is_editable=can_on_all(request, "deployment_create", await load_members(request)),
        source=await load_source(request),
    )


@pages.add("POST", "/apps/{app}/project-variables", Permission.DEPLOYMENT_CREATE, form_max_bytes=4 * APP_ENV_MAX_BYTES)
async def apply_project_variables(request: PageRequest) -> Response:
    """The variables are stored even if no deploy follows. They then take effect with the next one."""
    edit = ProjectEdit(values=_assignments(request), unset=tuple(request.form.getlist("remove")))
    if not edit.values and not edit.unset:
        raise Invalid("there is nothing to change", hint="edit, add or remove a variable first")
    await request.api.send(EDIT_PROJECT(request.app.id, body=edit))
    if not request.text("deploys"):
        page = fill_path("/apps/{}/variables?project=1", request.app.name)
        return request.redirect(page, "Saved. The variables take effect with the next deploy.")
    new = NewAttempt(request_id=request.request_id)
    return follow_attempt(request, await request.api.send(START_ATTEMPT(request.app.id, body=new)))


@pages.add("POST", "/apps/{app}/variables/reveal", Permission.SECRET_READ)
async def reveal_variables(request: PageRequest) -> Response:
    """Return the values of the release that the page shows. The controller records this in the audit log."""
    release, type = await _release(request, request.text("base_id"), {}), request.text("type")
    return JSONResponse({"app": _env(release, type), "resources": {} if type else await _resource_env(request, {})})


@pages.add("POST", "/apps/{app}/variables", Permission.RELEASE_CREATE, form_max_bytes=4 * APP_ENV_MAX_BYTES)
async def apply_variables(request: PageRequest) -> Response:
    assignments, removals, type = _assignments(request), request.form.getlist("remove"), request.text("type")
    history = await AppHistory.load(request)
    current = history.current or _NO_RELEASE
    unset = tuple(name for name in removals if name in _env(current, type))
    if not assignments and not unset:
        raise Invalid("there is nothing to change", hint="edit, add or remove a variable first")
    # The report of a conflict adds a second `base_id` to the form, so that the next attempt succeeds.
    if current.id not in (base_ids := request.form.getlist("base_id")):
        seen = max((item.number for item in history.releases.values() if item.id in base_ids), default=0)
        missed = [item for item in history.releases.values() if item.number > seen and item.outcome != "failed"]
        return request.render("app/variables_conflict.html", status_code=409, missed=missed)
    patch = ConfigPatch(env=EnvEdit(process_type=type, values=assignments, unset=unset))
    change = await request.api.send(PATCH_CONFIG(request.app.id, body=patch))
    page = fill_path("/apps/{}/deploys" if current.artifact_ids else "/apps/{}/variables", request.app.name)
    return request.redirect(page, await _first_progress(request, change.id))


async def _first_progress(request: PageRequest, change_id: str) -> str:
    """Return a sentence that names the change's new release, or what it waits for. Raises its error."""
    with suppress(TimeoutError):
        async with asyncio.timeout(_START_TIMEOUT_S), aclosing(request.api.stream(WATCH_CHANGE(change_id))) as events:
            async for event in events:
                if event.outcome and event.outcome.error:
                    raise ServiceError.from_body(event.outcome.error)
                for line in event.lines:
                    return f"{line.text[:1].upper()}{line.text[1:]}."
    return "The change has been accepted."


def _assignments(request: PageRequest) -> dict[str, str]:
    """Return the edited, added and pasted variables. Raises `Invalid`."""
    form = request.form
    pairs = [(key.removeprefix(_EDIT_PREFIX), value) for key, value in form.items() if key.startswith(_EDIT_PREFIX)]
    pairs += filter(any, zip(map(str.strip, form.getlist("name")), form.getlist("value"), strict=False))
    pairs += parse_env_file(form.get("file", "").encode(), "the pasted text").items()
    assignments = {}
    for name, value in pairs:
        if not name or "=" in name:  # The controller's message would quote it, with the value.
            raise Invalid("a new variable's name is empty or contains =", hint="enter the name and the value apart")
        if name in assignments:
            raise Invalid(f"{name[:80]} is set twice", hint="remove one of the values")
        check_value(name, value)
        assignments[name] = value
    return assignments


def _env(release: NewRelease, type: str) -> dict[str, str]:
    if type and type not in release.processes:
        raise NotFound(f"the app has no process type {type[:40]!r}", hint="open the Variables tab again")
    return release.processes[type].env if type else release.env


async def _release(request: PageRequest, release_id: str, query: dict[str, str]) -> NewRelease:
    if not release_id:
        return _NO_RELEASE
    return without_internals(await request.api.send(GET_RELEASE(request.app.id, release_id, query=query)))


async def _resource_env(request: PageRequest, query: dict[str, str]) -> dict[str, str]:
    return await request.api.send(GET_RESOURCE_ENV(request.app.id, query=query))
