"""Download and upload the dump of a database.

A client job reads or writes the dump, as it does for `flynn pg dump` and `flynn pg restore`. The dashboard relays one
part at a time between that job and the browser, and waits for the slower of the two.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from urllib.parse import urlencode

import msgspec
from starlette.responses import Response

from controller.model.endpoints.history import PLAN_RESOURCE_RESTORE
from controller.model.endpoints.jobs import ATTACH_JOB, STOP_JOB
from controller.model.endpoints.resources import GET_BACKUPS, LIST_APP_RESOURCES, REQUEST_BACKUP, RUN_RESOURCE_JOB
from controller.model.errors import EngineFailed
from controller.model.permissions import Permission
from controller.model.resources import NewResourceJob, ResourceInfo, format_time
from controller.web.changes import plain_text
from controller.web.pages import PageGroup, PageRequest, fill_path
from controller.web.recovery import check_confirmation, confirmation_name
from discovery import clock
from discovery.wire.attach import frames
from discovery.wire.attach.websocket import ClientWebSocket, WebSocketLost
from discovery.wire.errors import Conflict, DeadlineExceeded, Invalid, NotFound, ServiceError, Unavailable
from discovery.wire.http.server import BODY_TIMEOUT_S, RESPONSE_SENT, iter_body, iter_frames

BACKUP_TIMEOUT_S = 3600.0
_BACKUP_POLL_INTERVAL_S = 1.0
_DETACH_DELAY_S = 2.0
_MESSAGES_MAX_BYTES = 4096
_PAYLOAD_MAX_BYTES = frames.FRAME_MAX_BYTES - 2
_FILE_EXTENSIONS = {"postgres": "dump", "redis": "rdb", "mysql": "sql"}

pages = PageGroup()


class UploadEvent(msgspec.Struct, frozen=True):
    """Progress for `static/upload.js`. `undo_url` leads to the plan that restores the data from before the load."""

    text: str
    undo_url: str = ""
    is_done: bool = False


class _ClientJob:
    """The attach connection of a job that dumps or loads a database."""

    def __init__(self, socket: ClientWebSocket) -> None:
        self._socket = socket
        self._messages = b""
        self.has_all_input = False
        self.has_exited = False

    async def send(self, data: bytes) -> None:
        for start in range(0, len(data), _PAYLOAD_MAX_BYTES):
            frame = frames.DataFrame(frames.STDIN, data[start : start + _PAYLOAD_MAX_BYTES])
            await self._socket.send_bytes(frames.encode(frame))

    async def end_input(self) -> None:
        self.has_all_input = True
        await self._socket.send_bytes(frames.encode(frames.DataFrame(frames.STDIN, b"")))

    async def wait(self, write_output: Callable[[bytes], Awaitable[None]] | None = None) -> None:
        """Pass on the job's standard output until it exits. Raises `ServiceError` unless it has succeeded."""
        with suppress(WebSocketLost):
            async for frame in iter_frames(self._socket):
                match frame:
                    case frames.DataFrame(frames.STDOUT, payload) if write_output:
                        await write_output(payload)
                    case frames.DataFrame(_, payload):
                        self._messages = (self._messages + payload)[-_MESSAGES_MAX_BYTES:]
                    case frames.ExitFrame(status):
                        self.has_exited = True
                        if status:
                            raise self._failure(status)
                        return
                    case frames.ErrorFrame(body):
                        self.has_exited = True
                        raise EngineFailed(body.message, hint=body.hint)
        raise Unavailable("the connection to the database's client job was lost")

    async def detach(self) -> None:
        """Close the connection, and leave the job running."""
        # The controller discards the input that it has not relayed when the connection closes. The job would then wait
        # for the end of its input forever. The protocol does not confirm that end, so this allows time to relay it.
        # If the job reads more slowly than that, it changes nothing, because it stores the whole dump before it loads.
        # It then remains among the app's jobs until someone stops it.
        await asyncio.sleep(_DETACH_DELAY_S)
        await self._socket.close(frames.CLOSE_SERVICE_RESTART)

    def _failure(self, status: int) -> ServiceError:
        """A load exits with the status of `Conflict` or `Invalid` only if it has not changed the database."""
        message = plain_text(self._messages.decode(errors="replace").splitlines()).strip()
        if status in (Conflict.exit_code, Invalid.exit_code):
            return Invalid(message or "the request was refused", hint="The database was not changed.")
        return EngineFailed(message or f"the database's client job exited with status {status}")


@asynccontextmanager
async def _client_job(request: PageRequest, resource: ResourceInfo, new: NewResourceJob) -> AsyncIterator[_ClientJob]:
    """Start a job and attach to it. If the block ends early, the job is stopped, unless it is a load that has begun."""
    api, app = request.api, request.app
    job_id = (await api.send(RUN_RESOURCE_JOB(app.id, resource.name, body=new))).id
    job: _ClientJob | None = None

    def is_loading() -> bool:
        return new.operation == "load" and job is not None and job.has_all_input

    try:
        async with api.websocket(ATTACH_JOB(app.id, job_id)) as socket:
            job = _ClientJob(socket)
            try:
                yield job
            finally:
                # The browser has left. An interrupted load would leave Valkey and MariaDB incomplete.
                if is_loading() and not job.has_exited:
                    await job.detach()
    except BaseException:
        if not is_loading():  # Otherwise a load that still waits for its input could keep the app's lock.
            with suppress(ServiceError):
                await api.send(STOP_JOB(app.id, job_id))
        raise


async def _find_resource(request: PageRequest) -> ResourceInfo:
    for resource in await request.api.send(LIST_APP_RESOURCES(request.app.id)):
        if resource.name == request.http.path["name"] and request.app.name in resource.attachments:
            return resource
    raise NotFound(f"{request.app.name} has no such database.", hint="The Databases tab lists its databases.")


@pages.add("POST", "/apps/{app}/databases/{name}/dump", Permission.RESOURCE_CONNECT)
async def download_dump(request: PageRequest) -> Response:
    """Stream a dump to the browser. It needs a POST, because any site can link to a GET page."""
    http = request.http
    resource = await _find_resource(request)
    moment = datetime.fromtimestamp(clock.now_s(), UTC)
    file_name = f"{resource.name}-{moment:%Y%m%d-%H%M%S}.{_FILE_EXTENSIONS[resource.provider]}"
    has_started = False

    async def write(part: bytes) -> None:
        nonlocal has_started
        if not part:
            return
        if not has_started:  # Until the first part, a failure can still be shown as a page.
            has_started = True
            disposition = f'attachment; filename="{file_name}"'
            await http.start_response(
                "application/octet-stream", content_disposition=disposition, cache_control="no-store"
            )
        await http.write(part)

    try:
        async with _client_job(request, resource, NewResourceJob(operation="dump")) as job:
            await job.end_input()
            await job.wait(write)
    except ServiceError:
        if not has_started:
            raise
        # The response has no length, and ends with an empty chunk. Without that, the browser discards the download.
        http.transport.abort()
        await asyncio.sleep(0)  # The server must notice this first, or it would log the incomplete response as a bug.
        return RESPONSE_SENT
    if not has_started:
        raise EngineFailed(f"the dump of {resource.name} is empty")
    return await http.end_response()


@pages.add("GET", "/apps/{app}/databases/{name}/upload", Permission.RESOURCE_CONNECT)
async def show_upload(request: PageRequest) -> Response:
    resource = await _find_resource(request)
    return request.render(
        "app/upload.html",
        resource=resource,
        name=confirmation_name(request.app),
        needs_backup=_needs_backup(resource),
        has_backups=not (resource.is_cache or request.app.fork),
    )


@pages.add("POST", "/apps/{app}/databases/{name}/upload", Permission.RESOURCE_CONNECT, kind="stream", form_max_bytes=0)
async def upload_dump(request: PageRequest) -> Response:
    """Replace a database's data with the request's body. The query has the other fields of the form.

    The job stores its whole input before it touches the database. So nothing changes until the input is ended here,
    which happens only after the whole body has arrived and the current data is known to be in the backups.
    """
    check_confirmation(request.app, request.http.query.get("confirm", "").strip())
    resource = await _find_resource(request)
    skips_backup = request.http.query_flag("skips_backup")
    if _needs_backup(resource) and not skips_backup and not request.can(Permission.RESOURCE_ADMINISTER):
        raise Invalid("Only an admin can take the backup that precedes the load.", hint="Load without a backup.")
    new = NewResourceJob(operation="load", replaces_data=True)
    async with _client_job(request, resource, new) as job:
        # The job can fail during the upload, for example because its temporary disk is full.
        exit_task = asyncio.create_task(job.wait())  # noqa: TID251 — A task group would wrap the errors.
        try:
            await _send_body(request, job, exit_task)
            return await request.stream(_load(request, resource, job, exit_task, skips_backup=skips_backup))
        finally:
            exit_task.cancel()
            await asyncio.gather(exit_task, return_exceptions=True)


def _needs_backup(resource: ResourceInfo) -> bool:
    """PostgreSQL needs no new backup before a load, because its archive already has every commit."""
    return resource.provider != "postgres" and not resource.is_cache


async def _send_body(request: PageRequest, job: _ClientJob, exit_task: asyncio.Task[None]) -> None:
    """Raises `ConnectionError` if the browser leaves before the end, and the job's error if that exits first."""
    parts = iter_body(request.http)
    size_bytes = 0
    while not exit_task.done():
        try:
            async with asyncio.timeout(BODY_TIMEOUT_S):
                part = await anext(parts, b"")
        except TimeoutError:
            raise DeadlineExceeded("The upload has stalled.", hint="The database was not changed.") from None
        if not part:
            break
        await job.send(part)
        size_bytes += len(part)
    if exit_task.done():
        exit_task.result()
    # The server stops reading after a large part until the next one is requested. After the last part, it would
    # therefore never notice that the browser has left.
    request.http.transport.resume_reading()
    if not size_bytes:
        raise Invalid("The file is empty.", hint="The database was not changed.")


async def _load(
    request: PageRequest, resource: ResourceInfo, job: _ClientJob, exit_task: asyncio.Task[None], *, skips_backup: bool
) -> AsyncIterator[UploadEvent]:
    undo_url = ""
    if not skips_backup:
        yield UploadEvent("Making sure that the backups have the current data. Keep this page open.")
        query = {"at": format_time(await _secure_current_data(request, resource)), "resource": resource.name}
        undo_url = f"{fill_path('/apps/{}/history/restore', request.app.name)}?{urlencode(query)}"
    await job.end_input()
    yield UploadEvent("Loading the dump. This continues if you close the page.", undo_url)
    await exit_task
    yield UploadEvent(f"{resource.name} now has the data of the dump.", undo_url, is_done=True)


async def _secure_current_data(request: PageRequest, resource: ResourceInfo) -> int:
    """Return a time to which the backups can restore the data from before the load. Raises `Conflict` if none."""
    try:
        if _needs_backup(resource):
            await _take_backup(request, resource.name)
        # Backups and logs record whole seconds. To be clearly after the backup, the time is one second later than now.
        restorable_at = math.ceil(clock.now_s()) + 1
        # To be clearly after that time, the load begins another second later.
        await asyncio.sleep(restorable_at + 1 - clock.now_s())
        call = PLAN_RESOURCE_RESTORE(request.app.id, resource.name, query={"at": str(restorable_at)})
        (await request.api.send(call)).check()
    except ServiceError as error:
        message = f"The current data could not be set aside: {error.message}"
        raise Conflict(message, hint="The database was not changed. Try again, or load without a backup.") from error
    return restorable_at


async def _take_backup(request: PageRequest, name: str) -> None:
    old_ids = {backup.id for backup in (await request.api.send(GET_BACKUPS(name))).backups}
    report = await request.api.send(REQUEST_BACKUP(name))
    deadline_s = clock.monotonic_s() + BACKUP_TIMEOUT_S
    while report.is_backup_pending and clock.monotonic_s() < deadline_s:
        await asyncio.sleep(_BACKUP_POLL_INTERVAL_S)
        report = await request.api.send(GET_BACKUPS(name))
    if report.error or report.is_backup_pending or all(backup.id in old_ids for backup in report.backups):
        raise EngineFailed(report.error or "no new backup was stored")
