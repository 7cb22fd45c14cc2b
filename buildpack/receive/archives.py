"""Keep source archives in the blob store, so that a change can build them later."""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator

from controller.blobstore.client import BlobClient
from controller.blobstore.errors import QuotaExceeded
from controller.blobstore.types import Blob


async def store_archive(blobstore: BlobClient, owner: str, content: AsyncIterator[bytes]) -> Blob:
    """Store an archive on two nodes, within the quota of `owner`. Raises `ServiceError`.

    The cleanup deletes it after two hours, unless an attempt that waits for an approval needs it.
    """
    instance = await blobstore.pick_instance()
    name = f"upload-{secrets.token_hex(16)}"
    await blobstore.put_temp(instance, name, content)
    try:
        return await blobstore.commit_temp(instance, name, app_id=f"uploads-{owner}")
    except QuotaExceeded as error:
        message = "your recent uploads together exceed the blob store's limit"
        raise QuotaExceeded(message, hint="try again later, and list large files in .gitignore") from error
