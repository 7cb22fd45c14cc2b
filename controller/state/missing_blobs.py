"""Find the blobs of an app that are missing from all blob stores: its current slug, git bundles and Git LFS objects.

Slugs of older releases are not reported, because nothing could restore them and the app works without them.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TypeVar

from controller import tables
from controller.model.apps import App
from discovery.client import Store
from discovery.errors import RecordUnreadable
from discovery.kit.table import Table
from discovery.text import join_first
from hostd.types.conditions import Condition

T = TypeVar("T")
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
                digests = join_first(missing, _LISTED_DIGESTS_MAX)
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
        artifacts = (get(tables.ARTIFACTS, id) for id in release.all_artifact_ids)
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
