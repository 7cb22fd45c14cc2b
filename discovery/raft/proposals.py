"""Changes on their way into the log, and the answers to their proposers.

A proposal goes to the leader, again with the same id if the leader changes (`requests` keeps it from being applied
twice), and is answered when it is applied here. `member.Member` is the caller.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from discovery.raft.core import REGULAR, Core
from discovery.raft.fsm import Machine, answer_lost
from discovery.raft.storage.disk import Disk
from discovery.raft.timer import GRAIN_S, Alarm
from discovery.raft.transport.messages import Answer, Propose, Refusal
from discovery.raft.transport.rpc import Questions
from discovery.store import codec
from discovery.store.operations import INVALID_ARGUMENT, Body, Command, Outcome, Refused
from discovery.wire import clock
from discovery.wire.errors import DeadlineExceeded, NotLeader, Unavailable

DISK_RESERVE_BYTES = 32 * 1024 * 1024
"""Below this much free space a leader refuses writes, so that its log never meets a full disk within a record."""
COMMAND_BYTES_MAX = 2 * 1024 * 1024
_WAITING_MAX = 20_000
_RETRY_S = 0.05
_REGULAR = bytes((REGULAR,))


@dataclass(eq=False, slots=True)
class _Proposal:
    """One change; `doubts` counts how often it was sent and may have entered the log.

    With a `term`, it is dropped unless this member leads in that term.
    """

    payload: bytes
    future: asyncio.Future[Outcome]
    term: int
    timeout_s: float
    due_s: float
    doubts: int = 0
    refusal: Refusal | None = None
    asked: list[int] = field(default_factory=list)

    def answer(self, outcome: Outcome | Exception) -> None:
        if self.future.done():
            return
        if isinstance(outcome, Outcome):
            self.future.set_result(outcome)
        else:
            self.future.set_exception(outcome)


class Proposals:
    """The proposals of this member that wait for an answer; `wake` starts its next turn."""

    def __init__(
        self, core: Core, machine: Machine, questions: Questions, wake: Callable[[], None], directory: Path, disk: Disk
    ) -> None:
        self.count = 0
        self._core = core
        self._machine = machine
        self._questions = questions
        self._wake = wake
        self._directory = directory
        self._disk = disk
        self._disk_checked_s = 0.0
        self._has_space = True
        self._waiting: dict[int, _Proposal] = {}
        self._alarm = Alarm(self._give_up_late)
        self._dice = random.Random()  # noqa: S311 — ids have to differ, and are no secret
        machine.on_reset(self._reset)

    def __len__(self) -> int:
        return len(self._waiting)

    async def propose(self, body: Body, timeout_s: float, as_leader_in: int) -> Outcome:
        """Put a change into the log; see `Member.propose`."""
        if self._core.is_leader:  # a follower has to store the entry anyway, whichever member proposes it
            self._check_space()
        command = Command(
            id=self._dice.getrandbits(63), time_ms=int(clock.now_s() * 1000), body=body, after=self._core.applied
        )
        payload = _REGULAR + codec.encode_command(command)
        if len(payload) > COMMAND_BYTES_MAX:
            raise Refused(INVALID_ARGUMENT, "request is too large")
        if len(self._waiting) >= _WAITING_MAX:
            raise Unavailable("too many changes are under way", hint="try again in a moment")
        future, due_s = asyncio.get_running_loop().create_future(), clock.monotonic_s() + timeout_s
        proposal = self._waiting[command.id] = _Proposal(payload, future, as_leader_in, timeout_s, due_s)
        self.count += 1
        self._submit(proposal)
        self._alarm.set(due_s)
        try:
            return await proposal.future
        finally:
            del self._waiting[command.id]
            for number in proposal.asked:
                self._questions.forget(number)  # only a refusal is answered

    def _submit(self, proposal: _Proposal) -> None:
        """Give a proposal to the leader; if there is none, `submit_again` follows when there is."""
        core = self._core
        if proposal.future.done():
            return
        if proposal.term and not (core.is_leader and core.term == proposal.term):
            proposal.answer(DeadlineExceeded("the lead was lost", hint="the change may be done"))
        elif core.is_leader:
            proposal.doubts += 1
            core.proposals.append(proposal.payload)
            self._wake()
        elif number := self._questions.ask(
            core.leader_id, Propose(proposal.payload), lambda answer: self._refused(proposal, answer)
        ):
            proposal.doubts += 1
            proposal.asked.append(number)

    def _refused(self, proposal: _Proposal, answer: Answer | None) -> None:
        if isinstance(answer, Refusal) and not proposal.future.done():
            proposal.doubts -= answer.is_certain
            proposal.refusal = answer
            asyncio.get_running_loop().call_later(_RETRY_S, self._submit, proposal)

    def _give_up_late(self) -> None:
        now = clock.monotonic_s()
        for proposal in self._waiting.values():
            if proposal.due_s <= now:
                self._give_up(proposal)
            else:
                self._alarm.set(max(proposal.due_s, now + GRAIN_S))

    def _give_up(self, proposal: _Proposal) -> None:
        """Answer a proposal whose time is over with what is known of it."""
        timeout_s = proposal.timeout_s
        if proposal.doubts:
            hint = "the change may be done: read, then decide"
            proposal.answer(DeadlineExceeded(f"the store did not confirm within {timeout_s:g} s", hint=hint))
        elif proposal.refusal is not None:
            proposal.answer(Unavailable(proposal.refusal.message, hint="nothing was changed"))
        else:
            proposal.answer(NotLeader(f"no leader was found within {timeout_s:g} s", hint="nothing was changed"))

    def submit_again(self) -> None:
        """Give all proposals to the present leader: what an earlier one got may be lost."""
        for proposal in self._waiting.values():
            self._submit(proposal)

    def applied(self, payload: bytes, index: int) -> None:
        """Apply a committed command, and answer if it was proposed here."""
        id, outcome = self._machine.apply(payload, index)
        if proposal := self._waiting.get(id):
            proposal.answer(outcome)

    def _reset(self, _: int) -> None:
        for id, proposal in self._waiting.items():
            if self._machine.requests.is_done(id):
                proposal.answer(answer_lost())

    def fail(self, reason: str) -> None:
        """Answer all that their outcome is unknown."""
        for proposal in self._waiting.values():
            proposal.answer(DeadlineExceeded(reason, hint="the change may be done"))

    def take(self, question: Propose) -> Refusal | None:
        """Take another member's proposal; return a refusal, or `None`: that member will see it applied."""
        if not self._core.is_leader:
            return not_leader(self._core.leader_id)
        try:
            self._check_space()
            if question.command[:1] != _REGULAR or len(question.command) > COMMAND_BYTES_MAX:
                raise codec.Unreadable("the proposal is no command")
            codec.decode_command(question.command[1:])
        except (Unavailable, codec.Unreadable) as error:
            return Refusal("unavailable", str(error))
        self._core.proposals.append(question.command)
        self._core.is_hurried = True
        return None

    def has_space(self) -> bool:
        """Return whether the disk has space for more writes."""
        now = clock.monotonic_s()
        if now >= self._disk_checked_s + 1.0:
            self._disk_checked_s = now
            self._has_space = self._disk.free_bytes(self._directory) > DISK_RESERVE_BYTES
            self._core.is_reluctant = not self._has_space
            if self._has_space:
                self._core.journal.keep_reserve()
        return self._has_space

    def _check_space(self) -> None:
        if not self.has_space():
            raise Unavailable(f"the disk of {self._directory} is full", hint="free some space; reads still work")


def not_leader(leader: str) -> Refusal:
    """Return the answer of a member that does not lead."""
    return Refusal("not_leader", f"{leader or 'nobody'} leads")
