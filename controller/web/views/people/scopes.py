"""The form fields that choose a role and its scope. A scope is `cluster`, `team:NAME` or `app:NAME`."""

from __future__ import annotations

from controller.model.auth import ROLES, GrantInfo, RoleChoice
from controller.model.endpoints.apps import LIST_APPS
from controller.model.endpoints.users import LIST_TEAMS
from controller.web.pages import PageRequest
from discovery.wire.errors import Invalid


async def scope_options(request: PageRequest) -> list[tuple[str, str]]:
    """Return the value and label of each scope on which the user has a role to pass on."""
    teams = await request.api.send(LIST_TEAMS())
    apps = await request.api.send(LIST_APPS())
    options = [("cluster", "Whole cluster")] if request.can("app_read") else []
    options += [(f"team:{team.name}", f"Team {team.name}") for team in teams]
    return options + sorted((f"app:{app.name}", f"App {app.name}") for app in apps if not app.meta.get("system"))


def chosen_role(request: PageRequest) -> RoleChoice:
    """Return the form's role. Raises `Invalid`."""
    for role in ROLES:
        if role == request.text("role"):
            return RoleChoice(role=role, can_read_secrets=bool(request.text("can_read_secrets")))
    raise Invalid("no role was chosen", hint=f"choose one of {', '.join(ROLES)}")


def chosen_grant(request: PageRequest) -> GrantInfo:
    """Return the form's role and scope. Raises `Invalid`, so that a missing scope never means the whole cluster."""
    choice, scope = chosen_role(request), request.text("scope")
    kind, _, name = scope.partition(":")
    if scope != "cluster" and not (kind in ("team", "app") and name):
        raise Invalid("no scope was chosen", hint="choose an app, a team or the whole cluster")
    team, app = (name, "") if kind == "team" else ("", name)
    return GrantInfo(role=choice.role, can_read_secrets=choice.can_read_secrets, team=team, app=app)
