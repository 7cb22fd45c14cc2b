"""Requests to other members: numbered, so that each answer finds who waits for it.

The answer is `None` if the connection ends before it comes, or it does not come in time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from discovery.raft.transport.messages import Answer, Ask, Message, Question, Reply

Answered = Callable[[Answer | None], None]


class Questions:
    """All that wait for an answer; `send` sends a message to a member, and returns whether it could."""

    def __init__(self, send: Callable[[str, Message], bool]) -> None:
        self._send = send
        self._asked: dict[int, tuple[str, Answered]] = {}
        self._number = 0

    def __len__(self) -> int:
        return len(self._asked)

    def ask(self, id: str, question: Question, done: Answered) -> int:
        """Ask another member; `done` is called with the answer, or with `None` if the connection ends before.

        Return the question's number; 0: it was not sent.
        """
        self._number += 1
        if not self._send(id, Ask(self._number, question)):
            return 0
        self._asked[self._number] = (id, done)
        return self._number

    async def ask_for(self, id: str, question: Question, timeout_s: float) -> Answer | None:
        """Ask another member and wait; `None`: no answer came."""
        future: asyncio.Future[Answer | None] = asyncio.get_running_loop().create_future()
        number = self.ask(id, question, lambda answer: None if future.done() else future.set_result(answer))
        if not number:
            return None
        try:
            async with asyncio.timeout(timeout_s):
                return await future
        except TimeoutError:
            return None
        finally:
            self.forget(number)

    def forget(self, number: int) -> None:
        """Ignore the answer from now on."""
        self._asked.pop(number, None)

    def replied(self, reply: Reply) -> None:
        """Give an answer to whoever waits for it."""
        if asked := self._asked.pop(reply.id, None):
            asked[1](reply.answer)

    def lost(self, id: str) -> None:
        """End all requests to a member: its connection has ended."""
        for number in [number for number, (peer, _) in self._asked.items() if peer == id]:
            self._asked.pop(number)[1](None)
