"""Teams, and the members of a team or an app."""

from __future__ import annotations

from starlette.responses import Response

from controller.model.auth import NewTeam
from controller.model.endpoints.apps import LIST_APPS
from controller.model.endpoints.users import (
    CREATE_TEAM,
    DELETE_TEAM,
    GRANT_APP_ROLE,
    GRANT_TEAM_ROLE,
    LIST_APP_MEMBERS,
    LIST_TEAM_MEMBERS,
    LIST_TEAMS,
    REVOKE_APP_ROLE,
    REVOKE_TEAM_ROLE,
)
from controller.model.permissions import Permission
from controller.web.pages import PageGroup, PageRequest, fill_path
from controller.web.views.people.scopes import chosen_role

pages = PageGroup()


@pages.add("GET", "/teams", Permission.APP_LIST)
async def show_teams(request: PageRequest) -> Response:
    teams = await request.api.send(LIST_TEAMS())
    return request.render("people/teams.html", teams=teams, apps=await request.api.send(LIST_APPS()))


@pages.add("POST", "/teams", Permission.TEAM_WRITE)
async def create_team(request: PageRequest) -> Response:
    team = await request.api.send(CREATE_TEAM(body=NewTeam(name=request.text("name"))))
    return request.redirect(fill_path("/teams/{}", team.name), f"Team {team.name} created.")


@pages.add("GET", "/teams/{team}", Permission.MEMBER_READ)
async def show_team(request: PageRequest) -> Response:
    team = request.target_team
    assert team is not None
    members = await request.api.send(LIST_TEAM_MEMBERS(team.id))
    apps = [app for app in await request.api.send(LIST_APPS()) if app.team_id == team.id]
    return request.render("people/team.html", team=team, members=members, apps=apps)


@pages.add("POST", "/teams/{team}/delete", Permission.TEAM_WRITE)
async def delete_team(request: PageRequest) -> Response:
    await request.api.send(DELETE_TEAM(request.http.path["team"]))
    return request.redirect("/teams", "Team deleted.")


@pages.add("POST", "/teams/{team}/members", Permission.MEMBER_WRITE)
async def set_team_role(request: PageRequest) -> Response:
    team, user = request.http.path["team"], request.text("user")
    await request.api.send(GRANT_TEAM_ROLE(team, user, body=chosen_role(request)))
    return request.redirect(fill_path("/teams/{}", team), f"Role of {user} saved.")


@pages.add("POST", "/teams/{team}/members/remove", Permission.MEMBER_WRITE)
async def remove_team_role(request: PageRequest) -> Response:
    team = request.http.path["team"]
    await request.api.send(REVOKE_TEAM_ROLE(team, request.text("user")))
    return _after_removal(request, fill_path("/teams/{}", team))


@pages.add("GET", "/apps/{app}/members", Permission.MEMBER_READ)
async def show_app_members(request: PageRequest) -> Response:
    members = await request.api.send(LIST_APP_MEMBERS(request.app.id))
    return request.render("people/app_members.html", members=members)


@pages.add("POST", "/apps/{app}/members", Permission.MEMBER_WRITE)
async def set_app_role(request: PageRequest) -> Response:
    user = request.text("user")
    await request.api.send(GRANT_APP_ROLE(request.app.id, user, body=chosen_role(request)))
    return request.redirect(fill_path("/apps/{}/members", request.app.name), f"Role of {user} saved.")


@pages.add("POST", "/apps/{app}/members/remove", Permission.MEMBER_WRITE)
async def remove_app_role(request: PageRequest) -> Response:
    await request.api.send(REVOKE_APP_ROLE(request.app.id, request.text("user")))
    return _after_removal(request, fill_path("/apps/{}/members", request.app.name))


def _after_removal(request: PageRequest, members_url: str) -> Response:
    """Return to the list of members, unless the user may have just lost access to it."""
    user = request.text("user")
    is_own_role = request.viewer is not None and request.viewer.name == user
    return request.redirect("/" if is_own_role else members_url, f"Role of {user} removed.")
