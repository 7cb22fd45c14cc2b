"""Copy blobs off a node that is about to be removed, so that no blob loses its last copy."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from controller import tables
from controller.admin.rootcommand import BLOB_UPLOAD_TIMEOUT_S, BLOBSTORE_SERVICE, RootClients, print_line
from controller.blobstore.client import BlobClient
from controller.state.missing_blobs import find_missing, read_blobstore_key, read_records
from discovery import clock
from discovery.types import KeyValue
from discovery.wire.errors import Conflict, NotFound, ServiceError, Unavailable
from hostd.client import NodeRecords

LIST_TIMEOUT_S = 20.0
"""Longer than a blob store waits for its bucket, so that the error names the bucket."""


async def evacuate(clients: RootClients, node_id: str) -> None:
    """Ensure that every blob on a node is also on another node.

    If the node's blob store is unreachable, check instead that the other nodes have every blob that an app needs.

    Raises:
        NotFound: the node is not a member of the cluster. A node that is down is still a member.
        Conflict: it is the only node, or it is unreachable and may have the last copy of a required blob.
        Unavailable: the store or every blob store is down, or a blob could not be copied.
    """
    node_ids = {node.id for node in await NodeRecords(clients.store).list_complete()}
    if node_id not in node_ids:
        raise NotFound(f"node {node_id[:80]!r} not found", hint="`hostd nodes` lists the nodes")
    if len(node_ids) == 1:
        raise Conflict(
            f"{node_id} is the only node, so its blobs cannot be copied to another one",
            hint="add a node with `hostd token`, or save the blobs with `hostd backup`",
        )
    if await read_blobstore_key(clients.store) is None:  # never bootstrapped
        return
    # Read the records before listing the blobs, because a blob is stored before a record refers to it.
    records = await read_records(clients.store)
    blobs = await clients.blobstore()
    source_urls: list[str] = []
    target_urls: list[str] = []
    for instance in await clients.services.instances(BLOBSTORE_SERVICE):
        urls = source_urls if instance.meta.get("host_id") == node_id else target_urls
        urls.append(instance.https_url)
    sources, targets = await asyncio.gather(_list_reachable(blobs, source_urls), _list_reachable(blobs, target_urls))

    if not sources:
        for key, value in records.items():
            item = KeyValue(key=key, value=value, create_revision=0, mod_revision=0, version=0)
            if error := tables.CATALOG.error_of(item):
                message = f"the blob store on node {node_id} is unreachable and may have last copies: {error.message}"
                raise Conflict(message, hint=error.hint)
        if missing_blob_conditions := find_missing(records, _digests(targets)):
            details = "".join(f"\n  {condition.message}" for condition in missing_blob_conditions)
            raise Conflict(f"the blob store on node {node_id} is unreachable and may have the last copies:{details}")
        print_line(
            f"The blob store on {node_id} is unreachable. The other nodes have every app's current slug and repository."
        )
        return

    if not (last_copies := _digests(sources) - _digests(targets)):
        return
    print_line(f"Copying {len(last_copies)} blobs from {node_id} to the other nodes.")
    for digest in sorted(last_copies):
        await _copy_blob(blobs, digest, list(sources), list(targets))
    # A blob that the source no longer lists was garbage collected. A failed listing of the source must raise.
    uncopied_digests = last_copies & {blob.digest for url in sources for blob in await blobs.list_blobs(url)}
    if uncopied_digests := uncopied_digests - _digests(await _list_reachable(blobs, target_urls)):
        raise Unavailable(f"{len(uncopied_digests)} blobs are still only on node {node_id}")


def _digests(listings: dict[str, set[str]]) -> set[str]:
    return set[str]().union(*listings.values())


async def _list_reachable(blobs: BlobClient, urls: Sequence[str]) -> dict[str, set[str]]:
    """Return the digests on each reachable instance. A failed node's instance stays registered for a while."""
    listings = {}

    async def add(url: str) -> None:
        try:
            async with asyncio.timeout(LIST_TIMEOUT_S):
                listings[url] = {blob.digest for blob in await blobs.list_blobs(url)}
        except (ServiceError, TimeoutError) as error:
            print_line(f"Failed to list the blobs at {url}: {str(error) or 'timed out'}")

    await asyncio.gather(*map(add, urls))
    return listings


async def _copy_blob(blobs: BlobClient, digest: str, sources: Sequence[str], targets: Sequence[str]) -> None:
    """Copy a blob to the first target that accepts it. Raises `Unavailable` if none does."""
    reason = "no other node has a reachable blob store"
    for target in targets:
        try:
            async with blobs.stream(digest, sources) as content:
                return await blobs.put_replica(
                    target, digest, content, stored_at=clock.now_s(), timeout_s=BLOB_UPLOAD_TIMEOUT_S
                )
        except NotFound:  # garbage collected since the listing
            return
        except ServiceError as error:
            reason = error.message
    raise Unavailable(f"failed to copy blob {digest}: {reason}")
