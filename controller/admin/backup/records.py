"""Read the store records in a backup, and adapt them to the cluster that they are restored on."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path

import msgspec

from controller import tables
from controller.admin.backup.archive import BackupIndex, verify_and_read_store
from controller.admin.backup.selection import BackupRecord
from discovery.client import Store
from discovery.wire.errors import NotFound
from hostd.client import HostClient
from hostd.types.volumes import VolumeRecord
from router.tables import SETTINGS
from router.types import EdgeSettings

IMAGE_PREFIX = tables.BOOTSTRAP_OUTPUTS.key("artifact-")
ArchiveEntries = Iterator[tuple[str, Iterator[bytes]]]


def read_backup(path: Path, identity: Path | None = None) -> tuple[BackupIndex, list[BackupRecord]]:
    """Verify a backup, and return its index and the store's keys. Raises `Invalid`."""
    index, content = verify_and_read_store(path, identity)
    return index, [msgspec.json.decode(line, type=BackupRecord) for line in content.splitlines()]


async def without_blocking(entries: ArchiveEntries) -> AsyncIterator[tuple[str, Iterator[bytes]]]:
    """Yield the entries. Skipping their content can take minutes, during which the cluster's lock must be renewed."""
    for name, chunks in entries:
        yield name, chunks
        for _ in chunks:
            await asyncio.sleep(0)


def saved_settings(records: Sequence[BackupRecord], default: EdgeSettings) -> EdgeSettings:
    """Return the routers' settings in a backup. A backup of version 0.2.0 has only a domain, which `default` gets."""
    default = msgspec.structs.replace(default, domain="", previous_domains=(), dashboard_domain="")
    settings = SETTINGS.decode_all(records).readable.get("", default)
    initial_domain = tables.BOOTSTRAP_OUTPUTS.decode_all(records).readable.get("cluster", {}).get("domain", "")
    return msgspec.structs.replace(settings, domain=settings.domain or initial_domain, alias_domains=())


def platform_image_keys(records: Sequence[BackupRecord]) -> set[str]:
    """Return the keys of the readable artifacts that the bootstrap created for the platform's images."""
    outputs = tables.BOOTSTRAP_OUTPUTS.decode_all(record for record in records if record.key.startswith(IMAGE_PREFIX))
    artifacts = tables.ARTIFACTS.decode_all(records).readable
    return {tables.ARTIFACTS.key(output["id"]) for output in outputs.readable.values() if output["id"] in artifacts}


async def mark_platform_image(store: Store, key: str) -> None:
    """Record a restored artifact as one of the platform's images, so that the next restore adapts it again."""
    id = key.removeprefix(tables.ARTIFACTS.prefix)
    await store.put(IMAGE_PREFIX + id, tables.BOOTSTRAP_OUTPUTS.encode({"id": id}))


async def with_local_image(host: HostClient, value: bytes) -> bytes:
    """Return an encoded image artifact with the layers of the host's image of the same name, if it has one."""
    artifact = tables.ARTIFACTS.decode("", value)
    try:
        image = await host.image(artifact.meta["image"])
    except NotFound:
        return value
    return tables.ARTIFACTS.encode(
        msgspec.structs.replace(artifact, layers=image.layers, config=image.config), replacing=value
    )


def as_missing_volume(volume: VolumeRecord) -> VolumeRecord:
    """Return the record for a volume that a backup lacks. It keeps its ID, so the original is used if it reappears."""
    return msgspec.structs.replace(volume, state="missing", move=None, error="", obsolete_copies={})


async def as_request_body(chunks: Iterator[bytes]) -> AsyncIterator[bytes]:
    """Yield the chunks of an archive entry as a request body."""
    for chunk in chunks:
        if chunk:
            yield chunk
