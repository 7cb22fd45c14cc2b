"""Keeps every app's repository in the cluster: a push may come to any git-receive, and the loss of one loses nothing.

What is pushed becomes a git bundle in the blob store, and a key of discovery's store names the bundles of a repository:

    /buildpack/repositories/APP     a `Recorded`; changed only by who has seen what it says (compare-and-swap)
    /buildpack/pushes/APP           there is a push, whose git-receive lives: bound to a lease
    /buildpack/lfs/APP/DIGEST       the size in bytes of an LFS object that was uploaded to the app

The repository on a node (`repositories`) is a copy, brought up to date before it is used. Called by `receive` and
`push`.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import secrets
import tempfile
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from weakref import WeakValueDictionary

import msgspec

from buildpack.errors import PushInProgress, PushOvertaken, RepositoryMissing
from buildpack.receive.lfs_quota import LfsQuota
from buildpack.receive.repositories import Repositories
from buildpack.types import Bundle, Recorded
from controller.blobstore.client import Shelf
from controller.blobstore.errors import BlobNotFound
from controller.types import PUSH_KEY_PREFIX, REPOSITORY_KEY_PREFIX
from discovery.client import Store
from discovery.errors import TransactionFailed
from discovery.wire import clock
from discovery.wire.errors import Internal, ServiceError, Unavailable

log = logging.getLogger(__name__)

REPOSITORIES = REPOSITORY_KEY_PREFIX
PUSHES = PUSH_KEY_PREFIX
LFS_UPLOADS = "/buildpack/lfs/"
BUNDLES_MAX = 50
LEASE_S = 10
RENEW_S = 3.0
CLAIM_S = 2.0 * LEASE_S
"""How long a push waits for another one; if its git-receive is gone, its lease has ended by then."""
RETRY_S = 0.5
RECORD_S = 60.0
"""How long the store may be away when a push is to be recorded, whose release already serves."""


@dataclass(frozen=True)
class Seen:
    """What the store said of a repository (nothing before its first push), and at which revision of the key."""

    revision: int = 0
    recorded: Recorded | None = None


def state_of(refs: Mapping[str, str]) -> str:
    """Return the digest of all branches and tags, and of what is checked out."""
    return hashlib.sha256(msgspec.json.encode(sorted(refs.items()))).hexdigest()


class History:
    """What the cluster knows of all repositories, and this node's copies of them."""

    def __init__(self, store: Store, shelf: Shelf, repositories: Repositories) -> None:
        self._store = store
        self._shelf = shelf
        self._repositories = repositories
        self._quotas: WeakValueDictionary[str, LfsQuota] = WeakValueDictionary()
        self._leases: set[int] = set()
        self._updating: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def all(self) -> dict[str, Recorded]:
        """Return what is recorded, by app id."""
        found = (await self._store.range(REPOSITORIES)).items
        return {kv.key.removeprefix(REPOSITORIES): msgspec.json.decode(kv.value, type=Recorded) for kv in found}

    async def files(self, app_id: str) -> tuple[str, ...]:
        """Return the digests of what Git LFS keeps of an app."""
        kept = await self._store.get(REPOSITORIES + app_id)
        return msgspec.json.decode(kept.value, type=Recorded).files if kept else ()

    async def lfs_objects(self, app_id: str) -> set[str]:
        """Return the digests of an app's LFS objects: those of its last push, and those uploaded for the next."""
        return {*await self.files(app_id), *(await self.lfs_quota(app_id)).uploaded}

    async def lfs_quota(self, app_id: str) -> LfsQuota:
        """Return an app's current LFS quota; concurrent sessions on this node share one object."""
        quota = self._quotas.setdefault(app_id, LfsQuota(self._store, f"{LFS_UPLOADS}{app_id}/"))
        await quota.load()
        return quota

    async def lfs_uploads(self) -> list[str]:
        """Return the store keys of all apps' LFS uploads."""
        return [kv.key for kv in (await self._store.range(LFS_UPLOADS)).items]

    async def forget_lfs_uploads(self, keys: Collection[str], blobs: Collection[str]) -> None:
        """Release the quota of those uploads whose digests are no longer in `blobs`."""
        for key in keys:
            if key.rpartition("/")[2] not in blobs:
                await self._store.delete(key)

    async def forget(self, app_id: str) -> None:
        """Remove what is recorded of a deleted app; its bundles go with the next look at what nobody names."""
        await self._store.delete(REPOSITORIES + app_id)

    # one push at a time

    @asynccontextmanager
    async def claimed(self, app_id: str, say: Callable[[str], None]) -> AsyncIterator[None]:
        """Let no other git-receive take a push to this app. Raises `PushInProgress`: one has, and lives."""
        lease = await self._lease()
        self._leases.add(lease)
        try:
            await self._claim(app_id, lease, say)
            yield
        finally:
            self._leases.discard(lease)
            with suppress(ServiceError):  # it ends by itself
                await self._store.lease_revoke(lease)

    async def _lease(self) -> int:
        """Get a lease, also in the moment in which the store has no leader, or its disk has just got space again."""
        deadline_s = clock.monotonic_s() + LEASE_S
        while True:
            try:
                return await self._store.lease_grant(LEASE_S)
            except Unavailable:
                if clock.monotonic_s() > deadline_s:
                    raise
            await asyncio.sleep(RETRY_S)

    async def _claim(self, app_id: str, lease: int, say: Callable[[str], None]) -> None:
        deadline_s = clock.monotonic_s() + CLAIM_S
        is_told = False
        while True:
            try:
                await self._store.create(PUSHES + app_id, b"", lease=lease)
                return
            except TransactionFailed:
                if clock.monotonic_s() > deadline_s:
                    raise PushInProgress("another push is in progress", hint="push again when it is done") from None
            if not is_told:
                is_told = True
                say("Waiting for another push to this app")
            await asyncio.sleep(RETRY_S)

    async def renew(self) -> None:
        """Keep the claims of this git-receive for as long as it lives."""
        while True:
            for lease in list(self._leases):
                with suppress(ServiceError):  # a push that has lost its claim is still held to what it has seen
                    await self._store.lease_keep_alive(lease)
            await asyncio.sleep(RENEW_S)

    # from the cluster to this node

    async def update(self, app_id: str) -> Seen:
        """Make this node's copy what is recorded, and return that.

        Raises `Unavailable`: it cannot be fetched now; what was begun does no harm.
        """
        async with self._updating[app_id]:
            repository = await self._repositories.prepare(app_id)
            kept = await self._store.get(REPOSITORIES + app_id)
            if kept is None:
                return Seen()
            recorded = msgspec.json.decode(kept.value, type=Recorded)
            states = ["", *(bundle.state for bundle in recorded.bundles)]
            refs = await self._repositories.refs(repository)
            here = state_of(refs)
            if not recorded.bundles:  # after `flynn repository reset`
                if len(refs) > 1:
                    await self._empty(app_id)
            elif here != states[-1]:
                known = max((number for number, state in enumerate(states) if state == here), default=0)
                for bundle in recorded.bundles[known:]:
                    await self._take(app_id, repository, bundle)
                await self._repositories.point_head(repository, recorded.head)
                await self._repositories.pack_refs(repository)
            return Seen(kept.mod_revision, recorded)

    async def _empty(self, app_id: str) -> None:
        await self._repositories.remove(app_id)
        await self._repositories.prepare(app_id)

    async def restart_if_lost(self, app_id: str, member_count: int) -> Seen | None:
        """Empty this node's copy if a bundle is lost for good, and return the state for a push to build on.

        A bundle is lost only if the disks of all `member_count` nodes answer and none has it. Otherwise return `None`.
        The record stays until a push replaces it, so another node can still restore the bundles from its copy.
        """
        async with self._updating[app_id]:
            kept = await self._store.get(REPOSITORIES + app_id)
            if kept is None:
                return None
            recorded = msgspec.json.decode(kept.value, type=Recorded)
            disks, missing = set(), {bundle.digest for bundle in recorded.bundles}
            for place in await self._shelf.places():
                disks.add((await self._shelf.disk(place)).id)
                missing -= {blob.digest for blob in await self._shelf.kept(place)}
            if not missing or not 0 < member_count <= len(disks):
                return None
            await self._empty(app_id)
            return Seen(kept.mod_revision, msgspec.structs.replace(recorded, bundles=()))

    async def _take(self, app_id: str, repository: Path, bundle: Bundle) -> None:
        with tempfile.TemporaryDirectory(prefix="new-", dir=repository.parent) as folder:
            file = Path(folder, "bundle")
            try:
                await self._shelf.fetch(bundle.digest, file)
                await self._repositories.take(repository, file)
            except BlobNotFound as error:
                raise RepositoryMissing(
                    "no reachable node has this app's repository",
                    hint="start the nodes that are down; if they are gone for good, `hostd remove --force` them "
                    "and push, or run `flynn repository reset`",
                ) from error
            except Internal as error:
                log.warning("the copy of %s is made anew: %s", repository.name, error.message)
                await self._repositories.remove(app_id)
                raise Unavailable("this copy of the repository was damaged", hint="try again") from error

    # from this node to the cluster

    async def keep(
        self, repository: Path, refs: Mapping[str, str], recorded: Recorded | None, quarantine: Mapping[str, str] = {}
    ) -> Recorded:
        """Keep in the blob store what leads from what is recorded to `refs`, and return what is to be recorded.

        Now and then that is the whole repository, so that the bundles stay few and not much larger than it.
        """
        before = recorded.bundles if recorded else ()
        if len(before) >= BUNDLES_MAX or sum(bundle.size_bytes for bundle in before[1:]) > sum(
            bundle.size_bytes for bundle in before[:1]
        ):
            before = ()
        known = await self._repositories.refs(repository) if before else {}
        name = f"bundle-{secrets.token_hex(16)}"
        place = await self._shelf.place()
        await self._shelf.put(place, name, self._repositories.bundle(repository, refs, known, quarantine))
        blob = await self._shelf.keep(place, name, app_id=repository.stem)
        added = Bundle(digest=blob.digest, size_bytes=blob.size_bytes, state=state_of(refs))
        return Recorded(bundles=(*before, added), head=refs["HEAD"], files=recorded.files if recorded else ())

    async def record(self, app_id: str, seen: Seen, recorded: Recorded) -> None:
        """Record a push. Raises `PushOvertaken`: another one was recorded since `seen`."""
        key, value = REPOSITORIES + app_id, msgspec.json.encode(recorded)
        deadline_s = clock.monotonic_s() + RECORD_S
        while True:
            try:
                await self._store.replace(key, value, mod_revision=seen.revision)
                return
            except TransactionFailed as error:
                kept = await self._store.get(key)
                if kept is not None and kept.value == value:  # an earlier try was carried out, its answer was lost
                    return
                raise PushOvertaken("another push was quicker", hint="git pull, then push again") from error
            except Unavailable:
                if clock.monotonic_s() > deadline_s:
                    raise
            await asyncio.sleep(RETRY_S)

    async def keep_whole(self, app_id: str, lost: Recorded | None) -> None:
        """Record a repository anew from this node's copy: some of its bundles are lost, or it is from before them."""
        seen = await self.update(app_id)
        repository = self._repositories.path(app_id)
        refs = await self._repositories.refs(repository)
        if seen.recorded == lost and len(refs) > 1:
            kept = await self.keep(repository, refs, None)
            await self.record(app_id, seen, msgspec.structs.replace(kept, files=lost.files if lost else ()))
