"""Turn the plan of a compose project into the apps and stages of a deploy. Changes nothing."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial

from msgspec import UNSET

from controller.compose.routes import ROUTES_META_KEY
from controller.compose.types import ServiceStep
from controller.model.app_config import AppConfig
from controller.model.apps import COMPOSE_PROJECT_META_KEY, COMPOSE_SERVICE_META_KEY, App, AppChange, NewApp
from controller.model.builds import build_variables
from controller.model.compose import ComposeRequest
from controller.model.releases import PLACEHOLDER_PROCESS, NewRelease, ProcessType, Release
from controller.server.changes.kinds.appconfig import steps as config_steps
from controller.server.changes.kinds.compose.images import pending_images
from controller.server.changes.kinds.compose.planner import ProjectPlan, context_of
from controller.server.changes.steps.build import BuildCode
from controller.server.changes.steps.migration import has_task_run
from controller.server.changes.steps.plan import AppDeploy, DeployPlan, ServiceTask, Stage
from controller.server.changes.steps.rehearsal import wants_rehearsal
from controller.server.changes.steps.settings import ChangeSetting, set_meta
from controller.state.store import ControllerStore


def new_app(request: ComposeRequest, name: str, main: str) -> NewApp:
    """Return the request that creates the app of a main service."""
    meta = {COMPOSE_PROJECT_META_KEY: request.project.name, COMPOSE_SERVICE_META_KEY: main}
    return NewApp(name=name, meta=meta, team=request.team or UNSET)


def source_key(config: AppConfig) -> str:
    """Return a text that is equal for services that can share one build or pull."""
    variables = build_variables(config.env) if config.source and config.source.directory else {}
    return repr((config.source, sorted(variables.items())))


def planned_apps(project: ProjectPlan, request: ComposeRequest) -> dict[str, AppDeploy]:
    """Return the apps by main service, with a build for all new code."""
    apps = {}
    for main, plan in project.apps.items():
        app = apps[main] = config_steps.planned_app(plan, new_app(request, plan.target.name, main))
        sources = {main: plan.target} if plan.deploys_source else {}
        sources |= {
            f"{main}/{type}": project.translation.process_code[main][type] for type in pending_images(plan.target)
        }
        app.builds = [_build(app.app, name, config, request) for name, config in sources.items()]
        _add_project_settings(app, project, main)
    return apps


def _build(app: App, name: str, config: AppConfig, request: ComposeRequest) -> BuildCode:
    assert config.source is not None
    env = {key: value for key, value in config.env.items() if value is not None}
    # The builder refuses code that has nothing to run, unless the settings have a process type with a command.
    processes = {PLACEHOLDER_PROCESS: ProcessType(command=("true",))}
    # Two services can build different Dockerfiles in one directory, so a build also names its service.
    source = config.source
    description = f"pull {source.image}" if source.image else f"build {source.directory} for {name}"
    return BuildCode(
        app=app,
        source_key=source_key(config),
        build=config_steps.new_build(config.source, context_of(request, config).upload_id),
        settings=NewRelease(artifact_ids=(), env=env, processes=processes),
        description=description,
        heading=f"Fetching {name}",
    )


def _add_project_settings(app: AppDeploy, project: ProjectPlan, main: str) -> None:
    """Add the steps for the settings that only a compose file has: networks, and the list of its own routes."""
    early_steps = []
    networks = project.translation.networks[main]
    if networks != (app.app.networks or {}):
        old = AppChange(networks=app.app.networks or {})
        early_steps.append(config_steps.field_step(app.app, "set the networks", AppChange(networks=networks), old))
        app.has_new_links = True
    # The list has each of the file's routes from before its addition until after its removal.
    keys = project.translation.route_keys.get(main, frozenset())
    old_keys = app.app.meta.get(ROUTES_META_KEY, "").split()
    early_steps += config_steps.meta_step(
        app.app, "", {ROUTES_META_KEY: " ".join(sorted(keys.union(old_keys))) or None}
    )
    app.settings.before_release = [*early_steps, *app.settings.before_release]
    if not keys.issuperset(old_keys):
        forget = partial(set_meta, app.app.id, {ROUTES_META_KEY: " ".join(sorted(keys)) or None})
        app.settings.finishing = [*app.settings.finishing, ChangeSetting(app=app.app, action=forget)]


async def deploy_plan(
    store: ControllerStore, project: ProjectPlan, request: ComposeRequest, apps: Mapping[str, AppDeploy]
) -> DeployPlan:
    """Return the plan that starts the services of `apps` in the order of their dependencies."""
    is_rehearsed = await wants_rehearsal(store, list(apps.values()), is_requested=bool(request.is_rehearsed))
    return DeployPlan(stages=list(_stages(project, apps)), is_rehearsed=is_rehearsed)


def _stages(project: ProjectPlan, apps: Mapping[str, AppDeploy]) -> Iterator[Stage]:
    """Yield a stage for each service.

    Services that share a volume are process types of one app. That app is rolled out with its first service that keeps
    running, so the tasks before that one run while the previous release is still current.
    """
    services = project.translation.steps
    has_started_any = False
    for service in services:
        app = apps[service.main_service]
        plan = project.apps[service.main_service]
        siblings = [other for other in services if other.main_service == service.main_service]
        later_types = [other.process_type for other in siblings[siblings.index(service) + 1 :]]
        rolls_out = service == next((other for other in siblings if not other.runs_once), siblings[-1])

        stopped_types = config_steps.stopped_types(plan)
        if app.target and not app.was_rolled_out and any(other.runs_once for other in siblings):
            # The services after the first must not use their volume while a task migrates it.
            stopped_types += [
                other.process_type
                for other in siblings[1:]
                if plan.snapshot.counts.get(other.process_type) and other.process_type not in stopped_types
            ]
        count = plan.target.processes[service.process_type].count
        needs_count = service.process_type in (*stopped_types, *config_steps.changed_counts(plan))
        counts = {service.process_type: count} if count and needs_count else {}
        task = ServiceTask(service.service, service.process_type) if _is_due(app, service) else None

        yield Stage(
            app=app,
            service=service.service,
            heading=f"{'Preparing' if service.runs_once else 'Starting'} {service.service} (app {app.app.name})",
            stopped_types=stopped_types if service == siblings[0] else (),
            task=task,
            rolls_out=rolls_out,
            held_types=later_types,
            counts=counts,
            is_retried=service.has_restart_policy and has_started_any,
        )
        has_started_any |= bool(app.target or counts)


def _is_due(app: AppDeploy, service: ServiceStep) -> bool:
    """Return whether a service runs once, and has yet to succeed with the release that its app will have."""
    if not service.runs_once:
        return False
    release = app.target or app.base
    return not (isinstance(release, Release) and has_task_run(app.app, service.process_type, release.id))
