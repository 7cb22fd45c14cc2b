"""Find the blobs of an app that are missing from all blob stores: its current slug, git bundles and Git LFS objects.

Slugs of older releases are not reported, because nothing could restore them and the app works without them.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Mapping

import msgspec

from controller.blobstore.client import BlobClient
from controller.state import keyspace
from controller.types import App, Artifact, Release
from discovery.client import Services, Store
from discovery.wire.errors import ServiceError, Unavailable
from discovery.wire.tls.services import ServicePeer, TlsFiles
from hostd.types import PROBLEMS_PREFIX, Condition

log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 30.0
PROBLEMS_KEY = PROBLEMS_PREFIX + "blobs"
REPOSITORIES_PREFIX = "/buildpack/repositories/"
"""The key prefix under which git-receive records each app's repository."""
BLOBSTORE_KEY = "/bootstrap/blobstore-key"
_LISTED_DIGESTS_MAX = 3
_HINT_PREFIX = "If a node is down, start it. Otherwise "
_HINTS = {
    "slug": "commit and run `git push -o rebuild flynn main` to build it again",
    "git repository": "run `git push flynn main` from a complete clone",
    "Git LFS objects": "run `git lfs push --all flynn main` from a complete clone",
}


class _BundleReference(msgspec.Struct):
    digest: str


class _Repository(msgspec.Struct):
    bundles: list[_BundleReference]
    lfs_digests: list[str] = []


def find_missing(records: Mapping[str, bytes], stored_digests: Collection[str]) -> list[Condition]:
    """Return one condition for each app and kind of blob that is not in `stored_digests`.

    `records` are keys of the store with their values: at least the apps, their current releases, the artifacts and
    the repositories.
    """
    problems = []
    for app in (
        msgspec.json.decode(value, type=App) for key, value in records.items() if key.startswith(keyspace.APPS_PREFIX)
    ):
        for kind, needed in needed_blobs(app, records).items():
            if missing := sorted(digest for digest in set(needed) if digest not in stored_digests):
                more = f" and {len(missing) - _LISTED_DIGESTS_MAX} more" if len(missing) > _LISTED_DIGESTS_MAX else ""
                digests = ", ".join(missing[:_LISTED_DIGESTS_MAX]) + more
                message = f"no reachable blob store has the {kind} of app {app.name} ({digests})"
                problems.append(
                    Condition("blob", message, f"{_HINT_PREFIX}{_HINTS[kind]}.", app=app.name, subject=kind)
                )
    return problems


def needed_blobs(app: App, records: Mapping[str, bytes]) -> dict[str, list[str]]:
    """Return the digests that an app needs, by kind: `slug`, `git repository` and `Git LFS objects`."""
    needed: dict[str, list[str]] = {}
    if release := records.get(keyspace.release(app.id, app.release_id)):
        values = (records.get(keyspace.artifact(id)) for id in msgspec.json.decode(release, type=Release).artifact_ids)
        layers = (layer for value in values if value for layer in msgspec.json.decode(value, type=Artifact).layers)
        needed["slug"] = [layer.digest for layer in layers if "://blobstore.discoverd/" in layer.url]
    if value := records.get(REPOSITORIES_PREFIX + app.id):
        repository = msgspec.json.decode(value, type=_Repository)
        needed["git repository"] = [bundle.digest for bundle in repository.bundles]
        needed["Git LFS objects"] = repository.lfs_digests
    return needed


async def read_records(store: Store) -> dict[str, bytes]:
    """Return the records that `find_missing` needs."""
    records: dict[str, bytes] = {}
    for prefix in (keyspace.APPS_PREFIX, keyspace.RELEASES_PREFIX, keyspace.ARTIFACTS_PREFIX, REPOSITORIES_PREFIX):
        records |= {item.key: item.value for item in (await store.range(prefix)).items}
    return records


class MissingBlobs:
    """Publish the missing blobs for `hostd doctor`."""

    def __init__(self, store: Store, services: Services, tls: TlsFiles) -> None:
        self._store = store
        self._services = services
        self._peer = ServicePeer("blobstore", TlsFiles(tls.ca_file))

    async def run(self) -> None:
        """Check until cancelled."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            try:
                await self.check()
            except ServiceError as error:
                log.info("failed to check for missing blobs: %s", error.message)

    async def check(self) -> None:
        """Update `PROBLEMS_KEY`. Raises `ServiceError` if the store or a blob store is unreachable."""
        # Read the records first, because a blob is stored before a record refers to it.
        records = await read_records(self._store)
        missing = find_missing(records, await self._stored_digests())
        before = await self._store.get(PROBLEMS_KEY)
        if missing:  # The lease excludes the report from backups, and expires it if the checks stop.
            lease = await self._store.lease_grant(int(4 * CHECK_INTERVAL_S))
            await self._store.put(PROBLEMS_KEY, msgspec.json.encode(missing), lease=lease)
        elif before:
            await self._store.delete(PROBLEMS_KEY)

    async def _stored_digests(self) -> set[str]:
        key_record, instances = await self._store.get(BLOBSTORE_KEY), await self._services.instances("blobstore")
        if key_record is None or not instances:
            raise Unavailable("the blob store is not running")
        key = msgspec.json.decode(key_record.value, type=dict[str, str])["value"]
        urls = [instance.https_url for instance in instances]
        client = BlobClient("https://blobstore.discoverd", key, peer=self._peer, instances=urls)
        return set(await client.locate_all())
