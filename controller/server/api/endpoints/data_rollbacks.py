"""Handlers that roll back an app's code together with its data. Their code is loaded on first use, to save memory."""

from __future__ import annotations

from functools import partial

from controller.model.changes import Change
from controller.model.endpoints.releases import KEEP_MIGRATED_DATA, PLAN_DATA_ROLLBACK, ROLL_BACK_DATA
from controller.model.restore_points import DATA_ROLLBACK_KIND, DataRollbackPlan, NewDataRollback
from controller.server.api.endpoints.changes import submit
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.server.restore_points import end_kept_migration

endpoints = EndpointGroup()


@endpoints.add(PLAN_DATA_ROLLBACK)
async def plan_data_rollback(request: ApiRequest[NewDataRollback]) -> DataRollbackPlan:
    """Show what a rollback with data would restore and lose."""
    from controller.server.changes.kinds.data_rollback import plan_rollback

    return await plan_rollback(request.backend.data_rollbacks, request.app, request.body, request.as_caller())


@endpoints.add(ROLL_BACK_DATA)
async def roll_back_data(request: ApiRequest[NewDataRollback]) -> Change:
    """Start a change that returns code and data to a restore point, or data to a time, in all affected apps."""
    from controller.server.changes.kinds.data_rollback import prepare_rollback

    request.check_stored_bytes(is_recovery=True)
    prepare = partial(prepare_rollback, request.backend.data_rollbacks, request.app, request.body)
    change = await submit(request, DATA_ROLLBACK_KIND, request.body.request_id, prepare)
    request.audit.app = request.app  # A change of several apps belongs to none of them.
    return change


@endpoints.add(KEEP_MIGRATED_DATA)
async def keep_migrated_data(request: ApiRequest[None]) -> None:
    """End the problem `migration-kept` that concerns an app, if any. The data and the restore points stay."""
    await end_kept_migration(request.backend.store, [request.app.id])
