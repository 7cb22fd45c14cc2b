"""How our daemons answer HTTP: a table of endpoints becomes a Starlette application and an OpenAPI document.

A handler takes one `Call` (path, query, decoded body) and returns a Struct, a list of them, `None` (204), or a response
of Starlette's; `send_stream` and its like return one that has been sent. It raises `ServiceError`s; this module encodes
them. Unknown fields, malformed JSON and oversized bodies are refused here, so that no handler re-checks shapes.
uvicorn's protocol carries it all (`wire.protocol`).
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

from discovery.wire.acceptor import Acceptor
from discovery.wire.attach import frames as attach
from discovery.wire.connlimit import ConnectionLimit
from discovery.wire.errors import DeadlineExceeded, ErrorBody, Internal, Invalid, NotFound, ServiceError
from discovery.wire.http.filepart import FilePart
from discovery.wire.http.protocol import protocol_factory
from discovery.wire.keepalive import enable_keepalive
from discovery.wire.tls.contexts import TRUST_CHECK_INTERVAL_S, ReloadingContext

log = logging.getLogger(__name__)
T = TypeVar("T")

BODY_BYTES_MAX = 4 * 1024 * 1024
BODY_TIMEOUT_S = 60.0
SSE_KEEP_ALIVE_S = 15.0
HANDSHAKES_MAX = 128
CONNECTIONS_MAX = 1024
FIRST_REQUEST_TIMEOUT_S = 15.0
_JSON, _OCTETS = "application/json", "application/octet-stream"
_BACKLOG = 1024
_SO_SNDBUFFORCE = 32  # not in `socket`


@dataclass(frozen=True)
class RequestContext:
    """One request, decoded; `raw` is Starlette's, a `WebSocket` where the endpoint is one."""

    path: dict[str, str]
    query: dict[str, str]
    body: Any
    raw: Request | WebSocket
    send: Send

    @property
    def method(self) -> str:
        """Return the method, in capitals."""
        return str(self.raw.scope.get("method", "GET"))

    @property
    def target(self) -> str:
        """Return the path that was asked for; `raw.url` would believe the header `Host`."""
        return str(self.raw.scope["path"])

    @property
    def transport(self) -> asyncio.Transport:
        """Return the connection that it came by."""
        return transport_of(self.raw)

    async def start_response(self, content_type: str, **more: str) -> None:
        """Begin an answer that is sent part by part; `more` are headers, with `_` for `-`."""
        fields = {"content-type": content_type} | {name.replace("_", "-"): value for name, value in more.items()}
        headers = [(name.encode(), value.encode()) for name, value in fields.items()]
        await self.send({"type": "http.response.start", "status": 200, "headers": headers})

    async def write(self, part: bytes) -> None:
        """Send a part; never faster than the client takes them."""
        await self.send({"type": "http.response.body", "body": part, "more_body": True})

    async def end_response(self) -> Response:
        """End the answer, and return what stands for it."""
        await self.send({"type": "http.response.body"})
        return SENT

    def query_flag(self, name: str) -> bool:
        """Return whether a query switch is on (`?follow`, `?follow=true`, `?follow=1`)."""
        return self.query.get(name, "false").lower() in ("", "1", "true", "yes")

    def query_int(self, name: str, default: int, *, low: int = 0, high: int = 2**53) -> int:
        """Return an integer query parameter.

        Raises:
            Invalid: it is no integer, or outside `low..high`.
        """
        text = self.query.get(name)
        if text is None or text == "":
            return default
        try:
            value = int(text)
        except ValueError:
            value = low - 1
        if not low <= value <= high:
            raise Invalid(f"query parameter {name}={text!r}", hint=f"an integer from {low} to {high}")
        return value


Handler = Callable[[RequestContext], Awaitable[Any]]
Authorize = Callable[[HTTPConnection], Awaitable[object]]
"""Rejects a request by raising `Unauthorized` or `Forbidden`. The return value is ignored."""


@dataclass(frozen=True)
class Endpoint:
    """One line of an API: where, who answers, what comes out, what goes in.

    `response` is documentation (and what handlers return); `kind` is `json`, `sse`, `websocket` or `bytes`.
    `request=bytes` hands the handler no body: it takes `parts_of(call)` itself.
    """

    method: str
    path: str
    handler: Handler
    summary: str
    response: Any = None
    _: KW_ONLY
    request: Any = None
    kind: str = "json"
    is_public: bool = False
    query: dict[str, str] = field(default_factory=dict)


def transport_of(connection: HTTPConnection) -> asyncio.Transport:
    """Return the transport below a request or WebSocket: it knows the client's certificate."""
    return cast(asyncio.Transport, connection.scope["state"]["transport"])


def password_of(header: str) -> str | None:
    """Return the password of an `Authorization: Basic` header, or `None` if it is none."""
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


async def iter_body(call: RequestContext) -> AsyncIterator[bytes]:
    """Yield the body of a request as it comes, also while it is being answered.

    Raises:
        ConnectionError: the client is gone.
    """
    assert isinstance(call.raw, Request)
    try:
        async for part in call.raw.stream():
            if part:
                yield part
    except ClientDisconnect as error:
        raise ConnectionResetError("the client is gone") from error


async def read_body(request: HTTPConnection) -> bytes:
    """Return the body of a request.

    Raises:
        Invalid: it is too large.
        DeadlineExceeded: it does not come.
    """
    assert isinstance(request, Request)
    raw = bytearray()
    try:
        async with asyncio.timeout(BODY_TIMEOUT_S):
            async for part in request.stream():
                raw += part
                if len(raw) > BODY_BYTES_MAX:
                    raise Invalid(f"request body above {BODY_BYTES_MAX} bytes")
    except TimeoutError as error:
        raise DeadlineExceeded(f"the request body did not come within {BODY_TIMEOUT_S:g} s") from error
    return bytes(raw)


async def decode_body(request: HTTPConnection, body_type: type[T]) -> T:
    """Read a JSON request body and decode it. An empty body counts as `{}`.

    Raises:
        Invalid: The body is too large, malformed or does not match `body_type`.
        DeadlineExceeded: The body did not arrive in time.
    """
    try:
        return msgspec.json.decode(await read_body(request) or b"{}", type=body_type)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise Invalid(f"request body: {error}", hint="see /openapi.json for the fields") from error


class _Sent(Response):
    """Stands for an answer that has been sent."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        return None


SENT = _Sent()


class _Answering:
    """An endpoint as ASGI calls it, a request or a WebSocket."""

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
            response = SENT  # the client has gone
        except Exception:
            log.exception("%s failed", scope["path"])
            response = error_response(Internal("internal error", hint="the daemon's log has the cause"))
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
    """What answers one API (`wire.protocol.App`)."""

    def __init__(self, routes: Sequence[BaseRoute], api_version: int = 0) -> None:
        self.router = Router(routes, redirect_slashes=False, default=self._not_found)
        self.headers = [("X-API-Version", str(api_version))] if api_version else []
        self.endless: set[asyncio.Transport] = set()
        """The connections of streams that have no end of their own."""
        self.on_stop: list[Callable[[], None]] = [self._end_streams]
        self._prefix = f"/v{api_version}" if api_version else ""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        path = scope["raw_path"].decode("ascii")  # in which %2F is a part of a name
        scope["path"] = path.removeprefix(self._prefix) if path.startswith(self._prefix + "/") else path
        scope["app"] = self
        try:
            await self.router(scope, receive, send)
        except HTTPException as refusal:
            asked, hint = f"{scope.get('method', 'GET')} {path}", "see /openapi.json"
            is_unknown = refusal.status_code == NotFound.http_status
            error = NotFound(f"no endpoint {asked}", hint=hint) if is_unknown else Invalid(f"no {asked}", hint=hint)
            await error_response(error)(scope, receive, send)

    def _end_streams(self) -> None:
        for transport in self.endless:
            transport.close()  # its client sees that the answer is not whole, and asks again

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
    """Make the application that answers `endpoints`, plus `/ping` and `/openapi.json`.

    With an `api_version` every path is also there under `/vN`, every answer carries `X-API-Version: N`, and the
    document describes the paths below `/vN`.
    """

    async def ping(_: Request) -> Response:
        return PlainTextResponse("ok\n")

    @cache  # it takes tens of milliseconds to make, and anybody may ask for it
    def document_body() -> bytes:
        return msgspec.json.encode(openapi(title, version, endpoints, api_version))

    async def document(_: Request) -> Response:
        return Response(document_body(), media_type=_JSON)

    routes: list[BaseRoute] = [Route("/ping", ping), Route("/openapi.json", document)]
    for endpoint in endpoints:
        routes += routes_of(endpoint, authorize)
    return Application(routes, api_version)


def routes_of(endpoint: Endpoint, authorize: Authorize | None = None) -> list[BaseRoute]:
    """Make an endpoint what Starlette's router takes; one for WebSockets refuses requests as its handler does."""
    answering = _Answering(endpoint, authorize)
    routes: list[BaseRoute] = [Route(endpoint.path, answering, methods=[endpoint.method])]
    return [*routes, WebSocketRoute(endpoint.path, answering)] if endpoint.kind == "websocket" else routes


def openapi(title: str, version: str, endpoints: Sequence[Endpoint], api_version: int = 0) -> dict[str, Any]:
    """Describe the API as an OpenAPI 3.1 document, from the same table that serves it.

    A versioned API (`api_version`) is one on a unix socket or mutual TLS; any other asks for a key.
    """
    types = [t for e in endpoints for t in (e.request, e.response) if t not in (None, bytes)]
    schemas, components = msgspec.json.schema_components(
        [*types, ErrorBody], ref_template="#/components/schemas/{name}"
    )
    schema_of = dict(zip(map(repr, [*types, ErrorBody]), schemas, strict=True))
    media = {"json": _JSON, "sse": "text/event-stream", "bytes": _OCTETS}

    def content(media_type: str, body: Any) -> dict[str, Any]:
        return {"content": {media_type: {} if body is bytes else {"schema": schema_of[repr(body)]}}}

    security = "certificate" if api_version else "basic"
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
            operation["requestBody"] = content(_OCTETS if endpoint.request is bytes else _JSON, endpoint.request)
        answer: dict[str, Any] = {"description": endpoint.summary}
        if endpoint.kind in media and endpoint.response is not None:
            answer |= content(media[endpoint.kind], endpoint.response)
        status = {"websocket": "101"}.get(endpoint.kind, "200" if endpoint.response is not None else "204")
        error = {"description": "error"} | content(_JSON, ErrorBody)
        operation["responses"] = {status: answer, "default": error}
        if not endpoint.is_public:
            operation["security"] = [{security: []}]
        paths.setdefault(endpoint.path, {})[endpoint.method.lower()] = operation
    return {
        "openapi": "3.1.0",
        "info": {"title": title, "version": version},
        "servers": [{"url": f"/v{api_version}" if api_version else "/"}],
        "paths": paths,
        "components": {"schemas": components, "securitySchemes": {security: schemes[security]}},
    }


async def send_events(call: RequestContext, events: AsyncIterator[Any]) -> Response:
    """Stream Structs, one by one or in lists, as Server-Sent Events until the iterator or the client ends.

    Each message is `data: JSON`; a `ServiceError` from the iterator becomes `event: error` with its
    body and ends the stream; silence is broken by a comment every `SSE_KEEP_ALIVE_S`.
    """
    return await send_stream(call, _as_sse(events), "text/event-stream", b": keep-alive\n\n")


async def _as_sse(events: AsyncIterator[Any]) -> AsyncIterator[bytes]:
    encoder = msgspec.json.Encoder()
    try:
        async for event in events:
            if isinstance(event, list):  # JSON has no newline in it: many are encoded as quickly as one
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
    call: RequestContext,
    parts: AsyncIterator[bytes] | AsyncIterator[bytes | FilePart],
    content_type: str,
    keep_alive: bytes,
    *,
    buffer_bytes: int = 0,
) -> Response:
    """Stream bytes until the iterator or the client ends; `keep_alive` breaks silence every `SSE_KEEP_ALIVE_S`.

    A stream that has a `keep_alive` breaks off when we stop.
    `buffer_bytes` is how much the kernel may hold for the client: with much, a busy machine switches less between us.
    """
    await call.start_response(content_type, cache_control="no-cache", x_accel_buffering="no")
    if buffer_bytes:
        with suppress(OSError):  # beyond the system's limit, which root may
            link = call.transport.get_extra_info("socket")
            link.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, buffer_bytes)
    iterator: AsyncIterator[bytes | FilePart] = parts.__aiter__()
    waiting: asyncio.Future[bytes | FilePart] | None = None
    endless: set[asyncio.Transport] = call.raw.app.endless if keep_alive else set()
    endless.add(call.transport)
    try:
        while True:
            if waiting is None:
                waiting = asyncio.ensure_future(iterator.__anext__())
            done, _ = await asyncio.wait({waiting}, timeout=SSE_KEEP_ALIVE_S)
            if not done:
                await call.write(keep_alive)
                continue
            finished, waiting = waiting, None
            try:
                part = finished.result()
            except StopAsyncIteration:
                break
            if isinstance(part, bytes):
                await call.write(part)
            else:
                await _send_file(call, part)
        await call.end_response()
    except ConnectionError:
        pass
    finally:
        endless.discard(call.transport)
        if waiting is not None:
            waiting.cancel()
            await asyncio.gather(waiting, return_exceptions=True)
        close = getattr(iterator, "aclose", None)
        if close is not None:
            await close()
    return SENT


async def _send_file(call: RequestContext, part: FilePart) -> None:
    """Have the kernel send a part of a file, as one chunk; over TLS it is read and written.

    Raises:
        ConnectionError: the client is gone.
    """
    transport = call.transport
    if transport.is_closing():
        raise ConnectionResetError(call.target)
    transport.write(b"%x\r\n%b" % (len(part.head) + part.size + part.trailer_bytes, part.head))
    sent = await asyncio.get_running_loop().sendfile(transport, part.file, part.offset, part.size)
    transport.write(part.trailer(sent) + b"\r\n")


@asynccontextmanager
async def open_websocket(call: RequestContext) -> AsyncIterator[WebSocket]:
    """Answer the upgrade; an error inside the block goes to the client as the last frame."""
    websocket = call.raw
    if not isinstance(websocket, WebSocket):
        raise Invalid(f"{call.target} is a WebSocket")
    await websocket.accept()
    try:
        yield websocket
    except ServiceError as error:
        await websocket.send_bytes(attach.encode(attach.Error(error.to_body())))
    finally:
        with suppress(RuntimeError, WebSocketDisconnect):  # it is closed already
            await websocket.close()


class MessageSocket(Protocol):
    """Either end of an attach connection: Starlette's `WebSocket`, or `wire.websocket`'s."""

    async def receive(self) -> Any:
        """Return the next message, as ASGI shows it."""

    async def send_bytes(self, data: bytes) -> None:
        """Send a binary message."""


async def messages(websocket: MessageSocket) -> AsyncIterator[bytes]:
    """Yield what the other side sends, until it closes."""
    while (message := await websocket.receive())["type"] == "websocket.receive":
        if (data := message.get("bytes")) is None:
            raise Invalid("attach frames are binary messages")
        yield data


async def frames(websocket: MessageSocket) -> AsyncIterator[attach.Frame]:
    """Decode the frames that the other side sends, until it closes."""
    async for message in messages(websocket):
        yield attach.decode(message)


@asynccontextmanager
async def listen_unix(app: Application, path: Path, mode: int = 0o600) -> AsyncIterator[None]:
    """Serve on a unix socket; a stale file is replaced, the file is removed at the end."""
    loop = asyncio.get_running_loop()
    async with protocol_factory(app, ConnectionLimit(CONNECTIONS_MAX, FIRST_REQUEST_TIMEOUT_S)) as factory:
        path.unlink(missing_ok=True)
        server = await loop.create_unix_server(factory, path, backlog=_BACKLOG)
        try:
            path.chmod(mode)
            yield
        finally:
            server.close()
            path.unlink(missing_ok=True)


@asynccontextmanager
async def listen_tcp(
    app: Application,
    host: str,
    port: int,
    context: Callable[[], ssl.SSLContext] | None = None,
) -> AsyncIterator[int]:
    """Serve on TCP and yield the port (useful with port 0), with TLS if there is a `context`.

    Strangers are in nobody's way (`wire.door`, `wire.limit`). `context` is asked for every connection, so that
    certificates and whom they are from may change. With a `ReloadingContext`, connections end when their CA is dropped.

    Raises:
        OSError: the address is taken or not ours.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.create_server((host, port), family=family, backlog=_BACKLOG) as listening:
        # Accepted sockets inherit it. Without it an answer's body waits 40 ms behind its head: findings/asyncio-*.
        listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        listening.setblocking(False)
        enable_keepalive(listening)
        files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        limit = ConnectionLimit(min(CONNECTIONS_MAX, files_max // 2), FIRST_REQUEST_TIMEOUT_S)
        async with asyncio.TaskGroup() as group, protocol_factory(app, limit) as factory:
            limit.count = lambda: len(factory.connections)

            def entered(transport: asyncio.Transport) -> None:
                limit.opened(transport)
                if isinstance(context, ReloadingContext):
                    context.track(transport)

            tasks = [
                group.create_task(Acceptor(listening, context, factory, HANDSHAKES_MAX, on_connected=entered).serve())
            ]
            if isinstance(context, ReloadingContext):
                tasks.append(group.create_task(keep_closing_distrusted(context)))
            try:
                yield listening.getsockname()[1]
            finally:
                for task in tasks:
                    task.cancel()


async def keep_closing_distrusted(context: ReloadingContext) -> None:
    """Close connections whose CA is no longer trusted, until cancelled."""
    while True:
        await asyncio.sleep(TRUST_CHECK_INTERVAL_S)
        context.close_distrusted()
