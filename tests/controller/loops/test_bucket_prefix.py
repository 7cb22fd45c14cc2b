"""A recovered store leaves the prefix that its previous generation may still use."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from controller import tables
from controller.admin.backup.kit_access import wait_for_version
from controller.loops import bucket_prefix
from controller.model.apps import NewApp
from controller.state.bucket import claim_prefix
from controller.state.recovery_kit.keys import RecoveryKey
from controller.state.store import ControllerStore
from hostd.tables import ROSTER
from hostd.types.cluster import ClusterRecord
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release
from tests.support.s3 import best_engine, s3_server
from tests.support.waiting import async_wait_until


@pytest.mark.real_time
async def test_recovered_store_copies_its_data_to_a_new_prefix(
    client: FullControllerClient, store: ControllerStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bucket_prefix, "SETTLE_S", 0.1)
    app, key = await client.create_app(NewApp(name="blobs")), RecoveryKey.generate()
    await client.set_release(app.id, (await new_release(client, app)).id)
    await tables.APP_NAMES.put(store.raw, "blobstore", app.id)
    await tables.APPS.update(store.raw, app.id, lambda app: app and msgspec.structs.replace(app, name="blobstore"))
    with s3_server(tmp_path, engine=best_engine()) as s3:
        paths = {f"sha256/{'0' * 64}/1", "backups/one/config"}
        for path in (*paths, "backups/one/locks/1"):
            s3.put(f"hostd/{path}", b"x")
        await ROSTER.put(store.raw, "", ClusterRecord(store_id="first"))
        await tables.BUCKET.put(store.raw, "", {"access": msgspec.json.encode(s3.access()).decode()})
        await tables.RECOVERY_KIT.put(store.raw, "", key.settings())
        await wait_for_version(store.raw, key)
        old_objects = s3.objects()

        s3.pause()
        await ROSTER.put(store.raw, "", ClusterRecord(store_id="second"))
        assert not await claim_prefix(store.raw)
        assert await tables.BLOB_RETENTION.get(store.raw) is not None
        s3.resume()

        async def has_moved() -> bool:
            return await tables.BLOB_RETENTION.get(store.raw) is None

        await async_wait_until("the move has ended", has_moved)
        kit = await wait_for_version(store.raw, key)
        prefix = kit.access.prefix
        assert (prefix != "hostd", kit.version.generation) == (True, 2)
        assert s3.objects().items() >= old_objects.items()
        assert {name for name in s3.objects().keys() - old_objects if "/kit/" not in name} == {
            f"{prefix}/{path}" for path in paths
        }
        release = await store.release(app.id, (await store.app(app.id)).release_id)
        assert prefix in release.env["BLOBSTORE_BUCKET"]
        await tables.RECOVERY_KIT.delete(store.raw)
