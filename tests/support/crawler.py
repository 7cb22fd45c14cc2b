"""Call every endpoint of the controller with one key, and find the markers in all that it returns."""

from __future__ import annotations

import asyncio
import base64
import re
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from urllib.parse import urlencode

from controller.server.api.app import ENDPOINTS
from controller.server.api.routing import ApiEndpoint
from tests.controller.server.api.access import fill_path, name_of, request_body

MARKER = re.compile(rb"(?i)secret[_]([a-z]+)[_]end")
_FLAGS = {"all": "1", "logs": "1", "secrets": "1", "usage": "1", "host_names": "1", "volumes": "1", "since": "0"}
_LAST_ENDPOINTS = ("DELETE /apps/{app}", "DELETE /me/token")
_WEBSOCKET_HEADERS = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: "
_SILENCE_S = {"json": 90.0, "sse": 1.5, "websocket": 1.5}
Connect = Callable[[], Awaitable[tuple[asyncio.StreamReader, asyncio.StreamWriter]]]


def marker(place: str) -> str:
    """Return the text to plant in a place, whose name has only letters."""
    return f"SECRET_{place}_END"


def places_in(content: bytes | str) -> set[str]:
    """Return the places whose markers appear in some output."""
    return {name.decode().lower() for name in MARKER.findall(content.encode() if isinstance(content, str) else content)}


def _targets(endpoint: ApiEndpoint, objects: Sequence[Mapping[str, str]]) -> Iterator[str]:
    for params in objects:
        path, selectors = fill_path(endpoint.path, dict(params)), {**params, "staged": params["release"]}
        for values in ({}, _FLAGS, {**_FLAGS, **selectors}):
            yield f"{path}?{urlencode({name: values[name] for name in endpoint.query if name in values})}"


async def _send(connect: Connect, head: str, body: bytes, silence_s: float) -> bytes:
    reader, writer = await connect()
    reply = bytearray()
    with closing(writer), suppress(TimeoutError, ConnectionError):
        writer.write(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)
        async with asyncio.timeout(4 * silence_s):  # A stream need not end.
            while chunk := await asyncio.wait_for(reader.read(2**16), silence_s):
                reply += chunk
    return bytes(reply)


async def crawl(
    connect: Connect, host: str, key: str, objects: Sequence[Mapping[str, str]], *, writes: bool
) -> dict[str, bytes]:
    """Return the replies by request. Each endpoint is called for each of `objects`, which fill in its parameters.

    With `writes`, the reads are repeated after the writes, and the last requests delete the app and the key.
    """
    reads = [endpoint for endpoint in ENDPOINTS if endpoint.method == "GET"]
    others = [endpoint for endpoint in ENDPOINTS if endpoint not in reads and name_of(endpoint) not in _LAST_ENDPOINTS]
    last = [endpoint for name in _LAST_ENDPOINTS for endpoint in ENDPOINTS if name_of(endpoint) == name]
    replies, login = dict[str, bytes](), base64.b64encode(f":{key}".encode()).decode()
    for endpoint in [*reads, *others, *reads, *last] if writes else reads:
        upgrade = f"{_WEBSOCKET_HEADERS}{'A' * 22}==" if endpoint.kind == "websocket" else "Connection: close"
        for target in dict.fromkeys(_targets(endpoint, objects)):
            request = f"{endpoint.method} {target}"
            head = f"{request} HTTP/1.1\r\nHost: {host}\r\nAuthorization: Basic {login}\r\n{upgrade}\r\n"
            reply = await _send(connect, head, request_body(endpoint), _SILENCE_S[endpoint.kind])
            assert not reply.startswith(b"HTTP/1.1 500"), (request, reply)
            replies[request] = replies.get(request, b"") + reply
    return replies


def requests_by_place(replies: Mapping[str, bytes]) -> dict[str, str]:
    """Return one request that revealed each marker."""
    return {place: request for request, reply in replies.items() for place in places_in(reply)}
