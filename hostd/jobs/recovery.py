"""Take over what lives: after a start of hostd, and with a new spawner when the old one has died.

`open` makes the kernel, the records and the spawner agree; from then on `run` passes on which processes have ended.
A task of `hostd.daemon`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from pathlib import Path

from discovery.wire.errors import ServiceError
from hostd.admission import is_exec
from hostd.errors import SpawnerUnavailable
from hostd.jobs.context import Parts
from hostd.jobs.execs import Execs
from hostd.jobs.jobs import Jobs
from hostd.runtime.spawner.messages import Listing

log = logging.getLogger(__name__)

_REVIVE_PAUSES_S = (0.0, 0.1, 0.5, 2.0)
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


class Takeover:
    """What is there already when hostd or its spawner begins."""

    def __init__(self, parts: Parts, jobs: Jobs, execs: Execs) -> None:
        self._parts = parts
        self._jobs = jobs
        self._execs = execs

    async def open(self) -> None:
        """Make the kernel, the records and the spawner agree, and have the jobs go on."""
        parts = self._parts
        for job_id in parts.cgroups.list():
            parts.cgroups.thaw(job_id)  # hostd may have been killed while it copied a volume
        await self._jobs.find_living({child.id for child in (await parts.spawner.listing()).children})
        listing = await parts.spawner.listing()
        places = self._jobs.places({child.id for child in listing.children})
        await parts.network.prepare()
        await parts.network.reconcile({job_id: network for job_id, (network, _) in places.items()})
        await parts.files.open()
        self._hold(listing)
        if parts.discovery is not None:
            parts.discovery.adopt(listing)
        await self._execs.open(listing)
        boot_id = _BOOT_ID.read_text().strip()
        old_boot_id = await parts.store.fact("boot_id", boot_id)
        await self._jobs.open(listing, self.leftovers(), is_new_boot=boot_id != old_boot_id)
        await parts.store.save(facts={"boot_id": boot_id}, is_patient=True)

    def _hold(self, listing: Listing) -> None:
        """Keep user ids, disks and volumes for those who have them."""
        records, ranges = self._parts.records, self._parts.launcher.users
        for child in listing.children:
            if is_exec(child.id):
                continue
            if not child.job_id:
                ranges.reserve(child.id, child.uid_base)
            if child.id in records and child.state != "exited":
                note = self._parts.launcher.read_record(child.id)
                device = "" if note is None else note.device
                self._parts.files.adopt(records.get(child.id).job.spec, child.pid, device)
        for record in records.active():
            ranges.reserve(record.job.spec.id, record.uid_base)

    def leftovers(self) -> Iterable[str]:
        """Return the ids that have something in the kernel or on disk and are no living job's."""
        active = {record.job.spec.id for record in self._parts.records.active()}
        return [*(set(self._parts.cgroups.list()) - active), *self._parts.files.orphans(active)]

    async def run(self) -> None:
        """Pass on every end of a process, for ever."""
        spawner = self._parts.spawner
        spawner.is_supervised = True
        while True:
            try:
                async for exited in spawner.exits():
                    if self._parts.discovery is not None:
                        self._parts.discovery.on_exit(exited)
                    self._execs.on_exit(exited)
                    self._jobs.on_exit(exited)
            except SpawnerUnavailable:
                await self._revive_spawner()

    async def _revive_spawner(self) -> None:
        """Have a new spawner go on where the one that died left off. Raises `SpawnerUnavailable`."""
        spawner = self._parts.spawner
        self._parts.network.discard_pool()
        log.warning("the spawner %d died; what it started lives on and gets a new one", spawner.pid)
        for pause_s in _REVIVE_PAUSES_S:
            await asyncio.sleep(pause_s)
            try:
                await spawner.reopen(self._jobs.belongings)
                break
            except (ServiceError, OSError) as error:
                log.error("no new spawner: %s", error)
        else:
            raise SpawnerUnavailable("the spawner died, and none can be started in its place")
        log.warning("the spawner is %d now", spawner.pid)
