"""Read the cluster's S3 bucket setting, which bootstrap and `hostd blobstore` write, and create its key."""

from __future__ import annotations

import secrets

from controller import tables
from controller.model.cluster import BlobKey, BucketAccess, bucket_of
from discovery.client import Store
from hostd import cluster_version


async def read_bucket(store: Store) -> BucketAccess | None:
    """Return the bucket that is in use or being drained, if there is one. Raises `RecordUnreadable`."""
    setting = await tables.BUCKET.get(store)
    return None if setting is None else bucket_of(setting)


async def ensure_blob_key(store: Store) -> None:
    """Create a key for the blobs in the bucket, unless there is one or an older version may have to read them.

    Concurrent calls may create one each, which is harmless. Raises `ServiceError`.
    """
    if await cluster_version.current(store) < cluster_version.TOLERANT_RECORDS:
        return
    if not (await tables.BLOB_KEYS.list(store)).names():
        await tables.BLOB_KEYS.put(store, secrets.token_hex(8), BlobKey(secret=secrets.token_bytes(32)))
