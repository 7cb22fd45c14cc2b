"""Request and response types of the blob store."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from discovery.wire.limits import NameStr, max_items


class Blob(msgspec.Struct, frozen=True, kw_only=True):
    """A stored blob. `digest` is `sha256:HEX` of its content."""

    digest: str
    size_bytes: int


class DiskStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The disk that an instance writes to. Instances that share a data directory report the same `id`."""

    id: str
    free_bytes: int


class NewTicket(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A ticket that grants the holder of `token` limited access for `ttl_s` seconds.

    Without `digests`, it permits one `method` request for a temporary blob. An upload is limited to `max_bytes`.
    With `digests`, it permits any number of downloads of those permanent blobs.
    With `part_count`, it permits one upload for each `part_name`, and `max_bytes` limits their total size.
    A download deletes the temporary blob, unless `keeps_blob` is set.
    """

    token: Annotated[str, msgspec.Meta(min_length=32, max_length=128)]
    method: Literal["GET", "PUT"]
    ttl_s: Annotated[float, msgspec.Meta(gt=0)]
    max_bytes: Annotated[int, msgspec.Meta(ge=0)] = 0
    digests: Annotated[frozenset[NameStr], max_items(65536)] = frozenset()
    part_count: Annotated[int, msgspec.Meta(ge=0, le=1000)] = 0
    keeps_blob: bool = False


def part_name(name: str, index: int) -> str:
    """Return the name of a part of the temporary blob `name`. Deleting that blob also deletes its parts."""
    return f"{name}--{index}"


class BucketObject(msgspec.Struct, frozen=True, kw_only=True):
    """An object in S3. `path` is relative to the prefix, and `stored_at` is by the S3 server's clock."""

    path: str
    size_bytes: int
    stored_at: float
