"""The change that applies an app's whole configuration. Each attempt plans again, and does only what remains."""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Iterable
from functools import partial

from msgspec import UNSET
from msgspec.structs import replace

from controller.model.app_config import PRUNABLE_SECTIONS, AppConfig, ApplyRequest, ProcessConfig
from controller.model.apps import App, NewApp
from controller.model.builds import NewBuild
from controller.model.endpoints.apps import CREATE_APP, GET_APP
from controller.model.endpoints.deletion import DELETE_APP
from controller.model.endpoints.resources import LIST_RESOURCES
from controller.model.errors import ReleaseOutdated
from controller.model.releases import PLACEHOLDER_PROCESS
from controller.model.routes import NewRoute
from controller.server.changes.engine import locks
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.engine.records import NewChange
from controller.server.changes.engine.run import ChangeRun, ChangeStep
from controller.server.changes.kinds.appconfig.diff import for_app, route_label
from controller.server.changes.kinds.appconfig.planning import ConfigPlan
from controller.server.changes.kinds.appconfig.reading import find_app, plan_config, read_snapshot
from controller.server.changes.kinds.appconfig.snapshot import AppSnapshot, current_config, target_release
from controller.server.changes.kinds.appconfig.steps import deploy_staged, plan_steps
from controller.server.changes.steps import operations
from controller.state import validation
from controller.state.admission.forecast import PlanForecast
from controller.state.admission.usage import Amounts
from controller.state.grants import held_grants
from controller.state.store import new_id
from discovery.wire.errors import Invalid, ServiceError
from router.validation import validate_route

KIND = "apply"
CREATION_KEY = "+ app"
"""The `ConfigChange.key` of a plan that creates its app."""
_CREATION = "create the app"
_CHECKED_KEY = "checked"
_PULL_LINES_MAX = 200


async def plan_request(api: CallerApi, request: ApplyRequest) -> ConfigPlan:
    """Return the plan of a request. Raises `Invalid`."""
    config = await _named_config(api, request)
    prune = PRUNABLE_SECTIONS if request.prunes else ()
    return await plan_config(api, config, prune, source_digest=request.source_digest, grants=request.grants or ())


async def _named_config(api: CallerApi, request: ApplyRequest) -> AppConfig:
    if not request.app:
        return request.config
    app = await find_app(api, request.app)
    return for_app(request.config, app.name if app else request.app)


async def prepare_apply(request: ApplyRequest, api: CallerApi) -> NewChange:
    """Check a request against the cluster as it is now."""
    plan = await plan_request(api, request)
    await _check_request(api, request, plan)
    app = plan.snapshot.app
    summary = f"apply the configuration of {app.name}"
    return NewChange(summary=summary, input=request, app=app if app.id else None, queues=(app.name,))


async def _check_request(api: CallerApi, request: ApplyRequest, plan: ConfigPlan) -> None:
    if CREATION_KEY in (request.confirmed or ()):
        await check_not_taken(api, plan.snapshot.app, request.team)
    if request.confirmed is not None and {change.key for change in plan.changes} - {*request.confirmed}:
        raise _outdated(plan.target.name)
    if plan.needs_upload and not request.upload_id:
        raise Invalid("source.directory has to be built, and the request has no upload", hint="apply the file again")
    await check_plan(api, plan, team=request.team, upload_id=request.upload_id)


def _prunes_unconfirmed(request: ApplyRequest, plan: ConfigPlan) -> bool:
    """Compare only the removals of a resumed change. Its own steps can turn an addition into a modification."""
    if not request.prunes or request.confirmed is None:
        return False
    confirmed = set(request.confirmed)
    if CREATION_KEY in confirmed:  # The app was created with this route.
        confirmed.add(f"- routes.{route_label(NewRoute())}")
    return any(change.action == "-" and change.key not in confirmed for change in plan.changes)


async def check_not_taken(api: CallerApi, app: App, team: str) -> None:
    """Raise `ReleaseOutdated` if an app that was planned as new now exists in another team.

    That team would receive the code and the secrets. In the same team, an earlier run of the command has created it.
    """
    if app.id and (app.team_id or "") != await api.team_id_of(NewApp(name=app.name, team=team or UNSET)):
        message = f"another team has created {app.name} after the changes were computed"
        raise ReleaseOutdated(message, hint="choose another name", retry=False)


def _outdated(name: str) -> ReleaseOutdated:
    return ReleaseOutdated(f"{name} was modified after the changes were computed", hint="try again", retry=False)


async def run_apply(run: ChangeRun) -> None:
    api, request = run.api, run.input(ApplyRequest)
    if run.is_resumed:
        await _delete_trial_app(run)
    if app := await find_app(api, request.app or request.config.name):
        await locks.wait_until_idle(run, app.id)
    if run.change.app_id not in ("", app and app.id):  # It must not create a deleted or renamed app again.
        raise _outdated(run.change.app)
    plan = await plan_request(api, request)
    if not run.change.app_id:
        await check_not_taken(api, plan.snapshot.app, request.team)
    name, source = plan.target.name, request.config.source
    run.expect(name, describe_plan(plan))
    if not run.recall(_CHECKED_KEY):
        await _check_request(api, request, plan)  # The cluster may have changed while this change waited.
        if plan.deploys_source and plan.has_early_changes and source and source.image:
            await _check_image(run, AppConfig(source=source), request.team or plan.snapshot.app.team_id or "")
        await run.remember(_CHECKED_KEY, "yes")
    elif _prunes_unconfirmed(request, plan):
        raise _outdated(name)
    await apply_plan(run, plan, team=request.team, upload_id=request.upload_id)
    if run.is_resumed:
        await _complete_waits(run, request.config, await read_snapshot(api, name))
    # A release that failed its first deploy stays current, so a repeated command may have nothing to change.
    if source and (probe := await operations.probe_app(run, name)).problem:
        raise await operations.not_serving(api, name, probe.problem, probe.status)
    if plan.changes or run.is_resumed:
        run.print(f"Applied the configuration of {name}")


async def _complete_waits(run: ChangeRun, wanted: AppConfig, snapshot: AppSnapshot) -> None:
    """Wait for the resources and jobs that an earlier attempt has requested. They are no longer in the plan."""
    app, current = snapshot.app, current_config(snapshot)
    for variable in sorted(wanted.resources.keys() & current.resources.keys()):
        await operations.wait_until_ready(run, app.id, current.resources[variable].name)
    counts = {
        type: process.count
        for type, process in wanted.processes.items()
        if process.count is not None and not process.autoscale and type in snapshot.deployed_types
    }
    if counts:
        await operations.scale_and_wait(run, snapshot.release, counts, app.deploy_timeout_s)


def _with_snapshot(plan: ConfigPlan, snapshot: AppSnapshot) -> ConfigPlan:
    return dataclasses.replace(plan, snapshot=snapshot, current=current_config(snapshot))


def _after_creation(plan: ConfigPlan, app: App) -> ConfigPlan:
    """Predict the plan for an app that has just been created, with its default route."""
    routes = list(plan.snapshot.routes)
    if plan.snapshot.domain:
        route = validation.build_route(NewRoute(domain=plan.snapshot.default_domain), app, 0)
        routes.append(replace(validate_route(route), id=new_id()))
    return _with_snapshot(plan, dataclasses.replace(plan.snapshot, app=app, routes=routes))


def describe_plan(plan: ConfigPlan) -> list[str]:
    """Return the descriptions of a plan's steps, for `ChangeRun.expect`."""
    if not plan.snapshot.app.id:
        return [_CREATION, *describe_plan(_after_creation(plan, replace(plan.snapshot.app, id=new_id())))]
    return [step.description for step in plan_steps(plan)] if plan.changes else []


async def check_plan(api: CallerApi, plan: ConfigPlan, *, team: str = "", upload_id: str = "") -> None:
    """Raise the error of the first step that would be refused. `team` is that of a new app. Changes nothing."""
    forecast, new_app = PlanForecast(), NewApp(name=plan.target.name, team=team or UNSET)
    await check_jobs(api, await check_steps(api, plan, forecast, new_app, upload_id), forecast)


async def check_steps(
    api: CallerApi, plan: ConfigPlan, forecast: PlanForecast, new_app: NewApp, upload_id: str = ""
) -> ConfigPlan:
    """Check all but the release and its jobs. Return the plan, whose app has an ID and its new grants."""
    if not plan.snapshot.app.id:
        plan = _after_creation(plan, await api.check_new_app(new_app))
        forecast.set_usage(plan.snapshot.app, Amounts())
    for step in plan_steps(plan, upload_id) if plan.changes else ():
        if step.call:
            await api.check(step.call, plan.snapshot.app, forecast)
    if not plan.grants:
        return plan
    app = replace(plan.snapshot.app, grants=(*await held_grants(api.store, plan.snapshot.app), *plan.grants))
    return dataclasses.replace(plan, snapshot=dataclasses.replace(plan.snapshot, app=app))


async def check_jobs(api: CallerApi, plan: ConfigPlan, forecast: PlanForecast, held_types: Iterable[str] = ()) -> None:
    """Check the release and the counts of a plan that `check_steps` has returned. `held_types` do not start yet."""
    running = plan.target.processes if plan.snapshot.deployed_types or plan.deploys_source else {}
    counts = {type: process.count for type, process in running.items() if process.count is not None}
    counts |= dict.fromkeys(held_types, 0)
    autoscale_counts = {type: process.autoscale.max_count for type, process in running.items() if process.autoscale}
    release = target_release(plan.snapshot, plan.target)
    await api.check_release(plan.snapshot.app, release, counts, autoscale_counts, forecast)


async def apply_plan(run: ChangeRun, plan: ConfigPlan, *, team: str = "", upload_id: str = "") -> None:
    """Run the steps of a plan. Raises `ReleaseOutdated` if the app has been deployed since the plan was made."""
    api, name = run.api, plan.target.name
    if not plan.changes:
        run.expect(name, [])
        return
    if not plan.snapshot.app.id:
        create = partial(api.send, CREATE_APP(body=NewApp(name=name, team=team or UNSET)))
        await run.perform(name, [ChangeStep(_CREATION, create)], later=describe_plan(plan)[1:])
        run.print(f"Created {name}")
        plan = _with_snapshot(plan, await read_snapshot(api, name))
        await run.lock_new_app(plan.snapshot.app.id)
    elif plan.target.resources:  # Another app's plan may have created a shared resource.
        snapshot = dataclasses.replace(plan.snapshot, resources=await api.send(LIST_RESOURCES()))
        plan = dataclasses.replace(plan, snapshot=snapshot)
    if (await api.send(GET_APP(plan.snapshot.app.id))).release_id != plan.snapshot.app.release_id:
        raise _outdated(name)
    steps = [ChangeStep(step.description, partial(step.action, run)) for step in plan_steps(plan, upload_id)]
    await run.perform(name, steps)


def fetch_only(config: AppConfig) -> AppConfig:
    """Return a configuration that pulls or builds the same source, but starts nothing."""
    processes = {PLACEHOLDER_PROCESS: ProcessConfig(count=0, command=("true",))}
    return AppConfig(name=config.name, source=config.source, env=config.env, processes=processes)


def _trial_app_name(run: ChangeRun) -> str:
    return f"image-check-{run.derived_id('image check')[:8]}"


async def _delete_trial_app(run: ChangeRun) -> None:
    if app := await find_app(run.api, _trial_app_name(run)):
        await run.api.send(DELETE_APP(app.id, query={"temporary": ""}))


async def _check_image(run: ChangeRun, config: AppConfig, team: str) -> None:
    """Pull an image into a temporary app, so that a wrong name fails before anything has changed."""
    assert config.source is not None
    run.print(f"Checking that {config.source.image} can be pulled...")
    lines: deque[str] = deque(maxlen=_PULL_LINES_MAX)
    try:
        app = await run.api.send(CREATE_APP(body=NewApp(name=_trial_app_name(run), team=team or UNSET)))
        settings = target_release(AppSnapshot(app=app, domain=""), fetch_only(config))
        await deploy_staged(app, settings, NewBuild(image_reference=config.source.image), run, lines.append)
    except ServiceError:
        for line in lines:
            run.print(line)
        raise
    finally:
        await _delete_trial_app(run)
