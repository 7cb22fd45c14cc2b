"""Handlers for apps."""

from __future__ import annotations

from collections.abc import Callable

from msgspec import UNSET, json
from msgspec.structs import replace

from controller.model.apps import (
    COMPOSE_PROJECT_META_KEY,
    LEGACY_PARENT_META_KEY,
    App,
    AppChange,
    AppSetup,
    AppSetupResult,
    AppStatus,
    NewApp,
    PendingSetting,
)
from controller.model.auth import ProjectGrant, RoleChoice, Team
from controller.model.compose import apps_of_project
from controller.model.deployments import DEPLOY_TIMEOUT_MAX_S, AppRename, Deployment
from controller.model.endpoints.apps import (
    CREATE_APP,
    GET_APP,
    LIST_APP_STATUSES,
    LIST_APPS,
    LIST_PENDING_SETTINGS,
    RENAME_APP,
    RESET_REPOSITORY,
    SET_UP_APP,
    UPDATE_APP,
)
from controller.model.permissions import ROOT_GRANT, Permission, check_permission, has_role
from controller.model.routes import RouteUrl
from controller.server.api.endpoints.edge.routes import urls_of
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.server.changes.kinds import overrides
from controller.server.changes.kinds.appconfig import setup
from controller.server.pending import pending_settings
from controller.server.status import app_statuses
from controller.state import validation
from controller.state.network_access import check_networks, check_new_links
from controller.state.projects import project_members
from controller.state.rename import begin_rename
from discovery.wire.errors import Conflict, Forbidden, Invalid

endpoints = EndpointGroup()


@endpoints.add(LIST_APPS)
async def list_apps(request: ApiRequest[None]) -> list[App]:
    """List apps, sorted by name."""
    return await request.visible_apps()


@endpoints.add(LIST_APP_STATUSES)
async def list_app_statuses(request: ApiRequest[None]) -> list[AppStatus]:
    """List apps with their state and URL, sorted by name."""
    await request.backend.jobs.wait_for_hosts()
    if request.target_app:
        members = await project_members(request.backend.store, request.target_app)
        statuses = await _statuses_of(request, sorted(members, key=lambda app: app.name))
    else:
        options = request.http.query.get("address", ""), request.http.query_flag("host_names")
        statuses = await request.backend.statuses.get(options, lambda: _all_statuses(request))
    if request.can(Permission.APP_READ, None):
        return statuses
    return [status for status in statuses if request.can(Permission.APP_READ, status)]


async def _all_statuses(request: ApiRequest[None]) -> list[AppStatus]:
    """Return the statuses of all apps. The result is shared, so it must not depend on the caller."""
    return await _statuses_of(request, await request.backend.store.apps())


async def _statuses_of(request: ApiRequest[None], apps: list[App]) -> list[AppStatus]:
    app_names = {app.id: app.name for app in apps}
    routes = {route.id: route for route in await request.backend.routes.list(kind="http") if route.owner in app_names}
    route_urls = await urls_of(request, list(routes.values()))

    def rank(url: RouteUrl) -> tuple[bool, ...]:
        """Prefer a user's domain to the generated one, which starts with the app's name and has aliases."""
        route = routes[url.route_id]
        is_generated = len(url.host_names) > 1 and route.domain.partition(".")[0] == app_names[route.owner]
        return bool(route.redirect_host), route.path != "/", is_generated

    urls: dict[str, str] = {}
    for url in sorted(route_urls, key=rank):
        if not url.is_wildcard:
            urls.setdefault(routes[url.route_id].owner, url.url)
    statuses = await app_statuses(request.backend.store, request.backend.hosts, apps, urls)
    if not request.http.query_flag("host_names"):
        return statuses
    host_names: dict[str, set[str]] = {}
    for url in route_urls:
        host_names.setdefault(routes[url.route_id].owner, set()).update(url.host_names)
    return [replace(status, host_names=tuple(sorted(host_names.get(status.id, ())))) for status in statuses]


@endpoints.add(CREATE_APP)
async def create_app(request: ApiRequest[NewApp]) -> App:
    """Create an app."""
    return await request.backend.provisioner.create_app(request.body, team_id=await admit_app(request))


async def admit_app(request: ApiRequest[NewApp]) -> str:
    """Check that the caller may create an app, and return the ID of its team."""
    team_id = await _new_team_id(request)
    request.backend.admission.check_team_bytes(team_id, is_listed=True)
    if (project := request.body.meta.get(COMPOSE_PROJECT_META_KEY)) and not has_role(request.principal, ROOT_GRANT):
        # A user who sees both teams would deploy the project's code and secrets to this app.
        members = apps_of_project(await request.backend.store.apps(), project)
        if members and all((app.team_id or "") != team_id for app in members):
            hint = "choose another project name, or set FLYNN_TEAM to that team"
            raise Conflict(f"compose project {project[:60]} belongs to another team", hint=hint)
    return team_id


async def _new_team_id(request: ApiRequest[NewApp]) -> str:
    """Return the ID of a new app's team, if the caller may create the app there."""
    for grant in request.principal.grants:
        if isinstance(grant, ProjectGrant):
            if grant.fork_id or request.body.meta.get(COMPOSE_PROJECT_META_KEY) != grant.project:
                raise Forbidden(f"{request.principal.name} can create apps only for the services of its project")
            return grant.project_team_id
    team = await request.find_team(request.body.team) if request.body.team else await _default_team(request)
    check_permission(request.principal, Permission.APP_CREATE, team)
    return team.id if team else ""


async def _default_team(request: ApiRequest[NewApp]) -> Team | None:
    if has_role(request.principal, RoleChoice(role="deployer")):
        return None
    all_teams = (await request.backend.directory.read()).teams.values()
    teams = [team for team in all_teams if request.can(Permission.APP_CREATE, team)]
    if len(teams) != 1:
        names = ", ".join(sorted(team.name for team in teams))
        raise Invalid(f"the new app needs one of your teams: {names}", hint="pass --team, or set FLYNN_TEAM")
    return teams[0]


@endpoints.add(GET_APP)
async def get_app(request: ApiRequest[None]) -> App:
    """Get an app by name or ID."""
    return request.app


@endpoints.add(UPDATE_APP)
async def update_app(request: ApiRequest[AppChange]) -> App:
    """Update an app's metadata, deploy timeout, links or networks."""
    store = request.backend.store
    app = await store.change_app(request.app.id, await admit_app_change(request))
    if request.body.deploy_timeout_s is not None and not request.is_local:
        await overrides.record_name(store, app, overrides.DEPLOY_TIMEOUT_NAME)
    return app


async def admit_app_change(request: ApiRequest[AppChange]) -> Callable[[App], App]:
    """Check a change, and return the function that applies it and checks the result."""
    change = request.body
    validation.check_links(change.links or ())
    await check_new_links(request.backend.store, request.app, change.links or ())
    if change.networks:
        check_networks(change.networks)
    if change.meta is not None:
        validation.check_app_meta(change.meta)
        if change.meta.get(LEGACY_PARENT_META_KEY) not in (None, request.app.meta.get(LEGACY_PARENT_META_KEY)):
            # Deleting a review app is permanent, and needs no admin.
            raise Invalid(f"meta key {LEGACY_PARENT_META_KEY!r} is reserved for review apps", hint="remove it")
        if (memory_bytes := validation.build_memory_bytes(change.meta)) > validation.build_memory_bytes(
            request.app.meta
        ):
            await request.backend.jobs.check_build_memory(memory_bytes)
    if change.deploy_timeout_s is not None and not 1 <= change.deploy_timeout_s <= DEPLOY_TIMEOUT_MAX_S:
        raise Invalid(
            f"deploy_timeout_s={change.deploy_timeout_s:g} is out of range",
            hint=f"use 1 to {DEPLOY_TIMEOUT_MAX_S:g} seconds",
        )

    def apply_change(app: App) -> App:
        meta = app.meta if change.meta is None else change.meta
        timeout_s = app.deploy_timeout_s if change.deploy_timeout_s is None else change.deploy_timeout_s
        links = app.links if change.links is None else change.links or UNSET
        networks = app.networks if change.networks is None else change.networks or UNSET
        changed = replace(app, meta=meta, deploy_timeout_s=timeout_s, links=links, networks=networks)
        validation.check_app_size(changed, app)
        if len(json.encode(changed)) > len(json.encode(app)):
            request.backend.admission.check_team_bytes(app.team_id or "", is_listed=True)
        return changed

    return apply_change


@endpoints.add(SET_UP_APP)
async def set_up_app(request: ApiRequest[AppSetup]) -> AppSetupResult:
    """Add the variables, resources and counts of an app.json to an app that has not been deployed."""
    request.check_stored_bytes()
    return await setup.set_up_app(request.backend.store, request.backend.resources, request.app, request.body)


@endpoints.add(RENAME_APP, takes_app_lock=True)
async def rename_app(request: ApiRequest[AppRename]) -> Deployment:
    """Start the deployment that renames an app."""
    request.check_stored_bytes()
    return await begin_rename(request.backend.store, request.app, request.body.name)


@endpoints.add(RESET_REPOSITORY)
async def reset_repository(request: ApiRequest[None]) -> None:
    """Empty an app's git repository."""
    await request.backend.store.reset_repository(request.app)


@endpoints.add(LIST_PENDING_SETTINGS)
async def list_pending_settings(request: ApiRequest[None]) -> list[PendingSetting]:
    """List the settings of an app that are stored but not yet in effect."""
    backend, app = request.backend, request.app
    await backend.jobs.wait_for_hosts()
    can_read_secrets = request.can(Permission.SECRET_READ, app)
    return await pending_settings(
        backend.store, backend.hosts, backend.provisioner, app, can_read_secrets=can_read_secrets
    )
