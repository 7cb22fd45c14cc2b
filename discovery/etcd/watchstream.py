"""One `/v3/watch` stream: read create and cancel requests, and produce JSON lines of events.

Many watches may share a stream. The request body is a sequence of JSON messages and may stay open. The content and
timing of the replies match etcd 3.4.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field

import msgspec

from discovery import clock
from discovery.etcd import requests
from discovery.etcd.access import Role
from discovery.etcd.jsonstream import JsonSplitter
from discovery.etcd.requests import Json
from discovery.store.operations import INVALID_ARGUMENT, KeyEvent, RequestRefused
from discovery.store.state import KeyValueState
from discovery.store.watches import Watch, WatchRegistry

PROGRESS_INTERVAL_S = 60.0
"""How long a watch with `progress_notify` may be idle before it is sent the current revision."""
FRAGMENT_BYTES = 1024 * 1024
WATCHES_MAX = 10_000

_NO_WATCH_ID = -1


@dataclass
class _ActiveWatch:
    request: requests.WatchCreateJson
    watch: Watch
    last_sent_s: float = field(default_factory=clock.monotonic_s)


class EventLineCache:
    """Caches the encoded lines of the latest event, so that many streams can share one encoding."""

    def __init__(self) -> None:
        self._event: KeyEvent | None = None
        self._cache: dict[tuple[bytes, int, bool], bytes] = {}

    def line(self, event: KeyEvent, id: int, header: Callable[[int | None], Json], *, include_previous: bool) -> bytes:
        """Return the line that reports `event` to the watch with this ID."""
        if event is not self._event:
            self._event = event
            self._cache.clear()
        head = header(None)
        key = bytes(head["header"]), id, include_previous
        if (line := self._cache.get(key)) is None:
            encoded = {"events": [requests.encode_event(event, include_previous=include_previous)]}
            line = self._cache[key] = _encode_line(head | _watch_id_field(id) | encoded)
        return line


class WatchStream:
    """The watches of one stream. `header` returns the reply header for a revision (`None`: current, 0: omitted)."""

    def __init__(
        self,
        watches: WatchRegistry,
        state: KeyValueState,
        role: Role,
        header: Callable[[int | None], Json],
        line_cache: EventLineCache,
    ) -> None:
        self._watches = watches
        self._state = state
        self._role = role
        self._header = header
        self._line_cache = line_cache
        self._messages: deque[requests.WatchJson] = deque()
        self._active_watches: dict[int, _ActiveWatch] = {}
        self._next_id = 0
        self._wakeup = asyncio.Event()
        self._is_closed = False

    async def read_first_message(self, chunks: AsyncIterator[bytes], splitter: JsonSplitter) -> None:
        """Wait for the first message, which decides whether the request is accepted as a stream.

        Raises:
            RequestRefused: The message is missing or invalid.
        """
        while not self._messages:
            chunk = await anext(chunks, b"")
            splitter.feed(chunk)
            self._queue_messages(splitter)
            if not chunk and not self._messages:
                raise RequestRefused(INVALID_ARGUMENT, "unexpected EOF")
        if self._messages[0] == requests.WatchJson():
            raise RequestRefused(INVALID_ARGUMENT, "the first message of a watch must be a create_request")

    async def read(self, chunks: AsyncIterator[bytes], splitter: JsonSplitter) -> None:
        """Read further messages until the body ends or a message is invalid."""
        with suppress(RequestRefused, ConnectionError):
            async for chunk in chunks:
                splitter.feed(chunk)
                self._queue_messages(splitter)

    def close(self) -> None:
        """End the stream and remove its watches."""
        self._is_closed = True
        for active in self._active_watches.values():
            self._watches.remove(active.watch)
        self._active_watches.clear()
        self._wakeup.set()

    async def lines(self) -> AsyncIterator[bytes]:
        """Yield batches of encoded lines until the stream is closed."""
        while not self._is_closed:
            self._wakeup.clear()
            if any(active.watch.is_closed for active in self._active_watches.values()):
                return  # The daemon is stopping. The client will reconnect.
            if self._active_watches and self._role.effective(self._state.value) is not self._role:
                return  # The grant was revoked, so the client's next watch will be denied.
            if lines := [line if isinstance(line, bytes) else _encode_line(line) for line in self._pending_replies()]:
                yield b"".join(lines)
            if (due_s := self._progress_due_s()) is None:
                await self._wakeup.wait()
                continue
            with suppress(TimeoutError):
                async with asyncio.timeout_at(due_s):
                    await self._wakeup.wait()

    def _queue_messages(self, splitter: JsonSplitter) -> None:
        for message in splitter.take():
            self._messages.append(requests.decode(message, requests.WatchJson))
            self._wakeup.set()

    def _pending_replies(self) -> Iterator[Json | bytes]:
        while self._messages:
            message = self._messages.popleft()
            if message.create_request is not None:
                yield from self._create(message.create_request)
            elif message.cancel_request is not None:
                yield from self._cancel(message.cancel_request.watch_id)
            elif message.progress_request is not None:
                yield from self._changes()
                yield self._header(None) | _watch_id_field(_NO_WATCH_ID)
        yield from self._changes()
        yield from self._progress()

    def _create(self, request: requests.WatchCreateJson) -> Iterator[Json]:
        key, end = request.key or b"\x00", request.range_end
        try:
            self._role.effective(self._state.value).check_range(key, end)
        except RequestRefused as refusal:
            yield self._rejection(refusal.message)
            return
        if end not in (b"", b"\x00") and end <= key:
            yield self._rejection("mvcc: watcher range is empty")
        elif request.watch_id in self._active_watches and request.watch_id:
            yield self._rejection("mvcc: duplicate watch ID provided on the WatchStream")
        elif len(self._active_watches) >= WATCHES_MAX:
            yield self._rejection("too many watches on one stream")
        else:
            id = request.watch_id or self._free_id()
            start_revision = request.start_revision if request.start_revision > 0 else self._state.revision + 1
            self._active_watches[id] = _ActiveWatch(request, self._watches.add(key, end, start_revision, self._wakeup))
            yield self._header(None) | _watch_id_field(id) | {"created": True}

    def _rejection(self, reason: str) -> Json:
        return (
            self._header(None)
            | _watch_id_field(_NO_WATCH_ID)
            | {"created": True, "canceled": True, "cancel_reason": reason}
        )

    def _free_id(self) -> int:
        while self._next_id in self._active_watches:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def _cancel(self, id: int) -> Iterator[Json]:
        if active := self._active_watches.pop(id, None):
            self._watches.remove(active.watch)
            yield self._header(None) | _watch_id_field(id) | {"canceled": True}

    def _changes(self) -> Iterator[Json | bytes]:
        for id, active in list(self._active_watches.items()):
            try:
                events = active.watch.next_batch()
            except RequestRefused:
                self._watches.remove(self._active_watches.pop(id).watch)
                cancellation = {"canceled": True, "compact_revision": str(self._state.compacted_revision)}
                yield self._header(0) | _watch_id_field(id) | cancellation
                continue
            if active.request.filters:
                events = [event for event in events if active.request.accepts(event)]
            if events:
                active.last_sent_s = clock.monotonic_s()
                yield from self._encode_events(id, active.request, events)

    def _encode_events(
        self, id: int, request: requests.WatchCreateJson, events: list[KeyEvent]
    ) -> Iterator[Json | bytes]:
        if len(events) == 1:
            yield self._line_cache.line(events[0], id, self._header, include_previous=request.prev_kv)
            return
        head = self._header(None) | _watch_id_field(id)
        groups = list(_fragments(events)) if request.fragment else [events]
        for number, group in enumerate(groups, 1):
            encoded = [requests.encode_event(event, include_previous=request.prev_kv) for event in group]
            yield head | ({"fragment": True} if number < len(groups) else {}) | {"events": encoded}

    def _progress(self) -> Iterator[Json]:
        now_s = clock.monotonic_s()
        for id, active in self._active_watches.items():
            if active.request.progress_notify and now_s >= active.last_sent_s + PROGRESS_INTERVAL_S:
                active.last_sent_s = now_s
                yield self._header(None) | _watch_id_field(id)

    def _progress_due_s(self) -> float | None:
        sent_times_s = [
            active.last_sent_s for active in self._active_watches.values() if active.request.progress_notify
        ]
        if not sent_times_s:
            return None
        wait_s = min(sent_times_s) + PROGRESS_INTERVAL_S - clock.monotonic_s()
        return asyncio.get_running_loop().time() + max(wait_s, 0.001)


def _encode_line(line: Json) -> bytes:
    return msgspec.json.encode({"result": line}) + b"\n"


def _watch_id_field(id: int) -> Json:
    return {"watch_id": str(id)} if id else {}


def _fragments(events: list[KeyEvent]) -> Iterator[list[KeyEvent]]:
    """Split events into groups of about `FRAGMENT_BYTES`."""
    part: list[KeyEvent] = []
    size_bytes = 0
    for event in events:
        event_bytes = len(event.record.key) + len(event.record.value) + 100
        if part and size_bytes + event_bytes > FRAGMENT_BYTES:
            yield part
            part, size_bytes = [], 0
        part.append(event)
        size_bytes += event_bytes
    yield part
