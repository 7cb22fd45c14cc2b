"""Handlers for catalogs of templates. They import their implementation on first use, to save memory."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from msgspec.structs import replace

from controller import tables
from controller.model.apps import COMPOSE_PROJECT_META_KEY, App
from controller.model.auth import RoleChoice
from controller.model.catalog import (
    CatalogEntry,
    CatalogProject,
    InstalledTemplate,
    TemplateDetails,
    TemplateRequest,
    catalog_url,
)
from controller.model.compose import TemplateResolution, apps_of_project
from controller.model.endpoints.catalog import (
    GET_INSTALLED_TEMPLATE,
    GET_TEMPLATE,
    LIST_CATALOG_PROJECTS,
    RESOLVE_TEMPLATE,
    SEARCH_CATALOG,
    SET_INSTALLED_TEMPLATE,
)
from controller.model.names import parse_app_name
from controller.model.permissions import Permission, check_permission, has_role
from controller.model.releases import IMAGE_DIGEST_META_KEY, IMAGE_REFERENCE_META_KEY
from controller.server import pulls
from controller.server.api.public_origin import public_origin
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.state.store import require_app
from discovery.errors import RecordUnreadable
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import Conflict, Forbidden, NotFound, ServiceError

endpoints = EndpointGroup()


@endpoints.add(SEARCH_CATALOG)
async def search_catalog(request: ApiRequest[None]) -> list[CatalogEntry]:
    """List the templates of a catalog, which a job without keys fetches."""
    url = catalog_url(request.http.query.get("catalog", ""))
    return await request.backend.catalogs.search(request.principal.name, url, request.http.query.get("words", ""))


@endpoints.add(GET_TEMPLATE)
async def get_template(request: ApiRequest[None]) -> TemplateDetails:
    """Get a template with its images and variables."""
    url = catalog_url(request.http.query.get("catalog", ""))
    return await request.backend.catalogs.details(request.principal.name, url, request.http.path["template"])


@endpoints.add(RESOLVE_TEMPLATE)
async def resolve_template(request: ApiRequest[TemplateRequest]) -> TemplateResolution:
    """Turn a template into a compose project, with the project's generated values. It changes nothing."""
    from controller.compose.catalog.types import RenderOrder
    from controller.server.changes.kinds.catalog.installation import build_resolution, next_installation

    catalogs, caller = request.backend.catalogs, request.principal.name
    name = request.audit.details["name"] = parse_app_name(request.body.project)
    apps = await _project_apps(request, name)
    if all(app.fork for app in apps):  # The caller manages no project, or only a copy.
        check_permission(request.principal, Permission.APP_CREATE, None)
    team = await _project_team(request, apps)
    old = await _disclose_installed(request, name, apps) if apps or not request.body.template else None
    new = await next_installation(catalogs, caller, request.body, old)
    address, scheme, domain = await public_origin(request.backend, name, new.address)
    order = RenderOrder(
        project=name, template=new.template, options=new.options, generated=new.generated, scheme=scheme, domain=domain
    )
    rendered = await catalogs.render(caller, order)
    is_fetched = old is None or not request.body.template
    resolution = build_resolution(name, old, replace(new, address=address), rendered, is_fetched=is_fetched)
    resolution = replace(resolution, request=replace(resolution.request, team=team))
    if request.body.template:
        return resolution
    return replace(resolution, image_notices=await _image_notices(request, apps, set(rendered.images.values())))


@endpoints.add(LIST_CATALOG_PROJECTS)
async def list_catalog_projects(request: ApiRequest[None]) -> list[CatalogProject]:
    """List the projects that were installed from a catalog."""
    projects: dict[str, CatalogProject] = {}
    for app in await request.visible_apps():
        if (name := app.meta.get(COMPOSE_PROJECT_META_KEY)) and name not in projects:
            with suppress(RecordUnreadable):
                if installed := await tables.INSTALLED_TEMPLATES.get(request.backend.store.raw, app.id):
                    template = installed.template
                    projects[name] = CatalogProject(name=name, template=template.name, digest=template.digest)
    return list(projects.values())


@endpoints.add(GET_INSTALLED_TEMPLATE)
async def get_installed_template(request: ApiRequest[None]) -> InstalledTemplate:
    """Get a project's template, options and generated values."""
    name = request.http.path["project"]
    return await _disclose_installed(request, name, await _project_apps(request, name))


@endpoints.add(SET_INSTALLED_TEMPLATE)
async def set_installed_template(request: ApiRequest[InstalledTemplate]) -> None:
    """Store a project's template, options and generated values. A deploy does this before it starts any service."""
    name, new, store = request.http.path["project"], request.body, request.backend.store.raw
    if not (apps := await _project_apps(request, name)):
        raise _not_installed(name)
    newest = await _read_installed(request, apps)

    def check_follows(old: InstalledTemplate | None) -> None:
        if old and old != new and (old.number >= new.number or old.generated.items() - new.generated.items()):
            raise Conflict(f"{name} was deployed after this plan was made", hint="repeat the command")

    async def write(app: App, transaction: Transaction) -> None:
        await require_app(transaction, app.id)
        old = await transaction.get(tables.INSTALLED_TEMPLATES, app.id)
        if old and old.number >= new.number:
            check_follows(old)
        await transaction.put(tables.INSTALLED_TEMPLATES, app.id, new)

    check_follows(newest)
    for app in apps:
        dataclasses.replace(request, target=app).check_stored_bytes()
        await transact(store, partial(write, app))


async def _project_apps(request: ApiRequest[Any], name: str) -> list[App]:
    """Return all apps of a project. Its record has the secrets and decides the code of each, even of a hidden one."""
    apps = apps_of_project(await request.backend.store.apps(), name)
    needed = (Permission.DEPLOYMENT_CREATE, Permission.SECRET_READ)
    if request.is_masked or not all(request.can(permission, app) for app in apps for permission in needed):
        message = f"the project {name[:60]} needs the deployer role with access to secrets on all its apps"
        raise Forbidden(message, hint="ask an admin, or install under another name with -p NAME")
    request.audit.app = next(iter(apps), None)
    if len({app.team_id or "" for app in apps}) > 1:  # One team's copy would decide the code of the other's apps.
        message = f"the apps of the project {name[:60]} are in several teams: {', '.join(app.name for app in apps)}"
        raise Conflict(message, hint="unite them with `flynn -a APP team move TEAM`, or delete the unrelated ones")
    return apps


async def _project_team(request: ApiRequest[TemplateRequest], apps: Sequence[App]) -> str:
    """Return the team for new apps. Raises `Conflict` if an installation was meant for another team than the project's.

    Any team can take a project's name and store any template under it. It must not receive the caller's values.
    """
    wanted = request.body
    if not apps:
        return wanted.team
    team_id = apps[0].team_id
    team = (await request.backend.directory.read()).team(team_id).name if team_id else ""
    means_own_team = not wanted.team and not has_role(request.principal, RoleChoice(role="deployer"))
    if wanted.template and wanted.team != team and not means_own_team:
        owner, advice = (f"team {team}", f"set FLYNN_TEAM={team}") if team else ("no team", "unset FLYNN_TEAM")
        hint = f"choose another name with -p NAME; to change that project, {advice}"
        raise Conflict(f"the project {wanted.project} exists, and belongs to {owner}", hint=hint)
    return team


async def _read_installed(request: ApiRequest[Any], apps: Sequence[App]) -> InstalledTemplate | None:
    """Return the newest copy. An unreadable one raises, as new passwords would lock the project out of its data."""
    copies: dict[str, InstalledTemplate] = {}
    for app in apps:
        if copy := await tables.INSTALLED_TEMPLATES.get(request.backend.store.raw, app.id):
            copies[app.name] = copy
    if not copies:
        return None
    newest = max(copies, key=lambda name: copies[name].number)
    for name, copy in copies.items():  # An app can return from the trash or a backup after a new installation.
        if copy.generated.items() - copies[newest].generated.items():
            message = f"{name} and {newest} come from different installations, and have different passwords"
            raise Conflict(message, hint="delete the apps of one installation with `flynn -a APP delete`")
    return copies[newest]


async def _disclose_installed(request: ApiRequest[Any], name: str, apps: Sequence[App]) -> InstalledTemplate:
    if installed := await _read_installed(request, apps):
        request.audit.discloses_secrets = True
        return installed
    if apps:
        message = f"the project {name} has no template: it comes from a compose file, or is still being installed"
        raise Conflict(message, hint="see `flynn change`, or install under another name with -p NAME")
    raise _not_installed(name)


def _not_installed(name: str) -> NotFound:
    return NotFound(f"there is no project {name[:60]!r}", hint="`flynn catalog list` shows the installed ones")


async def _image_notices(request: ApiRequest[Any], apps: Sequence[App], images: set[str]) -> tuple[str, ...]:
    """Return a line for each image that the project keeps, and whose tag has moved or could not be checked."""
    backend, deployed = request.backend, set()
    for app in (app for app in apps if app.release_id):
        release = await backend.store.release(app.id, app.release_id)
        pulled = [
            (process.image.source, process.image.digest) for process in release.processes.values() if process.image
        ]
        pulled.append((release.meta.get(IMAGE_REFERENCE_META_KEY, ""), release.meta.get(IMAGE_DIGEST_META_KEY, "")))
        deployed |= {
            (reference, digest) for reference, digest in pulled if reference in images and "@" not in reference
        }
    current: dict[str, str] = {}
    if deployed:
        with suppress(ServiceError):
            async with backend.compose.turn(request.principal.name):
                current = await pulls.current_digests(
                    backend.store, backend.hosts, backend.jobs, apps[0].team_id or "", sorted(dict(deployed))
                )
    return tuple(
        f"{reference} has a newer image ({current[reference][:19]}); only --pull deploys it"
        if reference in current
        else f"{reference} could not be checked for a newer image; --pull deploys the current one"
        for reference, digest in sorted(deployed)
        if current.get(reference) != digest
    )
