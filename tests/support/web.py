"""Plain HTTP for tests: a client with one connection a request, and a server that is one function."""

from __future__ import annotations

import asyncio
import json
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any
from urllib.parse import urlencode, urljoin, urlsplit

from starlette.requests import HTTPConnection, Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from discovery.wire.http import server as serve
from discovery.wire.http.client import HttpResponse

DEADLINE_S = 60.0
INSECURE_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
"""For whoever does not ask who the server is."""
INSECURE_TLS.check_hostname, INSECURE_TLS.verify_mode = False, ssl.CERT_NONE


class Reply:
    """What came back."""

    def __init__(self, answer: HttpResponse, writer: asyncio.StreamWriter) -> None:
        self.status = answer.status
        self.headers = {name.decode(): value.decode("latin-1") for name, value in answer.headers.items()}
        self._parts = aiter(answer)
        self._writer = writer
        self._held = b""

    async def read(self) -> bytes:
        held, self._held = self._held, b""
        return held + b"".join([part async for part in self._parts])

    async def text(self) -> str:
        return (await self.read()).decode()

    async def json(self) -> Any:
        return json.loads(await self.read())

    async def until(self, mark: bytes, timeout_s: float = DEADLINE_S) -> bytes:
        """Return what comes up to a mark, or to the end."""
        async with asyncio.timeout(timeout_s):
            while mark not in self._held and (part := await anext(self._parts, b"")):
                self._held += part
        found, there, self._held = self._held.partition(mark)
        return found + there

    async def line(self, timeout_s: float = DEADLINE_S) -> bytes:
        return await self.until(b"\n", timeout_s)

    def close(self) -> None:
        """Hang up."""
        self._writer.transport.abort()


class Session:
    """Asks one server (`base`, or a unix socket), or any by its whole URL."""

    def __init__(self, base: str = "", *, unix: str = "", tls: ssl.SSLContext | None = None, **headers: str) -> None:
        self._base = base or ("http://unix" if unix else "")
        self._unix = unix
        self._tls = tls
        self._headers = headers

    def get(self, url: str, **more: Any) -> AbstractAsyncContextManager[Reply]:
        return self.request("GET", url, **more)

    def post(
        self, url: str, data: bytes | AsyncIterator[bytes] = b"", **more: Any
    ) -> AbstractAsyncContextManager[Reply]:
        return self.request("POST", url, data, **more)

    @asynccontextmanager
    async def request(
        self,
        method: str,
        url: str,
        data: bytes | AsyncIterator[bytes] = b"",
        headers: Mapping[str, str] = {},
        params: Mapping[str, str] = {},
    ) -> AsyncIterator[Reply]:
        parts = urlsplit(urljoin(self._base, url))
        target = (parts.path or "/") + ("?" + (parts.query or urlencode(params)) if parts.query or params else "")
        length = {"Content-Length": str(len(data))} if isinstance(data, bytes) else {"Transfer-Encoding": "chunked"}
        fields = {"Host": parts.netloc} | length | self._headers | dict(headers)
        if self._unix:
            reader, writer = await asyncio.open_unix_connection(self._unix)
        else:
            tls = (self._tls or True) if parts.scheme == "https" else None
            port = parts.port or (443 if tls else 80)
            reader, writer = await asyncio.open_connection(parts.hostname, port, ssl=tls)
        answer = HttpResponse(reader)
        try:
            lines = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
            writer.write(f"{method} {target} HTTP/1.1\r\n{lines}\r\n".encode())
            sending = asyncio.ensure_future(_send(writer, data))
            async with asyncio.timeout(DEADLINE_S):
                await answer.read_head()
            yield Reply(answer, writer)
            sending.cancel()
        finally:
            writer.close()


async def _send(writer: asyncio.StreamWriter, data: bytes | AsyncIterator[bytes]) -> None:
    if isinstance(data, bytes):
        writer.write(data)
        return
    async for part in data:
        writer.write(b"%x\r\n%b\r\n" % (len(part), part))
        await writer.drain()
    writer.write(b"0\r\n\r\n")


Handler = Callable[[Any], Awaitable[Response]]
"""Takes Starlette's `Request`; for a WebSocket that it refuses, an `HTTPConnection`."""


class _Everything(serve.Application):
    def __init__(self, handler: Handler) -> None:
        super().__init__([])
        self._handler = handler

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        asked = Request(scope, receive, send) if scope["type"] == "http" else HTTPConnection(scope)
        await (await self._handler(asked))(scope, receive, send)


@asynccontextmanager
async def serving(handler: Handler, port: int = 0, tls: ssl.SSLContext | None = None) -> AsyncIterator[int]:
    """Have all requests answered by a function; yield the port."""
    context = None if tls is None else (lambda: tls)
    async with serve.listen_tcp(_Everything(handler), "127.0.0.1", port, context=context) as bound:
        yield bound
