"""Give a cluster that had a bucket before its update a key, with which the blob stores then encrypt the bucket."""

from __future__ import annotations

from controller import tables
from controller.state.bucket import ensure_blob_key, read_bucket
from discovery.client import Store
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor


def maintain_blob_key(supervisor: Supervisor, informers: Informers, store: Store) -> None:
    """Create the key once there is a bucket."""

    async def reconcile() -> None:
        if await read_bucket(store):
            await ensure_blob_key(store)

    queue = supervisor.loop("blob key", reconcile)
    informers.of(tables.BUCKET).subscribe(queue.wake)
