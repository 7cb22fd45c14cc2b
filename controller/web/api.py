"""Call the controller's API on behalf of a browser."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import aclosing, asynccontextmanager
from typing import Any, LiteralString, TypeVar
from urllib.parse import quote, urlsplit

from controller.client import PING_TIMEOUT_S, service_of
from controller.server.changes.appconfig.creation import ControllerAccess
from discovery import clock
from discovery.client import resolve
from discovery.wire.attach.websocket import ClientWebSocket
from discovery.wire.errors import Invalid, Unavailable
from discovery.wire.http.client import HttpClient
from discovery.wire.tls.services import ServicePeer

T = TypeVar("T")
SEGMENT_LENGTH_MAX = 512
PING_VALID_S = 1.0


def fill_path(template: str, *segments: object) -> str:
    """Replace each `{}` with one quoted path segment. Raises `Invalid` for a value that would change the path."""
    for text in map(str, segments):
        if text in ("", ".", "..") or len(text) > SEGMENT_LENGTH_MAX or not text.isprintable():
            raise Invalid(f"{text[:60]!r} is not a valid name")
    return template.format(*(quote(str(segment), safe="") for segment in segments))


class ControllerPool:
    """Connections to the controllers, which all sessions share. They carry no credentials of their own."""

    def __init__(self, address: str, peer: ServicePeer | None) -> None:
        self._address = address
        self.peer = peer
        self._clients: dict[str, HttpClient] = {}
        self._current = ""
        self._valid_until_s = 0.0

    async def close(self) -> None:
        await asyncio.gather(*(client.close() for client in self._clients.values()))

    async def client(self) -> HttpClient:
        """Return a client for a controller that has just answered a ping. Raises `Unavailable`."""
        if not (service := service_of(self._address)):
            return self._client_at(self._address)
        if clock.monotonic_s() < self._valid_until_s:
            return self._client_at(self._current)
        addresses = [f"{urlsplit(self._address).scheme}://{host}:{port}" for host, port in await resolve(service)]
        random.shuffle(addresses)
        # An instance on a failed node stays registered for about 15 seconds.
        for address in sorted(addresses, key=lambda address: address != self._current):
            try:
                await self._client_at(address).request("GET", "/ping", timeout_s=PING_TIMEOUT_S)
            except Unavailable:
                continue
            self._current, self._valid_until_s = address, clock.monotonic_s() + PING_VALID_S
            return self._client_at(address)
        raise Unavailable("no controller is reachable", hint="try again shortly, or run `hostd doctor` on a node")

    def _client_at(self, address: str) -> HttpClient:
        if address not in self._clients:
            self._clients[address] = HttpClient(address, peer=self.peer)
        return self._clients[address]


class SessionApi:
    """The controller's API with one user's credentials. Every method raises the controller's errors.

    A path is a literal with a `{}` for each of `segments`, so that input can never select another endpoint.
    """

    def __init__(self, pool: ControllerPool, headers: Mapping[str, str]) -> None:
        self._pool = pool
        self._headers = headers

    async def http(self) -> HttpClient:
        """Return the underlying client. It must not be closed."""
        return (await self._pool.client()).with_headers(self._headers)

    async def delegate(self) -> ControllerAccess:
        """Return what a child process needs to send requests as this user."""
        assert self._pool.peer is not None
        url, ca_file = (await self._pool.client()).address, str(self._pool.peer.files.ca_file)
        return ControllerAccess(url=url, ca_file=ca_file, headers=dict(self._headers))

    async def get(
        self, path: LiteralString, *segments: object, into: type[T], query: dict[str, str] | None = None
    ) -> T:
        return await self.call("GET", path, *segments, into=into, query=query)

    async def call(
        self,
        method: str,
        path: LiteralString,
        *segments: object,
        into: type[T],
        body: Any = None,
        query: dict[str, str] | None = None,
        timeout_s: float | None = None,
    ) -> T:
        """Send a request and decode the response."""
        target = fill_path(path, *segments)
        return await (await self.http()).request(method, target, into=into, body=body, query=query, timeout_s=timeout_s)

    async def send(
        self, method: str, path: LiteralString, *segments: object, body: Any = None, query: dict[str, str] | None = None
    ) -> None:
        """Send a request and discard the response."""
        await (await self.http()).request(method, fill_path(path, *segments), body=body, query=query)

    async def events(
        self,
        path: LiteralString,
        *segments: object,
        into: type[T],
        query: dict[str, str] | None = None,
        method: str = "GET",
        data: bytes = b"",
    ) -> AsyncGenerator[T, None]:
        """Yield the events of a stream. The controller ends it when the session is revoked."""
        http = await self.http()
        async with aclosing(http.events(fill_path(path, *segments), into, query, method=method, data=data)) as events:
            async for event in events:
                yield event

    @asynccontextmanager
    async def websocket(
        self, path: LiteralString, *segments: object, query: dict[str, str] | None = None
    ) -> AsyncIterator[ClientWebSocket]:
        async with (await self.http()).websocket(fill_path(path, *segments), query) as websocket:
            yield websocket
