"""The change that deploys the code of another app's release."""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from controller.model import release_history
from controller.model.app_config import NO_RELEASE
from controller.model.apps import COMPOSE_PROJECT_META_KEY, App
from controller.model.endpoints.apps import GET_APP
from controller.model.errors import NoRelease
from controller.model.permissions import Permission
from controller.model.promotion import NewPromotion, promoted_release
from controller.model.releases import RELEASE_PROCESS, NewRelease, Release
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.engine.records import NewChange
from controller.server.changes.engine.run import ChangeRun, ChangeStep
from controller.server.changes.kinds import single_app
from controller.server.changes.steps.plan import AppDeploy
from controller.server.changes.steps.secret_key import check_promoted_key, with_secret_key
from discovery.wire.errors import Forbidden, Invalid


async def prepare_promotion(app: App, request: NewPromotion, api: CallerApi) -> NewChange:
    """Check a request. The change names its source by IDs, so that a later rename or deploy does not affect it."""
    source_app, source = await _source(api, app, request)
    await api.check_release(app, await _new_release(api, source_app, source, app, await _current(api, app)), {})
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


async def _new_release(api: CallerApi, source_app: App, source: Release, app: App, current: Release) -> NewRelease:
    new = promoted_release(source_app.name, source, app, current)
    if not new.processes.keys() - {RELEASE_PROCESS}:
        hint = f"the commands of {source_app.name} are its own settings; set those of {app.name} with `flynn apply`"
        raise Invalid(f"{app.name} would have nothing to run", hint=hint)
    await check_promoted_key(api.store, source_app.name, source, app.name, current)
    return new


async def run_promotion(run: ChangeRun) -> None:
    await run.perform(run.change.app, [ChangeStep(run.change.summary, partial(_promote, run))])


async def _promote(run: ChangeRun) -> None:
    request = run.input(NewPromotion)
    app = await AppDeploy.load(run, run.change.app_id)
    if app.target is None:
        current = app.base or NO_RELEASE
        source_app, source = await _source(run.api, app.app, request)
        new = await _new_release(run.api, source_app, source, app.app, current)
        if new.artifact_ids == current.artifact_ids:
            run.print(f"{app.app.name} already has this code in v{current.number}")
            return
        app.target = await with_secret_key(run, new, app.app.id, current)
        app.announce = partial(_announce, run, f"{source_app.name} v{source.number}")
    await single_app.deploy_release(run, app, is_rehearsed=bool(request.is_rehearsed), must_serve=True)


async def _announce(run: ChangeRun, origin: str, app: AppDeploy) -> None:
    run.print(f"Created release v{app.release.number} from {origin}")
    for line in release_history.process_notices(app.app.name, app.release, app.base):
        run.print(line.lstrip(" !"), is_notice=True)
