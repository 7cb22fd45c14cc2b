"""Shared helpers for the tests in tests/controller/loops/volume_backups."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any

import msgspec
import pytest
from msgspec.json import encode
from msgspec.structs import replace

from controller.model.apps import App, NewApp
from controller.model.cluster import BucketAccess
from controller.model.resources import ImageStatus, StoredBackup
from controller.model.volume_backups import NewVolumeBackupPolicy, VolumeBackupReport, VolumeJobResult
from controller.server.volume_backups import VolumeBackupService
from controller.state.fleet.hosts import HostTracker
from controller.state.resources.inventory import InventoryStore
from controller.state.store import ControllerStore
from discovery import clock
from discovery.client import Services
from hostd.tables import PROBLEMS
from hostd.types.jobs import JobSpec
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, new_release, running_controller
from tests.controller.fake_host import FakeHost
from tests.controller.state.fleet.volume_support import FakeCluster, deploy_shop
from tests.support.memory_store import MemoryDiscovery
from tests.support.waiting import async_wait_until

BUCKET = BucketAccess(url="https://s3.test/b", prefix="p", region="r", access_key_id="a", secret_access_key="hidden")


def volume_backup_service(store: ControllerStore) -> VolumeBackupService:
    """Return the service without a controller. It regards every node as down."""
    return VolumeBackupService(store, HostTracker(Services(store.raw.address), store.raw))


class BackedUpShop:
    """The app `shop`, whose volume `data` on node two has one verified backup."""

    app: App
    client: FullControllerClient

    def __init__(self, discovery: MemoryDiscovery, cluster: FakeCluster, store: ControllerStore) -> None:
        self.discovery, self.cluster, self.store = discovery, cluster, store
        self.service, self.leader = volume_backup_service(store), AsyncExitStack()

    async def start_leader(self) -> None:
        controller = await self.leader.enter_async_context(running_controller(self.discovery))
        self.url = f"http://127.0.0.1:{controller.port}"
        self.client = await self.leader.enter_async_context(FullControllerClient(self.url, KEY))

    async def job(self, kind: str) -> tuple[FakeHost, JobSpec]:
        def find() -> tuple[FakeHost, JobSpec] | None:
            jobs = ((host, job.spec) for host in (self.cluster.one, self.cluster.two) for job in host.up_jobs())
            return next((pair for pair in jobs if pair[1].labels.get("volume_backup") == kind), None)

        found: tuple[FakeHost, JobSpec] = await async_wait_until(f"a {kind} job runs", find)
        return found

    async def finish(self, kind: str, /, error: str = "", **fields: Any) -> JobSpec:
        host, spec = await self.job(kind)
        backup = StoredBackup(id=spec.id[-8:], kind="snapshot", finished_at=clock.now_s() - 600)
        backup = replace(backup, **fields)
        result = VolumeJobResult(error=error, new_backup=backup if kind == "backup" and not error else None)
        host.write_log(spec.id, encode(result).decode())
        host.end(spec.id, status="crashed" if error else "done", exit_status=int(bool(error)))
        await self.wait_until_ended(kind)
        return spec

    async def wait_until_ended(self, kind: str) -> None:
        async def has_ended() -> bool:
            return kind not in (await self.report()).pending

        await async_wait_until(f"the {kind} has ended", has_ended)

    async def report(self) -> VolumeBackupReport:
        return (await self.service.reports(self.app))[0]

    async def wait_for_doctor(self, text: str) -> None:
        async def is_reported() -> bool:
            item = await self.store.raw.get(PROBLEMS.key(f"volume-backups/{self.app.id}"))
            return text in item.value.decode() if item and text else not item and not text

        await async_wait_until(f"doctor reports {text!r}", is_reported, 70)


@pytest.fixture
async def shop(discovery: MemoryDiscovery, cluster: FakeCluster, store: ControllerStore) -> AsyncIterator[BackedUpShop]:
    shop = BackedUpShop(discovery, cluster, store)
    await store.raw.put("/bootstrap/bucket", encode({"access": encode(BUCKET).decode()}))
    async with shop.leader:
        await shop.start_leader()
        shop.app = await deploy_shop(shop.client, cluster)
        release = await new_release(shop.client, await shop.client.create_app(NewApp(name="platform")))
        await store.change_app(release.app_id, lambda app: msgspec.structs.replace(app, release_id=release.id))
        await store.raw.put("/controller/app_names/controller", release.app_id.encode())
        await InventoryStore(store.raw).set_image("restic", ImageStatus(artifact_id=release.artifact_ids[0]))
        shop.app = await store.app("shop")
        await shop.service.enable(shop.app, "data", NewVolumeBackupPolicy(has_failover=True))
        await shop.finish("backup")
        await shop.finish("verify")
        await async_wait_until("the test volume is gone", lambda: len(cluster.one.volumes | cluster.two.volumes) == 1)
        yield shop


async def shorten_grace_period(shop: BackedUpShop) -> None:
    key = f"{shop.app.id}.data"
    await InventoryStore(shop.store.raw).update(
        lambda inventory: inventory.volume_policies.update(
            {key: msgspec.structs.replace(inventory.volume_policies[key], failover_grace_s=0.2)}
        )
    )
