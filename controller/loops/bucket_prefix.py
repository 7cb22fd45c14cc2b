"""Move a cluster to a prefix of its own after a forced recovery or the restore of a store snapshot.

The previous generation may still be running, and each would delete the other's blobs and backups. The progress is in
the bucket setting, so any leader continues it:

1. With `next_prefix`, backups and the deletion of blobs are paused, and the objects are copied.
2. With `former_prefix`, backups use the new prefix. The blob store is redeployed, and its last blobs are copied.

Nothing is deleted from the old prefix.
"""

from __future__ import annotations

import asyncio
import logging
import secrets

import msgspec
from msgspec.structs import replace

from controller import tables
from controller.model.cluster import BucketAccess, bucket_of
from controller.model.deployments import NewDeployment
from controller.model.resources import Inventory
from controller.state import rollout
from controller.state.bucket import FORMER_PREFIX, NEXT_PREFIX, claim_prefix
from controller.state.resources.inventory import InventoryStore
from controller.state.store import ControllerStore
from discovery import clock
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from discovery.kit.table import Transaction, transact
from hostd.tables import ROSTER

log = logging.getLogger(__name__)

SETTLE_S = 10.0
"""The time that jobs get to notice the pause, and the interval at which the blob store's deployment is checked."""
_BUCKET_VARIABLE = "BLOBSTORE_BUCKET"


class PrefixMover:
    """The leader's loop that claims the prefix, and leaves one that another generation has claimed."""

    def __init__(self, store: ControllerStore) -> None:
        self._store = store

    def start(self, supervisor: Supervisor, informers: Informers) -> None:
        """Start the loop."""
        loop = supervisor.loop("bucket prefix", self._reconcile)
        informers.of(tables.BUCKET).subscribe(loop.wake)
        informers.of(ROSTER).subscribe(loop.wake)

    async def _reconcile(self) -> float | None:
        await claim_prefix(self._store.raw)
        setting = await tables.BUCKET.get(self._store.raw)
        if setting is None or (access := bucket_of(setting)) is None:
            return None
        if FORMER_PREFIX in setting:
            if not await self._deploy_blob_store(setting["access"]):
                return SETTLE_S
            await _copy(access, setting[FORMER_PREFIX], access.prefix, "sha256")
            await InventoryStore(self._store.raw).update(_request_backups)
            await transact(self._store.raw, _finish)
            log.info("the cluster no longer uses the prefix %s", setting[FORMER_PREFIX])
        elif NEXT_PREFIX in setting:
            await asyncio.sleep(SETTLE_S)
            # The second pass gets what was still being written during the first.
            await _copy(access, access.prefix, setting[NEXT_PREFIX], "sha256", "backups", "backups")
            await transact(self._store.raw, lambda transaction: _switch(transaction, setting, access))
        return None

    async def _deploy_blob_store(self, encoded_access: str) -> bool:
        """Return whether the blob store runs with this setting, and otherwise start a deployment."""
        app = await self._store.app("blobstore")
        if await tables.DEPLOYMENT_LOCKS.get(self._store.raw, app.id):
            return False
        current = await self._store.release(app.id, app.release_id)
        if current.env.get(_BUCKET_VARIABLE) == encoded_access:
            return True
        env = current.env | {_BUCKET_VARIABLE: encoded_access}
        release = replace(current, id=secrets.token_hex(16), env=env, created_at=clock.now_s())
        release = await self._store.create_release(release)
        await rollout.begin(self._store, app, release, NewDeployment(release_id=release.id))
        return False


async def _copy(access: BucketAccess, source: str, target: str, *directories: str) -> None:
    from controller.blobstore.s3 import Bucket  # The S3 library is large, and most clusters never need it.

    bucket = Bucket(replace(access, prefix=""))
    for directory in directories:  # No process would release the copy of a restic lock.
        await bucket.copy_missing(f"{source}/{directory}", f"{target}/{directory}", skipped_dir="locks")


def _request_backups(inventory: Inventory) -> None:
    """Request full backups, because the newest that were copied may be those of the previous generation."""
    for name, appliance in inventory.appliances.items():
        if appliance.repository:
            inventory.appliances[name] = replace(appliance, backup_request=secrets.token_hex(8))


async def _switch(transaction: Transaction, setting: dict[str, str], access: BucketAccess) -> None:
    if await transaction.get(tables.BUCKET) != setting:
        return  # The change has queued another pass.
    encoded_access = msgspec.json.encode(replace(access, prefix=setting[NEXT_PREFIX])).decode()
    rest = {name: value for name, value in setting.items() if name != NEXT_PREFIX}
    await transaction.put(tables.BUCKET, "", rest | {"access": encoded_access, FORMER_PREFIX: access.prefix})
    if kit := await transaction.get(tables.RECOVERY_KIT):
        await transaction.put(tables.RECOVERY_KIT, "", replace(kit, generation=kit.generation + 1))


async def _finish(transaction: Transaction) -> None:
    if setting := await transaction.get(tables.BUCKET):
        setting.pop(FORMER_PREFIX, None)
        await transaction.put(tables.BUCKET, "", setting)
