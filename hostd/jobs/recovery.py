"""Recover running jobs after hostd restarts or the spawner dies."""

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
    """Reconciles state at startup, then dispatches process exits and replaces the spawner if it dies."""

    def __init__(self, parts: Parts, jobs: Jobs, execs: Execs) -> None:
        self._parts = parts
        self._jobs = jobs
        self._execs = execs

    async def open(self) -> None:
        """Reconcile the kernel's state, the records and the spawner, and resume the jobs."""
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
        """Reserve the UID ranges, disks and volumes of existing jobs."""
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
        """Return the IDs that own a cgroup or files but have no active job."""
        active = {record.job.spec.id for record in self._parts.records.active()}
        return [*(set(self._parts.cgroups.list()) - active), *self._parts.files.orphans(active)]

    async def run(self) -> None:
        """Dispatch process exits until cancelled. Raises `SpawnerUnavailable` if no spawner can be started."""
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
        """Start a new spawner that adopts the dead one's children. Raises `SpawnerUnavailable`."""
        spawner = self._parts.spawner
        self._parts.network.discard_pool()
        log.warning("the spawner (pid %d) died; starting a new one to adopt its jobs", spawner.pid)
        for pause_s in _REVIVE_PAUSES_S:
            await asyncio.sleep(pause_s)
            try:
                await spawner.reopen(self._jobs.belongings)
                break
            except (ServiceError, OSError) as error:
                log.error("failed to start a new spawner: %s", error)
        else:
            raise SpawnerUnavailable("the spawner died and could not be restarted")
        log.warning("started a new spawner (pid %d)", spawner.pid)
