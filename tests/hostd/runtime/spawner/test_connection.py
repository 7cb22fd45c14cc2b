"""The spawner's message socket."""

from __future__ import annotations

import fcntl
import os
import socket
from contextlib import closing

import pytest

from hostd.runtime.spawner import connection
from hostd.runtime.spawner.connection import SpawnerConnection, close_fds


def test_delivered_messages_do_not_raise_the_backlog_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "BACKLOG_MAX_BYTES", 1000)
    sock, client = socket.socketpair()
    sock.setblocking(False)
    with client, closing(SpawnerConnection(sock)) as sender:
        for _ in range(1000):
            sender.send({}, [])
            client.recv(100)
        while not sender.has_backlog:
            sender.send({}, [])
        assert sender.is_open
        sender.send({"padding": "x" * 1000}, [])
        assert not sender.is_open


@pytest.mark.parametrize("is_delivered", [True, False])
def test_queued_descriptors_stay_with_their_messages_and_never_leak(is_delivered: bool) -> None:
    left, right = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    left.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    read_fd, write_fd = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    with closing(SpawnerConnection(left)) as sender, closing(SpawnerConnection(right)) as receiver:
        for fd in (write_fd, read_fd, write_fd):
            sender.send({"padding": "x" * 30_000}, [fd])
        os.close(write_fd)
        fds: list[int] = []
        for _ in range(100 if is_delivered else 1):
            fds += [fd for message in receiver.messages() for fd in message["fds"]]
            sender.flush()
        modes = [fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE for fd in fds]
        assert modes == ([os.O_WRONLY, os.O_RDONLY, os.O_WRONLY] if is_delivered else [])
        assert not any(map(os.get_inheritable, fds))
        close_fds(fds)
    assert os.read(read_fd, 1) == b"", "every copy of the write end is closed"
    os.close(read_fd)


@pytest.mark.parametrize("count", [-1, 1])
def test_wrong_descriptor_count_is_an_error_and_a_lost_peer_closes_the_connection(count: int) -> None:
    left, right = socket.socketpair()
    with closing(SpawnerConnection(left)) as sender:
        sender.send({"fds": count}, [])
        with closing(SpawnerConnection(right)) as receiver, pytest.raises(ValueError, match="fd count"):
            list(receiver.messages())
        sender.send({}, [])
        assert (sender.is_open, sender.has_backlog) == (False, False)
