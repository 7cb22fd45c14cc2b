"""`hostd kit` with the leader's loops and a real S3 server."""

from __future__ import annotations

import asyncio
import itertools
import re
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass

import pytest
from msgspec.structs import replace

from controller import tables
from controller.admin import blobstore, recovery_kit
from controller.admin.backup import kit_access
from controller.admin.bootstrap.actions import Bootstrapper
from controller.blobstore.s3 import Bucket
from controller.loops.recovery_kit import problems, upload, writer
from controller.loops.recovery_kit.changes import KitChanges
from controller.model.apps import App
from controller.model.cluster import BucketAccess
from controller.model.errors import WrongRecoveryKey
from controller.model.resources import BackupHistory, StoredBackup
from controller.state.bucket import read_bucket
from controller.state.recovery_kit import status as kit_status
from controller.state.recovery_kit.keys import RecoveryKey
from controller.state.recovery_kit.layout import KitVersion
from controller.state.recovery_kit.reader import list_kits, open_kit
from controller.state.resources import records
from controller.state.resources.inventory import InventoryStore
from discovery.client import Store
from discovery.kit.informer import Informers
from discovery.kit.supervisor import supervise
from discovery.types import Put, WatchEvent
from discovery.wire.errors import Unavailable
from hostd.tables import PROBLEMS
from hostd.types.conditions import Condition
from tests.controller.admin.stand_ins import StandInCluster
from tests.controller.admin.support import add_resource
from tests.support.hints import ends_problem, hint_command
from tests.support.s3 import S3Server, best_engine, s3_server
from tests.support.secret_scan import find_secrets
from tests.support.waiting import async_wait_until

pytestmark = pytest.mark.real_time
SHOP = App(id="a" * 32, name="shop")


@dataclass
class KitHarness:
    stand_ins: StandInCluster
    store: Store
    s3: S3Server
    capsys: pytest.CaptureFixture[str]

    async def run(self, *args: str, code: int = 0) -> str:
        main = {"kit": recovery_kit.main, "blobstore": blobstore.main}[args[0]]
        status = await asyncio.to_thread(main, ["--run-dir", str(self.stand_ins.run_dir), *args[1:]])
        output = "".join(self.capsys.readouterr())
        assert status == code, output
        return output

    async def set_up(self) -> RecoveryKey:
        output = await self.run("kit", "setup", self.s3.access().url)
        assert "The key opens the recovery kit" in output
        assert "The cluster is protected." in output
        return printed_key(output)

    async def access(self) -> BucketAccess:
        access = await read_bucket(self.store)
        assert access
        return access

    async def saved(self, key: RecoveryKey, version: int = 0) -> dict[str, bytes]:
        return {item.key: item.value for item in (await open_kit(self.s3.access(prefix=""), key, version)).items}

    async def put(self, name: str, value: bytes) -> None:
        """Write a key, and wait until the kit has it."""
        revision = await self.store.put(name, value)

        async def is_written() -> bool:
            status = await tables.KIT_STATUS.get(self.store)
            return status is not None and status.revision >= revision

        await async_wait_until("the change is in the bucket", is_written)

    async def problems(self, *kinds: str) -> list[Condition]:
        async def have_kinds() -> list[list[Condition]]:
            found = await PROBLEMS.get(self.store, problems.PROBLEM_SOURCE) or []
            return [found] if [item.kind for item in found] == [*kinds] else []

        return list((await async_wait_until(f"the problems are {kinds}", have_kinds))[0])


def printed_key(output: str) -> RecoveryKey:
    (text,) = re.findall(r"AGE-SECRET-KEY-\w+", output)
    return RecoveryKey(text)


@pytest.fixture(scope="module")
def s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with s3_server(tmp_path_factory.mktemp("s3"), "127.0.0.2", engine=best_engine()) as server:
        yield server


@pytest.fixture
async def kit(
    stand_ins: StandInCluster, s3: S3Server, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> AsyncIterator[KitHarness]:
    monkeypatch.setattr(Bootstrapper, "change_environment", lambda *_: asyncio.sleep(0))  # See test_rotate.py.
    monkeypatch.setattr(writer, "WRITE_DELAY_S", 0.01)
    for name in ("CHANGE_DELAY_S", "GAP_INTERVAL_S"):
        monkeypatch.setattr(problems, name, 0.1)
    monkeypatch.setattr(problems, "GRACE_S", dict.fromkeys(problems.GRACE_S, 0.1))
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", s3.key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", s3.secret)
    store = stand_ins.store
    await stand_ins.add_host("one")
    await stand_ins.add_service("controller", "one")
    await stand_ins.add_blob_store("one")
    await tables.APPS.put(store, SHOP.id, SHOP)
    async with supervise() as supervisor:
        informers = Informers(store, supervisor)
        writer.KitWriter(store, informers).start(supervisor)
        problems.KitProblems(store, informers).start(supervisor)
        yield KitHarness(stand_ins, store, s3, capsys)


async def test_changes_reach_the_bucket_encrypted_and_old_versions_are_thinned(kit: KitHarness) -> None:
    await kit.store.put("/deleted", b"planted-secret-in-the-base")
    key = await kit.set_up()
    assert "AGE-SECRET" not in await kit.run("kit", "setup", code=75) + await kit.run("kit")
    await kit.store.delete("/deleted")
    await kit.store.put("/leased", b"x", lease=await kit.store.lease_grant(600))
    await kit.put("/value", b"")
    milestones = await tables.KIT_MILESTONES.get(kit.store) or []  # Each step of the setup restarts the writer.
    for number in range(upload.LATEST_KEPT + 3):
        await kit.put("/value", b"planted-secret-%d" % number)
    saved = await kit.saved(key)
    assert (saved["/value"], saved.keys() & {"/deleted", "/leased"}) == (b"planted-secret-12", set())
    (listed,) = (await list_kits(await kit.access())).values()
    assert await tables.KIT_MILESTONES.get(kit.store) == milestones
    versions = [version for version in listed if version.sequence not in milestones]
    assert upload.LATEST_KEPT <= len(versions) <= upload.LATEST_KEPT + 1  # A period may have ended meanwhile.
    assert len({version.base for version in versions[1:]}) == 1
    assert await kit.saved(key, versions[0].sequence)
    assert not find_secrets({name: kit.s3.get(name) for name in kit.s3.objects()}, ["planted-secret", kit.s3.secret])
    assert not find_secrets({item.key: item.value for item in (await kit.store.range("")).items}, [key.text])
    assert "hostd kit off" in await kit.run("blobstore", "disks", code=75)
    await kit.run("kit", "off")
    await kit.run("kit", code=1)
    assert await kit.saved(key)


async def test_version_is_one_instant_although_its_base_is_read_in_pages(
    kit: KitHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    key, pages, numbers = await kit.set_up(), Store.pages, itertools.count()

    async def pages_under_writes(store: Store, prefix: str) -> AsyncIterator[object]:
        async for page in pages(store, prefix):
            value = b"%d" % next(numbers)
            await store.txn([], [Put("/a", value), Put("/z", value)])
            yield page

    monkeypatch.setattr("discovery.client.PAGE_KEYS_MAX", 2)
    monkeypatch.setattr(Store, "pages", pages_under_writes)
    saved = {item.key: item.value for item in (await kit_access.wait_for_version(kit.store, key)).items}
    assert saved["/a"] == saved["/z"] != b"0"


async def test_idle_kit_is_rewritten_only_after_damage(raw_store: Store, s3: S3Server) -> None:
    key, access, changes = RecoveryKey.generate(), s3.access(prefix="hostd-idle"), KitChanges()
    assert not changes.apply(WatchEvent(key=tables.EVENTS.key("1"), value=b"", revision=10**6))
    uploader = upload.KitUploader(raw_store, changes, access, key.settings())
    for sequence, damage in enumerate(("path", "base_path", "path"), 1):
        for _ in range(2):
            await uploader.update(checks_content=True)
        version = (await open_kit(access, key)).version
        assert version.sequence == sequence
        s3.put(f"hostd-idle/{getattr(version, damage)}", b"damaged")


@pytest.mark.parametrize("has_status", [True, False])
async def test_forged_names_neither_number_nor_displace_versions(
    raw_store: Store, s3: S3Server, has_status: bool
) -> None:
    key, access = RecoveryKey.generate(), s3.access(prefix=f"hostd-forged-{has_status:d}")

    async def lead() -> list[KitVersion]:
        changes = KitChanges()
        changes.apply(WatchEvent(is_current=True, revision=10**6))
        await upload.KitUploader(raw_store, changes, access, key.settings()).update(checks_content=False)
        return (await list_kits(access))[access.prefix]

    await lead()
    *_, real = await lead()
    forged = [replace(real, sequence=9999999999 - n) for n in range(100 if has_status else upload.LATEST_KEPT)]
    for version in (*forged, replace(forged[0], key_id="0" * 16)):
        await Bucket(access).put_object(version.path, b"")
    if not has_status:
        await tables.KIT_STATUS.delete(raw_store)
    assert (len(await lead()) > 3) == has_status, "one pass checks only a part of a flood"
    assert [version.sequence for version in await lead()] == [1, 2, 3, 4]
    for sequence in (0, 1):
        await open_kit(access, key, sequence)


async def test_late_upload_of_a_deposed_leader_is_not_the_newest(
    raw_store: Store, s3: S3Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    key, access, put_object = RecoveryKey.generate(), s3.access(prefix="hostd-late"), Bucket.put_object

    async def lead(value: bytes) -> None:
        await raw_store.put("/value", value)
        changes = KitChanges()
        changes.apply(WatchEvent(is_current=True, revision=10**6))
        await upload.KitUploader(raw_store, changes, access, key.settings()).update(checks_content=False)

    async def put_late(bucket: Bucket, path: str, content: bytes) -> None:
        if "versions" in path:
            monkeypatch.setattr(Bucket, "put_object", put_object)
            await lead(b"new")
        await put_object(bucket, path, content)

    monkeypatch.setattr(Bucket, "put_object", put_late)
    with pytest.raises(Unavailable):  # The new leader has deleted its base.
        await lead(b"old")
    assert [item.value for item in (await open_kit(access, key)).items if item.key == "/value"] == [b"new"]


async def test_version_after_each_deploy_survives_thinning(kit: KitHarness) -> None:
    key, history_key = await kit.set_up(), tables.HISTORIES.key(SHOP.id)
    values = [b'{"since_at":%d}' % number for number in range(1, 4)]
    for value in values:
        await kit.put(history_key, value)
    for number in range(upload.LATEST_KEPT + 1):
        await kit.put("/value", b"%d" % number)
    (versions,) = (await list_kits(await kit.access())).values()
    assert {(await kit.saved(key, version.sequence)).get(history_key) for version in versions} >= set(values)


def test_milestones_expire_with_the_wal_except_the_one_that_was_still_in_effect() -> None:
    settings, day_s = RecoveryKey.generate().settings(), 86400
    times_at = [1, 2, 3, *range(20 * day_s, 30 * day_s, 900)]
    versions = [
        KitVersion(sequence=sequence, revision=1, generation=1, key_id=settings.key_id, base="", stored_at=stored_at)
        for sequence, stored_at in enumerate(times_at)
    ]
    added = upload.kept_versions(versions, settings, [0, 1, 4, 5]) - upload.kept_versions(versions, settings)
    assert {version.sequence for version in added} == {1, 4, 5}


@pytest.mark.parametrize("last_step_s", [0, -(10**8), 10**8])
def test_thinning_keeps_a_week_whatever_the_clock_does(last_step_s: int) -> None:
    settings, kept = RecoveryKey.generate().settings(), list[KitVersion]()
    for sequence, stored_at in enumerate([*range(0, 10 * 86400, 900), 10 * 86400 + last_step_s]):
        new = KitVersion(
            sequence=sequence, revision=1, generation=1, key_id=settings.key_id, base="", stored_at=stored_at
        )
        kept = sorted(upload.kept_versions([*kept, new], settings))
        assert kept[-1] == new
    assert len(kept) <= 48
    assert {version.stored_at // 86400 for version in kept} >= set(range(3, 10))


@ends_problem("kit-unverified")
async def test_old_key_works_until_an_interrupted_replacement_is_finished(
    kit: KitHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    old_key = await kit.set_up()
    sequence = (await open_kit(await kit.access(), old_key)).version.sequence
    await tables.CLUSTER_RESTORE.put(kit.store, "", "pause")
    with monkeypatch.context() as patch:
        patch.setattr(kit_status, "VERSION_TIMEOUT_S", 0)
        key = printed_key(await kit.run("kit", "replace-key", code=69))
    await tables.CLUSTER_RESTORE.delete(kit.store)
    await kit_access.wait_for_version(kit.store, key)
    assert await kit.saved(old_key, sequence)
    (problem,) = await kit.problems("kit-unverified")
    for text, code in ((old_key.text, 64), (key.text, 0)):
        monkeypatch.setenv(kit_access.KEY_VARIABLE, text)
        await kit.run(*hint_command(problem.hint, "check")[1:], code=code)
    await kit.problems()
    with pytest.raises(WrongRecoveryKey):
        await kit.saved(old_key, sequence)


@ends_problem("kit-old")
async def test_refused_writes_are_a_problem_until_the_keys_are_corrected(kit: KitHarness) -> None:
    key, setting = await kit.set_up(), await tables.BUCKET.get(kit.store)
    assert setting
    await tables.BUCKET.put(kit.store, "", {"access": setting["access"].replace(kit.s3.secret, "revoked")})
    (problem,) = await kit.problems("kit-old")
    await kit.store.put("/value", b"during the outage")
    await kit.run(*hint_command(problem.hint, "s3")[1:])
    await kit.problems()
    assert "/value" in await kit.saved(key)


@ends_problem("kit-missing")
async def test_cluster_with_data_is_not_protected_until_its_backup_is_in_the_bucket(kit: KitHarness) -> None:
    inventory = InventoryStore(kit.store)
    await inventory.update(lambda current: add_resource(current, "orders", {SHOP.id: "REDIS_URL"}))
    (problem,) = await kit.problems("kit-missing")
    await kit.run(*hint_command(problem.hint, "accept")[1:])
    await kit.problems()
    await kit.run("kit", "accept-risk", "--undo")
    await kit.problems("kit-missing")
    output = await kit.run(*hint_command(problem.hint, "setup", URL=kit.s3.access().url)[1:], "--wait=0", code=69)
    assert "protected" not in output
    assert "database orders of app shop" in (await kit.problems("kit-incomplete"))[0].message

    await inventory.update(lambda current: records.add_repository(current, ""))
    current = await inventory.read()
    (appliance,), (repository,) = current.appliances.values(), (r for r in current.resources.values() if r.passphrase)
    history = BackupHistory(backups=(StoredBackup(id="1", kind="full", finished_at=1),), repository=repository.name)
    await tables.BACKUP_HISTORIES.put(kit.store, f"{appliance.id}/backups", history)
    await kit.run("kit", code=1)
    kit.s3.put(f"{(await kit.access()).prefix}/backups/{repository.database.name}/config", b"x")
    await kit.problems()
    await kit.run("kit")

    await kit.stand_ins.add_repository(SHOP.id, b"a bundle that is not in the bucket")
    assert "git repository of app shop" in await kit.run("kit", "--json", code=1)


async def test_check_fails_if_a_restore_would_refuse_the_kit(kit: KitHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOSTD_RECOVERY_KEY", (await kit.set_up()).text)
    inventory = InventoryStore(kit.store)
    await inventory.update(lambda current: add_resource(current, "orders", {SHOP.id: "REDIS_URL"}))
    repository = await inventory.update(lambda current: records.add_repository(current, ""))
    (appliance,) = (await inventory.read()).appliances.values()
    await tables.APPLIANCES.put(kit.store, appliance.name, replace(appliance, repository=repository))
    history = BackupHistory(backups=(StoredBackup(id="0123abcd", kind="full", finished_at=1),), repository=repository)
    await tables.BACKUP_HISTORIES.put(kit.store, f"{appliance.id}/backups", history)
    directory = f"{(await kit.access()).prefix}/backups/{repository}"
    for path in ("config", "keys/1", "index/1", "data/00/1", "snapshots/0123abcdef"):
        kit.s3.put(f"{directory}/{path}", b"x")
    assert "The cluster is protected." in await kit.run("kit", "check")
    kit.s3.delete(f"{directory}/keys/")  # as a lifecycle rule does with the oldest objects
    assert "lacks keys/" in await kit.run("kit", "check", code=69)
