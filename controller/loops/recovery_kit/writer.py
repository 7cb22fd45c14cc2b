"""Keep the recovery kit current. Without a kit, this neither watches the whole store nor loads the S3 library."""

from __future__ import annotations

import asyncio
import logging
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from controller import tables
from controller.loops.recovery_kit.changes import URGENT_PREFIXES, KitChanges
from controller.model.recovery_kit import KitSettings, KitStatus
from controller.state.bucket import PREFIX_MOVE_MESSAGE, claim_prefix, read_bucket
from discovery import clock
from discovery.client import Store
from discovery.errors import Compacted, RecordUnreadable
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from discovery.kit.table import Table
from discovery.wire.errors import Unavailable
from hostd.tables import DRILL

if TYPE_CHECKING:
    from controller.loops.recovery_kit.upload import KitUploader

log = logging.getLogger(__name__)

WRITE_DELAY_S = 10.0
"""The time for which changes are collected, and after which a failed write is retried."""
URGENT_DELAY_S = 0.5
CHECK_INTERVAL_S = 3600.0
_INPUTS: tuple[Table[Any], ...] = (tables.RECOVERY_KIT, tables.BUCKET, tables.CLUSTER_RESTORE, DRILL)


class KitWriter:
    """The leader's loop that writes a version after each change."""

    def __init__(self, store: Store, informers: Informers) -> None:
        self._store = store
        self._informers = informers
        self._enabled = asyncio.Event()
        self._changes: KitChanges | None = None
        self._uploader: KitUploader | None = None
        self._uploader_inputs: object = None
        self._request_revision = 0
        self._check_due_s = 0.0

    def start(self, supervisor: Supervisor) -> None:
        """Start the loop and its watch."""
        self._loop = supervisor.loop("recovery kit", self._reconcile)
        supervisor.start("recovery kit changes", self._follow_store)
        for table in _INPUTS:
            self._informers.of(table).subscribe(self._loop.wake)

    async def _follow_store(self) -> None:
        while await self._enabled.wait():
            revision = (await self._store.range(tables.RECOVERY_KIT.key())).revision
            self._changes = KitChanges()
            self._loop.wake()
            try:
                with suppress(Compacted):
                    await self._apply_events(self._changes, revision)
            finally:
                self._changes = None

    async def _apply_events(self, changes: KitChanges, revision: int) -> None:
        async with aclosing(self._store.watch("", from_revision=revision + 1)) as events:
            async for event in events:
                if not self._enabled.is_set():
                    return
                if changes.apply(event):
                    self._loop.add_after("", URGENT_DELAY_S if event.key.startswith(URGENT_PREFIXES) else WRITE_DELAY_S)
                elif event.key == tables.KIT_REQUEST.key():
                    self._request_revision = event.revision
                    self._loop.wake()

    async def _reconcile(self) -> float | None:
        await self._informers.wait_synced(*_INPUTS)
        settings = self._informers.of(tables.RECOVERY_KIT).get()
        if settings is None or self._informers.of(DRILL).revisions:
            self._enabled.clear()
            self._uploader = self._uploader_inputs = None
            return None
        self._enabled.set()
        if self._changes is None:
            return None
        try:
            await self._update(self._changes, settings)
        except Unavailable as error:
            log.warning("failed to update the recovery kit: %s", error.message)
            await self._set_error(error.message)
            return WRITE_DELAY_S
        await self._set_error("")
        return max(0.0, self._check_due_s - clock.monotonic_s())

    async def _update(self, changes: KitChanges, settings: KitSettings) -> None:
        from controller.loops.recovery_kit.upload import KitUploader

        if await tables.CLUSTER_RESTORE.get(self._store):
            raise Unavailable("`hostd restore` has not finished, and must be run again if it was interrupted")
        if not await claim_prefix(self._store):
            raise Unavailable(PREFIX_MOVE_MESSAGE)
        if (access := await read_bucket(self._store)) is None:
            raise Unavailable("the cluster has no S3 bucket")
        inputs = (changes, access, settings, self._request_revision)
        if self._uploader is None or inputs != self._uploader_inputs:
            self._uploader, self._uploader_inputs = KitUploader(self._store, changes, access, settings), inputs
        is_check_due = clock.monotonic_s() >= self._check_due_s
        await self._uploader.update(checks_content=is_check_due)
        if is_check_due:
            self._check_due_s = clock.monotonic_s() + CHECK_INTERVAL_S

    async def _set_error(self, message: str) -> None:
        status = None
        with suppress(RecordUnreadable):
            status = await tables.KIT_STATUS.get(self._store)
        await tables.KIT_STATUS.put(self._store, "", replace(status or KitStatus(), error=message))
