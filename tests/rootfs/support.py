"""Shared helpers for the tests in tests/rootfs."""

import asyncio
import hashlib
import os
from collections.abc import AsyncIterator, Awaitable, Callable

from starlette.requests import Request
from starlette.responses import Response, StreamingResponse

CONTENT = os.urandom(3_000_000)
DIGEST = "sha256:" + hashlib.sha256(CONTENT).hexdigest()
BlobHandler = Callable[[Request], Awaitable[Response]]


class BlobServer:
    """An HTTP server whose `handler` selects the response."""

    def __init__(self) -> None:
        self.requests: list[str] = []
        self.handler: BlobHandler = self.send_complete
        self.port = 0

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}/blob"

    async def handle(self, request: Request) -> Response:
        self.requests.append(request.url.path)
        return await self.handler(request)

    async def send_complete(self, request: Request) -> Response:
        return Response(CONTENT)

    async def send_interrupted(self, request: Request) -> Response:
        async def chunk() -> AsyncIterator[bytes]:
            yield CONTENT[:100_000]
            request.scope["state"]["transport"].abort()

        return StreamingResponse(chunk(), headers={"Content-Length": str(len(CONTENT))})

    async def send_resumable(self, request: Request) -> Response:
        """Close the connection after every 100 kB, and support range requests."""
        offset_bytes = int(request.headers.get("Range", "bytes=0-")[6:-1])

        async def chunk() -> AsyncIterator[bytes]:
            yield CONTENT[offset_bytes : offset_bytes + 100_000]
            request.scope["state"]["transport"].close()

        headers = {"Content-Length": str(len(CONTENT) - offset_bytes), "Accept-Ranges": "bytes"}
        return StreamingResponse(chunk(), 206 if offset_bytes else 200, headers)

    async def fail_once(self, request: Request) -> Response:
        return Response(status_code=503) if len(self.requests) == 1 else await self.send_complete(request)

    async def send_endless(self, request: Request) -> Response:
        async def chunks() -> AsyncIterator[bytes]:
            while True:
                yield bytes(100_000)
                await asyncio.sleep(0)  # Yield, so that the event loop notices the client's disconnect.

        return StreamingResponse(chunks())

    async def send_not_found(self, request: Request) -> Response:
        return Response(status_code=404)

    async def send_corrupt(self, request: Request) -> Response:
        return Response(CONTENT[::-1])

    async def send_unavailable(self, request: Request) -> Response:
        return Response(status_code=503)

    async def send_redirect(self, request: Request) -> Response:
        return Response(status_code=302, headers={"Location": "http://127.0.0.1:1/"})
