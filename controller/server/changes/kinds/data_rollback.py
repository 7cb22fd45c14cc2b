"""The change that rolls back the code of one or more apps with their data, or only the data to a time."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from msgspec import UNSET
from msgspec.structs import replace

from controller.model.apps import App
from controller.model.deployments import NewDeployment
from controller.model.endpoints.apps import GET_APP
from controller.model.endpoints.deployments import CREATE_DEPLOYMENT
from controller.model.endpoints.releases import PLAN_DATA_ROLLBACK
from controller.model.endpoints.resources import GET_RESOURCE
from controller.model.errors import ChangeFailed
from controller.model.permissions import Permission
from controller.model.resources import RETENTION_S, format_time
from controller.model.restore_points import AppRewind, DataRollbackPlan, NewDataRollback
from controller.server.changes.engine import locks
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.engine.records import NewChange
from controller.server.changes.engine.run import ChangeRun, ChangeStep
from controller.server.changes.steps import operations
from controller.server.data_rollbacks import DataRollbacks
from controller.server.restore_points import kept_migrations_of
from controller.state import stopped_apps
from discovery.text import join_first
from discovery.wire.errors import Conflict, Forbidden, ServiceError

_NAMES_MAX = 10


async def plan_rollback(rollbacks: DataRollbacks, app: App, new: NewDataRollback, api: CallerApi) -> DataRollbackPlan:
    """Plan a rollback. Raises `Forbidden` unless the caller has the right to it on each affected app."""
    return await rollbacks.plan(app, new, partial(_check_access, api))


async def _check_access(api: CallerApi, app: App) -> None:
    if not await api.can(Permission.APP_READ, app):  # The usual refusal would name the app.
        hint = "this needs the admin role on each app of the deploy, and on each app that uses its databases"
        raise Forbidden("the rollback also affects an app to which you have no access", hint=hint)
    await api.authorize(PLAN_DATA_ROLLBACK(app.id, body=NewDataRollback()), app)


async def prepare_rollback(rollbacks: DataRollbacks, app: App, new: NewDataRollback, api: CallerApi) -> NewChange:
    """Plan and authorize a rollback. The plan is the input of the change, so that it does only what was confirmed."""
    plan = await plan_rollback(rollbacks, app, new, api)
    if new.plan_digest not in (UNSET, plan.digest):
        raise Conflict("the plan has changed since it was shown", hint="review the new plan, and confirm that")
    await _authorize(rollbacks, api, plan)
    if not plan.other_apps:
        only_app = await api.store.app(plan.app_ids[0])  # For the source app of a project, this is a service.
        # During an update, a leader of release 1.1.0 would refuse the field `apps`.
        stored_plan = plan if plan.keeps_code else replace(plan, apps=UNSET)
        return NewChange(summary=_summary(plan), input=stored_plan, app=only_app)
    if unknown_names := [item.name for item in plan.other_apps if item.app_id not in (new.app_ids or ())]:
        raise Conflict(
            f"the rollback also affects {join_first(unknown_names, _NAMES_MAX)}, which the request has not confirmed",
            hint="repeat the command to see the whole plan; a `flynn` before 1.2 cannot show it, so update that first",
        )
    # Every viewer of a change's app can read its output, which here has the names and the logs of other apps. This
    # change therefore has no app, so that only its submitter and the roles on the whole cluster can read it.
    return NewChange(summary=_summary(plan), input=plan, queues=tuple(plan.app_ids))


def _summary(plan: DataRollbackPlan) -> str:
    if plan.target_at:
        return f"restore the data to {format_time(plan.target_at)}"
    if plan.keeps_code:
        return "return to the data from before the last restore"
    if plan.other_apps:
        return f"roll back {len(plan.app_ids)} apps with data"
    return f"roll back to v{plan.number} with data"


async def _authorize(rollbacks: DataRollbacks, api: CallerApi, plan: DataRollbackPlan) -> None:
    """Check the right to switch each app's databases, and the right to deploy it."""
    apps = await rollbacks.accessible_apps(partial(_check_access, api), plan.app_ids)
    for item in plan.deployed_apps:
        if app := apps.get(item.app_id):
            await api.check(CREATE_DEPLOYMENT(app.id, body=NewDeployment(release_id=item.release_id)), app)


async def run_rollback(rollbacks: DataRollbacks, run: ChangeRun) -> None:
    """Carry out one attempt."""
    plan = await _read_plan(run)
    # The label of a single app's release is that of release 1.1.0, which may have started this change.
    release_ids = {
        item.app_id: run.derived_id(f"release {item.app_id}" if plan.other_apps else "release")
        for item in plan.deployed_apps
    }
    name = (await run.api.send(GET_APP(plan.app_ids[0]))).name
    if plan.other_apps:
        description = f"switch it and {len(plan.other_apps)} more apps to the restored data"
    elif plan.keeps_code:
        description = "switch to the restored data"
    else:
        description = f"switch to v{plan.number} and its data"
    if await rollbacks.has_switched(release_ids):
        run.expect(name, [])
    else:
        run.expect(name, [description])
        await _restore(rollbacks, run, plan)
        await run.perform(name, [ChangeStep(description, partial(_switch, rollbacks, run, plan, release_ids))])

    for item in plan.deployed_apps:
        await stopped_apps.start_app(run.api.store, item.app_id, run.change.id)
        release = await run.api.store.release(item.app_id, release_ids[item.app_id])
        subject = f"{item.name} " if plan.other_apps else ""
        run.print(f"Switched {subject}to v{release.number}: the code of v{item.number} with the restored data")
    previous_code = "the previous code" if plan.other_apps else f"v{plan.base_number}"
    previous_state = "it" if plan.keeps_code else f"it and to {previous_code}"
    advice = (
        f"The replaced data is kept for {RETENTION_S / 86400:g} days. To switch back to {previous_state}, "
        f"run: flynn -a {name} release rollback --undo"
    )
    run.print(advice)
    for item in plan.deployed_apps:
        try:
            await _wait_until_serving(run, item.app_id, release_ids[item.app_id])
        except ServiceError as error:
            if not error.retry:
                state = f"The code of {item.name} v{item.number} and the restored data remain current."
                error.hint = "\n".join(filter(None, [error.hint, state, advice]))
            raise
    await _check_result(run, plan, release_ids)
    if plan.keeps_code:
        run.print("Restored the data. The code is unchanged.")
        return
    result = f"{len(plan.app_ids)} apps" if plan.other_apps else f"to v{plan.number}"
    run.print(f"Rolled back {result} with data")
    # A rollback goes back only one deploy by default, because every further one loses more writes.
    if not plan.is_undo and await kept_migrations_of(run.api.store.raw, plan.app_ids):
        command = f"flynn -a {name} release rollback --with-data"
        notice = f"An earlier failed deploy has also migrated this data. To undo that too, run `{command}` again."
        run.print(notice, is_notice=True)


async def _read_plan(run: ChangeRun) -> DataRollbackPlan:
    """Return the plan with its `apps`, which the input of a change of one app omits."""
    plan = run.input(DataRollbackPlan)
    if plan.apps:
        return plan
    app = await run.api.send(GET_APP(run.change.app_id))
    rewind = AppRewind(
        app_id=app.id,
        name=app.name,
        base_id=plan.base_id,
        base_number=plan.base_number,
        release_id=plan.release_id,
        number=plan.number,
    )
    return replace(plan, apps=(rewind,))


async def _check_result(run: ChangeRun, plan: DataRollbackPlan, release_ids: Mapping[str, str]) -> None:
    """Check that the planned code runs on the restored databases. Their restores have checked the WAL position."""
    store = run.api.store
    for item in plan.deployed_apps:
        app = await run.api.send(GET_APP(item.app_id))
        release = await store.release(app.id, release_ids[app.id])
        planned = await store.release(app.id, item.release_id)
        if app.release_id != release.id or release.all_artifact_ids != planned.all_artifact_ids:
            raise ChangeFailed(f"{app.name} was changed during the rollback", hint="see `flynn history`")
    for database in plan.databases:
        resource = await run.api.send(GET_RESOURCE(database.resource))
        if database.variable not in resource.attachments.values() or resource.state == "removed":
            raise ChangeFailed(f"{resource.name} was changed during the rollback", hint="see `flynn history`")


async def _restore(rollbacks: DataRollbacks, run: ChangeRun, plan: DataRollbackPlan) -> None:
    await _authorize(rollbacks, run.api, plan)
    names = await rollbacks.restore(plan, run.change.id)
    for item in plan.databases:
        action = f"Starting {item.kept_resource}, which is" if plan.is_undo else "Restoring"
        run.print(f"{action} {item.resource} as of {format_time(item.since_at)}, beside its current data")
    try:
        for name in names:
            await operations.wait_until_ready(run, run.change.app_id, name)
            if notice := not plan.is_undo and (await run.api.send(GET_RESOURCE(name))).copy_notice:
                run.print(notice, is_notice=True)
        await operations.once_restorable(run, partial(rollbacks.secure, plan, names))
    except ChangeFailed as error:
        copy = "the replaced data stays attached as a spare copy" if plan.is_undo else "the copy is deleted"
        error.hint = f"the code and the data are unchanged, and {copy}; see `flynn history`"
        raise


async def _switch(
    rollbacks: DataRollbacks, run: ChangeRun, plan: DataRollbackPlan, release_ids: Mapping[str, str]
) -> None:
    api = run.api
    for app_id in plan.app_ids:
        await locks.wait_until_idle(run, app_id)
    await _authorize(rollbacks, api, plan)  # The restore may have taken hours.
    await rollbacks.check_bases(plan)
    releases = await rollbacks.create_releases(plan, release_ids)
    if plan.other_apps:
        await _stop_apps(run, plan)
    api.writes.count += 1  # If the call is interrupted, the report must not say that nothing has changed.
    try:
        await rollbacks.switch(plan, run.change.id, releases)
    except ServiceError as error:
        if not await rollbacks.has_switched(release_ids):  # An earlier attempt's write may be applied late.
            if error.http_status < 500:  # The switch was refused, so it is certain that it wrote nothing.
                api.writes.count -= 1
            raise


async def _stop_apps(run: ChangeRun, plan: DataRollbackPlan) -> None:
    """Stop all apps, and wait until their jobs have ended. If the change ends early, the leader starts them again."""
    store = run.api.store
    run.print(f"Stopping {join_first([item.name for item in plan.deployed_apps], _NAMES_MAX)} for the switch")
    for item in plan.deployed_apps:
        await stopped_apps.stop_app(store, item.app_id, run.change.id)
    for item in plan.deployed_apps:
        app = await run.api.send(GET_APP(item.app_id))
        release = await store.release(app.id, app.release_id)
        await operations.wait_for_jobs(run, release, dict.fromkeys(release.processes, 0), app.deploy_timeout_s)


async def _wait_until_serving(run: ChangeRun, app_id: str, release_id: str) -> None:
    app = await run.api.send(GET_APP(app_id))
    counts = (await run.api.store.formation(app.id, release_id)).processes
    if app.release_id != release_id or not counts:
        run.print(f"No processes of this release of {app.name} are running", is_notice=True)
        return
    await run.api.store.wake(app.id)
    await operations.wait_for_jobs(run, await run.api.store.release(app.id, release_id), counts, app.deploy_timeout_s)
    probe = await operations.probe_app(run, app.id)
    if probe.problem:
        raise await operations.not_serving(run.api, app.name, probe.problem, probe.status)
