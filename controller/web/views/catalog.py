"""Find a template, and plan its installation or a project's upgrade. "New app" shows and applies the plan."""

from __future__ import annotations

import secrets

import msgspec
from msgspec.structs import replace
from starlette.responses import Response

from controller.model.catalog import (
    DEFAULT_CATALOG,
    PUBLIC_CATALOGS,
    TemplateOptions,
    TemplateRequest,
    default_project_name,
)
from controller.model.endpoints.catalog import GET_TEMPLATE, LIST_CATALOG_PROJECTS, RESOLVE_TEMPLATE, SEARCH_CATALOG
from controller.model.endpoints.compose import COMPOSE_TIMEOUT_S, PLAN_PROJECT
from controller.model.envfile import parse_env_file
from controller.model.permissions import Permission
from controller.web.drafts import AppDraft
from controller.web.pages import PageGroup, PageRequest
from controller.web.security import is_from_other_origin
from controller.web.views.new_app import SOURCE_FORM_MAX_BYTES, check_compose_access, show_draft, team_choices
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
        teams=await team_choices(request),
    )


@pages.add("POST", "/catalog/templates/{template}", Permission.APP_CREATE)
async def plan_installation(request: PageRequest) -> Response:
    await check_compose_access(request, request.text("team"))
    variables = parse_env_file(request.text("variables").encode(), "the variables")
    variables |= {key.removeprefix("set."): value for key, value in request.form.items() if key.startswith("set.")}
    wanted = TemplateRequest(
        project=request.text("name"),
        template=request.http.path["template"],
        catalog=request.text("catalog"),
        team=request.text("team"),
        options=TemplateOptions(variables=variables, urls={"": request.text("url")} if request.text("url") else {}),
    )
    return await _show_plan(request, wanted)


@pages.add("POST", "/catalog/projects/{project}/upgrade", Permission.APP_CREATE)
async def plan_upgrade(request: PageRequest) -> Response:
    return await _show_plan(request, TemplateRequest(project=request.http.path["project"]))


def _catalog(request: PageRequest) -> str:
    catalog = request.http.query.get("catalog", "").strip() or DEFAULT_CATALOG
    if catalog not in PUBLIC_CATALOGS and is_from_other_origin(request.http.raw):
        raise Forbidden("a link from another site cannot choose a catalog", hint="enter its URL on the Catalog page")
    return catalog


async def _show_plan(request: PageRequest, wanted: TemplateRequest) -> Response:
    resolution = await request.api.send(RESOLVE_TEMPLATE(body=wanted), timeout_s=COMPOSE_TIMEOUT_S)
    command = (
        f"flynn catalog install {wanted.template}" if wanted.template else f"flynn catalog upgrade {wanted.project}"
    )
    if resolution.missing:
        message = f"{wanted.project} needs a value for {', '.join(resolution.missing)}"
        raise Invalid(message, hint=f"run `{command} --set NAME=VALUE`")
    if len(msgspec.json.encode(resolution)) > SOURCE_FORM_MAX_BYTES:  # A draft stays in memory.
        raise Invalid("this template is too large for the dashboard", hint=f"run `{command}`")
    body = replace(resolution.request, pulls=bool(request.text("pull")))
    plan = await request.api.send(PLAN_PROJECT(body=body), timeout_s=COMPOSE_TIMEOUT_S)
    draft = AppDraft(
        name=wanted.project,
        team=body.team,
        resolution=replace(resolution, request=body),
        plan=replace(plan, notes=resolution.notes + plan.notes),
    )
    return show_draft(request, secrets.token_hex(16), draft)
