"""Batch linearizable reads into read index requests to the leader.

`RaftCore.request_read_index` defines the read index. At most one request is outstanding. A request cannot serve a read
that started after it was sent, so such reads wait and share the next request. The outstanding request is resent when
the leader changes or reconnects, and when its response is overdue. A response travels on the connection that the leader
dialled, so it can be lost while the connection that carried the request stays open.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from discovery import clock
from discovery.raft.core import RaftCore
from discovery.raft.timer import MIN_SCAN_INTERVAL_S, DeadlineTimer
from discovery.raft.transport.messages import OkReply, ReadIndex, RpcResult
from discovery.raft.transport.rpc import RpcClient

_RETRY_DELAY_S = 0.05
_RESPONSE_TIMEOUT_S, _RESPONSE_TIMEOUT_MAX_S = 1.0, 8.0

PendingReads = dict["asyncio.Future[int]", float]
"""Pending reads and their monotonic deadlines."""


class ReadIndexQueue:
    """The reads on this member that are waiting for a read index. `wake` wakes the member's loop."""

    def __init__(self, core: RaftCore, rpc: RpcClient, wake: Callable[[], None]) -> None:
        self._core = core
        self._rpc = rpc
        self._wake = wake
        self._queued_reads: PendingReads = {}
        self._in_flight_reads: PendingReads = {}
        self._sequence = 0
        self._response_timeout_s = _RESPONSE_TIMEOUT_S
        self._timer = DeadlineTimer(self._expire_overdue)

    def index(self, deadline_s: float) -> asyncio.Future[int]:
        """Return a future for the read index of a read that starts now. It raises `TimeoutError` at `deadline_s`."""
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._queued_reads[future] = deadline_s
        self._timer.set(deadline_s)
        if not self._in_flight_reads:
            self._send_request()
        return future

    def resend(self) -> None:
        """Resend the outstanding request, because its response may never arrive."""
        self._queued_reads, self._in_flight_reads = self._in_flight_reads | self._queued_reads, {}
        self._send_request()

    def fail(self, error: Exception) -> None:
        """Fail all pending reads with `error`."""
        pending_reads, self._queued_reads, self._in_flight_reads = self._in_flight_reads | self._queued_reads, {}, {}
        for future in pending_reads:
            if not future.done():
                future.set_exception(error)

    def _expire_overdue(self) -> None:
        now_s = clock.monotonic_s()
        for future, deadline_s in (self._in_flight_reads | self._queued_reads).items():
            if deadline_s > now_s:
                self._timer.set(max(deadline_s, now_s + MIN_SCAN_INTERVAL_S))
            elif not future.done():
                future.set_exception(TimeoutError())

    def _send_request(self) -> None:
        self._queued_reads = {
            future: deadline_s for future, deadline_s in self._queued_reads.items() if not future.done()
        }
        if not self._queued_reads:
            return
        self._sequence += 1
        sequence = self._sequence
        self._in_flight_reads, self._queued_reads = self._queued_reads, {}
        if self._core.is_leader:
            self._core.request_read_index(lambda index: self._complete(sequence, index))
            self._wake()
        else:
            self._request_from_leader(sequence)

    def _request_from_leader(self, sequence: int) -> None:
        def on_response(result: RpcResult | None) -> None:
            timeout.cancel()
            self._response_timeout_s = _RESPONSE_TIMEOUT_S
            self._complete(sequence, result.index if isinstance(result, OkReply) else None)

        def on_timeout() -> None:
            self._rpc.cancel(request_id)
            # Back off, so that a leader that is merely slow has time to respond.
            self._response_timeout_s = min(2 * self._response_timeout_s, _RESPONSE_TIMEOUT_MAX_S)
            self._complete(sequence, None)

        timeout = asyncio.get_running_loop().call_later(self._response_timeout_s, on_timeout)
        if not (request_id := self._rpc.send(self._core.leader_id, ReadIndex(), on_response)):
            on_response(None)

    def _complete(self, sequence: int, index: int | None) -> None:
        if sequence != self._sequence:
            return
        in_flight, self._in_flight_reads = self._in_flight_reads, {}
        if index is None:
            self._queued_reads = in_flight | self._queued_reads
            asyncio.get_running_loop().call_later(_RETRY_DELAY_S, self._retry, sequence)
            return
        for future in in_flight:
            if not future.done():
                future.set_result(index)
        if self._queued_reads:
            self._send_request()

    def _retry(self, sequence: int) -> None:
        if sequence == self._sequence and not self._in_flight_reads:
            self._send_request()
