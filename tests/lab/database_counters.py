"""Increment a counter in Valkey or MariaDB constantly, from a lab machine through its router."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import pairwise
from urllib.parse import SplitResult, urlsplit

import pymysql  # type: ignore[import-untyped]

from hostd.types.cluster import HostStatus
from tests.support.waiting import wait_until
from vagrant.lab.machine import Machine
from vagrant.lab.sandbox import entered_namespace

_INTERVAL_S, _TIMEOUT_S = 0.2, 10


def _increment(host: str, url: SplitResult) -> int:
    if url.scheme == "redis":
        with socket.create_connection((host, url.port), _TIMEOUT_S) as session, session.makefile() as replies:
            session.sendall(f"AUTH {url.password}\r\nINCR counter\r\n".encode())
            replies.readline()
            return int(replies.readline().removeprefix(":"))
    login = {"user": url.username, "password": url.password, "database": url.path[1:], "ssl_disabled": True}
    with pymysql.connect(host=host, port=url.port, autocommit=True, read_timeout=_TIMEOUT_S, **login) as connection:
        cursor = connection.cursor()
        cursor.execute("CREATE TABLE IF NOT EXISTS counter AS SELECT 0 AS n")
        cursor.execute("UPDATE counter SET n = LAST_INSERT_ID(n + 1)")
        return int(cursor.lastrowid)


@contextmanager
def counting(machine: Machine, url: str) -> Iterator[None]:
    """Write until the block ends, print the pauses, and check that no acknowledged write was lost."""
    host, stop = machine.request("api/hostd.sock", "/status", HostStatus).gateway, threading.Event()
    writes: list[tuple[float, int]] = []

    def write() -> None:
        with entered_namespace(machine.link):
            value = _increment(host, urlsplit(url))
        writes.append((time.monotonic(), value))

    def keep_writing() -> None:
        while not stop.wait(_INTERVAL_S):
            with suppress(OSError, ValueError, pymysql.Error):
                write()

    write()
    thread = threading.Thread(target=keep_writing)
    thread.start()
    try:
        yield
        count = len(writes)
        wait_until("another write succeeds", lambda: len(writes) > count, 60)
    finally:
        stop.set()
        thread.join()
    times_s, values = zip(*writes, strict=True)
    pauses_s = [round(later - earlier) for earlier, later in pairwise(times_s) if later - earlier > 1]
    print(f"{urlsplit(url).scheme}: {len(writes)} writes, pauses {pauses_s} s")
    assert all(earlier < later for earlier, later in pairwise(values))
