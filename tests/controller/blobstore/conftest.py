"""Fixtures for blob store tests."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from controller.blobstore import client
from tests.controller.blobstore.cluster import BlobStoreCluster
from tests.support.s3 import S3Server, s3_server


@pytest.fixture
async def stores(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[BlobStoreCluster]:
    stores = BlobStoreCluster(tmp_path)
    monkeypatch.setattr(client, "resolve", stores.resolve)
    yield stores
    await stores.close()


@pytest.fixture(scope="module")
def shared_s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with s3_server(tmp_path_factory.mktemp("s3")) as server:
        yield server


@pytest.fixture
def s3(shared_s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> S3Server:
    monkeypatch.setattr("controller.blobstore.s3.BUCKET_MOVE_INTERVAL_S", 0.05)
    shared_s3.resume()
    shared_s3.delete("")
    return shared_s3
