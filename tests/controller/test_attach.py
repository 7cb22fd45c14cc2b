"""An attached client receives a job's output and exit status, however slow the host or the client is."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
from uvicorn.config import Config

from controller.daemon import ControllerDaemon
from controller.model.apps import NewApp
from controller.model.jobs import NewJob
from discovery.wire.attach import frames
from discovery.wire.errors import Unavailable
from discovery.wire.http import protocol
from discovery.wire.http.relay import relay
from discovery.wire.http.server import iter_frames
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release
from tests.controller.fake_host import FakeHost
from tests.support.waiting import async_wait_until

DELAY_S = 3 * protocol.PING_INTERVAL_S


@pytest.fixture
def fast_pings(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the ping interval, and the pong timeout that uvicorn applies by default."""
    monkeypatch.setattr(protocol, "PING_INTERVAL_S", 0.05)
    monkeypatch.setattr(protocol, "Config", partial(Config, ws_ping_timeout=0.25))


@pytest.mark.parametrize(("launch_s", "client_pause_s"), [(DELAY_S, 0), (0, DELAY_S)], ids=["launch", "client"])
async def test_attach_survives_a_delay_longer_than_the_ping_interval(
    client: FullControllerClient, host: FakeHost, launch_s: float, client_pause_s: float
) -> None:
    host.attach_delay_s = launch_s
    app = await client.create_app(NewApp(name="example"))
    await client.set_release("example", (await new_release(client, app)).id)
    job = await client.run_job("example", NewJob(args=("serve",)))
    async with client.attach("example", job.id) as websocket:
        await websocket.send_bytes(frames.encode(frames.DataFrame(frames.STDIN, b"hello")))
        await asyncio.sleep(client_pause_s)
        await websocket.send_bytes(frames.encode(frames.DataFrame(frames.STDIN, b"")))
        received_frames = [frame async for frame in iter_frames(websocket)]
    assert received_frames == [frames.DataFrame(frames.STDOUT, b"HELLO"), frames.ExitFrame(42)]


@pytest.mark.real_time  # The kernel's timers take part in TCP flow control.
@pytest.mark.usefixtures("fast_pings")
async def test_job_is_stopped_when_its_client_disconnects_with_unread_input_buffered(
    client: FullControllerClient, host: FakeHost
) -> None:
    host.attach_delay_s = 600
    app = await client.create_app(NewApp(name="example"))
    await client.set_release("example", (await new_release(client, app)).id)
    job = await client.run_job("example", NewJob(args=("serve",)))
    with suppress(Unavailable):  # The test aborts the connection.
        async with client.attach("example", job.id) as websocket:
            with suppress(TimeoutError):  # All buffers between the client and the job are full.
                while True:
                    await asyncio.wait_for(
                        websocket.send_bytes(frames.encode(frames.DataFrame(frames.STDIN, bytes(65536)))), 1
                    )
            websocket._writer.transport.abort()
    await async_wait_until("the job is stopped", lambda: host.stops == [job.id], 15)


async def test_client_receives_an_error_when_the_connection_to_the_host_is_lost(
    client: FullControllerClient, host: FakeHost, controller: ControllerDaemon
) -> None:
    app = await client.create_app(NewApp(name="example"))
    await client.set_release("example", (await new_release(client, app)).id)
    job = await client.run_job("example", NewJob(args=("serve",)))
    async with client.attach("example", job.id) as websocket:
        await websocket.send_bytes(frames.encode(frames.DataFrame(frames.STDIN, b"hello")))
        await websocket.receive()
        await controller.hosts.by_id[host.id].client.close()  # as when the host's registration expires
        (last_frame,) = [frame async for frame in iter_frames(websocket)]
    assert isinstance(last_frame, frames.ErrorFrame)
    assert last_frame.body.message.endswith("/attach: connection lost: the connection was closed")


async def test_exit_status_is_relayed_after_the_host_stops_accepting_input() -> None:
    pending_frames, received_frames = [b"output", b"exit"], []
    input_refused = asyncio.Event()

    class ClosedHostWebSocket:
        async def receive(self) -> Any:
            if pending_frames:
                return {"type": "websocket.receive", "bytes": pending_frames.pop(0)}
            return {"type": "websocket.disconnect"}

        async def send_bytes(self, data: bytes) -> None:
            input_refused.set()
            raise ConnectionResetError

    class SlowClientWebSocket:
        async def receive(self) -> Any:
            await asyncio.sleep(0)
            return {"type": "websocket.receive", "bytes": b"input"}

        async def send_bytes(self, data: bytes) -> None:
            await input_refused.wait()
            await asyncio.sleep(0.01)
            received_frames.append(data)

    assert await relay(SlowClientWebSocket(), ClosedHostWebSocket(), lambda: False) is None
    assert received_frames == [b"output", b"exit"]
