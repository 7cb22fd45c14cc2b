"""Find the blobs of an app that are missing from all blob stores: its current slug, git bundles and Git LFS objects.

Slugs of older releases are not reported, because nothing could restore them and the app works without them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Mapping
from typing import TypeVar

from controller import tables
from controller.blobstore.client import BlobClient
from controller.model.apps import App
from discovery.client import Services, Store
from discovery.errors import RecordUnreadable
from discovery.kit.supervisor import Supervisor
from discovery.kit.table import Table
from discovery.wire.errors import Unavailable
from discovery.wire.tls.services import ServicePeer, TlsFiles
from hostd.problems import publish_problems
from hostd.types import Condition

T = TypeVar("T")

CHECK_INTERVAL_S = 60.0
PROBLEM_SOURCE = "blobs"
_LISTED_DIGESTS_MAX = 3
_HINT_PREFIX = "If a node is down, start it. Otherwise "
_HINTS = {
    "slug": "commit and run `git push -o rebuild flynn main` to build it again",
    "git repository": "run `git push flynn main` from a complete clone",
    "Git LFS objects": "run `git lfs push --all flynn main` from a complete clone",
}


def find_missing(records: Mapping[str, bytes], stored_digests: Collection[str]) -> list[Condition]:
    """Return one condition for each app and kind of blob that is not in `stored_digests`.

    `records` are keys of the store with their values: at least the apps, their current releases, the artifacts and
    the repositories. An app with an unreadable record is skipped.
    """
    problems = []
    for app_id in filter(None, map(tables.APPS.name_of, records)):
        try:
            app = tables.APPS.decode(app_id, records[tables.APPS.key(app_id)])
            needed_by_kind = needed_blobs(app, records)
        except RecordUnreadable:
            continue
        for kind, needed in needed_by_kind.items():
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

    def get(table: Table[T], name: str) -> T | None:
        value = records.get(table.key(name))
        return None if value is None else table.decode(name, value)

    needed: dict[str, list[str]] = {}
    if release := get(tables.RELEASES, f"{app.id}/{app.release_id}"):
        artifacts = (get(tables.ARTIFACTS, id) for id in release.artifact_ids)
        layers = (layer for artifact in artifacts if artifact for layer in artifact.layers)
        needed["slug"] = [layer.digest for layer in layers if "://blobstore.discoverd/" in layer.url]
    if repository := get(tables.REPOSITORIES, app.id):
        needed["git repository"] = [bundle.digest for bundle in repository.bundles]
        needed["Git LFS objects"] = list(repository.lfs_digests)
    return needed


async def read_records(store: Store) -> dict[str, bytes]:
    """Return the records that `find_missing` needs."""
    records: dict[str, bytes] = {}
    for table in (tables.APPS, tables.RELEASES, tables.ARTIFACTS, tables.REPOSITORIES):
        async for page in store.pages(table.prefix):
            records |= {item.key: item.value for item in page.items}
    return records


async def read_blobstore_key(store: Store) -> str | None:
    """Return the key of the blob store's API, or `None` if the cluster has not been bootstrapped."""
    output = await tables.BOOTSTRAP_OUTPUTS.get(store, "blobstore-key")
    return output["value"] if output else None


class MissingBlobs:
    """Publish the missing blobs for `hostd doctor`."""

    def __init__(self, store: Store, services: Services, tls: TlsFiles) -> None:
        self._store = store
        self._services = services
        self._peer = ServicePeer("blobstore", TlsFiles(tls.ca_file))

    def start(self, supervisor: Supervisor) -> None:
        """Check periodically, because no event announces the loss of a file."""

        async def reconcile(_: str) -> float:
            with contextlib.suppress(Unavailable):  # `hostd doctor` already reports a service or node that is down.
                await self.check()
            return CHECK_INTERVAL_S

        # The first check waits, because the blob stores of a cluster that is starting register one by one.
        supervisor.queue("missing blobs", reconcile).add_after("", CHECK_INTERVAL_S / 2)

    async def check(self) -> None:
        """Update the report. Raises `ServiceError` if the store or a blob store is unreachable."""
        # Read the records first, because a blob is stored before a record refers to it.
        records = await read_records(self._store)
        missing = find_missing(records, await self._stored_digests())
        lease = await self._store.lease_grant(int(2 * CHECK_INTERVAL_S)) if missing else 0  # in case the checks stop
        await publish_problems(self._store, PROBLEM_SOURCE, missing, lease=lease)

    async def _stored_digests(self) -> set[str]:
        key, instances = await read_blobstore_key(self._store), await self._services.instances("blobstore")
        if key is None or not instances:
            raise Unavailable("the blob store is not running")
        urls = [instance.https_url for instance in instances]
        client = BlobClient("https://blobstore.discoverd", key, peer=self._peer, instances=urls)
        return set(await client.locate_all())
