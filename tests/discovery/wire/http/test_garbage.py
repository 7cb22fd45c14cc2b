"""A closed TLS connection is freed at once. Left to the garbage collector, its buffers fragment the heap."""

from __future__ import annotations

import gc
import ssl
import weakref
from pathlib import Path

import pytest
from starlette.requests import HTTPConnection

from discovery.wire.http.client import HttpClient
from discovery.wire.http.server import application, listen_tcp
from discovery.wire.tls.certificates import create_self_signed
from tests.support.waiting import async_wait_until

CONNECTION_COUNT = 20


async def allow(_: HTTPConnection) -> str:
    return "anyone"


async def test_closed_tls_connections_need_no_collection(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery.wire.http.server.FIRST_REQUEST_TIMEOUT_S", 3600.0)
    sessions = weakref.WeakSet[ssl.SSLObject]()

    class TrackedSession(ssl.SSLObject):
        def do_handshake(self) -> None:
            sessions.add(self)
            super().do_handshake()

    # Nodes connect by address. If a name's first address refuses, asyncio 3.13 leaves a reference cycle of its own.
    pair, pem_file = create_self_signed("localhost", ["127.0.0.1"]), tmp_path / "server.pem"
    pem_file.write_bytes(pair.certificate_pem + pair.key_pem)
    server_tls, client_tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.create_default_context(cafile=pem_file)
    server_tls.load_cert_chain(pem_file)
    server_tls.sslobject_class = client_tls.sslobject_class = TrackedSession
    async with listen_tcp(application("test", "1", [], allow), "127.0.0.1", 0, lambda: server_tls) as port:
        gc.disable()
        try:
            for _ in range(CONNECTION_COUNT):
                async with HttpClient(f"https://127.0.0.1:{port}", tls=client_tls) as client:
                    await client.request("GET", "/ping")
                    assert {session.server_side for session in sessions} == {True, False}
            await async_wait_until("at most the last connection remains", lambda: len(sessions) <= 2, 10)
        finally:
            gc.enable()
