"""Send requests to store or etcd members with failover, without ever applying a write twice.

If a member is unreachable or reports that it is unavailable, it has applied nothing, so the next member is tried. If
the connection breaks after the request was sent, or etcd times out, the outcome is unknown. A read is then retried.
A write raises `DeadlineExceeded`.

Source: etcd 3.4 and 3.5, `api/v3rpc/rpctypes/error.go`.
"""

from __future__ import annotations

import asyncio
import random
import re
import ssl
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

import msgspec

from discovery import clock
from discovery.store.operations import DEADLINE_EXCEEDED, INTERNAL, UNAVAILABLE, RequestRefused
from discovery.wire.errors import DeadlineExceeded, Internal, ServiceError, Unavailable
from discovery.wire.http.client import HttpClient

ATTEMPT_TIMEOUT_S = 2.0
"""How long one member may take to connect or to serve a read before the next is tried."""
RETRY_DELAY_S = 0.1
_UNKNOWN_OUTCOME_PATTERN = re.compile("timed out|leader changed|server stopped|transport|connection")
"""Matches etcd errors after which a write may have been applied. Only the text distinguishes them, not the code."""
_PROBE_BODY = msgspec.json.encode({"key": b"\0"})


class _GatewayErrorBody(msgspec.Struct):
    code: int = INTERNAL
    message: str = ""


class Upstream:
    """A failover client for a list of members. Addresses use the format of `HttpClient`."""

    def __init__(self, addresses: Sequence[str], tls: ssl.SSLContext | None = None) -> None:
        self._clients = [HttpClient(address, tls=tls, timeout_s=ATTEMPT_TIMEOUT_S) for address in addresses]
        self._uses_tls = tls is not None
        self._current_index = random.SystemRandom().randrange(len(addresses))

    @property
    def address(self) -> str:
        """Return the address of the current member, which is tried first."""
        return self._clients[self._current_index].address

    def fail_over(self, address: str) -> None:
        """Switch from the member at `address` to the next one, unless another request already did."""
        if address == self.address:
            self._current_index = (self._current_index + 1) % len(self._clients)

    async def close(self) -> None:
        """Close all connections."""
        for client in self._clients:
            await client.close()

    async def request(self, path: str, body: Any, *, is_write: bool, timeout_s: float = 10.0) -> bytes:
        """Try the members in order and return the body of the first successful response.

        Raises:
            RequestRefused: The store rejected the request.
            Unavailable: No member could serve the request, and nothing was applied.
            DeadlineExceeded: A write may or may not have been applied.
        """
        payload = body if isinstance(body, bytes) else msgspec.json.encode(body)
        deadline_s = clock.monotonic_s() + timeout_s
        # Read first, because a read waits for a new leader. If etcd forwards a write to a dead leader, it times out
        # after 7 s with an unknown outcome.
        if is_write:
            await self.request("/v3/kv/range", _PROBE_BODY, is_write=False, timeout_s=timeout_s)
        while True:
            for _ in self._clients:
                address, remaining_s = self.address, deadline_s - clock.monotonic_s()
                try:
                    return await self._send(
                        path, payload, min(remaining_s, timeout_s if is_write else ATTEMPT_TIMEOUT_S)
                    )
                except DeadlineExceeded as error:
                    if is_write or clock.monotonic_s() >= deadline_s:
                        raise
                    last_error: ServiceError = error
                except Unavailable as error:
                    last_error = error
                self.fail_over(address)
                if clock.monotonic_s() >= deadline_s:
                    raise last_error
            await asyncio.sleep(min(RETRY_DELAY_S, max(0.0, deadline_s - clock.monotonic_s())))

    async def check_client_auth(self) -> None:
        """Verify that the current member requires client certificates, because jobs can reach it too.

        Raises:
            Unavailable: The member served a request without a certificate.
        """
        if not self._uses_tls:
            return
        anonymous_tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        anonymous_tls.check_hostname, anonymous_tls.verify_mode = False, ssl.CERT_NONE  # No secrets are sent.
        async with HttpClient(self.address, tls=anonymous_tls, timeout_s=ATTEMPT_TIMEOUT_S) as client:
            try:
                status, _ = await client.exchange("POST", "/v3/kv/range", data=_PROBE_BODY, timeout_s=ATTEMPT_TIMEOUT_S)
            except ServiceError:
                return
        if status < 400:
            raise Unavailable(
                "the member accepts clients without a certificate, including jobs; start it with --client-cert-auth"
            )

    async def request_current(self, path: str, body: Any, timeout_s: float = ATTEMPT_TIMEOUT_S) -> bytes:
        """Send a request to the current member only. Errors are the same as for `request`."""
        return await self._send(path, msgspec.json.encode(body), timeout_s)

    @asynccontextmanager
    async def stream(self, path: str, body: Any) -> AsyncIterator[AsyncIterator[bytes]]:
        """Open a streaming request to the current member. Raise `ServiceError` on failure."""
        async with self._clients[self._current_index].stream("POST", path, body=body) as chunks:
            yield chunks

    async def _send(self, path: str, payload: bytes, timeout_s: float) -> bytes:
        client = self._clients[self._current_index]
        status, raw = await client.exchange("POST", path, data=payload, timeout_s=max(timeout_s, 0.001))
        if status < 400:
            return raw
        try:
            error = msgspec.json.decode(raw, type=_GatewayErrorBody)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            raise Internal(f"{client.address}{path} returned {status}: {raw[:200]!r}") from None
        if error.code == DEADLINE_EXCEEDED or (status >= 500 and _UNKNOWN_OUTCOME_PATTERN.search(error.message)):
            raise DeadlineExceeded(error.message, hint="the write may have been applied; read the key before retrying")
        if error.code == UNAVAILABLE:
            raise Unavailable(f"{client.address}: {error.message}")
        raise RequestRefused(error.code, error.message.removeprefix("etcdserver: "))
