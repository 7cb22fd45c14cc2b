"""Transfers between a build job and the blob store survive a server that drops slow clients."""

from __future__ import annotations

import io
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from buildpack.builder import transfer
from buildpack.builder.errors import BuildError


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
