"""Write a recovery kit without a cluster."""

from __future__ import annotations

from collections.abc import Iterable

from controller.blobstore.s3 import Bucket
from controller.model.cluster import BucketAccess
from controller.state.recovery_kit import layout
from controller.state.recovery_kit.keys import RecoveryKey
from controller.state.recovery_kit.layout import KitVersion, RecordPacker
from controller.state.recovery_kit.records import is_in_kit
from discovery.kit.table import StoredItem


async def write_kit(
    access: BucketAccess, key: RecoveryKey, items: Iterable[StoredItem], *, sequence: int = 1, generation: int = 1
) -> KitVersion:
    """Write one version with its own base."""
    settings, bucket, packer = key.settings(), Bucket(access), RecordPacker()
    packer.add((item.key, item.value) for item in items if is_in_kit(item.key) and not getattr(item, "lease", 0))
    base, changes = packer.finish(settings), RecordPacker().finish(settings)
    name = layout.base_name(sequence, base)
    version = KitVersion(sequence=sequence, revision=1, generation=generation, key_id=settings.key_id, base=name)
    version = layout.signed(version, access.prefix, changes, settings)
    await bucket.put_object(version.base_path, base)
    await bucket.put_object(version.path, changes)
    return version
