"""A synchronous HTTP client for command-line tools, which avoids the import time of asyncio.

It implements the same protocol as `discovery.wire.http.client` and raises the same errors.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import http.client
import os
import selectors
import socket
import ssl
import sys
import threading
import weakref
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from typing import IO, Any, TypeVar, overload
from urllib.parse import urlencode, urlsplit

import msgspec

from discovery import clock
from discovery.wire.errors import DeadlineExceeded, Unauthorized, Unavailable, error_from_response
from discovery.wire.keepalive import enable_keepalive, limit_retransmission

T = TypeVar("T")
_CHUNK_BYTES = 256 * 1024
READ_TIMEOUT_S = 60.0
REUSE_WINDOW_S = 0.2
"""How long a connection may be idle and still be reused.

This covers consecutive requests. After a pause, a new handshake detects a frozen server before a request is sent.
"""
_INTERRUPT_POLL_S = 0.25
_TLS_HINT = "check that the certificate was issued by that host's CA and has not expired"


def certificate_pin(der: bytes) -> str:
    """Return the pin of a certificate: base64 of the SHA-256 of its DER form."""
    return base64.b64encode(hashlib.sha256(der).digest()).decode()


class _IdleConnection:
    """Hold at most one connection between requests. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._socket: socket.socket | None = None
        self._deadline_s = 0.0

    def replace(self, sock: socket.socket | None) -> None:
        with self._lock:
            if self._socket:
                self._socket.close()
            self._socket, self._deadline_s = sock, clock.monotonic_s() + REUSE_WINDOW_S

    def take(self) -> socket.socket | None:
        """Remove and return the connection, unless it is too old or the server has closed it."""
        with self._lock:
            sock, self._socket = self._socket, None
            is_recent = clock.monotonic_s() < self._deadline_s
        if sock is None:
            return None
        with selectors.DefaultSelector() as selector:
            selector.register(sock, selectors.EVENT_READ)
            if is_recent and not selector.select(0):
                return sock
        sock.close()
        return None


class _InterruptibleSocket(ssl.SSLSocket):
    """Waits for a response in short steps, because Ctrl-C does not interrupt a socket call on Windows."""

    def recv_into(self, *args: Any, **kwargs: Any) -> int:
        timeout_s = self.gettimeout()
        if not timeout_s:
            return super().recv_into(*args, **kwargs)
        deadline_s = clock.monotonic_s() + timeout_s
        self.settimeout(min(timeout_s, _INTERRUPT_POLL_S))
        try:
            while True:
                try:
                    return super().recv_into(*args, **kwargs)
                except TimeoutError as error:
                    if error.errno or clock.monotonic_s() >= deadline_s:
                        raise
        finally:
            self.settimeout(timeout_s)


class SyncHttpClient:
    """A client for one server.

    Consecutive HTTPS requests share a connection, which saves each of them two round trips. With `tls`, they do not, so
    that the server verifies the client's certificate for each request.

    Args:
        address: `http://host:port`, `https://host:port` or `unix:///path/to.sock`.
        key: The password for HTTP Basic authentication.
        pin: The expected `certificate_pin` of the server. If set, it replaces CA and hostname verification.
        connect_to: The address to connect to instead of the URL's host, for a cluster whose domain is not in DNS.
        timeout_s: The default socket timeout.
        tls: The TLS context, which may hold a client certificate. The default trusts the system's CAs.
        prefix: Prepended to every path, for example `/v1`.
    """

    def __init__(
        self,
        address: str,
        *,
        key: str = "",
        pin: str = "",
        connect_to: str = "",
        timeout_s: float = 30.0,
        tls: ssl.SSLContext | None = None,
        prefix: str = "",
    ) -> None:
        self.address = address.rstrip("/")
        self.key = key
        self.pin = pin
        self.connect_to = connect_to
        self.timeout_s = timeout_s
        self.tls = tls
        self.prefix = prefix
        self.extra_headers: dict[str, str] = {}
        self.response_headers = http.client.HTTPMessage()
        """The headers of the last response."""
        self.connect_timeout_s = timeout_s
        self._idle = _IdleConnection()
        weakref.finalize(self, self._idle.replace, None)

    def connect(self, *, limits_retransmission: bool = True) -> socket.socket:
        """Open a connection and verify the server's certificate. Raises `Unavailable` or `Unauthorized`.

        Turn `limits_retransmission` off if the server may leave data unread for long. See `limit_retransmission`.
        """
        parts = urlsplit(self.address)
        # Load the certificates before connecting, because servers time out a slow handshake.
        context = self._context() if parts.scheme == "https" else None
        try:
            if parts.scheme == "unix":
                return _connect_unix(parts.path, self.timeout_s)
            port = parts.port or (443 if parts.scheme == "https" else 80)
            tcp_socket = socket.create_connection(
                (self.connect_to or parts.hostname or "", port), self.connect_timeout_s
            )
        except OSError as error:
            raise Unavailable(
                f"{self.address} cannot be reached: {error}", hint="check that the cluster is running"
            ) from error
        # Nagle's algorithm would hold a request back until the end of the handshake, or its header, is acknowledged.
        tcp_socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        enable_keepalive(tcp_socket)
        if limits_retransmission:
            limit_retransmission(tcp_socket)
        if context is None:
            return tcp_socket
        if sys.platform == "win32":
            context.sslsocket_class = _InterruptibleSocket
        try:
            tls_socket = context.wrap_socket(tcp_socket, server_hostname=parts.hostname)
        except (ssl.SSLError, OSError) as error:
            tcp_socket.close()
            if not self.tls and isinstance(
                error, ssl.SSLEOFError | ssl.SSLZeroReturnError | ConnectionError | TimeoutError
            ):
                raise Unavailable(f"{self.address}: the TLS handshake was interrupted", hint="try again") from error
            raise Unauthorized(
                f"{self.address}: TLS: {error}",
                hint=_TLS_HINT if self.tls else "add the cluster with its pin: flynn cluster add -p PIN …",
            ) from error
        certificate = tls_socket.getpeercert(binary_form=True) or b""
        if self.pin and not hmac.compare_digest(certificate_pin(certificate), self.pin):
            tls_socket.close()
            raise Unauthorized(
                f"{self.address}: the certificate does not match the pin",
                hint="after `hostd rotate`, a restore or a rebuild, run the `flynn cluster add` line that it printed",
            )
        return tls_socket

    def _context(self) -> ssl.SSLContext:
        if not self.pin:
            return self.tls or ssl.create_default_context()
        context = self.tls or ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # Skips loading the system's CAs, which is slow.
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE  # `connect` verifies the pin instead.
        return context

    def headers(self) -> dict[str, str]:
        """Return the headers that every request carries."""
        headers = {"Host": urlsplit(self.address).netloc or "unix"} | self.extra_headers
        if self.key:
            headers["Authorization"] = "Basic " + base64.b64encode(f":{self.key}".encode()).decode()
        return headers

    @contextmanager
    def _response(
        self,
        method: str,
        path: str,
        body: Any,
        query: dict[str, str] | None,
        timeout_s: float | None,
        upload: IO[bytes] | None = None,
    ) -> Iterator[http.client.HTTPResponse]:
        connection = http.client.HTTPConnection("", blocksize=_CHUNK_BYTES)
        may_reuse = upload is None and self.tls is None and self.address.startswith("https:")
        idle_socket = self._idle.take() if may_reuse else None
        connection.sock = idle_socket or self.connect(limits_retransmission=upload is None)
        connection.sock.settimeout(timeout_s)
        payload = None if body is None else msgspec.json.encode(body)
        headers = self.headers() | ({} if payload is None else {"Content-Type": "application/json"})
        try:
            if upload is not None:
                headers["Content-Length"] = str(upload.seek(0, os.SEEK_END))
                upload.seek(0)
            target = self.prefix + path + ("?" + urlencode(query) if query else "")
            connection.request(method, target, upload or payload, headers)
            with connection.getresponse() as response:  # A close-delimited response owns the socket.
                self.response_headers = response.headers
                if response.status >= 400:
                    raise error_from_response(response.status, response.read(), self.address)
                yield response
                if may_reuse and response.isclosed():  # The whole body has been read.
                    self._idle.replace(connection.sock)
                    connection.sock = None
        except TimeoutError as error:
            if error.errno:  # ETIMEDOUT from the kernel, as opposed to the socket timeout.
                raise Unavailable(f"{self.address}: connection lost: the peer stopped responding") from error
            raise DeadlineExceeded(f"{method} {self.address}{path}: no response within {timeout_s:g} s") from error
        except (OSError, http.client.HTTPException) as error:
            # After the handshake, only a client certificate can still be rejected.
            if self.tls is not None and isinstance(error, ssl.SSLError):
                raise Unauthorized(f"{self.address}: TLS: {error}", hint=_TLS_HINT) from error
            # With TLS 1.3, a rejected client certificate is indistinguishable from a close without a response.
            may_be_tls_rejection = self.tls is not None and isinstance(
                error, http.client.RemoteDisconnected | ConnectionError
            )
            message = f"{self.address}: connection lost: {str(error) or type(error).__name__}"
            raise Unavailable(message, hint=_TLS_HINT if may_be_tls_rejection else "") from error
        finally:
            connection.close()

    @overload
    def request(
        self,
        method: str,
        path: str,
        *,
        into: type[T],
        body: Any = ...,
        query: dict[str, str] | None = ...,
        timeout_s: float | None = ...,
    ) -> T: ...
    @overload
    def request(
        self,
        method: str,
        path: str,
        *,
        into: None = ...,
        body: Any = ...,
        query: dict[str, str] | None = ...,
        timeout_s: float | None = ...,
    ) -> bytes: ...

    def request(
        self,
        method: str,
        path: str,
        *,
        into: Any = None,
        body: Any = None,
        query: dict[str, str] | None = None,
        timeout_s: float | None = None,
    ) -> Any:
        """Send a request and decode the response as `into`, or return raw bytes if `into` is `None`.

        Raises:
            ServiceError: The error that the server raised.
            Unavailable: The server cannot be reached, or the connection was lost.
            Unauthorized: TLS verification failed.
            DeadlineExceeded: The server sent nothing for `timeout_s`.
        """
        with self._response(method, path, body, query, timeout_s or self.timeout_s) as response:
            raw = response.read()
        return raw if into is None else msgspec.json.decode(raw, type=into)

    def events(
        self,
        path: str,
        into: type[T],
        query: dict[str, str] | None = None,
        *,
        method: str = "GET",
        body: Any = None,
        read_timeout_s: float = READ_TIMEOUT_S,
        upload: IO[bytes] | None = None,
    ) -> Generator[T, None, None]:
        """Yield the events of a Server-Sent Events endpoint. Fails if no data arrives for `read_timeout_s`.

        With `upload`, a seekable file, the request is a POST with that body.
        """
        with self._response("POST" if upload else method, path, body, query, read_timeout_s, upload) as response:
            is_error = False
            for line in response:
                if not line.endswith(b"\n"):
                    raise ConnectionResetError("the last event is incomplete")
                if line.startswith(b"event: error"):
                    is_error = True
                elif line.startswith(b"data: "):
                    if is_error:
                        raise error_from_response(500, line[6:], self.address)
                    yield msgspec.json.decode(line[6:], type=into)

    def stream(self, path: str, query: dict[str, str] | None = None) -> Iterator[bytes]:
        """Yield a response body as it arrives. Fails if no data arrives for `READ_TIMEOUT_S`."""
        with self._response("GET", path, None, query, READ_TIMEOUT_S) as response:
            while chunk := response.read1(_CHUNK_BYTES):
                yield chunk


def _connect_unix(path: str, timeout_s: float) -> socket.socket:
    if sys.platform == "win32":
        raise OSError("Python has no Unix sockets on Windows")
    sock = socket.socket(socket.AF_UNIX)
    try:
        sock.settimeout(timeout_s)
        sock.connect(path)
    except OSError:
        sock.close()
        raise
    return sock
