"""An agent that mirrors a real etcd cluster serves the same API, even when the etcd leader fails."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Iterator
from contextlib import aclosing
from pathlib import Path

import pytest

from discovery.daemon import Daemon
from discovery.errors import LeaseNotFound, TransactionFailed
from discovery.proxy.agent import Agent
from discovery.proxy.migrate import import_snapshot
from discovery.proxy.upstream import Upstream
from discovery.raft import offline
from discovery.store.operations import RangeRequest
from discovery.types import Instance
from discovery.wire.errors import Conflict, Unavailable
from discovery.wire.http import server
from discovery.wire.http.client import HttpClient
from discovery.wire.tls.contexts import client_context
from tests.discovery.client import ExtendedServices, ExtendedStore
from tests.discovery.conftest import TIMEOUT_S, running_daemon
from tests.discovery.etcd.cluster import TlsEtcdCluster, etcd_cluster
from tests.support.waiting import async_wait_until

WRITE_COUNT = 60


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TlsEtcdCluster]:
    with etcd_cluster(tmp_path_factory.mktemp("etcd")) as cluster:
        yield cluster


def client_tls(etcd: TlsEtcdCluster) -> ssl.SSLContext:
    return client_context(str(etcd.client), str(etcd.client), etcd.ca.read_text())


async def test_each_write_is_applied_once_across_a_leader_failure(etcd: TlsEtcdCluster, tmp_path: Path) -> None:
    agent = Agent.create(etcd.urls, "one", client_tls(etcd))
    local_address, received_values = f"unix://{tmp_path / 'a.sock'}", []
    async with asyncio.TaskGroup() as tasks, server.listen_unix(agent.application(), tmp_path / "a.sock"):
        agent_task = tasks.create_task(agent.run())
        await agent.mirror.wait_ready()
        watch_started = asyncio.Event()

        async def watch() -> None:
            async with ExtendedStore(local_address) as store, aclosing(store.watch("n")) as events:
                async for event in events:
                    watch_started.set()
                    if event.value is not None:
                        received_values.append(int(event.value))

        watch_task = tasks.create_task(watch())
        await asyncio.wait_for(watch_started.wait(), 20)  # For earlier writes, a watch yields only the latest value.
        async with ExtendedStore(local_address) as store, ExtendedServices(local_address) as services:
            lease = await store.lease_grant(30)
            instance = await services.register(Instance(id="i", service="web", host="10.0.0.1", port=1), lease=lease)
            revision = await store.create("n", b"0")
            for number in range(1, WRITE_COUNT):
                if number == WRITE_COUNT // 2:
                    etcd.kill(killed_member := await asyncio.to_thread(etcd.leader))
                revision = await store.replace("n", b"%d" % number, mod_revision=revision)  # Fails if applied twice.
            assert await store.lease_keep_alive(lease) == 30
            assert await services.instances("web") == [instance]
            with pytest.raises(TransactionFailed):
                await store.create("n", b"")
            await store.lease_revoke(lease)
            assert await services.instances("web") == []
            with pytest.raises(LeaseNotFound):
                await store.lease_keep_alive(lease)
        await async_wait_until(
            "the watch delivers the last write", lambda: WRITE_COUNT - 1 in received_values, TIMEOUT_S
        )
        assert received_values == list(range(WRITE_COUNT))
        watch_task.cancel()
        agent_task.cancel()
    etcd.start(killed_member)


@pytest.mark.slow
async def test_snapshot_migrates_the_store_to_etcd_and_back(
    etcd: TlsEtcdCluster, daemon: Daemon, address: str, tmp_path: Path
) -> None:
    upstream = Upstream(etcd.urls, client_tls(etcd))
    await upstream.request("/v3/kv/deleterange", {"key": b"\0", "range_end": b"\0"}, is_write=True)
    expected = {f"k/{number}": b"v" * number * 2000 for number in range(250)}
    async with ExtendedStore(address) as store:
        for key, value in expected.items():
            await store.put(key, value)
        await store.put("leased", b"", lease=await store.lease_grant(30))
    await save_snapshot(address, store_snapshot := tmp_path / "to-etcd")
    assert (await import_snapshot(store_snapshot, upstream))["keys"] == len(expected)
    with pytest.raises(Conflict):
        await import_snapshot(store_snapshot, upstream)
    agent = Agent.create(etcd.urls, "one", client_tls(etcd))
    async with asyncio.TaskGroup() as tasks, server.listen_unix(agent.application(), tmp_path / "a.sock"):
        agent_task = tasks.create_task(agent.run())
        await agent.mirror.wait_ready()
        async with ExtendedStore(f"unix://{tmp_path / 'a.sock'}") as store:
            await store.put("leased", b"", lease=await store.lease_grant(30))
        await save_snapshot(f"unix://{tmp_path / 'a.sock'}", etcd_snapshot := tmp_path / "from-etcd")
        agent_task.cancel()
    live_records = offline.read_snapshot(etcd_snapshot).state.read(RangeRequest(key=b"\0", range_end=b"\0")).records
    assert {record.key.decode(): record.value for record in live_records} == expected
    await upstream.close()


async def save_snapshot(address: str, file: Path) -> None:
    async with HttpClient(address) as client:
        file.write_bytes(await client.request("GET", "/snapshot"))


async def test_watch_resumes_on_a_store_with_a_lower_revision(tmp_path: Path) -> None:
    socket = tmp_path / "d.sock"
    async with ExtendedStore(f"unix://{socket}") as store, aclosing(store.watch("a")) as events:
        async with running_daemon(tmp_path / "one", socket):
            for number in range(9):
                await store.put("a", b"%d" % number)
            assert [(await anext(events)).value for _ in range(2)] == [b"8", None]
        async with running_daemon(tmp_path / "other", socket):
            await store.put("a", b"new")
            async with asyncio.timeout(TIMEOUT_S):
                assert (await anext(events)).value == b"new"


async def test_member_without_client_authentication_is_rejected(etcd: TlsEtcdCluster) -> None:
    etcd.kill(0)
    etcd.start(0, requires_client_cert=False)
    insecure_upstream, secure_upstream = (Upstream([url], client_tls(etcd)) for url in etcd.urls[:2])
    await insecure_upstream.request("/v3/kv/range", b'{"key":"AA=="}', is_write=False, timeout_s=20)
    with pytest.raises(Unavailable, match="client-cert-auth"):
        await insecure_upstream.check_client_auth()
    await secure_upstream.check_client_auth()
    for upstream in (insecure_upstream, secure_upstream):
        await upstream.close()
