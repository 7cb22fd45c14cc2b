"""The objects of a recovery kit, under the cluster's prefix in the bucket.

    kit/bases/SEQUENCE-SHA256                                      all records
    kit/versions/v1.GENERATION.SEQUENCE.REVISION.KEY_ID.BASE.MAC   every change since the base BASE

A version and its base together are the store at one instant, no earlier than REVISION. Both are JSON lines with a `key`
and a base64 `value`, which is null for a deletion. `age -d | zstd -d` reads them. An object is never replaced.

age does not authenticate the sender, so MAC is an HMAC-SHA256 of the prefix, the rest of the name and the ciphertext.
It covers the base through its digest. Write access to the bucket is therefore not enough to forge or reorder versions.

Versions are ordered by (SEQUENCE, REVISION), and never by time.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from collections.abc import Iterable, Sequence

import msgspec
import zstandard

from controller.blobstore.types import BucketObject
from controller.model.recovery_kit import KitSettings
from controller.state.recovery_kit.keys import RecoveryKey, encrypt

KIT_DIR, BASES_DIR, VERSIONS_DIR = "kit", "kit/bases", "kit/versions"
FORMAT = 1
_BASE = r"[0-9]{10}-[0-9a-f]{64}"
_VERSION_NAME = re.compile(
    rf"{VERSIONS_DIR}/v{FORMAT}\.([1-9][0-9]{{0,8}})\.([0-9]{{10}})\.([1-9][0-9]{{0,18}})"
    rf"\.([0-9a-f]{{16}})\.({_BASE})\.([0-9a-f]{{64}})"
)


class KitVersion(msgspec.Struct, frozen=True, kw_only=True, order=True):
    """The name of a version. `stored_at` is by the S3 server's clock, and is not authenticated."""

    sequence: int
    revision: int
    generation: int
    key_id: str
    base: str
    mac: str = ""
    stored_at: float = 0

    @property
    def path(self) -> str:
        fields = f"{self.generation}.{self.sequence:010}.{self.revision}.{self.key_id}.{self.base}.{self.mac}"
        return f"{VERSIONS_DIR}/v{FORMAT}.{fields}"

    @property
    def base_path(self) -> str:
        return f"{BASES_DIR}/{self.base}"


def versions_of(objects: Iterable[BucketObject]) -> list[KitVersion]:
    """Return the versions in a listing, oldest first."""
    return sorted(
        KitVersion(
            generation=int(match[1]),
            sequence=int(match[2]),
            revision=int(match[3]),
            key_id=match[4],
            base=match[5],
            mac=match[6],
            stored_at=item.stored_at,
        )
        for item in objects
        if (match := _VERSION_NAME.fullmatch(item.path))
    )


def has_newer_format(objects: Sequence[BucketObject]) -> bool:
    """Return whether a listing has a version that this code cannot read."""
    matches = (re.match(rf"{VERSIONS_DIR}/v([0-9]{{1,9}})\.", item.path) for item in objects)
    return any(match and int(match[1]) > FORMAT for match in matches)


def base_name(sequence: int, ciphertext: bytes) -> str:
    """Return the name of a base whose first version is `sequence`."""
    return f"{sequence:010}-{hashlib.sha256(ciphertext).hexdigest()}"


def is_intact_base(name: str, ciphertext: bytes) -> bool:
    """Return whether a base has the digest in its name."""
    return name.endswith(hashlib.sha256(ciphertext).hexdigest())


def signed(version: KitVersion, prefix: str, ciphertext: bytes, settings: KitSettings) -> KitVersion:
    """Return the version with its MAC."""
    name = f"{prefix}/{msgspec.structs.replace(version, mac='').path}\0"
    mac = hmac.digest(settings.mac_key, name.encode() + ciphertext, "sha256")
    return msgspec.structs.replace(version, mac=mac.hex())


def is_authentic(version: KitVersion, prefix: str, ciphertext: bytes, settings: KitSettings) -> bool:
    """Return whether a cluster with these settings wrote this content under this name."""
    return hmac.compare_digest(version.mac, signed(version, prefix, ciphertext, settings).mac)


class _KitLine(msgspec.Struct):
    key: str
    value: bytes | None


class RecordPacker:
    """Build the content of a base or a version. Only compressed data is kept in memory."""

    def __init__(self) -> None:
        self._compressor = zstandard.ZstdCompressor().compressobj()
        self._chunks: list[bytes] = []

    def add(self, records: Iterable[tuple[str, bytes | None]]) -> None:
        """Append keys with their values."""
        for key, value in records:
            if chunk := self._compressor.compress(msgspec.json.encode(_KitLine(key, value)) + b"\n"):
                self._chunks.append(chunk)

    def finish(self, settings: KitSettings) -> bytes:
        """Return the ciphertext."""
        return encrypt(b"".join([*self._chunks, self._compressor.flush()]), settings)


def unpack(ciphertext: bytes, key: RecoveryKey) -> dict[str, bytes | None]:
    """Return the records of an authenticated base or version."""
    text = zstandard.ZstdDecompressor().decompressobj().decompress(key.decrypt(ciphertext))
    return {line.key: line.value for line in msgspec.json.Decoder(_KitLine).decode_lines(text)}
