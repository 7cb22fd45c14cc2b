"""Read the cluster's S3 bucket setting, which bootstrap and `hostd blobstore` write."""

from __future__ import annotations

from controller import tables
from controller.model.cluster import BucketAccess, bucket_of
from discovery.client import Store


async def read_bucket(store: Store) -> BucketAccess | None:
    """Return the bucket that is in use or being drained, if there is one. Raises `RecordUnreadable`."""
    setting = await tables.BUCKET.get(store)
    return None if setting is None else bucket_of(setting)
