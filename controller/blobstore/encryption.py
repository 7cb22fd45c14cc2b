"""Encrypt blobs for a bucket with Cobblestone-256, a streaming format (c2sp.org/chunked-encryption).

The blob's digest is the context, so an object cannot stand in for another blob, but can be copied to another prefix.
`cryptography` is imported on first use, because it takes several MiB.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping

from controller.blobstore.errors import BlobCorrupt
from controller.model.cluster import BlobKey

BlobKeySource = Callable[[], Awaitable[Mapping[str, BlobKey]]]
"""Returns the cluster's keys by ID."""

_HEADER_BYTES, _CHUNK_BYTES, _TAG_BYTES = 56, 16 * 1024, 16


def fixed_keys(keys: Mapping[str, BlobKey]) -> BlobKeySource:
    """Return a source of keys that are already known, such as those in a backup."""

    async def read() -> Mapping[str, BlobKey]:
        return keys

    return read


def plaintext_bytes(object_bytes: int) -> int:
    """Return the size of the blob in an encrypted object of this size."""
    body_bytes = object_bytes - _HEADER_BYTES
    return max(0, body_bytes - _TAG_BYTES * math.ceil(body_bytes / (_CHUNK_BYTES + _TAG_BYTES)))


def _context(hex_digest: str) -> bytes:
    return f"hostd blob sha256:{hex_digest}".encode()


async def encrypt(key: BlobKey, hex_digest: str, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Yield the encrypted form of a blob."""
    from cryptography.cobblestone import Cobblestone256Encryptor

    encryptor = Cobblestone256Encryptor(key.secret, _context(hex_digest))
    async for chunk in chunks:
        yield encryptor.update(chunk)
    yield encryptor.finalize()


async def decrypt(key: BlobKey, hex_digest: str, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Yield the authenticated content of an object. Raises `BlobCorrupt` if it was altered or truncated."""
    from cryptography.cobblestone import Cobblestone256Decryptor
    from cryptography.exceptions import InvalidTag

    decryptor = Cobblestone256Decryptor(key.secret, _context(hex_digest))
    try:
        async for chunk in chunks:
            yield decryptor.update(chunk)
        yield decryptor.finalize()
    except InvalidTag:
        raise BlobCorrupt(
            f"blob sha256:{hex_digest} in the bucket is corrupt", hint="restore the object, or push the app again"
        ) from None
