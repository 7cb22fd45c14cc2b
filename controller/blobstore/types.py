"""Request and response types of the blob store."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec


class Blob(msgspec.Struct, frozen=True, kw_only=True):
    """A stored blob; `digest` is `sha256:HEX` of its content."""

    digest: str
    size_bytes: int


class DiskStatus(msgspec.Struct, frozen=True, kw_only=True):
    """Where an instance of the blob store writes. Two instances on one disk have the same `id`."""

    id: str
    free_bytes: int


class NewTicket(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What the holder of `token` may do for `ttl_s` seconds.

    Without `digests`: one request with `method` on a temporary blob, of at most `bytes_max` for an upload.
    With `digests`: any number of downloads of these stored blobs.
    """

    token: Annotated[str, msgspec.Meta(min_length=32, max_length=128)]
    method: Literal["GET", "PUT"]
    ttl_s: Annotated[float, msgspec.Meta(gt=0)]
    bytes_max: Annotated[int, msgspec.Meta(ge=0)] = 0
    digests: frozenset[str] = frozenset()
