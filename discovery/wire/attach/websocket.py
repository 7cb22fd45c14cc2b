"""The asking end of an attach connection: a WebSocket over asyncio's streams, in the words of Starlette's.

`wire.call` opens one; `wire.serve.messages` reads from either end. The other side pings every half minute, so that
silence means that it is gone.
"""

from __future__ import annotations

import asyncio
from typing import Any

from discovery.wire.attach.wsclient import WebSocketProtocol

READ_TIMEOUT_S = 90.0
_READ_BYTES = 64 * 1024


class WebSocket:
    """One connection; any `OSError` means that it broke."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, client: WebSocketProtocol) -> None:
        self._reader = reader
        self._writer = writer
        self._client = client

    async def open(self) -> None:
        """Wait to be let in. Raises `ServiceError`: the server's refusal."""
        self._write()
        while not self._client.is_open:
            await self._read()

    async def send_bytes(self, data: bytes) -> None:
        """Send a binary message."""
        self._client.send_message(data)
        self._write()
        await self._writer.drain()

    async def receive(self) -> dict[str, Any]:
        """Return the next message as ASGI shows it; after the last one `websocket.disconnect`."""
        while not self._client.messages:
            if self._client.is_closed:
                return {"type": "websocket.disconnect"}
            await self._read()
        return {"type": "websocket.receive", "bytes": self._client.messages.popleft()}

    async def close(self) -> None:
        """Say goodbye."""
        if not self._client.is_closed:
            self._client.send_close()
            self._write()
            await self._writer.drain()

    def _write(self) -> None:
        self._writer.write(bytes(self._client.outgoing))
        self._client.outgoing.clear()

    async def _read(self) -> None:
        async with asyncio.timeout(READ_TIMEOUT_S):
            data = await self._reader.read(_READ_BYTES)
        self._client.receive_data(data)
        self._write()
