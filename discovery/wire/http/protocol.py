"""uvicorn's HTTP protocol as our listeners use it: they accept, and know who may stay (`wire.door`, `wire.limit`).

What uvicorn leaves out is here: handlers reach the transport, and with it the client's certificate; a handler ends when
its client leaves; the head of a request has a bound. Called by `wire.serve`.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import AsyncIterator, Callable, Sized
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from types import SimpleNamespace
from typing import Any, Protocol

from starlette.types import Receive, Scope, Send

from discovery.wire.attach import frames as attach
from discovery.wire.connlimit import ConnectionLimit

# uvicorn imports what no daemon uses: its command line (1.5 MiB, a fifth of the time of our imports), and what reads
# configurations of logging (0.6 MiB). The stand-ins are there only while uvicorn is imported.
_UNUSED = {"uvicorn.main": SimpleNamespace(Server=None, main=None, run=None), "logging.config": SimpleNamespace()}
_stand_ins = {name: module for name, module in _UNUSED.items() if name not in sys.modules}
sys.modules.update(_stand_ins)  # type: ignore[arg-type]

from uvicorn.config import Config  # noqa: E402
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol  # noqa: E402
from uvicorn.server import ServerState  # noqa: E402

for _name in _stand_ins:
    del sys.modules[_name]

KEEP_ALIVE_S = 75
HEAD_BYTES_MAX = 16 * 1024
PIPELINE_MAX = 64
"""How many requests may wait behind the one being answered. One read can hold thousands, each costing kilobytes."""
WRITE_BUFFER_BYTES = 64 * 1024
"""asyncio's limit for plain TCP. With TLS it would buffer 512 KiB for each client that does not read."""
PING_INTERVAL_S = 30.0
SHUTDOWN_TIMEOUT_S = 2.0
"""How long requests may take to end when we stop."""

logging.getLogger("uvicorn").setLevel(logging.ERROR)  # anybody may send what it warns of


class AsgiApp(Protocol):
    """An ASGI application: its headers are in every answer, `on_stop` is called before the connections are closed."""

    headers: list[tuple[str, str]]
    on_stop: list[Callable[[], None]]

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None: ...


class Handlers(Protocol):
    """What makes the protocol of each new connection: uvicorn's, or what stands before it."""

    def __call__(self) -> asyncio.Protocol: ...

    @property
    def connections(self) -> Sized: ...


Front = Callable[[Handlers, ConnectionLimit], AbstractAsyncContextManager[Handlers]]
"""Puts something before uvicorn; it tells the limit of the requests that it answers itself."""


class _Connection(HttpToolsProtocol):
    """One connection, until it closes or becomes a WebSocket's."""

    def __init__(self, config: Config, state: ServerState, limit: ConnectionLimit) -> None:
        super().__init__(config, state, {})
        self.app = self._answer
        self._limit = limit
        self._answering: asyncio.Task[Any] | None = None
        self._unread_bytes = 0

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        transport.set_write_buffer_limits(WRITE_BUFFER_BYTES)
        self.app_state = {"transport": transport}  # it comes to handlers as `scope["state"]`

    def data_received(self, data: bytes) -> None:
        self._unread_bytes += len(data)
        super().data_received(data)
        if self._unread_bytes > HEAD_BYTES_MAX and not self.transport.is_closing():
            self.send_400_response("The head of the request is too large.")  # as far as it has come

    def on_headers_complete(self) -> None:
        if len(self.url) + sum(len(name) + len(value) for name, value in self.headers) > HEAD_BYTES_MAX:
            raise ValueError("the head is too large")  # the parser makes a refusal of it
        if len(self.pipeline) >= PIPELINE_MAX:
            raise ValueError("too many pipelined requests")
        super().on_headers_complete()

    def on_body(self, body: bytes) -> None:
        self._unread_bytes = 0
        super().on_body(body)

    def on_message_complete(self) -> None:
        self._unread_bytes = 0
        super().on_message_complete()

    def handle_websocket_upgrade(self) -> None:
        self._limit.set_busy(self.transport)
        super().handle_websocket_upgrade()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        if self._answering is not None and not self.cycle.response_complete:  # else it only tidies up
            self._answering.cancel()

    async def _answer(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Run the application; the connection is busy until the last byte of the answer is on its way."""
        task = self._answering = asyncio.current_task()
        self._limit.set_busy(self.transport)
        try:
            await self.config.loaded_app(scope, receive, send)
            await self.flow.drain()
        except asyncio.CancelledError:
            if not self.transport.is_closing():
                raise
        finally:
            if self._answering is task:  # else the next request has begun
                self._answering = None
                if not self.transport.is_closing():  # it may have a client that does not take the last bytes
                    self._limit.set_idle(self.transport)


class _Connections:
    """Makes connections, and knows those that are open."""

    def __init__(self, app: AsgiApp, limit: ConnectionLimit) -> None:
        self._limit = limit
        self._state = ServerState()
        self._config = Config(
            app,
            interface="asgi3",
            lifespan="off",
            ws=_websocket,  # type: ignore[arg-type]
            ws_max_size=attach.FRAME_BYTES_MAX,
            ws_ping_interval=PING_INTERVAL_S,
            ws_per_message_deflate=False,
            timeout_keep_alive=KEEP_ALIVE_S,
            log_config=None,
            access_log=False,
            proxy_headers=False,
            server_header=False,
            headers=app.headers,
        )
        self._config.load()
        self._state.default_headers = self._config.encoded_headers

    def __call__(self) -> asyncio.Protocol:
        return _Connection(self._config, self._state, self._limit)

    @property
    def connections(self) -> set[Any]:
        return self._state.connections

    async def close(self) -> None:
        """Close what is idle, give the rest a moment, then end it."""
        for connection in list(self.connections):
            connection.shutdown()
        if self._state.tasks:
            await asyncio.wait(self._state.tasks, timeout=SHUTDOWN_TIMEOUT_S)
        for connection in list(self.connections):
            if not connection.transport.is_closing():
                connection.transport.abort()
        if self._state.tasks:
            await asyncio.wait(self._state.tasks, timeout=SHUTDOWN_TIMEOUT_S)


def _websocket(**options: Any) -> asyncio.Protocol:
    from uvicorn.protocols.websockets.wsproto_impl import WSProtocol  # only where somebody attaches

    return WSProtocol(**options)


@asynccontextmanager
async def running(app: AsgiApp, limit: ConnectionLimit, front: Front | None = None) -> AsyncIterator[Handlers]:
    """Run an application, without listening anywhere."""
    connections = _Connections(app, limit)
    try:
        async with front(connections, limit) if front else nullcontext(connections) as found:
            yield found
    finally:
        for stop in app.on_stop:
            stop()
        await connections.close()
