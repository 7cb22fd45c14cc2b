"""The spawner's message socket."""

from __future__ import annotations

import socket
from contextlib import closing

import pytest

from hostd.runtime.spawner import connection
from hostd.runtime.spawner.connection import SpawnerConnection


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
