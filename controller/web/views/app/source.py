"""Show, connect, change or remove the source of an app, or of its project."""

from __future__ import annotations

from contextlib import suppress

from msgspec.structs import replace
from starlette.responses import Response

from controller.model.auth import Team
from controller.model.builds import GitBranch
from controller.model.ci import WebhookOptions
from controller.model.endpoints.sources import GET_PROJECT, GET_SOURCE, REMOVE_SOURCE, SET_SOURCE
from controller.model.forges import ForgeInfo
from controller.model.permissions import Permission
from controller.model.projects import CheckoutOptions
from controller.model.sources import SET_SOURCE_TIMEOUT_S, NewSource, SourceInfo
from controller.web.pages import PageGroup, PageRequest, fill_path
from controller.web.views.forges import FORGE_LABELS, TeamForges, form_forge_kind
from discovery.wire.errors import Forbidden

pages = PageGroup()


@pages.add("GET", "/apps/{app}/source", Permission.WEBHOOK_READ)
async def show_source(request: PageRequest) -> Response:
    source = None
    with suppress(Forbidden):  # The user has a role on this service, but not on the rest of its project.
        source = await request.api.send(GET_SOURCE(request.app.id))
    return request.render(
        "app/source.html",
        source=source,
        checkout=await _checkout(request, source) if source else None,
        connections=await _connections(request),
        forge_labels=FORGE_LABELS,
    )


async def _checkout(request: PageRequest, source: SourceInfo) -> CheckoutOptions | None:
    return (await request.api.send(GET_PROJECT(request.app.id))).checkout if source.project else None


async def _connections(request: PageRequest) -> list[ForgeInfo]:
    """Return the forges whose token the user may use for this app."""
    assert request.viewer is not None
    team_id = request.app.team_id or ""
    if not request.viewer.can(Permission.WEBHOOK_WRITE, Team(id=team_id, name="") if team_id else None):
        return []
    return await TeamForges(request.api, team_id).connections()


@pages.add("POST", "/apps/{app}/source", Permission.WEBHOOK_WRITE)
async def set_repository(request: PageRequest) -> Response:
    """Store a branch. The options that only the command line sets are kept."""
    old = await request.api.send(GET_SOURCE(request.app.id))
    old_options = (old.webhook and old.webhook.options) or WebhookOptions()
    checkout = await _checkout(request, old)
    files = tuple(path.strip() for path in request.text("compose_path").split(",") if path.strip())
    if old.project and (checkout or files):
        checkout = replace(checkout or CheckoutOptions(), files=files)
    new = NewSource(
        git=GitBranch(url=request.text("url"), branch=request.text("branch") or "main", token=request.text("token")),
        options=replace(old_options, forge=form_forge_kind(request)),
        uses_team_token=bool(request.text("uses_team_token")),
        has_private_submodules=bool(request.text("has_private_submodules")),
        checkout=checkout,
    )
    return await _store(request, new)


@pages.add("POST", "/apps/{app}/source/image", Permission.WEBHOOK_WRITE)
async def set_image(request: PageRequest) -> Response:
    return await _store(request, NewSource(image_reference=request.text("image")))


async def _store(request: PageRequest, new: NewSource) -> Response:
    source = await request.api.send(SET_SOURCE(request.app.id, body=new), timeout_s=SET_SOURCE_TIMEOUT_S)
    return _result(request, source, "The source is saved.")


@pages.add("POST", "/apps/{app}/source/remove", Permission.WEBHOOK_WRITE)
async def remove_source(request: PageRequest) -> Response:
    source = await request.api.send(REMOVE_SOURCE(request.app.id), timeout_s=SET_SOURCE_TIMEOUT_S)
    return _result(request, source, "The source is removed.")


def _result(request: PageRequest, source: SourceInfo, message: str) -> Response:
    """Only this response has the webhook's secret, or the reason why the forge has refused a request."""
    if source.hook_problem or (source.webhook and source.webhook.secret):
        return request.render("app/source_result.html", source=source, message=message)
    return request.redirect(fill_path("/apps/{}/source", request.app.name), message)
