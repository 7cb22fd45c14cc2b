"""Find, verify and decrypt recovery kits. Nothing here writes to the bucket or needs a cluster."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from controller.blobstore.s3 import Bucket
from controller.blobstore.types import BucketObject
from controller.model.cluster import BucketAccess
from controller.model.errors import KitDamaged, KitNotFound, KitPartial, KitTooNew, WrongRecoveryKey
from controller.model.recovery_kit import KitSettings
from controller.model.resources import format_time
from controller.state.recovery_kit import layout
from controller.state.recovery_kit.keys import RecoveryKey
from controller.state.recovery_kit.layout import KitVersion
from discovery.types import KeyValue
from discovery.wire.errors import Conflict
from discovery.wire.version import MAX_CLUSTER_VERSION
from hostd.cluster_version import OLDEST_SUPPORTED
from hostd.tables import CLUSTER_VERSION

_UPGRADE_HINT = "install the version of hostd that wrote it, or a newer one"


@dataclass(frozen=True, kw_only=True)
class RecoveryKit:
    """One verified version. `access` has the kit's prefix. `items` are in key order, without their own revisions."""

    access: BucketAccess = field(repr=False)
    version: KitVersion
    items: list[KeyValue] = field(repr=False)
    settings: KitSettings

    @property
    def id(self) -> str:
        return self.version.mac

    @property
    def cluster_version(self) -> int:
        record = CLUSTER_VERSION.decode_all(self.items).readable.get("")
        return record.number if record else OLDEST_SUPPORTED

    def successor_settings(self) -> KitSettings:
        """Return the settings with which a restored cluster continues the kit, under the same recovery key."""
        return replace(self.settings, generation=self.version.generation + 1, is_verified=True)


async def _list_by_prefix(access: BucketAccess) -> dict[str, list[BucketObject]]:
    prefixes = [access.prefix]
    if not access.prefix:
        prefixes = [name for name in await Bucket(access).list_directories() if re.fullmatch(r"hostd[-\w]*", name)]
    return {name: await Bucket(replace(access, prefix=name)).list_objects(layout.KIT_DIR) for name in prefixes}


async def list_kits(access: BucketAccess) -> dict[str, list[KitVersion]]:
    """Return the unverified versions by prefix, oldest first. An empty `access.prefix` searches the whole bucket."""
    return _versions_by_prefix(await _list_by_prefix(access))


def _versions_by_prefix(listings: Mapping[str, Sequence[BucketObject]]) -> dict[str, list[KitVersion]]:
    return {prefix: versions for prefix, objects in listings.items() if (versions := layout.versions_of(objects))}


def _choose_prefix(url: str, listings: Mapping[str, Sequence[BucketObject]], key_id: str) -> str:
    """Return the prefix of the last generation that has this key.

    A predecessor that was written later has outlived its successor, so only the operator can choose between them.
    """
    kits = _versions_by_prefix(listings)
    newest = {prefix: kit[-1] for prefix, kit in kits.items() if any(version.key_id == key_id for version in kit)}
    for prefix, objects in listings.items():
        if layout.has_newer_format(objects) and (not newest or any(key_id in item.path for item in objects)):
            raise KitTooNew(f"the recovery kit {url}/{prefix} has a newer format", hint=_UPGRADE_HINT)
    if not kits and any(listings.values()):
        raise KitPartial(f"the recovery kit in {url} has no version", hint="recover the objects in kit/versions/")
    if not kits:
        raise KitNotFound(f"there is no recovery kit in {url}", hint="check the bucket's URL and the prefix")
    if not newest:
        needed_ids = ", ".join(sorted({kit[-1].key_id for kit in kits.values()}))
        raise WrongRecoveryKey(
            f"this recovery key (ID {key_id}) opens no kit in {url}", hint=f"use the key with the ID {needed_ids}"
        )
    *others, chosen = sorted(newest, key=lambda prefix: newest[prefix].generation)
    last = newest[chosen]
    if any(newest[name].generation == last.generation or newest[name].stored_at > last.stored_at for name in others):
        choices = ", ".join(
            f"{name} (generation {version.generation}, last written {format_time(version.stored_at)})"
            for name, version in newest.items()
        )
        raise Conflict(f"several clusters have used this recovery key: {choices}", hint="choose one with --prefix")
    for name, (*_, other) in kits.items():
        if other.generation > last.generation and other.stored_at > last.stored_at:
            raise Conflict(
                f"this recovery key opens {chosen}, which was last written {format_time(last.stored_at)}, but {name} "
                "is newer and may have been restored from it",
                hint=f"use the key with the ID {other.key_id}, or pass --prefix {chosen}",
            )
    return chosen


async def open_kit(access: BucketAccess, key: RecoveryKey, version: int = 0) -> RecoveryKit:
    """Read the version with this sequence number, or the newest. An older version is never used in its place.

    Raises:
        KitNotFound, WrongRecoveryKey, KitDamaged, KitPartial, KitTooNew: see the classes.
        Conflict: `access.prefix` is empty, and several prefixes could hold the current state.
        Unavailable: the bucket does not respond, or refuses the credentials.
    """
    settings, listings = key.settings(), await _list_by_prefix(access)
    access = replace(access, prefix=_choose_prefix(access.url, listings, settings.key_id))
    versions, subject = layout.versions_of(listings[access.prefix]), f"the recovery kit {access.url}/{access.prefix}"
    chosen = next((item for item in reversed(versions) if version in (0, item.sequence)), None)
    others = [str(item.sequence) for item in reversed(versions) if item != chosen and item.key_id == settings.key_id]
    hint = (
        f"choose another version with --kit-version: {', '.join(others)}"
        if others
        else "use another copy of the bucket"
    )
    if chosen is None:
        raise KitNotFound(f"{subject} has no version {version}", hint=hint)
    subject = f"version {chosen.sequence} of {subject}"
    if chosen.key_id != settings.key_id:
        raise WrongRecoveryKey(f"{subject} has another key", hint=f"use the key with the ID {chosen.key_id}, or {hint}")
    bucket = Bucket(access)
    changes = await bucket.get_object(chosen.path)
    if changes is not None and not layout.is_authentic(chosen, access.prefix, changes, settings):
        raise KitDamaged(f"{subject} is damaged, or was not written by the cluster", hint=hint)
    base = await bucket.get_object(chosen.base_path)
    if changes is None or base is None:
        missing_path = chosen.path if changes is None else chosen.base_path
        raise KitPartial(f"{subject} is incomplete: {missing_path} is missing", hint=hint)
    if not layout.is_intact_base(chosen.base, base):
        raise KitDamaged(f"{subject} is damaged: {chosen.base_path} does not match its digest", hint=hint)
    items = [
        KeyValue(key=name, value=value, create_revision=chosen.revision, mod_revision=chosen.revision, version=1)
        for name, value in sorted((layout.unpack(base, key) | layout.unpack(changes, key)).items())
        if value is not None
    ]
    kit = RecoveryKit(access=access, version=chosen, items=items, settings=settings)
    if kit.cluster_version > MAX_CLUSTER_VERSION:
        raise KitTooNew(f"{subject} holds data of cluster version {kit.cluster_version}", hint=_UPGRADE_HINT)
    return kit
