"""An asynchronous, typed HTTP/1.1 client that raises the same error classes as the server.

It is built on asyncio streams and httptools (llhttp), the parser that uvicorn uses. `sync_client` uses the same
protocol without asyncio.
"""

from __future__ import annotations

import asyncio
import base64
import copy
import socket
import ssl
import string
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, TypeVar, overload
from urllib.parse import quote, urlencode, urlsplit

import httptools
import msgspec

from discovery import clock
from discovery.wire.errors import DeadlineExceeded, Internal, Unavailable, error_from_response
from discovery.wire.keepalive import enable_keepalive
from discovery.wire.tls.services import ServicePeer

if TYPE_CHECKING:
    from asyncio.trsock import TransportSocket

    from discovery.wire.attach.websocket import ClientWebSocket

T = TypeVar("T")
exchange_observer: ContextVar[Callable[[int], None] | None] = ContextVar("exchange_observer", default=None)
"""Gets the bytes of each request and response of the current task, so that a server can account for its own calls."""
LINE_MAX_BYTES = 8 * 1024 * 1024
IDLE_TIMEOUT_S = 15.0
"""How long an idle connection may be reused. This is shorter than the servers' keep-alive timeout."""
_READ_BYTES = 256 * 1024
_IDEMPOTENT_METHODS = frozenset({"GET", "HEAD", "PUT", "DELETE"})
_CONNECTION_ERRORS = (OSError, httptools.HttpParserError)


class _CloseOnEofProtocol(asyncio.StreamReaderProtocol):
    """Closes the connection on EOF.

    A half-open connection would keep the network namespace of an exited job in use for a minute.
    """

    _socket: TransportSocket | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._socket = transport.get_extra_info("socket")

    def abandon(self) -> None:
        """End an interrupted connection attempt. After a TLS handshake, asyncio would wait for close_notify."""
        if self._socket is not None:
            with suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)

    def eof_received(self) -> bool:
        super().eof_received()
        return False


class _HttpConnection:
    """A pooled connection to the server."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer
        self.last_used_s = 0.0

    def is_usable(self) -> bool:
        return not self.reader.at_eof() and clock.monotonic_s() < self.last_used_s + IDLE_TIMEOUT_S

    async def send(self, head: bytes, data: bytes | AsyncIterator[bytes]) -> None:
        if isinstance(data, bytes):
            self.writer.write(head + data)
        else:
            self.writer.write(head)
            async for part in data:
                if part:
                    self.writer.write(b"%x\r\n%b\r\n" % (len(part), part))
                    await self.writer.drain()
            self.writer.write(b"0\r\n\r\n")
        await self.writer.drain()


class HttpResponse:
    """An HTTP response. Iterate over it with `async for` to stream the body."""

    def __init__(self, reader: asyncio.StreamReader) -> None:
        self.status = 0
        self.headers: dict[bytes, bytes] = {}
        self.closes_connection = False
        self._reader = reader
        self._parser = httptools.HttpResponseParser(self)
        self._parts: list[bytes] = []
        self._is_complete = False

    # Parser callbacks

    def on_header(self, name: bytes, value: bytes) -> None:
        self.headers[name.lower()] = value

    def on_headers_complete(self) -> None:
        status = self._parser.get_status_code()
        self.status = 0 if status < 200 else status  # A 1xx status precedes the final response.

    def on_body(self, data: bytes) -> None:
        self._parts.append(data)

    def on_message_complete(self) -> None:
        self._is_complete = bool(self.status)
        self.closes_connection = not self._parser.should_keep_alive()

    # Reading the response

    async def read_head(self) -> None:
        """Wait for the status line and headers."""
        while not self.status:
            await self._read()

    async def __aiter__(self) -> AsyncIterator[bytes]:
        while self._parts or not self._is_complete:
            if self._parts:
                parts, self._parts = self._parts, []
                yield parts[0] if len(parts) == 1 else b"".join(parts)
            else:
                await self._read()

    async def read(self) -> bytes:
        """Return the whole body."""
        while not self._is_complete:
            await self._read()
        return b"".join(self._parts)

    def is_connection_reusable(self) -> bool:
        """Return whether the connection can carry another request."""
        return self._is_complete and not self.closes_connection

    def close(self) -> None:
        """Stop parsing. The parser refers to this response, and that cycle would keep the connection's buffers."""
        self._parser = httptools.HttpResponseParser(None)

    async def _read(self) -> None:
        if data := await self._reader.read(_READ_BYTES):
            self._parser.feed_data(data)
        elif self.status and not self.headers.keys() & {b"content-length", b"transfer-encoding"}:
            self._is_complete = self.closes_connection = True  # The body is delimited by the end of the connection.
        else:
            raise ConnectionResetError("the connection closed before the response was complete")


class HttpClient:
    """A client for one server, with a pool of keep-alive connections.

    Args:
        address: `http://host:port`, `https://host:port` or `unix:///path/to.sock`.
        key: The password for HTTP Basic authentication.
        tls: The TLS context. The default trusts the system's CAs.
        timeout_s: The default timeout of a request, and the timeout for connecting.
        prefix: Prepended to every path.
        peer: The service whose certificate an HTTPS server must present, regardless of the host in `address`.
    """

    def __init__(
        self,
        address: str,
        *,
        key: str = "",
        tls: ssl.SSLContext | None = None,
        timeout_s: float = 30.0,
        prefix: str = "",
        peer: ServicePeer | None = None,
    ) -> None:
        self.address = address
        self.timeout_s = timeout_s
        self._tls = tls
        self._peer = peer
        self._url = urlsplit(address)
        self._prefix = self._url.path.rstrip("/") + prefix if self._url.scheme != "unix" else prefix
        self._headers = {"Host": self._url.netloc.rpartition("@")[2] or "unix"}
        if key:
            self._headers["Authorization"] = "Basic " + base64.b64encode(f":{key}".encode()).decode()
        self._open_connections: set[_HttpConnection] = set()
        self._idle_connections: list[_HttpConnection] = []
        self._closed = asyncio.Event()  # not a bool, because the copies from `with_headers` share it

    def with_headers(self, headers: Mapping[str, str]) -> HttpClient:
        """Return a client that adds `headers` to every request, and shares this client's connections."""
        if not all(value.isprintable() for value in headers.values()):
            raise ValueError("a header value contains a control character")
        client = copy.copy(self)
        client._headers = self._headers | dict(headers)
        return client

    async def close(self) -> None:
        """Close all connections. A later request still works, but its connection is not kept."""
        self._closed.set()
        for connection in list(self._open_connections):
            self._close_connection(connection)

    async def __aenter__(self) -> HttpClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @overload
    async def request(
        self,
        method: str,
        path: str,
        *,
        into: type[T],
        body: Any = ...,
        query: dict[str, str] | None = ...,
        timeout_s: float | None = ...,
        data: Any = ...,
    ) -> T: ...
    @overload
    async def request(
        self,
        method: str,
        path: str,
        *,
        into: None = ...,
        body: Any = ...,
        query: dict[str, str] | None = ...,
        timeout_s: float | None = ...,
        data: Any = ...,
    ) -> bytes: ...

    async def request(
        self,
        method: str,
        path: str,
        *,
        into: Any = None,
        body: Any = None,
        query: dict[str, str] | None = None,
        timeout_s: float | None = None,
        data: bytes | AsyncIterator[bytes] | None = None,
    ) -> Any:
        """Send a request and decode the response as `into`, or return raw bytes if `into` is `None`.

        `body` is encoded as JSON. `data` is sent unchanged.

        Raises:
            ServiceError: The error that the server raised.
            Unavailable: The server cannot be reached.
            DeadlineExceeded: No response arrived within `timeout_s`, or the connection was lost.
        """
        payload = data if data is not None else b"" if body is None else msgspec.json.encode(body)
        headers = {} if body is None else {"Content-Type": "application/json"}
        status, raw = await self.exchange(
            method, path, data=payload, query=query, headers=headers, timeout_s=timeout_s or self.timeout_s
        )
        if status >= 400:
            raise error_from_response(status, raw, self.address)
        return raw if into is None else self._decode(raw, into, path)

    async def exchange(
        self,
        method: str,
        path: str,
        *,
        timeout_s: float,
        data: bytes | AsyncIterator[bytes] = b"",
        query: dict[str, str] | None = None,
        headers: Mapping[str, str] = {},
    ) -> tuple[int, bytes]:
        """Send a request and return the status and body, without raising for an error status.

        Raises:
            Unavailable: The server was not reached, so it has not seen the request.
            DeadlineExceeded: The request timed out or the connection was lost. The server may have processed it.
        """
        try:
            async with asyncio.timeout(timeout_s), self._send(method, path, data, query, headers) as response:
                body = await response.read()
                if observe := exchange_observer.get():
                    observe(len(body) + (len(data) if isinstance(data, bytes) else 0))
                return response.status, body
        except TimeoutError as error:
            raise DeadlineExceeded(f"{method} {self.address}{path}: no response within {timeout_s:g} s") from error
        except _CONNECTION_ERRORS as error:
            raise DeadlineExceeded(f"{self.address}: connection lost: {error}") from error

    def _decode(self, raw: bytes, into: type[T], path: str) -> T:
        try:
            return msgspec.json.decode(raw, type=into)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise Internal(
                f"{self.address}{path}: cannot decode the response: {error}",
                hint="check that the client and the server run the same version",
            ) from error

    @asynccontextmanager
    async def stream(
        self,
        method: str,
        path: str,
        *,
        body: Any = None,
        query: dict[str, str] | None = None,
        headers: dict[str, str] | None = None,
        data: bytes | AsyncIterator[bytes] = b"",
        on_headers: Callable[[Mapping[bytes, bytes]], object] = lambda _: None,
    ) -> AsyncIterator[AsyncIterator[bytes]]:
        """Send a request and yield an iterator over the response body. Only connecting has a timeout."""
        payload = data if body is None else msgspec.json.encode(body)
        async with AsyncExitStack() as stack:
            with self._translate_stream_errors():
                response = await stack.enter_async_context(self._send(method, path, payload, query, headers or {}))
                if response.status >= 400:
                    raise error_from_response(response.status, await response.read(), self.address)
                if headers and "Range" in headers and response.status != 206:
                    raise Unavailable(f"{self.address} cannot resume the download: got status {response.status}")
            on_headers(response.headers)
            yield self._iter_body(response)

    async def _iter_body(self, response: HttpResponse) -> AsyncIterator[bytes]:
        with self._translate_stream_errors():
            async for part in response:
                yield part

    @contextmanager
    def _translate_stream_errors(self) -> Iterator[None]:
        try:
            yield
        except _CONNECTION_ERRORS as error:
            raise Unavailable(f"{self.address}: stream interrupted: {error}") from error

    async def events(
        self,
        path: str,
        into: type[T],
        query: dict[str, str] | None = None,
        *,
        method: str = "GET",
        data: bytes | AsyncIterator[bytes] = b"",
    ) -> AsyncGenerator[T, None]:
        """Yield the events of a Server-Sent Events endpoint until the server ends the stream.

        Raises:
            ServiceError: The error that the server raised, before or during the stream.
            Unavailable: The connection was lost.
        """
        async with self.stream(method, path, query=query, data=data) as parts:
            is_error = False
            partial_line = b""
            async for part in parts:
                *lines, partial_line = (partial_line + part).split(b"\n")
                if len(partial_line) > LINE_MAX_BYTES:
                    raise Internal(f"{self.address}{path}: an event is larger than {LINE_MAX_BYTES} bytes")
                for line in lines:
                    if line.startswith(b"event: error"):
                        is_error = True
                    elif line.startswith(b"data: "):
                        if is_error:
                            raise error_from_response(500, line[6:], self.address)
                        yield self._decode(line[6:], into, path)

    @asynccontextmanager
    async def websocket(self, path: str, query: dict[str, str] | None = None) -> AsyncIterator[ClientWebSocket]:
        """Open an attach connection. See `discovery.wire.attach.frames` for the messages."""
        from discovery.wire.attach.websocket import ClientWebSocket, WebSocketLost  # Only attaching needs wsproto.
        from discovery.wire.attach.wsclient import WebSocketProtocol

        connection = await self._connect()
        try:
            client = WebSocketProtocol(self.address, self._target(path, query), self._headers)
            websocket = ClientWebSocket(connection.reader, connection.writer, client)
            try:
                async with asyncio.timeout(self.timeout_s):
                    await websocket.open()
            except TimeoutError as error:
                raise Unavailable(f"{self.address}{path}: no response within {self.timeout_s:g} s") from error
            yield websocket
            await websocket.close()
        except WebSocketLost as error:
            raise Unavailable(f"{self.address}{path}: connection lost: {error}") from error
        finally:
            self._close_connection(connection)

    @asynccontextmanager
    async def _send(
        self,
        method: str,
        path: str,
        data: bytes | AsyncIterator[bytes],
        query: dict[str, str] | None,
        headers: Mapping[str, str],
    ) -> AsyncIterator[HttpResponse]:
        """Send a request on an idle or new connection and yield the response."""
        framing = {"Content-Length": str(len(data))} if isinstance(data, bytes) else {"Transfer-Encoding": "chunked"}
        fields = "".join(f"{name}: {value}\r\n" for name, value in (self._headers | framing | dict(headers)).items())
        head = f"{method} {self._target(path, query)} HTTP/1.1\r\n{fields}\r\n".encode()
        while True:
            is_reused = (idle_connection := self._take_idle()) is not None
            connection = idle_connection or await self._connect()
            response = HttpResponse(connection.reader)
            try:
                try:
                    await connection.send(head, data)
                    await response.read_head()
                except _CONNECTION_ERRORS:
                    if is_reused and method in _IDEMPOTENT_METHODS and isinstance(data, bytes):
                        continue  # The server closed the idle connection just as it was reused.
                    raise
                yield response
                return
            finally:
                response.close()
                if response.is_connection_reusable() and not self._closed.is_set():
                    connection.last_used_s = clock.monotonic_s()
                    self._idle_connections.append(connection)
                else:
                    self._close_connection(connection)

    def _target(self, path: str, query: dict[str, str] | None) -> str:
        suffix = ("&" if "?" in path else "?") + urlencode(query) if query else ""
        return quote(self._prefix + path, safe=string.punctuation) + suffix

    def _take_idle(self) -> _HttpConnection | None:
        while self._idle_connections:
            connection = self._idle_connections.pop()
            if connection.is_usable():
                return connection
            self._close_connection(connection)
        return None

    async def _connect(self) -> _HttpConnection:
        """Open a connection. Raises `Unavailable`."""
        url, loop = self._url, asyncio.get_running_loop()
        reader = asyncio.StreamReader(_READ_BYTES, loop)
        protocol = _CloseOnEofProtocol(reader, loop=loop)
        try:
            async with asyncio.timeout(self.timeout_s):
                if url.scheme == "unix":
                    transport, _ = await loop.create_unix_connection(lambda: protocol, url.path)
                else:
                    is_tls = url.scheme == "https"
                    port = url.port or (443 if is_tls else 80)
                    tls = (self._tls or True) if is_tls else None
                    server_name = None
                    if is_tls and self._peer:
                        tls, server_name = self._peer.files.client_context(), self._peer.name
                    transport, _ = await loop.create_connection(
                        lambda: protocol, url.hostname or "", port, ssl=tls, server_hostname=server_name
                    )
        except asyncio.CancelledError:
            protocol.abandon()
            raise
        except (OSError, TimeoutError) as error:
            protocol.abandon()
            raise Unavailable(f"{self.address} cannot be reached: {str(error) or 'timed out'}") from error
        enable_keepalive(transport.get_extra_info("socket"))
        connection = _HttpConnection(reader, asyncio.StreamWriter(transport, protocol, reader, loop))
        self._open_connections.add(connection)
        return connection

    def _close_connection(self, connection: _HttpConnection) -> None:
        self._open_connections.discard(connection)
        if not connection.writer.is_closing():
            connection.writer.transport.abort()
