"""The change that applies a `ConfigPatch` with at most one deployment, whichever leaders work on it."""

from __future__ import annotations

from functools import partial

from controller.model import redaction
from controller.model.app_config import NO_RELEASE
from controller.model.apps import App, AppChange
from controller.model.config_patch import ConfigPatch, LinkEdit, Rollback
from controller.model.deployments import NewDeployment
from controller.model.endpoints.apps import GET_APP, UPDATE_APP
from controller.model.endpoints.deployments import CREATE_DEPLOYMENT
from controller.model.endpoints.releases import GET_RELEASE
from controller.model.endpoints.resources import GET_RESOURCE
from controller.model.endpoints.volumes import RESIZE_VOLUME
from controller.model.permissions import Permission
from controller.model.projects import deployed_project
from controller.model.releases import HIDDEN_VALUE, NewRelease, Release, ReleaseRef
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.engine.records import NewChange
from controller.server.changes.engine.run import ChangeRun, ChangeStep
from controller.server.changes.kinds import edits, overrides, single_app
from controller.server.changes.steps import local_data, operations, volumes
from controller.server.changes.steps.plan import AppDeploy, SettingSteps
from controller.server.changes.steps.settings import ChangeSetting
from controller.state.admission.references import is_resolved, references_of
from controller.state.validation import check_base_release
from discovery.wire.errors import Invalid

KIND = "config"


async def prepare_patch(app: App, patch: ConfigPatch, api: CallerApi) -> NewChange:
    """Check a patch against the app as it is now. Raises what the endpoints that it needs would raise."""
    summary = edits.describe(patch)
    await overrides.check_patch(api.store, app, patch)
    deploy = CREATE_DEPLOYMENT(app.id, body=NewDeployment(release_id=""))
    if patch.link:
        await api.check(UPDATE_APP(app.id, body=AppChange(links=edits.edited_links(app, patch.link))), app)
        if patch.link.variable and patch.link.variable not in await api.store.resource_env(app.id):
            raise Invalid(f"no resource of {app.name} sets {patch.link.variable}", hint="`flynn resource` lists them")
    elif patch.rollback:
        await api.check(deploy, app)
        target = await _rollback_target(api, app.id, patch.rollback)
        check_base_release(ReleaseRef(release_id=target.id, base_id=patch.rollback.base_id), app)
        is_newer = not app.release_id or target.number > (await api.store.release(app.id, app.release_id)).number
        summary = f"{'deploy' if is_newer else 'roll back to'} v{target.number}"
    else:
        if patch.redeploy and patch.redeploy.resource:
            await api.send(GET_RESOURCE(patch.redeploy.resource))
        _, new = await _edit(api, app, patch)
        if patch.volume_size:
            await api.check(RESIZE_VOLUME(app.id, patch.volume_size.name, body=patch.volume_size.resize), app)
        if new and new.artifact_ids:
            await api.check(deploy, app)
        if new:
            await api.check_release(app, new, {})
    return NewChange(summary=summary, input=patch, app=app, is_one_step=True)


async def run_patch(run: ChangeRun) -> None:
    await run.perform(run.change.app, [ChangeStep(run.change.summary, partial(_apply, run, run.input(ConfigPatch)))])


async def _apply(run: ChangeRun, patch: ConfigPatch) -> None:
    if patch.redeploy and patch.redeploy.resource:
        await operations.wait_until_ready(run, run.change.app_id, patch.redeploy.resource)
    if patch.volume_size:
        await volumes.resize_volume(run, run.change.app_id, patch.volume_size.name, patch.volume_size.resize)
    if patch.volume and patch.volume.source_job_id:
        await run.remember(local_data.SOURCE_JOB_KEY, patch.volume.source_job_id)
    if patch.link:
        await _save_link(run, patch.link)
    elif patch.rollback:
        await _roll_back(run, patch.rollback)
    else:
        await deploy_edits(run, run.change.app_id, patch)
    for line in edits.closing_lines(App(id=run.change.app_id, name=run.change.app), patch):
        run.print(line)


async def _edit(api: CallerApi, app: App, patch: ConfigPatch) -> tuple[Release, NewRelease | None]:
    """Return the current release and its replacement."""
    current = await api.store.release(app.id, app.release_id) if app.release_id else NO_RELEASE
    resource_env = await api.store.resource_env(app.id) if patch.env else {}
    if not await api.can(Permission.SECRET_READ, app):  # "Nothing to change" must not confirm a guessed value.
        current, resource_env = redaction.redacted(current), dict.fromkeys(resource_env, HIDDEN_VALUE)
    return current, edits.edited_release(app, current, resource_env, patch)


async def deploy_edits(run: ChangeRun, app_id: str, patch: ConfigPatch) -> None:
    """Deploy the release that a patch makes of an app's current one, once per change."""
    app = await AppDeploy.load(run, app_id)
    app.cause = run.change.summary
    if app.target is None:
        current, app.target = await _edit(run.api, app.app, patch)
        if app.target and patch.redeploy:
            run.print(f"Restarting {app.app.name}")
            values = await run.api.store.resource_env(app_id) | (current.referenced_values or {})
            for name, text in sorted(references_of(app.target)):
                if not is_resolved(text, values):
                    run.print(f"Warning: {name} contains {text}, which no resource provides now", is_notice=True)
    if app.target:
        await _deploy_patched(run, app, patch)
    elif not patch.redeploy and not patch.volume_size:
        await overrides.record_patch(run.api.store, app.app, patch)  # The user may have set the file's own value.
        run.print("nothing to change")


async def _deploy_patched(run: ChangeRun, app: AppDeploy, patch: ConfigPatch) -> None:
    """Deploy an app's target. In a compose project, record the patch's overrides once its release is sure to stay."""

    async def record(run: ChangeRun) -> None:
        await overrides.record_patch(run.api.store, app.app, patch)

    if deployed_project(app.app):
        app.settings = SettingSteps(finishing=[ChangeSetting(app=app.app, action=record)])
    await single_app.deploy_release(run, app)


async def renew_release(run: ChangeRun, app_id: str) -> None:
    """Deploy a copy of an app's current release, which gets the current values of its references."""
    app = await AppDeploy.load(run, app_id)
    app.cause = run.change.summary
    if app.target is None:
        old = await run.api.store.release(app_id, app.app.release_id)
        app.target = NewRelease(artifact_ids=old.artifact_ids, env=old.env, processes=old.processes, meta=old.meta)
    await single_app.deploy_release(run, app)


async def _save_link(run: ChangeRun, edit: LinkEdit) -> None:
    app = await run.api.send(GET_APP(run.change.app_id))
    exists = any((link.hostname, link.port) == (edit.hostname, edit.port) for link in app.links or ())
    if exists or not edit.removes:
        await run.api.send(UPDATE_APP(app.id, body=AppChange(links=edits.edited_links(app, edit))))


async def _rollback_target(api: CallerApi, app_id: str, rollback: Rollback) -> Release:
    return await api.send(GET_RELEASE(app_id, rollback.release_id, query=operations.WITHOUT_SECRETS))


async def _roll_back(run: ChangeRun, rollback: Rollback) -> None:
    app = await AppDeploy.load(run, run.change.app_id)
    if app.target is None:
        target = await _rollback_target(run.api, app.app.id, rollback)
        check_base_release(ReleaseRef(release_id=target.id, base_id=rollback.base_id), app.app)
        app.target = await run.api.store.release(app.app.id, target.id)
    await _deploy_patched(run, app, ConfigPatch(rollback=rollback))
