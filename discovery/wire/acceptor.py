"""The door of every TCP port: accepts, sees each through its TLS handshake, and strangers cannot block it.

A client costs one socket for `HANDSHAKE_TIMEOUT_S` at most; when as many as may stand at the door do, the one
that has stood there longest goes, so that somebody with a certificate, who needs milliseconds, always gets through.
Whether there are files and memory for one more is the kernel's word: until then the others go on, and some end.

Called by `wire.serve` (APIs) and `discovery.raft.transport.connections` (members).
"""

from __future__ import annotations

import asyncio
import errno
import logging
import signal
import socket
import ssl
from asyncio.sslproto import SSLProtocol
from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager
from typing import cast

log = logging.getLogger(__name__)

HANDSHAKE_TIMEOUT_S = 5.0
_RETRY_S = 0.1
SSLProtocol.max_size = 32 * 1024
"""asyncio's read buffer of a TLS connection, which it zeroes before the handshake: with its own 256 KiB, 2,000 idle
strangers took 170 MiB."""
_FULL = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)


class Acceptor:
    """Those who are on their way in to one listening socket; `make` makes the protocol of who gets through.

    `context` is asked for each, so that it may change; None is no TLS. `tune` sets what a connection needs before its
    handshake, `entered` takes note of who got through.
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
    ) -> None:
        self._listening = listener
        self._context = context
        self._make = cast(Callable[[], asyncio.Protocol], protocol_factory)
        self._handshakes_max = handshakes_max
        self._tune = configure_socket
        self._entered = on_connected
        self._waiting: dict[asyncio.Task[None], None] = {}

    @property
    def has_pending_handshakes(self) -> bool:
        """Whether somebody is on the way in."""
        return bool(self._waiting)

    def stop_accepting(self) -> None:
        """Leave whoever comes from now on in the socket's backlog; cancelling `serve` alone may drop one."""
        asyncio.get_running_loop().remove_reader(self._listening)

    async def serve(self, accepted: Iterable[socket.socket] = ()) -> None:
        """Let in those that are `accepted`, and accept until cancelled, which sends away who stands at the door."""
        loop = asyncio.get_running_loop()
        has_complained = False
        async with asyncio.TaskGroup() as group:
            for connection in accepted:
                group.create_task(self._handshake(connection))
            while True:
                try:
                    connection, _ = await loop.sock_accept(self._listening)
                except OSError as error:
                    if error.errno in _FULL:
                        if not has_complained:
                            log.warning("no connection can be accepted: %s", error)
                        has_complained = True
                        await asyncio.sleep(_RETRY_S)
                    continue
                has_complained = False
                if len(self._waiting) >= self._handshakes_max:
                    oldest = next(iter(self._waiting))
                    del self._waiting[oldest]  # it ends a turn later; the next of a crowd takes the next oldest
                    oldest.cancel()
                task = group.create_task(self._handshake(connection))
                self._waiting[task] = None
                task.add_done_callback(lambda task: self._waiting.pop(task, None))
                await asyncio.sleep(0)  # with many in the queue `sock_accept` would never let the others run

    async def _handshake(self, connection: socket.socket) -> None:
        try:
            connection.setblocking(False)
            self._tune(connection)
            context = self._context() if self._context else None
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                transport, _ = await asyncio.get_running_loop().connect_accepted_socket(
                    self._make, connection, ssl=context, ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S if context else None
                )
        except (OSError, TimeoutError) as error:  # an SSLError is an OSError
            log.debug("nobody was let in: %s", error)
            connection.close()
        except asyncio.CancelledError:
            connection.close()
            raise
        else:
            if not transport.is_closing():  # a request that came with the TLS handshake may have been refused already
                self._entered(transport)


async def run_until_signal(running: AbstractAsyncContextManager[object]) -> None:
    """Keep a server running until SIGTERM or SIGINT."""
    stopped = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stopped.set)
    async with running:
        await stopped.wait()
