"""Create an app from a git URL, an image or a pasted compose file, and follow its deploy."""

from __future__ import annotations

import secrets
from contextlib import suppress
from dataclasses import replace

import msgspec
from msgspec import UNSET
from starlette.responses import Response

from controller.model.apps import App, NewApp
from controller.model.auth import PrincipalKind, RoleChoice
from controller.model.builds import SOURCE_KIND, GitBranch, NewBuild, SourceRequest, check_git_branch
from controller.model.changes import Change
from controller.model.compose import (
    UP_KIND,
    ComposeInputs,
    ComposeRequest,
    ComposeResolution,
    dotenv_text,
    project_apps,
)
from controller.model.endpoints.apps import CREATE_APP, GET_APP, LIST_APPS
from controller.model.endpoints.builds import DEPLOY_SOURCE
from controller.model.endpoints.changes import GET_CHANGE, LIST_CHANGES
from controller.model.endpoints.compose import COMPOSE_TIMEOUT_S, DEPLOY_PROJECT, PLAN_PROJECT, RESOLVE_PROJECT
from controller.model.endpoints.routes import LIST_URLS
from controller.model.endpoints.users import LIST_TEAMS
from controller.model.envfile import parse_env_file
from controller.model.names import parse_app_name
from controller.model.permissions import Permission, has_role
from controller.web.changes import output_of, stream_change
from controller.web.drafts import AppDraft
from controller.web.pages import PageGroup, PageRequest
from discovery.wire.errors import Conflict, Forbidden, Invalid, NotFound

pages = PageGroup()

SOURCES = {"git": "Git repository", "image": "Image", "compose": "Compose file"}
SOURCE_FORM_MAX_BYTES = 192 * 1024


def _owner(request: PageRequest) -> str:
    """Identify the user across sessions. An API token does not see what its user has entered."""
    assert request.viewer is not None
    principal = request.viewer.me.principal
    return f"{principal.kind}:{principal.user_id if principal.kind is PrincipalKind.USER else principal.token_id}"


async def team_choices(request: PageRequest) -> dict[str, str]:
    """Return a label by name for each team in which the user may create apps. The empty name means no team."""
    assert request.viewer is not None
    teams = await request.api.send(LIST_TEAMS())
    choices = {"": "No team"} if has_role(request.viewer.me.principal, RoleChoice(role="deployer")) else {}
    return choices | {team.name: team.name for team in teams if request.viewer.can(Permission.APP_CREATE, team)}


def _is_own_deploy(request: PageRequest, change: Change) -> bool:
    assert request.viewer is not None
    return change.kind in (SOURCE_KIND, UP_KIND) and change.actor == request.viewer.me.principal.name


async def _own_deploys(request: PageRequest) -> list[Change]:
    return [change for change in await request.api.send(LIST_CHANGES()) if _is_own_deploy(request, change)]


def _not_available() -> NotFound:
    hint = "A plan and its form are kept for their author, for up to an hour or until the dashboard sleeps."
    return NotFound("This deploy is not available.", hint=hint)


async def _find_change(request: PageRequest) -> Change:
    with suppress(NotFound):
        change = await request.api.send(GET_CHANGE(request.http.path["creation"]))
        if _is_own_deploy(request, change):
            return change
    raise _not_available()


async def _find_draft(request: PageRequest) -> AppDraft | None:
    draft = request.drafts.get(_owner(request), request.http.path["creation"])
    if draft and draft.team not in await team_choices(request):
        raise _not_available()
    return draft


def _with_source(request: PageRequest, draft: AppDraft, source: str) -> AppDraft:
    """Return the draft with the form's source and variables. Raises `Invalid`."""
    draft = replace(draft, variables=request.text("variables"), plan=None, resolution=None)
    _variables(draft)
    if source == "git":
        git = GitBranch(url=request.text("url"), branch=request.text("branch") or "main", token=request.text("token"))
        if (old := draft.build.git if draft.build else None) and old.url == git.url:
            git = msgspec.structs.replace(git, token=git.token or old.token)
        check_git_branch(git)
        return replace(draft, build=NewBuild(git=git))
    if source == "image" and request.text("image"):
        return replace(draft, build=NewBuild(image_reference=request.text("image")))
    if source == "compose" and request.text("compose"):
        return replace(draft, compose_file=request.form["compose"])
    raise Invalid("the source is empty", hint="enter a git URL, an image or a compose file")


def _variables(draft: AppDraft) -> dict[str, str]:
    return parse_env_file(draft.variables.encode(), "the variables")


def pasted_inputs(name: str, text: str, variables: dict[str, str]) -> ComposeInputs:
    """Return a project that consists of one compose file, with the variables as its `.env`."""
    file, env_file = "/pasted/compose.yaml", "/pasted/.env"
    contents = ((file, text.encode()), (env_file, dotenv_text(variables).encode()))
    return ComposeInputs(contents=contents, files=(file,), env_files=(env_file,), name=name)


async def _resolve(request: PageRequest, draft: AppDraft) -> ComposeResolution:
    inputs = pasted_inputs(draft.name, draft.compose_file, _variables(draft))
    return await request.api.send(RESOLVE_PROJECT(body=inputs), timeout_s=COMPOSE_TIMEOUT_S)


def show_draft(request: PageRequest, id: str, draft: AppDraft) -> Response:
    """Keep a draft, and redirect to its plan or its progress."""
    request.drafts.put(_owner(request), id, draft)
    return request.redirect(f"/new/{id}")


async def _start(request: PageRequest, draft: AppDraft) -> Response:
    """Deploy an image or a branch, or show the plan of a compose file."""
    if draft.build:
        if any(change.app_id == draft.app_id and not change.outcome for change in await _own_deploys(request)):
            raise Conflict(f"{draft.name} is already in progress", hint="follow it under New app")
        body = SourceRequest(build=draft.build, env=_variables(draft))
        return show_draft(request, (await request.api.send(DEPLOY_SOURCE(draft.app_id, body=body))).id, draft)
    resolution = await _resolve(request, draft)
    call = PLAN_PROJECT(body=ComposeRequest(project=resolution.project, team=draft.team))
    plan = await request.api.send(call, timeout_s=COMPOSE_TIMEOUT_S)
    notes = [*resolution.warnings, *plan.notes]
    if project_apps(await request.api.send(LIST_APPS()), draft.name):
        notes.insert(0, f"{draft.name}: this project exists, and the plan changes its apps")
    return show_draft(
        request, secrets.token_hex(16), replace(draft, plan=msgspec.structs.replace(plan, notes=tuple(notes)))
    )


@pages.add("GET", "/new", Permission.APP_CREATE)
async def show_form(request: PageRequest) -> Response:
    source = request.http.query.get("source", "")
    return request.render(
        "new_app/index.html",
        sources=SOURCES,
        source=source if source in SOURCES else "git",
        teams=await team_choices(request),
        draft=AppDraft(),
        recent=await _own_deploys(request),
    )


@pages.add("POST", "/new", Permission.APP_CREATE, form_max_bytes=SOURCE_FORM_MAX_BYTES)
async def create(request: PageRequest) -> Response:
    draft = AppDraft(name=parse_app_name(request.text("name")), team=request.text("team"))
    draft = _with_source(request, draft, request.text("source"))
    if draft.team not in await team_choices(request):
        raise Invalid("you cannot create apps in this team", hint="select one of your teams")
    if draft.build:
        draft = replace(draft, app_id=(await _empty_app(request, draft)).id)
    else:
        await check_compose_access(request, draft.team)
    return await _start(request, draft)


async def check_compose_access(request: PageRequest, team_name: str) -> None:
    """Raise `Forbidden` now rather than after the plan. A project changes routes and compares variables."""
    assert request.viewer is not None
    teams = {team.name: team for team in await request.api.send(LIST_TEAMS())}
    if not has_role(request.viewer.me.principal, RoleChoice(role="admin", can_read_secrets=True), teams.get(team_name)):
        raise Forbidden(
            f"compose needs the admin role on the {'team' if team_name else 'cluster'} and access to its secrets",
            hint="ask an admin, or deploy each service from its image",
        )


async def _empty_app(request: PageRequest, draft: AppDraft) -> App:
    """Create the app, or return the one that a failed attempt left without a release in the same team."""
    with suppress(NotFound):
        app = await request.api.send(GET_APP(draft.name))
        teams = {team.id: team.name for team in await request.api.send(LIST_TEAMS())}
        if not app.release_id and (teams.get(app.team_id) if app.team_id else "") == draft.team:
            return app
    return await request.api.send(CREATE_APP(body=NewApp(name=draft.name, team=draft.team or UNSET)))


@pages.add("GET", "/new/{creation}", Permission.APP_CREATE)
async def show_progress(request: PageRequest) -> Response:
    id, draft = request.http.path["creation"], await _find_draft(request)
    if draft and draft.plan:
        return request.render("new_app/plan.html", id=id, draft=draft, plan=draft.plan)
    change = await _find_change(request)
    return request.render(
        "new_app/progress.html",
        change=change,
        draft=draft,
        output=await output_of(request, change),
        urls=await _urls(request, change, draft) if change.state == "succeeded" else {},
    )


async def _urls(request: PageRequest, change: Change, draft: AppDraft | None) -> dict[str, str]:
    """Return the URL of each deployed app by its name. It is empty without a route."""
    all_apps, urls = await request.api.send(LIST_APPS()), {}
    apps = [app for app in all_apps if app.id == change.app_id]
    if draft and not draft.build:
        apps += project_apps(all_apps, draft.name).values()
    for app in apps:
        urls[app.name] = next((item.url for item in await request.api.send(LIST_URLS(app.id))), "")
    return urls


@pages.add("POST", "/new/{creation}/retry", Permission.APP_CREATE, form_max_bytes=SOURCE_FORM_MAX_BYTES)
async def retry(request: PageRequest) -> Response:
    if (draft := await _find_draft(request)) is None:
        raise _not_available()
    return await _start(request, _with_source(request, draft, draft.source))


@pages.add("POST", "/new/{creation}/apply", Permission.APP_CREATE)
async def apply_plan(request: PageRequest) -> Response:
    if (draft := await _find_draft(request)) is None:
        raise _not_available()
    if draft.plan is None or draft.plan.refusals:
        raise Conflict(f"{draft.name} has no plan to apply", hint="reload the page")
    if draft.resolution:
        body = draft.resolution.request
    else:
        body = ComposeRequest(project=(await _resolve(request, draft)).project, team=draft.team)
    body = msgspec.structs.replace(body, confirmed=draft.plan.keys, request_id=request.http.path["creation"])
    return show_draft(request, (await request.api.send(DEPLOY_PROJECT(body=body))).id, replace(draft, plan=None))


@pages.add("GET", "/new/{creation}/output", Permission.APP_CREATE, kind="stream")
async def stream_output(request: PageRequest) -> Response:
    return await stream_change(request, await _find_change(request))
