"""Requests to other members, matched to their responses by ID."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from discovery.raft.transport.messages import Message, RpcCall, RpcRequest, RpcResponse, RpcResult

ResultCallback = Callable[[RpcResult | None], None]


class RpcClient:
    """Tracks pending requests. `send` queues a message for a member and returns whether it could."""

    def __init__(self, send: Callable[[str, Message], bool]) -> None:
        self._send = send
        self._pending: dict[int, tuple[str, ResultCallback]] = {}
        self._last_id = 0

    def __len__(self) -> int:
        return len(self._pending)

    def send(self, id: str, request: RpcCall, callback: ResultCallback) -> int:
        """Send a request and return its ID, or 0 if it could not be sent.

        `callback` receives the result, or `None` if the connection closes first.
        """
        self._last_id += 1
        if not self._send(id, RpcRequest(self._last_id, request)):
            return 0
        self._pending[self._last_id] = (id, callback)
        return self._last_id

    async def call(self, id: str, request: RpcCall, timeout_s: float) -> RpcResult | None:
        """Send a request and wait for its result. Return `None` on a timeout or a connection failure."""
        future: asyncio.Future[RpcResult | None] = asyncio.get_running_loop().create_future()
        request_id = self.send(id, request, lambda result: None if future.done() else future.set_result(result))
        if not request_id:
            return None
        try:
            async with asyncio.timeout(timeout_s):
                return await future
        except TimeoutError:
            return None
        finally:
            self.cancel(request_id)

    def cancel(self, request_id: int) -> None:
        """Stop waiting for the response to a request."""
        self._pending.pop(request_id, None)

    def handle_response(self, response: RpcResponse) -> None:
        """Pass a response to the callback of its request."""
        if pending := self._pending.pop(response.id, None):
            pending[1](response.result)

    def on_disconnected(self, id: str) -> None:
        """Complete all requests to a disconnected member with `None`."""
        for request_id in [request_id for request_id, (peer, _) in self._pending.items() if peer == id]:
            self._pending.pop(request_id)[1](None)
