"""The change that applies an app's whole configuration. Each attempt plans again, and does only what remains."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable

from msgspec import UNSET
from msgspec.structs import replace

from controller.model.app_config import PRUNABLE_SECTIONS, AppConfig, ApplyRequest
from controller.model.apps import App, NewApp
from controller.model.endpoints.deletion import DELETE_APP
from controller.model.errors import ReleaseOutdated
from controller.model.routes import NewRoute
from controller.server.changes.deploy import all_steps, deploy
from controller.server.changes.engine import locks
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.engine.records import NewChange
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.engine.steps import expect_steps
from controller.server.changes.kinds import code, overrides, single_app
from controller.server.changes.kinds.appconfig.diff import DEFAULT_ROUTE_SECTION, for_app, route_label
from controller.server.changes.kinds.appconfig.planning import ConfigPlan
from controller.server.changes.kinds.appconfig.reading import find_app, plan_config, read_snapshot
from controller.server.changes.kinds.appconfig.snapshot import AppSnapshot, current_config, target_release
from controller.server.changes.kinds.appconfig.steps import (
    after_creation,
    changed_counts,
    load_progress,
    new_build,
    planned_app,
    required_calls,
    stopped_types,
)
from controller.server.changes.steps import operations
from controller.server.changes.steps.attempt import record_attempt
from controller.server.changes.steps.build import find_build
from controller.server.changes.steps.plan import DeployPlan, Stage
from controller.server.changes.steps.rehearsal import wants_rehearsal
from controller.server.changes.steps.settings import is_created_by
from controller.state.admission.forecast import PlanForecast
from controller.state.admission.usage import Amounts
from controller.state.grants import held_grants
from discovery.wire.errors import Invalid

KIND = "apply"
CREATION_KEY = "+ app"
"""The `ConfigChange.key` of a plan that creates its app."""
_CHECKED_KEY = "checked"


async def plan_request(api: CallerApi, request: ApplyRequest, *, is_new_app: bool = False) -> ConfigPlan:
    """Return the plan of a request. Raises `Invalid`.

    `is_new_app` says that the request's own change has created the app. Every app is created with a public default
    route. The plan that the user has seen has that route only if the file asks for it, so it is not kept otherwise.
    """
    config = await _named_config(api, request)
    prune = list(PRUNABLE_SECTIONS) if request.prunes else []
    if is_new_app:
        prune.append(DEFAULT_ROUTE_SECTION)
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
    await overrides.check_applied_changes(api.store, plan.snapshot.app, plan.changes)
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
    request = run.input(ApplyRequest)
    await delete_trial_app(run, f"image-check-{run.derived_id('image check')[:8]}")
    plan = await _plan_attempt(run, request)
    name = plan.target.name
    plans = iter([plan])

    async def make_plan() -> DeployPlan:
        current = next(plans, None) or await _plan_again(run, request)
        if current.deploys_source and current.snapshot.app.id and current.target.source:
            await record_attempt(run, current.snapshot.app, current.target.source.image)
        return await _deploy_plan(run, request, current)

    async with code.explaining_failures(run, name):
        (app,) = (await deploy(run, make_plan)).apps
    if run.is_resumed:
        await _complete_waits(run, request.config, await read_snapshot(run.api, name))
    if app.code:
        await code.add_missing_schedules(run, app)
        await code.report_code(run, app)
    else:
        # A release that failed its first deploy stays current, so a repeated command may have nothing to change.
        await single_app.report_settings(run, app)
    if plan.changes or run.is_resumed:
        run.print(f"Applied the configuration of {name}")


async def _plan_attempt(run: ChangeRun, request: ApplyRequest) -> ConfigPlan:
    """Return the first plan of an attempt. Raises `ReleaseOutdated` if it does more than the user has confirmed."""
    api = run.api
    app = await find_app(api, request.app or request.config.name)
    if app:
        await locks.wait_until_idle(run, app.id)
    if run.change.app_id not in ("", app and app.id):  # It must not create a deleted or renamed app again.
        raise _outdated(run.change.app)
    plan = await _current_plan(run, request)
    if not run.change.app_id:
        await check_not_taken(api, plan.snapshot.app, request.team)
    if not run.recall(_CHECKED_KEY):
        expect_steps(run, all_steps(await _deploy_plan(run, request, plan)))
        await _check_request(api, request, plan)  # The cluster may have changed while this change waited.
        await run.remember(_CHECKED_KEY, "yes")
    elif _prunes_unconfirmed(request, plan):
        raise _outdated(plan.target.name)
    return plan


async def _plan_again(run: ChangeRun, request: ApplyRequest) -> ConfigPlan:
    """Plan an app that this attempt has created or built. A build takes long enough for an app to be deleted."""
    plan = await _current_plan(run, request)
    app = plan.snapshot.app
    if not app.id or run.change.app_id not in ("", app.id) or _prunes_unconfirmed(request, plan):
        raise _outdated(plan.target.name)
    if not run.change.app_id:
        await check_not_taken(run.api, app, request.team)
    return plan


async def _current_plan(run: ChangeRun, request: ApplyRequest) -> ConfigPlan:
    app = await find_app(run.api, request.app or request.config.name)
    return await plan_request(run.api, request, is_new_app=app is not None and is_created_by(run, app))


async def _deploy_plan(run: ChangeRun, request: ApplyRequest, plan: ConfigPlan) -> DeployPlan:
    app = planned_app(plan, NewApp(name=plan.target.name, team=request.team or UNSET))
    await load_progress(run, app)
    source = plan.target.source
    if source and (plan.deploys_source or await find_build(run, code.SOURCE_KEY)):
        settings = target_release(plan.snapshot, plan.target)
        await code.add_build(run, app, new_build(source, request.upload_id), settings)
    stage = Stage(app=app, stopped_types=stopped_types(plan), counts=changed_counts(plan))
    is_rehearsed = await wants_rehearsal(run.api.store, [app], is_requested=False)
    return DeployPlan(stages=[stage], is_rehearsed=is_rehearsed, must_serve=request.config.source is not None)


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


async def check_plan(api: CallerApi, plan: ConfigPlan, *, team: str = "", upload_id: str = "") -> None:
    """Raise the error of the first step that would be refused. `team` is that of a new app. Changes nothing."""
    forecast, new_app = PlanForecast(), NewApp(name=plan.target.name, team=team or UNSET)
    await check_jobs(api, await check_steps(api, plan, forecast, new_app, upload_id), forecast)


async def check_steps(
    api: CallerApi, plan: ConfigPlan, forecast: PlanForecast, new_app: NewApp, upload_id: str = ""
) -> ConfigPlan:
    """Check all but the release and its jobs. Return the plan, whose app has an ID and its new grants."""
    if not plan.snapshot.app.id:
        plan = after_creation(plan, await api.check_new_app(new_app))
        forecast.set_usage(plan.snapshot.app, Amounts())
    for call in required_calls(plan, upload_id):
        await api.check(call, plan.snapshot.app, forecast)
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


async def delete_trial_app(run: ChangeRun, name: str) -> None:
    """Delete the temporary app in which release 1.1.0 fetched an image, if it began this change before an update."""
    app = await find_app(run.api, name) if run.is_resumed else None
    if app:
        await run.api.send(DELETE_APP(app.id, query={"temporary": "", "volumes": ""}))
