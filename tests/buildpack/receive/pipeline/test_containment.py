"""Failing tasks, unreadable records and revoked tokens, with git-receive, a blob store and a real controller."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest

from buildpack.receive import daemon
from buildpack.receive.bundles import BundleStore
from buildpack.receive.cleanup import StorageCleanup
from buildpack.receive.pipeline.layers import DependencyRecord
from buildpack.receive.pipeline.types import BuildSettings
from buildpack.receive.repositories import Repositories
from controller import tables
from controller.blobstore import daemon as blobstore
from controller.blobstore.client import BlobClient
from controller.client.asynchronous import ControllerClient
from controller.daemon import ControllerDaemon
from controller.model.apps import App, Bundle, BundleChain
from controller.model.auth import RoleGrant
from controller.model.builds import BuildEvent, NewBuild
from controller.model.releases import Artifact, NewRelease
from controller.state.builds import BUILD_SERVICE
from discovery.client import Services
from discovery.kit import activator
from discovery.kit.health import TaskHealth
from discovery.kit.supervisor import supervise
from discovery.kit.table import Table
from discovery.types import Instance
from discovery.wire.errors import Unauthorized
from hostd.types.images import LayerRef
from tests.buildpack.conftest import GitTestCluster
from tests.buildpack.fakes import FakeController
from tests.buildpack.receive.pipeline.conftest import next_job
from tests.controller.blobstore.cluster import store_blob
from tests.controller.client import FullControllerClient
from tests.controller.conftest import PUSH_KEY
from tests.controller.fake_host import FakeHost
from tests.controller.server.api.access import connect
from tests.support.memory_store import MemoryDiscovery
from tests.support.task_faults import forbid_task_bugs, task_faults
from tests.support.users import sign_in


@asynccontextmanager
async def running_blobstore(directory: Path, discovery: MemoryDiscovery) -> AsyncIterator[str]:
    environment = {"BLOBSTORE_KEY": "key", "BLOBSTORE_DATA": str(directory), "BLOBSTORE_RESERVE_MIB": "0"}
    async with blobstore.running(environment | {"STORE_URL": discovery.address}, "127.0.0.1") as port:
        yield f"http://127.0.0.1:{port}"


async def ping(port: int) -> bytes:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(activator.PING_REQUEST_PREFIX)
    response = await asyncio.wait_for(reader.read(), 10)
    writer.close()
    return response


@pytest.mark.parametrize("name", ["gitreceive", "blobstore"])
async def test_each_failing_task_is_contained_reported_and_recovers(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    controller: ControllerDaemon,
    discovery: MemoryDiscovery,
    host_key: str,
    name: str,
) -> None:
    @asynccontextmanager
    async def running_daemons() -> AsyncIterator[tuple[TaskHealth, str, int]]:
        health = TaskHealth()
        monkeypatch.setattr(daemon if name == "gitreceive" else blobstore, "supervise", lambda: supervise(health))
        cluster = GitTestCluster(FakeController(tmp_path), controller.port, discovery.address, host_key)
        async with running_blobstore(tmp_path / "blobs", discovery) as url:
            settings = replace(cluster.settings(url, tmp_path / "git"), controller_key=PUSH_KEY, blobstore_key="key")
            async with daemon.running(settings, activator.listen("127.0.0.1", 0)) as port:
                yield health, url, port

    async def is_alerting(task: str) -> bool:
        await asyncio.sleep(150)
        problems = (await tables.CURRENT_PROBLEMS.list(controller.store.raw)).complete().values()
        return any(f'"{task}" of {name}' in problem.message for problem in problems)

    async with running_daemons() as (health, _, _):
        tasks = list(health.pass_counts)
    assert len(tasks) >= 3
    with forbid_task_bugs(), task_faults() as faults:
        for task in tasks:
            faults.set(task)
            async with running_daemons() as (health, url, port):
                assert await is_alerting(task), task
                assert [failure.task for failure in health.problems()] == list(health.failure_counts) == [task]
                assert all(health.pass_counts.values())
                await store_blob(url, task.encode(), service_url=url)
                assert task == "SSH listener" or await ping(port) == activator.PING_RESPONSE
                faults.set()
                assert not await is_alerting(task), task
                assert (health.problems(), await ping(port)) == ([], activator.PING_RESPONSE)


@pytest.mark.parametrize(
    "table",
    [tables.REPOSITORIES, tables.ARTIFACTS, tables.RELEASES, tables.APPS, tables.TRASH],
    ids=lambda table: table.prefix,
)
async def test_unreadable_record_deletes_no_blob_or_repository(
    tmp_path: Path,
    controller: ControllerDaemon,
    discovery: MemoryDiscovery,
    client: FullControllerClient,
    push_client: ControllerClient,
    app: App,
    table: Table[Any],
) -> None:
    store, repositories = controller.store.raw, Repositories(tmp_path / "git", tmp_path, reserve_bytes=0)
    repositories.path(app.id).mkdir(parents=True)
    async with running_blobstore(tmp_path, discovery) as url:
        blobs = BlobClient(url, "key")
        slug, tools, bundle, _ = [
            await store_blob(url, content, service_url=url) for content in (b"slug", b"tools", b"bundle", b"garbage")
        ]
        for path in tmp_path.glob("sha256/*/*"):
            os.utime(path, (0, 0))
        meta = DependencyRecord(layers=(LayerRef(digest=tools, size_bytes=5),)).as_meta()
        await tables.ARTIFACTS.put(
            store, "a", Artifact(id="a", kind="slug", meta=meta, layers=(LayerRef(digest=slug, size_bytes=4),))
        )
        await client.create_release(app.id, NewRelease(artifact_ids=("a",)))
        chain = BundleChain(bundles=(Bundle(digest=bundle, size_bytes=6, refs_digest=""),), head="")
        await tables.REPOSITORIES.put(store, app.id, chain)
        if table is tables.TRASH:
            await client.delete_app(app.id)
        (record,) = (await store.range(table.prefix)).items
        cleanup = StorageCleanup(push_client, blobs, repositories, BundleStore(store, blobs, repositories))
        for value in (record.value[:-3], record.value):
            await store.put(record.key, value)
            await cleanup.run()
            await cleanup.run()  # It would delete the bundles of a repository that the first one has removed.
        assert (await blobs.all_digests(), repositories.ids()) == ({slug, tools, bundle}, [app.id])
        assert await tables.REPOSITORIES.get(store, app.id) == chain


async def test_revoked_token_ends_its_remote_deploy_and_the_job(
    tmp_path: Path,
    controller: ControllerDaemon,
    discovery: MemoryDiscovery,
    host: FakeHost,
    host_key: str,
    settings: BuildSettings,
    app: App,
) -> None:
    async def deploy() -> None:
        token = await sign_in(controller, "eve", RoleGrant(role="deployer", app_id=app.id))
        async with connect(controller, token) as http:
            body = msgspec.json.encode(NewBuild(image_reference="a"))
            events = http.events(f"/apps/{app.id}/builds", BuildEvent, method="POST", data=body)
            with pytest.raises(Unauthorized):
                _ = [event async for event in events]

    async def revoke() -> None:
        spec = await next_job(host)
        await controller.backend.directory.revoke_tokens(lambda _: True)
        await asyncio.sleep(5)
        assert host.stops == [spec.id]

    cluster = GitTestCluster(FakeController(tmp_path), controller.port, discovery.address, host_key)
    async with running_blobstore(tmp_path / "blobs", discovery) as url, Services(discovery.address) as services:
        receive = replace(
            cluster.settings(url, tmp_path / "git"),
            controller_key=PUSH_KEY,
            api_keys=(PUSH_KEY,),
            blobstore_key="key",
            build=settings,
        )
        listener = activator.listen("127.0.0.1", 0)
        await services.register(
            Instance(id="a", service=BUILD_SERVICE, host="127.0.0.1", port=listener.getsockname()[1])
        )
        async with daemon.running(receive, activator.listen("127.0.0.1", 0), api_listener=listener):
            await asyncio.gather(deploy(), revoke())
            assert await tables.PUSH_LOCKS.get(controller.store.raw, app.id) is None
