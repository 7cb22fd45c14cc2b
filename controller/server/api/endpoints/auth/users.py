"""Handlers for users and teams, and for the roles on the cluster, a team or an app."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from controller import tables
from controller.model.apps import App, check_changeable
from controller.model.auth import AppMove, GrantInfo, NewTeam, NewUser, RoleChoice, RoleGrant, Team, User, UserInfo
from controller.model.endpoints.users import (
    ADD_USER,
    CREATE_TEAM,
    DELETE_TEAM,
    GRANT_APP_ROLE,
    GRANT_CLUSTER_ROLE,
    GRANT_TEAM_ROLE,
    LIST_APP_MEMBERS,
    LIST_CLUSTER_MEMBERS,
    LIST_TEAM_MEMBERS,
    LIST_TEAMS,
    LIST_USERS,
    MOVE_APP,
    REMOVE_USER,
    REVOKE_APP_ROLE,
    REVOKE_CLUSTER_ROLE,
    REVOKE_TEAM_ROLE,
)
from controller.model.permissions import AccessTarget, Permission, check_permission, covers, has_role
from controller.server.api import references
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.server.auth.directory import DirectorySnapshot
from controller.state.store import new_id
from discovery import clock
from discovery.errors import RecordUnreadable
from discovery.wire.errors import Conflict, Forbidden, Invalid, NotFound

endpoints = EndpointGroup()


@dataclass(frozen=True)
class ScopeNames:
    """The names of the teams and apps that some grants refer to, by ID."""

    teams: dict[str, str]
    apps: dict[str, str]

    @classmethod
    async def load(
        cls, request: ApiRequest[Any], snapshot: DirectorySnapshot, grants: Iterable[RoleGrant | None]
    ) -> ScopeNames:
        app_ids = {grant.app_id for grant in grants if grant and grant.app_id}
        teams = {team.id: team.name for team in snapshot.teams.values()}
        teams |= dict.fromkeys(filter(None, map(tables.TEAMS.name_of, snapshot.unreadable)), "(unreadable)")
        apps = {}
        for app_id in app_ids:
            try:
                if app := await tables.APPS.get(request.backend.store.raw, app_id):
                    apps[app_id] = app.name
            except RecordUnreadable:
                apps[app_id] = "(unreadable)"
        return cls(teams, apps)

    def describe(self, grant: RoleGrant) -> GrantInfo:
        team = grant.team_id and self.teams.get(grant.team_id, "(deleted)")
        app = grant.app_id and self.apps.get(grant.app_id, "(deleted)")
        return GrantInfo(role=grant.role, can_read_secrets=grant.can_read_secrets, team=team, app=app)


async def resolve_grant(request: ApiRequest[Any], info: GrantInfo) -> RoleGrant:
    """Return a grant that the caller may pass on. Raises `Invalid`, `NotFound` or `Forbidden`."""
    if info.app and info.team:
        raise Invalid("a role applies to either an app or a team", hint="name only one of them")
    if info.app:
        return _delegated_grant(request, info, await request.find_app(info.app))
    return _delegated_grant(request, info, await request.find_team(info.team) if info.team else None)


def _delegated_grant(request: ApiRequest[Any], choice: RoleChoice, target: AccessTarget) -> RoleGrant:
    if not has_role(request.principal, choice, target):
        role = choice.role + (" with secrets" if choice.can_read_secrets else "")
        raise Forbidden(
            f"{request.principal.name} is not {role} of {target.name if target else 'the cluster'}",
            hint="you can pass on only the access that you have; `flynn user me` shows it",
        )
    if isinstance(target, App):
        check_changeable(target)  # Backups omit every record that refers to a system app.
    team_id, app_id = _scope_ids(target)
    return RoleGrant(role=choice.role, can_read_secrets=choice.can_read_secrets, team_id=team_id, app_id=app_id)


def _scope_ids(target: AccessTarget) -> tuple[str, str]:
    return target.id if isinstance(target, Team) else "", target.id if isinstance(target, App) else ""


async def _describe(request: ApiRequest[Any], grants_by_user: dict[User, list[RoleGrant]]) -> list[UserInfo]:
    all_grants = (grant for grants in grants_by_user.values() for grant in grants)
    names = await ScopeNames.load(request, await request.backend.directory.read(), all_grants)
    return [
        UserInfo(id=user.id, name=user.name, grants=tuple(map(names.describe, grants)), created_at=user.created_at)
        for user, grants in sorted(grants_by_user.items(), key=lambda item: item[0].name)
    ]


@endpoints.add(LIST_USERS)
async def list_users(request: ApiRequest[None]) -> list[UserInfo]:
    """List all users with their roles."""
    users = (await request.backend.directory.read()).users.values()
    return await _describe(request, {user: list(user.grants) for user in users})


@endpoints.add(ADD_USER)
async def add_user(request: ApiRequest[NewUser]) -> UserInfo:
    """Add a user."""
    grants = [await resolve_grant(request, request.body.grant)] if request.body.grant else []
    user = User(id=new_id(), name=request.body.name, grants=tuple(grants), created_at=clock.now_s())
    await request.backend.directory.add_user(user)
    return (await _describe(request, {user: grants}))[0]


@endpoints.add(REMOVE_USER)
async def remove_user(request: ApiRequest[None]) -> None:
    """Remove a user with all roles, sessions, tokens and SSH keys."""
    user = (await request.backend.directory.read()).user(request.http.path["user"])
    if user.id == request.principal.user_id:
        raise Conflict("you cannot remove yourself", hint="ask another cluster admin, or use the cluster key")
    await request.backend.directory.remove_user(user)


@endpoints.add(LIST_TEAMS)
async def list_teams(request: ApiRequest[None]) -> list[Team]:
    """List the teams that the caller may see."""
    teams = (await request.backend.directory.read()).teams.values()
    return sorted((team for team in teams if request.can(Permission.APP_READ, team)), key=lambda team: team.name)


@endpoints.add(CREATE_TEAM)
async def create_team(request: ApiRequest[NewTeam]) -> Team:
    """Create a team."""
    return await request.backend.directory.add_team(request.body.name)


@endpoints.add(DELETE_TEAM)
async def delete_team(request: ApiRequest[None]) -> None:
    """Delete a team that has no apps."""
    assert isinstance(request.target, Team)
    await request.backend.directory.remove_team(request.target)
    await tables.QUOTAS.delete(request.backend.store.raw, request.target.id)
    await tables.SHARED_VARIABLES.delete(request.backend.store.raw, request.target.id)
    await tables.FORGE_CONNECTIONS.delete(request.backend.store.raw, request.target.id)


@endpoints.add(MOVE_APP)
async def move_app(request: ApiRequest[AppMove]) -> App:
    """Move an app and its review apps to another team. The caller must administer both teams."""
    app, directory = request.app, request.backend.directory
    if app.fork:
        raise Conflict(f"{app.name} is a review app or a fork", hint="move its parent, which takes it along")
    team = await request.find_team(request.body.team) if request.body.team else None
    for scope in ((await directory.read()).teams.get(app.team_id or ""), team):
        check_permission(request.principal, Permission.MEMBER_WRITE, scope)
    apps = [app, *await request.backend.store.forks_of(app.id)]
    await references.check_move(request, team, apps)
    async with request.backend.admission.moving(apps, team.id if team else ""):
        await directory.move_app(app, team)
    return (await request.backend.store.app_with_revision(app.id))[0]


@endpoints.add(LIST_CLUSTER_MEMBERS)
@endpoints.add(LIST_TEAM_MEMBERS)
@endpoints.add(LIST_APP_MEMBERS)
async def list_members(request: ApiRequest[None]) -> list[UserInfo]:
    """List the users who have a role here, including the roles that they have on a wider scope."""
    users = (await request.backend.directory.read()).users.values()
    grants_by_user = {user: [grant for grant in user.grants if covers(grant, request.target)] for user in users}
    return await _describe(request, {user: grants for user, grants in grants_by_user.items() if grants})


@endpoints.add(GRANT_CLUSTER_ROLE)
@endpoints.add(GRANT_TEAM_ROLE)
@endpoints.add(GRANT_APP_ROLE)
async def grant_role(request: ApiRequest[RoleChoice]) -> None:
    """Set a user's role here. The caller cannot grant more than the caller has."""
    await _replace_grant(request, _delegated_grant(request, request.body, request.target))


@endpoints.add(REVOKE_CLUSTER_ROLE)
@endpoints.add(REVOKE_TEAM_ROLE)
@endpoints.add(REVOKE_APP_ROLE)
async def revoke_role(request: ApiRequest[None]) -> None:
    """Remove a user's role here. Roles on other scopes remain."""
    await _replace_grant(request, None)


async def _replace_grant(request: ApiRequest[Any], new: RoleGrant | None) -> None:
    target = request.target

    def change(user: User) -> list[RoleGrant]:
        old = next((grant for grant in user.grants if (grant.team_id, grant.app_id) == _scope_ids(target)), None)
        if old is None and new is None:
            message = f"{user.name} has no role that was granted on {target.name if target else 'the cluster'}"
            raise NotFound(message, hint="`flynn user list` shows where each role was granted")
        if old and not has_role(request.principal, old, target):
            raise Forbidden(f"{user.name} can read secrets here, and you cannot", hint="ask an admin who can")
        if target is None and user.id == request.principal.user_id and new != old:
            hint = "ask another cluster admin, or use the cluster key"
            raise Conflict("you cannot change your own role on the cluster", hint=hint)
        return [grant for grant in (*user.grants, new) if grant and grant is not old]

    await request.backend.directory.change_grants(request.http.path["user"], change, request.confirm_caller)
