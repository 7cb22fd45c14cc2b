"""An app's maintenance mode, team, network access and log drains, and its deletion."""

from __future__ import annotations

import asyncio

from starlette.responses import Response

from controller.model.apps import NetworkPeer
from controller.model.auth import AppMove
from controller.model.endpoints.deletion import DELETE_APP
from controller.model.endpoints.log_drains import ADD_DRAIN, LIST_DRAINS, REMOVE_DRAIN
from controller.model.endpoints.maintenance import GET_MAINTENANCE, SET_MAINTENANCE
from controller.model.endpoints.network import ALLOW_NETWORK_PEER, GET_NETWORK_ACCESS, REVOKE_NETWORK_PEER
from controller.model.endpoints.resources import LIST_APP_RESOURCES
from controller.model.endpoints.review_apps import LIST_REVIEW_APPS
from controller.model.endpoints.users import LIST_TEAMS, MOVE_APP
from controller.model.endpoints.volumes import LIST_VOLUMES
from controller.model.logs import LogDrainInfo, NewLogDrain
from controller.model.permissions import Permission
from controller.model.routes import Maintenance
from controller.web.pages import PageGroup, PageRequest, fill_path
from discovery import clock
from discovery.wire.errors import Invalid, Unavailable

DRAIN_CONNECT_TIMEOUT_S = 15.0
_POLL_INTERVAL_S = 0.25

pages = PageGroup()


@pages.add("GET", "/apps/{app}/settings", Permission.NETWORK_READ)
async def show_settings(request: PageRequest) -> Response:
    api, app = request.api, request.app
    return request.render(
        "app/settings.html",
        is_in_maintenance=(await api.send(GET_MAINTENANCE(app.id))).is_enabled,
        network=await api.send(GET_NETWORK_ACCESS(app.id)),
        destinations=await _destination_teams(request),
        drains=await _drains(request),
        is_review_app=bool(app.fork),
    )


async def _destination_teams(request: PageRequest) -> list[tuple[str, str]]:
    """Return the name and label of each team that the user may move the app to. That needs an admin of both teams."""
    assert request.viewer is not None
    if not request.can(Permission.APP_MOVE) or request.app.fork:
        return []
    teams = {
        team.id if team else "": (team.name, team.name) if team else ("", "No team")
        for team in (*await request.api.send(LIST_TEAMS()), None)
        if request.viewer.can(Permission.MEMBER_WRITE, team)
    }
    return list(teams.values()) if teams.pop(request.app.team_id or "", None) else []


def _saved(request: PageRequest, notice: str) -> Response:
    return request.redirect(fill_path("/apps/{}/settings", request.app.name), notice)


@pages.add("POST", "/apps/{app}/settings/maintenance", Permission.MAINTENANCE_WRITE)
async def set_maintenance(request: PageRequest) -> Response:
    is_enabled = bool(request.integer("is_enabled", 0, 1))
    await request.api.send(SET_MAINTENANCE(request.app.id, body=Maintenance(is_enabled=is_enabled)))
    return _saved(request, f"Maintenance mode is {'on' if is_enabled else 'off'}.")


@pages.add("POST", "/apps/{app}/settings/team", Permission.APP_MOVE)
async def move_app(request: PageRequest) -> Response:
    if (team := request.form.get("team")) is None:
        raise Invalid("the app needs a destination", hint="choose a team")
    await request.api.send(MOVE_APP(request.app.id, body=AppMove(team=team)))
    return _saved(request, f"Moved to team {team}." if team else "The app now has no team.")


@pages.add("POST", "/apps/{app}/settings/network/allow", Permission.NETWORK_WRITE)
async def allow_peer(request: PageRequest) -> Response:
    await request.api.send(ALLOW_NETWORK_PEER(request.app.id, body=_peer(request)))
    return _saved(request, f"Allowed {request.text('name')}.")


@pages.add("POST", "/apps/{app}/settings/network/revoke", Permission.NETWORK_WRITE)
async def revoke_peer(request: PageRequest) -> Response:
    await request.api.send(REVOKE_NETWORK_PEER(request.app.id, body=_peer(request)))
    return _saved(request, f"Removed the rule for {request.text('name')}.")


def _peer(request: PageRequest) -> NetworkPeer:
    return NetworkPeer(kind="team" if request.text("kind") == "team" else "app", name=request.text("name"))


@pages.add("POST", "/apps/{app}/settings/drains", Permission.DRAIN_WRITE)
async def add_drain(request: PageRequest) -> Response:
    """Add a drain, and remove it again if a node cannot connect to it."""
    fields = [line.partition(":") for line in request.text("headers").splitlines() if line.strip()]
    headers = {name: value.strip() for name, _, value in fields}
    new = NewLogDrain(url=request.text("url"), ca_pem=request.text("ca_pem"), headers=headers)
    drain = await request.api.send(ADD_DRAIN(request.app.id, body=new))
    deadline_s = clock.monotonic_s() + DRAIN_CONNECT_TIMEOUT_S
    while drain.state == "connecting" and clock.monotonic_s() < deadline_s:
        await asyncio.sleep(_POLL_INTERVAL_S)
        drain = {item.id: item for item in await _drains(request)}.get(drain.id, drain)
    if drain.errors:
        await request.api.send(REMOVE_DRAIN(request.app.id, drain.id))
        node, error = min(drain.errors.items())
        hint = "no drain was added; check the URL and the receiver, and add its CA if that is private"
        raise Unavailable(f"node {node} cannot send to {drain.url}: {error}", hint=hint)
    return _saved(request, f"Added the log drain ({drain.state}).")


@pages.add("POST", "/apps/{app}/settings/drains/{drain}/remove", Permission.DRAIN_WRITE)
async def remove_drain(request: PageRequest) -> Response:
    await request.api.send(REMOVE_DRAIN(request.app.id, request.http.path["drain"]))
    return _saved(request, "Removed the log drain.")


async def _drains(request: PageRequest) -> list[LogDrainInfo]:
    return await request.api.send(LIST_DRAINS(request.app.id))


@pages.add("GET", "/apps/{app}/settings/delete", Permission.APP_DELETE)
async def confirm_deletion(request: PageRequest) -> Response:
    api, app = request.api, request.app
    volumes = await api.send(LIST_VOLUMES(app.id))
    resources = await api.send(LIST_APP_RESOURCES(app.id))
    return request.render(
        "app/delete.html",
        volumes=[volume.name for volume in volumes if volume.state != "new"],
        resources=[item.name for item in resources if item.attachments.keys() == {app.name}],
        review_apps=[item.name for item in await api.send(LIST_REVIEW_APPS(app.id))],
        is_review_app=bool(app.fork),
    )


@pages.add("POST", "/apps/{app}/settings/delete", Permission.APP_DELETE)
async def delete_app(request: PageRequest) -> Response:
    app = request.app
    if request.text("name") != app.name:
        raise Invalid("the name does not match, so the app was not deleted", hint=f"type `{app.name}`")
    await request.api.send(DELETE_APP(app.id, query={"volumes": ""} if request.text("volumes") else {}))
    advice = "" if app.fork else " It can be restored for 7 days."
    return request.redirect("/deleted-apps" if advice else "/", f"Deleted {app.name}.{advice}")
