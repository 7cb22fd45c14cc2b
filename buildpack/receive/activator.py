"""Holds git-receive's port, and runs git-receive only when there is work for it, as inetd does for a `wait` service.

Most nodes see no push for days, and git-receive is the largest of the platform's daemons. It is started for the first
client and for its tidying, gets the listening socket, and ends by itself (`buildpack.receive.daemon`). In between this
process
answers hostd's health check. A running git-receive answers it itself, so one that hangs is noticed. If git-receive
fails, we end with its status. Started as `python3 -m buildpack.receive.activator`, with `PORT`; imports as little as it
can.

Source: inetd(8).
"""

from __future__ import annotations

import os
import select
import signal
import socket
import sys
import time

BACKLOG = 256
TIDY_EVERY_S = 600.0
PING = b"GET /ping "
PONG = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
"""hostd's health check: a process that hangs still accepts connections, but does not answer."""
_FIRST_BYTES_S = 0.5


def listen(host: str = "", port: int | None = None) -> socket.socket:
    """Return a listening socket that does not block, by default at `PORT`. Raises `OSError`: the port is taken."""
    listening = socket.create_server((host, int(os.environ["PORT"]) if port is None else port), backlog=BACKLOG)
    listening.setblocking(False)
    listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return listening


def wait_for_client(listening: socket.socket, timeout_s: float) -> list[socket.socket]:
    """Answer health checks until somebody else connects, and return that connection, unread; none after the timeout."""
    deadline_s = time.monotonic() + timeout_s
    while (left_s := deadline_s - time.monotonic()) > 0 and select.select([listening], [], [], left_s)[0]:
        try:
            client, _ = listening.accept()
        except (BlockingIOError, ConnectionError):  # it has left again
            continue
        if _wants_git(client):
            return [client]
        client.close()
    return []


def _wants_git(client: socket.socket) -> bool:
    """Tell a client from a health check, which is answered, and from one that has left."""
    if not select.select([client], [], [], _FIRST_BYTES_S)[0]:
        return True  # it waits for the server's greeting
    try:
        first = client.recv(len(PING), socket.MSG_PEEK)
        if first != PING:
            return bool(first)
        client.recv(4096)  # closing with bytes unread would reset the connection
        client.send(PONG)
    except OSError:
        pass
    return False


def run_daemon(listening: socket.socket, clients: list[socket.socket]) -> int:
    """Run git-receive to its end, and return its exit status as a shell does. The clients are its own from then on."""
    for each in (listening, *clients):
        each.set_inheritable(True)
    descriptors = [str(each.fileno()) for each in (listening, *clients)]
    pid = os.posix_spawn(sys.executable, [sys.executable, "-m", "buildpack.receive.daemon", *descriptors], os.environ)
    try:
        for client in clients:
            client.close()
        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    except SystemExit:  # SIGTERM: tini sends it to us alone, and kills the job when we end
        os.kill(pid, signal.SIGTERM)
        os.waitpid(pid, 0)
        raise
    return status if status >= 0 else 128 - status


def main() -> int:
    """Run git-receive at once, so that one that cannot start shows in its deployment; then whenever it is wanted."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    with listen() as listening:
        clients: list[socket.socket] = []
        tidy_at_s = 0.0
        while not (status := run_daemon(listening, clients)):
            if not clients:  # it has tidied; however often clients come, it does so again in time
                tidy_at_s = time.monotonic() + TIDY_EVERY_S
            clients = wait_for_client(listening, tidy_at_s - time.monotonic())
    return status


if __name__ == "__main__":
    sys.exit(main())
