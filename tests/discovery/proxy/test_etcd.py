"""The store of a real etcd, followed in place of our members': the same answers, also while its leader dies."""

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
from discovery.wire.http import server as serve
from discovery.wire.http.client import HttpClient
from discovery.wire.tls.contexts import client_context
from tests.discovery.client import Services, Store
from tests.discovery.conftest import DEADLINE_S, running
from tests.discovery.etcd.cluster import EtcdCluster, etcd_cluster

CHANGES = 60


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    with etcd_cluster(tmp_path_factory.mktemp("etcd")) as cluster:
        yield cluster


def tls_of(etcd: EtcdCluster) -> ssl.SSLContext:
    return client_context(str(etcd.client), str(etcd.client), etcd.ca.read_text())


async def test_each_change_is_made_once_while_the_leader_dies(etcd: EtcdCluster, tmp_path: Path) -> None:
    agent = Agent.create(etcd.urls, "one", tls_of(etcd))
    here, seen = f"unix://{tmp_path / 'a.sock'}", []
    async with asyncio.TaskGroup() as tasks, serve.listen_unix(agent.application(), tmp_path / "a.sock"):
        following = tasks.create_task(agent.run())
        await agent.mirror.wait_ready()
        begun = asyncio.Event()

        async def watch() -> None:
            async with Store(here) as store, aclosing(store.watch("n")) as events:
                async for event in events:
                    begun.set()
                    if event.value is not None:
                        seen.append(int(event.value))

        watching = tasks.create_task(watch())
        await asyncio.wait_for(begun.wait(), 20)  # of what was before, a watch has only the last value
        async with Store(here) as store, Services(here) as services:
            lease = await store.lease_grant(30)
            one = await services.register(Instance(id="i", service="web", host="10.0.0.1", port=1), lease=lease)
            revision = await store.create("n", b"0")
            for number in range(1, CHANGES):
                if number == CHANGES // 2:
                    etcd.kill(dead := await asyncio.to_thread(etcd.leader))
                revision = await store.replace("n", b"%d" % number, mod_revision=revision)  # twice would fail
            assert await store.lease_keep_alive(lease) == 30
            assert await services.instances("web") == [one]
            with pytest.raises(TransactionFailed):
                await store.create("n", b"")
            await store.lease_revoke(lease)
            assert await services.instances("web") == []
            with pytest.raises(LeaseNotFound):
                await store.lease_keep_alive(lease)
        async with asyncio.timeout(20):
            while CHANGES - 1 not in seen:
                await asyncio.sleep(0.01)
        assert seen == list(range(CHANGES))
        watching.cancel()
        following.cancel()
    etcd.start(dead)


async def test_a_snapshot_takes_the_store_there_and_back(
    etcd: EtcdCluster, daemon: Daemon, address: str, tmp_path: Path
) -> None:
    upstream = Upstream(etcd.urls, tls_of(etcd))
    await upstream.request("/v3/kv/deleterange", {"key": b"\0", "range_end": b"\0"}, is_write=True)
    wanted = {f"k/{number}": b"v" * number * 2000 for number in range(250)}
    async with Store(address) as store:
        for key, value in wanted.items():
            await store.put(key, value)
        await store.put("living", b"", lease=await store.lease_grant(30))
    await save(address, there := tmp_path / "there")
    assert (await import_snapshot(there, upstream))["keys"] == len(wanted)
    with pytest.raises(Conflict):
        await import_snapshot(there, upstream)
    agent = Agent.create(etcd.urls, "one", tls_of(etcd))
    async with asyncio.TaskGroup() as tasks, serve.listen_unix(agent.application(), tmp_path / "a.sock"):
        following = tasks.create_task(agent.run())
        await agent.mirror.wait_ready()
        async with Store(f"unix://{tmp_path / 'a.sock'}") as store:
            await store.put("living", b"", lease=await store.lease_grant(30))
        await save(f"unix://{tmp_path / 'a.sock'}", back := tmp_path / "back")
        following.cancel()
    live = offline.read_snapshot(back).state.read(RangeRequest(key=b"\0", range_end=b"\0")).records
    assert {record.key.decode(): record.value for record in live} == wanted
    await upstream.close()


async def save(address: str, file: Path) -> None:
    async with HttpClient(address) as caller:
        file.write_bytes(await caller.request("GET", "/snapshot"))


async def test_a_watch_goes_on_in_a_store_that_is_not_as_far(tmp_path: Path) -> None:
    socket = tmp_path / "d.sock"
    async with Store(f"unix://{socket}") as store, aclosing(store.watch("a")) as events:
        async with running(tmp_path / "one", socket):
            for number in range(9):
                await store.put("a", b"%d" % number)
            assert [(await anext(events)).value for _ in range(2)] == [b"8", None]
        async with running(tmp_path / "other", socket):
            await store.put("a", b"new")
            async with asyncio.timeout(DEADLINE_S):
                assert (await anext(events)).value == b"new"


async def test_one_that_lets_in_everybody_is_not_followed(etcd: EtcdCluster) -> None:
    etcd.kill(0)
    etcd.start(0, requires_client_cert=False)
    open_one, guarded = (Upstream([url], tls_of(etcd)) for url in etcd.urls[:2])
    await open_one.request("/v3/kv/range", b'{"key":"AA=="}', is_write=False, timeout_s=20)
    with pytest.raises(Unavailable, match="client-cert-auth"):
        await open_one.check_client_auth()
    await guarded.check_client_auth()
    for one in (open_one, guarded):
        await one.close()
