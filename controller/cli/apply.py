"""Read an app's configuration from the controller, and apply the changes of a plan."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection
from pathlib import Path

from msgspec.structs import replace

from controller.cli.app import current_release, get_release
from controller.cli.deploy import deploy_directory, deploy_image, source_digest
from controller.cli.deployment import apply_release, create_release
from controller.cli.resources import operations
from controller.cli.resources.manage import resize_resource
from controller.cli.resources.selection import find_resource
from controller.cli.scale import scale_and_wait
from controller.cli.session import Session
from controller.model.app_config import NO_RELEASE, AppConfig
from controller.model.apps import REVIEW_COPY_META_KEY, REVIEW_TEMPLATE_META_KEY, App, AppChange, NewApp
from controller.model.builds import BUILD_MEMORY_META_KEY
from controller.model.endpoints.access_log import GET_ACCESS_LOG_SETTING, SET_ACCESS_LOG_SETTING
from controller.model.endpoints.apps import GET_APP, LIST_APPS, UPDATE_APP
from controller.model.endpoints.autoscaling import LIST_AUTOSCALE_RULES, REMOVE_AUTOSCALE_RULE, SET_AUTOSCALE_RULE
from controller.model.endpoints.cluster import GET_CLUSTER
from controller.model.endpoints.formations import LIST_FORMATIONS
from controller.model.endpoints.resources import ATTACH_RESOURCE, LIST_RESOURCES
from controller.model.endpoints.routes import ADD_ROUTE, LIST_ALL_ROUTES, REMOVE_ROUTE, UPDATE_ROUTE
from controller.model.endpoints.schedules import ADD_SCHEDULE, LIST_SCHEDULES, REMOVE_SCHEDULE
from controller.model.endpoints.sleep import GET_SLEEP, SET_SLEEP
from controller.model.endpoints.volumes import ENABLE_VOLUME_BACKUPS, LIST_VOLUME_BACKUPS
from controller.model.errors import ReleaseOutdated
from controller.model.formations import SleepSettings
from controller.model.logs import AccessLogSetting
from controller.model.names import parse_app_name
from controller.model.releases import STAGED_ON_META_KEY
from controller.model.resources import NewAttachment, NewResource
from controller.model.routes import RouteChange
from controller.server.changes.appconfig import planning
from controller.server.changes.appconfig.diff import route_label
from controller.server.changes.appconfig.planning import RESTART_META_KEY, ConfigPlan
from controller.server.changes.appconfig.snapshot import (
    AppSnapshot,
    convert,
    current_config,
    route_config,
    route_request,
    target_release,
)
from discovery.kit.cli import CommandFailed
from discovery.wire.errors import Invalid


def read_snapshot(session: Session, name: str) -> AppSnapshot:
    """Read the records of the app with this name, which need not exist."""
    apps = session.send(LIST_APPS())
    app = next((app for app in apps if app.name == name), App(id="", name=name))
    snapshot = AppSnapshot(
        app=app,
        domain=session.send(GET_CLUSTER()).domain,
        app_names={item.id: item.name for item in apps},
        routes=session.send(LIST_ALL_ROUTES()),
        resources=session.send(LIST_RESOURCES()),
    )
    if not app.id:
        return snapshot
    session = session.for_app(app.id)
    statuses = session.send(LIST_AUTOSCALE_RULES(session.app))
    return dataclasses.replace(
        snapshot,
        release=get_release(session, app.release_id) if app.release_id else NO_RELEASE,
        counts=_counts(session, app.release_id),
        schedules=session.send(LIST_SCHEDULES(session.app)),
        autoscale_rules=[status.rule for status in statuses],
        volume_backups=session.send(LIST_VOLUME_BACKUPS(session.app)),
        sleep_after_s=session.send(GET_SLEEP(session.app)).after_s,
        has_access_log=session.send(GET_ACCESS_LOG_SETTING(session.app)).is_enabled,
    )


def _counts(session: Session, release_id: str) -> dict[str, int]:
    formations = session.send(LIST_FORMATIONS(session.app))
    return next((formation.processes for formation in formations if formation.release_id == release_id), {})


def read_config(session: Session) -> AppConfig:
    """Return the configuration of the selected app, with its secret values. Raises `AppNotFound`."""
    return current_config(read_snapshot(session, session.send(GET_APP(session.app)).name))


def plan_config(
    session: Session, config: AppConfig, prune: Collection[str] = (), *, has_default_route: bool = True
) -> ConfigPlan:
    """Validate a configuration and compare it with the app `config.name`. Changes nothing. Raises `Invalid`."""
    digest = ""
    if config.source and config.source.directory:
        if not (directory := Path(config.source.directory)).is_dir():
            raise Invalid(f"source.directory: {directory} is not a directory", hint="use a path relative to the file")
        digest = source_digest(directory)
    snapshot = read_snapshot(session, parse_app_name(config.name))
    return planning.plan(snapshot, config, prune=prune, source_digest=digest, has_default_route=has_default_route)


def apply_plan(session: Session, plan: ConfigPlan) -> None:
    """Apply a plan with at most one deployment, and print its progress. Raises `ServiceError` or `CommandFailed`.

    What the new jobs need is added before the deployment. Routes that the old jobs serve are changed only after it.
    """
    if not plan.changes:
        return
    if not plan.snapshot.app.id:
        app = session.create_app(NewApp(name=plan.target.name))
        print(f"Created {app.name}", flush=True)
        snapshot = read_snapshot(session, app.name)
        plan = dataclasses.replace(plan, snapshot=snapshot, current=current_config(snapshot))
    session = session.for_app(plan.target.name)
    needs_restart = _update_app(session, plan)
    _add_routes(session, plan)
    if not plan.snapshot.deployed_types:
        _update_routes(session, plan)
    _apply_resources(session, plan)
    _stop_unwanted_types(session, plan)
    _apply_release(session, plan, needs_restart=needs_restart)
    if plan.snapshot.deployed_types:
        _update_routes(session, plan)
    _apply_counts(session, plan)
    _apply_settings(session, plan)
    _set_meta(session, _review_meta(session, plan) | {RESTART_META_KEY: None})


def _set_meta(session: Session, changes: dict[str, str | None]) -> None:
    old = session.send(GET_APP(session.app)).meta
    if (meta := {key: value for key, value in (old | changes).items() if value is not None}) != old:
        session.send(UPDATE_APP(session.app, body=AppChange(meta=meta)))


def _update_app(session: Session, plan: ConfigPlan) -> bool:
    """Store the settings that a deployment uses. Return whether the jobs must restart even without a new release."""
    current, target, app = plan.current, plan.target, session.send(GET_APP(session.app))
    if (app.id, app.release_id) != (plan.snapshot.app.id, plan.snapshot.app.release_id):
        raise ReleaseOutdated(f"{app.name} was modified after the changes were computed", hint="try again")
    needs_restart = bool(plan.snapshot.deployed_types) and (
        target.links != current.links
        or target.resources.keys() != current.resources.keys()
        or app.meta.get(RESTART_META_KEY) == app.release_id
    )
    build_memory = str(target.build_memory_bytes) if target.build_memory_bytes else None
    _set_meta(
        session, {RESTART_META_KEY: app.release_id if needs_restart else None, BUILD_MEMORY_META_KEY: build_memory}
    )
    if (target.links, target.deploy_timeout_s) != (current.links, current.deploy_timeout_s):
        change = AppChange(links=target.links, deploy_timeout_s=target.deploy_timeout_s)
        session.send(UPDATE_APP(session.app, body=change))
    return needs_restart


def _add_routes(session: Session, plan: ConfigPlan) -> None:
    old_labels = set(map(route_label, plan.current.routes))
    for new in plan.target.routes:
        if route_label(new) not in old_labels:
            route = session.send(ADD_ROUTE(session.app, body=route_request(plan.snapshot, new)))
            print(f"Added the route {route_label(route_config(plan.snapshot, route))}", flush=True)


def _update_routes(session: Session, plan: ConfigPlan) -> None:
    targets = {route_label(route): route for route in plan.target.routes}
    for route in (route for route in plan.snapshot.routes if route.owner == plan.snapshot.app.id):
        old = route_config(plan.snapshot, route)
        if (new := targets.get(route_label(old))) is None:
            session.send(REMOVE_ROUTE(session.app, route.id))
        elif new != old:
            request = route_request(plan.snapshot, new)
            users = request.basic_auth | dict.fromkeys(old.basic_auth.keys() - new.basic_auth.keys())
            basic_auth = (users or None) if new.basic_auth else {}
            change = convert(request, RouteChange, basic_auth=basic_auth, certificate=None, private_key=None)
            session.send(UPDATE_ROUTE(session.app, route.id, body=change))


def _apply_resources(session: Session, plan: ConfigPlan) -> None:
    # Read them again, because another app's plan may have created a shared resource.
    existing = {item.name: item for item in session.send(LIST_RESOURCES())}
    for variable, new in plan.target.resources.items():
        if (resource := existing.get(new.name)) is None:
            resource = operations.create_resource(session, convert(new, NewResource, variable=variable))
            print(f"{resource.name} is ready, and its URL is in {variable}", flush=True)
        elif variable not in plan.current.resources:
            resource = session.send(ATTACH_RESOURCE(session.app, resource.name, body=NewAttachment(variable=variable)))
            resource = operations.wait_until_ready(session, resource)
            print(f"Attached {resource.name} as {variable}", flush=True)
        elif resource.state in ("provisioning", "failed"):  # An earlier apply created it.
            resource = operations.wait_until_ready(session, resource)
        if new.memory_bytes not in (0, resource.memory_bytes) or new.volume_bytes > resource.volume_bytes:
            resize_resource(session, resource, new.memory_bytes, new.volume_bytes)


def _stop_unwanted_types(session: Session, plan: ConfigPlan) -> None:
    """Apply the counts of 0 first, so that a type that keeps crashing cannot fail the deployment."""
    types = [type for type, item in plan.target.processes.items() if item.count == 0 and plan.snapshot.counts.get(type)]
    if types:
        scale_and_wait(session, plan.snapshot.release, dict.fromkeys(types, 0), plan.snapshot.app.deploy_timeout_s)


def _apply_release(session: Session, plan: ConfigPlan, *, needs_restart: bool) -> None:
    old, new, source = plan.snapshot.release, target_release(plan.snapshot, plan.target), plan.target.source
    if plan.deploys_source and source:
        # The old code may not run with the new settings, so they take effect together with the new code.
        staged = create_release(session, replace(new, artifact_ids=(), meta={STAGED_ON_META_KEY: old.id}))
        if source.image:
            deploy_image(session, source.image, staged_release_id=staged.id)
        else:
            deploy_directory(session, Path(source.directory), staged_release_id=staged.id)
    elif needs_restart or (new.env, new.processes) != (old.env, old.processes):
        apply_release(session, old if old.id else None, new)


def _apply_counts(session: Session, plan: ConfigPlan) -> None:
    if (release := current_release(session)) is None or not release.artifact_ids:
        return
    if missing := sorted(plan.target.processes.keys() - plan.current.processes.keys() - release.processes.keys()):
        hint = "give it a command, add it to the Procfile, or remove it from the file"
        raise CommandFailed(f"the deployed code has no process type {missing[0]!r}", hint)
    processes = {type: process for type, process in plan.target.processes.items() if type in release.processes}
    old_rules = {type: process.autoscale for type, process in plan.current.processes.items() if process.autoscale}
    rules = {type: process.autoscale for type, process in processes.items() if process.autoscale}
    for type in old_rules.keys() - rules.keys():
        session.send(REMOVE_AUTOSCALE_RULE(session.app, type))
    for type, rule in rules.items() - old_rules.items():
        session.send(SET_AUTOSCALE_RULE(session.app, type, body=rule))
    old_counts = _counts(session, release.id)
    counts = {
        type: process.count
        for type, process in processes.items()
        if process.count is not None and process.count != old_counts.get(type, 0)
        if process != plan.current.processes.get(type)  # Autoscaling may have changed the count of another type.
    }
    if counts:
        scale_and_wait(session, release, counts, plan.target.deploy_timeout_s or plan.snapshot.app.deploy_timeout_s)


def _apply_settings(session: Session, plan: ConfigPlan) -> None:
    current, target = plan.current, plan.target
    for schedule in set(current.cron) - set(target.cron):
        session.send(REMOVE_SCHEDULE(session.app, schedule.name))
    for schedule in set(target.cron) - set(current.cron):
        session.send(ADD_SCHEDULE(session.app, body=schedule))
    for name, policy in target.volume_backups.items() - current.volume_backups.items():
        session.send(ENABLE_VOLUME_BACKUPS(session.app, name, body=policy))
    if target.sleep_after_s is not None and target.sleep_after_s != current.sleep_after_s:
        session.send(SET_SLEEP(session.app, body=SleepSettings(after_s=target.sleep_after_s)))
    if target.has_access_log is not None and target.has_access_log != current.has_access_log:
        session.send(SET_ACCESS_LOG_SETTING(session.app, body=AccessLogSetting(is_enabled=target.has_access_log)))


def _review_meta(session: Session, plan: ConfigPlan) -> dict[str, str | None]:
    if (review := plan.target.review_apps) is None or review == plan.current.review_apps:
        return {}
    template_id = next((id for id, name in plan.snapshot.app_names.items() if name == review.template), "")
    return {
        REVIEW_TEMPLATE_META_KEY: template_id if review.is_enabled else None,
        REVIEW_COPY_META_KEY: find_resource(session, review.copy_data).name if review.copy_data else None,
    }
