"""Handlers for the releases of an app."""

from __future__ import annotations

import dataclasses
from functools import partial
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from controller.model import redaction, release_history
from controller.model.apps import App
from controller.model.auth import PrincipalKind
from controller.model.changes import Change
from controller.model.cron import DECLARED_PREFIX
from controller.model.deployments import NewDeployment
from controller.model.endpoints.releases import (
    CREATE_RELEASE,
    GET_CURRENT_RELEASE,
    GET_RELEASE,
    LIST_RELEASES,
    PROMOTE_RELEASE,
    SET_CURRENT_RELEASE,
)
from controller.model.errors import NoRelease, ReleaseOutdated
from controller.model.grants import shared_names
from controller.model.permissions import Permission
from controller.model.promotion import PROMOTION_KIND, NewPromotion
from controller.model.releases import (
    HIDDEN_VALUE,
    SHARED_PREFIX,
    STAGED_ON_META_KEY,
    NewRelease,
    Release,
    ReleaseRef,
    team_references,
)
from controller.server.api.endpoints.changes import submit
from controller.server.api.references import with_referenced_values
from controller.server.api.routing import ApiBackend, ApiRequest, EndpointGroup
from controller.state import declared_schedules, grants, ownership, rollout, validation
from controller.state.admission import specs
from controller.state.admission.forecast import PlanForecast
from controller.state.admission.references import check_references, references_of
from controller.state.admission.usage import AppFootprint
from controller.state.cron import build_schedule
from controller.state.rehearsals import check_rehearsed
from controller.state.store import ControllerStore, new_id
from discovery import clock
from discovery.wire.errors import Conflict, Forbidden, Invalid

endpoints = EndpointGroup()


@endpoints.add(LIST_RELEASES)
async def list_releases(request: ApiRequest[None]) -> list[Release]:
    """List an app's releases, newest first."""
    releases = await request.backend.store.history(request.app.id, skips_unreadable=True)
    return [_for_caller(request, release) for release in releases]


@endpoints.add(CREATE_RELEASE)
async def create_release(request: ApiRequest[NewRelease]) -> Release:
    """Create a release without deploying it."""
    return _for_caller(request, await request.backend.store.create_release(await admit_release(request)))


async def admit_release(request: ApiRequest[NewRelease], forecast: PlanForecast | None = None) -> Release:
    """Check a new release, and return it as it will be stored."""
    store, app = request.backend.store, request.app
    request.check_stored_bytes()
    current = await current_release(store, app) if app.release_id else None
    release = validation.validate_release(redaction.with_hidden_values(request.body, current), app, clock.now_s())
    await store.artifacts(release.all_artifact_ids)  # Raises ArtifactNotFound.
    await store.check_services(app, ownership.services_of([release]))
    processes = {
        type: replace(process, volumes=store.qualify_volumes(app.id, process.volumes))
        for type, process in release.processes.items()
    }
    release = replace(release, processes=processes)
    _check_new_schedules(request, current)
    release = await declared_schedules.with_inherited_schedules(store.raw, release, current)
    await request.backend.volumes.check_release(app, release)
    validation.check_env_size(release.env, current.env if current else {})
    specs.check_code_is_visible(app, release, current, await store.artifacts(release.artifact_ids))
    added = references_of(release) - references_of(current)
    release = await with_referenced_values(
        request, release, current, team_references({name: text} for name, text in added)
    )
    await request.backend.admission.check_processes(app, release, list(release.processes))
    # New code only copies admitted variables. A deploy builds the code before it adds the resources, so the settings
    # for that build may refer to one that does not exist yet. The release that is deployed is checked again.
    is_for_build = request.is_local and STAGED_ON_META_KEY in release.meta and not release.artifact_ids
    if request.principal.kind is not PrincipalKind.CODE_DEPLOY and not is_for_build:
        planned = forecast.providers_by_variable(app.id) if forecast else {}
        await check_references(store, app, added, planned, release)
    cause = request.http.query.get("cause", "") if request.is_local else ""  # The controller trusts some reasons.
    release = release_history.with_creation_reason(release, current, cause)
    variables = release_history.changed_variables(current or replace(release, env={}), release)
    request.audit.details["changes"] = ", ".join(variables) or release.reason
    return release


def _check_new_schedules(request: ApiRequest[NewRelease], current: Release | None) -> None:
    """Admit the schedules that a release adds.

    A deploy or a promotion takes them from the code. A client that lists them itself needs the right to add schedules.
    """
    declared = request.body.schedules or ()
    current_schedules = (current.schedules or ()) if current else ()
    added = [schedule for schedule in declared if schedule not in current_schedules]
    if not added:
        return
    if not (request.is_local or request.can(Permission.SCHEDULE_WRITE, request.app)):
        raise Forbidden(f"you may not add schedules to {request.app.name}", hint="declare them in app.json instead")
    names = {schedule.name for schedule in declared if schedule.name.startswith(DECLARED_PREFIX)}
    if len(names) < len(declared):
        message = f"each schedule of a release needs its own name that starts with {DECLARED_PREFIX}"
        raise Invalid(message, hint="add other schedules with `flynn cron add`")
    request.check_stored_bytes(is_listed=True)
    for schedule in added:
        build_schedule(schedule, request.app, clock.now_s())


@endpoints.add(GET_RELEASE)
async def get_release(request: ApiRequest[None]) -> Release:
    """Get a release by ID or by number (`vN`)."""
    release = await request.backend.store.release(request.app.id, request.http.path["release"])
    return _for_caller(request, release)


@endpoints.add(GET_CURRENT_RELEASE)
async def get_current_release(request: ApiRequest[None]) -> Release:
    """Get an app's current release."""
    if staged_id := request.http.query.get("staged"):
        staged = await request.backend.store.release(request.app.id, staged_id)
        if staged.meta.get(STAGED_ON_META_KEY) != request.app.release_id:
            raise ReleaseOutdated(f"{request.app.name} was modified during the build", hint="try again")
        return _for_caller(request, staged)
    return _for_caller(request, await current_release(request.backend.store, request.app))


@endpoints.add(SET_CURRENT_RELEASE, takes_app_lock=True)
async def set_current_release(request: ApiRequest[ReleaseRef]) -> Release:
    """Set an app's current release without deploying it."""
    release = await prepare_release(request)

    def set_release_id(app: App) -> App:
        validation.check_base_release(request.body, app)
        return replace(app, release_id=release.id)

    def make_current(footprint: AppFootprint) -> AppFootprint:  # Autoscaling follows the current release.
        return dataclasses.replace(footprint, app=set_release_id(footprint.app))

    async with request.backend.admission.changing(request.app, make_current, release):
        await request.backend.store.change_app(request.app.id, set_release_id, is_between_deployments=True)
    return _for_caller(request, release)


@endpoints.add(PROMOTE_RELEASE)
async def promote_release(request: ApiRequest[NewPromotion]) -> Change:
    """Start a change that deploys the code of another app's release."""
    from controller.server.changes.kinds.promotion import prepare_promotion  # Most clusters never load it.

    prepare = partial(prepare_promotion, request.app, request.body)
    change = await submit(request, PROMOTION_KIND, request.body.request_id, prepare)
    request.audit.details["changes"] = change.summary
    return change


def _for_caller(request: ApiRequest[Any], release: Release) -> Release:
    """Hide the secrets that the caller may not read, and the shared values whose grant was withdrawn."""
    if release.referenced_values and request.app.grants is not UNSET:
        withdrawn = shared_names(release.referenced_values).difference(request.app.grants)
        hidden = {SHARED_PREFIX + name: HIDDEN_VALUE for name in withdrawn}
        release = replace(release, referenced_values=release.referenced_values | hidden)
    if not redaction.has_secrets(release) and request.can(Permission.SECRET_READ, request.app):
        return release
    return release if request.disclose_secrets() else redaction.redacted(release)


async def current_release(store: ControllerStore, app: App) -> Release:
    """Return the app's current release. Raises `NoRelease` if it has none."""
    if not app.release_id:
        raise NoRelease(f"{app.name} has no release yet", hint="run `git push flynn main` to create one")
    return await store.release(app.id, app.release_id)


async def prepare_release(request: ApiRequest[ReleaseRef] | ApiRequest[NewDeployment]) -> Release:
    """Return the release to make current. For a rollback, this is a copy with the app's current volumes and limits.

    Raises:
        Conflict: The target of the rollback failed to deploy.
        DeploymentInProgress: A rollback was requested during a deployment.
        GrantMissing: The release needs a shared variable or a port that is not granted to the app.
        RehearsalRequired: The app requires a rehearsal, and the release has code that has not passed one.
        ReleaseOutdated: `base_id` is no longer the current release.
        Invalid: The release is not admitted, or would replace a volume that holds data with an empty one.
    """
    backend, store, app, ref = request.backend, request.backend.store, request.app, request.body
    release = await store.confirmed_release(app.id, ref.release_id)
    current = await current_release(store, app) if app.release_id else None
    if current and release.number == current.number:
        await grants.check_release(store, app, release)
        return release
    await check_rehearsed(store, app, release)
    if current is None or release.number > current.number or not release.artifact_ids:
        await store.check_services(app, ownership.services_of([release]))  # The app may have had another name.
        await _admit_again(backend, app, release)
        if current and release.artifact_ids:
            # Check again, because a volume may have received data since the release was created.
            await backend.volumes.check_release(app, release)
        return release
    validation.check_base_release(ref, app)
    for entry in await store.history(app.id):
        if entry.id == release.id and entry.outcome == "failed":
            raise Conflict(
                f"v{entry.number} never served traffic: {entry.error}",
                hint="run `flynn release` to find a release that was deployed successfully",
            )
    restores_settings = isinstance(ref, NewDeployment) and bool(ref.restores_settings)
    rollback_release = rollout.rollback_release(app, release, current, new_id(), restores_settings=restores_settings)
    rollback_release = await with_referenced_values(request, rollback_release, current, release.referenced_values or ())
    request.check_stored_bytes(is_recovery=True)
    await _admit_again(backend, app, rollback_release)
    await backend.volumes.check_release(app, rollback_release)
    await store.raise_guard_failure(app.id, "")  # During a deployment, the copy would be left undeployed.
    return await store.create_release(rollback_release)


async def _admit_again(backend: ApiBackend, app: App, release: Release) -> None:
    """Check a release that an older version may have stored, or that predates the current maximum per job."""
    validation.check_release(release, app)
    await backend.admission.check_processes(app, release, list(release.processes))
