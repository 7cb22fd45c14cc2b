"""Moves files between the build job and the blob store, by one-time URLs; standard library only.

For `https` URLs the server's certificate must name the blob store and come from a CA in `BLOBSTORE_CA` (PEM).
"""

from __future__ import annotations

import http.client
import json
import os
import ssl
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import IO
from urllib.parse import urlsplit

from buildpack.builder.errors import BuildRefused

TIMEOUT_S = 60.0
CHUNK_BYTES = 256 * 1024
SERVER_NAME = "blobstore.discoverd"


class _TlsConnection(http.client.HTTPConnection):
    """HTTPS to an address whose certificate must have the blob store's name."""

    def connect(self) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(cadata=os.environ["BLOBSTORE_CA"])
        super().connect()
        self.sock = context.wrap_socket(self.sock, server_hostname=SERVER_NAME)


def store(url: str, what: str, content: IO[bytes], size_bytes: int) -> None:
    """Send `content` to `url`. Raises `BuildRefused`."""
    headers = {"Content-Length": str(size_bytes), "Content-Type": "application/octet-stream"}
    with opened(url, what, "PUT", content, headers) as response:
        response.read()


@contextmanager
def opened(
    url: str, what: str, method: str = "GET", content: IO[bytes] | None = None, headers: Mapping[str, str] = {}
) -> Iterator[http.client.HTTPResponse]:
    """Yield what `url` answers, as a stream. Raises `BuildRefused`; `what` names the thing for the pusher."""
    parts = urlsplit(url)
    kind = _TlsConnection if parts.scheme == "https" else http.client.HTTPConnection
    connection = kind(parts.hostname or "", parts.port or 80, timeout=TIMEOUT_S)
    connection.blocksize = CHUNK_BYTES
    try:
        connection.connect()
        try:
            connection.request(method, f"{parts.path}?{parts.query}", content, headers)
        except (BrokenPipeError, ConnectionResetError, ssl.SSLEOFError):
            pass  # a server that refuses an upload answers before it disconnects
        response = connection.getresponse()
        if response.status >= 400:
            raise _refusal(what, response.status, response.read(64 * 1024))
        yield response
    except (OSError, http.client.HTTPException) as error:
        raise BuildRefused(
            f"{what}: the blob store cannot be reached: {str(error) or type(error).__name__}", "push again"
        ) from error
    finally:
        connection.close()


def _refusal(what: str, status: int, raw: bytes) -> BuildRefused:
    try:
        body = json.loads(raw)
        return BuildRefused(f"{what}: {body['message']}", str(body.get("hint", "")))
    except (ValueError, KeyError, TypeError):
        return BuildRefused(f"{what}: the blob store answered {status}")
