"""Linearizable reads: the log index that a read must have seen, asked of the leader once for many reads.

A request that was sent before a read began cannot serve it; such reads share the next request. One whose answer is lost
is repeated when the leader changes or is connected again. `member` is the caller.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from discovery.raft.core import Core
from discovery.raft.timer import GRAIN_S, Alarm
from discovery.raft.transport.messages import Answer, Done, ReadIndex
from discovery.raft.transport.rpc import Questions
from discovery.wire import clock

_RETRY_S = 0.05

Waiting = dict["asyncio.Future[int]", float]
"""Reads, each with the time at which it gives up."""


class Reads:
    """All reads of one member that wait for their index; `wake` has the member take a turn."""

    def __init__(self, core: Core, questions: Questions, wake: Callable[[], None]) -> None:
        self._core = core
        self._questions = questions
        self._wake = wake
        self._next: Waiting = {}
        self._asking: Waiting = {}
        self._number = 0
        self._alarm = Alarm(self._give_up_late)

    def index(self, due_s: float) -> asyncio.Future[int]:
        """Return up to where the log must be applied for a read that begins now; `TimeoutError` after `due_s`."""
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._next[future] = due_s
        self._alarm.set(due_s)
        if not self._asking:
            self._ask()
        return future

    def again(self) -> None:
        """Ask again: the member that was asked may not answer any more."""
        self._next, self._asking = self._asking | self._next, {}
        self._ask()

    def fail(self, error: Exception) -> None:
        """End all waiting reads with an error."""
        waiting, self._next, self._asking = self._asking | self._next, {}, {}
        for future in waiting:
            if not future.done():
                future.set_exception(error)

    def _give_up_late(self) -> None:
        now = clock.monotonic_s()
        for future, due_s in (self._asking | self._next).items():
            if due_s > now:
                self._alarm.set(max(due_s, now + GRAIN_S))
            elif not future.done():
                future.set_exception(TimeoutError())

    def _ask(self) -> None:
        self._next = {future: due_s for future, due_s in self._next.items() if not future.done()}
        if not self._next:
            return
        self._number += 1
        number = self._number
        self._asking, self._next = self._next, {}
        if self._core.is_leader:
            self._core.ask_read_index(lambda index: self._answered(number, index))
            self._wake()
        elif not self._questions.ask(self._core.leader_id, ReadIndex(), lambda answer: self._replied(number, answer)):
            self._answered(number, None)

    def _replied(self, number: int, answer: Answer | None) -> None:
        self._answered(number, answer.index if isinstance(answer, Done) else None)

    def _answered(self, number: int, index: int | None) -> None:
        if number != self._number:
            return
        asking, self._asking = self._asking, {}
        if index is None:
            self._next = asking | self._next
            asyncio.get_running_loop().call_later(_RETRY_S, self._retry, number)
            return
        for future in asking:
            if not future.done():
                future.set_result(index)
        if self._next:
            self._ask()

    def _retry(self, number: int) -> None:
        if number == self._number and not self._asking:
            self._ask()
