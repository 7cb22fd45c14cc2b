"""Fetches a blob by URL into the store, checking size and digest while it streams.

`http[s]://SERVICE.discoverd/PATH` is resolved by an injected function, since this floor knows no discovery. With
`https` the server's certificate must name that service. Refuses
other schemes, redirects, answers that are longer than promised or that stall. A failed fetch leaves nothing.
Called by `hostd.runtime.storage.manager`.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection
from pathlib import Path
from urllib.parse import SplitResult, urlsplit

from rootfs.errors import BlobMismatch, BlobMissing, FetchFailed, NameInvalid, RootfsError
from rootfs.oci.store import BlobWriter, Store

Resolve = Callable[[str], Awaitable[list[tuple[str, int]]]]
ServiceTls = Callable[[], ssl.SSLContext]

_SERVICE_SUFFIX = ".discoverd"
_BATCH_BYTES = 1024 * 1024
_CONNECT_S = 5.0
_STALL_S = 30.0
_ATTEMPTS = 3
_PAUSE_S = 0.5


class Artifacts:
    """Fetches into one store. `resolve` takes a service's name and returns addresses, best first.

    `service_tls` returns the client context for the cluster's services.
    """

    def __init__(self, store: Store, *, resolve: Resolve | None = None, service_tls: ServiceTls | None = None) -> None:
        self._service_tls = service_tls
        self._store = store
        self._resolve = resolve

    async def fetch(self, url: str, digest: str, size_bytes: int | None = None) -> Path:
        """Return the blob's path in the store, fetched first if it is not there.

        Tries each address, and all of them up to three times if the network failed on the way to one.

        Raises:
            NameInvalid: the URL or the digest cannot be meant.
            BlobMissing: every server says that it has no such thing.
            BlobMismatch: the bytes are not the ones promised, and no other address has them.
            FetchFailed: nobody could be reached, or the answer broke off or stalled.
            DiskFull: no room.
        """
        if self._store.has_blob(digest):
            return self._store.blob(digest)
        parsed = _parse(url)
        failure: Exception | None = None
        for attempt in range(_ATTEMPTS):
            if attempt:
                await asyncio.sleep(_PAUSE_S * attempt)
            places = await self._places(parsed)
            refusals: list[RootfsError] = []
            for host, port in places:
                try:
                    await self._fetch_from(parsed, host, port, digest, size_bytes)
                    return self._store.blob(digest)
                except (BlobMissing, BlobMismatch) as error:
                    refusals.append(error)
                except (HTTPException, OSError, FetchFailed) as error:
                    failure = error
            if refusals and len(refusals) == len(places):
                raise refusals[-1]
        raise FetchFailed(f"{url} cannot be fetched: {failure or 'no address'}") from failure

    async def _places(self, url: SplitResult) -> list[tuple[str, int | None]]:
        host = url.hostname or ""
        if not host.endswith(_SERVICE_SUFFIX):
            return [(host, url.port)]
        if self._resolve is None:
            raise FetchFailed(f"nothing here resolves {host}")
        return list(await self._resolve(host.removesuffix(_SERVICE_SUFFIX)))

    async def _fetch_from(
        self, url: SplitResult, host: str, port: int | None, digest: str, size_bytes: int | None
    ) -> None:
        """Fetch in a thread: the loop has jobs to look after. If we are cancelled, that ends at once."""
        download = _Download(self._connection(url, host, port), url)
        try:
            await asyncio.to_thread(download.take, self._store, digest, size_bytes)
        finally:
            download.cancel()

    def _connection(self, url: SplitResult, host: str, port: int | None) -> HTTPConnection:
        name = url.hostname or ""
        if url.scheme == "http":
            return HTTPConnection(host, port, timeout=_CONNECT_S)
        if not name.endswith(_SERVICE_SUFFIX):
            return HTTPSConnection(host, port, timeout=_CONNECT_S)
        if self._service_tls is None:
            raise FetchFailed(f"this host has no CA certificate to verify {name} with")
        return _ServiceConnection(host, port, name, self._service_tls())


class _ServiceConnection(HTTPConnection):
    """HTTPS to an address whose certificate must have the service's name."""

    def __init__(self, host: str, port: int | None, name: str, context: ssl.SSLContext) -> None:
        super().__init__(host, port, timeout=_CONNECT_S)
        self._service_name = name
        self._service_context = context

    def connect(self) -> None:
        super().connect()
        self.sock = self._service_context.wrap_socket(self.sock, server_hostname=self._service_name)


class _Download:
    """One blob from one server. Where it breaks off it is resumed, as long as each try brings more (RFC 9110, 14)."""

    def __init__(self, connection: HTTPConnection, url: SplitResult) -> None:
        self._connection = connection
        self._url = url
        self._link: socket.socket | None = None
        self._is_cancelled = False

    def cancel(self) -> None:
        """End `take`, from another thread."""
        self._is_cancelled = True
        if self._link is not None:
            with suppress(OSError):
                # not `SSLSocket.shutdown`, which drops the TLS state that the other thread is reading with
                socket.socket.shutdown(self._link, socket.SHUT_RDWR)

    def take(self, store: Store, digest: str, size_bytes: int | None) -> None:
        with store.new_blob(digest, size_bytes) as writer:
            while True:
                offset_bytes = writer.size_bytes
                with closing(self._connection), self._ask(offset_bytes) as response:
                    self._check(response, offset_bytes, size_bytes)
                    problem = _copy(response, writer)
                if not problem:
                    return
                if writer.size_bytes == offset_bytes or response.getheader("Accept-Ranges") != "bytes":
                    raise FetchFailed(f"{self._url.geturl()} {problem}")

    def _ask(self, offset_bytes: int) -> HTTPResponse:
        connection, url = self._connection, self._url
        connection.connect()
        self._link = connection.sock
        if self._is_cancelled:
            raise FetchFailed(f"{url.geturl()} is no longer wanted")
        connection.sock.settimeout(_STALL_S)
        headers = {"Range": f"bytes={offset_bytes}-"} if offset_bytes else {}
        connection.request("GET", (url.path or "/") + ("?" + url.query if url.query else ""), headers=headers)
        return connection.getresponse()

    def _check(self, response: HTTPResponse, offset_bytes: int, size_bytes: int | None) -> None:
        url = self._url.geturl()
        if response.status >= 500 or (offset_bytes and response.status != 206):
            raise FetchFailed(f"{url} answers {response.status}")
        if response.status not in (200, 206):
            raise BlobMissing(f"{url} answers {response.status}, not the blob")
        if size_bytes is not None and response.length not in (None, size_bytes - offset_bytes):
            raise BlobMismatch(f"{url} has {response.length} bytes, not {size_bytes - offset_bytes}")


def _copy(response: HTTPResponse, writer: BlobWriter) -> str:
    """Write an answer's body; return why it is not whole, nothing if it is."""
    try:
        while part := response.read1(_BATCH_BYTES):
            writer.write(part)
    except (ConnectionError, TimeoutError, ssl.SSLError) as error:
        return f"broke off: {error}"
    return "broke off" if response.length else ""


def _parse(url: str) -> SplitResult:
    try:
        parsed = urlsplit(url)
        _ = parsed.port  # it is looked at only when somebody asks
    except ValueError as error:
        raise NameInvalid(f"URL {url[:200]!r}: {error}") from error
    if parsed.scheme not in ("http", "https") or not parsed.hostname:
        raise NameInvalid(f"URL {url[:200]!r}", hint="http://HOST:PORT/PATH or http://SERVICE.discoverd/PATH")
    return parsed
