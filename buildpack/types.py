"""The nouns of a build: blobs in the store, and what a build job hands back."""

from __future__ import annotations

import msgspec

from hostd.types import ImageConfig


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
