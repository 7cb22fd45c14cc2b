"""Listen on local ports, and carry each connection to the cluster over a WebSocket of its own.

The event loop runs in a thread. That leaves the main thread to signals and child processes, on every platform.
"""

from __future__ import annotations

import asyncio
import copy
import errno
import socket
import sys
import threading
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from typing import NoReturn, Self

from controller.cli import output
from controller.cli.tunnel.connection import TunnelDialer
from controller.cli.tunnel.variables import LOCAL_HOST
from controller.model.endpoints.base import WebSocketCall
from controller.model.errors import AppNotFound, ResourceNotFound, TooManyRequests
from discovery import clock
from discovery.wire.attach.tunnel import TunnelEnd, set_reset_on_close
from discovery.wire.errors import Conflict, Forbidden, NotFound, ServiceError, Unauthorized
from discovery.wire.http.sync_client import SyncHttpClient

CONNECTIONS_MAX = 64
"""Each takes two descriptors, and macOS gives a process 256."""
DRAIN_TIMEOUT_S = 3.0
NOTICE_INTERVAL_S = 10.0
_ACCEPT_RETRY_DELAY_S = 0.5
_INTERRUPT_POLL_INTERVAL_S = 0.5 if sys.platform == "win32" else None
"""On Windows, Ctrl-C does not interrupt a wait."""


def listen_locally(port: int) -> socket.socket:
    """Listen on a loopback port, or on a free one for 0. Raises `Conflict`.

    Systems differ in which addresses can share a port. If a local server had it on any address that `localhost`
    reaches, that server's clients could end up in the cluster, or the tunnel's clients in that server.
    """
    try:
        for host in ("0.0.0.0", "::", "::1") if port else ():  # noqa: S104 — these sockets never listen
            try:
                _bind(host, port).close()
            except OSError as error:
                if error.errno == errno.EADDRINUSE:
                    raise
        listener = _bind(LOCAL_HOST, port)
    except OSError as error:
        message = f"cannot listen on local port {port}: {error.strerror}"
        raise Conflict(message, hint="choose another with --port, or pass --port 0 for any free one") from error
    listener.listen(socket.SOMAXCONN)
    listener.setblocking(False)
    return listener


def _bind(host: str, port: int) -> socket.socket:
    with ExitStack() as cleanup:
        sock = cleanup.enter_context(socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET))
        if sys.platform == "win32":
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_EXCLUSIVEADDRUSE, 1)
        else:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind((host, port))
        cleanup.pop_all()
        return sock


@dataclass
class LocalTunnel:
    """A local port. `target` names the job or resource that its last connection reached."""

    call: WebSocketCall
    port: int
    target: str


class PortForwarder:
    """A context manager that serves tunnels. A connection that fails is reported, and affects no other."""

    def __init__(self, http: SyncHttpClient) -> None:
        self._dialer = TunnelDialer(http)
        self._loop = asyncio.SelectorEventLoop()  # The default loop of Windows has no `add_reader`.
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._acceptors: list[asyncio.Task[None]] = []
        self._connections: set[asyncio.Task[None]] = set()
        self._listeners = ExitStack()
        self._slots = asyncio.Semaphore(CONNECTIONS_MAX)
        self._last_notice = "", 0.0
        self._is_revoked = threading.Event()

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        asyncio.run_coroutine_threadsafe(_cancel_other_tasks(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()
        self._listeners.close()

    def add(self, listener: socket.socket, call: WebSocketCall) -> LocalTunnel:
        """Check that the controller allows a tunnel, and serve it. Takes ownership of `listener`.

        The check does not connect to the target, because some debuggers accept only one connection.
        """
        self._listeners.enter_context(listener)
        return asyncio.run_coroutine_threadsafe(self._add(listener, call), self._loop).result()

    def serve_until_revoked(self) -> NoReturn:
        """Wait until the controller refuses a connection for lack of access, and raise `Forbidden`."""
        while not self._is_revoked.wait(_INTERRUPT_POLL_INTERVAL_S):
            pass
        raise Forbidden("closed the tunnel, because you no longer have access to its target")

    def drain(self) -> None:
        """Wait up to `DRAIN_TIMEOUT_S` for the connections to end, so that a program's last bytes still arrive."""
        asyncio.run_coroutine_threadsafe(self._drain(), self._loop).result()

    async def _drain(self) -> None:
        if self._connections:
            await asyncio.wait(self._connections, timeout=DRAIN_TIMEOUT_S)

    async def _add(self, listener: socket.socket, call: WebSocketCall) -> LocalTunnel:
        check = copy.copy(call)
        check.query = call.query | {"check": "1"}
        try:
            connection, target = await self._dialer.open(check)
        except NotFound as error:
            if error.code != NotFound.code:  # A missing object has its own code, and a missing endpoint has none.
                raise
            raise Conflict("the cluster's version has no tunnels", hint="ask its operator to update it") from error
        connection.close()
        tunnel = LocalTunnel(call, listener.getsockname()[1], target)
        self._acceptors.append(self._loop.create_task(self._accept(listener, tunnel)))
        return tunnel

    async def _accept(self, listener: socket.socket, tunnel: LocalTunnel) -> None:
        while True:
            try:
                sock, _ = await self._loop.sock_accept(listener)
            except OSError as error:
                self._notify(f"flynn: cannot accept a connection on port {tunnel.port}: {error.strerror}")
                await asyncio.sleep(_ACCEPT_RETRY_DELAY_S)
                continue
            set_reset_on_close(sock, is_enabled=True)
            if self._slots.locked():
                self._notify(f"flynn: {CONNECTIONS_MAX} tunnel connections are open; further ones wait")
            await self._slots.acquire()
            task = self._loop.create_task(self._forward(sock, tunnel))
            self._connections.add(task)
            task.add_done_callback(self._connections.discard)

    async def _forward(self, sock: socket.socket, tunnel: LocalTunnel) -> None:
        try:
            connection, target = await self._dialer.open(tunnel.call)
            with closing(connection):
                if target != tunnel.target:
                    tunnel.target = target
                    self._notify(f"New connections go to {target}")
                await TunnelEnd(sock, connection.send, is_server=False).run(connection)
        except ServiceError as error:
            self._notify(f"flynn: {error.message}" + (f"\n  hint: {error.hint}" if error.hint else ""))
            # The controller reports an object as missing if the caller may no longer see it.
            if isinstance(error, Unauthorized | Forbidden | AppNotFound | ResourceNotFound):
                if not isinstance(error, TooManyRequests):
                    self._is_revoked.set()
        finally:
            sock.close()
            self._slots.release()

    def _notify(self, text: str) -> None:
        """Print a message, unless it repeats a recent one. All connections of a pool fail at once."""
        last_text, last_time_s = self._last_notice
        if text != last_text or clock.monotonic_s() - last_time_s > NOTICE_INTERVAL_S:
            self._last_notice = text, clock.monotonic_s()
            with suppress(OSError):  # A script may have closed the pipe after reading the URL.
                output.print_notice(text)


async def _cancel_other_tasks() -> None:
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
