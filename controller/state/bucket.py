"""Read the cluster's S3 bucket setting, which bootstrap and `hostd blobstore` write, and create its key."""

from __future__ import annotations

import secrets

from controller import tables
from controller.model.cluster import BlobKey, BucketAccess, bucket_of
from discovery.client import Store
from discovery.kit.table import Transaction, transact
from hostd.tables import ROSTER

NEXT_PREFIX, FORMER_PREFIX = "next_prefix", "former_prefix"
"""Fields that the setting has while the cluster moves to a new prefix."""
PREFIX_MOVE_MESSAGE = (
    "the cluster's store was recovered, and its data is still being copied to a new prefix of the bucket"
)


async def read_bucket(store: Store) -> BucketAccess | None:
    """Return the bucket that is in use or being drained, if there is one. Raises `RecordUnreadable`."""
    setting = await tables.BUCKET.get(store)
    return None if setting is None else bucket_of(setting)


def new_prefix() -> str:
    """Return a prefix that no cluster has used."""
    return f"hostd-{secrets.token_hex(8)}"


async def claim_prefix(store: Store) -> bool:
    """Return whether this generation may write to its prefix. Raises `RecordUnreadable`.

    The first call records the store's ID with the prefix. A recovered store has a new ID, and then starts a move.
    """

    async def claim(transaction: Transaction) -> bool:
        setting = await transaction.get(tables.BUCKET) or {}
        if setting and (access := bucket_of(setting)) and (cluster := await transaction.get(ROSTER)):
            if setting.get("claimed_prefix") == access.prefix and setting.get("store_id") != cluster.store_id:
                setting[NEXT_PREFIX] = new_prefix()
            setting |= {"claimed_prefix": access.prefix, "store_id": cluster.store_id}
            await transaction.put(tables.BUCKET, "", setting)
        if NEXT_PREFIX in setting or FORMER_PREFIX in setting:
            await transaction.put(tables.BLOB_RETENTION, "", b"")
        elif await transaction.exists(tables.BLOB_RETENTION):
            transaction.delete(tables.BLOB_RETENTION)
        return NEXT_PREFIX not in setting

    return await transact(store, claim)


async def ensure_blob_key(store: Store) -> None:
    """Create a key for the blobs in the bucket, unless there is one.

    Concurrent calls may create one each, which is harmless. Raises `ServiceError`.
    """
    if not (await tables.BLOB_KEYS.list(store)).names():
        await tables.BLOB_KEYS.put(store, secrets.token_hex(8), BlobKey(secret=secrets.token_bytes(32)))
