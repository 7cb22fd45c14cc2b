"""Records that the platform keeps about an app, and that the API does not expose."""

from __future__ import annotations

import msgspec


class RestoreJournal(msgspec.Struct, frozen=True, kw_only=True):
    """A restore in progress. `staged_volumes` maps each uploaded but uncommitted volume to its host."""

    backup_id: str
    staged_volumes: dict[str, str] = {}
    is_committed: bool = False


class ParkedRecord(msgspec.Struct, frozen=True):
    """The stored value of a route or certificate, and the name that its app had."""

    app_name: str
    value: bytes


class PortReservation(msgspec.Struct, frozen=True, kw_only=True):
    """The ports `first` to `last`, inclusive. `type` is the process type, or empty for a fixed port."""

    first: int
    last: int
    app_id: str
    type: str = ""


class Bundle(msgspec.Struct, frozen=True, kw_only=True):
    """A git bundle in the blob store. `refs_digest` identifies the repository's refs after the bundle is applied."""

    digest: str
    size_bytes: int
    refs_digest: str


class BundleChain(msgspec.Struct, frozen=True, kw_only=True):
    """A repository as stored in the cluster: one complete bundle, followed by incremental ones.

    `head` is the ref of the deployed branch. `lfs_digests` identify the deployed commit's Git LFS objects.
    """

    bundles: tuple[Bundle, ...]
    head: str
    lfs_digests: tuple[str, ...] = ()
