"""Read recovery kits from real S3 servers."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import zstandard
from msgspec.structs import replace

from controller.admin.backup.selection import BackupRecord
from controller.blobstore.s3 import Bucket
from controller.model.errors import KitDamaged, KitNotFound, KitPartial, KitTooNew, WrongRecoveryKey
from controller.state.recovery_kit import layout
from controller.state.recovery_kit.keys import RecoveryKey
from controller.state.recovery_kit.reader import list_kits, open_kit
from discovery.wire.errors import Conflict, Invalid, Unavailable
from hostd.tables import CLUSTER_VERSION
from tests.support.recovery_kit import write_kit
from tests.support.s3 import S3Server, best_engine, s3_server

pytestmark = pytest.mark.real_time
KEY = RecoveryKey.generate()
RECORDS = [BackupRecord("/example", b"secret")]


@pytest.fixture(scope="module", params=[best_engine(), pytest.param("minio", marks=pytest.mark.slow)])
def server(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with s3_server(tmp_path_factory.mktemp("s3"), has_tls=True, engine=request.param) as server:
        yield server


@pytest.fixture
def s3(server: S3Server) -> S3Server:
    server.delete("")
    return server


async def test_kit_is_found_by_its_key_and_age_can_read_it(s3: S3Server, tmp_path: Path) -> None:
    await write_kit(s3.access(prefix="hostd-other"), RecoveryKey.generate(), [], generation=9)
    version = await write_kit(s3.access(), KEY, RECORDS)
    kit = await open_kit(s3.access(prefix=""), RecoveryKey(KEY.text.lower()))
    assert [BackupRecord(item.key, item.value) for item in kit.items] == RECORDS
    assert set(await list_kits(s3.access(prefix=""))) == {"hostd", "hostd-other"}
    (tmp_path / "key").write_text(KEY.text)
    base = s3.get(f"hostd/{version.base_path}")
    compressed = await asyncio.to_thread(
        lambda: subprocess.check_output(["age", "-d", "-i", tmp_path / "key"], input=base)
    )
    assert b'"/example"' in zstandard.ZstdDecompressor().decompressobj().decompress(compressed)


async def test_untrusted_certificate_names_the_option_for_a_private_ca(s3: S3Server) -> None:
    with pytest.raises(Unavailable, match="InvalidCertificate") as error:
        await open_kit(s3.access(ca_pem=""), KEY)
    assert "--ca FILE" in error.value.hint


def test_mistyped_key_is_refused_without_being_quoted() -> None:
    with pytest.raises(Invalid, match="mistyped") as error:
        RecoveryKey(KEY.text[:-1])
    assert KEY.text[20:30] not in f"{error.value} {KEY} {KEY.settings()}"


async def test_each_kind_of_bad_kit_has_its_own_error(s3: S3Server) -> None:
    access = s3.access()
    with pytest.raises(KitNotFound):
        await open_kit(access, KEY)
    await write_kit(access, KEY, RECORDS)
    version = await write_kit(access, KEY, RECORDS, sequence=2)
    with pytest.raises(WrongRecoveryKey):
        await open_kit(access, RecoveryKey.generate())
    for path in (f"hostd/{version.path}", f"hostd/{version.base_path}"):
        content = s3.get(path)
        s3.put(path, content[:-1])
        with pytest.raises(KitDamaged):
            await open_kit(access, KEY)
        s3.put(path, content)
    s3.delete(f"hostd/{version.base_path}")
    with pytest.raises(KitPartial):
        await open_kit(access, KEY)
    assert (await open_kit(access, KEY, 1)).items
    await write_kit(access, KEY, [BackupRecord(CLUSTER_VERSION.key(), b'{"number": 99}')], sequence=3)
    with pytest.raises(KitTooNew, match="cluster version 99"):
        await open_kit(access, KEY)
    s3.put("hostd/kit/versions/v2.anything", b"x")
    with pytest.raises(KitTooNew, match="format"):
        await open_kit(access, KEY)


async def test_write_access_cannot_forge_reorder_or_move_a_version(s3: S3Server) -> None:
    version = await write_kit(s3.access(), KEY, RECORDS)
    await Bucket(s3.access(prefix="")).copy_missing("hostd", "hostd-copy")
    with pytest.raises(KitDamaged):
        await open_kit(s3.access(prefix="hostd-copy"), KEY)
    s3.put(f"hostd/{replace(version, sequence=2).path}", s3.get(f"hostd/{version.path}"))
    with pytest.raises(KitDamaged):
        await open_kit(s3.access(), KEY)
    public = replace(KEY.settings(), mac_key=bytes(32))
    content = layout.RecordPacker().finish(public)
    s3.put(f"hostd/{layout.signed(replace(version, sequence=3), 'hostd', content, public).path}", content)
    with pytest.raises(KitDamaged):
        await open_kit(s3.access(), KEY)


async def test_last_generation_is_chosen_unless_it_has_a_rival(s3: S3Server) -> None:
    await write_kit(s3.access(prefix="hostd-b"), KEY, RECORDS, sequence=50)
    await write_kit(s3.access(prefix="hostd-a"), KEY, RECORDS, generation=2)
    assert (await open_kit(s3.access(prefix=""), KEY)).access.prefix == "hostd-a"
    await write_kit(s3.access(prefix="hostd-c"), KEY, RECORDS, generation=2)
    with pytest.raises(Conflict, match="hostd-c"):
        await open_kit(s3.access(prefix=""), KEY)


async def test_key_that_a_successor_replaced_does_not_silently_open_the_predecessor(s3: S3Server) -> None:
    await write_kit(s3.access(), KEY, RECORDS)
    await asyncio.sleep(1)  # Some servers list whole seconds.
    successor = await write_kit(s3.access(prefix="hostd-b"), RecoveryKey.generate(), [], generation=2)
    with pytest.raises(Conflict, match="hostd-b is newer") as error:
        await open_kit(s3.access(prefix=""), KEY)
    assert successor.key_id in error.value.hint
    assert (await open_kit(s3.access(), KEY)).items


async def test_unresponsive_bucket_is_not_a_missing_kit(s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controller.blobstore.s3.RESPONSE_TIMEOUT_S", 0.3)
    s3.pause()
    try:
        with pytest.raises(Unavailable, match="S3 bucket"):
            await open_kit(s3.access(), KEY)
    finally:
        s3.resume()
