"""The nouns of a build: blobs in the store, and what a build job hands back."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from hostd.types import ImageConfig


class Blob(msgspec.Struct, frozen=True, kw_only=True):
    """A stored blob; `digest` is `sha256:HEX` of its content."""

    digest: str
    size_bytes: int


class Disk(msgspec.Struct, frozen=True, kw_only=True):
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


class Bundle(msgspec.Struct, frozen=True, kw_only=True):
    """A git bundle in the blob store; `state` is the digest of a repository's branches and tags after it."""

    digest: str
    size_bytes: int
    state: str


class Recorded(msgspec.Struct, frozen=True, kw_only=True):
    """A repository as the cluster knows it: a complete bundle, then what was pushed since; `head` is a branch's ref.

    `files` are the digests of what Git LFS keeps of the deployed commit.
    """

    bundles: tuple[Bundle, ...]
    head: str
    files: tuple[str, ...] = ()


class BuildResult(msgspec.Struct, frozen=True, kw_only=True):
    """What `compile` made: which buildpack took the app, the command of each process type, and the slug.

    `files` are the digests of what the source has in Git LFS. `paths` are git's pathspecs for what of
    the repository matters to an app that is one folder of it.
    `image`: the slug is not for the stack, but an image of its own; an empty command is the one that this says.
    """

    buildpack: str
    processes: dict[str, str]
    digest: str
    size_bytes: int
    media_type: str
    files: tuple[str, ...] = ()
    paths: tuple[str, ...] = ()
    image: ImageConfig | None = None
