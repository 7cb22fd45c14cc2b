"""Adapt uvicorn's HTTP/1.1 protocol to listeners that accept and limit their own connections.

`uvicorn.Server` is not used, because it cannot limit concurrent TLS handshakes, choose a TLS context for each
connection, or evict idle connections. `_HttpProtocol` subclasses uvicorn's protocol, because neither ASGI nor uvicorn's
settings offer any of the following:

- Access to the transport, which handlers need for the client certificate and for `sendfile`.
- Cancellation of a handler when its client disconnects, even if the handler never calls `receive`.
- A limit on the size of the request head and on the number of pipelined requests.

The subclass uses no underscore-prefixed name, but uvicorn does not document its protocol classes as a stable API.
The version is therefore pinned, and `tests/discovery/wire` covers each override.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, Protocol

from starlette.types import Receive, Scope, Send
from uvicorn.config import Config
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol
from uvicorn.server import ServerState

from discovery.wire.attach.frames import FRAME_MAX_BYTES
from discovery.wire.connlimit import ConnectionLimit

KEEP_ALIVE_TIMEOUT_S = 75
HEAD_MAX_BYTES = 16 * 1024
PIPELINED_REQUESTS_MAX = 64
"""The maximum number of queued requests per connection. One read can hold thousands, each costing kilobytes."""
WRITE_BUFFER_BYTES = 64 * 1024
"""asyncio's limit for plain TCP. With TLS it would buffer 512 KiB for each client that does not read."""
PING_INTERVAL_S = 30.0
CLOSE_TIMEOUT_S = 3600.0
"""How long a WebSocket client may take to read up to the close frame. This equals the router's tunnel timeout."""
SHUTDOWN_TIMEOUT_S = 2.0
"""How long requests in flight may take to finish at shutdown."""
_SHUTDOWN_POLL_INTERVAL_S = 0.002

logging.getLogger("uvicorn").setLevel(logging.ERROR)  # Any client can trigger its warnings and flood the log.


class AsgiApp(Protocol):
    """An ASGI application with default response headers and callbacks that run before connections are closed."""

    headers: list[tuple[str, str]]
    on_stop: list[Callable[[], None]]

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None: ...


class _HttpProtocol(HttpToolsProtocol):
    """Serves one connection until it closes or is upgraded to a WebSocket."""

    def __init__(self, config: Config, state: ServerState, limit: ConnectionLimit) -> None:
        super().__init__(config, state, {})
        self.app = self._run_app
        self._limit = limit
        self._request_task: asyncio.Task[Any] | None = None
        self._head_bytes = 0

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        transport.set_write_buffer_limits(WRITE_BUFFER_BYTES)
        self.app_state = {"transport": transport}  # Handlers receive this as `scope["state"]`.

    def data_received(self, data: bytes | memoryview) -> None:
        # The parser callbacks reset the count at body data and at the end of a request. The remainder is an incomplete
        # head, which httptools would buffer without limit.
        self._head_bytes += len(data)
        super().data_received(data)
        if self._head_bytes > HEAD_MAX_BYTES and not self.transport.is_closing():
            self.send_400_response("The request head is too large.")

    def on_headers_complete(self) -> None:
        # uvicorn turns an exception in a parser callback into a 400 response.
        if len(self.url) + sum(len(name) + len(value) for name, value in self.headers) > HEAD_MAX_BYTES:
            raise ValueError("the request head is too large")
        if len(self.pipeline) >= PIPELINED_REQUESTS_MAX:
            raise ValueError("too many pipelined requests")
        super().on_headers_complete()

    def on_body(self, body: bytes) -> None:
        self._head_bytes = 0
        super().on_body(body)

    def on_message_complete(self) -> None:
        self._head_bytes = 0
        super().on_message_complete()

    def handle_websocket_upgrade(self) -> None:
        self._limit.set_busy(self.transport)
        super().handle_websocket_upgrade()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        # A handler that has sent its whole response is only cleaning up, and must be allowed to finish.
        if self._request_task is not None and not self.cycle.response_complete:
            self._request_task.cancel()
        # Both would keep the TLS buffers of this connection. uvicorn cancels the timer only after a clean close.
        del self.app
        if self.timeout_keep_alive_task is not None:
            self.timeout_keep_alive_task.cancel()

    async def _run_app(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Run the application, and count the connection as busy until the write buffer has drained."""
        task = self._request_task = asyncio.current_task()
        try:
            if self.transport.is_closing():  # No response could be sent, and a TLS transport may have lost its peer.
                while (await receive())["type"] != "http.disconnect":
                    pass
                return
            self._limit.set_busy(self.transport)
            await self.config.loaded_app(scope, receive, send)
            await self.flow.drain()
        except asyncio.CancelledError:
            if not self.transport.is_closing():
                raise
        finally:
            if self._request_task is task:  # Otherwise the next request has already started.
                self._request_task = None
                if not self.transport.is_closing():  # A closing connection may still be flushing to a slow client.
                    self._limit.set_idle(self.transport)


def _websocket_protocol(**options: Any) -> asyncio.Protocol:
    """Keep the socket open until the client has answered the close frame, which proves that it has read everything.

    uvicorn waits only 10 s. A closed socket answers further input with a reset, which discards the output in transit.
    """
    from uvicorn.protocols.websockets.wsproto_impl import WSProtocol  # Most daemons never serve a WebSocket.

    protocol = WSProtocol(**options)
    protocol.close_timeout = CLOSE_TIMEOUT_S
    return protocol


class ProtocolFactory:
    """Creates the asyncio protocol for each new connection and tracks the open connections."""

    def __init__(self, app: AsgiApp, limit: ConnectionLimit) -> None:
        self._limit = limit
        self._state = ServerState()
        self._config = Config(
            app,
            interface="asgi3",
            lifespan="off",
            ws=_websocket_protocol,  # type: ignore[arg-type]  # uvicorn only calls it
            ws_max_size=FRAME_MAX_BYTES,
            ws_ping_interval=PING_INTERVAL_S,
            # Pings are keepalives only. TCP detects a dead peer. A pong queues behind unread data, so a deadline would
            # close healthy connections, such as one with stdin pending for a job whose image is still being fetched.
            ws_ping_timeout=None,
            ws_per_message_deflate=False,
            timeout_keep_alive=KEEP_ALIVE_TIMEOUT_S,
            log_config=None,
            access_log=False,
            proxy_headers=False,
            server_header=False,
            headers=app.headers,
        )
        self._config.load()
        self._state.default_headers = self._config.encoded_headers

    def __call__(self) -> asyncio.Protocol:
        return _HttpProtocol(self._config, self._state, self._limit)

    @property
    def connections(self) -> set[Any]:
        """The protocols of the open HTTP and WebSocket connections."""
        return self._state.connections

    async def close(self) -> None:
        """Close idle connections, wait up to `SHUTDOWN_TIMEOUT_S` for the busy ones, then abort them."""
        for connection in list(self.connections):
            connection.shutdown()
        if self._state.tasks:
            await asyncio.wait(self._state.tasks, timeout=SHUTDOWN_TIMEOUT_S)
        for connection in list(self.connections):
            if not connection.transport.is_closing():
                connection.transport.abort()
        self._limit.stop_reading()
        with suppress(TimeoutError):
            async with asyncio.timeout(SHUTDOWN_TIMEOUT_S):
                while self._state.tasks or self.connections:
                    await asyncio.sleep(_SHUTDOWN_POLL_INTERVAL_S)


@asynccontextmanager
async def protocol_factory(app: AsgiApp, limit: ConnectionLimit) -> AsyncIterator[ProtocolFactory]:
    """Yield a protocol factory for `app`. On exit, run its `on_stop` callbacks and close all connections."""
    factory = ProtocolFactory(app, limit)
    try:
        yield factory
    finally:
        for callback in app.on_stop:
            callback()
        await factory.close()
