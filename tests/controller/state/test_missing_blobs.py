"""The report of blobs that no blob store has."""

from __future__ import annotations

import asyncio
import hashlib
from pathlib import Path

import pytest
from msgspec.json import encode

from controller import tables
from controller.blobstore import daemon
from controller.loops.missing_blobs import MissingBlobs
from controller.model.apps import App
from controller.model.releases import Artifact, Release
from controller.state.missing_blobs import find_missing, read_records
from controller.state.store import ControllerStore
from discovery.client import Services, Store
from discovery.kit.supervisor import supervise
from discovery.types import Instance
from discovery.wire.errors import Unavailable
from discovery.wire.tls.services import TlsFiles
from hostd.tables import PROBLEMS
from hostd.types.conditions import Condition
from hostd.types.images import LayerRef
from tests.controller.fake_host import LAYERS
from tests.discovery.wire.tls.support import ensure_tls_dir, job_environment
from tests.support.memory_store import MemoryDiscovery
from tests.support.records import bundle_chain, list_of


async def test_current_slug_bundles_and_lfs_objects_are_reported(raw_store: Store) -> None:
    layers = (LayerRef(digest="slug", size_bytes=1, url="https://blobstore.discoverd/slug"), *LAYERS)
    for key, value in {
        tables.APPS.key("1"): App(id="1", name="shop", release_id="r"),
        tables.RELEASES.key("1/r"): Release(id="r", app_id="1", number=1, artifact_ids=("a",)),
        tables.ARTIFACTS.key("a"): Artifact(id="a", kind="slug", layers=layers),
        tables.REPOSITORIES.key("1"): bundle_chain("bundle", lfs_digests="edcba"),
        tables.APPS.key("0"): "unreadable",
    }.items():
        await raw_store.put(key, encode(value))
    records = await read_records(raw_store)
    assert [problem.message.partition(" has the ")[2] for problem in find_missing(records, {"a"})] == [
        "slug of app shop (slug)",
        "git repository of app shop (bundle)",
        "Git LFS objects of app shop (b, c, d and 1 more)",
    ]
    assert find_missing(records, {"slug", "bundle", *"abcde"}) == []


async def test_report_needs_a_blob_store_and_ends_with_the_need_or_the_checks(
    store: ControllerStore, discovery: MemoryDiscovery, tmp_path: Path
) -> None:
    async def need(*digests: str) -> None:
        await store.raw.put(tables.REPOSITORIES.key("1"), encode(bundle_chain(lfs_digests=digests)))

    tls_dir, stored = ensure_tls_dir(tmp_path / "tls"), hashlib.sha256(b"a").hexdigest()
    blob = tmp_path / "blobs" / "sha256" / stored[:2] / stored
    blob.parent.mkdir(parents=True)
    blob.write_bytes(b"a")
    environment = {"BLOBSTORE_KEY": "key", "BLOBSTORE_DATA": str(tmp_path / "blobs"), "BLOBSTORE_RESERVE_MIB": "0"}
    await store.create_app(App(id="1", name="shop"))
    await store.raw.put(tables.BOOTSTRAP_OUTPUTS.key("blobstore-key"), encode({"value": "key"}))
    await need(*"abc", f"sha256:{stored}")
    async with Services(discovery.address) as services:
        checker = MissingBlobs(store.raw, services, TlsFiles(tls_dir / "ca.pem"))
        with pytest.raises(Unavailable, match="not running"):
            await checker.check()
        async with supervise() as supervisor:
            checker.start(supervisor)
            async with daemon.running(environment | job_environment(tls_dir, "blobstore"), "127.0.0.1") as port:
                await services.register(Instance(id="a", service="blobstore", host="127.0.0.1", port=port))
                await asyncio.sleep(35)
                ((problem,),) = await list_of(store.raw, PROBLEMS.key("blobs"), list[Condition])
                assert (problem.app, problem.subject) == ("shop", "Git LFS objects")
                assert problem.message.endswith("(a, b, c)")
                await need()
                await checker.check()
                assert not await store.raw.get(PROBLEMS.key("blobs"))
                await need("a")
                await checker.check()
            await services.deregister("blobstore", "a")
            await store.raw.delete(tables.BOOTSTRAP_OUTPUTS.key("blobstore-key"))
            await asyncio.sleep(60)
            assert await store.raw.get(PROBLEMS.key("blobs"))
            await asyncio.sleep(90)
            assert not await store.raw.get(PROBLEMS.key("blobs"))
