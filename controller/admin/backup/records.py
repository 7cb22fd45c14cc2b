"""Read the store records in a backup, and adapt them to the cluster that they are restored on."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Iterator

import msgspec

from controller.admin.backup.save import BackupRecord
from controller.admin.bootstrap.actions import BOOTSTRAP_PREFIX
from controller.state import keyspace
from controller.state.store import encode
from controller.types import Artifact
from discovery.wire.errors import NotFound
from hostd.client import HostClient
from hostd.types import VolumeRecord
from router.client import SETTINGS_KEY
from router.types import EdgeSettings

IMAGE_PREFIX = f"{BOOTSTRAP_PREFIX}artifact-"
ArchiveEntries = Iterator[tuple[str, Iterator[bytes]]]


def read_records(entries: ArchiveEntries) -> list[BackupRecord]:
    """Consume the first entry of `archive.read_entries`, which holds the store's keys."""
    _, chunks = next(entries)
    return [msgspec.json.decode(line, type=BackupRecord) for line in b"".join(chunks).splitlines()]


def saved_settings(records: Iterable[BackupRecord], default: EdgeSettings) -> EdgeSettings:
    """Return the routers' settings in a backup. A backup of version 0.2.0 has only a domain, which `default` gets."""
    values = {record.key: record.value for record in records}
    default = msgspec.structs.replace(default, domain="", previous_domains=(), dashboard_domain="")
    settings = msgspec.json.decode(values[SETTINGS_KEY], type=EdgeSettings) if SETTINGS_KEY in values else default
    initial_domain = msgspec.json.decode(values.get(f"{BOOTSTRAP_PREFIX}cluster", b"{}")).get("domain", "")
    return msgspec.structs.replace(settings, domain=settings.domain or initial_domain, alias_domains=())


def platform_image_keys(records: Iterable[BackupRecord]) -> set[str]:
    """Return the keys of the artifacts that the bootstrap created for the platform's images."""
    values = (record.value for record in records if record.key.startswith(IMAGE_PREFIX))
    return {keyspace.artifact(msgspec.json.decode(value)["id"]) for value in values}


async def with_local_image(host: HostClient, value: bytes) -> bytes:
    """Return an encoded image artifact with the layers of the host's image of the same name, if it has one."""
    artifact = msgspec.json.decode(value, type=Artifact)
    try:
        image = await host.image(artifact.meta["image"])
    except NotFound:
        return value
    return encode(msgspec.structs.replace(artifact, layers=image.layers, config=image.config))


def as_missing_volume(volume: VolumeRecord) -> VolumeRecord:
    """Return the record for a volume that a backup lacks. It keeps its ID, so the original is used if it reappears."""
    return msgspec.structs.replace(volume, state="missing", move=None, error="", obsolete_copies={})


async def as_request_body(chunks: Iterator[bytes]) -> AsyncIterator[bytes]:
    """Yield the chunks of an archive entry as a request body."""
    for chunk in chunks:
        if chunk:
            yield chunk
