"""Serve an HTTP API: turn a table of endpoints into a Starlette application and an OpenAPI document.

A handler takes a `RequestContext` and returns a Struct, a list of Structs, `None` (204) or a Starlette response.
Streaming helpers such as `send_stream` send the response themselves and return `RESPONSE_SENT`. A `ServiceError` raised
by a handler is encoded as JSON. Malformed, mistyped and oversized bodies are rejected before the handler runs.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import logging
import resource
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import KW_ONLY, dataclass, field
from functools import cache
from pathlib import Path
from typing import Any, Protocol, TypeVar, cast
from urllib.parse import unquote

import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, HTTPConnection, Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import BaseRoute, Route, Router, WebSocketRoute
from starlette.types import Receive, Scope, Send
from starlette.websockets import WebSocket, WebSocketDisconnect

from discovery import clock
from discovery.wire.acceptor import Acceptor, close_server
from discovery.wire.attach import frames
from discovery.wire.connlimit import ConnectionLimit
from discovery.wire.errors import DeadlineExceeded, ErrorBody, Internal, Invalid, NotFound, ServiceError
from discovery.wire.fields import DECODE_ERRORS, decode_strict
from discovery.wire.http.filepart import FilePart
from discovery.wire.http.protocol import protocol_factory
from discovery.wire.keepalive import enable_keepalive
from discovery.wire.tls.contexts import TRUST_CHECK_INTERVAL_S, ReloadingContext

log = logging.getLogger(__name__)
T = TypeVar("T")

BODY_MAX_BYTES = 4 * 1024 * 1024
BODY_TIMEOUT_S = 60.0
SSE_KEEP_ALIVE_INTERVAL_S = 15.0
HANDSHAKES_MAX = 128
CONNECTIONS_MAX = 1024
FIRST_REQUEST_TIMEOUT_S = 15.0
_JSON, _OCTET_STREAM = "application/json", "application/octet-stream"
_BACKLOG = 1024
_SO_SNDBUFFORCE = 32  # Missing from the `socket` module.


@dataclass(frozen=True)
class RequestContext:
    """A decoded request. `raw` is Starlette's `Request`, or its `WebSocket` for an upgrade request."""

    path: dict[str, str]
    query: dict[str, str]
    body: Any
    raw: Request | WebSocket
    send: Send

    @property
    def method(self) -> str:
        """The HTTP method, in upper case."""
        return str(self.raw.scope.get("method", "GET"))

    @property
    def target(self) -> str:
        """The request path. Unlike `raw.url`, it does not depend on the `Host` header."""
        return str(self.raw.scope["path"])

    @property
    def transport(self) -> asyncio.Transport:
        """The transport of the request's connection."""
        return transport_of(self.raw)

    async def start_response(self, content_type: str, **extra_headers: str) -> None:
        """Start a streamed 200 response. Keyword arguments become headers, with `_` replaced by `-`."""
        fields = {"content-type": content_type} | {
            name.replace("_", "-"): value for name, value in extra_headers.items()
        }
        headers = [(name.encode(), value.encode()) for name, value in fields.items()]
        await self.send({"type": "http.response.start", "status": 200, "headers": headers})

    async def write(self, part: bytes) -> None:
        """Send part of the body, waiting while the client's buffer is full."""
        await self.send({"type": "http.response.body", "body": part, "more_body": True})

    async def end_response(self) -> Response:
        """Finish a streamed response and return `RESPONSE_SENT`."""
        await self.send({"type": "http.response.body"})
        return RESPONSE_SENT

    def query_flag(self, name: str) -> bool:
        """Return whether a boolean query parameter is set (`?follow`, `?follow=true`, `?follow=1`)."""
        return self.query.get(name, "false").lower() in ("", "1", "true", "yes")

    def query_int(self, name: str, default: int, *, low: int = 0, high: int = 2**53) -> int:
        """Return an integer query parameter.

        Raises:
            Invalid: The value is not an integer between `low` and `high`, inclusive.
        """
        text = self.query.get(name)
        if text is None or text == "":
            return default
        try:
            value = int(text)
        except ValueError:
            value = low - 1
        if not low <= value <= high:
            raise Invalid(f"invalid query parameter {name}={text!r}", hint=f"use an integer from {low} to {high}")
        return value


EndpointHandler = Callable[[RequestContext], Awaitable[Any]]
Authorize = Callable[[HTTPConnection], Awaitable[object]]
"""Rejects a request by raising `Unauthorized` or `Forbidden`. The return value is ignored."""


@dataclass(frozen=True)
class Endpoint:
    """One operation of an API.

    `request` is the type of the JSON body. With `request=bytes`, the handler reads the body itself with `iter_body`.
    `response` and `query` are used only in the OpenAPI document. `kind` is `json`, `sse`, `websocket` or `bytes`.
    """

    method: str
    path: str
    handler: EndpointHandler
    summary: str
    response: Any = None
    _: KW_ONLY
    request: Any = None
    kind: str = "json"
    is_public: bool = False
    query: dict[str, str] = field(default_factory=dict)


def transport_of(connection: HTTPConnection) -> asyncio.Transport:
    """Return the transport of a request or WebSocket, which gives access to the client certificate."""
    return cast(asyncio.Transport, connection.scope["state"]["transport"])


def password_of(header: str) -> str | None:
    """Return the password of an `Authorization: Basic` header, or `None` for another scheme or a malformed value."""
    scheme, _, rest = header.partition(" ")
    if scheme.lower() != "basic":
        return None
    try:
        decoded = base64.b64decode(rest.strip(), validate=True).decode()
    except (binascii.Error, UnicodeDecodeError):
        return None
    return decoded.partition(":")[2] if ":" in decoded else None


def error_response(error: ServiceError) -> Response:
    """Encode an error as its status and JSON body."""
    return json_response(error.to_body(), error.http_status)


def json_response(value: Any, status: int = 200) -> Response:
    """Encode a value as a JSON response."""
    return Response(msgspec.json.encode(value), status, media_type=_JSON)


async def iter_body(ctx: RequestContext) -> AsyncIterator[bytes]:
    """Yield the request body as it arrives. This also works after the response has started.

    Raises:
        ConnectionError: The client disconnected.
    """
    assert isinstance(ctx.raw, Request)
    try:
        async for part in ctx.raw.stream():
            if part:
                yield part
    except ClientDisconnect as error:
        raise ConnectionResetError("the client disconnected") from error


async def read_body(request: HTTPConnection, max_bytes: int = BODY_MAX_BYTES) -> bytes:
    """Return the body of a request.

    Raises:
        Invalid: The body is larger than `max_bytes`.
        DeadlineExceeded: The body did not arrive within `BODY_TIMEOUT_S`.
    """
    assert isinstance(request, Request)
    raw = bytearray()
    try:
        async with asyncio.timeout(BODY_TIMEOUT_S):
            async for part in request.stream():
                raw += part
                if len(raw) > max_bytes:
                    raise Invalid(f"the request body is larger than {max_bytes} bytes")
    except TimeoutError as error:
        raise DeadlineExceeded(f"the request body did not arrive within {BODY_TIMEOUT_S:g} s") from error
    return bytes(raw)


async def decode_body(request: HTTPConnection, body_type: type[T], max_bytes: int = BODY_MAX_BYTES) -> T:
    """Read a JSON request body and decode it. An empty body counts as `{}`.

    Raises:
        Invalid: The body is too large, is malformed, does not match `body_type` or has an unknown field.
        DeadlineExceeded: The body did not arrive in time.
    """
    return decode_request(await read_body(request, max_bytes), body_type)


def decode_request(raw: bytes, body_type: type[T]) -> T:
    """Decode a body that has been read, as `decode_body` does. Raises `Invalid`."""
    try:
        return decode_strict(raw or b"{}", body_type)
    except DECODE_ERRORS as error:
        raise Invalid(
            f"request body: {error}", hint="see /openapi.json for the fields", is_unknown_request=True
        ) from error


class SentResponse(Response):
    """A placeholder for a response that has already been sent."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        return None


RESPONSE_SENT = SentResponse()


class _EndpointApp:
    """The ASGI application of one endpoint: authorizes, decodes, calls the handler and encodes the result."""

    def __init__(self, endpoint: Endpoint, authorize: Authorize | None) -> None:
        self._endpoint = endpoint
        self._authorize = None if endpoint.is_public else authorize

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        raw = Request(scope, receive) if scope["type"] == "http" else WebSocket(scope, receive, send)
        try:
            response = await self._respond(raw, send)
        except ServiceError as error:
            if error.http_status >= 500 and not error.retry:
                log.warning("%s: %s", scope["path"], error.message)
            response = error_response(error)
        except (ConnectionError, WebSocketDisconnect):
            response = RESPONSE_SENT  # The client disconnected.
        except Exception:
            log.exception("%s failed", scope["path"])
            response = error_response(Internal("internal error", hint="see the daemon's log for the cause"))
        await response(scope, receive, send)

    async def _respond(self, raw: Request | WebSocket, send: Send) -> Response:
        if self._authorize is not None:
            await self._authorize(raw)
        body_type = self._endpoint.request
        body = None if body_type in (None, bytes) else await decode_body(raw, body_type)
        path = {name: unquote(value) for name, value in raw.path_params.items()}
        result = await self._endpoint.handler(RequestContext(path, dict(raw.query_params), body, raw, send))
        if isinstance(result, Response):
            return result
        return Response(status_code=204) if result is None else json_response(result)


class Application:
    """The ASGI application of one API."""

    def __init__(self, routes: Sequence[BaseRoute], api_version: int = 0) -> None:
        self.router = Router(routes, redirect_slashes=False, default=self._not_found)
        self.headers = [("X-API-Version", str(api_version))] if api_version else []
        self.unbounded_streams: set[asyncio.Transport] = set()
        """The connections of unbounded streams, which are closed at shutdown."""
        self.on_stop: list[Callable[[], None]] = [self._end_streams]
        self._prefix = f"/v{api_version}" if api_version else ""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        path = scope["raw_path"].decode("ascii")  # Route on the raw path, so that %2F can be part of a name.
        scope["path"] = path.removeprefix(self._prefix) if path.startswith(self._prefix + "/") else path
        scope["app"] = self
        try:
            await self.router(scope, receive, send)
        except HTTPException as exception:
            method, hint = scope.get("method", "GET"), "see /openapi.json"
            error: ServiceError
            if exception.status_code == NotFound.http_status:
                error = NotFound(f"no endpoint {method} {path}", hint=hint, is_unknown_request=True)
            else:
                error = Invalid(f"method {method} is not allowed for {path}", hint=hint, is_unknown_request=True)
            await error_response(error)(scope, receive, send)

    def _end_streams(self) -> None:
        for transport in self.unbounded_streams:
            transport.close()  # The client sees a truncated response and reconnects.

    async def _not_found(self, scope: Scope, receive: Receive, send: Send) -> None:
        raise HTTPException(NotFound.http_status)


def application(
    title: str,
    version: str,
    endpoints: Sequence[Endpoint],
    authorize: Authorize | None = None,
    *,
    api_version: int = 0,
) -> Application:
    """Create an application that serves `endpoints`, `/ping` and `/openapi.json`.

    With an `api_version`, every path is also served under `/vN`, which is the form that the OpenAPI document describes.
    Every response then carries `X-API-Version: N`.
    """

    async def ping(_: Request) -> Response:
        return PlainTextResponse("ok\n")

    @cache  # Generating the document takes tens of milliseconds, and the endpoint is unauthenticated.
    def document_body() -> bytes:
        return msgspec.json.encode(openapi(title, version, endpoints, api_version))

    async def document(_: Request) -> Response:
        return Response(document_body(), media_type=_JSON)

    routes: list[BaseRoute] = [Route("/ping", ping), Route("/openapi.json", document)]
    for endpoint in endpoints:
        routes += routes_of(endpoint, authorize)
    return Application(routes, api_version)


def routes_of(endpoint: Endpoint, authorize: Authorize | None = None) -> list[BaseRoute]:
    """Return the Starlette routes of an endpoint. A WebSocket endpoint also gets an HTTP route, to report misuse."""
    endpoint_app = _EndpointApp(endpoint, authorize)
    routes: list[BaseRoute] = [Route(endpoint.path, endpoint_app, methods=[endpoint.method])]
    return [*routes, WebSocketRoute(endpoint.path, endpoint_app)] if endpoint.kind == "websocket" else routes


def openapi(title: str, version: str, endpoints: Sequence[Endpoint], api_version: int = 0) -> dict[str, Any]:
    """Describe the API as an OpenAPI 3.1 document, from the same table that serves it.

    A versioned API (`api_version`) is documented as using mutual TLS, any other as using Basic authentication.
    """
    types = [t for e in endpoints for t in (e.request, e.response) if t not in (None, bytes)]
    schemas, components = msgspec.json.schema_components(
        [*types, ErrorBody], ref_template="#/components/schemas/{name}"
    )
    schema_of = dict(zip(map(repr, [*types, ErrorBody]), schemas, strict=True))
    media_types = {"json": _JSON, "sse": "text/event-stream", "bytes": _OCTET_STREAM}

    def content(media_type: str, body: Any) -> dict[str, Any]:
        return {"content": {media_type: {} if body is bytes else {"schema": schema_of[repr(body)]}}}

    scheme_name = "certificate" if api_version else "basic"
    schemes = {"basic": {"type": "http", "scheme": "basic"}, "certificate": {"type": "mutualTLS"}}
    paths: dict[str, Any] = {}
    for endpoint in endpoints:
        parameters = [
            {"name": part[1:-1].split(":")[0], "in": "path", "required": True, "schema": {"type": "string"}}
            for part in endpoint.path.split("/")
            if part.startswith("{")
        ] + [
            {"name": name, "in": "query", "description": text, "schema": {"type": "string"}}
            for name, text in endpoint.query.items()
        ]
        operation: dict[str, Any] = {"summary": endpoint.summary, "parameters": parameters}
        if endpoint.request is not None:
            operation["requestBody"] = content(_OCTET_STREAM if endpoint.request is bytes else _JSON, endpoint.request)
        success: dict[str, Any] = {"description": endpoint.summary}
        if endpoint.kind in media_types and endpoint.response is not None:
            success |= content(media_types[endpoint.kind], endpoint.response)
        status = {"websocket": "101"}.get(endpoint.kind, "200" if endpoint.response is not None else "204")
        error = {"description": "error"} | content(_JSON, ErrorBody)
        operation["responses"] = {status: success, "default": error}
        if not endpoint.is_public:
            operation["security"] = [{scheme_name: []}]
        paths.setdefault(endpoint.path, {})[endpoint.method.lower()] = operation
    return {
        "openapi": "3.1.0",
        "info": {"title": title, "version": version},
        "servers": [{"url": f"/v{api_version}" if api_version else "/"}],
        "paths": paths,
        "components": {"schemas": components, "securitySchemes": {scheme_name: schemes[scheme_name]}},
    }


async def send_events(ctx: RequestContext, events: AsyncIterator[Any]) -> Response:
    """Stream Structs, or lists of Structs, as Server-Sent Events until the iterator ends or the client disconnects.

    Each Struct is sent as `data: JSON`. A `ServiceError` from the iterator is sent as `event: error` and ends the
    stream. An idle stream gets a comment line every `SSE_KEEP_ALIVE_INTERVAL_S`.
    """
    return await send_stream(ctx, _as_sse(events), "text/event-stream", b": keep-alive\n\n")


async def _as_sse(events: AsyncIterator[Any]) -> AsyncIterator[bytes]:
    encoder = msgspec.json.Encoder()
    try:
        async for event in events:
            if isinstance(event, list):  # Encode the batch in one call. Compact JSON contains no newline.
                if event:
                    lines = encoder.encode_lines(event)
                    yield b"data: " + lines[:-1].replace(b"\n", b"\n\ndata: ") + b"\n\n"
            else:
                yield b"data: " + encoder.encode(event) + b"\n\n"
    except ServiceError as error:
        yield b"event: error\ndata: " + encoder.encode(error.to_body()) + b"\n\n"
    finally:
        close = getattr(events, "aclose", None)
        if close is not None:
            await close()


async def send_stream(
    ctx: RequestContext,
    parts: AsyncIterator[bytes] | AsyncIterator[bytes | FilePart],
    content_type: str,
    keep_alive: bytes,
    *,
    buffer_bytes: int = 0,
    headers: dict[str, str] | None = None,
) -> Response:
    """Stream `parts` until the iterator ends or the client disconnects.

    Args:
        ctx: The request to respond to.
        parts: The body. The iterator is closed at the end.
        content_type: The media type of the response.
        keep_alive: Sent after each `SSE_KEEP_ALIVE_INTERVAL_S` without data. If it is not empty, the stream counts
            as unbounded and is interrupted at shutdown.
        buffer_bytes: The size of the socket's send buffer. A large one saves context switches on a busy host.
        headers: Further response headers.
    """
    await ctx.start_response(content_type, cache_control="no-cache", x_accel_buffering="no", **(headers or {}))
    if buffer_bytes:
        with suppress(OSError):  # Exceeding the system's limit requires CAP_NET_ADMIN.
            sock = ctx.transport.get_extra_info("socket")
            sock.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, buffer_bytes)
    iterator: AsyncIterator[bytes | FilePart] = parts.__aiter__()
    next_part: asyncio.Future[bytes | FilePart] | None = None
    unbounded_streams: set[asyncio.Transport] = ctx.raw.app.unbounded_streams if keep_alive else set()
    unbounded_streams.add(ctx.transport)
    try:
        while True:
            if next_part is None:
                next_part = asyncio.ensure_future(iterator.__anext__())
            done, _ = await asyncio.wait({next_part}, timeout=SSE_KEEP_ALIVE_INTERVAL_S)
            if not done:
                await ctx.write(keep_alive)
                continue
            finished_future, next_part = next_part, None
            try:
                part = finished_future.result()
            except StopAsyncIteration:
                break
            if isinstance(part, bytes):
                await ctx.write(part)
            else:
                await _send_file(ctx, part)
        await ctx.end_response()
    except ConnectionError:
        pass
    finally:
        unbounded_streams.discard(ctx.transport)
        if next_part is not None:
            next_part.cancel()
            await asyncio.gather(next_part, return_exceptions=True)
        close = getattr(iterator, "aclose", None)
        if close is not None:
            await close()
    return RESPONSE_SENT


async def _send_file(ctx: RequestContext, part: FilePart) -> None:
    """Send a file range as one HTTP chunk with sendfile(2). Over TLS, asyncio falls back to copying.

    Raises:
        ConnectionError: The client disconnected.
    """
    transport = ctx.transport
    if transport.is_closing():
        raise ConnectionResetError(ctx.target)
    transport.write(b"%x\r\n%b" % (len(part.head) + part.size_bytes + part.trailer_bytes, part.head))
    sent_bytes = await asyncio.get_running_loop().sendfile(transport, part.file, part.offset_bytes, part.size_bytes)
    transport.write(part.trailer(sent_bytes) + b"\r\n")


@asynccontextmanager
async def open_websocket(ctx: RequestContext) -> AsyncIterator[WebSocket]:
    """Accept a WebSocket upgrade. A `ServiceError` raised in the block is sent to the client as the last frame."""
    websocket = ctx.raw
    if not isinstance(websocket, WebSocket):
        raise Invalid(f"{ctx.target} requires a WebSocket upgrade")
    await websocket.accept()
    try:
        yield websocket
    except ServiceError as error:
        await websocket.send_bytes(frames.encode(frames.ErrorFrame(error.to_body())))
    finally:
        with suppress(RuntimeError, WebSocketDisconnect):  # Already closed.
            await websocket.close()


async def receive_first_message(websocket: WebSocket, into: type[T], timeout_s: float = 10.0) -> T:
    """Decode the JSON text message with which a client states its request. Raises `Invalid`."""
    try:
        async with asyncio.timeout(timeout_s):
            message = await websocket.receive()
    except TimeoutError:
        raise Invalid(f"the client sent no {into.__name__} within {timeout_s:g} s") from None
    if (text := message.get("text")) is None:
        raise Invalid(f"the first message must be a text message that contains the {into.__name__}")
    try:
        return decode_strict(text, into)
    except DECODE_ERRORS as error:
        raise Invalid(f"invalid {into.__name__}: {error}", hint="see /openapi.json for the fields") from error


class MessageSocket(Protocol):
    """Either end of an attach connection: Starlette's `WebSocket` or the client's."""

    async def receive(self) -> Any:
        """Return the next message in ASGI format."""

    async def send_bytes(self, data: bytes) -> None:
        """Send a binary message."""


async def iter_messages(websocket: MessageSocket) -> AsyncIterator[bytes]:
    """Yield the peer's binary messages until it closes the connection."""
    while (message := await websocket.receive())["type"] == "websocket.receive":
        if (data := message.get("bytes")) is None:
            raise Invalid("attach frames must be binary messages")
        yield data


async def iter_frames(websocket: MessageSocket) -> AsyncIterator[frames.Frame]:
    """Yield the peer's decoded frames until it closes the connection."""
    async for message in iter_messages(websocket):
        yield frames.decode(message)


@asynccontextmanager
async def listen_unix(app: Application, path: Path, mode: int = 0o600) -> AsyncIterator[None]:
    """Serve on a Unix socket. A stale socket file is replaced, and the file is removed on exit."""
    loop = asyncio.get_running_loop()
    async with protocol_factory(app, ConnectionLimit(CONNECTIONS_MAX, FIRST_REQUEST_TIMEOUT_S)) as factory:
        path.unlink(missing_ok=True)
        server = await loop.create_unix_server(factory, path, backlog=_BACKLOG, start_serving=False)
        try:
            path.chmod(mode)
            await server.start_serving()
            yield
        finally:
            path.unlink(missing_ok=True)
            await close_server(server)


@asynccontextmanager
async def listen_tcp(
    app: Application,
    host: str,
    port: int,
    context: Callable[[], ssl.SSLContext] | None = None,
) -> AsyncIterator[int]:
    """Listen on TCP, serve as `serve_listener` does, and yield the bound port.

    Raises:
        OSError: The address is in use or not local.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.create_server((host, port), family=family, backlog=_BACKLOG) as listener:
        async with serve_listener(app, listener, context, connections_max=CONNECTIONS_MAX):
            yield listener.getsockname()[1]


@dataclass(frozen=True)
class ServedListener:
    """What a daemon needs to exit when it is idle."""

    has_clients: Callable[[], bool]
    stop_accepting: Callable[[], None]


@asynccontextmanager
async def serve_listener(
    app: Application,
    listener: socket.socket,
    context: Callable[[], ssl.SSLContext] | None,
    clients: Sequence[socket.socket] = (),
    *,
    connections_max: int = CONNECTIONS_MAX,
    screen: Callable[[socket.socket], bool] = lambda _: False,
) -> AsyncIterator[ServedListener]:
    """Serve a TCP socket, with TLS if `context` is given. `clients` were already accepted from it.

    Concurrent handshakes and open connections are limited (see `Acceptor` and `ConnectionLimit`). `context` is called
    for every connection, so certificates and trusted CAs may change. With a `ReloadingContext`, a connection is closed
    when its client's CA is no longer trusted.
    """
    listener.setblocking(False)
    for sock in (listener, *clients):
        # Accepted sockets inherit both options. Without TCP_NODELAY, a response body is sent 40 ms after its head (see
        # findings/asyncio-*).
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        enable_keepalive(sock)
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    limit = ConnectionLimit(min(connections_max, files_max // 2), FIRST_REQUEST_TIMEOUT_S)

    def on_connected(transport: asyncio.Transport) -> None:
        limit.on_opened(transport)
        if isinstance(context, ReloadingContext):
            context.track(transport)

    # The acceptor ends first. Otherwise a handshake could complete after the factory has closed its connections.
    async with protocol_factory(app, limit) as factory, asyncio.TaskGroup() as group:
        limit.count_connections = lambda: len(factory.connections)
        acceptor = Acceptor(listener, context, factory, HANDSHAKES_MAX, on_connected=on_connected, screen=screen)
        tasks = [group.create_task(acceptor.serve(clients))]
        if isinstance(context, ReloadingContext):
            tasks.append(group.create_task(close_distrusted_forever(context)))
        try:
            yield ServedListener(
                lambda: acceptor.has_pending_handshakes or bool(factory.connections), acceptor.stop_accepting
            )
        finally:
            for task in tasks:
                task.cancel()


async def close_distrusted_forever(context: ReloadingContext) -> None:
    """Close connections whose CA is no longer trusted, until cancelled. Without connections, this does no work."""
    was_tracked = asyncio.Event()
    context.track_listeners.append(was_tracked.set)
    try:
        while True:
            if not context.has_connections():
                was_tracked.clear()
                await was_tracked.wait()
            await asyncio.sleep(clock.until_tick_s(TRUST_CHECK_INTERVAL_S))
            context.close_distrusted()
    finally:
        context.track_listeners.remove(was_tracked.set)
