"""Stream logical dumps between databases and a backup, through one-off jobs that the controller starts."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Iterable, Iterator
from contextlib import asynccontextmanager
from typing import TypeVar

from controller import tables
from controller.admin.rootcommand import RootClients, print_line
from controller.client.asynchronous import ControllerClient
from controller.model.endpoints.base import JsonCall, StreamCall
from controller.model.endpoints.meta import PING
from controller.model.endpoints.quotas import GET_QUOTA
from controller.model.endpoints.resources import (
    ADD_RESOURCE,
    DETACH_RESOURCE,
    LIST_RESOURCES,
    PURGE_RESOURCE,
    REQUEST_BACKUP,
    RUN_RESOURCE_JOB,
)
from controller.model.errors import EngineFailed, ResourceNotReady
from controller.model.jobs import AppJob
from controller.model.quotas import QuotaStatus
from controller.model.resources import NewResource, NewResourceJob, ResourceInfo
from discovery import clock
from discovery.wire.attach import frames
from discovery.wire.attach.websocket import ClientWebSocket
from discovery.wire.errors import ServiceError, Unavailable

T = TypeVar("T")
READY_TIMEOUT_S = 1800.0
"""The timeout for new databases to start, including their image builds."""
BUILD_RETRY_TIMEOUT_S = 90.0
"""How long a new database may report a failure. The error of an earlier image build remains until the next attempt."""
FAILOVER_TIMEOUT_S = 30.0
CONTROLLER_TIMEOUT_S = 30.0
_PING_TIMEOUT_S = 3.0
_POLL_INTERVAL_S = 1.0
_PAYLOAD_MAX_BYTES = frames.FRAME_MAX_BYTES - 2
_STDERR_TAIL_BYTES = 2000


def dump_entry(resource: str) -> str:
    """Return the name of the archive entry that holds a resource's dump."""
    return f"databases/{resource}/dump"


def completion_entry(resource: str) -> str:
    """Return the name of the empty entry that follows a dump if its job succeeded. Other dumps may be truncated."""
    return f"databases/{resource}/complete"


class RootControllerClient:
    """The controller's API, called with the cluster key from the store. Methods raise `ServiceError`."""

    def __init__(self, clients: RootClients) -> None:
        self._clients = clients

    async def quota(self, team_name: str) -> QuotaStatus:
        """Return a team's quota and usage."""
        return await self.send(GET_QUOTA(team_name))

    async def create(self, app_id: str, new: NewResource) -> ResourceInfo:
        """Add a resource to an app, or return the one that already has the variable."""
        return await self.send(ADD_RESOURCE(app_id, body=new))

    async def delete(self, name: str, app_ids: Iterable[str]) -> None:
        """Detach a resource from its apps, and delete it with its data."""
        async with self._controller() as client:
            for app_id in app_ids:
                await client.send(DETACH_RESOURCE(app_id, name))
            await client.send(PURGE_RESOURCE(name))

    async def request_backup(self, name: str) -> None:
        """Request a full backup. An appliance's first backup is taken while it is still empty."""
        try:
            await self.send(REQUEST_BACKUP(name))
        except ServiceError as error:
            print_line(f"Warning: {name} is not backed up until the next scheduled backup: {error.message}")

    async def wait_until_ready(self, names: Collection[str], timeout_s: float = READY_TIMEOUT_S) -> dict[str, str]:
        """Wait for new resources and print their progress. Return the reason for each that did not become ready."""
        pending, failures = dict.fromkeys(names, "it was not created"), dict[str, str]()
        started_s = clock.monotonic_s()
        while pending and (elapsed_s := clock.monotonic_s() - started_s) < timeout_s:
            for info in await self.send(LIST_RESOURCES()):
                if info.name not in pending:
                    continue
                message = info.message or info.state
                if info.state == "removed" or (info.state == "failed" and elapsed_s > BUILD_RETRY_TIMEOUT_S):
                    failures[info.name] = message
                if info.state == "ready" or info.name in failures:
                    del pending[info.name]
                elif message != pending[info.name]:
                    pending[info.name] = message
                    print_line(f"Waiting for {info.name}: {message}")
            if pending:
                await asyncio.sleep(_POLL_INTERVAL_S)
        return failures | {name: f"not ready after {timeout_s:.0f} s: {text}" for name, text in pending.items()}

    async def dump(self, app_id: str, name: str) -> AsyncGenerator[bytes, None]:
        """Yield a consistent dump of an app's resource. The dump is complete only if the iterator ends normally."""
        async with self._attached_job(app_id, name, NewResourceJob(operation="dump")) as websocket:
            async for payload in _read_output(websocket):
                yield payload

    async def load(self, app_id: str, name: str, chunks: Iterator[bytes]) -> None:
        """Replace the data of an app's resource with a dump. The caller must exclude other operations on the app."""
        new = NewResourceJob(operation="load", replaces_data=True, is_app_locked=True)
        async with self._attached_job(app_id, name, new) as websocket:
            # A TaskGroup would wrap the job's error in an ExceptionGroup.
            send_task = asyncio.ensure_future(_send_input(websocket, chunks))
            receive_task = asyncio.ensure_future(_discard(_read_output(websocket)))
            try:
                await asyncio.wait({send_task, receive_task}, return_when=asyncio.FIRST_COMPLETED)
                if not receive_task.done():
                    send_task.result()  # if the archive cannot be read, the job must not wait for more input
                await receive_task
            finally:
                send_task.cancel()
                receive_task.cancel()

    @asynccontextmanager
    async def _attached_job(self, app_id: str, name: str, new: NewResourceJob) -> AsyncIterator[ClientWebSocket]:
        job = await self._start_job(app_id, name, new)
        async with self._clients.node(job.host_id) as host:
            try:
                async with host.attach(job.id) as websocket:
                    yield websocket
            finally:
                with contextlib.suppress(ServiceError):  # has no effect if the job has ended
                    await host.stop(job.id)

    async def _start_job(self, app_id: str, name: str, new: NewResourceJob) -> AppJob:
        deadline_s = clock.monotonic_s() + FAILOVER_TIMEOUT_S
        while True:
            try:
                return await self.send(RUN_RESOURCE_JOB(app_id, name, body=new))
            except ResourceNotReady:
                if clock.monotonic_s() > deadline_s:
                    raise
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def send(self, call: JsonCall[T]) -> T:
        """Send a request to any responsive controller."""
        async with self._controller() as client:
            return await client.send(call)

    async def stream(self, call: StreamCall[T]) -> AsyncGenerator[T, None]:
        """Yield the events of a stream from any responsive controller."""
        async with self._controller() as client, contextlib.aclosing(client.stream(call)) as events:
            async for event in events:
                yield event

    @asynccontextmanager
    async def _controller(self) -> AsyncIterator[ControllerClient]:
        """Yield a client for a responsive controller. A controller on a failed node stays registered for a while."""
        clients, deadline_s = self._clients, clock.monotonic_s() + CONTROLLER_TIMEOUT_S
        stored_key = await tables.BOOTSTRAP_OUTPUTS.get(clients.store, "controller-key")
        while stored_key and clock.monotonic_s() < deadline_s:
            key = stored_key["value"]
            for instance in await clients.services.instances("controller"):
                peer = clients.service_peer("controller")
                async with ControllerClient(instance.https_url, key, peer=peer, report_wait=print_line) as client:
                    try:
                        await client.send(PING(), timeout_s=_PING_TIMEOUT_S)
                    except Unavailable:
                        continue
                    yield client
                    return
            await asyncio.sleep(_POLL_INTERVAL_S)
        raise Unavailable("no controller is running", hint="run `hostd doctor`")


async def _read_output(websocket: ClientWebSocket) -> AsyncIterator[bytes]:
    """Yield a job's standard output. Raises `ServiceError` unless the job exits with status 0."""
    stderr_tail = b""
    while (message := await websocket.receive())["type"] == "websocket.receive":
        match frames.decode(message["bytes"]):
            case frames.DataFrame(frames.STDOUT, payload):
                yield payload
            case frames.DataFrame(_, payload):
                stderr_tail = (stderr_tail + payload)[-_STDERR_TAIL_BYTES:]
            case frames.ExitFrame(0):
                return
            case frames.ExitFrame(status):
                last_line = stderr_tail.decode(errors="replace").strip().rpartition("\n")[2]
                raise EngineFailed(last_line or f"the job exited with status {status}")
            case frames.ErrorFrame(body):
                raise ServiceError.from_body(body)
    raise Unavailable("the connection to the job was closed")


async def _discard(output: AsyncIterator[bytes]) -> None:
    async for _ in output:
        pass


async def _send_input(websocket: ClientWebSocket, chunks: Iterator[bytes]) -> None:
    with contextlib.suppress(ConnectionError):  # the job has ended, and its output gives the reason
        for chunk in chunks:
            for start in range(0, len(chunk), _PAYLOAD_MAX_BYTES):
                payload = chunk[start : start + _PAYLOAD_MAX_BYTES]
                await websocket.send_bytes(frames.encode(frames.DataFrame(frames.STDIN, payload)))
                await asyncio.sleep(0)  # let the reader answer pings, even if the socket's buffer never fills
        await websocket.send_bytes(frames.encode(frames.DataFrame(frames.STDIN, b"")))
