"""Handlers for formations: the desired number of jobs of each process type."""

from __future__ import annotations

from collections import Counter

from controller.model.apps import is_system
from controller.model.endpoints.formations import GET_WAITING_REASONS, LIST_FORMATIONS, SCALE_APP
from controller.model.formations import Formation, Scale
from controller.model.names import is_web
from controller.server.api.endpoints.releases import current_release
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.server.changes.kinds import overrides
from controller.state import ownership, validation
from controller.state.autoscaling.records import AutoscaleRules
from hostd.tables import SUSPENSIONS

endpoints = EndpointGroup()


@endpoints.add(LIST_FORMATIONS)
async def list_formations(request: ApiRequest[None]) -> list[Formation]:
    """List an app's formations."""
    return await request.backend.store.formations(request.app.id)


@endpoints.add(SCALE_APP)
async def scale_app(request: ApiRequest[Scale]) -> Formation:
    """Set the number of jobs of each process type."""
    store, app, scale = request.backend.store, request.app, request.body
    release = (
        await store.confirmed_release(app.id, scale.release_id)
        if scale.release_id
        else await current_release(store, app)
    )
    if release.id == app.release_id:
        await AutoscaleRules(store).check_manual_scale(app, release, scale.processes)
    elif any(scale.processes.values()):
        await store.check_services(app, ownership.services_of([release]))  # It may be from before a rename.
    counts = validation.validate_scale(scale, release, app, {})
    async with request.backend.admission.changing(app, lambda old: old.settled().scaled(release.id, counts), release):
        if release.id == app.release_id:
            formation = await store.scale(app, lambda old_counts: old_counts | counts)
        else:
            formation = await store.set_formation(app.id, release.id, lambda old_counts: old_counts | counts)
    if any(is_web(type) and count for type, count in scale.processes.items()):
        await store.wake(app.id)
    if release.id == app.release_id and not request.is_local:
        await overrides.record_counts(store, app, scale.processes)
    return formation


@endpoints.add(GET_WAITING_REASONS)
async def get_waiting_reasons(request: ApiRequest[None]) -> dict[str, str]:
    """Get the reasons why jobs cannot be placed on a node, by process type."""
    store, app = request.backend.store, request.app
    if is_system(app) or await store.raw.get(SUSPENSIONS.key(app.id)) is None:
        return await store.waiting_reasons(app.id)
    # The scheduler does no work for a suspended app, so it publishes no reasons.
    job_counts = Counter(job.type for job in await request.backend.jobs.list_jobs(app, include_ended=False))
    reason = f"the app is suspended until the cluster's operator runs `hostd resume {app.name}`"
    formations = await store.formations(app.id)
    return {type: reason for item in formations for type, count in item.processes.items() if job_counts[type] < count}
