"""Serve WebSocket clients that attach to a job or execute a command in one.

Any number of clients may attach to one job, and all of them may write to its stdin. The first client releases a job
that is waiting for one. The last frame is `EXIT` with the exit status, or `ERROR` if the job never ran. A command
that was executed for a client is terminated when that client disconnects.

The frame format is defined in `discovery.wire.attach.frames`.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from starlette.responses import Response
from starlette.websockets import WebSocket, WebSocketDisconnect

from discovery.wire.attach import frames
from discovery.wire.errors import Invalid, ServiceError
from discovery.wire.http import server
from hostd.errors import JobNotRunning
from hostd.jobs.execs import ExecManager, ExecProcess
from hostd.jobs.jobs import JobManager
from hostd.jobs.lifecycle import JobRun
from hostd.logs.pump import OutputSubscriber
from hostd.logs.reader import raw_chunks
from hostd.types.jobs import ExecSpec, Job

_PAYLOAD_MAX_BYTES = frames.FRAME_MAX_BYTES - 2
_UNKNOWN_EXIT_STATUS = 255


async def _send(websocket: WebSocket, stream: int, data: bytes) -> None:
    """Send `data` in as many frames as needed. Empty data becomes one empty frame, which marks end of stream."""
    for start in range(0, len(data) or 1, _PAYLOAD_MAX_BYTES):
        await websocket.send_bytes(frames.encode(frames.DataFrame(stream, data[start : start + _PAYLOAD_MAX_BYTES])))


async def _replay_log(jobs: JobManager, job_id: str, end_position: int, websocket: WebSocket) -> None:
    for stream, data in raw_chunks(jobs.logs.directory(job_id), end_position):
        if stream and data:
            await _send(websocket, stream, data)


async def _send_job_end(job: Job, websocket: WebSocket) -> None:
    if job.error is not None:
        frame: frames.Frame = frames.ErrorFrame(job.error)
    else:
        frame = frames.ExitFrame(_UNKNOWN_EXIT_STATUS if job.exit_status is None else job.exit_status)
    await websocket.send_bytes(frames.encode(frame))


async def _capture_error(operation: Awaitable[None]) -> ServiceError | None:
    """Return a `ServiceError` instead of raising it, so that the task group does not wrap it in a group."""
    try:
        await operation
    except ServiceError as error:
        return error
    except (ConnectionError, WebSocketDisconnect):
        return None
    return None


async def _run_duplex(receive: Awaitable[None], send: Awaitable[None]) -> None:
    """Run both directions until one finishes, because the process has ended or the client has disconnected."""
    async with asyncio.TaskGroup() as group:
        receive_task = group.create_task(_capture_error(receive))
        send_task = group.create_task(_capture_error(send))
        await asyncio.wait({receive_task, send_task}, return_when=asyncio.FIRST_COMPLETED)
        receive_task.cancel()
        send_task.cancel()
    for task in (receive_task, send_task):
        if not task.cancelled() and (error := task.result()) is not None:
            raise error


async def _forward_output(subscriber: OutputSubscriber, websocket: WebSocket) -> None:
    async for stream, data in subscriber:
        await _send(websocket, stream, data)


async def _forward_input(
    target: JobRun | ExecProcess, signal: Callable[[int], Awaitable[None]], websocket: WebSocket
) -> None:
    async for frame in server.iter_frames(websocket):
        match frame:
            case frames.DataFrame(frames.STDIN, payload) if target.input is not None:
                if payload:
                    try:
                        await target.input.write(payload)
                    except JobNotRunning:
                        # After the end, an error would replace the output and exit status that are still to be sent.
                        if not target.ended.is_set():
                            raise
                elif await target.input.end():
                    await target.close_stdin()
            case frames.ResizeFrame(rows, columns) if target.input is not None:
                target.input.resize(rows, columns)
            case frames.SignalFrame(number):
                await signal(number)
            case frames.DataFrame(frames.STDIN) | frames.ResizeFrame():
                pass
            case _:
                raise Invalid(f"a client cannot send {type(frame).__name__} frames")


async def _serve_client(jobs: JobManager, run: JobRun, websocket: WebSocket, *, replay_log: bool) -> None:
    """Serve a client of an active job until the job ends or the client disconnects."""
    job_id = run.spec.id

    async def signal(number: int) -> None:
        with contextlib.suppress(JobNotRunning):
            await jobs.signal(job_id, number)

    async def receive() -> None:
        await run.launched_or_ended.wait()
        await _forward_input(run, signal, websocket)

    async def send_all() -> None:
        await run.launched_or_ended.wait()
        if run.output is not None:
            with run.output.subscribe() as subscriber:
                if replay_log and run.spec.has_log:
                    await _replay_log(jobs, job_id, jobs.logs.position(job_id), websocket)
                run.release()
                await _forward_output(subscriber, websocket)
        await run.ended.wait()
        await _send_job_end(jobs.records.get(job_id).job, websocket)

    await _run_duplex(receive(), send_all())


async def attach_client(jobs: JobManager, request: server.RequestContext) -> Response:
    """Handle `GET /jobs/{id}/attach`."""
    job_id, replay_log = request.path["id"], request.query_flag("logs")
    run = jobs.run_of(job_id)  # before the upgrade, so that an unknown job is an ordinary 404
    async with server.open_websocket(request) as websocket:
        if run is not None:
            await _serve_client(jobs, run, websocket, replay_log=replay_log)
        else:
            job = jobs.records.get(job_id).job
            if replay_log and job.spec.has_log:
                await _replay_log(jobs, job_id, 2**62, websocket)
            await _send_job_end(job, websocket)
    return server.RESPONSE_SENT


async def exec_client(execs: ExecManager, request: server.RequestContext) -> Response:
    """Handle `GET /jobs/{id}/exec`: run the `ExecSpec` in the first message while the client stays connected."""
    job_id = request.path["id"]
    execs.require_running(job_id)  # before the upgrade, so that an unknown job is an ordinary 404
    async with server.open_websocket(request) as websocket:
        spec = await server.receive_first_message(websocket, ExecSpec)
        process = await execs.start(job_id, spec)
        try:
            await _run_duplex(_forward_input(process, process.signal, websocket), _send_exec_output(process, websocket))
        finally:
            process.terminate()
    return server.RESPONSE_SENT


async def _send_exec_output(process: ExecProcess, websocket: WebSocket) -> None:
    await _forward_output(process.subscriber, websocket)
    await process.ended.wait()
    status = _UNKNOWN_EXIT_STATUS if process.status is None else process.status
    await websocket.send_bytes(frames.encode(frames.ExitFrame(status)))
