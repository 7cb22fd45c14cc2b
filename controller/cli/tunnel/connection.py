"""A WebSocket to the controller on an event loop, over a connection that the blocking client has verified.

asyncio's transports cannot take over an established TLS connection, so this module drives the socket itself. Only the
loop's thread uses it afterwards, because an `SSLSocket` is not safe to read and write from two threads.
"""

from __future__ import annotations

import asyncio
import copy
import socket
import ssl
import threading
from collections.abc import AsyncIterator
from concurrent.futures import Future
from contextlib import suppress

from controller.cli.session import RETRY_TIMEOUT_S
from controller.model.endpoints.base import WebSocketCall
from discovery import clock
from discovery.wire.attach import frames
from discovery.wire.attach.wsclient import WebSocketProtocol
from discovery.wire.errors import Invalid, ServiceError, Unavailable
from discovery.wire.http.sync_client import SyncHttpClient

READ_TIMEOUT_S = 90.0
"""The controller pings every 30 s, which also keeps an idle connection open in routers and NAT devices."""
_RETRY_DELAY_S = 0.5
_READ_BYTES = 64 * 1024
_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class TunnelConnection:
    """One WebSocket. It is an iterator of frames, which raises `Unavailable` if the connection is lost."""

    def __init__(self, sock: socket.socket, protocol: WebSocketProtocol) -> None:
        sock.setblocking(False)
        self._sock = sock
        self._protocol = protocol
        self._loop = asyncio.get_running_loop()
        self._is_flushed = asyncio.Event()
        self._flush()

    async def send(self, message: bytes) -> None:
        """Send a message, and wait until the kernel has taken it. Raises `ConnectionError` after a close frame."""
        self._protocol.send_message(message)
        self._flush()
        await self._is_flushed.wait()

    def __aiter__(self) -> AsyncIterator[frames.Frame]:
        return self

    async def __anext__(self) -> frames.Frame:
        await asyncio.sleep(0)  # A fast download must not starve the other connections.
        try:
            while not self._protocol.messages:
                if self._protocol.is_closed:
                    raise ConnectionResetError("the controller closed it")
                self._protocol.receive_data(await self._read())
                self._flush()
        except OSError as error:
            reason = str(error) or "no response"
            raise Unavailable(f"lost a connection to {self._protocol.address}: {reason}") from error
        return frames.decode(self._protocol.messages.popleft())

    def close(self) -> None:
        """Close the connection without waiting for the controller."""
        if self._protocol.is_open and not self._protocol.is_closed:
            self._protocol.send_close()
            self._flush()
        self._loop.remove_writer(self._sock.fileno())
        self._sock.close()

    async def _read(self) -> bytes:
        while True:
            with suppress(*_WOULD_BLOCK):
                return self._sock.recv(_READ_BYTES)
            is_readable = asyncio.Event()
            self._loop.add_reader(self._sock.fileno(), is_readable.set)
            try:
                async with asyncio.timeout(READ_TIMEOUT_S):
                    await is_readable.wait()
            finally:
                self._loop.remove_reader(self._sock.fileno())

    def _flush(self) -> None:
        outgoing = self._protocol.outgoing
        try:
            while outgoing:
                del outgoing[: self._sock.send(outgoing)]
        except _WOULD_BLOCK:
            self._is_flushed.clear()
            self._loop.add_writer(self._sock.fileno(), self._flush)
            return
        except OSError:  # The reader reports this, after the frames that have already arrived.
            outgoing.clear()
        self._loop.remove_writer(self._sock.fileno())
        self._is_flushed.set()


class TunnelDialer:
    """Opens tunnel connections concurrently. Each tries the node that answered last, and then the others."""

    def __init__(self, http: SyncHttpClient) -> None:
        self._http = http

    async def open(self, call: WebSocketCall) -> tuple[TunnelConnection, str]:
        """Return an open connection and the name of its target. Raises `ServiceError`.

        A retry is safe, because none of the local program's bytes have been read yet.
        """
        deadline_s = clock.monotonic_s() + RETRY_TIMEOUT_S
        while clock.monotonic_s() < deadline_s:
            with suppress(Unavailable):
                return await self._open(call)
            await asyncio.sleep(_RETRY_DELAY_S)
        return await self._open(call)

    async def _open(self, call: WebSocketCall) -> tuple[TunnelConnection, str]:
        connected: Future[socket.socket] = Future()
        connected.set_running_or_notify_cancel()
        # An executor's thread would delay the exit of the process while no node responds.
        threading.Thread(target=self._connect, args=(connected,), daemon=True).start()
        protocol = WebSocketProtocol(self._http.address, call.target, self._http.headers())
        connection = TunnelConnection(await asyncio.wrap_future(connected), protocol)
        try:
            match await anext(connection):
                case frames.DataFrame(frames.STDERR, name):
                    return connection, name.decode(errors="replace")
                case frames.ErrorFrame(body):
                    raise ServiceError.from_body(body)
                case frame:
                    raise Invalid(f"unexpected {type(frame).__name__} in a tunnel")
        except BaseException:
            connection.close()
            raise

    def _connect(self, connected: Future[socket.socket]) -> None:
        http = copy.copy(self._http)  # `connect` stores the address that it is trying.
        try:
            sock = http.connect(limits_retransmission=False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        except (ServiceError, OSError) as error:
            # A wrong certificate, such as that of a hotel's network, does not mean that access was revoked.
            connected.set_exception(Unavailable(str(error), hint=getattr(error, "hint", "")))
        else:
            self._http = http
            connected.set_result(sock)
