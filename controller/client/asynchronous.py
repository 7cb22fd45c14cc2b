"""The controller's client for programs that run on asyncio.

Errors from the controller are raised as the same class. An address of the form `https://NAME.discoverd` is resolved
through SRV records. Credentials are sent only to an instance whose certificate names that service.
"""

from __future__ import annotations

import asyncio
import copy
import random
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from contextlib import aclosing, asynccontextmanager
from typing import TYPE_CHECKING, Self, TypeVar
from urllib.parse import urlsplit

import msgspec

from controller.client.lock_wait import LOCK_TIMEOUT_S, LockWait
from controller.model.api_version import API_VERSION, API_VERSION_HEADER
from controller.model.endpoints.base import JsonCall, StreamCall, WebSocketCall
from controller.model.endpoints.meta import PING
from controller.model.errors import DeploymentInProgress
from discovery import clock
from discovery.client import resolve, service_of
from discovery.wire.errors import Internal, Unavailable
from discovery.wire.fields import DECODE_ERRORS
from discovery.wire.http.client import HttpClient
from discovery.wire.tls.services import ServicePeer

if TYPE_CHECKING:
    from discovery.wire.attach.websocket import ClientWebSocket

T = TypeVar("T")
CONNECT_TIMEOUT_S = 30.0
PING_TIMEOUT_S = 3.0
RETRY_DELAY_S = 0.1


class _ControllerInstances:
    """The connections to the instances behind an address, and the choice among them."""

    def __init__(self, address: str, key: str, peer: ServicePeer | None, ping_valid_s: float) -> None:
        self._address = address
        self._key = key
        self._peer = peer
        self._ping_valid_s = ping_valid_s
        self._clients: dict[str, HttpClient] = {}
        self._preferred_address = ""
        self._valid_until_s = 0.0

    async def close(self) -> None:
        for http in self._clients.values():
            await http.close()

    def forget_preference(self) -> None:
        self._preferred_address, self._valid_until_s = "", 0.0

    async def choose(self, timeout_s: float) -> HttpClient:
        """Return a client for an instance that responds to a ping, preferring the last one. Raises `Unavailable`.

        The ping is needed because an instance on a failed node stays registered for about 15 seconds.
        """
        if not (service := service_of(self._address)):
            return self._client_at(self._address)
        if clock.monotonic_s() < self._valid_until_s:
            return self._client_at(self._preferred_address)
        deadline_s, ping = clock.monotonic_s() + timeout_s, PING()
        reason = f"service {service} has no instance"
        while instances := await resolve(service):
            addresses = [f"{urlsplit(self._address).scheme}://{host}:{port}" for host, port in instances]
            random.shuffle(addresses)
            for address in sorted(addresses, key=lambda address: address != self._preferred_address):
                http = self._client_at(address)
                try:
                    await http.request(ping.method, ping.path, timeout_s=PING_TIMEOUT_S)
                except Unavailable:
                    reason = "none answers a ping"
                    continue
                self._preferred_address, self._valid_until_s = address, clock.monotonic_s() + self._ping_valid_s
                return http
            if clock.monotonic_s() >= deadline_s:
                break
            await asyncio.sleep(RETRY_DELAY_S)
        raise Unavailable(
            f"no controller is reachable: {reason}", hint="try again shortly, or run `hostd doctor` on a node"
        )

    def _client_at(self, address: str) -> HttpClient:
        if address not in self._clients:
            self._clients[address] = HttpClient(address, key=self._key, peer=self._peer)
        return self._clients[address]


class ControllerClient:
    """A client of the controller at `address`. It can be shared between tasks.

    Args:
        address: The URL of one controller, or of the service.
        key: The cluster key or a token. Without one, `with_headers` can add credentials.
        peer: The service whose certificate the controller must present.
        connect_timeout_s: How long to repeat the search for a responsive instance.
        ping_valid_s: How long an instance that has answered is used without another lookup and ping.
        lock_timeout_s: How long to repeat a request while its app is busy.
        report_wait: Receives a line that names what such a request waits for.
    """

    def __init__(
        self,
        address: str,
        key: str = "",
        *,
        peer: ServicePeer | None = None,
        connect_timeout_s: float = CONNECT_TIMEOUT_S,
        ping_valid_s: float = 0.0,
        lock_timeout_s: float = LOCK_TIMEOUT_S,
        report_wait: Callable[[str], object] | None = None,
    ) -> None:
        self.address = address
        self._headers = {API_VERSION_HEADER: str(API_VERSION)}
        self._instances = _ControllerInstances(address, key, peer, ping_valid_s)
        self._connect_timeout_s = connect_timeout_s
        self._lock_timeout_s = lock_timeout_s
        self._report_wait = report_wait

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._instances.close()

    def with_headers(self, headers: Mapping[str, str]) -> Self:
        """Return a client that adds `headers` to every request. It shares this client's connections."""
        client = copy.copy(self)
        client._headers = self._headers | dict(headers)
        return client

    async def send(self, call: JsonCall[T], *, timeout_s: float | None = None) -> T:
        """Send a request and return its response. Wait while its app is busy. `timeout_s` is for each attempt."""
        wait = LockWait(self._lock_timeout_s, self._report_wait)
        while True:
            try:
                return await self._send_once(call, timeout_s)
            except DeploymentInProgress as refusal:
                await asyncio.sleep(wait.delay_s(refusal))

    async def _send_once(self, call: JsonCall[T], timeout_s: float | None) -> T:
        async with self._connection() as http:
            raw = await http.request(call.method, call.path, body=call.body, query=call.query, timeout_s=timeout_s)
        try:
            return call.decode(raw)
        except DECODE_ERRORS as error:
            raise Internal(
                f"cannot decode the response to {call.method} {call.path}: {error}",
                hint="check that the client and the server run the same version",
            ) from error

    async def stream(
        self, call: StreamCall[T], *, upload: bytes | AsyncIterator[bytes] = b""
    ) -> AsyncGenerator[T, None]:
        """Yield the events of a stream. `upload` is for an endpoint that reads a raw body."""
        data = upload if call.body is None else msgspec.json.encode(call.body)
        async with self._connection() as http:
            events = http.events(call.path, call.result_type, call.query, method=call.method, data=data)
            async with aclosing(events):
                async for event in events:
                    yield event

    @asynccontextmanager
    async def websocket(self, call: WebSocketCall) -> AsyncIterator[ClientWebSocket]:
        """Open a WebSocket."""
        async with self._connection() as http, http.websocket(call.path, call.query) as websocket:
            yield websocket

    @asynccontextmanager
    async def _connection(self) -> AsyncIterator[HttpClient]:
        """Yield a client for one instance. If that instance turns out to be unavailable, stop preferring it."""
        http = await self._instances.choose(self._connect_timeout_s)
        try:
            yield http.with_headers(self._headers)
        except Unavailable:
            self._instances.forget_preference()
            raise
