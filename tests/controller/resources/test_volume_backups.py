"""Volume backups in a real controller and store. The hosts are fake, so each test ends the jobs with a result."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import msgspec
import pytest

from controller.cli.main import flynn as flynn_command
from controller.resources.inventory import InventoryStore
from controller.resources.types import ImageStatus, StoredBackup
from controller.resources.volume_backups.service import VolumeBackupService
from controller.resources.volume_backups.types import (
    VOLUME_BACKUP_PROBLEMS_KEY,
    VOLUME_BACKUPS_PREFIX,
    NewVolumeBackupPolicy,
    NewVolumeRestore,
    VolumeBackupReport,
    VolumeJobResult,
)
from controller.state import keyspace
from controller.state.store import ControllerStore, encode
from controller.types import App, BucketAccess, NewApp
from discovery.wire import clock
from discovery.wire.cli import run_cli
from hostd.types import JobSpec
from tests.controller.cli.conftest import home as home
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, new_release, running_controller
from tests.controller.fake_host import FakeHost
from tests.controller.scheduler.test_volumes import FakeCluster, deploy_shop, mounted_volumes
from tests.controller.scheduler.test_volumes import cluster as cluster
from tests.support.memory_store import MemoryDiscovery
from tests.support.virtual_time import real_time
from tests.support.waiting import async_wait_until

BUCKET = BucketAccess(url="https://s3.test/b", prefix="p", region="r", access_key_id="a", secret_access_key="hidden")


class BackedUpShop:
    """The app `shop`, whose volume `data` on node two has one verified backup."""

    app: App
    client: FullControllerClient

    def __init__(self, discovery: MemoryDiscovery, cluster: FakeCluster, store: ControllerStore) -> None:
        self.discovery, self.cluster, self.store = discovery, cluster, store
        self.service, self.leader = VolumeBackupService(store), AsyncExitStack()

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

    async def finish(self, kind: str, error: str = "") -> JobSpec:
        host, spec = await self.job(kind)
        backup = StoredBackup(id=spec.id[-8:], kind="snapshot", finished_at=clock.now_s() - 600)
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
            item = await self.store.raw.get(VOLUME_BACKUP_PROBLEMS_KEY)
            return text in item.value.decode() if item and text else not item and not text

        await async_wait_until(f"doctor reports {text!r}", is_reported)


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


async def test_restore_switches_only_after_success_and_keeps_the_old_copy(
    shop: BackedUpShop, home: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async def flynn(*args: str) -> int:
        with real_time():
            return await asyncio.to_thread(run_cli, flynn_command, ["-a", "shop", *args])

    host, (original,) = shop.cluster.two, shop.cluster.two.volumes
    assert await flynn("cluster", "add", "default", shop.url, KEY) == 0
    assert await flynn("volume", "restore", "data", "-y", "--backup", "nope") == 66
    assert await flynn("volume", "backups", "enable", "data", "--every", "1s") == 64
    status, _ = await asyncio.gather(flynn("volume", "restore", "data", "-y"), shop.finish("restore", "damaged"))
    assert (status, "failed: damaged" in capsys.readouterr().err) == (1, True)
    await async_wait_until("the partial copy is deleted", lambda: host.volumes == {original})
    assert mounted_volumes(host) == [original]

    status, spec = await asyncio.gather(flynn("volume", "restore", "data", "-y"), shop.finish("restore"))
    assert (status, f"hostd volume remove {original}" in capsys.readouterr().out) == (0, True)
    await shop.finish("backup")
    await async_wait_until("the app uses the new copy", lambda: mounted_volumes(host) == [spec.volumes[0].name])
    assert original in host.volumes
    assert (await flynn("volume"), await flynn("volume", "backups", "data")) == (0, 0)
    listing = capsys.readouterr().out
    assert (listing.count("which was 10 minutes old"), "S3 bucket https://s3.test/b" in listing) == (2, True)

    assert "hidden" not in repr(msgspec.structs.replace(spec, secrets=()))
    assert spec.id not in [job.id for job in await shop.client.jobs("shop")]
    assert await flynn("log", "-j", spec.id) == 66


async def test_volume_that_was_never_mounted_does_not_block_the_backups_of_others(shop: BackedUpShop) -> None:
    (data,) = (await shop.store.volumes(shop.app.id)).values()
    unused = msgspec.structs.replace(data, name="unused", id="f" * 16)
    shop.cluster.two.volumes.add(unused.name_on_host)
    shop.cluster.two.placeholders.add(unused.name_on_host)
    await shop.store.raw.put(keyspace.volume(shop.app.id, "unused"), encode(unused))
    await shop.service.enable(shop.app, "unused", NewVolumeBackupPolicy())

    async def is_waiting() -> bool:
        return "no job has mounted" in (await shop.report()).waiting_reason

    await async_wait_until("the unused volume waits", is_waiting)
    await shop.service.request(shop.app, "data", "backup")
    assert (await shop.finish("backup")).volumes[0].name == data.name_on_host


async def test_new_leader_finishes_a_restore(shop: BackedUpShop) -> None:
    await shop.service.restore(shop.app, "data", NewVolumeRestore())
    _, spec = await shop.job("restore")
    await shop.leader.aclose()
    await shop.start_leader()
    assert await shop.finish("restore") == spec
    assert (await shop.client.volumes("shop"))[0].id in spec.volumes[0].name
    assert len(shop.cluster.two.volumes) == 2


async def shorten_grace_period(shop: BackedUpShop) -> None:
    key = f"{shop.app.id}.data"
    await InventoryStore(shop.store.raw).update(
        lambda inventory: inventory.volume_policies.update(
            {key: msgspec.structs.replace(inventory.volume_policies[key], failover_grace_s=0.2)}
        )
    )


async def test_failover_is_cancelled_by_a_returning_node_and_otherwise_keeps_its_copy(shop: BackedUpShop) -> None:
    cluster, (original,) = shop.cluster, shop.cluster.two.volumes
    await shorten_grace_period(shop)
    await cluster.stop_node_two()
    await shop.job("failover")
    await cluster.start_node_two()
    await async_wait_until("the partial copy is deleted", lambda: not cluster.one.volumes)
    assert (await shop.client.volumes("shop"))[0].host_id == "two"

    await cluster.stop_node_two()
    restored = (await shop.finish("failover")).volumes[0].name
    await shop.wait_for_doctor("which was 10 minutes old")
    await cluster.start_node_two()
    assert (await shop.finish("backup")).volumes[0].name == restored
    await async_wait_until("the app runs on node one", lambda: mounted_volumes(cluster.one) == [restored])
    assert (cluster.two.volumes, mounted_volumes(cluster.two)) == ({original}, [])
    cluster.two.volumes.clear()
    await shop.wait_for_doctor("")


async def test_move_interrupts_a_backup_and_deleting_the_app_leaves_nothing(shop: BackedUpShop) -> None:
    cluster = shop.cluster
    await shop.service.request(shop.app, "data", "backup")
    await shop.job("backup")
    await shop.client.move_volume("shop", "data", "one")
    await async_wait_until("the volume has moved", lambda: cluster.one.volumes and not cluster.two.volumes)
    assert (await shop.finish("backup", "S3 is unreachable")).volumes[0].name in cluster.one.volumes
    await shop.wait_for_doctor("S3 is unreachable")

    await shop.service.restore(shop.app, "data", NewVolumeRestore())
    _, spec = await shop.job("restore")
    await shop.store.delete_app(shop.app)
    await async_wait_until("the partial copy is deleted", lambda: spec.volumes[0].name not in cluster.one.volumes)

    async def has_no_record() -> bool:
        return await shop.store.raw.get(VOLUME_BACKUPS_PREFIX + shop.app.id) is None

    await async_wait_until("the record is deleted", has_no_record)
    await shop.wait_for_doctor("")
