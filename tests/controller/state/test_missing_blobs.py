"""The report of blobs that no blob store has."""

from __future__ import annotations

from controller.state import keyspace
from controller.state.missing_blobs import REPOSITORIES_PREFIX, find_missing, read_records
from controller.state.store import encode
from controller.types import App, Artifact, Release
from discovery.client import Store
from hostd.types import LayerRef
from tests.controller.fake_host import LAYERS


async def test_current_slug_bundles_and_lfs_objects_are_reported(raw_store: Store) -> None:
    layers = (LayerRef(digest="slug", size_bytes=1, url="https://blobstore.discoverd/slug"), *LAYERS)
    for key, value in {
        keyspace.app("1"): App(id="1", name="shop", release_id="r"),
        keyspace.release("1", "r"): Release(id="r", app_id="1", number=1, artifact_ids=("a",)),
        keyspace.artifact("a"): Artifact(id="a", kind="slug", layers=layers),
        REPOSITORIES_PREFIX + "1": {"bundles": [{"digest": "bundle"}], "lfs_digests": list("edcba")},
    }.items():
        await raw_store.put(key, encode(value))
    records = await read_records(raw_store)
    assert [problem.message.partition(" has the ")[2] for problem in find_missing(records, {"a"})] == [
        "slug of app shop (slug)",
        "git repository of app shop (bundle)",
        "Git LFS objects of app shop (b, c, d and 1 more)",
    ]
    assert find_missing(records, {"slug", "bundle", *"abcde"}) == []
