"""The leader's task that applies the autoscaling rules. It has no timer while there are no rules."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Sequence
from functools import partial

import msgspec

from controller.edge.autoscaling.records import AutoscaleRules, unscalable_reason
from controller.edge.autoscaling.rule import SAMPLE_INTERVAL_S, ScalingHistory, decide
from controller.edge.autoscaling.sampling import AutoscaledType, LoadSampler
from controller.edge.load import LoadTracker
from controller.scheduler.desired import DesiredState
from controller.scheduler.hosts import HostTracker
from controller.state import validation
from controller.state.store import ControllerStore
from controller.types import AutoscaleRule, is_web
from discovery.wire import clock
from discovery.wire.errors import NotFound, ServiceError
from router.client import POLICIES_PREFIX, update_policy
from router.types import AppPolicy

log = logging.getLogger(__name__)
ASLEEP_REASON = "the app is asleep"
POLICY_CHECK_INTERVAL_S = 60.0
"""How often `reports_load` is checked although no rule has changed, because a restore can replace an app's policy."""


def pause_reason(target: AutoscaledType, *, is_deploying: bool, is_asleep: bool) -> str:
    """Return why a rule is not being applied, or an empty string if it is."""
    type = target.rule.type
    if is_deploying:
        return "a deployment is in progress"
    if reason := unscalable_reason(target.release, type):
        return reason
    if not target.formation.processes.get(type):
        return f"it is scaled to 0; resume with `flynn scale {type}={target.rule.min_count}`"
    return ASLEEP_REASON if is_asleep and is_web(type) else ""


class Autoscaler:
    """Sample the load of each autoscaled process type, and change its count as `rule.decide` says.

    The history is kept only in memory. A new leader therefore waits for a whole window before it scales down.
    """

    def __init__(self, store: ControllerStore, desired: DesiredState, hosts: HostTracker, load: LoadTracker) -> None:
        self._store = store
        self._rules = AutoscaleRules(store)
        self._desired = desired
        self._load = load
        self._sampler = LoadSampler(hosts)
        self._histories: dict[AutoscaleRule, ScalingHistory] = {}
        self._reporting_app_ids: set[str] | None = None
        self._next_policy_check_s = 0.0

    async def run(self) -> None:
        """Apply the rules until cancelled."""
        while True:
            await self._desired.notifier.wait_until(self._has_work, math.inf)
            rules = list(self._desired.autoscale_rules.values())
            try:
                await self._request_load_reports({rule.app_id for rule in rules if rule.metric == "requests"})
                await self._evaluate(rules)
            except ServiceError as error:
                log.warning("failed to autoscale, will retry: %s", error.message)
            except Exception:
                log.exception("unexpected error while autoscaling")
            await asyncio.sleep(SAMPLE_INTERVAL_S)

    def _has_work(self) -> bool:
        is_cleaned_up = self._reporting_app_ids == set() and not self._histories
        return self._desired.is_current and (bool(self._desired.autoscale_rules) or not is_cleaned_up)

    async def _request_load_reports(self, app_ids: set[str]) -> None:
        """Set `reports_load` in the policies of exactly these apps."""
        if app_ids == self._reporting_app_ids and clock.monotonic_s() < self._next_policy_check_s:
            return
        self._reporting_app_ids = None
        reporting_ids = set()
        for item in (await self._store.raw.range(POLICIES_PREFIX)).items:
            app_id = item.key.removeprefix(POLICIES_PREFIX)
            try:
                if msgspec.json.decode(item.value, type=AppPolicy).reports_load:
                    reporting_ids.add(app_id)
            except (msgspec.MsgspecError, UnicodeDecodeError) as error:
                log.warning("ignoring malformed policy %s: %s", item.key, error)
                reporting_ids |= {app_id} & app_ids
        for app_id in app_ids ^ reporting_ids:
            change = partial(msgspec.structs.replace, reports_load=app_id in app_ids)
            await update_policy(self._store.raw, app_id, change)
        self._reporting_app_ids, self._next_policy_check_s = app_ids, clock.monotonic_s() + POLICY_CHECK_INTERVAL_S

    async def _evaluate(self, rules: Sequence[AutoscaleRule]) -> None:
        self._histories = {rule: self._histories[rule] for rule in rules if rule in self._histories}
        deploying_ids = {deployment.app_id for deployment in self._desired.active_deployments()}
        targets = []
        for rule in rules:
            if (target := await self._resolve(rule)) is None:
                continue
            is_asleep = rule.app_id in self._desired.asleep_app_ids
            reason = pause_reason(target, is_deploying=rule.app_id in deploying_ids, is_asleep=is_asleep)
            if not reason:
                targets.append(target)
            elif reason == ASLEEP_REASON:  # An app that is never awake for a whole window must scale down too.
                await self._scale(target, rule.min_count, reason)
        await self._sampler.read_cpu(targets)
        for target in targets:
            rule, sample = target.rule, self._sampler.sample(target, self._load.reports.values())
            count, reason, history = decide(rule, self._histories.get(rule, ScalingHistory()), sample)
            if await self._scale(target, count, reason):
                self._histories[rule] = history

    async def _scale(self, target: AutoscaledType, count: int, reason: str) -> bool:
        """Ensure a count. Return `False` if a concurrent change has made the decision obsolete."""
        rule, old_count = target.rule, target.formation.processes[target.rule.type]
        if count != old_count:
            if not await self._rules.apply(rule, target.release.id, old_count, count, reason):
                return False
            log.info("scaled %s of %s from %d to %d: %s", rule.type, target.app.name, old_count, count, reason)
        return True

    async def _resolve(self, rule: AutoscaleRule) -> AutoscaledType | None:
        app = self._desired.apps.get(rule.app_id)
        formation = self._desired.formations.get(f"{app.id}/{app.release_id}") if app else None
        if app is None or formation is None or validation.is_system(app):
            return None
        try:
            return AutoscaledType(rule, app, await self._store.release(app.id, app.release_id), formation)
        except NotFound:
            return None
