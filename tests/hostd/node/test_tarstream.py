"""A volume that is being sent as a tar is released when the receiver fails."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from discovery.wire.http import server
from discovery.wire.http.server import Endpoint, RequestContext
from hostd.host import volumes
from hostd.runtime.storage.volumes import VolumeStore
from tests.support.waiting import async_wait_until


@pytest.mark.parametrize("receiver", ["disconnects", "stalls"])
async def test_volume_is_released_when_its_receiver_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, receiver: str
) -> None:
    monkeypatch.setattr(volumes, "MOVE_STALL_TIMEOUT_S", 1 if receiver == "stalls" else 600, raising=False)
    store = VolumeStore(tmp_path)
    store.open()
    (store.ensure("data") / "file").write_bytes(os.urandom(1024**2) * 48)  # more than all buffers hold
    sender = volumes.VolumeService(cast(Any, SimpleNamespace(volumes=store)))
    requests: asyncio.Queue[RequestContext] = asyncio.Queue()
    send_finished = asyncio.Event()

    async def send(request: RequestContext) -> object:
        requests.put_nowait(request)
        try:
            return await sender.send(request, "data")
        finally:
            send_finished.set()

    app = server.application("t", "1", [Endpoint("GET", "/data", send, "", kind="bytes")])
    async with server.listen_tcp(app, "127.0.0.1", 0) as port, asyncio.timeout(30):
        _, writer = await asyncio.open_connection("127.0.0.1", port)
        try:
            writer.write(b"GET /data?unused=1 HTTP/1.1\r\nHost: t\r\n\r\n")
            transport = (await requests.get()).transport
            await async_wait_until(
                "the response is buffered or complete",
                lambda: transport.get_write_buffer_size() or send_finished.is_set(),
            )
            if receiver == "disconnects":
                await asyncio.sleep(0.5)  # let tar fill its pipe; there is no event to wait for
                writer.transport.abort()
            await send_finished.wait()
        finally:
            writer.transport.abort()
    store.rename("data", "free")
