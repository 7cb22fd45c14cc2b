"""Store each app's repository in the cluster, so that any git-receive can serve it and losing a node loses no data.

Each push is stored as a git bundle in the blob store. The discovery store has these keys:

    /buildpack/repositories/APP     the repository's `BundleChain`, updated by compare-and-swap
    /buildpack/pushes/APP[/KIND]    the locks of `GitLock`, bound to leases
    /buildpack/lfs/APP/DIGEST       the size in bytes of an LFS object uploaded to the app

The repository on a node's disk is only a copy, and is updated before each use.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import secrets
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from weakref import WeakValueDictionary

import msgspec

from buildpack.errors import PushInProgress, PushOvertaken, RepositoryMissing
from buildpack.receive.lfs_quota import LfsQuota
from buildpack.receive.repositories import Repositories
from controller.blobstore.client import BlobClient
from controller.blobstore.errors import BlobNotFound
from controller.model.apps import Bundle, BundleChain
from controller.tables import BLOB_RETENTION, LFS_UPLOADS, PUSH_LOCKS, REPOSITORIES
from discovery import clock
from discovery.client import Store
from discovery.errors import TransactionFailed
from discovery.kit.table import Listing, Transaction, transact
from discovery.wire.errors import Internal, ServiceError, Unavailable

log = logging.getLogger(__name__)

BUNDLES_MAX = 50
LEASE_TTL_S = 10
RENEW_INTERVAL_S = 3.0
LOCK_TIMEOUT_S = 3600.0
RETRY_DELAY_S = 0.5
RECORD_TIMEOUT_S = 60.0
"""How long to retry recording a push while the store is unavailable. The release is already serving by then."""


class GitLock(Enum):
    """The locks that git-receive takes for an app, in this order. Each value is the end of its key.

    They protect what git-receive owns. The deploy itself is a change, which takes the app's lock in the controller.
    """

    PUSH = ""
    """Orders the pushes that deploy this app, so that its branch ends at the commit that runs."""
    BUILD = "/build"
    """Protects the build cache."""
    REPOSITORY = "/repository"
    """Held briefly to read or change the refs, which an app shares with its review apps."""


@dataclass(frozen=True)
class StoredChain:
    """A repository's bundle chain (None before the first push) and the revision of its store key."""

    revision: int = 0
    chain: BundleChain | None = None


def refs_digest(refs: Mapping[str, str]) -> str:
    """Return a digest of all branches and tags and of `HEAD`."""
    return hashlib.sha256(msgspec.json.encode(sorted(refs.items()))).hexdigest()


class BundleStore:
    """Synchronizes this node's repositories with their bundles in the cluster."""

    def __init__(self, store: Store, blobstore: BlobClient, repositories: Repositories) -> None:
        self._store = store
        self._blobstore = blobstore
        self._repositories = repositories
        self._quotas: WeakValueDictionary[str, LfsQuota] = WeakValueDictionary()
        self._leases: set[int] = set()
        self._update_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def all_chains(self) -> Listing[BundleChain]:
        """Return the bundle chain of every repository, by app ID."""
        return await REPOSITORIES.list(self._store)

    async def may_delete_blobs(self) -> bool:
        """Return whether the blobs belong to this cluster alone."""
        return await BLOB_RETENTION.get(self._store) is None

    async def last_push_lfs_digests(self, app_id: str) -> tuple[str, ...]:
        """Return the digests of the Git LFS objects that the app's last push references."""
        chain = await REPOSITORIES.get(self._store, app_id)
        return chain.lfs_digests if chain else ()

    async def lfs_objects(self, app_id: str) -> set[str]:
        """Return the digests of an app's LFS objects: those of its last push, and those uploaded for the next."""
        return {*await self.last_push_lfs_digests(app_id), *(await self.lfs_quota(app_id)).uploaded_sizes_bytes}

    async def lfs_quota(self, app_id: str) -> LfsQuota:
        """Return an app's current LFS quota. Concurrent sessions on this node share one object."""
        quota = self._quotas.setdefault(app_id, LfsQuota(self._store, app_id))
        await quota.load()
        return quota

    async def lfs_uploads(self) -> list[str]:
        """Return the record names of all apps' LFS uploads."""
        uploads = await LFS_UPLOADS.list(self._store)
        return [*uploads.readable, *uploads.unreadable]

    async def release_lfs_uploads(self, names: Collection[str], blobs: Collection[str]) -> None:
        """Release the quota of those uploads whose digests are no longer in `blobs`."""
        for name in names:
            if name.rpartition("/")[2] not in blobs:
                await LFS_UPLOADS.delete(self._store, name)

    async def delete(self, app_id: str) -> None:
        """Remove the bundle chain of a deleted app. The next cleanup deletes the unreferenced bundles."""
        await REPOSITORIES.delete(self._store, app_id)

    # Locks

    @asynccontextmanager
    async def lock(
        self,
        kind: GitLock,
        app_id: str,
        holder: str,
        report: Callable[[str], Awaitable[None]],
        *,
        timeout_s: float = LOCK_TIMEOUT_S,
    ) -> AsyncIterator[None]:
        """Hold a cluster-wide lock. `holder` is shown to those that wait. Raises `PushInProgress` on timeout."""
        lease = await self._grant_lease()
        self._leases.add(lease)
        try:
            await self._acquire_lock(PUSH_LOCKS.key(app_id + kind.value), holder, lease, report, timeout_s)
            yield
        finally:
            self._leases.discard(lease)
            with suppress(ServiceError):  # the lease expires anyway
                await self._store.lease_revoke(lease)

    async def _grant_lease(self) -> int:
        """Acquire a lease, retrying while the store has no leader or is recovering from a full disk."""
        deadline_s = clock.monotonic_s() + LEASE_TTL_S
        while True:
            try:
                return await self._store.lease_grant(LEASE_TTL_S)
            except Unavailable:
                if clock.monotonic_s() > deadline_s:
                    raise
            await asyncio.sleep(RETRY_DELAY_S)

    async def _acquire_lock(
        self, key: str, holder: str, lease: int, report: Callable[[str], Awaitable[None]], timeout_s: float
    ) -> None:
        deadline_s, reported = clock.monotonic_s() + timeout_s, ""
        while True:
            with suppress(TransactionFailed):
                await self._store.create(key, holder.encode(), lease=lease)
                return
            if entry := await self._store.get(key):
                other = entry.value.decode(errors="replace") or "another push"
                if clock.monotonic_s() >= deadline_s:
                    raise PushInProgress(f"{other} is still in progress", hint="try again when it is done")
                if other != reported:
                    reported = other
                    await report(f"-----> Waiting for {other}")
                await asyncio.sleep(RETRY_DELAY_S)

    async def renew_leases(self) -> None:
        """Renew the leases of this instance's push locks. Call this every `RENEW_INTERVAL_S`."""
        for lease in list(self._leases):
            with suppress(ServiceError):  # if the lock is lost, compare-and-swap still protects the record
                await self._store.lease_keep_alive(lease)

    # Downloading bundles

    async def update(self, app_id: str) -> StoredChain:
        """Update the local copy to match the stored bundle chain, and return the chain.

        Raises `Unavailable` if a bundle cannot be fetched. A partial update is safe to retry.
        """
        async with self._update_locks.setdefault(app_id, asyncio.Lock()):
            repository = await self._repositories.prepare(app_id)
            entry = await self._store.get(REPOSITORIES.key(app_id))
            if entry is None:
                return StoredChain()
            chain = REPOSITORIES.decode(app_id, entry.value)
            refs_digests = ["", *(bundle.refs_digest for bundle in chain.bundles)]
            refs = await self._repositories.refs(repository)
            local_digest = refs_digest(refs)
            if not chain.bundles:  # after `flynn repository reset`
                if len(refs) > 1:
                    await self._reset_local_copy(app_id)
            elif local_digest != refs_digests[-1]:
                applied_count = max(
                    (number for number, digest in enumerate(refs_digests) if digest == local_digest), default=0
                )
                for bundle in chain.bundles[applied_count:]:
                    await self._apply_bundle(app_id, repository, bundle)
                await self._repositories.set_head(repository, chain.head)
                await self._repositories.pack_refs(repository)
            return StoredChain(entry.mod_revision, chain)

    async def is_current(self, app_id: str, stored_chain: StoredChain) -> bool:
        """Return whether no push has been recorded since `stored_chain` was read."""
        entry = await self._store.get(REPOSITORIES.key(app_id))
        return (entry.mod_revision if entry else 0) == stored_chain.revision

    async def _reset_local_copy(self, app_id: str) -> None:
        await self._repositories.remove(app_id)
        await self._repositories.prepare(app_id)

    async def reset_if_lost(self, app_id: str, member_count: int) -> StoredChain | None:
        """Empty the local copy if a bundle is permanently lost, and return the state for a push to build on.

        A bundle is lost only if the disks of all `member_count` nodes respond and none has it. Otherwise return `None`.
        The record stays until a push replaces it, so another node can still restore the bundles from its copy.
        """
        async with self._update_locks.setdefault(app_id, asyncio.Lock()):
            entry = await self._store.get(REPOSITORIES.key(app_id))
            if entry is None:
                return None
            chain = REPOSITORIES.decode(app_id, entry.value)
            disks, missing_digests = set(), {bundle.digest for bundle in chain.bundles}
            for instance in await self._blobstore.instance_urls():
                disks.add((await self._blobstore.disk_status(instance)).id)
                missing_digests -= {blob.digest for blob in await self._blobstore.list_blobs(instance)}
            if not missing_digests or not 0 < member_count <= len(disks):
                return None
            await self._reset_local_copy(app_id)
            return StoredChain(entry.mod_revision, msgspec.structs.replace(chain, bundles=()))

    async def _apply_bundle(self, app_id: str, repository: Path, bundle: Bundle) -> None:
        with tempfile.TemporaryDirectory(prefix="new-", dir=repository.parent) as directory:
            file = Path(directory, "bundle")
            try:
                await self._blobstore.fetch(bundle.digest, file)
                await self._repositories.apply_bundle(repository, file)
            except BlobNotFound as error:
                raise RepositoryMissing(
                    "no reachable node has this app's repository",
                    hint="start the nodes that are down. If they are permanently lost, `hostd remove --force` them "
                    "and push, or run `flynn repository reset`",
                ) from error
            except Internal as error:
                log.warning("discarding the local copy of %s: %s", repository.name, error.message)
                await self._repositories.remove(app_id)
                raise Unavailable("this copy of the repository was corrupt", hint="try again") from error

    # Uploading bundles

    async def upload(
        self, repository: Path, refs: Mapping[str, str], chain: BundleChain | None, quarantine: Mapping[str, str] = {}
    ) -> BundleChain:
        """Upload a bundle that brings the stored repository to `refs`, and return the new chain for `record`.

        The bundle is incremental, unless the chain has `BUNDLES_MAX` entries or its increments are larger than its
        first bundle. In those cases, a complete bundle starts a new chain.
        """
        base_bundles = chain.bundles if chain else ()
        if len(base_bundles) >= BUNDLES_MAX or sum(bundle.size_bytes for bundle in base_bundles[1:]) > sum(
            bundle.size_bytes for bundle in base_bundles[:1]
        ):
            base_bundles = ()
        known_refs = await self._repositories.refs(repository) if base_bundles else {}
        name = f"bundle-{secrets.token_hex(16)}"
        instance = await self._blobstore.pick_instance()
        await self._blobstore.put_temp(
            instance, name, self._repositories.bundle(repository, refs, known_refs, quarantine)
        )
        blob = await self._blobstore.commit_temp(instance, name, app_id=repository.stem)
        new_bundle = Bundle(digest=blob.digest, size_bytes=blob.size_bytes, refs_digest=refs_digest(refs))
        return BundleChain(
            bundles=(*base_bundles, new_bundle), head=refs["HEAD"], lfs_digests=chain.lfs_digests if chain else ()
        )

    async def record(self, app_id: str, previous: StoredChain, chain: BundleChain) -> None:
        """Store the chain of a push. Raises `PushOvertaken` if another push was recorded since `previous` was read."""

        async def replace_chain(transaction: Transaction) -> None:
            # An earlier attempt may have succeeded even though its response was lost.
            is_changed = await transaction.put(REPOSITORIES, app_id, chain)
            if is_changed and await transaction.revision_of(REPOSITORIES, app_id) != previous.revision:
                raise PushOvertaken("another push updated the repository first", hint="git pull, then push again")

        deadline_s = clock.monotonic_s() + RECORD_TIMEOUT_S
        while True:
            try:
                return await transact(self._store, replace_chain)
            except Unavailable:
                if clock.monotonic_s() > deadline_s:
                    raise
            await asyncio.sleep(RETRY_DELAY_S)

    async def restore_from_copy(self, app_id: str, lost_chain: BundleChain | None) -> None:
        """Store a full bundle from the local copy if the stored chain is still `lost_chain` (corrupt or absent)."""
        stored_chain = await self.update(app_id)
        repository = self._repositories.path(app_id)
        refs = await self._repositories.refs(repository)
        if stored_chain.chain == lost_chain and len(refs) > 1:
            chain = await self.upload(repository, refs, None)
            await self.record(
                app_id,
                stored_chain,
                msgspec.structs.replace(chain, lfs_digests=lost_chain.lfs_digests if lost_chain else ()),
            )
