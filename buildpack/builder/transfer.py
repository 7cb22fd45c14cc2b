"""Transfer files between the build job and the blob store through one-time URLs.

For `https` URLs, the server's certificate must be valid for `SERVER_NAME` and signed by a CA in `BLOBSTORE_CA` (PEM).
"""

from __future__ import annotations

import http.client
import json
import os
import ssl
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import IO
from urllib.parse import urlsplit

from buildpack.builder.errors import BuildError

TIMEOUT_S = 60.0
ATTEMPTS_MAX = 5
_DISCONNECT_ERRORS = (BrokenPipeError, ConnectionResetError, ssl.SSLEOFError)
CHUNK_BYTES = 256 * 1024
SERVER_NAME = "blobstore.discoverd"


class _TlsConnection(http.client.HTTPConnection):
    """An HTTPS connection that verifies the certificate against `SERVER_NAME` instead of the address."""

    def connect(self) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(cadata=os.environ["BLOBSTORE_CA"])
        super().connect()
        self.sock = context.wrap_socket(self.sock, server_hostname=SERVER_NAME)


def upload(url: str, error_prefix: str, content: IO[bytes], size_bytes: int) -> None:
    """Upload seekable `content` to `url`. Raises `BuildError`, whose message starts with `error_prefix`."""
    headers = {"Content-Length": str(size_bytes), "Content-Type": "application/octet-stream"}
    with open_url(url, error_prefix, "PUT", content, headers) as response:
        response.read()


@contextmanager
def open_url(
    url: str, error_prefix: str, method: str = "GET", content: IO[bytes] | None = None, headers: Mapping[str, str] = {}
) -> Iterator[http.client.HTTPResponse]:
    """Send a request and yield the response as a stream. Raises `BuildError`, prefixed with `error_prefix`."""
    parts = urlsplit(url)
    connection_class = _TlsConnection if parts.scheme == "https" else http.client.HTTPConnection
    connection = connection_class(parts.hostname or "", parts.port or 80, timeout=TIMEOUT_S)
    connection.blocksize = CHUNK_BYTES
    try:
        response = _request(connection, method, f"{parts.path}?{parts.query}", content, headers)
        if response.status >= 400:
            raise _response_error(error_prefix, response.status, response.read(64 * 1024))
        yield response
    except (OSError, http.client.HTTPException) as error:
        raise BuildError(
            f"{error_prefix}: the blob store is unreachable: {str(error) or type(error).__name__}", "Push again."
        ) from error
    finally:
        connection.close()


def _request(
    connection: http.client.HTTPConnection,
    method: str,
    target: str,
    content: IO[bytes] | None,
    headers: Mapping[str, str],
) -> http.client.HTTPResponse:
    """Send a request, and retry it if the server disconnects without a response.

    On a busy node, a build can miss the server's deadline for the TLS handshake or for the
    first request. The one-time URL is still unused in that case.
    """
    offset_bytes = content.tell() if content else 0
    remaining_attempt_count = ATTEMPTS_MAX
    while True:
        try:
            connection.connect()
            # A server that rejects an upload sends its response before it disconnects.
            with suppress(*_DISCONNECT_ERRORS):
                connection.request(method, target, content, headers)
            return connection.getresponse()
        except _DISCONNECT_ERRORS:
            remaining_attempt_count -= 1
            if not remaining_attempt_count:
                raise
        connection.close()
        if content:
            content.seek(offset_bytes)


def _response_error(error_prefix: str, status: int, raw: bytes) -> BuildError:
    try:
        body = json.loads(raw)
        return BuildError(f"{error_prefix}: {body['message']}", str(body.get("hint", "")))
    except (ValueError, KeyError, TypeError):
        return BuildError(f"{error_prefix}: the blob store returned HTTP {status}")
