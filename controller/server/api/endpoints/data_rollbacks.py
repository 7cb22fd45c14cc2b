"""Handlers that roll back an app's code together with its data. Their code is loaded on first use, to save memory."""

from __future__ import annotations

from functools import partial

from controller.model.changes import Change
from controller.model.endpoints.releases import PLAN_DATA_ROLLBACK, ROLL_BACK_DATA
from controller.model.restore_points import DATA_ROLLBACK_KIND, DataRollbackPlan, NewDataRollback
from controller.server.api.endpoints.changes import submit
from controller.server.api.routing import ApiRequest, EndpointGroup

endpoints = EndpointGroup()


@endpoints.add(PLAN_DATA_ROLLBACK)
async def plan_data_rollback(request: ApiRequest[NewDataRollback]) -> DataRollbackPlan:
    """Show what a rollback with data would restore and lose."""
    return await request.backend.data_rollbacks.plan(request.app, request.body)


@endpoints.add(ROLL_BACK_DATA)
async def roll_back_data(request: ApiRequest[NewDataRollback]) -> Change:
    """Start a change that returns an app's code and PostgreSQL data to a restore point."""
    from controller.server.changes.kinds.data_rollback import prepare_rollback

    request.check_stored_bytes(is_recovery=True)
    prepare = partial(prepare_rollback, request.backend.data_rollbacks, request.app, request.body)
    return await submit(request, DATA_ROLLBACK_KIND, request.body.request_id, prepare)
