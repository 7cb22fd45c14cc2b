"""Bootstrap or join a cluster, and change its membership.

A member whose log has no membership probes all initial members. If one of them is in a cluster, the member requests to
join that cluster with its current incarnation. It joins as a learner, and `membership.voters` decides when the leader
promotes it.

A cluster is bootstrapped only after every initial member has reported that it is in none. The member that has data
bootstraps it, or else the member with the lowest ID. The others join. A wiped member can therefore neither create a
second cluster nor vote twice in the first. If any member reports that it was in a cluster and lost its log, no cluster
is bootstrapped. The members log an error and wait for a member that still has the log.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
from collections.abc import Callable
from typing import Protocol

import msgspec

from discovery import clock
from discovery.raft.core import RaftCore
from discovery.raft.membership import voters
from discovery.raft.membership.config import Identity, Membership, Peer, RaftConfig
from discovery.raft.proposals import Proposals, not_leader
from discovery.raft.transport.messages import ErrorReply, Join, MembershipChange, OkReply, Probe, ProbeReply, RpcResult
from discovery.raft.transport.rpc import RpcClient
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

log = logging.getLogger(__name__)

_POLL_INTERVAL_S, _IDLE_POLL_INTERVAL_S = 0.2, 1.0
_RPC_TIMEOUT_S = 2.0
_READY_LAG_ENTRIES_MAX = 200
_LOG_DELAY_S, _LOG_INTERVAL_S = 2.0, 60.0
"""The initial delay and the interval of the log message about a lost cluster. Peers need a moment to connect."""


class LocalRaftMember(Protocol):
    """The parts of `member.Member` that `MembershipManager` uses."""

    member_id: str
    identity: Identity
    core: RaftCore
    rpc: RpcClient
    proposals: Proposals
    not_ready_reason: str

    def save_identity(self) -> None: ...
    def call_in_next_iteration(self, callback: Callable[[], None]) -> None: ...
    def wake(self) -> None: ...
    async def wait_applied(self, index: int) -> None: ...
    async def transfer_leadership(self) -> None: ...


class MembershipManager:
    """Joins or bootstraps the cluster and, on the leader, applies membership changes."""

    def __init__(self, member: LocalRaftMember, cluster: RaftConfig) -> None:
        self._member = member
        self._cluster = cluster
        self._change_lock = asyncio.Lock()
        self._wakeup = asyncio.Event()
        self._is_stepping_down = False
        self._next_log_s = 0.0

    async def run(self) -> None:
        """Join the cluster, then adjust the voters whenever this member is the leader. Runs until cancelled.

        Raises:
            Conflict: this member's data cannot be merged with that of another member.
        """
        while True:
            self._wakeup.clear()
            is_idle = await self._reconcile()
            current_membership = self._member.core.membership
            is_alone = current_membership is not None and len(current_membership.peers) == 1
            idle_delay_s = None if is_alone else _IDLE_POLL_INTERVAL_S
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(idle_delay_s if is_idle else _POLL_INTERVAL_S):
                    await self._wakeup.wait()

    def wake(self) -> None:
        """Reconcile immediately, because the leader or the membership has changed."""
        self._wakeup.set()

    async def _reconcile(self) -> bool:
        """Take the next step that is due. Return whether the membership is idle and can be polled less often."""
        member, core = self._member, self._member.core
        current_membership = core.membership
        local_peer = current_membership.find(member.member_id) if current_membership else None
        if current_membership is None or local_peer is None or local_peer.incarnation != member.identity.incarnation:
            await self._try_to_join()
            return False
        self._record_cluster(current_membership)
        if local_peer.address != self._cluster.address or (self._cluster.uuid and not local_peer.uuid):
            await self._announce_address()
            return False
        has_disk_space = member.proposals.has_disk_space()
        if not core.is_leader:
            return True
        if has_disk_space or core.is_sole_voter:
            await self._adjust_voters()
            return core.is_membership_settled and all(peer.is_voter for peer in current_membership.peers)
        log.warning("the disk is full: transferring leadership")
        await member.transfer_leadership()
        return True

    # Joining

    async def _try_to_join(self) -> None:
        member = self._member
        current_membership = member.core.membership
        other_ids = (
            {peer.id for peer in current_membership.peers} if current_membership else set(self._cluster.initial_members)
        )
        other_ids.discard(member.member_id)
        results = await asyncio.gather(*(member.rpc.call(id, Probe(), _RPC_TIMEOUT_S) for id in other_ids))
        probes = {id: result for id, result in zip(other_ids, results, strict=True) if isinstance(result, ProbeReply)}
        cluster_ids = {id: probe.cluster_id for id, probe in probes.items() if probe.cluster_id}
        if cluster_ids:
            member.not_ready_reason = ""
        for id, cluster_id in cluster_ids.items():
            if await self._join(id, cluster_id):
                break
        lost_log_ids = [id for id, probe in probes.items() if probe.lost_cluster_id]
        lost_log_ids += [member.member_id] if member.identity.lost_cluster_id else []
        if lost_log_ids and not cluster_ids:
            self._log_lost_cluster(lost_log_ids, other_ids - probes.keys())
        elif current_membership is None and len(probes) == len(other_ids) and not cluster_ids:
            self._bootstrap_if_first(probes)

    def _update_identity(self, **changes: int) -> None:
        """Update fields of this member's identity, and persist it if it changed."""
        identity = msgspec.structs.replace(self._member.identity, **changes)
        if identity != self._member.identity:
            self._member.identity = identity
            self._member.save_identity()

    def _record_cluster(self, current_membership: Membership) -> None:
        """Record the cluster ID outside the log, so that a member that loses its log does not consider itself new.

        A log lost by an earlier incarnation counts as recovered once this incarnation is a voter.
        """
        core = self._member.core
        self._member.not_ready_reason = ""
        lost_cluster_id = 0 if core.is_voter else self._member.identity.lost_cluster_id
        self._update_identity(
            cluster_id=current_membership.cluster_id, lost_cluster_id=lost_cluster_id, is_sole_voter=core.is_sole_voter
        )

    def _log_lost_cluster(self, lost_log_ids: list[str], unreachable_ids: set[str]) -> None:
        """Log periodically that this member is waiting for a cluster whose log was lost."""
        reason = f"{' and '.join(sorted(lost_log_ids))} lost the store's log, and "
        reason += (
            f"{' and '.join(sorted(unreachable_ids))} cannot be reached"
            if unreachable_ids
            else "no other member has it"
        )
        now_s = clock.monotonic_s()
        if reason != self._member.not_ready_reason:
            self._member.not_ready_reason = reason
            self._next_log_s = now_s + _LOG_DELAY_S
        if now_s >= self._next_log_s:
            self._next_log_s = now_s + _LOG_INTERVAL_S
            log.error(
                "%s: waiting for a member that has the log. If none is left, run `hostd discovery snapshot restore"
                " FILE` to restore a snapshot, or run `python -m discovery.raft.rebuild` on every member to start with"
                " an empty store.",
                reason,
            )

    def _bootstrap_if_first(self, probes: dict[str, ProbeReply]) -> None:
        member = self._member
        ids_with_data = [id for id, probe in probes.items() if probe.has_data]
        if member.core.last_index > 1:
            ids_with_data.append(member.member_id)
        if len(ids_with_data) > 1:
            raise Conflict(
                f"{' and '.join(sorted(ids_with_data))} each have data of their own and cannot form one cluster"
            )
        if member.member_id != (ids_with_data or [min(self._cluster.initial_members)])[0]:
            return
        peers = [Peer(id, address) for id, address in sorted(self._cluster.initial_members.items())]
        local_peer = Peer(
            member.member_id, self._cluster.address, member.identity.incarnation, True, True, self._cluster.uuid
        )
        initial_membership = Membership(secrets.randbits(62) + 1, tuple(peers)).with_peer(local_peer)
        log.info("bootstrapping a cluster of %s", ", ".join(peer.id for peer in initial_membership.peers))

        def bootstrap() -> None:
            if member.core.membership is None:
                # Persist the cluster ID before the log records it (see `_record_cluster`).
                self._update_identity(cluster_id=initial_membership.cluster_id)
                member.core.bootstrap(initial_membership)

        member.call_in_next_iteration(bootstrap)

    async def _join(self, id: str, cluster_id: int) -> bool:
        """Send a join request to a member, and return whether it was accepted. Raises `Conflict`."""
        member = self._member
        if member.core.membership is None and member.core.last_index > 1 and member.identity.cluster_id != cluster_id:
            raise Conflict(
                f"{id} is in a cluster, but this member has data of its own",
                hint="run `python -m discovery.raft.rebuild` to quarantine this member's data",
            )
        self._update_identity(cluster_id=cluster_id)
        result = await member.rpc.call(id, self._join_request(), 2 * _RPC_TIMEOUT_S)
        if isinstance(result, ErrorReply):
            log.info("%s refused the join request, will retry: %s", id, result.message)
        return isinstance(result, OkReply)

    def _join_request(self) -> Join:
        return Join(self._cluster.address, self._member.identity.incarnation)

    async def _announce_address(self) -> None:
        """Send this member's current address to the leader. Peers may be unable to respond until it is recorded."""
        member = self._member
        try:
            if member.core.is_leader:
                await self._admit(member.member_id, self._cluster.uuid, self._join_request())
            elif leader_id := member.core.leader_id:
                await member.rpc.call(leader_id, self._join_request(), _RPC_TIMEOUT_S)
            else:
                for id in self._cluster.initial_members.keys() - {member.member_id}:
                    await member.rpc.call(id, self._join_request(), _RPC_TIMEOUT_S / 4)
        except ServiceError as error:
            log.info("failed to announce this member's new address, will retry: %s", error.message)

    # Membership changes

    async def change(self, change: MembershipChange, timeout_s: float) -> None:
        """Change the membership, forwarding the request to the leader if necessary. Raises `ServiceError`."""
        member = self._member
        if change.verb in ("remove", "demote") and change.member_id == member.member_id:
            await self._step_down()
        if member.core.is_leader:
            await self._apply_change(change, timeout_s)
            return
        deadline_s = clock.monotonic_s() + timeout_s
        may_be_applied = False
        while True:
            leader_id = member.core.leader_id
            result = await member.rpc.call(leader_id, change, deadline_s - clock.monotonic_s()) if leader_id else None
            # After an attempt with an unknown outcome, the leader may refuse the retry as a duplicate.
            if leader_id and result is None:
                may_be_applied = True
            if isinstance(result, OkReply) or (may_be_applied and _is_change_applied(change, member.core.membership)):
                return
            if isinstance(result, ErrorReply) and result.code != NotLeader.code:
                raise _to_service_error(result)
            if clock.monotonic_s() > deadline_s:
                raise DeadlineExceeded(
                    "no leader confirmed the membership change", hint="it may have been applied; check the member list"
                )
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def handle_request(
        self, id: str, uuid: str, request: Join | MembershipChange, reply: Callable[[RpcResult], None]
    ) -> None:
        """Handle a peer's join or membership change request. `id` and `uuid` come from the peer's certificate."""
        core = self._member.core
        try:
            if core.is_leader and isinstance(request, Join):
                await self._admit(id, uuid, request)
            elif core.is_leader and isinstance(request, MembershipChange):
                await self.change(request, _RPC_TIMEOUT_S)
            elif isinstance(request, Join) and core.leader_id not in ("", id):
                await self._forward_join(id, uuid, request, core.leader_id)
            else:
                raise NotLeader(not_leader(core.leader_id).message)
        except ServiceError as error:
            reply(ErrorReply(error.code, error.message))
            return
        reply(OkReply())

    async def _forward_join(self, id: str, uuid: str, request: Join, leader_id: str) -> None:
        """Forward a join request to the leader, with the identity from the certificate that this member verified."""
        change = MembershipChange("join", id, f"{request.incarnation} {request.address}", uuid)
        result = await self._member.rpc.call(leader_id, change, _RPC_TIMEOUT_S)
        if isinstance(result, ErrorReply):
            raise _to_service_error(result)
        if result is None:
            raise Unavailable(f"{leader_id} did not respond")

    async def _admit(self, id: str, uuid: str, request: Join) -> None:
        def transform(current_membership: Membership) -> Membership:
            peer = current_membership.find(id)
            if peer is None or not current_membership.has_node(id, uuid):
                raise NotFound(f"this node is not registered as member {id} of this cluster", hint="add it first")
            peer = msgspec.structs.replace(peer, address=request.address, uuid=uuid)
            if peer.incarnation == request.incarnation:
                return current_membership.with_peer(peer)
            return current_membership.with_peer(peer).with_incarnation(id, request.address, request.incarnation)

        await self._propose(transform, _RPC_TIMEOUT_S)

    async def _apply_change(self, change: MembershipChange, timeout_s: float) -> None:
        id = change.member_id

        def transform(current_membership: Membership) -> Membership:
            match change.verb:
                case "add":
                    return current_membership.with_new_member(id, change.address, change.uuid)
                case "remove":
                    return current_membership.without_member(id)
                case "promote":
                    return current_membership.with_promotable(id)
                case "demote":
                    return current_membership.with_demotion(id)
            raise Invalid(f"unknown membership change {change.verb!r}")

        if change.verb == "join":
            incarnation, _, address = change.address.partition(" ")
            await self._admit(id, change.uuid, Join(address, int(incarnation)))
        elif change.verb in ("remove", "demote") and id == self._member.member_id:
            raise Conflict(f"{id} is the leader and could not transfer leadership to another member")
        else:
            await self._propose(transform, timeout_s)

    async def _propose(self, transform: Callable[[Membership], Membership], timeout_s: float) -> None:
        """Wait for the previous change to commit, then propose the transformed membership and wait for it.

        Raises:
            ServiceError: the change was refused, or it timed out and may still be committed.
        """
        core = self._member.core
        try:
            async with asyncio.timeout(timeout_s), self._change_lock:
                while not core.is_membership_settled:
                    if not core.is_leader:
                        raise NotLeader("this member is no longer the leader", hint="nothing was changed")
                    await asyncio.sleep(0.02)
                current_membership = core.membership
                assert current_membership is not None
                proposed_membership = transform(current_membership)
                if proposed_membership == current_membership:
                    return
                if not core.has_quorum(proposed_membership):
                    raise Conflict(
                        "the store would lose quorum, because too few of the resulting voters are reachable",
                        hint="remove the unreachable members first",
                    )
                term = core.term
                index = core.propose_membership(proposed_membership)
                self._member.wake()
                await self._member.wait_applied(index)
                if core.membership_at(index) != proposed_membership:
                    raise NotLeader(f"leadership was lost in term {term}", hint="nothing was changed")
                if core.membership == current_membership:
                    raise Unavailable("the new voter stopped responding", hint="nothing was changed")
        except TimeoutError as error:
            raise Unavailable(
                "no quorum confirmed the membership change in time", hint="it may have been applied"
            ) from error
        self.wake()

    # Promotion and demotion

    async def _adjust_voters(self) -> None:
        """Promote or demote one member if necessary. A committed change triggers the next reconciliation at once."""
        core = self._member.core
        current_membership = core.membership
        if current_membership is None or not core.is_membership_settled or self._is_stepping_down:
            return
        peer = voters.next_change(
            current_membership, self._member.member_id, core.ready_peers(_READY_LAG_ENTRIES_MAX), core.lost_peers()
        )
        if peer is not None:
            await self._toggle_voter(current_membership, peer)

    async def _toggle_voter(self, current_membership: Membership, peer: Peer) -> None:
        """Promote a learner or demote a voter, unless the membership has changed since `current_membership`."""
        proposed_membership = current_membership.with_voter_status(peer.id, is_voter=not peer.is_voter)
        try:
            await self._propose(
                lambda latest_membership: (
                    proposed_membership if latest_membership == current_membership else latest_membership
                ),
                _RPC_TIMEOUT_S,
            )
        except ServiceError as error:
            log.warning("failed to promote or demote %s, will retry: %s", peer.id, error.message)
            return
        log.info("%s %s", peer.id, "was demoted to learner" if peer.is_voter else "was promoted to voter")

    async def _step_down(self) -> None:
        """Transfer leadership. A sole voter first promotes a learner that has caught up."""
        core = self._member.core
        self._is_stepping_down = True  # Otherwise `_adjust_voters` would demote the second voter immediately.
        try:
            current_membership = core.membership
            if core.is_leader and core.is_sole_voter and current_membership is not None:
                ready_ids = core.ready_peers(_READY_LAG_ENTRIES_MAX)
                if successors := [peer for peer in current_membership.peers if peer.id in ready_ids]:
                    await self._toggle_voter(current_membership, max(successors, key=lambda peer: peer.is_promotable))
            await self._member.transfer_leadership()
        finally:
            self._is_stepping_down = False


def _is_change_applied(change: MembershipChange, current_membership: Membership | None) -> bool:
    """Return whether the membership already reflects a change whose response was lost."""
    peer = current_membership.find(change.member_id) if current_membership else None
    match change.verb:
        case "add":
            return peer is not None and peer.address == change.address and change.uuid in ("", peer.uuid)
        case "remove":
            return peer is None
        case "promote":
            return peer is not None and peer.is_promotable
        case _:
            return peer is not None and not peer.is_voter and not peer.is_promotable


def _to_service_error(refusal: ErrorReply) -> ServiceError:
    return ServiceError.from_body(ErrorBody(code=refusal.code, message=refusal.message, family=refusal.code))
