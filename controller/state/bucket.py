"""Read the cluster's S3 bucket setting, which bootstrap and `hostd blobstore` write."""

from __future__ import annotations

import msgspec

from controller import tables
from controller.types import BucketAccess
from discovery.client import Store
from discovery.errors import RecordUnreadable


async def read_bucket(store: Store) -> BucketAccess | None:
    """Return the bucket that is in use or being drained, if there is one. Raises `RecordUnreadable`."""
    record = await tables.BUCKET.get(store)
    try:
        access = "" if record is None else record["access"]
        return msgspec.json.decode(access, type=BucketAccess) if access else None
    except (KeyError, msgspec.MsgspecError):
        key, hint = tables.BUCKET.key(), "as root on a node, repair it with `hostd discovery put`"
        raise RecordUnreadable(f"the record {key} does not describe a bucket", hint=hint, key=key) from None
