"""Shared helpers for the tests in tests/hostd/node."""

from __future__ import annotations

import contextlib
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from hostd.node import self_update
from vagrant.lab.node import LabNode


@contextmanager
def process_of(version: str) -> Iterator[int]:
    """Run a process whose command line names the interpreter of a version."""
    python, pipe = self_update.version_dir(version) / "bin/python3", subprocess.PIPE
    with subprocess.Popen([python, "-c", "echo; read line"], executable="sh", stdin=pipe, stdout=pipe) as process:
        assert process.stdout is not None
        process.stdout.readline()
        yield process.pid


def pid_of(node: LabNode, component: str) -> int:
    return int(node.status().features[component].removeprefix("pid "))


def handshake(server: ssl.SSLContext, client: ssl.SSLContext) -> object:
    """Run a handshake in memory, and return the serial number of the server's certificate."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    peers = [
        server.wrap_bio(to_server, to_client, server_side=True),
        client.wrap_bio(to_client, to_server, server_hostname="192.0.2.1"),
    ]
    for peer in reversed(peers * 3):
        with contextlib.suppress(ssl.SSLWantReadError):
            peer.do_handshake()
    return (peers[1].getpeercert() or {})["serialNumber"]
