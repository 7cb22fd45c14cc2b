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

import msgspec
from starlette.responses import Response
from starlette.websockets import WebSocket, WebSocketDisconnect

from discovery.wire.attach import frames as attach
from discovery.wire.errors import Invalid, ServiceError
from discovery.wire.http import server as serve
from hostd.errors import JobNotRunning
from hostd.jobs.execs import Exec, Execs
from hostd.jobs.jobs import Jobs
from hostd.jobs.lifecycle import JobRun
from hostd.logs.pump import Listener
from hostd.logs.reader import raw_chunks
from hostd.types import ExecSpec, Job

_PAYLOAD_BYTES_MAX = attach.FRAME_BYTES_MAX - 2
_UNKNOWN_STATUS = 255
_FIRST_MESSAGE_S = 10.0


async def _send(websocket: WebSocket, stream: int, data: bytes) -> None:
    """Send `data` in as many frames as needed. Empty data becomes one empty frame, which marks end of stream."""
    for start in range(0, len(data) or 1, _PAYLOAD_BYTES_MAX):
        await websocket.send_bytes(attach.encode(attach.Data(stream, data[start : start + _PAYLOAD_BYTES_MAX])))


async def _replay(jobs: Jobs, job_id: str, until: int, websocket: WebSocket) -> None:
    for stream, data in raw_chunks(jobs.logs.folder(job_id), until):
        if stream and data:
            await _send(websocket, stream, data)


async def _say_end(job: Job, websocket: WebSocket) -> None:
    if job.error is not None:
        frame: attach.Frame = attach.Error(job.error)
    else:
        frame = attach.Exit(_UNKNOWN_STATUS if job.exit_status is None else job.exit_status)
    await websocket.send_bytes(attach.encode(frame))


async def _guard(act: Awaitable[None]) -> ServiceError | None:
    """Return a `ServiceError` instead of raising it, so that the task group does not wrap it in a group."""
    try:
        await act
    except ServiceError as error:
        return error
    except (ConnectionError, WebSocketDisconnect):
        return None
    return None


async def _both_ways(receive: Awaitable[None], send: Awaitable[None]) -> None:
    """Run both directions until one finishes, because the process has ended or the client has disconnected."""
    async with asyncio.TaskGroup() as group:
        receiving = group.create_task(_guard(receive))
        sending = group.create_task(_guard(send))
        await asyncio.wait({receiving, sending}, return_when=asyncio.FIRST_COMPLETED)
        receiving.cancel()
        sending.cancel()
    for task in (receiving, sending):
        if not task.cancelled() and (error := task.result()) is not None:
            raise error


async def _pass_on(listener: Listener, websocket: WebSocket) -> None:
    async for stream, data in listener:
        await _send(websocket, stream, data)


async def _hear(heard: JobRun | Exec, signal: Callable[[int], Awaitable[None]], websocket: WebSocket) -> None:
    async for frame in serve.iter_frames(websocket):
        match frame:
            case attach.Data(attach.STDIN, payload) if heard.input is not None:
                if payload:
                    await heard.input.write(payload)
                elif await heard.input.end():
                    await heard.close_stdin()
            case attach.Resize(rows, columns) if heard.input is not None:
                heard.input.resize(rows, columns)
            case attach.Signal(number):
                await signal(number)
            case attach.Data(attach.STDIN) | attach.Resize():
                pass
            case _:
                raise Invalid(f"a client cannot send {type(frame).__name__} frames")


async def _serve(jobs: Jobs, run: JobRun, websocket: WebSocket, *, has_logs: bool) -> None:
    """Serve a client of an active job until the job ends or the client disconnects."""
    job_id = run.spec.id

    async def signal(number: int) -> None:
        with contextlib.suppress(JobNotRunning):
            await jobs.signal(job_id, number)

    async def receive() -> None:
        await run.launched_or_ended.wait()
        await _hear(run, signal, websocket)

    async def send_all() -> None:
        await run.launched_or_ended.wait()
        if run.output is not None:
            with run.output.listen() as listener:
                if has_logs and run.spec.has_log:
                    await _replay(jobs, job_id, jobs.logs.position(job_id), websocket)
                run.release()
                await _pass_on(listener, websocket)
        await run.ended.wait()
        await _say_end(jobs.records.get(job_id).job, websocket)

    await _both_ways(receive(), send_all())


async def attach_client(jobs: Jobs, call: serve.RequestContext) -> Response:
    """Handle `GET /jobs/{id}/attach`."""
    job_id, has_logs = call.path["id"], call.query_flag("logs")
    run = jobs.run_of(job_id)  # before the upgrade, so that an unknown job is an ordinary 404
    async with serve.open_websocket(call) as websocket:
        if run is not None:
            await _serve(jobs, run, websocket, has_logs=has_logs)
        else:
            job = jobs.records.get(job_id).job
            if has_logs and job.spec.has_log:
                await _replay(jobs, job_id, 2**62, websocket)
            await _say_end(job, websocket)
    return serve.SENT


async def exec_client(execs: Execs, call: serve.RequestContext) -> Response:
    """Handle `GET /jobs/{id}/exec`: run the `ExecSpec` in the first message while the client stays connected."""
    job_id = call.path["id"]
    execs.check(job_id)  # before the upgrade, so that an unknown job is an ordinary 404
    async with serve.open_websocket(call) as websocket:
        spec = await _first_message(websocket)
        run = await execs.start(job_id, spec)
        try:
            await _both_ways(_hear(run, run.signal, websocket), _tell_all(run, websocket))
        finally:
            run.leave()
    return serve.SENT


async def _first_message(websocket: WebSocket) -> ExecSpec:
    try:
        async with asyncio.timeout(_FIRST_MESSAGE_S):
            message = await websocket.receive()
    except TimeoutError:
        raise Invalid(f"the client sent no ExecSpec within {_FIRST_MESSAGE_S:g} s") from None
    if (text := message.get("text")) is None:
        raise Invalid("the first message must be a text message that contains an ExecSpec")
    try:
        return msgspec.json.decode(text, type=ExecSpec)
    except msgspec.MsgspecError as error:
        raise Invalid(f"invalid ExecSpec: {error}", hint="see /openapi.json for the fields") from error


async def _tell_all(run: Exec, websocket: WebSocket) -> None:
    await _pass_on(run.listener, websocket)
    await run.ended.wait()
    status = _UNKNOWN_STATUS if run.status is None else run.status
    await websocket.send_bytes(attach.encode(attach.Exit(status)))
