"""Accept TCP connections and limit concurrent TLS handshakes.

An unauthenticated client holds one socket and one TLS state for at most `HANDSHAKE_TIMEOUT_S`. At the limit of
concurrent handshakes, the oldest one is aborted. A legitimate client needs only milliseconds, so stalled handshakes
cannot lock it out. If accept(2) runs out of descriptors or memory, it is retried while existing connections continue.
An exception that concerns one connection ends only that connection.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import signal
import socket
import ssl
from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager, suppress
from typing import cast

log = logging.getLogger(__name__)

HANDSHAKE_TIMEOUT_S = 5.0
_RETRY_DELAY_S = 0.1
_RESOURCE_ERRNOS = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)


class Acceptor:
    """The accept loop of one non-blocking listening socket.

    Args:
        listener: The listening socket.
        context: Returns the TLS context. It is called for each connection, so the context may change. `None` means
            plain TCP.
        protocol_factory: Creates the asyncio protocol of a connection.
        handshakes_max: The limit of concurrent handshakes.
        configure_socket: Sets socket options before the handshake.
        on_connected: Called with the transport after a successful handshake.
        screen: Called with a TLS client's socket once it is readable. The connection is closed if that returns true.
    """

    def __init__(
        self,
        listener: socket.socket,
        context: Callable[[], ssl.SSLContext] | None,
        protocol_factory: Callable[[], asyncio.BaseProtocol],
        handshakes_max: int,
        *,
        configure_socket: Callable[[socket.socket], None] = lambda _: None,
        on_connected: Callable[[asyncio.Transport], None] = lambda _: None,
        screen: Callable[[socket.socket], bool] = lambda _: False,
    ) -> None:
        self._listener = listener
        self._context = context
        self._protocol_factory = cast(Callable[[], asyncio.Protocol], protocol_factory)
        self._handshakes_max = handshakes_max
        self._configure_socket = configure_socket
        self._on_connected = on_connected
        self._screen = screen
        self._handshakes: dict[asyncio.Task[None], None] = {}  # Used as an ordered set, oldest first.
        self._unclaimed_sockets: set[socket.socket] = set()
        self._is_accepting = True
        self._has_warned = False

    @property
    def has_pending_handshakes(self) -> bool:
        """Whether a handshake is in progress."""
        return bool(self._handshakes)

    def stop_accepting(self) -> None:
        """Leave new connections in the socket's backlog, where another process can accept them."""
        self._is_accepting = False

    async def serve(self, accepted_sockets: Iterable[socket.socket] = ()) -> None:
        """Serve `accepted_sockets` and accept more until cancelled, which aborts pending handshakes."""
        async with asyncio.TaskGroup() as group:
            for connection in accepted_sockets:
                self._start_handshake(group, connection)
            while self._is_accepting:
                if client := await self._try_accept():
                    self._start_handshake(group, client)
                    await asyncio.sleep(0)  # A full backlog must not starve other tasks.

    async def _try_accept(self) -> socket.socket | None:
        """Return a connection from the backlog, or wait until another attempt is worthwhile and return `None`.

        `loop.sock_accept` is not used, because it leaks the accepted socket if its caller is cancelled in the same
        loop iteration.
        """
        try:
            connection, _ = self._listener.accept()
        except BlockingIOError:
            await _wait_until_readable(self._listener)
        except OSError as error:
            if error.errno in _RESOURCE_ERRNOS and not self._has_warned:
                log.warning("cannot accept connections: %s", error)
                self._has_warned = True
            await asyncio.sleep(_RETRY_DELAY_S if error.errno in _RESOURCE_ERRNOS else 0)
        else:
            self._has_warned = False
            return connection
        return None

    def _start_handshake(self, group: asyncio.TaskGroup, connection: socket.socket) -> None:
        if len(self._handshakes) >= self._handshakes_max:
            oldest_handshake = next(iter(self._handshakes))
            # The task ends in a later loop iteration. Remove it now so that it is not picked twice.
            del self._handshakes[oldest_handshake]
            oldest_handshake.cancel()
        self._unclaimed_sockets.add(connection)
        task = group.create_task(self._handshake(connection))
        self._handshakes[task] = None
        task.add_done_callback(lambda task: self._on_handshake_done(task, connection))

    def _on_handshake_done(self, task: asyncio.Task[None], connection: socket.socket) -> None:
        self._handshakes.pop(task, None)
        # A task that is cancelled before its first step runs none of its code, so it cannot close its socket.
        if connection in self._unclaimed_sockets:
            self._unclaimed_sockets.remove(connection)
            connection.close()

    async def _handshake(self, connection: socket.socket) -> None:
        deadline_s = asyncio.get_running_loop().time() + HANDSHAKE_TIMEOUT_S
        if self._context and (not await _sends_data(connection, deadline_s) or self._screen(connection)):
            return  # The socket is still unclaimed, so it is closed.
        self._unclaimed_sockets.remove(connection)
        try:
            connection.setblocking(False)
            self._configure_socket(connection)
            context = self._context() if self._context else None
            async with asyncio.timeout_at(deadline_s):
                transport, _ = await asyncio.get_running_loop().connect_accepted_socket(
                    self._protocol_factory,
                    connection,
                    ssl=context,
                    ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S if context else None,
                )
        except TimeoutError:
            log.debug("handshake timed out")
            shut_down(connection)
        except OSError as error:  # SSLError is a subclass of OSError.
            log.debug("handshake failed: %s", error)
            connection.close()
        except asyncio.CancelledError:
            shut_down(connection)
            raise
        except Exception:
            log.exception("failed to set up a connection")
            connection.close()
        else:
            self._announce(transport, connection)

    def _announce(self, transport: asyncio.Transport, connection: socket.socket) -> None:
        try:
            if not transport.is_closing():  # A request that arrived with the handshake may already have been rejected.
                self._on_connected(transport)
        except Exception:  # No limit or revocation would apply to this connection, so it must not stay open.
            log.exception("failed to register a connection")
            shut_down(connection)


async def _sends_data(connection: socket.socket, deadline_s: float) -> bool:
    """Wait for a client's first byte, without consuming it. The deadline is in the event loop's time.

    Routers probe each node every second with an empty connection. A failed handshake would leave asyncio's buffer of
    256 KiB to the garbage collector each time.
    """
    with suppress(OSError):  # This includes the timeout.
        async with asyncio.timeout_at(deadline_s):
            while True:
                with suppress(BlockingIOError):
                    return bool(connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT))
                await _wait_until_readable(connection)
    return False


async def _wait_until_readable(sock: socket.socket) -> None:
    loop, is_readable = asyncio.get_running_loop(), asyncio.Event()
    descriptor = sock.fileno()
    loop.add_reader(descriptor, is_readable.set)
    try:
        await is_readable.wait()
    finally:
        loop.remove_reader(descriptor)


def shut_down(connection: socket.socket) -> None:
    """Shut down the socket of an interrupted handshake, so that its transport reads EOF and closes it.

    If the handshake had just completed, the transport is still waiting for the peer's close_notify. Closing the socket
    here would leave its descriptor registered with the event loop, where the next connection could reuse it.
    """
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


async def close_server(server: asyncio.Server) -> None:
    """Close a server after the connections that it has already accepted have reached their handlers.

    `Server.close` alone leaks a connection that has been accepted but has no transport yet. The caller should create
    the server with `start_serving=False`, because it is also leaked if its creation is cancelled while it starts.
    """
    try:
        for listener in server.sockets:
            asyncio.get_running_loop().remove_reader(listener.fileno())
        # Creating the transport, calling `connection_made` and starting the handler take one loop iteration each.
        for _ in range(3):
            await asyncio.sleep(0)
    finally:
        server.close()


async def run_until_signal(server: AbstractAsyncContextManager[object]) -> None:
    """Keep a server running until SIGTERM or SIGINT."""
    stop_requested = asyncio.Event()
    for signum in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(signum, stop_requested.set)
    async with server:
        await stop_requested.wait()
