"""The leader's task that applies the autoscaling rules. It has no timer while no rule applies."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import partial

import msgspec

from controller import tables
from controller.loops.autoscaling.rule import SAMPLE_INTERVAL_S, ScalingHistory, decide
from controller.model.apps import is_system
from controller.model.formations import AutoscaleRule
from controller.state.autoscaling.records import AutoscaleRules
from controller.state.autoscaling.sampling import ASLEEP_REASON, AutoscaledType, LoadSampler, pause_reason
from controller.state.desired import DesiredState
from controller.state.fleet.hosts import HostTracker
from controller.state.load import LoadTracker
from controller.state.store import ControllerStore
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import NotFound
from router.settings import update_policy
from router.tables import POLICIES
from router.types import AppPolicy

log = logging.getLogger(__name__)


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
        self._histories: dict[str, dict[AutoscaleRule, ScalingHistory]] = {}
        self._targets: dict[str, list[AutoscaledType]] = {}
        """By app ID, the process types whose rules are not paused. Their apps are evaluated after every sample."""

    def start(self, supervisor: Supervisor, informers: Informers) -> None:
        """Apply the rules, and have the routers report the load that they need."""
        self._stored_rules, self._policies = informers.of(tables.AUTOSCALE_RULES), informers.of(POLICIES)
        self._queue = supervisor.queue("autoscaler", self._evaluate)
        self._sampling = supervisor.loop("autoscaling samples", self._sample)
        self._desired.subscribe(self._app_changed)
        policy_queue = supervisor.queue("load report policies", self._request_load_reports)
        self._stored_rules.subscribe_owners(policy_queue.add)
        self._policies.subscribe(policy_queue.add)

    def _app_changed(self, app_id: str) -> None:
        if app_id not in self._targets and (self._stored_rules.names_of(app_id) or app_id in self._histories):
            self._queue.add(app_id)

    async def _request_load_reports(self, app_id: str) -> None:
        """Set `reports_load` in an app's policy exactly while one of its rules follows requests."""
        await self._stored_rules.synced.wait()
        await self._policies.synced.wait()
        is_needed = any(rule.metric == "requests" for rule in self._stored_rules.owned_by(app_id).values())
        if is_needed != (self._policies.get(app_id) or AppPolicy()).reports_load:
            await update_policy(self._store.raw, app_id, partial(msgspec.structs.replace, reports_load=is_needed))

    async def _sample(self) -> float | None:
        await self._sampler.read_cpu([target for targets in self._targets.values() for target in targets])
        for app_id in self._targets:
            self._queue.add(app_id)
        return SAMPLE_INTERVAL_S if self._targets else None

    async def _evaluate(self, app_id: str) -> None:
        await self._desired.wait_synced()
        stored_rules = (self._stored_rules.readable.get(name) for name in self._stored_rules.names_of(app_id))
        rules = [] if self._desired.is_held(app_id) else list(filter(None, stored_rules))
        histories = {rule: history for rule, history in self._histories.pop(app_id, {}).items() if rule in rules}
        if rules:
            self._histories[app_id] = histories
        was_sampled = self._targets.pop(app_id, None)
        targets = await self._active_targets(app_id, rules)
        if not targets:
            return
        if not was_sampled and not self._targets:
            self._sampling.wake()
        self._targets[app_id] = targets
        self._sampling.add_after("", SAMPLE_INTERVAL_S)
        for target in targets if was_sampled else ():
            rule, sample = target.rule, self._sampler.sample(target, self._load.reports.values())
            count, reason, history = decide(rule, histories.get(rule, ScalingHistory()), sample)
            if await self._scale(target, count, reason):
                histories[rule] = history

    async def _active_targets(self, app_id: str, rules: Sequence[AutoscaleRule]) -> list[AutoscaledType]:
        """Return the process types whose rules are not paused. Scale those that sleep to their minimum."""
        targets = []
        for rule in rules:
            if (target := await self._resolve(rule)) is None:
                continue
            is_deploying = self._desired.active_deployment(app_id) is not None
            reason = pause_reason(target, is_deploying=is_deploying, is_asleep=app_id in self._desired.asleep_app_ids)
            if not reason:
                targets.append(target)
            elif reason == ASLEEP_REASON:  # An app that is never awake for a whole window must scale down too.
                await self._scale(target, rule.min_count, reason)
        return targets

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
        if app is None or formation is None or is_system(app):
            return None
        try:
            return AutoscaledType(rule, app, await self._store.release(app.id, app.release_id), formation)
        except NotFound:
            return None
