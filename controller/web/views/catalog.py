"""Find a template, and install it or upgrade a project. "New app" shows the progress."""

from __future__ import annotations

from msgspec.structs import replace
from starlette.responses import Response

from controller.model.catalog import (
    DEFAULT_CATALOG,
    PUBLIC_CATALOGS,
    TemplateOptions,
    TemplateRequest,
    default_project_name,
)
from controller.model.compose import UnsetVariable
from controller.model.endpoints.catalog import GET_TEMPLATE, LIST_CATALOG_PROJECTS, RESOLVE_TEMPLATE, SEARCH_CATALOG
from controller.model.endpoints.compose import COMPOSE_TIMEOUT_S
from controller.model.permissions import Permission
from controller.web.drafts import AppDraft
from controller.web.pages import PageGroup, PageRequest
from controller.web.plan_form import PlanForm
from controller.web.security import is_from_other_origin
from controller.web.views.new_app import (
    SOURCE_FORM_MAX_BYTES,
    check_compose_access,
    deploy_project,
    own_teams,
    plan_project,
)
from discovery.wire.errors import Conflict, Forbidden, Invalid, NotFound

pages = PageGroup()

LISTED_ENTRIES_MAX = 60


@pages.add("GET", "/catalog", Permission.APP_CREATE)
async def show_catalog(request: PageRequest) -> Response:
    query = {"catalog": _catalog(request), "words": request.http.query.get("words", "")[:200]}
    entries, error = [], None
    try:
        entries = await request.api.send(SEARCH_CATALOG(query=query), timeout_s=COMPOSE_TIMEOUT_S)
    except (Conflict, Invalid, NotFound) as caught:  # The page must still offer other catalogs.
        error = caught.to_body()
    return request.render(
        "catalog/index.html",
        catalog=query["catalog"],
        words=query["words"],
        public_catalogs=PUBLIC_CATALOGS,
        entries=entries if "all" in request.http.query else entries[:LISTED_ENTRIES_MAX],
        count=len(entries),
        error=error,
        projects=await request.api.send(LIST_CATALOG_PROJECTS()),
    )


@pages.add("GET", "/catalog/templates/{template}", Permission.APP_CREATE)
async def show_template(request: PageRequest) -> Response:
    call = GET_TEMPLATE(request.http.path["template"], query={"catalog": _catalog(request)})
    details = await request.api.send(call, timeout_s=COMPOSE_TIMEOUT_S)
    return request.render(
        "catalog/template.html",
        details=details,
        catalog=_catalog(request),
        name=default_project_name(details.entry.name),
        teams=await own_teams(request),
    )


@pages.add("POST", "/catalog/templates/{template}", Permission.APP_CREATE, form_max_bytes=SOURCE_FORM_MAX_BYTES)
async def install(request: PageRequest) -> Response:
    await check_compose_access(request)
    wanted = TemplateRequest(
        project=request.text("name"),
        template=request.http.path["template"],
        catalog=request.text("catalog"),
        team=request.text("team"),
    )
    return await _plan_or_deploy(request, wanted)


@pages.add("GET", "/catalog/projects/{project}/upgrade", Permission.APP_CREATE)
async def show_upgrade(request: PageRequest) -> Response:
    return request.render("catalog/upgrade.html", project=request.http.path["project"])


@pages.add("POST", "/catalog/projects/{project}/upgrade", Permission.APP_CREATE, form_max_bytes=SOURCE_FORM_MAX_BYTES)
async def upgrade(request: PageRequest) -> Response:
    return await _plan_or_deploy(request, TemplateRequest(project=request.http.path["project"]))


def _catalog(request: PageRequest) -> str:
    catalog = request.http.query.get("catalog", "").strip() or DEFAULT_CATALOG
    if catalog not in PUBLIC_CATALOGS and is_from_other_origin(request.http.raw):
        raise Forbidden("a link from another site cannot choose a catalog", hint="enter its URL on the Catalog page")
    return catalog


async def _plan_or_deploy(request: PageRequest, wanted: TemplateRequest) -> Response:
    form = PlanForm(request, [wanted.project, wanted.template, wanted.catalog, wanted.team])
    wanted = replace(wanted, options=TemplateOptions(variables=form.variables, urls=_own_urls(form, wanted.project)))
    resolution = await request.api.send(RESOLVE_TEMPLATE(body=wanted), timeout_s=COMPOSE_TIMEOUT_S)
    body = replace(resolution.request, pulls=bool(request.text("pull")))
    plan, details = await plan_project(request, body)
    details += resolution.summary  # It names the template's version.
    if not resolution.missing and form.is_confirmed(plan, details):
        return await deploy_project(request, body, plan, AppDraft(name=wanted.project, team=body.team))
    plan = replace(
        plan,
        # Only the template can publish a service.
        services=tuple(item for item in plan.services or () if item.addresses),
        notes=(*resolution.notes, *(() if body.pulls else resolution.image_notices), *plan.notes),
    )
    missing = [UnsetVariable(name=name, is_required=True) for name in resolution.missing]
    return form.render(plan, details, missing, summary=resolution.summary)


def _own_urls(form: PlanForm, project: str) -> dict[str, str]:
    """Return the value for `TemplateOptions.urls`. Unlike a route, such a URL also reaches the template's variables."""
    urls = {}
    for item, addresses in form.domains.items():
        new_hosts = {address.partition("/")[0] for address in addresses if address not in item.addresses}
        if len(new_hosts) > 1:
            raise Invalid(f"{item.service} can have only one domain", hint="its Routes tab adds further ones later")
        if new_hosts:
            # The template's hosts are called PROJECT-NAME.DOMAIN until they are replaced.
            default = next((old for old in item.addresses if old.startswith(f"{project}-")), item.default_address)
            urls[default.partition(".")[0].removeprefix(f"{project}-")] = f"https://{new_hosts.pop()}"
    return urls
