"""Maintenance of a three-member store: voter changes, forced new clusters, and agents across leader changes."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from discovery.client import Services, Store
from discovery.daemon import Daemon
from discovery.errors import LeaseNotFound
from discovery.proxy import mirror
from discovery.raft import offline
from discovery.raft.member import Member
from discovery.raft.storage.disk import DISK, DiskIO
from discovery.store.operations import Compact, PutRequest, RangeRequest
from discovery.types import Instance, StoreStatus
from discovery.wire.errors import Conflict, Invalid, NotFound, ServiceError
from discovery.wire.http import server
from discovery.wire.http.client import HttpClient
from tests.discovery.members import FAST_RAFT_TIMEOUTS, InProcessCluster, start_members
from tests.discovery.proxy.support import running_agent, wait_connected
from tests.support.supervised import run_supervised
from tests.support.waiting import async_wait_until

TIMEOUT_S = 60.0


@dataclass
class DaemonCluster(InProcessCluster):
    """Members that run as complete daemons, each with its API on `ID.sock`."""

    daemons: dict[str, Daemon] = field(default_factory=dict)

    def address(self, id: str) -> str:
        return f"unix://{self.directory / id}.sock"

    def start(self, id: str, *, disk: DiskIO = DISK) -> Member:
        daemon = self.daemons[id] = Daemon.create(self.directory / id, id, self.cluster(id), FAST_RAFT_TIMEOUTS)
        self.live[id] = daemon.member
        self.member_tasks[id] = self.tasks.create_task(self._serve(id, daemon))
        return daemon.member

    async def _serve(self, id: str, daemon: Daemon) -> None:
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(daemon.member.run())
                tasks.create_task(run_supervised(daemon.start))
                async with server.listen_unix(daemon.application(), Path(f"{self.directory / id}.sock")):
                    await asyncio.Event().wait()
        except* (ServiceError, OSError) as group:
            self.errors[id] = group

    async def status(self, id: str) -> StoreStatus:
        async with HttpClient(self.address(id)) as client:
            return await client.request("GET", "/status", into=StoreStatus)

    async def change_member(self, id: str, member: str, verb: str, **query: str) -> None:
        async with HttpClient(self.address(id)) as client:
            await client.request("POST", f"/members/{member}/{verb}", query=query)


def daemon_cluster(directory: Path, count: int = 3) -> contextlib.AbstractAsyncContextManager[DaemonCluster]:
    return start_members(DaemonCluster, directory, count)


async def voters(cluster: DaemonCluster, id: str) -> list[str]:
    return [member.id for member in (await cluster.status(id)).members if member.is_voter]


async def wait_for_voters(cluster: DaemonCluster, id: str, expected: list[str]) -> None:
    async def has_expected_voters() -> bool:
        return await voters(cluster, id) == expected

    await async_wait_until(f"member {id} reports the voters {expected}", has_expected_voters, TIMEOUT_S)


async def test_any_member_can_demote_promote_and_remove(tmp_path: Path) -> None:
    async with daemon_cluster(tmp_path) as cluster:
        leader = (await cluster.leader()).member_id
        follower, other = (id for id in cluster.live if id != leader)
        status = await cluster.status(follower)
        assert (status.role, status.leader_id) == ("follower", leader)
        assert [member.id for member in status.members if member.is_leader] == [leader]
        await cluster.change_member(follower, other, "demote")
        await wait_for_voters(cluster, follower, [leader])  # With two voters, losing either would stop the store.
        await async_wait_until("the member is a learner", lambda: cluster.daemons[other].status().role == "learner")
        async with Store(cluster.address(other)) as store:
            await store.put("a", b"1")  # A learner still replicates and forwards writes.
        await cluster.change_member(follower, other, "promote")
        await wait_for_voters(cluster, follower, sorted(cluster.live))
        await cluster.change_member(follower, leader, "demote")  # Transfers leadership first.
        await async_wait_until(
            "the old leader is a learner", lambda: cluster.daemons[leader].status().role == "learner"
        )
        assert (await cluster.leader()).member_id in (follower, other)
        await wait_for_voters(cluster, follower, [(await cluster.leader()).member_id])
        with pytest.raises(NotFound):
            await cluster.change_member(follower, "unknown", "promote")
        await cluster.change_member(follower, leader, "remove")

        async def is_removed() -> bool:
            return leader not in [member.id for member in (await cluster.status(follower)).members]

        await async_wait_until("the old leader is removed", is_removed, TIMEOUT_S)


async def test_forced_new_cluster_keeps_only_the_keys_without_a_lease(tmp_path: Path) -> None:
    async with daemon_cluster(tmp_path) as cluster:
        async with Store(cluster.address("a")) as store:
            lease = await store.lease_grant(60)
            for number in range(20):
                await store.put(f"k/{number}", b"v", lease=lease if number == 3 else 0)
        await async_wait_until("member a applies the writes", lambda: cluster.live["a"].state.revision == 21)
        with pytest.raises(Conflict):
            offline.force_new_cluster(cluster.directory / "a")
        for id in ("b", "c", "a"):
            await cluster.stop(id)
        state_dir = cluster.directory / "a"
        assert offline.force_new_cluster(state_dir) == {"revision": 21, "keys": 20, "leases": 1}
        assert offline.adopt_staged(state_dir) == cluster.directory / "a.before-1"
        cluster.start("a")
        await wait_for_voters(cluster, "a", ["a"])
        async with Store(cluster.address("a")) as store:
            assert len((await store.range("k/")).items) == 19
            with pytest.raises(LeaseNotFound):
                await store.lease_keep_alive(lease)
            await store.put("new", b"1")
        # A member of the old cluster cannot rejoin with its old state.
        cluster.start("b")
        await asyncio.sleep(1.0)
        assert await voters(cluster, "a") == ["a"]
        assert cluster.live["b"].state.read(RangeRequest(key=b"new")).count == 0
        await cluster.stop("b")
        # It can rejoin after it is wiped and promoted.
        shutil.rmtree(cluster.directory / "b")
        await cluster.change_member("a", "b", "promote", address=cluster.addresses["b"])
        cluster.start("b")
        await wait_for_voters(cluster, "a", ["a"])
        await async_wait_until(
            "member b catches up", lambda: cluster.live["b"].state.revision == cluster.live["a"].state.revision
        )
        assert cluster.live["b"].state.snapshot() == cluster.live["a"].state.snapshot()


async def test_requested_force_new_cluster_is_applied_at_the_next_start(tmp_path: Path) -> None:
    async with daemon_cluster(tmp_path) as cluster:
        async with Store(cluster.address("a")) as store:
            await store.put("a", b"1")
        await async_wait_until("member a applies the write", lambda: cluster.live["a"].state.revision == 2)
        offline.request_force(cluster.directory / "a")
        for id in list(cluster.live):
            await cluster.stop(id)
        assert "forced a new cluster" in offline.apply_pending(cluster.directory / "a")
        assert offline.apply_pending(cluster.directory / "a") == ""
        cluster.start("a")
        await wait_for_voters(cluster, "a", ["a"])


async def test_agent_follows_the_store_across_leader_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mirror, "PROBE_INTERVAL_S", 0.2)
    async with (
        daemon_cluster(tmp_path) as cluster,
        running_agent(tmp_path / "agent.sock", *map(cluster.address, cluster.live)) as agent,
    ):
        await wait_connected(agent)
        agent_address = f"unix://{tmp_path / 'agent.sock'}"
        async with Services(agent_address) as services, Store(agent_address) as store:
            lease = await store.lease_grant(60)
            for round in range(3):
                leader = (await cluster.leader()).member_id
                await cluster.stop(leader)
                async with asyncio.timeout(TIMEOUT_S):
                    while True:
                        try:
                            await store.put(f"round/{round}", b"1")
                            instance = Instance(id=f"i{round}", service="web", host="10.0.0.1", port=round + 1)
                            await services.register(instance, lease=lease)
                            break
                        except ServiceError:
                            await asyncio.sleep(0.1)
                assert len(agent.catalog.instances("web")) == round + 1
                cluster.start(leader)
                await cluster.wait_all_voting()
            state = (await cluster.leader()).state
            await async_wait_until("the mirror catches up", lambda: agent.mirror.state.revision == state.revision)
            all_keys = RangeRequest(key=b"\0", range_end=b"\0")
            assert agent.mirror.state.read(all_keys) == state.read(all_keys)
            assert agent.mirror.resync_count == 1
            assert await store.lease_keep_alive(lease) == 60
            await store.lease_revoke(lease)
            await async_wait_until(
                "the instance is removed from the catalog", lambda: not agent.catalog.instances("web")
            )


async def test_each_metric_reports_its_own_quantity(daemon: Daemon, address: str) -> None:
    for number in range(3):
        await daemon.services.register(Instance(id=f"i{number}", service=f"s{number % 2}", host="10.0.0.1", port=1), 0)
    for number in range(4):
        await daemon.leases.grant(600, number + 1)
        await daemon.member.propose(PutRequest(key=b"k"))
    await daemon.member.propose(Compact(revision=5))
    async with HttpClient(address) as http:
        lines = (await http.request("GET", "/metrics")).decode().splitlines()
    values = dict(line.split() for line in lines if not line.startswith("#"))
    member, state = daemon.member, daemon.member.state
    expected = {"is_leader": 1, "has_leader": 1, "members": 1, "leader_changes_total": 1, "proposals_pending": 0}
    expected |= {"watches": 0, "services": 2, "instances": 3, "leases": 4, "compacted_revision": 5}
    expected |= {"term": member.term, "applied_index": member.applied_index, "disk_bytes": member.disk_bytes()}
    expected |= {"revision": state.revision, "keys": state.key_count}
    expected |= {"history_events": state.history_event_count, "history_bytes": state.history_bytes}
    assert {name: float(values[f"discovery_{name}"]) for name in expected} == expected
    assert (daemon.is_ready(), [peer.is_leader for peer in daemon.status().members]) == (True, [True])


async def test_new_member_needs_a_host_and_a_port(address: str) -> None:
    async with HttpClient(address) as http:
        for text in ("host", ":1", "host:port"):
            with pytest.raises(Invalid):
                await http.request("POST", "/members/b/promote", query={"address": text})
