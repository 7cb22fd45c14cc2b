"""A member is identified by its node ID. Its name and its address are not sufficient."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from discovery.raft import offline
from discovery.raft.member import Member
from discovery.raft.transport.messages import ErrorReply, Join, MembershipChange, Propose, ReadIndex
from discovery.store.operations import PutRequest, RangeRequest
from discovery.wire.errors import Unavailable
from tests.discovery.members import DEADLINE_S, free_ports, members
from tests.support.waiting import async_wait_until


def is_connected(member: Member, id: str) -> bool:
    return id in member._hellos


async def test_removed_member_is_disconnected_and_cannot_write(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        leader = await cluster.leader()
        removed = next(member for member in cluster.live.values() if member is not leader)
        await leader.change_membership(MembershipChange("remove", removed.member_id))
        with pytest.raises(Unavailable):
            await removed.propose(PutRequest(key=b"marker", value=b"x"), 1.0)
        assert not (await leader.read(RangeRequest(key=b"marker"))).records
        await async_wait_until(
            "the removed member is disconnected", lambda: not any(is_connected(removed, id) for id in cluster.live)
        )


async def test_another_node_cannot_take_over_a_members_name(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        leader = await cluster.leader()
        id = next(id for id in cluster.live if id != leader.member_id)
        before = leader.core.membership
        await cluster.stop(id)
        shutil.rmtree(tmp_path / id)
        cluster.uuids[id] = "rebuilt"
        rebuilt = cluster.start(id)
        await async_wait_until(
            "the rebuilt node is connected to the leader",
            lambda: is_connected(rebuilt, leader.member_id) and is_connected(leader, id),
        )
        for request in (Join(cluster.addresses[id], rebuilt.identity.incarnation), ReadIndex(), Propose(b"")):
            result = await rebuilt.rpc.call(leader.member_id, request, DEADLINE_S)
            assert isinstance(result, ErrorReply)
            assert "not a member" in result.message
        assert leader.core.membership == before

        await leader.change_membership(MembershipChange("remove", id))
        await leader.change_membership(MembershipChange("add", id, cluster.addresses[id], "rebuilt"))
        await cluster.wait_for_voters(3)
        await rebuilt.propose(PutRequest(key=b"marker", value=b"x"))


async def test_member_at_a_new_address_completes_the_majority(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        for id in "abc":
            await cluster.stop(id)
        cluster.addresses["b"] = f"127.0.0.1:{free_ports(1)[0]}"
        cluster.start("a")
        moved = cluster.start("b")
        await moved.propose(PutRequest(key=b"marker", value=b"x"), DEADLINE_S)
        await async_wait_until(
            "the new address is in the membership",
            lambda: cluster.addresses["b"] in [peer.address for peer in cluster.live["a"].status().members],
        )


async def test_forced_cluster_refuses_its_former_members(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        await cluster.stop("c")
        offline.force(tmp_path / "c")
        offline.adopt_staged(tmp_path / "c")
        forced, old = cluster.start("c"), cluster.live["a"]
        await forced.wait_ready()
        await forced.change_membership(MembershipChange("add", "a", cluster.addresses["a"]))
        await async_wait_until(
            "the former member is connected", lambda: is_connected(old, "c") and is_connected(forced, "a")
        )
        for request in (
            Join(cluster.addresses["a"], old.identity.incarnation),
            ReadIndex(),
            MembershipChange("remove", "a"),
        ):
            assert isinstance(await old.rpc.call("c", request, DEADLINE_S), ErrorReply)
