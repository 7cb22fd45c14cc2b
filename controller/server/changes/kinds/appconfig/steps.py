"""Turn the plan of an app's configuration into its part of a deploy. The same steps are first checked and then run.

What the new jobs need is added before the rollout. Routes that the old jobs serve are changed only after it. Settings
that no job needs, such as schedules, are changed once the deploy is verified, so they need no undo.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

from msgspec.structs import asdict, replace

from controller.model.app_config import ResourceConfig, SourceConfig
from controller.model.apps import REVIEW_COPY_META_KEY, REVIEW_TEMPLATE_META_KEY, App, AppChange, NewApp
from controller.model.builds import BUILD_MEMORY_META_KEY, NewBuild
from controller.model.deployments import NewDeployment
from controller.model.endpoints.access_log import SET_ACCESS_LOG_SETTING
from controller.model.endpoints.apps import UPDATE_APP
from controller.model.endpoints.autoscaling import REMOVE_AUTOSCALE_RULE, SET_AUTOSCALE_RULE
from controller.model.endpoints.base import EndpointCall, JsonCall
from controller.model.endpoints.builds import CREATE_BUILD
from controller.model.endpoints.cron import ADD_SCHEDULE, REMOVE_SCHEDULE
from controller.model.endpoints.deployments import CREATE_DEPLOYMENT
from controller.model.endpoints.formations import SCALE_APP
from controller.model.endpoints.grants import EDIT_GRANTS
from controller.model.endpoints.releases import GET_CURRENT_RELEASE
from controller.model.endpoints.resources import (
    ADD_RESOURCE,
    ATTACH_RESOURCE,
    LIST_APP_RESOURCES,
    LIST_RESOURCES,
    RESIZE_RESOURCE,
)
from controller.model.endpoints.routes import ADD_ROUTE, REMOVE_ROUTE, UPDATE_ROUTE
from controller.model.endpoints.sleep import SET_SLEEP
from controller.model.endpoints.volumes import ENABLE_VOLUME_BACKUPS, RESIZE_VOLUME
from controller.model.errors import ChangeFailed
from controller.model.formations import Scale, SleepSettings
from controller.model.grants import GrantEdit
from controller.model.logs import AccessLogSetting
from controller.model.releases import (
    OWN_KEYS,
    PLACEHOLDER_PROCESS,
    team_references,
)
from controller.model.resources import ApplianceResize, NewAttachment, NewResource, ResourceInfo
from controller.model.routes import NewRoute, RouteChange
from controller.model.volumes import VolumeResize
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.engine.steps import DeployStep, Undo
from controller.server.changes.kinds.appconfig.diff import route_label
from controller.server.changes.kinds.appconfig.planning import RESTART_META_KEY, ConfigPlan
from controller.server.changes.kinds.appconfig.snapshot import (
    convert,
    current_config,
    route_config,
    route_request,
    target_release,
)
from controller.server.changes.steps import operations, settings, volumes
from controller.server.changes.steps.build import BuildCode
from controller.server.changes.steps.operations import WITHOUT_SECRETS
from controller.server.changes.steps.plan import AppDeploy, SettingSteps
from controller.server.changes.steps.settings import ChangeSetting, CreateApp, MetaChanges, meta_update, set_meta
from controller.state import validation
from controller.state.admission.usage import mount_sizes
from controller.state.store import new_id
from router.routes import Routes
from router.types import Route
from router.validation import validate_route


def planned_app(plan: ConfigPlan, new_app: NewApp, builds: Sequence[BuildCode] = ()) -> AppDeploy:
    """Return an app's part of a deploy. `new_app` is created if the app does not exist yet.

    The target has the code of the current release. The caller replaces that once `builds` have run.
    """
    creation = []
    if not plan.snapshot.app.id:
        creation.append(CreateApp(new_app))
        plan = after_creation(plan, replace(plan.snapshot.app, id=new_id(), meta=new_app.meta))
    snapshot = plan.snapshot
    app = AppDeploy(app=snapshot.app, base=snapshot.release if snapshot.release.id else None, builds=builds)
    if plan.changes:
        app.target = target_release(snapshot, plan.target) if _needs_release(plan) else None
        app.has_new_links = plan.target.links != plan.current.links
        app.settings = dataclasses.replace(_setting_steps(plan), creation=creation)
    return app


async def load_progress(run: ChangeRun, app: AppDeploy) -> None:
    """Give a planned app its stored base, and the target of an earlier attempt, which then needs no build."""
    if app.settings.creation:
        return
    stored = await AppDeploy.load(run, app.app.id)
    if stored.progress.version == 1 and not _may_have_migrated(stored):
        # Release 1.1.0 deployed such an app up to three times in one change, so its record need not be of the target.
        # That release planned the rest again in each attempt, and so do we.
        app.base = await run.api.store.release(app.app.id, app.app.release_id) if app.app.release_id else None
        return
    app.base = stored.base
    app.record = stored.record
    if stored.target:
        app.target = stored.target
        app.builds = ()


def _may_have_migrated(app: AppDeploy) -> bool:
    """Return whether the release command of an app's target may have run. It would run again for another build."""
    return app.has_release_command and not app.was_rolled_out and PLACEHOLDER_PROCESS not in app.release.processes


def after_creation(plan: ConfigPlan, app: App) -> ConfigPlan:
    """Predict the plan for an app that has just been created, with its default route."""
    routes = list(plan.snapshot.routes)
    if plan.snapshot.domain:
        route = validation.build_route(NewRoute(domain=plan.snapshot.default_domain), app, 0)
        routes.append(replace(validate_route(route), id=new_id()))
    snapshot = dataclasses.replace(plan.snapshot, app=app, routes=routes)
    return dataclasses.replace(plan, snapshot=snapshot, current=current_config(snapshot))


def stopped_types(plan: ConfigPlan) -> list[str]:
    """Return the running types whose count becomes 0. They stop first, so one that crashes cannot fail the rollout."""
    return [type for type, item in plan.target.processes.items() if item.count == 0 and plan.snapshot.counts.get(type)]


def changed_counts(plan: ConfigPlan) -> dict[str, int]:
    """Return the counts to set after the rollout.

    An unchanged type is left alone, because autoscaling may have changed its count since the plan was made.
    """
    if not (plan.snapshot.deployed_types or plan.deploys_source):
        return {}
    return {
        type: item.count
        for type, item in plan.target.processes.items()
        if item.count and item.count != plan.snapshot.counts.get(type) and item != plan.current.processes.get(type)
    }


def required_calls(plan: ConfigPlan, upload_id: str = "") -> Iterator[EndpointCall[Any]]:
    """Yield the calls that the caller must be allowed to make, for the plan of an app that has an ID."""
    if not plan.changes:
        return
    app_id = plan.snapshot.app.id
    steps = _setting_steps(plan)
    yield from _calls_of([*steps.before_build, *steps.before_release])
    if plan.deploys_source and plan.target.source:
        yield CREATE_BUILD(app_id, body=new_build(plan.target.source, upload_id))
    elif plan.snapshot.deployed_types and _needs_release(plan):
        yield CREATE_DEPLOYMENT(app_id, body=NewDeployment(release_id=""))
    if counts := dict.fromkeys(stopped_types(plan), 0) | changed_counts(plan):
        yield SCALE_APP(app_id, body=Scale(processes=counts))
    yield from _calls_of([*steps.after_rollout, *steps.finishing])


def _calls_of(steps: Sequence[DeployStep]) -> list[EndpointCall[Any]]:
    return [step.call for step in steps if isinstance(step, ChangeSetting) and step.call]


def new_build(source: SourceConfig, upload_id: str) -> NewBuild:
    """Return the request that pulls or builds a source. `upload_id` names the content of its directory."""
    return NewBuild(image_reference=source.image) if source.image else NewBuild(upload_id=upload_id)


def _needs_release(plan: ConfigPlan) -> bool:
    old = plan.snapshot.release
    new = target_release(plan.snapshot, plan.target)
    is_changed = (new.env, new.processes) != (old.env, old.processes)
    return bool(plan.deploys_source and plan.target.source) or _needs_restart(plan) or is_changed


def _needs_restart(plan: ConfigPlan) -> bool:
    """Return whether the jobs must restart even without a new release."""
    app = plan.snapshot.app
    return bool(plan.snapshot.deployed_types) and (
        plan.target.links != plan.current.links
        or plan.target.resources.keys() != plan.current.resources.keys()
        or app.meta.get(RESTART_META_KEY) == app.release_id
    )


def _setting_steps(plan: ConfigPlan) -> SettingSteps:
    app = plan.snapshot.app
    is_deployed = bool(plan.snapshot.deployed_types)
    additions = list(_route_additions(plan))
    updates = list(_route_updates(plan))
    # An app without jobs gets its final routes at once, so that a private service is never public.
    early_routes = additions if is_deployed else [*additions, *updates]
    # A build gets the app's variables, and ${{self.url}} in one of them depends on the routes.
    is_url_built_in = not OWN_KEYS.isdisjoint(team_references([target_release(plan.snapshot, plan.target).env]))
    resources = [
        step for variable, new in plan.target.resources.items() for step in _resource_steps(plan, variable, new)
    ]
    return SettingSteps(
        before_build=[*_build_settings(plan), *(early_routes if is_url_built_in else [])],
        before_release=[
            *_app_steps(plan),
            *([] if is_url_built_in else early_routes),
            *resources,
            *_volume_steps(plan),
        ],
        after_rollout=[
            *(updates if is_deployed else []),
            *(_autoscale_steps(plan) if is_deployed or plan.deploys_source else []),
        ],
        finishing=[
            *_background_steps(plan),
            *_review_steps(plan),
            ChangeSetting(app=app, action=partial(set_meta, app.id, {RESTART_META_KEY: None})),
        ],
    )


def meta_step(app: App, description: str, changes: MetaChanges, *, is_undone: bool = True) -> list[ChangeSetting]:
    """Return the step that changes an app's metadata, unless it already has these values."""
    call = meta_update(app, changes)
    undo = settings.RestoreMeta(app_id=app.id, values={key: app.meta.get(key) for key in changes})
    action = partial(set_meta, app.id, changes)
    step = ChangeSetting(
        app=app, description=description, call=call, action=action, reversal=undo if is_undone else None
    )
    return [step] if call else []


def field_step(app: App, description: str, new: AppChange, old: AppChange) -> ChangeSetting:
    """Return the step that changes fields of an app from `old` to `new`."""
    undo = settings.RestoreAppFields(app_id=app.id, change=old)
    return ChangeSetting(app=app, description=description, call=UPDATE_APP(app.id, body=new), reversal=undo)


def _build_settings(plan: ConfigPlan) -> Iterator[ChangeSetting]:
    app = plan.snapshot.app
    if plan.grants:
        call = EDIT_GRANTS(app.id, body=GrantEdit(add=plan.grants))
        undo = settings.WithdrawGrants(app_id=app.id, names=plan.grants)
        yield ChangeSetting(app=app, description=f"grant {', '.join(plan.grants)}", call=call, reversal=undo)
    memory_bytes = plan.target.build_memory_bytes
    yield from meta_step(
        app, "set the build memory", {BUILD_MEMORY_META_KEY: str(memory_bytes) if memory_bytes else None}
    )


def _app_steps(plan: ConfigPlan) -> Iterator[ChangeSetting]:
    app = plan.snapshot.app
    current = plan.current
    target = plan.target
    # An undo does not detach a resource, so the jobs would still have to restart for it.
    gets_resources = target.resources.keys() != current.resources.keys()
    restart = {RESTART_META_KEY: app.release_id if _needs_restart(plan) else None}
    yield from meta_step(app, "", restart, is_undone=not gets_resources)
    if target.links != current.links:
        yield field_step(app, "set the links", AppChange(links=target.links), AppChange(links=current.links))
    if target.deploy_timeout_s not in (None, current.deploy_timeout_s):
        new = AppChange(deploy_timeout_s=target.deploy_timeout_s)
        yield field_step(app, "set the deploy timeout", new, AppChange(deploy_timeout_s=current.deploy_timeout_s))


def _route_additions(plan: ConfigPlan) -> Iterator[ChangeSetting]:
    app = plan.snapshot.app

    async def add(call: JsonCall[Route], run: ChangeRun) -> None:
        run.print(f"Added the route {route_label(route_config(plan.snapshot, await run.api.send(call)))}")

    async def removal(request: NewRoute, run: ChangeRun) -> Undo:
        undo = settings.RemoveAddedRoute(
            app_id=app.id, kind=request.kind, domain=request.domain, service=request.service
        )
        return replace(undo, earlier_ids=await undo.matching_ids(run))

    old_labels = set(map(route_label, plan.current.routes))
    # Redirects come last. Until its target has a route, the redirect of a wildcard could be refused as a loop.
    for new in sorted(plan.target.routes, key=lambda route: bool(route.redirect_host)):
        if route_label(new) not in old_labels:
            request = route_request(plan.snapshot, new)
            call = ADD_ROUTE(app.id, body=request)
            yield ChangeSetting(
                app=app,
                description=f"add the route {route_label(new)}",
                call=call,
                action=partial(add, call),
                reversal=partial(removal, request),
            )


def _route_updates(plan: ConfigPlan) -> Iterator[ChangeSetting]:
    app = plan.snapshot.app
    targets = {route_label(route): route for route in plan.target.routes}

    async def restoration(route_id: str, run: ChangeRun) -> Undo:
        route = await Routes(run.api.store.raw).get(route_id)  # The snapshot lacks its secrets.
        is_default = route.domain == plan.snapshot.default_domain
        return settings.RestoreRoute(app_id=app.id, route=route, is_default=is_default)

    async def option_restoration(
        route_id: str, change: RouteChange, user_names: tuple[str, ...], run: ChangeRun
    ) -> Undo:
        before = await Routes(run.api.store.raw).get(route_id)
        options = {name: value for name, value in asdict(change).items() if value is not None and name != "basic_auth"}
        after = validate_route(replace(before, **options))
        return settings.RestoreRouteOptions(app_id=app.id, before=before, after=after, user_names=user_names)

    # Routes that redirect come first. A file may reverse a redirect, which would be a loop while both directions exist.
    own_routes = [route for route in plan.snapshot.routes if route.owner == app.id]
    for route in sorted(own_routes, key=lambda route: not route.redirect_host):
        old = route_config(plan.snapshot, route)
        new = targets.get(route_label(old))
        if new is None:
            yield ChangeSetting(
                app=app,
                description=f"remove the route {route_label(old)}",
                call=REMOVE_ROUTE(app.id, route.id),
                reversal=partial(restoration, route.id),
            )
        elif new != old:
            request = route_request(plan.snapshot, new)
            users = request.basic_auth | dict.fromkeys(old.basic_auth.keys() - new.basic_auth.keys())
            basic_auth = (users or None) if new.basic_auth else {}
            change = convert(request, RouteChange, basic_auth=basic_auth, certificate=None, private_key=None)
            yield ChangeSetting(
                app=app,
                description=f"update the route {route_label(old)}",
                call=UPDATE_ROUTE(app.id, route.id, body=change),
                reversal=partial(option_restoration, route.id, change, tuple(sorted(new.basic_auth))),
            )


def _resource_steps(plan: ConfigPlan, variable: str, new: ResourceConfig) -> Iterator[ChangeSetting]:
    app = plan.snapshot.app
    old = next((item for item in plan.snapshot.resources if item.name == new.name), None)
    addition = ADD_RESOURCE(app.id, body=convert(new, NewResource, variable=variable))

    def attachment() -> JsonCall[ResourceInfo]:
        return ATTACH_RESOURCE(app.id, new.name, body=NewAttachment(variable=variable))

    async def provide(run: ChangeRun) -> None:
        # The step of another app in this deploy may have created a shared resource since the plan was made.
        exists = any(item.name == new.name for item in await run.api.send(LIST_RESOURCES()))
        name = (await run.api.send(attachment() if exists else addition)).name
        await operations.wait_until_ready(run, app.id, name)
        run.print(f"Attached {name} as {variable}" if exists else f"{name} is ready, and its URL is in {variable}")

    if old is None:
        yield ChangeSetting(app=app, description=f"create the resource for {variable}", call=addition, action=provide)
        return
    if variable not in plan.current.resources:
        yield ChangeSetting(app=app, description=f"attach {old.name} as {variable}", call=attachment(), action=provide)
    elif old.state in ("provisioning", "failed"):  # An earlier attempt created it.
        yield ChangeSetting(app=app, action=partial(operations.wait_until_ready, app_id=app.id, name=old.name))
    if new.memory_bytes not in (0, old.memory_bytes) or new.volume_bytes > old.volume_bytes:
        limits = ApplianceResize(memory_bytes=new.memory_bytes, volume_bytes=new.volume_bytes)
        resize = partial(operations.resize_resource, app_id=app.id, old=old, limits=limits)
        call = RESIZE_RESOURCE(old.name, body=limits)
        yield ChangeSetting(app=app, description=f"resize {old.name}", call=call, action=resize)


def _volume_steps(plan: ConfigPlan) -> Iterator[ChangeSetting]:
    app = plan.snapshot.app
    old_sizes, new_sizes = (
        mount_sizes(app, (mount for process in config.processes.values() for mount in process.volumes))
        for config in (plan.current, plan.target)
    )
    for name in sorted(old_sizes & new_sizes):
        if new_sizes[name] != old_sizes[name]:
            new = VolumeResize(size_bytes=new_sizes[name])
            resize = partial(volumes.resize_volume, app_id=app.id, name=name, new=new)
            call = RESIZE_VOLUME(app.id, name, body=new)
            yield ChangeSetting(app=app, description=f"resize the volume {name}", call=call, action=resize)


def _autoscale_steps(plan: ConfigPlan) -> Iterator[ChangeSetting]:
    app = plan.snapshot.app
    yield ChangeSetting(app=app, action=partial(_check_process_types, plan))
    old_rules = {type: process.autoscale for type, process in plan.current.processes.items() if process.autoscale}
    rules = {type: process.autoscale for type, process in plan.target.processes.items() if process.autoscale}
    for type in [*sorted(old_rules.keys() - rules.keys()), *rules]:
        undo = settings.RestoreAutoscaleRule(app_id=app.id, type=type, rule=old_rules.get(type))
        if type not in rules:
            removal = REMOVE_AUTOSCALE_RULE(app.id, type)
            yield ChangeSetting(app=app, description=f"stop autoscaling {type}", call=removal, reversal=undo)
        elif rules[type] != old_rules.get(type):
            call = SET_AUTOSCALE_RULE(app.id, type, body=rules[type])
            yield ChangeSetting(app=app, description=f"autoscale {type}", call=call, reversal=undo)


async def _check_process_types(plan: ConfigPlan, run: ChangeRun) -> None:
    """Raise `ChangeFailed` if the current release lacks a configured type, which only the build could tell."""
    release = await run.api.send(GET_CURRENT_RELEASE(plan.snapshot.app.id, query=WITHOUT_SECRETS))
    if missing := plan.target.processes.keys() - plan.current.processes.keys() - release.processes.keys():
        hint = "give it a command, add it to the Procfile, or remove it from the file"
        raise ChangeFailed(f"the deployed code has no process type {min(missing)!r}", hint=hint)


def _background_steps(plan: ConfigPlan) -> Iterator[ChangeSetting]:
    app = plan.snapshot.app
    current = plan.current
    target = plan.target

    def request(description: str, call: JsonCall[Any]) -> ChangeSetting:
        return ChangeSetting(app=app, description=description, call=call)

    for schedule in (item for item in current.cron if item not in target.cron):
        yield request(f"remove the schedule {schedule.name}", REMOVE_SCHEDULE(app.id, schedule.name))
    for schedule in (item for item in target.cron if item not in current.cron):
        yield request(f"add the schedule {schedule.name}", ADD_SCHEDULE(app.id, body=schedule))
    for name, policy in target.volume_backups.items():
        if policy != current.volume_backups.get(name):
            yield request(f"set the backups of the volume {name}", ENABLE_VOLUME_BACKUPS(app.id, name, body=policy))
    if target.sleep_after_s is not None and target.sleep_after_s != current.sleep_after_s:
        yield request("set the sleep time", SET_SLEEP(app.id, body=SleepSettings(after_s=target.sleep_after_s)))
    if target.has_access_log is not None and target.has_access_log != current.has_access_log:
        setting = AccessLogSetting(is_enabled=target.has_access_log)
        yield request("set the access log", SET_ACCESS_LOG_SETTING(app.id, body=setting))


def _review_steps(plan: ConfigPlan) -> Iterator[ChangeSetting]:
    app = plan.snapshot.app
    review = plan.target.review_apps
    if review is None or review == plan.current.review_apps:
        return
    template_id = next((id for id, name in plan.snapshot.app_names.items() if name == review.template), "")

    def meta(resources: list[ResourceInfo]) -> MetaChanges:
        """While the resource does not exist yet, its variable stands in for its name."""
        names = (item.name for item in resources if item.attachments.get(app.name) == review.copy_data)
        return {
            REVIEW_TEMPLATE_META_KEY: template_id if review.is_enabled else None,
            REVIEW_COPY_META_KEY: next(names, review.copy_data) or None,
        }

    async def configure(run: ChangeRun) -> None:
        await set_meta(app.id, meta(await run.api.send(LIST_APP_RESOURCES(app.id))), run)

    call = meta_update(app, meta(list(plan.snapshot.resources)))
    yield ChangeSetting(app=app, description="configure review apps", call=call, action=configure)
