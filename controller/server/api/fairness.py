"""Keep one caller's requests from delaying those of others, after Kubernetes' API priority and fairness.

A *flow* is the requests of one user, whichever token they carry. It has a few seats and a token bucket. A request is
charged for the work that it caused: its body, its calls to the store and the nodes, and its response. That is known
only afterwards, so a balance can be negative. The flow then waits until the debt is repaid.

Each controller keeps its own flows. One unit of cost is about one small call to the store.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass

from starlette.types import Message, Send

from controller.model.errors import TooManyRequests
from discovery import clock
from discovery.wire.http.client import exchange_observer
from hostd.types.limits import MIB
from hostd.types.logs import LOG_BUFFER_MIN_BYTES

OPEN_REQUESTS_MAX = 200
"""The limit for a flow's running and waiting requests, including streams."""
SEAT_COUNT = 16
QUEUE_TIMEOUT_S = 20.0
BURST_UNITS = 20_000.0
UNITS_PER_S = 300.0
UNCONTENDED_UNITS_PER_S = 1000.0
"""The rate while no other flow has sent a request for `CONTENTION_WINDOW_S`."""
CONTENTION_WINDOW_S = 10.0
LOW_BALANCE_UNITS = BURST_UNITS / 10
"""Below this balance a flow has one seat, so that several costly requests cannot start on the same credit."""
BODY_BYTES_PER_UNIT = 256
"""A body is validated and usually replicated, so it costs more than bytes that are only passed on."""
TRANSFER_BYTES_PER_UNIT = 8192
LARGE_MESSAGE_BYTES = 128 * 1024
LARGE_MESSAGE_BYTES_PER_UNIT = 1024
"""The surcharge beyond `LARGE_MESSAGE_BYTES`. Other requests run between small messages, but wait for a large one."""
_ELEMENTS_PER_UNIT = 8
LOG_SLOT_COUNT = 32
LARGE_LOG_BUFFER_COUNT = 2
LARGE_LOG_BUFFER_BYTES = 4 * MIB


@dataclass
class LogPool:
    """What is left for the log streams of all flows together."""

    free_slots: int = 4 * LOG_SLOT_COUNT
    free_large_buffers: int = 4 * LARGE_LOG_BUFFER_COUNT


class RequestFlow:
    """The seats and the balance of one caller."""

    def __init__(self, log_pool: LogPool | None = None) -> None:
        self._log_pool = log_pool or LogPool()
        self.open_count = 0
        self.units_per_s = UNITS_PER_S
        self._balance_units = BURST_UNITS
        self._refilled_s = clock.monotonic_s()
        self._seats = asyncio.Semaphore(SEAT_COUNT)
        self._single_seat = asyncio.Lock()
        self._free_log_slots = LOG_SLOT_COUNT
        self._free_large_buffers = LARGE_LOG_BUFFER_COUNT

    def balance_units(self) -> float:
        """Add the credit for the time that has passed, and return the balance."""
        now_s = clock.monotonic_s()
        self._balance_units = min(BURST_UNITS, self._balance_units + (now_s - self._refilled_s) * self.units_per_s)
        self._refilled_s = now_s
        return self._balance_units

    def charge_body(self, size_bytes: int) -> None:
        """Charge for bytes of a request body."""
        self._balance_units = self.balance_units() - size_bytes / BODY_BYTES_PER_UNIT

    def charge_structure(self, body: bytes) -> None:
        """Charge for an estimate of a body's objects and elements. Even `{}` becomes a struct that is validated."""
        self._balance_units -= min(BURST_UNITS / 4, body.count(b"{") + body.count(b",") / _ELEMENTS_PER_UNIT)

    def charge_message(self, size_bytes: int) -> None:
        """Charge for a response, or for a call to another daemon."""
        surcharge_units = max(0, size_bytes - LARGE_MESSAGE_BYTES) / LARGE_MESSAGE_BYTES_PER_UNIT
        self._balance_units = self.balance_units() - 1 - size_bytes / TRANSFER_BYTES_PER_UNIT - surcharge_units

    async def repay(self) -> None:
        """Wait until the flow is out of debt."""
        while (balance_units := self.balance_units()) <= -1:
            await asyncio.sleep(-balance_units / self.units_per_s)

    @asynccontextmanager
    async def seat(self) -> AsyncIterator[None]:
        """Wait for a seat and for credit, in order of arrival. Raises `TooManyRequests` after `QUEUE_TIMEOUT_S`."""
        async with AsyncExitStack() as stack:
            try:
                async with asyncio.timeout(QUEUE_TIMEOUT_S):
                    await stack.enter_async_context(self._seats)
                    if self.balance_units() < LOW_BALANCE_UNITS:
                        await stack.enter_async_context(self._single_seat)
                        await self.repay()
            except TimeoutError:
                message = "your requests exceed your share of the controller"
                raise TooManyRequests(message, hint="wait a minute, and send fewer or smaller requests") from None
            self.charge_message(0)
            yield

    @contextmanager
    def log_buffer(self, slot_count: int) -> Iterator[int]:
        """Admit a log stream, and yield its `buffer_bytes`. Raises `TooManyRequests`.

        A stream whose client does not read holds a line of each job in hostd, and a few more in the controller.
        """
        if slot_count > self._free_log_slots:
            raise TooManyRequests("you have too many open log streams", hint="end a `flynn log`, or close a log page")
        pool, held_count = self._log_pool, LOG_SLOT_COUNT - self._free_log_slots
        if held_count + slot_count > pool.free_slots:  # The last slots are left to the flows that have few.
            raise TooManyRequests("the controller has too many open log streams", hint="end one, or try again later")
        large_count = min(1, self._free_large_buffers, pool.free_large_buffers)
        pool.free_slots -= slot_count
        pool.free_large_buffers -= large_count
        self._free_log_slots -= slot_count
        self._free_large_buffers -= large_count
        try:
            yield LARGE_LOG_BUFFER_BYTES if large_count else LOG_BUFFER_MIN_BYTES
        finally:
            pool.free_slots += slot_count
            pool.free_large_buffers += large_count
            self._free_log_slots += slot_count
            self._free_large_buffers += large_count

    def paced(self, send: Send) -> Send:
        """Return a `send` for a stream, which pays for its bytes and waits while the flow is in debt."""

        async def send_paced(message: Message) -> None:
            await self.repay()
            self._balance_units -= len(message.get("body", b"")) / TRANSFER_BYTES_PER_UNIT
            await send(message)

        return send_paced


class RequestFlows:
    """The flows of one controller."""

    def __init__(self) -> None:
        self._flows: dict[str, RequestFlow] = {}
        self._log_pool = LogPool()
        self._last_caller = ""
        self._last_request_s = self._last_other_request_s = -CONTENTION_WINDOW_S

    @contextmanager
    def open(self, caller: str) -> Iterator[RequestFlow]:
        """Count a request, and charge the block's calls to other daemons to its flow. Raises `TooManyRequests`."""
        if caller not in self._flows:
            self._flows = {
                name: flow
                for name, flow in self._flows.items()
                if flow.open_count or flow.balance_units() < BURST_UNITS
            }
            self._flows[caller] = RequestFlow(self._log_pool)
        flow = self._flows[caller]
        if flow.open_count >= OPEN_REQUESTS_MAX:
            raise TooManyRequests(f"you have {OPEN_REQUESTS_MAX} open requests", hint="send fewer at a time")
        flow.balance_units()  # The time until now is credited at the old rate.
        flow.units_per_s = UNITS_PER_S if self._note_request(caller) else UNCONTENDED_UNITS_PER_S
        flow.open_count += 1
        token = exchange_observer.set(flow.charge_message)
        try:
            yield flow
        finally:
            exchange_observer.reset(token)
            flow.open_count -= 1

    def _note_request(self, caller: str) -> bool:
        """Record a request, and return whether another caller has sent one recently."""
        if caller != self._last_caller:
            self._last_other_request_s = self._last_request_s
        self._last_caller, self._last_request_s = caller, clock.monotonic_s()
        return self._last_request_s - self._last_other_request_s < CONTENTION_WINDOW_S
