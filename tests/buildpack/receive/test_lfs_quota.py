"""Accounting of an app's Git LFS uploads, with the real limits and a real store."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from buildpack.receive import lfs_quota
from buildpack.receive.lfs_quota import APP_MAX_BYTES, LfsQuota
from controller.blobstore.errors import BlobTooLarge
from controller.tables import LFS_UPLOADS
from discovery.client import Store
from tests.discovery.conftest import running_daemon

APP_ID = "app"
HALF_BYTES = APP_MAX_BYTES // 2


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[Store]:
    socket = tmp_path / "d.sock"
    async with running_daemon(tmp_path / "state", socket), Store(f"unix://{socket}") as store:
        yield store


async def upload(quota: LfsQuota, digest: str, size_bytes: int) -> None:
    async with quota.reserve(digest, size_bytes):
        pass


async def stored_sizes_bytes(store: Store) -> dict[str, int]:
    """Return the uploads as another node sees them."""
    quota = LfsQuota(store, APP_ID)
    await quota.load()
    return quota.uploaded_sizes_bytes


async def test_uploads_in_progress_count_toward_the_size_limit(store: Store) -> None:
    quota = LfsQuota(store, APP_ID)
    async with quota.reserve("first", HALF_BYTES), quota.reserve("second", HALF_BYTES):
        await quota.load()  # Each new session reloads the shared quota.
        with pytest.raises(BlobTooLarge):
            await upload(quota, "third", 1)
    assert await stored_sizes_bytes(store) == {"first": HALF_BYTES, "second": HALF_BYTES}


async def test_finished_and_running_uploads_count_toward_the_object_limit(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lfs_quota, "APP_OBJECTS_MAX", 2)
    quota = LfsQuota(store, APP_ID)
    await upload(quota, "first", 0)
    async with quota.reserve("second", 0):
        with pytest.raises(BlobTooLarge):
            await upload(quota, "third", 0)


async def test_failed_upload_releases_its_reservation(store: Store) -> None:
    quota = LfsQuota(store, APP_ID)
    with pytest.raises(ConnectionResetError):
        async with quota.reserve("interrupted", APP_MAX_BYTES):
            raise ConnectionResetError
    await upload(quota, "complete", APP_MAX_BYTES)
    assert await stored_sizes_bytes(store) == {"complete": APP_MAX_BYTES}


async def test_repeated_upload_is_counted_once(store: Store) -> None:
    quota = LfsQuota(store, APP_ID)
    for digest in ("first", "second", "first"):
        await upload(quota, digest, HALF_BYTES)
    with pytest.raises(BlobTooLarge):
        await upload(quota, "third", 1)


async def test_load_sees_uploads_and_removals_on_other_nodes(store: Store) -> None:
    quota = LfsQuota(store, APP_ID)
    await upload(LfsQuota(store, APP_ID), "remote", APP_MAX_BYTES)
    await quota.load()
    with pytest.raises(BlobTooLarge):
        await upload(quota, "local", 1)
    await LFS_UPLOADS.delete(store, f"{APP_ID}/remote")
    await quota.load()
    await upload(quota, "local", APP_MAX_BYTES)
