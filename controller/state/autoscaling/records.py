"""Validate and store autoscaling rules, and the changes that they cause."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from controller import tables
from controller.model.apps import App
from controller.model.errors import AppNotFound, AutoscaleRuleNotFound
from controller.model.formations import PROCESS_COUNT_MAX, AutoscaleChange, AutoscaleRule, NewAutoscaleRule, Scale
from controller.model.releases import Release
from controller.state import validation
from controller.state.fleet.translate import ports_of
from controller.state.store import ControllerStore, event_put
from discovery import clock
from discovery.client import compare_exists
from discovery.kit.table import Transaction, transact
from discovery.types import Delete
from discovery.wire.errors import Invalid
from router.routes import Routes

TARGET_RANGES = {"cpu": (1, 6400), "requests": (0.1, 100_000)}
DOWN_AFTER_MIN_S, DOWN_AFTER_MAX_S = 30, 3600
CHANGES_LISTED_MAX = 10
_CHANGE_EVENT = "autoscale"


def services_of(app: App, release: Release, type: str) -> set[str]:
    """Return the services that the jobs of one of the release's process types register."""
    return {port.service for port in ports_of(app.name, type, release.processes[type]) if port.service}


def unscalable_reason(release: Release, type: str) -> str:
    """Return why a process type of a release cannot run more jobs on demand, or an empty string if it can."""
    process = release.processes.get(type)
    if process is None:
        return f"release v{release.number} has no such process type"
    if process.is_global or process.is_singleton:
        return "it runs once " + ("on each node" if process.is_global else "in the cluster")
    if any(mount.is_exclusive for mount in process.volumes):
        return "it has a volume that only one job can mount"
    return ""


def validate_rule(new: NewAutoscaleRule, app: App, release: Release, type: str) -> AutoscaleRule:
    """Validate a rule for a process type of the app's current release. Raises `Invalid` or `NoRelease`."""
    validation.validate_scale(Scale(processes={type: 1}), release, app, {})
    if reason := unscalable_reason(release, type):
        raise Invalid(f"{type} cannot be autoscaled: {reason}", hint="set its number of jobs with `flynn scale`")
    if not 1 <= new.min_count <= new.max_count <= PROCESS_COUNT_MAX:
        raise Invalid(
            f"invalid range {new.min_count}..{new.max_count}",
            hint=f"use MIN..MAX from 1 to {PROCESS_COUNT_MAX}; to stop an idle app, use `flynn sleep enable`",
        )
    low, high = TARGET_RANGES[new.metric]
    if not low <= new.target <= high:
        raise Invalid(f"invalid {new.metric} target {new.target:g}", hint=f"use {low} to {high}")
    if not DOWN_AFTER_MIN_S <= new.down_after_s <= DOWN_AFTER_MAX_S:
        raise Invalid(
            f"invalid scale-down delay of {new.down_after_s:g} s",
            hint=f"use {DOWN_AFTER_MIN_S} to {DOWN_AFTER_MAX_S} seconds",
        )
    return AutoscaleRule(**msgspec.structs.asdict(new), app_id=app.id, type=type)


class AutoscaleRules:
    """The autoscaling rules of all apps."""

    def __init__(self, store: ControllerStore) -> None:
        self._store = store

    async def list_rules(self, app: App) -> list[AutoscaleRule]:
        """Return an app's readable rules."""
        return list((await tables.AUTOSCALE_RULES.list(self._store.raw, f"{app.id}/")).readable.values())

    async def unmeasurable_reason(self, app: App, release: Release, rule: AutoscaleRule) -> str:
        """Return why the routers report no requests for a rule that follows them, or an empty string."""
        if rule.metric != "requests":
            return ""
        routed_services = {route.service for route in await Routes(self._store.raw).list(app.id) if route.kind != "udp"}
        return "" if routed_services & services_of(app, release, rule.type) else "no route leads to it over HTTP or TCP"

    async def put(self, app: App, release: Release, type: str, new: NewAutoscaleRule) -> AutoscaleRule:
        """Add or replace the rule of a process type. Raises `Invalid`, `NoRelease` or `AppNotFound`."""
        rule = validate_rule(new, app, release, type)
        if reason := await self.unmeasurable_reason(app, release, rule):
            raise Invalid(
                f"{type} cannot follow requests, because {reason}",
                hint="follow its CPU use instead, or add a route with `flynn route add`",
            )

        async def put(transaction: Transaction) -> None:
            if not await transaction.exists(tables.APPS, app.id):
                raise AppNotFound("the app has been deleted")
            await transaction.put(tables.AUTOSCALE_RULES, f"{app.id}/{type}", rule)
            transaction.add(event_put("autoscaling", app.id, type, rule))

        await transact(self._store.raw, put)
        return rule

    async def remove(self, app: App, type: str) -> None:
        """Remove a rule. The process type keeps its number of jobs. Raises `AutoscaleRuleNotFound`."""
        key = tables.AUTOSCALE_RULES.key(f"{app.id}/{type}")
        event = event_put("autoscaling_deleted", app.id, type)
        if not (await self._store.raw.txn([compare_exists(key)], [Delete(key), event])).succeeded:
            raise AutoscaleRuleNotFound(
                f"process type {type[:40]!r} of {app.name} is not autoscaled", hint="`flynn autoscale` lists the rules"
            )

    async def check_manual_scale(self, app: App, release: Release, counts: Mapping[str, int]) -> None:
        """Raise `Invalid` for a count that autoscaling would undo immediately. A count of 0 pauses autoscaling."""
        for rule in await self.list_rules(app):
            count = counts.get(rule.type)
            if count and not rule.min_count <= count <= rule.max_count and not unscalable_reason(release, rule.type):
                raise Invalid(
                    f"{rule.type}={count} is outside its autoscaling range {rule.min_count}..{rule.max_count}",
                    hint=f"change the range with `flynn autoscale {rule.type} MIN..MAX`, "
                    f"or run `flynn autoscale off {rule.type}`",
                )

    async def apply(self, rule: AutoscaleRule, release_id: str, old_count: int, count: int, reason: str) -> bool:
        """Change the count of the rule's process type, and record the reason as an event.

        Returns `False` and changes nothing if a deployment has begun, or if the rule or the count has changed.
        """
        app_id, name = rule.app_id, f"{rule.app_id}/{release_id}"

        async def scale(transaction: Transaction) -> bool:
            before = await transaction.get(tables.FORMATIONS, name)
            if (
                before is None
                or before.processes.get(rule.type) != old_count
                or await transaction.exists(tables.DEPLOYMENT_LOCKS, app_id)
                or await transaction.get(tables.AUTOSCALE_RULES, f"{app_id}/{rule.type}") != rule
            ):
                return False
            after = replace(before, processes={**before.processes, rule.type: count}, updated_at=clock.now_s())
            change = AutoscaleChange(old_count=old_count, new_count=count, reason=reason, changed_at=after.updated_at)
            await transaction.put(tables.FORMATIONS, name, after)
            transaction.add(
                event_put("scale", app_id, release_id, {"processes": after.processes}),
                event_put(_CHANGE_EVENT, app_id, rule.type, change),
            )
            return True

        return await transact(self._store.raw, scale)

    async def changes(self, rule: AutoscaleRule) -> tuple[AutoscaleChange, ...]:
        """Return a rule's latest changes among the retained events, newest first."""
        items = (await self._store.raw.range(tables.EVENTS.prefix)).items
        newest_first = sorted(items, key=lambda item: -item.mod_revision)
        events = tables.EVENTS.decode_all(newest_first).readable.values()
        return tuple(
            msgspec.convert(event.data, AutoscaleChange)
            for event in events
            if (event.kind, event.app_id, event.object_id) == (_CHANGE_EVENT, rule.app_id, rule.type)
        )[:CHANGES_LISTED_MAX]
