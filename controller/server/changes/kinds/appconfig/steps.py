"""Turn a plan into steps with at most one deployment. The same steps are first checked and then run.

What the new jobs need is added before the deployment. Routes that the old jobs serve are changed only after it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from msgspec.structs import replace

from controller.model.app_config import ResourceConfig
from controller.model.apps import REVIEW_COPY_META_KEY, REVIEW_TEMPLATE_META_KEY, App, AppChange
from controller.model.builds import BUILD_MEMORY_META_KEY, NewBuild
from controller.model.deployments import NewDeployment
from controller.model.endpoints.access_log import SET_ACCESS_LOG_SETTING
from controller.model.endpoints.apps import GET_APP, UPDATE_APP
from controller.model.endpoints.autoscaling import REMOVE_AUTOSCALE_RULE, SET_AUTOSCALE_RULE
from controller.model.endpoints.base import EndpointCall, JsonCall
from controller.model.endpoints.builds import CREATE_BUILD
from controller.model.endpoints.cron import ADD_SCHEDULE, REMOVE_SCHEDULE
from controller.model.endpoints.deployments import CREATE_DEPLOYMENT
from controller.model.endpoints.formations import SCALE_APP
from controller.model.endpoints.grants import EDIT_GRANTS
from controller.model.endpoints.releases import GET_CURRENT_RELEASE
from controller.model.endpoints.resources import ADD_RESOURCE, ATTACH_RESOURCE, LIST_APP_RESOURCES, RESIZE_RESOURCE
from controller.model.endpoints.routes import ADD_ROUTE, REMOVE_ROUTE, UPDATE_ROUTE
from controller.model.endpoints.sleep import SET_SLEEP
from controller.model.endpoints.volumes import ENABLE_VOLUME_BACKUPS, RESIZE_VOLUME
from controller.model.errors import ChangeFailed
from controller.model.formations import Scale, SleepSettings
from controller.model.grants import GrantEdit
from controller.model.logs import AccessLogSetting
from controller.model.releases import (
    BUILD_ENV_META_KEY,
    DETECTED_PORT_META_KEY,
    STAGED_ON_META_KEY,
    NewRelease,
    Release,
)
from controller.model.resources import ApplianceResize, NewAttachment, NewResource, ResourceInfo
from controller.model.routes import RouteChange
from controller.model.volumes import VolumeResize
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.kinds.appconfig.diff import route_label
from controller.server.changes.kinds.appconfig.planning import RESTART_META_KEY, ConfigPlan
from controller.server.changes.kinds.appconfig.reading import read_counts
from controller.server.changes.kinds.appconfig.snapshot import convert, route_config, route_request, target_release
from controller.server.changes.kinds.code import deploy_build
from controller.server.changes.steps import operations, volumes
from controller.server.changes.steps.operations import WITHOUT_SECRETS
from controller.server.changes.steps.pipeline import deploy_release
from controller.state.admission.usage import mount_sizes
from router.types import Route

MetaChanges = Mapping[str, str | None]
_APP_SPECIFIC_META_KEYS = (BUILD_ENV_META_KEY, DETECTED_PORT_META_KEY)


@dataclass(frozen=True)
class PlannedStep:
    """A step, and the call that must be allowed for it. A step without a description is not reported."""

    description: str
    call: EndpointCall[Any] | None
    action: Callable[[ChangeRun], Awaitable[object]]


def plan_steps(plan: ConfigPlan, upload_id: str = "") -> list[PlannedStep]:
    """Return the steps for an app that has an ID. `upload_id` names the content of its source directory."""
    is_deployed, route_updates = bool(plan.snapshot.deployed_types), list(_route_updates(plan))
    return [
        *_app_steps(plan),
        *_route_additions(plan),
        *([] if is_deployed else route_updates),
        *(step for variable, new in plan.target.resources.items() for step in _resource_steps(plan, variable, new)),
        *_volume_steps(plan),
        *_release_steps(plan, upload_id),
        *(route_updates if is_deployed else []),
        *(_count_steps(plan) if is_deployed or plan.deploys_source else []),
        *_setting_steps(plan),
        *_review_steps(plan),
        PlannedStep("", None, partial(set_meta, plan.snapshot.app.id, {RESTART_META_KEY: None})),
    ]


def _request(description: str, call: JsonCall[Any]) -> PlannedStep:
    return PlannedStep(description, call, lambda run: run.api.send(call))


def _meta_update(app: App, changes: MetaChanges) -> JsonCall[App] | None:
    meta = {key: value for key, value in {**app.meta, **changes}.items() if value is not None}
    return None if meta == app.meta else UPDATE_APP(app.id, body=AppChange(meta=meta))


async def set_meta(app_id: str, changes: MetaChanges, run: ChangeRun) -> None:
    """Change an app's metadata. A value of `None` removes its key."""
    if call := _meta_update(await run.api.send(GET_APP(app_id)), changes):
        await run.api.send(call)


def _needs_restart(plan: ConfigPlan) -> bool:
    """Return whether the jobs must restart even without a new release."""
    current, target, app = plan.current, plan.target, plan.snapshot.app
    return bool(plan.snapshot.deployed_types) and (
        target.links != current.links
        or target.resources.keys() != current.resources.keys()
        or app.meta.get(RESTART_META_KEY) == app.release_id
    )


def _app_steps(plan: ConfigPlan) -> Iterator[PlannedStep]:
    current, target, app = plan.current, plan.target, plan.snapshot.app
    if plan.grants:
        yield _request(f"grant {', '.join(plan.grants)}", EDIT_GRANTS(app.id, body=GrantEdit(add=plan.grants)))
    restart = {RESTART_META_KEY: app.release_id if _needs_restart(plan) else None}
    memory = {BUILD_MEMORY_META_KEY: str(target.build_memory_bytes) if target.build_memory_bytes else None}
    for description, changes in (("", restart), ("set the build memory", memory)):
        if call := _meta_update(app, changes):
            yield PlannedStep(description, call, partial(set_meta, app.id, changes))
    if target.links != current.links:
        yield _request("set the links", UPDATE_APP(app.id, body=AppChange(links=target.links)))
    if target.deploy_timeout_s not in (None, current.deploy_timeout_s):
        change = AppChange(deploy_timeout_s=target.deploy_timeout_s)
        yield _request("set the deploy timeout", UPDATE_APP(app.id, body=change))


def _route_additions(plan: ConfigPlan) -> Iterator[PlannedStep]:
    async def add(call: JsonCall[Route], run: ChangeRun) -> None:
        run.print(f"Added the route {route_label(route_config(plan.snapshot, await run.api.send(call)))}")

    old_labels = set(map(route_label, plan.current.routes))
    for new in plan.target.routes:
        if route_label(new) not in old_labels:
            call = ADD_ROUTE(plan.snapshot.app.id, body=route_request(plan.snapshot, new))
            yield PlannedStep(f"add the route {route_label(new)}", call, partial(add, call))


def _route_updates(plan: ConfigPlan) -> Iterator[PlannedStep]:
    app_id, targets = plan.snapshot.app.id, {route_label(route): route for route in plan.target.routes}
    for route in (route for route in plan.snapshot.routes if route.owner == app_id):
        old = route_config(plan.snapshot, route)
        if (new := targets.get(route_label(old))) is None:
            yield _request(f"remove the route {route_label(old)}", REMOVE_ROUTE(app_id, route.id))
        elif new != old:
            request = route_request(plan.snapshot, new)
            users = request.basic_auth | dict.fromkeys(old.basic_auth.keys() - new.basic_auth.keys())
            basic_auth = (users or None) if new.basic_auth else {}
            change = convert(request, RouteChange, basic_auth=basic_auth, certificate=None, private_key=None)
            yield _request(f"update the route {route_label(old)}", UPDATE_ROUTE(app_id, route.id, body=change))


def _resource_steps(plan: ConfigPlan, variable: str, new: ResourceConfig) -> Iterator[PlannedStep]:
    app_id = plan.snapshot.app.id
    old = next((item for item in plan.snapshot.resources if item.name == new.name), None)

    async def provide(call: JsonCall[ResourceInfo], run: ChangeRun) -> None:
        name = (await run.api.send(call)).name
        await operations.wait_until_ready(run, app_id, name)
        run.print(f"Attached {name} as {variable}" if old else f"{name} is ready, and its URL is in {variable}")

    if old is None:
        call = ADD_RESOURCE(app_id, body=convert(new, NewResource, variable=variable))
        yield PlannedStep(f"create the resource for {variable}", call, partial(provide, call))
        return
    if variable not in plan.current.resources:
        call = ATTACH_RESOURCE(app_id, old.name, body=NewAttachment(variable=variable))
        yield PlannedStep(f"attach {old.name} as {variable}", call, partial(provide, call))
    elif old.state in ("provisioning", "failed"):  # An earlier attempt created it.
        yield PlannedStep("", None, partial(operations.wait_until_ready, app_id=app_id, name=old.name))
    if new.memory_bytes not in (0, old.memory_bytes) or new.volume_bytes > old.volume_bytes:
        limits = ApplianceResize(memory_bytes=new.memory_bytes, volume_bytes=new.volume_bytes)
        resize = partial(operations.resize_resource, app_id=app_id, old=old, limits=limits)
        yield PlannedStep(f"resize {old.name}", RESIZE_RESOURCE(old.name, body=limits), resize)


def _volume_steps(plan: ConfigPlan) -> Iterator[PlannedStep]:
    app = plan.snapshot.app
    old_sizes, new_sizes = (
        mount_sizes(app, (mount for process in config.processes.values() for mount in process.volumes))
        for config in (plan.current, plan.target)
    )
    for name in sorted(old_sizes & new_sizes):
        if new_sizes[name] != old_sizes[name]:
            new = VolumeResize(size_bytes=new_sizes[name])
            resize = partial(volumes.resize_volume, app_id=app.id, name=name, new=new)
            yield PlannedStep(f"resize the volume {name}", RESIZE_VOLUME(app.id, name, body=new), resize)


def _release_steps(plan: ConfigPlan, upload_id: str) -> Iterator[PlannedStep]:
    snapshot, source = plan.snapshot, plan.target.source
    app, old, new = snapshot.app, snapshot.release, target_release(snapshot, plan.target)
    # The counts of 0 come first, so that a type that keeps crashing cannot fail the deployment.
    stops = {type: 0 for type, item in plan.target.processes.items() if item.count == 0 and snapshot.counts.get(type)}
    if stops:
        stop = partial(operations.scale_and_wait, release=old, counts=stops, timeout_s=app.deploy_timeout_s)
        yield PlannedStep(f"stop {', '.join(stops)}", SCALE_APP(app.id, body=Scale(processes=stops)), stop)
    if plan.deploys_source and source:
        build = NewBuild(image_reference=source.image) if source.image else NewBuild(upload_id=upload_id)
        description = f"deploy {source.image or 'the code'} with the variables and process types"
        action = partial(deploy_staged, app, new, build)
        if plan.fetched_release:
            new = with_image_of(new, plan.fetched_release)
            action = partial(deploy_release, app_id=app.id, current=old, new=new)
        yield PlannedStep(description, CREATE_BUILD(app.id, body=build), action)
    elif _needs_restart(plan) or (new.env, new.processes) != (old.env, old.processes):
        call = CREATE_DEPLOYMENT(app.id, body=NewDeployment(release_id="")) if old.artifact_ids else None
        deploy = partial(deploy_release, app_id=app.id, current=old, new=new)
        yield PlannedStep("release the variables and process types", call, deploy)


def with_image_of(new: NewRelease, fetched: Release) -> NewRelease:
    """Replace a release's code. The process types and arguments that came from the old code go with it."""
    processes = {type: replace(process, args=()) for type, process in new.processes.items() if process.has_override}
    meta = {key: value for key, value in fetched.meta.items() if key not in _APP_SPECIFIC_META_KEYS}
    return replace(new, artifact_ids=fetched.artifact_ids, processes=processes, meta=meta)


async def deploy_staged(
    app: App, new: NewRelease, build: NewBuild, run: ChangeRun, on_line: Callable[[str], object] | None = None
) -> None:
    """Deploy settings together with new code, because the old code may not run with them."""
    settings = replace(new, artifact_ids=(), meta={STAGED_ON_META_KEY: app.release_id})
    staged = await operations.create_release(run.api, app.id, app.release_id, settings)
    await deploy_build(run, app.id, replace(build, staged_release_id=staged.id), on_line)


def _count_steps(plan: ConfigPlan) -> Iterator[PlannedStep]:
    app_id, old, new = plan.snapshot.app.id, plan.current.processes, plan.target.processes
    yield PlannedStep("", None, partial(_deployed_release, plan))
    old_rules = {type: process.autoscale for type, process in old.items() if process.autoscale}
    rules = {type: process.autoscale for type, process in new.items() if process.autoscale}
    for type in sorted(old_rules.keys() - rules.keys()):
        yield _request(f"stop autoscaling {type}", REMOVE_AUTOSCALE_RULE(app_id, type))
    for type, rule in rules.items():
        if rule != old_rules.get(type):
            yield _request(f"autoscale {type}", SET_AUTOSCALE_RULE(app_id, type, body=rule))
    # An unchanged type is left alone, because autoscaling may have changed its count since the plan was made.
    counts = {type: item.count for type, item in new.items() if item.count is not None and item != old.get(type)}
    changes = [f"{type}={count}" for type, count in counts.items() if count not in (0, plan.snapshot.counts.get(type))]
    if counts:
        description = f"scale to {' '.join(changes)}" if changes else ""
        yield PlannedStep(description, SCALE_APP(app_id, body=Scale(processes=counts)), partial(_scale, plan, counts))


async def _deployed_release(plan: ConfigPlan, run: ChangeRun) -> Release:
    """Return the current release. Raises `ChangeFailed` if it lacks a type, which only the build could tell."""
    release = await run.api.send(GET_CURRENT_RELEASE(plan.snapshot.app.id, query=WITHOUT_SECRETS))
    if missing := plan.target.processes.keys() - plan.current.processes.keys() - release.processes.keys():
        hint = "give it a command, add it to the Procfile, or remove it from the file"
        raise ChangeFailed(f"the deployed code has no process type {min(missing)!r}", hint=hint)
    return release


async def _scale(plan: ConfigPlan, wanted: dict[str, int], run: ChangeRun) -> None:
    app, release = plan.snapshot.app, await _deployed_release(plan, run)
    old = await read_counts(run.api, app.id, release.id)
    counts = {type: count for type, count in wanted.items() if type in release.processes and count != old.get(type, 0)}
    if counts:
        await operations.scale_and_wait(run, release, counts, plan.target.deploy_timeout_s or app.deploy_timeout_s)


def _setting_steps(plan: ConfigPlan) -> Iterator[PlannedStep]:
    current, target, app_id = plan.current, plan.target, plan.snapshot.app.id
    for schedule in (item for item in current.cron if item not in target.cron):
        yield _request(f"remove the schedule {schedule.name}", REMOVE_SCHEDULE(app_id, schedule.name))
    for schedule in (item for item in target.cron if item not in current.cron):
        yield _request(f"add the schedule {schedule.name}", ADD_SCHEDULE(app_id, body=schedule))
    for name, policy in target.volume_backups.items():
        if policy != current.volume_backups.get(name):
            yield _request(f"set the backups of the volume {name}", ENABLE_VOLUME_BACKUPS(app_id, name, body=policy))
    if target.sleep_after_s is not None and target.sleep_after_s != current.sleep_after_s:
        yield _request("set the sleep time", SET_SLEEP(app_id, body=SleepSettings(after_s=target.sleep_after_s)))
    if target.has_access_log is not None and target.has_access_log != current.has_access_log:
        setting = AccessLogSetting(is_enabled=target.has_access_log)
        yield _request("set the access log", SET_ACCESS_LOG_SETTING(app_id, body=setting))


def _review_steps(plan: ConfigPlan) -> Iterator[PlannedStep]:
    app, review = plan.snapshot.app, plan.target.review_apps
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

    yield PlannedStep("configure review apps", _meta_update(app, meta(list(plan.snapshot.resources))), configure)
