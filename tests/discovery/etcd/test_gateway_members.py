"""Tests that every member of a three-member cluster returns the same replies from etcd's gateway."""

from __future__ import annotations

import asyncio
import base64
import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from discovery.daemon import Daemon
from discovery.raft.membership.config import RaftConfig
from discovery.wire.http import server
from hostd.node.ca import CertificateAuthority
from tests.discovery.members import write_member_certificate
from tests.support.ports import free_ports
from tests.support.supervised import run_supervised
from tests.support.waiting import async_wait_until
from tests.support.web import HttpSession

TIMEOUT_S = 60.0
MEMBER_NAMES = ("a", "b", "c")


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


@dataclass
class MemberClient:
    """A client of one member's gateway."""

    daemon: Daemon
    session: HttpSession
    address: str
    task: asyncio.Task[None]

    async def post(self, path: str, body: object) -> tuple[int, Any]:
        async with self.session.post(self.address + path, data=json.dumps(body).encode()) as response:
            return response.status, await response.json()

    async def __call__(self, path: str, body: object) -> Any:
        status, reply = await self.post(path, body)
        assert status == 200, reply
        return reply


@asynccontextmanager
async def running_member(daemon: Daemon, session: HttpSession, tasks: asyncio.TaskGroup) -> AsyncIterator[MemberClient]:
    member_task, leases_task = tasks.create_task(daemon.member.run()), tasks.create_task(run_supervised(daemon.start))
    async with server.listen_tcp(daemon.application(), "127.0.0.1", 0) as port:
        yield MemberClient(daemon, session, f"http://127.0.0.1:{port}", member_task)
    for task in (member_task, leases_task):
        task.cancel()
    await asyncio.gather(member_task, leases_task, return_exceptions=True)
    daemon.member.close()


@pytest.fixture
async def members(tmp_path: Path) -> AsyncIterator[list[MemberClient]]:
    ca = CertificateAuthority.create()
    addresses = {name: f"127.0.0.1:{port}" for name, port in zip(MEMBER_NAMES, free_ports(3), strict=True)}
    async with asyncio.TaskGroup() as tasks, AsyncExitStack() as stack:
        session = HttpSession()
        clients = []
        for name in MEMBER_NAMES:
            ca_file, bundle = write_member_certificate(ca, tmp_path / "tls", name)
            cluster = RaftConfig(addresses[name], addresses, ca_file, bundle, bundle)
            daemon = Daemon.create(tmp_path / name, name, cluster)
            clients.append(await stack.enter_async_context(running_member(daemon, session, tasks)))
        async with asyncio.timeout(TIMEOUT_S):
            for member in clients:
                await member.daemon.member.wait_ready()
        await async_wait_until(
            "all members are voters",
            lambda: not any(member.daemon.member.status().is_learner for member in clients),
            TIMEOUT_S,
        )
        yield clients


async def test_all_members_return_the_same_data(members: list[MemberClient]) -> None:
    for number, member in enumerate(members):
        await member("/v3/kv/put", {"key": b64(f"k{number}"), "value": b64("x")})
        for other in members:
            assert (await other("/v3/kv/range", {"key": b64(f"k{number}")}))["kvs"][0]["value"] == b64("x")
        local_read = await member("/v3/kv/range", {"key": b64(f"k{number}"), "serializable": True})
        assert local_read["count"] == "1", "a member must apply a write before it acknowledges it"
    statuses = [await member("/v3/maintenance/status", {}) for member in members]
    assert len({status["leader"] for status in statuses}) == 1
    assert statuses[0]["leader"] in {status["header"]["member_id"] for status in statuses}
    assert len({(status["header"]["cluster_id"], status["header"]["raft_term"]) for status in statuses}) == 1
    lists = [(await member("/v3/cluster/member/list", {}))["members"] for member in members]
    assert lists[0] == lists[1] == lists[2]
    assert {entry["name"]: entry["ID"] for entry in lists[0]} == {
        name: status["header"]["member_id"] for name, status in zip(MEMBER_NAMES, statuses, strict=True)
    }
    assert all(entry["peerURLs"][0].startswith("https://127.0.0.1:") for entry in lists[0])
    assert not any("isLearner" in entry for entry in lists[0])


async def test_leases_and_watches_work_on_every_member(members: list[MemberClient]) -> None:
    first, second, third = members
    lease = (await first("/v3/lease/grant", {"TTL": 600}))["ID"]
    await second("/v3/kv/put", {"key": b64("w/a"), "lease": lease})
    for member in members:
        assert (await member("/v3/lease/keepalive", {"ID": lease}))["result"]["TTL"] == "600"
        entry = await member("/v3/lease/timetolive", {"ID": lease, "keys": True})
        assert (entry["grantedTTL"], entry["keys"]) == ("600", [b64("w/a")])
        assert (await member("/v3/lease/leases", {}))["leases"] == [{"ID": lease}]
    create = json.dumps({"create_request": {"key": b64("w/"), "range_end": b64("w0")}}).encode()
    async with AsyncExitStack() as stack:
        requests = [member.session.post(member.address + "/v3/watch", data=create) for member in members]
        streams = [await stack.enter_async_context(request) for request in requests]
        for stream in streams:
            assert json.loads(await stream.line())["result"]["created"]
        await third("/v3/lease/revoke", {"ID": lease})
        for stream in streams:
            (event,) = json.loads(await stream.line())["result"]["events"]
            assert (event["type"], event["kv"]["key"]) == ("DELETE", b64("w/a"))


async def test_members_can_be_added_and_removed(members: list[MemberClient]) -> None:
    first, second, _ = members
    url = f"https://127.0.0.1:{free_ports(1)[0]}"
    added = await second("/v3/cluster/member/add", {"peerURLs": [url], "isLearner": True})
    assert (added["member"]["peerURLs"], added["member"]["isLearner"]) == ([url], True)
    assert len(added["members"]) == 4
    assert "revision" not in added["header"]
    id = added["member"]["ID"]
    status, reply = await first.post("/v3/cluster/member/add", {"peerURLs": [url]})
    assert (status, reply["message"]) == (412, "etcdserver: Peer URLs already exists")
    removed = await first("/v3/cluster/member/remove", {"ID": id})
    assert id not in {member["ID"] for member in removed["members"]}
    assert (await first.post("/v3/cluster/member/remove", {"ID": id}))[0] == 404
    voter = removed["members"][0]["ID"]
    status, reply = await second.post("/v3/cluster/member/promote", {"ID": voter})
    assert (status, reply["message"]) == (412, "etcdserver: can only promote a learner member")
    assert (await second.post("/v3/cluster/member/update", {"ID": voter, "peerURLs": [url]}))[0] == 501


async def test_followers_keep_serving_after_the_leader_stops(members: list[MemberClient]) -> None:
    await members[0]("/v3/kv/put", {"key": b64("a"), "value": b64("1")})
    leader = next(member for member in members if member.daemon.member.is_leader)
    leader.task.cancel()
    async with asyncio.timeout(TIMEOUT_S):
        for member in members:
            if member is not leader:
                await member("/v3/kv/put", {"key": b64("a"), "value": b64("2")})
                assert (await member("/v3/kv/range", {"key": b64("a")}))["kvs"][0]["value"] == b64("2")
    status, reply = await leader.post("/v3/kv/put", {"key": b64("a")})
    assert (status, reply["code"]) == (503, 14)
    async with leader.session.get(leader.address + "/health") as response:
        assert (await response.json()) == {"health": "false"}
