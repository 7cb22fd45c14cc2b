"""The change that rolls back an app's code together with its PostgreSQL data."""

from __future__ import annotations

from functools import partial

from controller.model.apps import App
from controller.model.deployments import NewDeployment
from controller.model.endpoints.apps import GET_APP
from controller.model.endpoints.deployments import CREATE_DEPLOYMENT
from controller.model.endpoints.resources import ATTACH_RESOURCE, GET_RESOURCE
from controller.model.errors import ChangeFailed
from controller.model.resources import RETENTION_S, NewAttachment, format_time
from controller.model.restore_points import DataRollbackPlan, NewDataRollback
from controller.server.changes.engine import locks
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.engine.records import NewChange
from controller.server.changes.engine.run import ChangeRun, ChangeStep
from controller.server.changes.steps import operations
from controller.server.data_rollbacks import DataRollbacks
from discovery.wire.errors import ServiceError


async def prepare_rollback(rollbacks: DataRollbacks, app: App, new: NewDataRollback, api: CallerApi) -> NewChange:
    """Plan and authorize a rollback. The plan is the input of the change, so that it does only what was confirmed."""
    plan = await rollbacks.plan(app, new)
    await _authorize(api, app, plan)
    return NewChange(summary=f"roll back to v{plan.number} with data", input=plan, app=app)


async def _authorize(api: CallerApi, app: App, plan: DataRollbackPlan) -> None:
    """No endpoint does what the switch does, so check the calls that would have the same effect."""
    await api.check(CREATE_DEPLOYMENT(app.id, body=NewDeployment(release_id=plan.release_id)), app)
    for item in plan.databases:
        await api.check(ATTACH_RESOURCE(app.id, item.resource, body=NewAttachment(variable=item.variable)), app)


async def run_rollback(rollbacks: DataRollbacks, run: ChangeRun) -> None:
    plan, release_id = run.input(DataRollbackPlan), run.derived_id("release")
    app, description = await run.api.send(GET_APP(run.change.app_id)), f"switch to v{plan.number} and its data"
    if await rollbacks.has_switched(app.id, release_id):
        run.expect(app.name, [])
    else:
        run.expect(app.name, [description])
        await _restore(rollbacks, run, app, plan)
        await run.perform(app.name, [ChangeStep(description, partial(_switch, rollbacks, run, plan, release_id))])
    release = await run.api.store.release(app.id, release_id)
    run.print(f"Switched to v{release.number}: the code of v{plan.number} with the restored data")
    advice = (
        f"The replaced data is kept for {RETENTION_S / 86400:g} days. To switch back to it and to v{plan.base_number}, "
        f"run: flynn -a {app.name} release rollback --undo"
    )
    run.print(advice)
    try:
        await _wait_until_serving(run, release_id)
    except ServiceError as error:
        if not error.retry:
            state = f"The code of v{plan.number} and the restored data remain current."
            error.hint = "\n".join(filter(None, [error.hint, state, advice]))
        raise
    await _check_result(run, plan, release_id)
    run.print(f"Rolled back to v{plan.number} with data")


async def _check_result(run: ChangeRun, plan: DataRollbackPlan, release_id: str) -> None:
    """Check that the planned code runs on the restored databases. Their restores have checked the WAL position."""
    store, app = run.api.store, await run.api.send(GET_APP(run.change.app_id))
    release, planned = await store.release(app.id, release_id), await store.release(app.id, plan.release_id)
    is_as_planned = app.release_id == release_id and release.all_artifact_ids == planned.all_artifact_ids
    for item in plan.databases:
        resource = await run.api.send(GET_RESOURCE(item.resource))
        is_as_planned &= resource.attachments.get(app.name) == item.variable and resource.state != "removed"
    if not is_as_planned:
        raise ChangeFailed(f"{app.name} was changed during the rollback", hint="see `flynn history`")


async def _restore(rollbacks: DataRollbacks, run: ChangeRun, app: App, plan: DataRollbackPlan) -> None:
    await _authorize(run.api, app, plan)
    names = await rollbacks.restore(app, plan, run.change.id)
    for item in plan.databases:
        action = f"Starting {item.kept_resource}, which is" if plan.is_undo else "Restoring"
        run.print(f"{action} {item.resource} as of {format_time(item.since_at)}, beside its current data")
    try:
        for name in names:
            await operations.wait_until_ready(run, app.id, name)
            if notice := not plan.is_undo and (await run.api.send(GET_RESOURCE(name))).copy_notice:
                run.print(notice, is_notice=True)
        await operations.once_restorable(run, partial(rollbacks.secure, plan, names))
    except ChangeFailed as error:
        copy = "the replaced data stays attached as a spare copy" if plan.is_undo else "the copy is deleted"
        error.hint = f"the app and its data are unchanged, and {copy}; see `flynn pg backups`"
        raise


async def _switch(rollbacks: DataRollbacks, run: ChangeRun, plan: DataRollbackPlan, release_id: str) -> None:
    api, app_id = run.api, run.change.app_id
    await locks.wait_for_deployment(run, app_id)
    app = await api.send(GET_APP(app_id))
    await _authorize(api, app, plan)  # The restore may have taken hours.
    api.write_count += 1  # If the call is interrupted, the report must not say that nothing has changed.
    try:
        await rollbacks.switch(app, plan, run.change.id, release_id)
    except ServiceError as error:
        if not await rollbacks.has_switched(app_id, release_id):  # An earlier attempt's write may be applied late.
            api.write_count -= error.http_status < 500
            raise


async def _wait_until_serving(run: ChangeRun, release_id: str) -> None:
    app = await run.api.send(GET_APP(run.change.app_id))
    counts = (await run.api.store.formation(app.id, release_id)).processes
    if app.release_id != release_id or not counts:
        run.print("No processes of this release are running", is_notice=True)
        return
    await run.api.store.wake(app.id)
    await operations.wait_for_jobs(run, await run.api.store.release(app.id, release_id), counts, app.deploy_timeout_s)
    probe = await operations.probe_app(run, app.id)
    if probe.problem:
        raise await operations.not_serving(run.api, app.name, probe.problem, probe.status)
