"""The members that an agent asks, ours or those of an etcd: one after the other, and never a change twice.

A member that cannot be reached, or says that it cannot serve, has done nothing: the next one is asked. If the
connection breaks after the request was sent, or etcd gives up waiting, the outcome is unknown: a read is repeated, a
change is reported as unknown. Used by `mirror` and `agent`.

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

from discovery.store.operations import DEADLINE_EXCEEDED, INTERNAL, UNAVAILABLE, RequestRefused
from discovery.wire import clock
from discovery.wire.errors import DeadlineExceeded, Internal, ServiceError, Unavailable
from discovery.wire.http.client import HttpClient

ASK_S = 2.0
"""How long one member may take to connect, or to answer a read, before the next is asked."""
PAUSE_S = 0.1
_IN_DOUBT = re.compile("timed out|leader changed|server stopped|transport|connection")
"""In what etcd says with the code of what was not done, though the change may be: it has no other sign."""
_A_READ = msgspec.json.encode({"key": b"\0"})


class _Error(msgspec.Struct):
    code: int = INTERNAL
    message: str = ""


class Upstream:
    """The members at these addresses, in `HttpClient`'s form."""

    def __init__(self, addresses: Sequence[str], tls: ssl.SSLContext | None = None) -> None:
        self._callers = [HttpClient(address, tls=tls, timeout_s=ASK_S) for address in addresses]
        self._is_guarded = tls is not None
        self._at = random.SystemRandom().randrange(len(addresses))

    @property
    def address(self) -> str:
        """Return the member that is asked first."""
        return self._callers[self._at].address

    def leave(self, address: str) -> None:
        """Ask the member after this one first, unless another request has left it already."""
        if address == self.address:
            self._at = (self._at + 1) % len(self._callers)

    async def close(self) -> None:
        """Close all connections."""
        for caller in self._callers:
            await caller.close()

    async def ask(self, path: str, body: Any, *, is_change: bool, timeout_s: float = 10.0) -> bytes:
        """Return the first answer.

        Raises:
            Refused: the store refuses it.
            Unavailable: no member could do it, and none did.
            DeadlineExceeded: a change may or may not be done.
        """
        payload = body if isinstance(body, bytes) else msgspec.json.encode(body)
        deadline_s = clock.monotonic_s() + timeout_s
        if is_change:  # a read waits for a new leader; a change that etcd sends to a dead one is in doubt after 7 s
            await self.ask("/v3/kv/range", _A_READ, is_change=False, timeout_s=timeout_s)
        while True:
            for _ in self._callers:
                asked, left_s = self.address, deadline_s - clock.monotonic_s()
                try:
                    return await self._ask_one(path, payload, min(left_s, timeout_s if is_change else ASK_S))
                except DeadlineExceeded as error:
                    if is_change or clock.monotonic_s() >= deadline_s:
                        raise
                    last: ServiceError = error
                except Unavailable as error:
                    last = error
                self.leave(asked)
                if clock.monotonic_s() >= deadline_s:
                    raise last
            await asyncio.sleep(min(PAUSE_S, max(0.0, deadline_s - clock.monotonic_s())))

    async def check_guarded(self) -> None:
        """Check that the member that is asked first lets nobody in without a certificate: jobs can reach it, too.

        Raises:
            Unavailable: it does.
        """
        if not self._is_guarded:
            return
        nobody = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        nobody.check_hostname, nobody.verify_mode = False, ssl.CERT_NONE  # it learns nothing from us
        async with HttpClient(self.address, tls=nobody, timeout_s=ASK_S) as stranger:
            try:
                status, _ = await stranger.exchange("POST", "/v3/kv/range", data=_A_READ, timeout_s=ASK_S)
            except ServiceError:
                return
        if status < 400:
            raise Unavailable("it answers whoever has no certificate, jobs too: start it with --client-cert-auth")

    async def ask_here(self, path: str, body: Any, timeout_s: float = ASK_S) -> bytes:
        """Ask the member that is asked first, and only that; raises as `ask` does."""
        return await self._ask_one(path, msgspec.json.encode(body), timeout_s)

    @asynccontextmanager
    async def stream(self, path: str, body: Any) -> AsyncIterator[AsyncIterator[bytes]]:
        """Open a stream at the member that is asked first; raises `ServiceError`."""
        async with self._callers[self._at].stream("POST", path, body=body) as parts:
            yield parts

    async def _ask_one(self, path: str, payload: bytes, timeout_s: float) -> bytes:
        caller = self._callers[self._at]
        status, raw = await caller.exchange("POST", path, data=payload, timeout_s=max(timeout_s, 0.001))
        if status < 400:
            return raw
        try:
            error = msgspec.json.decode(raw, type=_Error)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            raise Internal(f"{caller.address}{path} answered {status}: {raw[:200]!r}") from None
        if error.code == DEADLINE_EXCEEDED or (status >= 500 and _IN_DOUBT.search(error.message)):
            raise DeadlineExceeded(error.message, hint="the change may be done: read, then decide")
        if error.code == UNAVAILABLE:
            raise Unavailable(f"{caller.address}: {error.message}")
        raise RequestRefused(error.code, error.message.removeprefix("etcdserver: "))
