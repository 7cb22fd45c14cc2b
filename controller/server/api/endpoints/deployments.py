"""Handlers for deployments."""

from __future__ import annotations

import dataclasses
import math
from contextlib import nullcontext

from msgspec.structs import replace

from controller.model.auth import PrincipalKind
from controller.model.deployments import (
    DEPLOY_TIMEOUT_MAX_S,
    Deployment,
    DeploymentEvent,
    NewDeployment,
    NewRestart,
    ReleaseDiagnosis,
)
from controller.model.endpoints.deployments import (
    CREATE_DEPLOYMENT,
    DIAGNOSE_RELEASE,
    GET_DEPLOYMENT,
    LIST_DEPLOYMENTS,
    RESTART_JOBS,
    WATCH_DEPLOYMENT,
)
from controller.model.formations import Formation, Scale
from controller.server.api.endpoints.edge.routes import urls_of
from controller.server.api.endpoints.releases import prepare_release
from controller.server.api.routing import ApiRequest, EndpointGroup, SentEvents
from controller.state import rollout, validation
from controller.state.admission.usage import AppFootprint
from controller.state.rollout import begin_restart
from discovery.wire.errors import Invalid

PUSH_DIAGNOSIS_WINDOW_S = 600.0
"""git-receive may not read an app's log. A deploy quotes the end of that of a job which is at most this old."""

endpoints = EndpointGroup()


@endpoints.add(LIST_DEPLOYMENTS)
async def list_deployments(request: ApiRequest[None]) -> list[Deployment]:
    """List an app's deployments, newest first."""
    if request.http.query_flag("cached"):
        return await request.backend.deployment_cache.list_deployments(request.app.id)
    return await request.backend.deployments.list_deployments(request.app.id)


@endpoints.add(CREATE_DEPLOYMENT, takes_app_lock=True)
async def create_deployment(request: ApiRequest[NewDeployment]) -> Deployment:
    """Deploy a release."""
    backend, app, new = request.backend, request.app, request.body
    if not 0 <= new.timeout_s <= DEPLOY_TIMEOUT_MAX_S:
        raise Invalid(
            f"timeout_s={new.timeout_s:g} is out of range",
            hint=f"use up to {DEPLOY_TIMEOUT_MAX_S:g} seconds, or 0 for the app's deploy timeout",
        )
    release = await prepare_release(request)
    request.audit.details |= {"release": f"v{release.number}", "reason": release.reason}
    if release.id != new.release_id:
        # A rollback copies settings from the current release, so it is valid only while that release is current.
        new = replace(new, release_id=release.id, base_id=app.release_id)
    if not release.artifact_ids:
        raise Invalid(f"release v{release.number} has nothing to run", hint="run `git push flynn main` to deploy code")
    validation.validate_scale(Scale(processes=new.processes), release, app, {})
    await backend.volumes.check_deployable(app, release, new.processes)

    def deploy(footprint: AppFootprint) -> AppFootprint:
        formations = [
            Formation(app_id=app.id, release_id=id, processes=dict(counts)) for id, counts in footprint.counts.items()
        ]
        deployment = rollout.plan(footprint.app, release, formations, new, id="", now_s=0)
        return dataclasses.replace(footprint.settled(), deployment=deployment)

    async with backend.admission.changing(app, deploy, release):
        return await rollout.begin(backend.store, app, release, new)


@endpoints.add(RESTART_JOBS, takes_app_lock=True)
async def restart_jobs(request: ApiRequest[NewRestart]) -> Deployment:
    """Replace an app's jobs one at a time, without a new release."""
    await request.backend.jobs.wait_for_hosts()
    return await begin_restart(request.backend.store, request.backend.hosts, request.app, request.body.target)


@endpoints.add(GET_DEPLOYMENT)
async def get_deployment(request: ApiRequest[None]) -> Deployment:
    """Get a deployment."""
    return await request.backend.deployments.get(request.http.path["deployment"])


@endpoints.add(WATCH_DEPLOYMENT)
async def watch_deployment(request: ApiRequest[None]) -> SentEvents[DeploymentEvent]:
    """Stream the events of a deployment until it finishes."""
    return await request.send_events(request.backend.deployments.watch_events(request.http.path["deployment"]))


@endpoints.add(DIAGNOSE_RELEASE)
async def diagnose_release(request: ApiRequest[None]) -> ReleaseDiagnosis:
    """Explain why a release failed to start or answers with an error."""
    from controller.server.diagnosis.evidence import diagnose_job, failing_job  # Most controllers never need it.

    backend, app, status = request.backend, request.app, request.http.query_int("status", 0)
    if not (release_id := request.http.query.get("release") or app.release_id):
        return ReleaseDiagnosis()
    release = await backend.store.release(app.id, release_id)
    age_max_s = PUSH_DIAGNOSIS_WINDOW_S if request.principal.kind is PrincipalKind.CODE_DEPLOY else math.inf
    job = failing_job(backend.hosts, release, has_answered=bool(status), age_max_s=age_max_s)
    if job is None:
        return ReleaseDiagnosis()
    urls = await urls_of(request, await backend.routes.list(app.id))
    with request.flow.log_buffer(1) if request.flow else nullcontext():
        return await diagnose_job(
            backend.store,
            backend.hosts,
            app,
            job,
            urls=urls,
            status=status,
            has_schema=request.http.query_flag("has_schema"),
        )
