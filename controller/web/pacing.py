"""Bound the load that open pages put on the controller.

One change makes every open page ask for an update. Sessions take turns at a fixed rate, so the load does not grow
with the number of pages; updates arrive later instead. Pages of one session with the same URL share one update.
Nothing is shared between sessions.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from starlette.responses import Response

from discovery import clock
from discovery.wire.errors import Unavailable

UPDATE_INTERVAL_S = 0.25
SESSION_STREAMS_MAX = 128


@dataclass
class _OpenSession:
    stream_count: int = 0
    waiting_count: int = 0
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    updates: dict[str, tuple[int, Response]] = field(default_factory=dict)
    """By URL, the sequence number at which the latest update started, and its result."""


class UpdatePacer:
    """Paces the sessions that have an open stream. An unauthenticated client therefore cannot occupy a turn."""

    def __init__(self) -> None:
        self._sessions: dict[str, _OpenSession] = {}
        self._sequence = itertools.count()
        self._turn = asyncio.Lock()
        self._next_turn_s = 0.0

    @contextmanager
    def open_stream(self, token: str) -> Iterator[None]:
        """Count a stream of an authenticated session. Raises `Unavailable` if it has too many."""
        session = self._sessions.setdefault(token, _OpenSession())
        if session.stream_count >= SESSION_STREAMS_MAX:
            raise Unavailable("this session has too many open pages", hint="close some of them")
        session.stream_count += 1
        try:
            yield
        finally:
            session.stream_count -= 1
            if not session.stream_count:
                del self._sessions[token]

    async def update(self, token: str, url: str, render: Callable[[], Awaitable[Response]]) -> Response:
        """Return the result of a call of `render` that started after this call."""
        if (session := self._sessions.get(token)) is None:
            return await render()
        arrival = next(self._sequence)
        session.waiting_count += 1
        try:
            async with session.lock:
                if url not in session.updates or session.updates[url][0] < arrival:
                    async with self._turn:
                        await asyncio.sleep(self._next_turn_s - clock.monotonic_s())
                        self._next_turn_s = clock.monotonic_s() + UPDATE_INTERVAL_S
                    # Requests are served in order of arrival, so none that waits can use an older result.
                    session.updates = {key: update for key, update in session.updates.items() if update[0] > arrival}
                    session.updates[url] = (next(self._sequence), await render())
                response = session.updates[url][1]
                return Response(response.body, response.status_code, response.headers)
        finally:
            session.waiting_count -= 1
            if not session.waiting_count:
                session.updates.clear()
