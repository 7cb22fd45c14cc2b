"""A member of the store is a node with an ID: its name and its address prove nothing."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from discovery.raft import offline
from discovery.raft.member import Member
from discovery.raft.transport.messages import MembershipChange, Join, Propose, ReadIndex, ErrorReply
from discovery.store.operations import PutRequest, RangeRequest
from discovery.wire.errors import Unavailable
from tests.discovery.members import DEADLINE_S, free_ports, members


async def until(holds: Callable[[], object]) -> None:
    async with asyncio.timeout(DEADLINE_S):
        while not holds():
            await asyncio.sleep(0.01)


def is_connected(member: Member, id: str) -> bool:
    return id in member._hellos


async def test_removed_member_is_disconnected_and_cannot_write(tmp_path: Path) -> None:
    async with members(tmp_path) as made:
        leader = await made.leader()
        removed = next(member for member in made.live.values() if member is not leader)
        await leader.change_membership(MembershipChange("remove", removed.member_id))
        with pytest.raises(Unavailable):
            await removed.propose(PutRequest(key=b"marker", value=b"x"), 1.0)
        assert not (await leader.read(RangeRequest(key=b"marker"))).records
        await until(lambda: not any(is_connected(removed, id) for id in made.live))


async def test_another_node_cannot_take_over_a_members_name(tmp_path: Path) -> None:
    async with members(tmp_path) as made:
        leader = await made.leader()
        id = next(id for id in made.live if id != leader.member_id)
        before = leader.core.membership
        await made.stop(id)
        shutil.rmtree(tmp_path / id)
        made.uuids[id] = "rebuilt"
        rebuilt = made.start(id)
        await until(lambda: is_connected(rebuilt, leader.member_id) and is_connected(leader, id))
        for question in (Join(made.addresses[id], rebuilt.identity.incarnation), ReadIndex(), Propose(b"")):
            answer = await rebuilt.rpc.call(leader.member_id, question, DEADLINE_S)
            assert isinstance(answer, ErrorReply)
            assert "not a member" in answer.message
        assert leader.core.membership == before

        await leader.change_membership(MembershipChange("remove", id))
        await leader.change_membership(MembershipChange("add", id, made.addresses[id], "rebuilt"))
        await made.voting(3)
        await rebuilt.propose(PutRequest(key=b"marker", value=b"x"))


async def test_member_at_a_new_address_completes_the_majority(tmp_path: Path) -> None:
    async with members(tmp_path) as made:
        for id in "abc":
            await made.stop(id)
        made.addresses["b"] = f"127.0.0.1:{free_ports(1)[0]}"
        made.start("a")
        moved = made.start("b")
        await moved.propose(PutRequest(key=b"marker", value=b"x"), DEADLINE_S)
        await until(lambda: made.addresses["b"] in [peer.address for peer in made.live["a"].status().members])


async def test_forced_store_takes_nothing_from_its_former_members(tmp_path: Path) -> None:
    async with members(tmp_path) as made:
        await made.stop("c")
        offline.force(tmp_path / "c")
        offline.adopt_staged(tmp_path / "c")
        forced, old = made.start("c"), made.live["a"]
        await forced.wait_ready()
        await forced.change_membership(MembershipChange("add", "a", made.addresses["a"]))
        await until(lambda: is_connected(old, "c") and is_connected(forced, "a"))
        for question in (Join(made.addresses["a"], old.identity.incarnation), ReadIndex(), MembershipChange("remove", "a")):
            assert isinstance(await old.rpc.call("c", question, DEADLINE_S), ErrorReply)
