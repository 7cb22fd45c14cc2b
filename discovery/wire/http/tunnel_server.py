"""The server's side of the protocol in `discovery.wire.attach.tunnel`."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

from starlette.websockets import WebSocket, WebSocketDisconnect

from discovery.wire.attach import frames
from discovery.wire.attach.tunnel import TunnelEnd, run_until_first, set_reset_on_close
from discovery.wire.http.server import iter_frames, transport_of

CONNECT_TIMEOUT_S = 10.0


async def connect_target(sock: socket.socket, host: str, port: int) -> None:
    """Connect a new socket, and leave it non-blocking. Raises `OSError`."""
    sock.setblocking(False)
    set_reset_on_close(sock, is_enabled=True)
    async with asyncio.timeout(CONNECT_TIMEOUT_S):
        await asyncio.get_running_loop().sock_connect(sock, (host, port))


async def announce_target(websocket: WebSocket, name: str) -> None:
    """Send the first frame, which tells the client that the tunnel is open."""
    await websocket.send_bytes(frames.encode(frames.DataFrame(frames.STDERR, name.encode())))


async def serve_tunnel(
    websocket: WebSocket, sock: socket.socket, name: str, watch: Callable[[], Coroutine[Any, Any, None]]
) -> None:
    """Serve a connection to the target `name` until it ends, or until `watch` raises a `ServiceError`."""
    with suppress(WebSocketDisconnect):
        with sock:  # The last frame can wait for a client that does not read.
            await announce_target(websocket, name)
            end = TunnelEnd(sock, websocket.send_bytes, is_server=True)
            await run_until_first(end.run(iter_frames(websocket)), watch())
        if not transport_of(websocket).is_closing():
            await websocket.send_bytes(frames.encode(frames.ExitFrame(0)))
