"""A real HAProxy in front of an app that responds with the request's headers."""

from __future__ import annotations

import asyncio
import http.client
import json
import socket
from collections.abc import AsyncIterator
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Any

import pytest

from discovery.types import Instance
from router.haproxy.process import Haproxy
from router.table import build_table
from router.types import Route
from router.validation import validate_route
from tests.support.web import INSECURE_TLS


@dataclass(frozen=True)
class EdgeResponse:
    status: int
    headers: dict[str, str]
    text: str

    @property
    def forwarded(self) -> dict[str, str]:
        """The request headers that the app received."""
        assert self.status == 200, self
        return dict(json.loads(self.text))


@dataclass
class EdgeUnderTest:
    """A HAProxy in front of an app that responds with the request's headers."""

    haproxy: Haproxy
    app: Instance

    async def serve(self, *routes: Route, **options: Any) -> None:
        await self.haproxy.apply(build_table(map(validate_route, routes), {"web": [self.app]}, **options))

    async def send(
        self, host: str, target: str = "/", *headers: str, source: str = "127.0.0.1", is_tls: bool = False
    ) -> EdgeResponse:
        """Send a request exactly as given. HTTP clients would normalize it."""

        def exchange() -> EdgeResponse:
            settings = self.haproxy.settings
            address = "::1" if ":" in source else "127.0.0.1", settings.https_port if is_tls else settings.http_port
            sock = socket.create_connection(address, 20, (source, 0))
            with INSECURE_TLS.wrap_socket(sock) if is_tls else sock as stream:
                stream.sendall("\r\n".join((f"GET {target} HTTP/1.1", f"Host: {host}", *headers, "", "")).encode())
                with http.client.HTTPResponse(stream) as response:
                    response.begin()
                    fields = {name.lower(): value for name, value in response.getheaders()}
                    return EdgeResponse(response.status, fields, response.read().decode())

        return await asyncio.to_thread(exchange)

    async def status(self, host: str, target: str = "/", *headers: str, source: str = "127.0.0.1") -> int:
        return (await self.send(host, target, *headers, source=source)).status


@pytest.fixture
async def edge(haproxy: Haproxy) -> AsyncIterator[EdgeUnderTest]:
    async def echo_headers(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(asyncio.IncompleteReadError):
            lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().splitlines()[1:]
            body = json.dumps([line.split(": ", 1) for line in lines]).encode()
            writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))

    async with await asyncio.start_server(echo_headers, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        yield EdgeUnderTest(haproxy, Instance(id="web", service="web", host="127.0.0.1", port=port))
