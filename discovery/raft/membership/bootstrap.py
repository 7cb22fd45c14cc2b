"""How members find each other: founding a cluster, joining it, and the leader's changes of the membership.

A member whose log names no cluster asks all of `initial`. If one of them is in a cluster, it asks to join that, under
its incarnation. Only when every one of them has answered that it is in none does one found a cluster: the one that has
data, or else the first by name. The others join it. So a wiped member can neither found a second cluster beside the
first nor vote twice in it. Where a member remembers a cluster but has lost the log, none is founded: it waits for that
cluster, and the daemon's log says so. Whoever joins is a learner; `votes` says when the leader gives it a vote.

Part of `member.Member`, which runs it and which it works on.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from discovery.raft.membership import voters
from discovery.raft.membership.config import Cluster, Membership, Peer
from discovery.raft.transport.messages import Answer, Change, Done, Join, Nature, Probe, Refusal
from discovery.wire import clock
from discovery.wire.errors import (
    Conflict,
    DeadlineExceeded,
    ErrorBody,
    Invalid,
    NotFound,
    NotLeader,
    ServiceError,
    Unavailable,
)

if TYPE_CHECKING:
    from discovery.raft.member import Member

log = logging.getLogger(__name__)

_PAUSE_S, _IDLE_S = 0.2, 1.0
_ANSWER_S = 2.0
_CAUGHT_UP_ENTRIES = 200
_LOG_AFTER_S, _LOG_AGAIN_S = 2.0, 60.0
"""When to log that this member waits for others: not at once, since they take a moment to connect."""


class Forming:
    """One member's part in forming the cluster."""

    def __init__(self, member: Member, cluster: Cluster) -> None:
        self._member = member
        self._cluster = cluster
        self._changing = asyncio.Lock()
        self._woken = asyncio.Event()
        self._is_yielding = False
        self._log_at_s = 0.0

    async def run(self) -> None:
        """Join, then see to the votes while this member leads; until cancelled. Raises `Conflict`."""
        while True:
            self._woken.clear()
            is_idle = await self._turn()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_IDLE_S if is_idle else _PAUSE_S):
                    await self._woken.wait()

    def wake(self) -> None:
        """Look at once what is to be done: the leader or the members have changed."""
        self._woken.set()

    async def _turn(self) -> bool:
        """Do what is due; return whether nothing more is to be expected soon."""
        member, core = self._member, self._member.core
        current = core.membership
        me = current.find(member.member_id) if current else None
        if current is None or me is None or me.incarnation != member.identity.incarnation:
            await self._try_to_join()
            return False
        self._remember(current)
        if me.address != self._cluster.address or (self._cluster.uuid and not me.uuid):
            await self._announce_address()
            return False
        has_space = member.proposals.has_space()
        if not core.is_leader:
            return True
        if has_space or core.is_sole_voter:
            await self._share_votes()
            return core.is_membership_settled and all(peer.is_voter for peer in current.peers)
        log.warning("the disk is full: another member should lead")
        await member.hand_over()
        return True

    # Joining

    async def _try_to_join(self) -> None:
        member = self._member
        current = member.core.membership
        others = {peer.id for peer in current.peers} if current else set(self._cluster.initial)
        others.discard(member.member_id)
        answers = await asyncio.gather(*(member.questions.ask_for(id, Probe(), _ANSWER_S) for id in others))
        natures = {id: answer for id, answer in zip(others, answers, strict=True) if isinstance(answer, Nature)}
        in_cluster = {id: nature.cluster_id for id, nature in natures.items() if nature.cluster_id}
        if in_cluster:
            member.trouble = ""
        for id, cluster_id in in_cluster.items():
            if await self._join(id, cluster_id):
                break
        losers = [id for id, nature in natures.items() if nature.lost_cluster_id]
        losers += [member.member_id] if member.identity.lost_cluster_id else []
        if losers and not in_cluster:
            self._log_lost(losers, others - natures.keys())
        elif current is None and len(natures) == len(others) and not in_cluster:
            self._found_if_first(natures)

    def _identify(self, **changes: int) -> None:
        """Store what has changed about this member's identity, if anything has."""
        identity = msgspec.structs.replace(self._member.identity, **changes)
        if identity != self._member.identity:
            self._member.identity = identity
            self._member.save_identity()

    def _remember(self, current: Membership) -> None:
        """Store the cluster beside the log, so that a member that loses the log does not take itself for a new one.

        What an earlier incarnation has lost is made good when this one has a vote.
        """
        core = self._member.core
        self._member.trouble = ""
        lost = 0 if core.is_voter else self._member.identity.lost_cluster_id
        self._identify(cluster_id=current.cluster_id, lost_cluster_id=lost, has_only_vote=core.is_sole_voter)

    def _log_lost(self, losers: list[str], silent: set[str]) -> None:
        """Log now and then that no cluster can be founded where one was lost."""
        trouble = f"{' and '.join(sorted(losers))} had a store and lost the log of it, and "
        trouble += f"{' and '.join(sorted(silent))} cannot be asked for it" if silent else "no other member has it"
        now = clock.monotonic_s()
        if trouble != self._member.trouble:
            self._member.trouble = trouble
            self._log_at_s = now + _LOG_AFTER_S
        if now >= self._log_at_s:
            self._log_at_s = now + _LOG_AGAIN_S
            log.error(
                "%s: waiting for a member that has it. If there is none any more, `hostd discovery snapshot restore"
                " FILE` continues from a snapshot, and `python -m discovery.raft.rebuild` on every member with an"
                " empty store",
                trouble,
            )

    def _found_if_first(self, natures: dict[str, Nature]) -> None:
        member = self._member
        with_data = [id for id, nature in natures.items() if nature.has_data]
        if member.core.last_index > 1:
            with_data.append(member.member_id)
        if len(with_data) > 1:
            raise Conflict(f"{' and '.join(sorted(with_data))} both have data, and are in no cluster together")
        if member.member_id != (with_data or [min(self._cluster.initial)])[0]:
            return
        peers = [Peer(id, address) for id, address in sorted(self._cluster.initial.items())]
        own = Peer(member.member_id, self._cluster.address, member.identity.incarnation, True, True, self._cluster.uuid)
        first = Membership(secrets.randbits(62) + 1, tuple(peers)).with_peer(own)
        log.info("founding a cluster of %s", ", ".join(peer.id for peer in first.peers))

        def begin() -> None:
            if member.core.membership is None:
                self._identify(cluster_id=first.cluster_id)  # before the log has it: see `_remember`
                member.core.found(first)

        member.between_turns(begin)

    async def _join(self, id: str, cluster_id: int) -> bool:
        """Ask a member to let this one join; return whether it did. Raises `Conflict`."""
        member = self._member
        if member.core.membership is None and member.core.last_index > 1 and member.identity.cluster_id != cluster_id:
            raise Conflict(
                f"{id} is in a cluster, and this member has data of its own",
                hint="python -m discovery.raft.rebuild sets them aside",
            )
        self._identify(cluster_id=cluster_id)
        answer = await member.questions.ask_for(id, self._request(), 2 * _ANSWER_S)
        if isinstance(answer, Refusal):
            log.info("%s does not let this member join yet: %s", id, answer.message)
        return isinstance(answer, Done)

    def _request(self) -> Join:
        return Join(self._cluster.address, self._member.identity.incarnation)

    async def _announce_address(self) -> None:
        """Have the membership say where this member is now; perhaps nobody can answer before it does."""
        member = self._member
        try:
            if member.core.is_leader:
                await self._admit(member.member_id, self._cluster.uuid, self._request())
            elif leader := member.core.leader_id:
                await member.questions.ask_for(leader, self._request(), _ANSWER_S)
            else:
                for id in self._cluster.initial.keys() - {member.member_id}:
                    await member.questions.ask_for(id, self._request(), _ANSWER_S / 4)
        except ServiceError as error:
            log.info("the others do not know this member's new address yet: %s", error.message)

    # Changing the membership: the leader's part

    async def change(self, change: Change, timeout_s: float) -> None:
        """Change the membership, here or at the leader. Raises `ServiceError`."""
        member = self._member
        if change.verb in ("remove", "demote") and change.member_id == member.member_id:
            await self._yield()
        if member.core.is_leader:
            await self._carry_out(change, timeout_s)
            return
        end_s = clock.monotonic_s() + timeout_s
        while True:
            leader = member.core.leader_id
            answer = await member.questions.ask_for(leader, change, end_s - clock.monotonic_s()) if leader else None
            if isinstance(answer, Done) or _is_done(change, member.core.membership):
                return
            if isinstance(answer, Refusal) and answer.code != NotLeader.code:
                raise _error(answer)
            if clock.monotonic_s() > end_s:
                raise DeadlineExceeded("no leader confirmed the change", hint="it may be done: look at the members")
            await asyncio.sleep(_PAUSE_S)

    async def answer(self, id: str, uuid: str, question: Join | Change, reply: Callable[[Answer], None]) -> None:
        """Answer a member that wants to join, or to change the membership; `id` and `uuid` are from its certificate."""
        core = self._member.core
        try:
            if core.is_leader and isinstance(question, Join):
                await self._admit(id, uuid, question)
            elif core.is_leader and isinstance(question, Change):
                await self.change(question, _ANSWER_S)
            elif isinstance(question, Join) and core.leader_id not in ("", id):
                await self._pass_on(id, uuid, question, core.leader_id)
            else:
                raise NotLeader(f"{core.leader_id or 'nobody'} leads")
        except ServiceError as error:
            reply(Refusal(error.code, error.message))
            return
        reply(Done())

    async def _pass_on(self, id: str, uuid: str, question: Join, leader: str) -> None:
        """Tell the leader who wants to join; the id is from the certificate that was shown here."""
        change = Change("join", id, f"{question.incarnation} {question.address}", uuid)
        answer = await self._member.questions.ask_for(leader, change, _ANSWER_S)
        if isinstance(answer, Refusal):
            raise _error(answer)
        if answer is None:
            raise Unavailable(f"{leader} did not answer")

    async def _admit(self, id: str, uuid: str, question: Join) -> None:
        def wanted(current: Membership) -> Membership:
            peer = current.find(id)
            if peer is None or not current.has_node(id, uuid):
                raise NotFound(f"this node is not the member {id} of this cluster", hint="add it first")
            peer = msgspec.structs.replace(peer, address=question.address, uuid=uuid)
            if peer.incarnation == question.incarnation:
                return current.with_peer(peer)
            return current.with_peer(peer).joined(id, question.address, question.incarnation)

        await self._propose(wanted, _ANSWER_S)

    async def _carry_out(self, change: Change, timeout_s: float) -> None:
        id = change.member_id

        def wanted(current: Membership) -> Membership:
            match change.verb:
                case "add":
                    return current.added(id, change.address, change.uuid)
                case "remove":
                    return current.removed(id)
                case "promote":
                    return current.wanting(id)
                case "demote":
                    return current.demoted(id)
            raise Invalid(f"change {change.verb!r}")

        if change.verb == "join":
            incarnation, _, address = change.address.partition(" ")
            await self._admit(id, change.uuid, Join(address, int(incarnation)))
        elif change.verb in ("remove", "demote") and id == self._member.member_id:
            raise Conflict(f"{id} leads, and no other member could take over")
        else:
            await self._propose(wanted, timeout_s)

    async def _propose(self, wanted: Callable[[Membership], Membership], timeout_s: float) -> None:
        """Change the membership once the last change is committed; return when this one is.

        Raises:
            ServiceError: it was refused, or this member lost the lead (then it may still come true).
        """
        core = self._member.core
        try:
            async with asyncio.timeout(timeout_s), self._changing:
                while not core.is_membership_settled:
                    if not core.is_leader:
                        raise NotLeader("another member leads now", hint="nothing was changed")
                    await asyncio.sleep(0.02)
                current = core.membership
                assert current is not None
                following = wanted(current)
                if following == current:
                    return
                if not core.has_majority(following):
                    raise Conflict(
                        "too few of the members that would have a vote answer: the store would stop",
                        hint="first remove those that are away",
                    )
                term = core.term
                index = core.propose_membership(following)
                self._member.wake()
                await self._member.wait_applied(index)
                if core.membership_at(index) != following:
                    raise NotLeader(f"the lead was lost in term {term}", hint="nothing was changed")
                if core.membership == current:
                    raise Unavailable("the new voter fell silent", hint="nothing was changed")
        except TimeoutError as error:
            raise Unavailable("a majority did not confirm the change in time", hint="it may be done") from error
        self.wake()

    # Votes: the leader's part

    async def _share_votes(self) -> None:
        """Give a member a vote, or take one, if that is due; the next turn follows at once."""
        core = self._member.core
        current = core.membership
        if current is None or not core.is_membership_settled or self._is_yielding:
            return
        peer = voters.next_change(current, self._member.member_id, core.ready(_CAUGHT_UP_ENTRIES), core.lost())
        if peer is not None:
            await self._set_vote(current, peer)

    async def _set_vote(self, current: Membership, peer: Peer) -> None:
        """Give a member a vote if it has none, or else take it, unless the membership has changed meanwhile."""
        following = current.with_vote(peer.id, is_voter=not peer.is_voter)
        try:
            await self._propose(lambda now: following if now == current else now, _ANSWER_S)
        except ServiceError as error:
            log.warning("the vote of %s could not be changed yet: %s", peer.id, error.message)
            return
        log.info("%s %s", peer.id, "has no vote now" if peer.is_voter else "has caught up: it is a voter now")

    async def _yield(self) -> None:
        """Let another member lead; the only voter first gives a vote to a learner that has caught up."""
        core = self._member.core
        self._is_yielding = True  # otherwise the second vote would be taken back at once
        try:
            current = core.membership
            if core.is_leader and core.is_sole_voter and current is not None:
                ready = core.ready(_CAUGHT_UP_ENTRIES)
                if heirs := [peer for peer in current.peers if peer.id in ready]:
                    await self._set_vote(current, max(heirs, key=lambda peer: peer.is_wanted))
            await self._member.hand_over()
        finally:
            self._is_yielding = False


def _is_done(change: Change, current: Membership | None) -> bool:
    """Return whether the membership already is as a change, whose answer was lost, would make it."""
    peer = current.find(change.member_id) if current else None
    match change.verb:
        case "add":
            return peer is not None and peer.address == change.address
        case "remove":
            return peer is None
        case "promote":
            return peer is not None and peer.is_wanted
        case _:
            return peer is not None and not peer.is_voter and not peer.is_wanted


def _error(refusal: Refusal) -> ServiceError:
    return ServiceError.from_body(ErrorBody(code=refusal.code, message=refusal.message, family=refusal.code))
