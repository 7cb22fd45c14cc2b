"""Endpoints for an app's whole configuration."""

from __future__ import annotations

from functools import partial

from controller.model.app_config import AppConfig, ApplyRequest, PlanSummary
from controller.model.apps import check_changeable
from controller.model.changes import Change
from controller.model.endpoints.app_config import APPLY_CONFIG, EXPORT_CONFIG, PLAN_CONFIG
from controller.model.errors import AppSuspended
from controller.model.redaction import has_hidden_values, hidden_values_error
from controller.server.api.endpoints.changes import submit
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.server.changes.kinds.appconfig import apply
from controller.server.changes.kinds.appconfig.diff import without_secrets
from controller.server.changes.kinds.appconfig.reading import read_snapshot
from controller.server.changes.kinds.appconfig.snapshot import exported_config
from discovery.wire.errors import Forbidden

endpoints = EndpointGroup()


@endpoints.add(EXPORT_CONFIG)
async def export_config(request: ApiRequest[None]) -> AppConfig:
    """Get an app's whole configuration. This fails if a part of it may be unreadable."""
    check_changeable(request.app)
    await request.backend.provisioner.require_readable_routes(request.app)
    snapshot = await read_snapshot(request.as_caller(), request.app.id)
    if request.is_masked or not request.http.query_flag("secrets"):
        return without_secrets(exported_config(snapshot))
    if has_hidden_values(snapshot.release):
        raise hidden_values_error(request.app.name)
    return exported_config(snapshot)


@endpoints.add(PLAN_CONFIG)
async def plan_config(request: ApiRequest[ApplyRequest]) -> PlanSummary:
    """Validate a configuration and list its differences from the app's, without changing anything."""
    request.audit.kind = "read"
    api = request.as_caller()
    plan = await apply.plan_request(api, request.body)
    denial = None
    try:
        if plan.changes:
            await apply.check_plan(api, plan, team=request.body.team)
    except (Forbidden, AppSuspended) as error:  # A viewer may compare a file with the app.
        if error.retry:
            raise
        denial = error.to_body()
    return PlanSummary(
        app=plan.target.name,
        changes=tuple(plan.changes),
        notes=tuple(plan.notes),
        needs_upload=plan.needs_upload,
        denial=denial,
    )


@endpoints.add(APPLY_CONFIG)
async def apply_config(request: ApiRequest[ApplyRequest]) -> Change:
    """Start a change that applies a whole configuration, and creates its app if necessary."""
    return await submit(request, apply.KIND, request.body.request_id, partial(apply.prepare_apply, request.body))
