"""The asyncio client of an attach connection, with the same interface as Starlette's `WebSocket`.

The server pings every 30 s, so a connection without data for `READ_TIMEOUT_S` is considered dead.
"""

from __future__ import annotations

import asyncio
from typing import Any

from discovery.wire.attach.wsclient import WebSocketProtocol

READ_TIMEOUT_S = 90.0
_READ_BYTES = 64 * 1024


class WebSocketLost(ConnectionResetError):
    """The connection of a client WebSocket was lost."""


class ClientWebSocket:
    """A client WebSocket. Its methods raise `WebSocketLost` if the connection is lost."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, protocol: WebSocketProtocol) -> None:
        self._reader = reader
        self._writer = writer
        self._protocol = protocol

    async def open(self) -> None:
        """Perform the opening handshake. Raises `ServiceError` if the server rejects it."""
        self._write()
        while not self._protocol.is_open:
            await self._read()

    async def send_bytes(self, data: bytes) -> None:
        """Send a binary message."""
        await self._send(data)

    async def send_text(self, data: str) -> None:
        """Send a text message."""
        await self._send(data)

    async def receive(self) -> dict[str, Any]:
        """Return the next message in ASGI format, or `websocket.disconnect` after the last one."""
        while not self._protocol.messages:
            if self._protocol.is_closed:
                return {"type": "websocket.disconnect"}
            await self._read()
        return {"type": "websocket.receive", "bytes": self._protocol.messages.popleft()}

    async def close(self, code: int = 1000) -> None:
        """Send a close frame, without waiting for a server that is not reading."""
        if not self._protocol.is_closed:
            self._protocol.send_close(code)
            self._write()

    async def _send(self, data: bytes | str) -> None:
        try:
            self._protocol.send_message(data)
            self._write()
            await self._writer.drain()
        except OSError as error:
            raise WebSocketLost(str(error)) from error

    def _write(self) -> None:
        self._writer.write(bytes(self._protocol.outgoing))
        self._protocol.outgoing.clear()

    async def _read(self) -> None:
        try:
            async with asyncio.timeout(READ_TIMEOUT_S):
                data = await self._reader.read(_READ_BYTES)
            self._protocol.receive_data(data)
        except TimeoutError as error:
            raise WebSocketLost("the server stopped responding") from error
        except OSError as error:
            raise WebSocketLost(str(error)) from error
        self._write()
