"""The contents of a backup, its encryption, and the detection of corruption."""

from __future__ import annotations

import asyncio
import io
import os
import subprocess
import tarfile
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest
import zstandard
from msgspec.json import encode

from controller import tables
from controller.admin.backup import archive
from controller.admin.backup.encryption import decrypting, encrypting
from controller.admin.backup.inventory import inventory_values
from controller.admin.backup.kit_plan import KitPlan
from controller.admin.backup.records import platform_image_keys
from controller.admin.backup.restore import ClusterRestore
from controller.admin.backup.selection import BackupRecord, portable_records, volumes_by_entry
from controller.admin.rootcommand import RootClients
from controller.model.apps import App, NewApp
from controller.model.deployments import Deployment
from controller.model.forks import ForkSettings
from controller.model.releases import Artifact
from controller.model.resources import Inventory, NewResource
from controller.state.recovery_kit import coverage
from controller.state.resources.service import add_resource
from controller.state.store import ControllerStore
from discovery.client import Services
from discovery.wire.errors import Invalid, Unavailable
from hostd.client import HostClient
from hostd.tables import VOLUMES
from hostd.types.images import LayerRef
from hostd.types.volumes import VolumeRecord
from router.tables import ROUTES_PREFIX
from router.types import Route
from tests.controller.admin.support import APP_ID, DELETED_APP_ID, PLATFORM_APP_ID, key_value
from tests.controller.client import FullControllerClient
from tests.controller.fake_host import DIGEST, FakeHost
from tests.support.memory_store import MemoryDiscovery


def deployment_of(app_id: str) -> bytes:
    return encode(
        Deployment(id="d", app_id=app_id, old_release_id="", new_release_id="r", status="complete", timeout_s=1)
    )


def test_backup_excludes_node_state_system_apps_and_deleted_apps() -> None:
    included_items = [
        key_value("/bootstrap/controller-key", b'{"value":"key"}'),
        key_value("/buildpack/repositories/" + APP_ID, b"{}"),
        key_value(tables.APPS.key(APP_ID), b"{}"),
        key_value(tables.DEPLOYMENTS.key("a" * 32), APP_ID.encode()),
        key_value("/patroni/config", b"{}"),
    ]
    excluded_items = [
        key_value("/bootstrap/app-controller", encode({"id": PLATFORM_APP_ID})),
        key_value("/buildpack/pushes/" + APP_ID, lease=7),
        key_value("/discoverd/nodes/a", b"{}"),
        key_value(tables.APP_NAMES.key("controller"), PLATFORM_APP_ID.encode()),
        key_value(tables.RELEASES.key(f"{PLATFORM_APP_ID}/{'b' * 32}"), b"{}"),
        key_value(tables.DEPLOYMENTS.key("c" * 32), deployment_of(PLATFORM_APP_ID)),
        key_value(tables.DEPLOYMENT_EVENTS.key(f"{'c' * 32}/") + "1", b"{}"),
        key_value(tables.TOMBSTONES.key(DELETED_APP_ID), b"1"),
        key_value(VOLUMES.key(f"{DELETED_APP_ID}.data"), b"{}"),
    ]
    assert portable_records([*excluded_items, *included_items]) == [
        BackupRecord(pair.key, pair.value) for pair in included_items
    ]


def test_volumes_are_named_by_app_and_exclude_build_caches_and_new_ones() -> None:
    data_volume = VolumeRecord(app_id=APP_ID, app_name="shop", name="data", id="0" * 16, host_id="b", state="ready")
    excluded_volumes = [
        msgspec.structs.replace(data_volume, name="build-cache"),
        msgspec.structs.replace(data_volume, name="x", state="new"),
    ]
    records = [
        BackupRecord(VOLUMES.key(f"{APP_ID}.{volume.name}"), encode(volume))
        for volume in (data_volume, *excluded_volumes)
    ]
    assert volumes_by_entry(records) == {"volumes/shop/data": data_volume}


async def as_stream(*content: bytes) -> AsyncIterator[bytes]:
    for part in content:
        yield part


@pytest.fixture
async def backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(archive, "CHUNK_BYTES", 4)
    path = tmp_path / "backup"
    with path.open("wb") as file:
        writer = archive.BackupWriter(file)
        await writer.add("store", as_stream(b"abc", b"defghi"))
        await writer.add("blobs/1", as_stream())
        writer.finish()
    return path


def test_entries_are_chunked_and_read_back_in_order(backup: Path) -> None:
    assert [(chunk.name, chunk.size_bytes) for chunk in archive.verify(backup).chunks] == [
        ("store/000000", 4),
        ("store/000001", 4),
        ("store/000002", 1),
        ("blobs/1/000000", 0),
    ]
    with archive.read_entries(backup) as entries:
        assert [(name, b"".join(chunks)) for name, chunks in entries] == [("store", b"abcdefghi"), ("blobs/1", b"")]


@pytest.mark.parametrize("number", [2, 3])
def test_backup_format_from_before_1_0_0_is_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int) -> None:
    with monkeypatch.context() as patch, (tmp_path / "backup").open("wb") as file:
        patch.setattr(archive, "FORMAT_VERSION", number)
        archive.BackupWriter(file).finish()
    assert archive.verify(tmp_path / "backup").format == number


@pytest.mark.parametrize(
    ("fields", "message"),
    [({}, "pre-release"), ({"format": 1}, "pre-release"), ({"format": 99, "new_field": 1}, "has backup format 99")],
)
def test_unsupported_backup_format_is_refused(tmp_path: Path, fields: dict[str, int], message: str) -> None:
    index, content = msgspec.json.encode({"created_at": 0, "chunks": [], **fields}), io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as tar:
        member = tarfile.TarInfo("index.json")
        member.size = len(index)
        tar.addfile(member, io.BytesIO(index))
    (tmp_path / "backup").write_bytes(zstandard.compress(content.getvalue()))
    with pytest.raises(Invalid, match=message):
        archive.verify(tmp_path / "backup")


def test_corrupt_file_is_rejected_unless_every_chunk_is_intact(backup: Path, tmp_path: Path) -> None:
    intact_content, corrupt_path, chunks = backup.read_bytes(), tmp_path / "broken", archive.verify(backup).chunks
    corrupt_contents = [intact_content[:size_bytes] for size_bytes in range(len(intact_content))]
    corrupt_contents += [
        intact_content[:i] + bytes([intact_content[i] ^ 0x10]) + intact_content[i + 1 :]
        for i in range(len(intact_content))
    ]
    rejection_count = 0
    for content in corrupt_contents:
        corrupt_path.write_bytes(content)
        try:
            assert archive.verify(corrupt_path).chunks == chunks
        except Invalid:
            rejection_count += 1
    assert rejection_count > 0.9 * len(corrupt_contents)


async def test_platform_image_artifacts_get_the_layers_of_the_local_images(
    discovery: MemoryDiscovery, host: FakeHost, store: ControllerStore
) -> None:
    old_layers = (LayerRef(digest="sha256:" + "b" * 64, size_bytes=1),)
    stack = Artifact(id="1" * 32, kind="image", layers=old_layers, meta={"image": "stack"})
    user_artifact = msgspec.structs.replace(stack, id="2" * 32)
    records = [
        BackupRecord("/bootstrap/artifact-x", encode({"id": stack.id})),
        *(BackupRecord(tables.ARTIFACTS.key(artifact.id), encode(artifact)) for artifact in (stack, user_artifact)),
    ]
    async with HostClient(f"unix://{host.socket}") as hostd, Services(discovery.address) as services:
        await ClusterRestore(RootClients(discovery.directory, hostd, store.raw, services)).write_records(records)
    assert [layer.digest for layer in (await store.artifact(stack.id)).layers] == [DIGEST]
    next_backup = [BackupRecord(item.key, item.value) for item in (await store.raw.range("/")).items]
    assert platform_image_keys(next_backup) == {tables.ARTIFACTS.key(stack.id)}
    assert await store.artifact(user_artifact.id) == user_artifact


async def test_repeating_a_restore_deletes_its_uploads_but_not_the_original_volumes(
    discovery: MemoryDiscovery, host: FakeHost, client: FullControllerClient, store: ControllerStore
) -> None:
    app = await client.create_app(NewApp(name="shop"))
    original_volume = VolumeRecord(
        app_id=app.id, app_name="shop", name="data", id="0" * 16, host_id=host.id, state="ready"
    )
    saved_volume = msgspec.structs.replace(original_volume, name="logs", id="1" * 16)
    uploaded_volume = msgspec.structs.replace(saved_volume, id="2" * 16)
    host.volumes |= {original_volume.name_on_host, uploaded_volume.name_on_host}
    assert await store.swap_volumes((None, original_volume), (None, uploaded_volume))
    await store.raw.put(tables.CLUSTER_RESTORE.key(), b"backup")
    records = [
        BackupRecord(VOLUMES.key(f"{app.id}.{volume.name}"), encode(volume))
        for volume in (original_volume, saved_volume)
    ]
    async with HostClient(f"unix://{host.socket}") as hostd, Services(discovery.address) as services:
        cluster_restore = ClusterRestore(RootClients(discovery.directory, hostd, store.raw, services))
        await asyncio.wait_for(cluster_restore.remove_apps("backup", records, may_remove_apps=False), 60)
    assert host.volumes == {original_volume.name_on_host}


def create_age_identity(path: Path) -> str:
    """Create an identity and return its recipient."""
    subprocess.run(["age-keygen", "-o", path], check=True, capture_output=True)
    return subprocess.check_output(["age-keygen", "-y", path], text=True).strip()


async def test_encrypted_backup_needs_its_identity_and_detects_truncation(tmp_path: Path) -> None:
    path, identity, other_identity = (tmp_path / name for name in ("backup.age", "identity", "other"))
    recipient, _, content = create_age_identity(identity), create_age_identity(other_identity), os.urandom(300_000)
    with path.open("wb") as file, encrypting(file, [recipient]) as stream:
        writer = archive.BackupWriter(stream)
        await writer.add("store", as_stream(content))
        writer.finish()
    intact_content = path.read_bytes()
    assert content[1000:1032] not in intact_content  # zstd stores random bytes as they are
    assert len(archive.verify(path, identity).chunks) == 1
    with archive.read_entries(path, identity) as entries:
        assert b"".join(next(entries)[1]) == content
    with pytest.raises(Invalid, match="is encrypted"):
        archive.verify(path)
    with pytest.raises(Invalid, match="cannot decrypt"):
        archive.verify(path, other_identity)
    for corrupt_content in (
        b"",
        intact_content[:100],
        intact_content[:150_000],
        intact_content[:-1],
        intact_content + b"x",
    ):
        path.write_bytes(corrupt_content)
        with pytest.raises(Invalid, match="cannot decrypt"):
            archive.verify(path, identity)


@pytest.mark.parametrize("recipient", ["age1nonsense", "--output=/x", "AGE-SECRET-KEY-1MARKER"])
def test_bad_recipient_is_refused_before_anything_is_written(tmp_path: Path, recipient: str) -> None:
    with (tmp_path / "backup").open("wb") as file, pytest.raises(Invalid) as refusal, encrypting(file, [recipient]):
        pass
    assert "MARKER" not in refusal.value.message
    assert (tmp_path / "backup").read_bytes() == b""


def test_backup_omits_what_a_trashed_app_owns_but_not_what_refers_to_it() -> None:
    kept = [
        key_value(
            tables.APPS.key(APP_ID),
            encode(App(id=APP_ID, name="shop", meta={"parent": DELETED_APP_ID, "note": PLATFORM_APP_ID})),
        ),
        key_value(tables.AUDIT_BATCHES.key("1"), PLATFORM_APP_ID.encode()),
        key_value(ROUTES_PREFIX + "kept", encode(Route(id="r", kind="http", service="s", owner=APP_ID))),
    ]
    omitted = [
        key_value(
            tables.APPS.key(PLATFORM_APP_ID), encode(App(id=PLATFORM_APP_ID, name="router", meta={"system": "true"}))
        ),
        key_value(tables.TRASH.key(DELETED_APP_ID)),
        key_value(tables.RELEASES.key(f"{DELETED_APP_ID}/r")),
        key_value(tables.DEPLOYMENTS.key("d"), deployment_of(DELETED_APP_ID)),
        key_value(tables.DEPLOYMENT_EVENTS.key("d/") + "1"),
        key_value(ROUTES_PREFIX + "omitted", encode(Route(id="r", kind="http", service="s", owner=DELETED_APP_ID))),
        key_value(tables.RESTORE_JOURNALS.key(APP_ID)),
        key_value("/bootstrap/bucket"),
        key_value(tables.TOMBSTONES.key(APP_ID)),  # of an earlier app with the same ID
    ]
    assert [record.key for record in portable_records(omitted + kept)] == [item.key for item in kept]


def test_backup_and_kit_omit_a_fork_with_its_volumes_and_databases() -> None:
    shop = App(id=APP_ID, name="shop")
    fork = App(id="4" * 32, name="shop-test", fork=ForkSettings(id="4" * 32, is_ready=True))
    inventory = Inventory()
    add_resource(inventory, fork, NewResource(provider="postgres", variable="DATABASE_URL"), (), 1)
    volume = VolumeRecord(app_id=fork.id, app_name=fork.name, name="data", id="0" * 16, host_id="b", state="ready")
    items = [
        *(key_value(tables.APPS.key(app.id), encode(app)) for app in (shop, fork)),
        *(key_value(key, value) for key, value in inventory_values(inventory).items()),
        key_value(tables.APP_NAMES.key(fork.name), fork.id.encode()),
        key_value(tables.RELEASES.key(f"{fork.id}/r")),
        key_value(VOLUMES.key(f"{fork.id}.data"), encode(volume)),
        key_value(ROUTES_PREFIX + "fork", encode(Route(id="r", kind="http", service="s", owner=fork.id))),
    ]
    assert [record.key for record in portable_records(items)] == [tables.APPS.key(shop.id)]
    plan = KitPlan(items, {}, target_at=0, is_drill=False)
    assert (plan.databases, plan.volumes, plan.defects) == ({}, {}, [])
    assert plan.exclusions == ["forks and review apps: LEFT OUT: shop-test"]
    assert coverage.app_databases(inventory.resources, {fork.id: fork}) == []
    assert coverage.app_volumes({"data": volume}, {fork.id: fork}) == {}


def test_summary_counts_only_complete_dumps_and_altered_content_is_refused(backup: Path) -> None:
    names = ("volumes/a/b/0", "volumes/a/b/1", "volumes/a/complete/0", "databases/a/dump/0", "databases/b/complete/0")
    index = archive.BackupIndex(created_at=0, chunks=[archive.ArchiveChunk(name, 0, "") for name in names])
    assert str(index) == "volumes: 2, blobs: 0, databases: 1"
    content = zstandard.decompress(backup.read_bytes(), 2**20)
    for altered, message in (
        (content.replace(b"efgh", b"EFGH"), "do not match its index"),
        (content[:1024] + bytes(1024), "index is missing"),
    ):
        backup.write_bytes(zstandard.compress(altered))
        with pytest.raises(Invalid, match=message):
            archive.verify(backup)


def test_every_recipient_can_decrypt_and_errors_of_the_reader_are_kept(tmp_path: Path) -> None:
    path, identities = tmp_path / "backup", [tmp_path / "a", tmp_path / "b"]
    with path.open("wb") as file, encrypting(file, [create_age_identity(item) for item in identities]) as stream:
        stream.write(bytes(300_000))
    for identity, size_bytes in zip(identities, (1, 300_000), strict=True):
        with pytest.raises(KeyError), decrypting(path, identity) as stream:
            raise KeyError(len(stream.read(size_bytes)))
    path.write_bytes(path.read_bytes()[:-1])
    with pytest.raises(Invalid, match="cannot decrypt"), decrypting(path, identities[0]):
        pass
    path.write_text("-----BEGIN AGE ENCRYPTED FILE-----\n")
    with pytest.raises(Invalid, match="is encrypted"), decrypting(path, None):
        pass


def test_encryption_fails_on_a_full_disk_with_any_private_key_or_without_age(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    recipient = create_age_identity(tmp_path / "identity")
    with Path("/dev/full").open("wb") as file:
        with pytest.raises(OSError, match=r"encryption failed: .*no space"), encrypting(file, [recipient]) as stream:
            stream.write(bytes(300_000))
        with pytest.raises(Invalid, match="takes a public key"), encrypting(file, [recipient, "AGE-SECRET-KEY-1"]):
            pass
        monkeypatch.setenv("PATH", str(tmp_path))
        with pytest.raises(Unavailable, match="not installed"), encrypting(file, ["ssh-ed25519 AAAA"]):
            pass
