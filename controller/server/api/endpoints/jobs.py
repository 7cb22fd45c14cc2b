"""Handlers for the jobs of an app."""

from __future__ import annotations

from contextlib import suppress

from starlette.responses import Response
from starlette.websockets import WebSocketDisconnect

from controller.model.builds import DEPLOY_JOB_TIMEOUT_S
from controller.model.endpoints.jobs import (
    ATTACH_JOB,
    DOWNLOAD_RETAINED_FILES,
    EXEC_IN_JOB,
    GET_JOB,
    LIST_JOBS,
    LIST_RETAINED_FILES,
    RUN_JOB,
    STOP_JOB,
    WATCH_JOB,
)
from controller.model.jobs import POSTDEPLOY_PURPOSE, AppJob, NewJob
from controller.model.releases import RELEASE_PROCESS
from controller.server import job_files
from controller.server.api.routing import ApiRequest, EndpointGroup, SentEvents
from controller.server.execs import relay_exec
from controller.server.pulls import registry_files
from controller.state.admission.references import check_references, references_in
from controller.state.fleet.translate import app_job_of
from controller.state.rehearsals import check_rehearsed
from controller.state.store import event_put
from discovery.wire.attach import frames
from discovery.wire.http.server import RESPONSE_SENT, open_websocket
from hostd.errors import FilesNotFound
from hostd.types.files import FileSelection, RetainedFiles

endpoints = EndpointGroup()


@endpoints.add(LIST_JOBS)
async def list_jobs(request: ApiRequest[None]) -> list[AppJob]:
    """List an app's jobs, oldest first."""
    return await request.backend.jobs.list_jobs(request.app, include_ended=request.http.query_flag("all"))


@endpoints.add(RUN_JOB)
async def run_job(request: ApiRequest[NewJob]) -> AppJob:
    """Start a one-off job."""
    store, app, new = request.backend.store, request.app, request.body
    if new.request_id:
        for job in await request.backend.jobs.list_jobs(app, include_ended=True):
            if job.request_id == new.request_id and job.state != "failed":
                return job
    if new.release_id and RELEASE_PROCESS in (new.labels.get("purpose"), new.process_type):
        await check_rehearsed(store, app, await store.release(app.id, new.release_id))
    files = await registry_files(store, app.team_id or "", new)
    is_script = new.labels.get("purpose") in (RELEASE_PROCESS, POSTDEPLOY_PURPOSE)
    is_deploy_job = is_script or new.labels.get("purpose") == "build"
    if request.body.inherits_env and not is_deploy_job and (references := references_in(request.body.env)):
        store, release_id = request.backend.store, request.body.release_id or request.app.release_id
        release = await store.release(request.app.id, release_id) if release_id else None
        await check_references(store, request.app, references, {}, release)
    timeout_s = DEPLOY_JOB_TIMEOUT_S if is_deploy_job else 0
    is_migration = is_script or (request.is_local and bool(new.process_type))  # A change runs compose's tasks.
    return await request.backend.jobs.run(app, new, files, timeout_s=timeout_s, is_migration=is_migration)


@endpoints.add(GET_JOB)
async def get_job(request: ApiRequest[None]) -> AppJob:
    """Get a job."""
    return app_job_of(await request.backend.jobs.find(request.app, request.http.path["job"]))


@endpoints.add(STOP_JOB)
async def stop_job(request: ApiRequest[None]) -> None:
    """Stop a job."""
    await request.backend.jobs.stop(request.app, request.http.path["job"])


@endpoints.add(ATTACH_JOB)
async def attach_job(request: ApiRequest[None]) -> Response:
    """Attach to a job. `discovery.wire.attach.frames` defines the protocol."""
    job = await request.backend.jobs.find(request.app, request.http.path["job"])
    async with open_websocket(request.http) as websocket:
        await request.backend.jobs.attach(request.app, job, websocket, replay_logs=request.http.query_flag("logs"))
    return RESPONSE_SENT


@endpoints.add(EXEC_IN_JOB)
async def exec_in_job(request: ApiRequest[None]) -> Response:
    """Run a command inside a job and attach to it. The first message is a `hostd.types.jobs.ExecSpec`, as text."""
    backend, loads_profile = request.backend, request.http.query_flag("profile")
    job = await backend.jobs.find(request.app, request.http.path["job"])
    async with open_websocket(request.http) as websocket:
        await relay_exec(backend.store, backend.hosts, request.app, job, websocket, loads_profile=loads_profile)
    return RESPONSE_SENT


@endpoints.add(WATCH_JOB)
async def watch_job(request: ApiRequest[None]) -> SentEvents[AppJob]:
    """Stream the state of a job until it ends."""
    jobs, job_id = request.backend.jobs, request.http.path["job"]
    await jobs.find(request.app, job_id)  # Report an unknown job with status 404, before the stream starts.
    return await request.send_events(jobs.wait(request.app, job_id))


@endpoints.add(LIST_RETAINED_FILES)
async def list_retained_files(request: ApiRequest[None]) -> list[RetainedFiles]:
    """List the ended jobs whose data files a reachable node still has, newest first."""
    return await job_files.retained_files(request.backend.hosts, request.app)


@endpoints.add(DOWNLOAD_RETAINED_FILES)
async def download_retained_files(request: ApiRequest[None]) -> Response:
    """Send a tar archive of a retained file or directory, in the frames of a command that prints it."""
    hosts = request.backend.hosts
    job_id = request.http.path["ended_job"]
    records = await job_files.retained_files(hosts, request.app)
    record = next((item for item in records if item.job_id == job_id), None)
    if record is None:
        hint = "`flynn volume retained` lists the jobs"
        raise FilesNotFound(f"no reachable node has files of job {job_id[:80]!r}", hint=hint)
    await request.backend.store.add_events([event_put("exec", request.app.id, job_id)])
    client = job_files.host_by_id(hosts, record.host_id).client
    selection = FileSelection(paths=(request.http.query.get("path", "/"),), is_relative=True)
    async with client.export_retained_files(job_id, selection) as chunks, open_websocket(request.http) as websocket:
        with suppress(WebSocketDisconnect):
            await job_files.forward(chunks, websocket, frames.STDOUT)
            await websocket.send_bytes(frames.encode(frames.ExitFrame(0)))
    return RESPONSE_SENT
