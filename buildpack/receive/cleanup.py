"""Delete unreferenced blobs and the repositories of deleted apps, and upload lost bundles again.

An unreadable repository or artifact may refer to any blob, so no blob is deleted while there is one. A repository is
deleted only when the controller confirms that its app was purged.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress

from buildpack.errors import PushInProgress, RepositoryMissing
from buildpack.receive.bundles import BundleStore, GitLock
from buildpack.receive.pipeline.layers import DependencyRecord
from buildpack.receive.push import PUSH_TIMEOUT_S
from buildpack.receive.repositories import Repositories
from controller.blobstore.client import BlobClient
from controller.client.asynchronous import ControllerClient
from controller.model.apps import BundleChain
from controller.model.endpoints.apps import GET_APP
from controller.model.endpoints.artifacts import LIST_ARTIFACTS
from controller.model.endpoints.sources import LIST_AWAITED_ARCHIVES
from controller.model.errors import AppNotFound
from discovery.errors import RecordUnreadable
from discovery.wire.errors import NotFound, Unavailable

log = logging.getLogger(__name__)

UNREFERENCED_RETENTION_S = 2 * PUSH_TIMEOUT_S
"""How long an unreferenced blob is retained. A push references its bundle only after its release is serving."""
_LOCK_TIMEOUT_S = 20.0


async def _log(line: str) -> None:
    log.info("%s", line)


@contextmanager
def _postponable(subject: str) -> Iterator[None]:
    """Leave work to the next cleanup if its obstacle is reported elsewhere. A retry would keep the daemon running."""
    try:
        yield
    except (Unavailable, RecordUnreadable, RepositoryMissing, PushInProgress) as error:
        log.info("postponed the cleanup of %s: %s", subject, error)


class StorageCleanup:
    """The cleanup of one git-receive instance."""

    def __init__(
        self, controller: ControllerClient, blobstore: BlobClient, repositories: Repositories, bundles: BundleStore
    ) -> None:
        self._controller = controller
        self._blobstore = blobstore
        self._repositories = repositories
        self._bundles = bundles

    async def run(self) -> None:
        """Clean up once. The errors of single repositories are raised as a group, after all have been checked."""
        errors: list[Exception] = []
        with _postponable("blobs and repositories"):
            chains = await self._bundles.all_chains()
            # List uploads before blobs, so that a new upload is not mistaken for a deleted one.
            uploads = await self._bundles.lfs_uploads()
            digests_by_instance = {
                instance: {blob.digest for blob in await self._blobstore.list_blobs(instance)}
                for instance in await self._blobstore.instance_urls()
            }
            blobs = set[str]().union(*digests_by_instance.values())
            with _postponable("blobs"):
                await self._delete_unreferenced_blobs(digests_by_instance)
            await self._bundles.release_lfs_uploads(uploads, blobs)
            for id in sorted({*self._repositories.ids(), *chains.readable, *chains.unreadable}):
                try:
                    with _postponable(f"the repository of app {id}"):
                        await self._reconcile_repository(id, chains.readable.get(id), blobs)
                except Exception as error:  # noqa: BLE001 — raised below
                    errors.append(error)
        if errors:
            raise ExceptionGroup("failed to clean up repositories", errors)

    async def _delete_unreferenced_blobs(self, digests_by_instance: Mapping[str, set[str]]) -> None:
        if not await self._bundles.may_delete_blobs():
            return
        referenced_digests = {
            layer.digest
            for artifact in await self._controller.send(LIST_ARTIFACTS())
            for layer in (*artifact.layers, *DependencyRecord.of(artifact).layers)
        }
        for chain in (await self._bundles.all_chains()).complete().values():
            referenced_digests |= {*chain.lfs_digests, *(bundle.digest for bundle in chain.bundles)}
        with suppress(NotFound):  # A controller of release 1.1.0 lacks this endpoint, and has no such archives.
            referenced_digests.update(await self._controller.send(LIST_AWAITED_ARCHIVES()))
        for instance, digests in digests_by_instance.items():
            for digest in sorted(digests - referenced_digests):
                await self._blobstore.delete(instance, digest, min_age_s=UNREFERENCED_RETENTION_S)

    async def _reconcile_repository(self, id: str, chain: BundleChain | None, blobs: set[str]) -> None:
        is_local = id in self._repositories.ids()
        try:
            await self._controller.send(GET_APP(id))
        except AppNotFound as error:
            if not error.detail.get("is_restorable"):
                log.info("app %s was deleted; removing its repository", id)
                await self._bundles.delete(id)
                if is_local:
                    await self._repositories.remove(id)
            return
        if is_local and not (chain and blobs.issuperset(bundle.digest for bundle in chain.bundles)):
            async with self._bundles.lock(
                GitLock.REPOSITORY, id, "a repair of the repository", _log, timeout_s=_LOCK_TIMEOUT_S
            ):
                await self._bundles.restore_from_copy(id, chain)  # It never replaces an unreadable record.
