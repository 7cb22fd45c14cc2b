"""Transfers between a build job and the blob store survive a server that drops slow clients."""

from __future__ import annotations

import asyncio
import io
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from starlette.requests import Request
from starlette.responses import Response

from buildpack.builder import transfer
from buildpack.builder.errors import BuildError
from discovery.wire.tls.certificates import create_self_signed
from tests.support.web import serving


@contextmanager
def disconnecting_server(drop_count: int) -> Iterator[tuple[str, list[bytes]]]:
    """Yield the URL of a server that drops its first `drop_count` connections, and the bodies that it receives."""
    bodies: list[bytes] = []
    drops = iter(range(drop_count))

    class DisconnectingHandler(BaseHTTPRequestHandler):
        def handle(self) -> None:
            if next(drops, None) is None:
                super().handle()

        def do_PUT(self) -> None:
            bodies.append(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(204)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), DisconnectingHandler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/blob?ticket=x", bodies
        finally:
            server.shutdown()


def test_upload_restarts_from_the_beginning_after_a_dropped_connection() -> None:
    content = bytes(range(256)) * 4096
    with disconnecting_server(transfer.ATTEMPTS_MAX - 1) as (url, bodies):
        transfer.upload(url, "failed to upload", io.BytesIO(content), len(content))
    assert bodies == [content]


def test_upload_fails_if_every_connection_is_dropped() -> None:
    with (
        disconnecting_server(transfer.ATTEMPTS_MAX) as (url, _),
        pytest.raises(BuildError, match="blob store is unreachable"),
    ):
        transfer.upload(url, "failed to upload", io.BytesIO(b"x"), 1)


@pytest.mark.parametrize(
    ("name", "body", "message", "hint"),
    [
        ("blobstore.discoverd", '{"message": "full", "hint": "wait"}', "^Failed: full$", "wait"),
        ("blobstore.discoverd", "[]", "returned HTTP 400", ""),
        ("127.0.0.1", "", "certificate verify failed", "Push again."),
    ],
)
async def test_only_a_server_with_the_blob_stores_name_gets_to_answer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, body: str, message: str, hint: str
) -> None:
    async def refuse(request: Request) -> Response:
        return Response(body, 400)

    pair, tls = create_self_signed("test", [name]), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    (tmp_path / "pem").write_bytes(pair.certificate_pem + pair.key_pem)
    tls.load_cert_chain(tmp_path / "pem")
    monkeypatch.setenv("BLOBSTORE_CA", pair.certificate_pem.decode())
    async with serving(refuse, tls=tls) as port:
        with pytest.raises(BuildError, match=message) as caught:
            await asyncio.to_thread(transfer.upload, f"https://127.0.0.1:{port}/a", "Failed", io.BytesIO(), 0)
    assert caught.value.hint == hint
