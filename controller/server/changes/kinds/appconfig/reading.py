"""Read an app's configuration as a caller sees it, and compare it with a wanted one. Changes nothing."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial

import msgspec

from controller import tables
from controller.model.app_config import NO_RELEASE, AppConfig
from controller.model.apps import App
from controller.model.endpoints.access_log import GET_ACCESS_LOG_SETTING
from controller.model.endpoints.apps import GET_APP, LIST_APPS
from controller.model.endpoints.autoscaling import LIST_AUTOSCALE_RULES
from controller.model.endpoints.cluster import GET_CLUSTER
from controller.model.endpoints.cron import LIST_SCHEDULES
from controller.model.endpoints.formations import LIST_FORMATIONS
from controller.model.endpoints.releases import GET_RELEASE
from controller.model.endpoints.resources import LIST_APP_RESOURCES, LIST_RESOURCES
from controller.model.endpoints.routes import LIST_ALL_ROUTES
from controller.model.endpoints.sleep import GET_SLEEP
from controller.model.endpoints.volumes import LIST_VOLUME_BACKUPS
from controller.model.errors import AppNotFound
from controller.model.names import parse_app_name
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.kinds.appconfig import planning
from controller.server.changes.kinds.appconfig.snapshot import AppSnapshot, current_config

_LARGE_PLAN_BYTES = 32 * 1024
"""Larger plans are made in a thread, because the largest would hold the event loop for half a second."""


async def find_app(api: CallerApi, name_or_id: str) -> App | None:
    """Return an app, or `None` if it is absent or hidden from the caller."""
    with suppress(AppNotFound):
        return await api.send(GET_APP(name_or_id))
    return None


async def read_snapshot(api: CallerApi, name: str) -> AppSnapshot:
    """Read the records of an app, which need not exist. Raises `RecordUnreadable`."""
    app = await find_app(api, name) or App(id="", name=name)
    snapshot = await _read_cluster_records(api, app)
    return await _with_own_records(api, snapshot) if app.id else snapshot


async def read_snapshots(api: CallerApi, apps: Sequence[App]) -> list[AppSnapshot]:
    """Read the records of several existing apps. Those of the whole cluster are read only once."""
    if not apps:
        return []
    common = await _read_cluster_records(api, apps[0])
    own_apps = [await api.send(GET_APP(app.id)) for app in apps]
    return [await _with_own_records(api, dataclasses.replace(common, app=app)) for app in own_apps]


async def _read_cluster_records(api: CallerApi, app: App) -> AppSnapshot:
    return AppSnapshot(
        app=app,
        domain=(await api.send(GET_CLUSTER())).domain,
        app_names={item.id: item.name for item in await api.send(LIST_APPS())},
        routes=await api.send(LIST_ALL_ROUTES()),
        resources=await api.send(LIST_RESOURCES()),
    )


async def _with_own_records(api: CallerApi, snapshot: AppSnapshot) -> AppSnapshot:
    app = snapshot.app
    await _require_readable(api, app)
    return dataclasses.replace(
        snapshot,
        release=await api.send(GET_RELEASE(app.id, app.release_id)) if app.release_id else NO_RELEASE,
        counts=await read_counts(api, app.id, app.release_id),
        schedules=await api.send(LIST_SCHEDULES(app.id)),
        autoscale_rules=[status.rule for status in await api.send(LIST_AUTOSCALE_RULES(app.id))],
        volume_backups=await api.send(LIST_VOLUME_BACKUPS(app.id)),
        sleep_after_s=(await api.send(GET_SLEEP(app.id))).after_s,
        has_access_log=(await api.send(GET_ACCESS_LOG_SETTING(app.id))).is_enabled,
    )


async def _require_readable(api: CallerApi, app: App) -> None:
    """Lists omit unreadable records. An export would then lose them, and a plan would create them again.

    An unreadable route has no known owner, so it must not stop every app's plan. It still conflicts with a new one.
    """
    await api.send(LIST_APP_RESOURCES(app.id))
    for table in (tables.SCHEDULES, tables.AUTOSCALE_RULES, tables.VOLUME_POLICIES):
        (await table.list(api.store.raw, app.id + table.separator)).complete()


async def read_counts(api: CallerApi, app_id: str, release_id: str) -> dict[str, int]:
    formations = await api.send(LIST_FORMATIONS(app_id))
    return next((formation.processes for formation in formations if formation.release_id == release_id), {})


async def read_config(api: CallerApi, name: str) -> AppConfig:
    """Return an app's configuration, with the secret values if the caller may read them."""
    return current_config(await read_snapshot(api, name))


async def plan_config(
    api: CallerApi,
    config: AppConfig,
    prune: Collection[str] = (),
    *,
    source_digest: str = "",
    has_default_route: bool = True,
    grants: Collection[str] = (),
    snapshot: AppSnapshot | None = None,
) -> planning.ConfigPlan:
    """Validate a configuration and compare it with the app `config.name`. See `planning.plan`.

    A caller that has just read that app passes its `snapshot`.
    """
    snapshot = snapshot or await read_snapshot(api, parse_app_name(config.name))
    await api.charge(config)
    plan = partial(
        planning.plan,
        snapshot,
        config,
        prune=prune,
        source_digest=source_digest,
        has_default_route=has_default_route,
        grants=grants,
    )
    is_large = len(msgspec.json.encode([config, snapshot.release, snapshot.routes])) > _LARGE_PLAN_BYTES
    return await asyncio.to_thread(plan) if is_large else plan()
