"""A member's decisions to bootstrap, join or forward a change, given scripted replies from its peers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import closing, nullcontext, suppress
from pathlib import Path
from typing import Any

import msgspec
import pytest

from discovery.raft.bootstrap import MembershipManager
from discovery.raft.core import RaftCore
from discovery.raft.fsm import StateMachine
from discovery.raft.membership.config import Identity, Membership, Peer, RaftConfig, RaftTimeouts
from discovery.raft.proposals import Proposals
from discovery.raft.storage.disk import DISK
from discovery.raft.storage.wal import WriteAheadLog
from discovery.raft.transport.messages import (
    ErrorReply,
    Join,
    MembershipChange,
    OkReply,
    Probe,
    ProbeReply,
    RpcResponse,
    RpcResult,
)
from discovery.raft.transport.rpc import RpcClient
from discovery.wire.errors import AlreadyExists, Conflict, DeadlineExceeded, NotFound
from tests.support.virtual_time import VirtualTimeLoop

EMPTY, WITH_DATA = ProbeReply(0, 1, False), ProbeReply(0, 1, True)
CLUSTERED, WIPED = ProbeReply(7, 1, True), ProbeReply(0, 1, False, 7)
LOCAL_PEER = Peer("a", "a:1", 1, True, uuid="node-a")
CLUSTER = Membership(7, (LOCAL_PEER, Peer("b", "b:1", 1, True), Peer("c", "c:1", 1, False, False, "node-c")))


class ScriptedMember:
    """Member `a`, with a real core. Each peer answers every request with its entry in `replies`, if it has one."""

    def __init__(self, directory: Path) -> None:
        self.member_id, self.not_ready_reason = "a", ""
        self.identity = self.saved_identity = Identity("a", 1)
        self.replies: dict[str, RpcResult | None] = {}
        self.requests: set[tuple[str, object]] = set()
        wal = WriteAheadLog(directory)
        self.core = RaftCore("a", wal, lambda *_: None, lambda *_: None, RaftTimeouts(), incarnation=1)
        self.rpc: RpcClient = RpcClient(self._send)
        self.proposals = Proposals(self.core, StateMachine(None), self.rpc, self.wake, directory, DISK)
        config = RaftConfig("a:1", {id: f"{id}:1" for id in "abc"}, directory, directory, directory, "node-a")
        self.manager = MembershipManager(self, config)

    def _send(self, id: str, request: Any) -> bool:
        self.requests.add((id, request.call))
        if reply := self.replies.get(id):
            asyncio.get_running_loop().call_soon(self.rpc.handle_response, RpcResponse(request.id, reply))
        return reply is not None

    def save_identity(self) -> None:
        self.saved_identity = self.identity

    def call_in_next_iteration(self, callback: Callable[[], None]) -> None:
        callback()

    def wake(self) -> None:
        self.core.step()

    async def wait_applied(self, index: int) -> None:
        self.core.step()

    async def transfer_leadership(self) -> None: ...

    def follow(self, leader_id: str, membership: Membership = CLUSTER) -> None:
        self.core.on_snapshot_installed(1, membership)
        self.core.become_follower(leader_id)

    def reconcile_once(self) -> None:
        with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner, suppress(TimeoutError):
            runner.run(asyncio.wait_for(self.manager.run(), 0.1))


@pytest.fixture
def member(tmp_path: Path) -> Iterator[ScriptedMember]:
    member = ScriptedMember(tmp_path)
    with closing(member.core.wal):
        yield member


@pytest.mark.parametrize(
    ("local", "peer", "outcome"),
    [
        (EMPTY, EMPTY, "bootstrap"),
        (WITH_DATA, EMPTY, "bootstrap"),
        (EMPTY, None, "wait"),
        (EMPTY, WITH_DATA, "wait"),
        (EMPTY, WIPED, "report"),
        (WIPED, EMPTY, "report"),
        (EMPTY, CLUSTERED, "join"),
        (WIPED, CLUSTERED, "join"),
        (CLUSTERED, CLUSTERED, "join"),
        (WITH_DATA, WITH_DATA, "conflict"),
        (WITH_DATA, CLUSTERED, "conflict"),
    ],
)
def test_cluster_is_bootstrapped_only_if_no_other_history_can_exist(
    member: ScriptedMember, local: ProbeReply, peer: ProbeReply | None, outcome: str
) -> None:
    member.identity = member.saved_identity = Identity("a", 1, local.cluster_id, local.lost_cluster_id)
    member.replies = {"b": EMPTY, "c": peer}
    if local.has_data:
        member.core.wal.append(b"\x00x", 2, 0)
    with pytest.raises(Conflict) if outcome == "conflict" else nullcontext():
        member.reconcile_once()
    assert (member.core.membership is not None) == (outcome == "bootstrap")
    assert bool(member.not_ready_reason) == (outcome == "report")
    assert (("c", Join("a:1", 1)) in member.requests) == (member.saved_identity.cluster_id == 7) == (outcome == "join")
    if outcome == "bootstrap":
        peers = (LOCAL_PEER, Peer("b", "b:1"), Peer("c", "c:1"))
        assert member.core.membership == Membership(member.saved_identity.cluster_id, peers)
        assert not member.core.wal.is_dirty


@pytest.mark.parametrize(
    ("recorded", "leader_id", "requests", "lost_cluster_id"),
    [
        ({}, "b", set(), 0),
        ({"is_voter": False}, "b", set(), 7),
        ({"address": "old:1"}, "b", {("b", Join("a:1", 1))}, 0),
        ({"uuid": ""}, "", {("b", Join("a:1", 1)), ("c", Join("a:1", 1))}, 0),
        ({"incarnation": 2}, "b", {("b", Probe()), ("c", Probe())}, 7),
    ],
)
def test_member_corrects_its_record_and_recovers_only_as_a_voter(
    member: ScriptedMember, recorded: dict[str, object], leader_id: str, requests: object, lost_cluster_id: int
) -> None:
    member.identity = member.saved_identity = Identity("a", 1, 7, 7)
    member.follow(leader_id, CLUSTER.with_peer(msgspec.structs.replace(LOCAL_PEER, **recorded)))
    member.reconcile_once()
    assert (member.requests, member.saved_identity) == (requests, Identity("a", 1, 7, lost_cluster_id))


def test_unconfirmed_change_succeeds_only_if_the_membership_reflects_it(member: ScriptedMember) -> None:
    async def scenario() -> None:
        member.follow("b", CLUSTER.with_peer(Peer("d", "d:1")).with_peer(Peer("e", "e:1", 1, True, False)))
        for change in ("add c c:1", "remove x", "promote d", "demote c"):
            await member.manager.change(MembershipChange(*change.split()), 0.3)
        member.replies["b"] = ErrorReply("not_leader", "")
        for change in (
            "add c c:2",
            "add x x:1",
            "remove c",
            "promote c",
            "promote x",
            "demote d",
            "demote e",
            "demote x",
        ):
            with pytest.raises(DeadlineExceeded):
                await member.manager.change(MembershipChange(*change.split()), 0.3)
        member.replies["b"] = ErrorReply("conflict", "")
        with pytest.raises(Conflict):
            await member.manager.change(MembershipChange("remove", "c"), 0.3)
        member.replies["b"] = OkReply()
        await member.manager.change(MembershipChange("remove", "c"), 0.3)

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))


def test_follower_forwards_a_join_with_the_verified_identity(member: ScriptedMember) -> None:
    async def scenario() -> None:
        results: list[RpcResult] = []
        for leader_id, reply in (
            ("b", OkReply()),
            ("b", ErrorReply("conflict", "")),
            ("b", None),
            ("c", None),
            ("", None),
        ):
            member.follow(leader_id)
            member.replies["b"] = reply
            await member.manager.handle_request("c", "node-c", Join("c:2", 9), results.append)
        await member.manager.handle_request("c", "node-c", MembershipChange("remove", "c"), results.append)
        assert [getattr(result, "code", "ok") for result in results] == ["ok", "conflict", "unavailable"] + [
            "not_leader"
        ] * 3
        assert member.requests == {("b", MembershipChange("join", "c", "9 c:2", "node-c"))}

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))


def test_leader_admits_only_the_registered_node(member: ScriptedMember) -> None:
    async def scenario() -> None:
        results: list[RpcResult] = []
        member.follow("", CLUSTER.without_member("b"))
        member.core.step()
        for id, uuid in (("c", "node-x"), ("x", "node-c"), ("c", "node-c"), ("c", "node-c")):
            await member.manager.handle_request(id, uuid, Join("c:2", 9), results.append)
        assert [getattr(result, "code", "ok") for result in results] == ["not_found", "not_found", "ok", "ok"]
        assert member.core.membership == Membership(7, (LOCAL_PEER, Peer("c", "c:2", 9, False, False, "node-c")))
        assert member.core.last_index == 3, "the repeated request must not add an entry"

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))


def test_refusal_is_ignored_only_after_a_lost_reply(member: ScriptedMember) -> None:
    async def scenario() -> None:
        member.follow("b")
        conflicting_add = MembershipChange("add", "c", "c:1", "other-node")
        with pytest.raises(DeadlineExceeded):
            await member.manager.change(conflicting_add, 1)
        for change, error in ((conflicting_add, AlreadyExists), (MembershipChange("remove", "typo"), NotFound)):
            member.replies["b"] = ErrorReply(error.code, "")
            with pytest.raises(error):
                await member.manager.change(change, 1)

        member.replies["b"] = None
        async with asyncio.TaskGroup() as group:
            group.create_task(member.manager.change(MembershipChange("remove", "c"), 5))
            await asyncio.sleep(1)
            member.follow("b", CLUSTER.without_member("c"))
            member.replies["b"] = ErrorReply(NotFound.code, "")

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))
