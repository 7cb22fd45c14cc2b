"""Check the blob stores periodically, and report each app's missing blobs as a problem."""

from __future__ import annotations

import contextlib

from controller.blobstore.client import BlobClient
from controller.state.missing_blobs import find_missing, read_blobstore_key, read_records
from discovery import clock
from discovery.client import Services, Store
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import Unavailable
from discovery.wire.tls.services import ServicePeer, TlsFiles
from hostd.problems import publish_problems

CHECK_INTERVAL_S = 60.0
SINGLE_NODE_CHECK_INTERVAL_S = 600.0
"""Applies while nothing is missing. A check starts the blob store of a single node, which otherwise exits when idle."""
PROBLEM_SOURCE = "blobs"


class MissingBlobs:
    """Publish the missing blobs for `hostd doctor`."""

    def __init__(self, store: Store, services: Services, tls: TlsFiles) -> None:
        self._store = store
        self._services = services
        self._peer = ServicePeer("blobstore", TlsFiles(tls.ca_file))
        self._complete_instance_ids: list[str] = []
        self._checked_s = 0.0

    def start(self, supervisor: Supervisor) -> None:
        """Check periodically, because no event announces the loss of a file."""

        async def reconcile(_: str) -> float:
            with contextlib.suppress(Unavailable):  # `hostd doctor` already reports a service or node that is down.
                instance_ids = [instance.id for instance in await self._services.instances("blobstore")]
                is_recent = clock.monotonic_s() - self._checked_s < SINGLE_NODE_CHECK_INTERVAL_S
                if not (is_recent and len(instance_ids) == 1 and instance_ids == self._complete_instance_ids):
                    self._complete_instance_ids = instance_ids if await self.check() else []
                    self._checked_s = clock.monotonic_s()
            return CHECK_INTERVAL_S

        # The first check waits, because the blob stores of a cluster that is starting register one by one.
        supervisor.queue("missing blobs", reconcile).add_after("", CHECK_INTERVAL_S / 2)

    async def check(self) -> bool:
        """Update the report, and return whether all blobs exist. Raises `ServiceError` if a store is unreachable."""
        # Read the records first, because a blob is stored before a record refers to it.
        records = await read_records(self._store)
        missing = find_missing(records, await self._stored_digests())
        lease = await self._store.lease_grant(int(2 * CHECK_INTERVAL_S)) if missing else 0  # in case the checks stop
        await publish_problems(self._store, PROBLEM_SOURCE, missing, lease=lease)
        return not missing

    async def _stored_digests(self) -> set[str]:
        key, instances = await read_blobstore_key(self._store), await self._services.instances("blobstore")
        if key is None or not instances:
            raise Unavailable("the blob store is not running")
        urls = [instance.https_url for instance in instances]
        client = BlobClient("https://blobstore.discoverd", key, peer=self._peer, instances=urls)
        return set(await client.locate_all())
