"""Handlers for the autoscaling rules of an app."""

from __future__ import annotations

import asyncio
import dataclasses
from contextlib import suppress

from controller import tables
from controller.model.endpoints.autoscaling import LIST_AUTOSCALE_RULES, REMOVE_AUTOSCALE_RULE, SET_AUTOSCALE_RULE
from controller.model.errors import DeploymentInProgress, ReleaseOutdated
from controller.model.formations import AutoscaleRule, AutoscaleStatus, NewAutoscaleRule
from controller.server.api.endpoints.releases import current_release
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.state.admission.usage import AppFootprint
from controller.state.autoscaling.records import AutoscaleRules, validate_rule
from controller.state.autoscaling.sampling import AutoscaledType, LoadSampler, pause_reason
from router.settings import read_load
from router.tables import SLEEP_STATES

CPU_MEASUREMENT_S = 1.0

endpoints = EndpointGroup()


@endpoints.add(LIST_AUTOSCALE_RULES)
async def list_autoscale_rules(request: ApiRequest[None]) -> list[AutoscaleStatus]:
    """List an app's autoscaling rules, each with the current load and the latest changes."""
    store, app = request.backend.store, request.app
    records, sampler = AutoscaleRules(store), LoadSampler(request.backend.hosts)
    if not (rules := await records.list_rules(app)):
        return []
    release, formation = await current_release(store, app), await store.formation(app.id, app.release_id)
    is_deploying = await tables.DEPLOYMENT_LOCKS.get(store.raw, app.id) is not None
    targets = [AutoscaledType(rule, app, release, formation) for rule in rules]
    sleep_state = await SLEEP_STATES.get(store.raw, app.id)
    is_asleep = sleep_state is not None and sleep_state.phase == "asleep"
    reasons = {
        target.rule: pause_reason(target, is_deploying=is_deploying, is_asleep=is_asleep)
        or await records.unmeasurable_reason(app, release, target.rule)
        for target in targets
    }
    active_targets = [target for target in targets if not reasons[target.rule]]
    if any(target.rule.metric == "cpu" for target in active_targets):
        await sampler.read_cpu(active_targets)
        await asyncio.sleep(CPU_MEASUREMENT_S)
        await sampler.read_cpu(active_targets)
    reports, waiting_reasons = await read_load(store.raw), await store.waiting_reasons(app.id)
    samples = {target.rule: sampler.sample(target, reports) for target in active_targets}
    loads = {rule: s.load / s.serving_count for rule, s in samples.items() if s.is_complete and s.serving_count}
    return [
        AutoscaleStatus(
            rule=target.rule,
            count=formation.processes.get(target.rule.type, 0),
            load_per_job=loads.get(target.rule),
            pause_reason=reasons[target.rule],
            wait_reason=waiting_reasons.get(target.rule.type, ""),
            changes=await records.changes(target.rule),
        )
        for target in targets
    ]


@endpoints.add(SET_AUTOSCALE_RULE)
async def set_autoscale_rule(request: ApiRequest[NewAutoscaleRule]) -> AutoscaleRule:
    """Autoscale a process type. One that is scaled to 0 is started."""
    store, app, type = request.backend.store, request.app, request.http.path["type"]
    release = await current_release(store, app)
    rule = validate_rule(request.body, app, release, type)

    def autoscale(footprint: AppFootprint) -> AppFootprint:
        maxima = {**footprint.autoscale_counts, type: rule.max_count}
        return dataclasses.replace(footprint.scaled(release.id, {type: rule.max_count}), autoscale_counts=maxima)

    async with request.backend.admission.changing(app, autoscale, release):
        await AutoscaleRules(store).put(app, release, type, request.body)
        with suppress(DeploymentInProgress, ReleaseOutdated):  # A deployment also takes the old release's counts to 0.
            await store.scale(app, lambda counts: {type: rule.min_count} | counts)
    return rule


@endpoints.add(REMOVE_AUTOSCALE_RULE)
async def remove_autoscale_rule(request: ApiRequest[None]) -> None:
    """Stop autoscaling a process type. It keeps its number of jobs."""
    await AutoscaleRules(request.backend.store).remove(request.app, request.http.path["type"])
