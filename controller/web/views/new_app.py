"""Create an app or a project from a repository, an image or a pasted compose file."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace
from starlette.responses import Response

from controller.model.apps import App, NewApp
from controller.model.auth import PrincipalKind, RoleChoice, Team
from controller.model.builds import SOURCE_KIND, GitBranch, NewBuild, SourceRequest, check_git_branch
from controller.model.changes import Change
from controller.model.ci import WebhookOptions
from controller.model.compose import UP_KIND, ComposeInputs, ComposePlan, ComposeRequest, dotenv_text, project_apps
from controller.model.endpoints.apps import CREATE_APP, GET_APP, LIST_APPS
from controller.model.endpoints.builds import DEPLOY_SOURCE
from controller.model.endpoints.changes import GET_CHANGE, LIST_CHANGES
from controller.model.endpoints.compose import COMPOSE_TIMEOUT_S, DEPLOY_PROJECT, PLAN_PROJECT, RESOLVE_PROJECT
from controller.model.endpoints.routes import LIST_URLS
from controller.model.endpoints.sources import PLAN_FIRST_DEPLOY, START_FIRST_DEPLOY
from controller.model.endpoints.users import LIST_TEAMS
from controller.model.envfile import quote_value
from controller.model.forges import LISTED_REPOSITORIES_MAX, ForgeInfo
from controller.model.names import APP_NAME_LENGTH_MAX, parse_app_name
from controller.model.permissions import Permission, has_role
from controller.model.projects import CheckoutOptions, ProjectEdit
from controller.model.sources import FIRST_DEPLOY_TIMEOUT_S, FirstDeploy, NewSource
from controller.web.changes import output_of, stream_change
from controller.web.drafts import AppDraft
from controller.web.pages import PageGroup, PageRequest, fill_path
from controller.web.plan_form import PlanForm, form_variables, parse_addresses
from controller.web.views.forges import FORGE_LABELS, TeamForges, form_forge_kind
from discovery.wire.errors import Forbidden, Invalid, NotFound

pages = PageGroup()

SOURCES = {"forge": "Repository", "git": "Git URL", "image": "Image", "compose": "Compose file"}
SOURCE_FORM_MAX_BYTES = 192 * 1024
_QUERY_CHARS_MAX = 255


def _owner(request: PageRequest) -> str:
    """Identify the user across sessions. An API token does not see what its user has entered."""
    assert request.viewer is not None
    principal = request.viewer.me.principal
    return f"{principal.kind}:{principal.user_id if principal.kind is PrincipalKind.USER else principal.token_id}"


async def own_teams(request: PageRequest) -> dict[str, Team | None]:
    """Return the teams in which the user may create apps, by name. The empty name means no team."""
    assert request.viewer is not None
    teams: dict[str, Team | None] = {}
    if has_role(request.viewer.me.principal, RoleChoice(role="deployer")):
        teams[""] = None
    for team in await request.api.send(LIST_TEAMS()):
        if request.viewer.can(Permission.APP_CREATE, team):
            teams[team.name] = team
    return teams


async def _form_team(request: PageRequest) -> Team | None:
    teams = await own_teams(request)
    if request.text("team") not in teams:
        raise Invalid("you cannot create apps in this team", hint="select one of your teams")
    return teams[request.text("team")]


def _can_store_source(request: PageRequest, team: Team | None) -> bool:
    assert request.viewer is not None
    return request.viewer.can(Permission.WEBHOOK_WRITE, team)


async def check_compose_access(request: PageRequest) -> None:
    """Raise `Forbidden` now rather than after the plan. A project changes routes and compares variables."""
    assert request.viewer is not None
    team = await _form_team(request)
    if not has_role(request.viewer.me.principal, RoleChoice(role="admin", can_read_secrets=True), team):
        raise Forbidden(
            f"compose needs the admin role on the {'team' if team else 'cluster'} and access to its secrets",
            hint="ask an admin, or deploy each service from its image",
        )


# The forms


@pages.add("GET", "/new", Permission.APP_CREATE)
async def show_form(request: PageRequest) -> Response:
    teams = await own_teams(request)
    admin_teams = [name for name, team in teams.items() if _can_store_source(request, team)]
    sources = {key: label for key, label in SOURCES.items() if admin_teams or key != "forge"}
    source = _query(request, "source") if _query(request, "source") in sources else next(iter(sources))
    values: dict[str, Any] = {
        "sources": sources,
        "source": source,
        "recent": [change for change in await request.api.send(LIST_CHANGES()) if _is_own_deploy(request, change)],
    }
    if source == "forge":
        return await _show_forge(request, admin_teams, values)
    draft = await _find_draft(request, _query(request, "draft")) or AppDraft()
    return request.render("new_app/form.html", teams=teams, is_admin=bool(admin_teams), draft=draft, **values)


def _query(request: PageRequest, name: str) -> str:
    return request.http.query.get(name, "").strip()[:_QUERY_CHARS_MAX]


async def _show_forge(request: PageRequest, teams: list[str], values: dict[str, Any]) -> Response:
    """Show the next step: connect a forge, choose one of its repositories, or choose the branch of that."""
    team = _query(request, "team") if _query(request, "team") in teams else teams[0]
    forges = TeamForges(request.api, team)
    connections = {connection.host: connection for connection in await forges.connections()}
    forge = connections.get(_query(request, "forge")) or next(iter(connections.values()), None)
    values |= {"team": team, "forge": forge}
    if forge and _query(request, "repository"):
        return await _show_repository(request, forges, forge, values)
    repositories = []
    error = None
    try:
        repositories = await forges.repositories(forge.host, _query(request, "search")) if forge else []
    except Invalid as caught:  # The page must still offer to replace the token.
        error = caught
    return request.render(
        "new_app/picker.html",
        teams=teams,
        connections=connections,
        forge_labels=FORGE_LABELS,
        search=_query(request, "search"),
        repositories=repositories,
        has_more=len(repositories) >= LISTED_REPOSITORIES_MAX,
        error=error,
        **values,
    )


async def _show_repository(
    request: PageRequest, forges: TeamForges, forge: ForgeInfo, values: dict[str, Any]
) -> Response:
    repository = _query(request, "repository")
    branches = []
    with suppress(Invalid):  # They are only suggestions. The plan reports why a repository cannot be read.
        branches = await forges.branches(forge.host, repository)
    return request.render(
        "new_app/repository.html",
        repository=repository,
        repository_url=forge.repository_url(repository),
        name=_suggested_name(repository),
        branch=_query(request, "branch") or "main",
        branches=branches,
        **values,
    )


def _suggested_name(repository: str) -> str:
    words = re.findall("[a-z0-9]+", repository.rpartition("/")[2].lower())
    return "-".join(words).lstrip("0123456789-")[:APP_NAME_LENGTH_MAX].rstrip("-")


@pages.add("POST", "/new", Permission.APP_CREATE, form_max_bytes=SOURCE_FORM_MAX_BYTES)
async def create(request: PageRequest) -> Response:
    name = parse_app_name(request.text("name"))
    team = await _form_team(request)
    if request.text("source") == "compose":
        return await _create_from_pasted_file(request, name)
    source = _form_source(request)
    new = FirstDeploy(source=source, variables=form_variables(request), domain=_form_domain(request))
    if not _can_store_source(request, team):
        return await _deploy_once(request, name, team, new)
    app = await _empty_app(request, name, team)
    if source.git:
        return await _create_from_repository(request, app, source.git, new)
    return await _start(request, app, new)


def _form_source(request: PageRequest) -> NewSource:
    if request.text("source") == "image":
        if not request.text("image"):
            raise Invalid("the image is empty", hint="enter a reference such as nginx:1.29")
        return NewSource(image_reference=request.text("image"))
    git = GitBranch(url=request.text("url"), branch=request.text("branch") or "main", token=request.text("token"))
    check_git_branch(git)
    path = request.text("compose_path")
    return NewSource(
        git=git,
        options=WebhookOptions(forge=form_forge_kind(request)),
        uses_team_token=request.text("source") == "forge",
        checkout=None if request.text("is_single_app") else CheckoutOptions(files=(path,) if path else ()),
    )


def _form_domain(request: PageRequest) -> str:
    domain, *others = parse_addresses(request.text("domain")) or ("",)
    if others or "/" in domain:
        raise Invalid("enter one domain without a path", hint="the app's Routes tab adds further ones")
    return domain


async def _empty_app(request: PageRequest, name: str, team: Team | None) -> App:
    """Create the app, or return the one that an earlier plan has left in the same team.

    A project's source app has no release either. The controller refuses a first deploy for that one.
    """
    with suppress(NotFound):
        app = await request.api.send(GET_APP(name))
        if not app.release_id and (app.team_id or "") == (team.id if team else ""):
            return app
    return await request.api.send(CREATE_APP(body=NewApp(name=name, team=team.name if team else UNSET)))


# A repository or an image


async def _create_from_repository(request: PageRequest, app: App, git: GitBranch, new: FirstDeploy) -> Response:
    """Show the plan of the branch's latest commit, or deploy that commit if the user has seen its plan."""
    form = PlanForm(request, [app.id, git.url, git.branch, repr(new.source.checkout)])
    new = replace(new, published=form.published())
    plan = await request.api.send(PLAN_FIRST_DEPLOY(app.id, body=new), timeout_s=FIRST_DEPLOY_TIMEOUT_S)
    can_deploy = plan.approval is not None or plan.project is None
    if not (can_deploy and form.is_confirmed(plan.project or ComposePlan(), [plan.commit])):
        return form.render(plan.project, [plan.commit], plan.unset_variables, commit=plan.commit)
    source = new.source if plan.project else replace(new.source, checkout=None)
    return await _start(request, app, replace(new, source=source, commit=plan.commit, approval=plan.approval))


async def _start(request: PageRequest, app: App, new: FirstDeploy) -> Response:
    started = await request.api.send(START_FIRST_DEPLOY(app.id, body=new), timeout_s=FIRST_DEPLOY_TIMEOUT_S)
    attempt_url = fill_path("/apps/{}/attempts/{}", app.name, started.attempt.number)
    if started.hook_problem:
        return request.render("new_app/started.html", started=started, attempt_url=attempt_url)
    return request.redirect(attempt_url, "Each push now deploys." if new.source.options.forge else "")


async def _deploy_once(request: PageRequest, name: str, team: Team | None, new: FirstDeploy) -> Response:
    """Deploy for a user who may create apps, but may neither store their source nor add a domain."""
    if new.domain or new.source.uses_team_token:
        message = "a domain and the team's token need the admin role with access to secrets"
        raise Forbidden(message, hint="leave the domain empty, or ask an admin")
    form = PlanForm(request, [name])
    if not form.wants_deploy:  # The form has offered a plan, because the user is an admin of another team.
        return form.render(None, ())
    app = await _empty_app(request, name, team)
    build = NewBuild(git=new.source.git, image_reference=new.source.image_reference)
    body = SourceRequest(build=build, env=new.variables, request_id=request.request_id)
    change = await request.api.send(DEPLOY_SOURCE(app.id, body=body))
    return request.redirect(f"/new/{change.id}")


# A pasted file or a template, which is deployed by one change


def pasted_inputs(name: str, text: str, variables: dict[str, str]) -> ComposeInputs:
    """Return a project that consists of one compose file, with the variables as its `.env`."""
    file, env_file = "/pasted/compose.yaml", "/pasted/.env"
    contents = ((file, text.encode()), (env_file, dotenv_text(variables).encode()))
    return ComposeInputs(contents=contents, files=(file,), env_files=(env_file,), name=name, is_preview=True)


async def _create_from_pasted_file(request: PageRequest, name: str) -> Response:
    await check_compose_access(request)
    if not request.text("compose"):
        raise Invalid("the compose file is empty", hint="paste its text")
    text = request.form["compose"]
    team = request.text("team")
    form = PlanForm(request, [name, team, text])
    inputs = pasted_inputs(name, text, form.variables)
    resolution = await request.api.send(RESOLVE_PROJECT(body=inputs), timeout_s=COMPOSE_TIMEOUT_S)
    # The project stores the variables. Otherwise its next version would ask for its passwords again.
    edit = ProjectEdit(scope="shell", values=form.variables)
    body = ComposeRequest(project=resolution.project, team=team, published=form.published() or UNSET, edit=edit)
    plan, details = await plan_project(request, body)
    unset = resolution.unset_variables or ()
    is_complete = not any(variable.is_required for variable in unset)
    if is_complete and form.is_confirmed(plan, details):
        variables = "".join(f"{key}={quote_value(value)}\n" for key, value in form.variables.items())
        draft = AppDraft(name=name, team=team, compose_file=text, variables=variables)
        return await deploy_project(request, body, plan, draft)
    return form.render(replace(plan, notes=resolution.warnings + plan.notes), details, unset)


async def plan_project(request: PageRequest, body: ComposeRequest) -> tuple[ComposePlan, tuple[str, ...]]:
    """Return a plan, and its `details` for `PlanForm`. If the project exists, the user has to see every change."""
    plan = await request.api.send(PLAN_PROJECT(body=body), timeout_s=COMPOSE_TIMEOUT_S)
    name = body.project.name
    if not project_apps(await request.api.send(LIST_APPS()), name):
        return plan, ()
    cautions = (f"the project {name} exists, and this plan changes its apps", *(plan.cautions or ()))
    return replace(plan, cautions=cautions), (*plan.lines, *plan.keys)


async def deploy_project(request: PageRequest, body: ComposeRequest, plan: ComposePlan, draft: AppDraft) -> Response:
    """Start the change that applies a plan, and redirect to its progress."""
    body = replace(body, confirmed=plan.keys, request_id=request.request_id)
    change = await request.api.send(DEPLOY_PROJECT(body=body))
    request.drafts.put(_owner(request), change.id, draft)
    return request.redirect(f"/new/{change.id}")


def _is_own_deploy(request: PageRequest, change: Change) -> bool:
    assert request.viewer is not None
    return change.kind in (SOURCE_KIND, UP_KIND) and change.actor == request.viewer.me.principal.name


async def _find_change(request: PageRequest) -> Change:
    with suppress(NotFound):
        change = await request.api.send(GET_CHANGE(request.http.path["creation"]))
        if _is_own_deploy(request, change):
            return change
    raise NotFound("This deploy is not available.", hint="Only its author finds it here. See the app's own page.")


async def _find_draft(request: PageRequest, change_id: str) -> AppDraft | None:
    draft = request.drafts.get(_owner(request), change_id)
    return draft if draft and draft.team in await own_teams(request) else None


@pages.add("GET", "/new/{creation}", Permission.APP_CREATE)
async def show_progress(request: PageRequest) -> Response:
    change = await _find_change(request)
    draft = await _find_draft(request, change.id)
    return request.render(
        "new_app/progress.html",
        change=change,
        draft=draft,
        output=await output_of(request, change),
        urls=await _urls(request, change, draft) if change.state == "succeeded" else {},
    )


async def _urls(request: PageRequest, change: Change, draft: AppDraft | None) -> dict[str, str]:
    """Return the URL of each deployed app by its name. It is empty without a route."""
    all_apps, urls = await request.api.send(LIST_APPS()), {}
    apps = [app for app in all_apps if app.id == change.app_id]
    if draft:
        apps += project_apps(all_apps, draft.name).values()
    for app in apps:
        urls[app.name] = next((item.url for item in await request.api.send(LIST_URLS(app.id))), "")
    return urls


@pages.add("GET", "/new/{creation}/output", Permission.APP_CREATE, kind="stream")
async def stream_output(request: PageRequest) -> Response:
    return await stream_change(request, await _find_change(request))
