"""Socket activator: hold a daemon's ports and run the daemon only on demand, like an inetd(8) `wait` service.

The activator starts the daemon when a client connects or a cleanup is due. The daemon's arguments are the descriptors
of the listening sockets, and of a client that was already accepted. It exits with status 0 when it is idle.

The activator answers hostd's health check only while the daemon is not running, so a hung daemon is detected. If the
daemon fails, the activator exits with the same status.

Usage: `python3 -m discovery.kit.activator MODULE`, with `PORT` and optionally `PORT_1` set.
Imports are kept minimal to save memory.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import sys
import time

LISTEN_BACKLOG = 256
CLEANUP_INTERVAL_S = 600.0
PING_REQUEST_PREFIX = b"GET /ping "
PING_RESPONSE = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
"""hostd's health check needs a response, because a hung process still accepts connections."""
_FIRST_BYTES_TIMEOUT_S = 0.5


def listen(host: str = "", port: int | None = None) -> socket.socket:
    """Return a non-blocking listening socket, by default on `PORT`. Raises `OSError` if the port is in use."""
    listener = socket.create_server((host, int(os.environ["PORT"]) if port is None else port), backlog=LISTEN_BACKLOG)
    listener.setblocking(False)
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return listener


def listen_all() -> list[socket.socket]:
    """Return the listening socket for `PORT`, followed by the one for `PORT_1` if that is set."""
    return [listen(), *([listen(port=int(os.environ["PORT_1"]))] if "PORT_1" in os.environ else [])]


def wait_for_client(listeners: list[socket.socket], timeout_s: float) -> list[socket.socket]:
    """Answer health checks until a client connects. Return its unread connection, or an empty list on timeout."""
    deadline_s = time.monotonic() + timeout_s
    while (remaining_s := deadline_s - time.monotonic()) > 0:
        if not (ready_listeners := select.select(listeners, [], [], remaining_s)[0]):
            break
        try:
            client, _ = ready_listeners[0].accept()
        except (BlockingIOError, ConnectionError):  # the client has already disconnected
            continue
        if _needs_daemon(client):
            return [client]
        client.close()
    return []


def _needs_daemon(client: socket.socket) -> bool:
    if not select.select([client], [], [], _FIRST_BYTES_TIMEOUT_S)[0]:
        return True  # the client is waiting for the server to speak first
    return not answer_health_check(client)


def answer_health_check(client: socket.socket) -> bool:
    """Return whether a readable connection needs nothing more: it has ended, or is a health check, now answered."""
    try:
        first_bytes = client.recv(len(PING_REQUEST_PREFIX), socket.MSG_PEEK)
        if first_bytes != PING_REQUEST_PREFIX:
            return not first_bytes
        client.recv(4096)  # closing with unread data would reset the connection
        client.send(PING_RESPONSE)
    except OSError:
        pass
    return True


def inherited_sockets() -> tuple[list[socket.socket], list[socket.socket]]:
    """Return the listeners and the clients that the activator has passed to this daemon. Both are empty without it."""
    sockets = [socket.socket(fileno=int(number)) for number in sys.argv[1:]]
    listeners = [sock for sock in sockets if sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)]
    for listener in listeners:
        listener.setblocking(False)
    return listeners, sockets[len(listeners) :]


def run_daemon(module: str, listeners: list[socket.socket], clients: list[socket.socket]) -> int:
    """Run the daemon, handing over `clients`. Return its exit status, or 128 + N if signal N killed it."""
    for sock in (*listeners, *clients):
        sock.set_inheritable(True)
    descriptors = [str(sock.fileno()) for sock in (*listeners, *clients)]
    pid = os.posix_spawn(sys.executable, [sys.executable, "-m", module, *descriptors], os.environ)
    try:
        for client in clients:
            client.close()
        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    except SystemExit:  # forward SIGTERM and wait, because the job is killed when this process exits
        os.kill(pid, signal.SIGTERM)
        os.waitpid(pid, 0)
        raise
    return status if status >= 0 else 128 - status


def main() -> int:
    """Run the daemon once at startup, so that a broken one fails its deployment, and afterwards on demand."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    listeners = listen_all()
    clients: list[socket.socket] = []
    next_cleanup_s = 0.0
    while not (status := run_daemon(sys.argv[1], listeners, clients)):
        if not clients:  # only a run without clients cleans up, so clients cannot postpone the cleanup
            next_cleanup_s = time.monotonic() + CLEANUP_INTERVAL_S
        clients = wait_for_client(listeners, next_cleanup_s - time.monotonic())
    return status


if __name__ == "__main__":
    sys.exit(main())
