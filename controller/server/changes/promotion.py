"""The change that deploys the code of another app's release."""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from controller import tables
from controller.model import release_history
from controller.model.app_config import NO_RELEASE
from controller.model.apps import COMPOSE_PROJECT_META_KEY, App
from controller.model.deployments import NewDeployment
from controller.model.endpoints.apps import GET_APP
from controller.model.endpoints.deployments import CREATE_DEPLOYMENT, LIST_DEPLOYMENTS
from controller.model.endpoints.jobs import LIST_JOBS
from controller.model.errors import DeploymentInProgress, NoRelease, ReleaseOutdated
from controller.model.permissions import Permission
from controller.model.promotion import NewPromotion, promoted_release
from controller.model.releases import RELEASE_PROCESS, NewRelease, Release, initial_counts
from controller.server.changes import operations
from controller.server.changes.caller import CallerApi
from controller.server.changes.records import NewChange
from controller.server.changes.rehearsal import rehearse
from controller.server.changes.run import ChangeRun, ChangeStep
from controller.state.forks import ForkService
from controller.state.rehearsals import needs_rehearsal
from discovery.wire.errors import Conflict, Forbidden, Invalid

_BASE_KEY = "base release"


async def prepare_promotion(app: App, request: NewPromotion, api: CallerApi) -> NewChange:
    """Check a request. The change names its source by IDs, so that a later rename or deploy does not affect it."""
    source_app, source = await _source(api, app, request)
    await api.check_release(app, _new_release(source_app, source, app, await _current(api, app)), {})
    pinned = replace(request, source=source_app.id, release_id=source.id)
    return NewChange(summary=f"promote {source_app.name} v{source.number}", input=pinned, app=app)


async def _source(api: CallerApi, target: App, request: NewPromotion) -> tuple[App, Release]:
    app = await api.send(GET_APP(request.source))
    if not (await api.can(Permission.SECRET_READ, app) and await api.can(Permission.RELEASE_CREATE, app)):
        hint = "this needs the deployer role on it with access to its secrets, because its code can contain them"
        raise Forbidden(f"you may not promote the code of {app.name}", hint=hint)
    if app.id == target.id:
        raise Invalid(f"{app.name} cannot be promoted to itself", hint="name two different apps")
    release = await api.store.release(app.id, request.release_id)
    if not release.artifact_ids:
        raise NoRelease(f"v{release.number} of {app.name} has no code", hint=f"deploy {app.name} first")
    if COMPOSE_PROJECT_META_KEY in app.meta | target.meta or release.all_artifact_ids != release.artifact_ids:
        message = "apps of a compose project, and apps with several images, cannot be promoted"
        raise Invalid(message, hint=f"deploy the same images to {target.name} instead")
    return app, release


async def _current(api: CallerApi, app: App) -> Release:
    return await api.store.release(app.id, app.release_id) if app.release_id else NO_RELEASE


def _new_release(source_app: App, source: Release, app: App, current: Release) -> NewRelease:
    new = promoted_release(source_app.name, source, app, current)
    if not new.processes.keys() - {RELEASE_PROCESS}:
        hint = f"the commands of {source_app.name} are its own settings; set those of {app.name} with `flynn apply`"
        raise Invalid(f"{app.name} would have nothing to run", hint=hint)
    return new


async def run_promotion(run: ChangeRun, forks: ForkService) -> None:
    await run.perform(run.change.app, [ChangeStep(run.change.summary, partial(_promote, run, forks))])


async def _promote(run: ChangeRun, forks: ForkService) -> None:
    api, app_id, release_id = run.api, run.change.app_id, run.derived_id("release")
    deployments = await api.send(LIST_DEPLOYMENTS(app_id)) if run.is_resumed else []
    deployment = next((item for item in deployments if item.new_release_id == release_id), None)
    if deployment is None:
        release = await tables.RELEASES.get(api.store.raw, f"{app_id}/{release_id}")
        if (release := release or await _create_release(run, release_id)) is None:
            return
        base_id = run.recall(_BASE_KEY) or ""
        base = await api.store.release(app_id, base_id) if base_id else None
        for line in release_history.process_notices(run.change.app, release, base):
            run.print(line.lstrip(" !"), is_notice=True)
        app = await api.send(GET_APP(app_id))
        if run.input(NewPromotion).is_rehearsed or await needs_rehearsal(api.store, app, release):
            await rehearse(run, forks, app, release)
        if not operations.has_started_release_command(run, app_id):
            await _check_no_other_deploy(api, app_id, base or NO_RELEASE)
        await operations.run_release_command(run, release)
        body = NewDeployment(release_id=release.id, base_id=base_id, processes=initial_counts(release, base))
        try:
            deployment = await api.send(CREATE_DEPLOYMENT(app_id, body=body))
        except (DeploymentInProgress, ReleaseOutdated):
            raise _overtaken(app.name) from None
    await operations.follow_deployment(run, deployment, must_serve=True)


async def _create_release(run: ChangeRun, id: str) -> Release | None:
    """Create the target's release, unless the target already runs this code."""
    api = run.api
    await operations.wait_for_deployments(run, run.change.app_id)
    app = await api.send(GET_APP(run.change.app_id))
    source_app, source = await _source(api, app, run.input(NewPromotion))
    current = await _current(api, app)
    new = _new_release(source_app, source, app, current)
    if new.artifact_ids == current.artifact_ids:
        run.print(f"{app.name} already has this code in v{current.number}")
        return None
    await _check_no_other_deploy(api, app.id, current)
    await run.remember(_BASE_KEY, current.id)
    release = await operations.create_release(api, app.id, current.id, replace(new, id=id))
    run.print(f"Created release v{release.number} from {source_app.name} v{source.number}")
    return await api.store.release(app.id, release.id)


async def _check_no_other_deploy(api: CallerApi, app_id: str, current: Release) -> None:
    """Two migrations must not overlap. That of a cancelled promotion runs on, in a release that is not current yet."""
    app, hint = await api.send(GET_APP(app_id)), "promote again when it has finished"
    if app.release_id != current.id:
        raise _overtaken(app.name)
    if await api.store.raw.get(tables.PUSH_LOCKS.key(app.id)):
        raise Conflict(f"a push to {app.name} is in progress", hint=hint)
    newer_ids = {release.id for release in await api.store.releases(app.id) if release.number > current.number}
    for job in await api.send(LIST_JOBS(app.id)):
        if not job.type and job.release_id in newer_ids:
            raise Conflict(f"job {job.id} of an earlier deploy to {app.name} is still running", hint=hint)


def _overtaken(app_name: str) -> Conflict:
    message = f"{app_name} was deployed by someone else during the promotion"
    return Conflict(message, hint="check `flynn release`, and promote again")
