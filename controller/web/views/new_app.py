"""Create an app from a git URL, an image or a pasted compose file, and follow its deploy."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress

from msgspec import UNSET
from msgspec.structs import replace
from starlette.responses import Response

from controller.client.asynchronous import ControllerClient
from controller.model.apps import App, NewApp
from controller.model.auth import PrincipalKind, RoleChoice
from controller.model.builds import GitBranch, NewBuild, check_git_branch
from controller.model.endpoints.apps import CREATE_APP, GET_APP
from controller.model.endpoints.users import LIST_TEAMS
from controller.model.envfile import parse_env_file
from controller.model.names import parse_app_name
from controller.model.permissions import Permission, has_role
from controller.server.changes.appconfig.creation import ControllerAccess, CreationOrder
from controller.web.creations import OUTPUT_LENGTH_MAX, AppCreation
from controller.web.pages import PageGroup, PageRequest
from controller.web.viewer import Viewer
from discovery import clock
from discovery.wire.errors import Conflict, Forbidden, Invalid, NotFound

pages = PageGroup()

SOURCES = {"git": "Git repository", "image": "Image", "compose": "Compose file"}
SOURCE_FORM_MAX_BYTES = 192 * 1024
ACCESS_CHECK_INTERVAL_S = 1.5


def _owner(request: PageRequest) -> str:
    """Identify the user across sessions. An API token does not see what its user has entered."""
    assert request.viewer is not None
    principal = request.viewer.me.principal
    return f"{principal.kind}:{principal.user_id if principal.kind is PrincipalKind.USER else principal.token_id}"


async def _team_choices(request: PageRequest) -> dict[str, str]:
    """Return a label by name for each team in which the user may create apps. The empty name means no team."""
    assert request.viewer is not None
    teams = await request.api.send(LIST_TEAMS())
    choices = {"": "No team"} if has_role(request.viewer.me.principal, RoleChoice(role="deployer")) else {}
    return choices | {team.name: team.name for team in teams if request.viewer.can(Permission.APP_CREATE, team)}


async def _find(request: PageRequest) -> AppCreation:
    for creation in request.creations.owned_by(_owner(request)):
        if creation.id == request.http.path["creation"] and creation.order.team in await _team_choices(request):
            return creation
    hint = "Output is kept for its author, for up to an hour or until the dashboard restarts. Check the overview."
    raise NotFound("This deploy's output is not available.", hint=hint)


def _with_source(request: PageRequest, order: CreationOrder, source: str) -> CreationOrder:
    """Return the order with the form's source and variables. Raises `Invalid`."""
    order = replace(order, variables=request.text("variables"), confirmed_plan="")
    parse_env_file(order.variables.encode(), "the variables")
    if source == "git":
        git = GitBranch(url=request.text("url"), branch=request.text("branch") or "main", token=request.text("token"))
        if (old := order.build.git if order.build else None) and old.url == git.url:
            git = replace(git, token=git.token or old.token)
        check_git_branch(git)
        return replace(order, build=NewBuild(git=git))
    if source == "image" and request.text("image"):
        return replace(order, build=NewBuild(image_reference=request.text("image")))
    if source == "compose" and request.text("compose"):
        return replace(order, compose_file=request.form["compose"])
    raise Invalid("the source is empty", hint="enter a git URL, an image or a compose file")


def _source_of(order: CreationOrder) -> str:
    return "compose" if order.build is None else "git" if order.build.git else "image"


async def _start(request: PageRequest, order: CreationOrder) -> Response:
    creation = request.creations.start(_owner(request), order, await _delegate(request.api), request.origin)
    return request.redirect(f"/new/{creation.id}")


@pages.add("GET", "/new", Permission.APP_CREATE)
async def show_form(request: PageRequest) -> Response:
    source = request.http.query.get("source", "")
    return request.render(
        "new_app/index.html",
        sources=SOURCES,
        source=source if source in SOURCES else "git",
        teams=await _team_choices(request),
        order=CreationOrder(),
        recent={item.order.name: item for item in request.creations.owned_by(_owner(request))},
    )


@pages.add("POST", "/new", Permission.APP_CREATE, form_max_bytes=SOURCE_FORM_MAX_BYTES)
async def create(request: PageRequest) -> Response:
    order = CreationOrder(name=parse_app_name(request.text("name")), team=request.text("team"))
    order = _with_source(request, order, request.text("source"))
    if order.team not in await _team_choices(request):
        raise Invalid("you cannot create apps in this team", hint="select one of your teams")
    if order.build:
        order = replace(order, app_id=(await _empty_app(request, order)).id)
    else:
        await _check_compose_access(request, order.team)
    return await _start(request, order)


async def _check_compose_access(request: PageRequest, team_name: str) -> None:
    """Raise `Forbidden` now rather than halfway. The deployer changes routes and compares variables."""
    assert request.viewer is not None
    teams = {team.name: team for team in await request.api.send(LIST_TEAMS())}
    if not has_role(request.viewer.me.principal, RoleChoice(role="admin", can_read_secrets=True), teams.get(team_name)):
        raise Forbidden(
            f"compose needs the admin role on the {'team' if team_name else 'cluster'} and access to its secrets",
            hint="ask an admin, or deploy each service from its image",
        )


async def _empty_app(request: PageRequest, order: CreationOrder) -> App:
    """Create the app, or return the one that a failed attempt left without a release in the same team."""
    with suppress(NotFound):
        app = await request.api.send(GET_APP(order.name))
        teams = {team.id: team.name for team in await request.api.send(LIST_TEAMS())}
        if not app.release_id and (teams.get(app.team_id) if app.team_id else "") == order.team:
            return app
    return await request.api.send(CREATE_APP(body=NewApp(name=order.name, team=order.team or UNSET)))


@pages.add("GET", "/new/{creation}", Permission.APP_CREATE)
async def show_progress(request: PageRequest) -> Response:
    creation = await _find(request)
    return request.render(
        "new_app/progress.html", creation=creation, source=_source_of(creation.order), length_max=OUTPUT_LENGTH_MAX
    )


@pages.add("POST", "/new/{creation}/retry", Permission.APP_CREATE, form_max_bytes=SOURCE_FORM_MAX_BYTES)
async def retry(request: PageRequest) -> Response:
    order = (await _find(request)).order
    return await _start(request, _with_source(request, order, _source_of(order)))


@pages.add("POST", "/new/{creation}/apply", Permission.APP_CREATE)
async def apply_plan(request: PageRequest) -> Response:
    creation = await _find(request)
    if not (creation.result and creation.result.plan):
        raise Conflict(f"{creation.order.name} has no plan to apply", hint="reload the page")
    return await _start(request, replace(creation.order, confirmed_plan=creation.result.plan))


@pages.add("GET", "/new/{creation}/output", Permission.APP_CREATE, kind="stream")
async def stream_output(request: PageRequest) -> Response:
    text = request.http.query.get("position", "")[:18]
    return await request.stream(_follow(request, await _find(request), int(text) if text.isdecimal() else 0))


async def _follow(request: PageRequest, creation: AppCreation, position: int) -> AsyncIterator[dict[str, object]]:
    """Yield new output. The controller does not carry this stream, so revoked access must be detected here."""
    checked_s = clock.monotonic_s()
    while True:
        changed, has_ended = creation.changed, creation.result is not None
        text, position = creation.output_from(position), creation.output_length
        yield {"text": text, "position": position, "has_ended": has_ended}
        if has_ended:
            return
        with suppress(TimeoutError):
            await asyncio.wait_for(changed.wait(), ACCESS_CHECK_INTERVAL_S)
        if clock.monotonic_s() - checked_s >= ACCESS_CHECK_INTERVAL_S:
            request.viewer, checked_s = await Viewer.load(request.api), clock.monotonic_s()
            await _find(request)


async def _delegate(api: ControllerClient) -> ControllerAccess:
    """Return what a child process needs to send requests as this user."""
    assert api.peer is not None
    async with api._connection() as http:
        return ControllerAccess(url=http.address, ca_file=str(api.peer.files.ca_file), headers=api.headers)
