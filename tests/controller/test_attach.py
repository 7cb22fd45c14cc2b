"""An attached client receives a job's output and exit status, however slow the host or the client is."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any

import pytest
from uvicorn.config import Config

from controller.apps import jobs
from controller.types import NewApp, NewJob
from discovery.wire.attach import frames
from discovery.wire.http import protocol
from discovery.wire.http.server import iter_frames
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release
from tests.controller.fake_host import FakeHost

PING_INTERVAL_S = 0.05
DELAY_S = 20 * PING_INTERVAL_S


@pytest.fixture(autouse=True)
def fast_pings(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the ping interval, and the pong timeout that uvicorn applies by default."""
    monkeypatch.setattr(protocol, "PING_INTERVAL_S", PING_INTERVAL_S)
    monkeypatch.setattr(protocol, "Config", partial(Config, ws_ping_timeout=5 * PING_INTERVAL_S))


@pytest.mark.parametrize(("launch_s", "client_pause_s"), [(DELAY_S, 0), (0, DELAY_S)], ids=["launch", "client"])
async def test_attach_survives_a_delay_longer_than_the_ping_interval(
    client: FullControllerClient, host: FakeHost, launch_s: float, client_pause_s: float
) -> None:
    host.attach_delay_s = launch_s
    app = await client.create_app(NewApp(name="example"))
    await client.set_release("example", (await new_release(client, app)).id)
    job = await client.run_job("example", NewJob(args=("serve",)))
    async with client.attach("example", job.id) as websocket:
        await websocket.send_bytes(frames.encode(frames.Data(frames.STDIN, b"hello")))
        await asyncio.sleep(client_pause_s)
        await websocket.send_bytes(frames.encode(frames.Data(frames.STDIN, b"")))
        received_frames = [frame async for frame in iter_frames(websocket)]
    assert received_frames == [frames.Data(frames.STDOUT, b"HELLO"), frames.Exit(42)]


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

    assert await jobs._relay(SlowClientWebSocket(), ClosedHostWebSocket()) is None
    assert received_frames == [b"output", b"exit"]
