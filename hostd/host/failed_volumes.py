"""Report volumes that an I/O error has made read-only, and stop their jobs so that the volumes can be repaired.

ext4 accepts writes again only after its last mount is gone. Many programs keep running after a write error, so hostd
stops them. Their restart policy or the controller then starts them again. While the host's disk is full, the volume
could not be mounted again, so the jobs keep running and can still read.

To prevent such errors, backup jobs that hold snapshots are stopped before the disk is full.
"""

from __future__ import annotations

import asyncio
import contextlib

from hostd.conditions import Conditions
from hostd.errors import JobNotFound
from hostd.jobs.jobs import JobManager
from hostd.runtime.storage.volume_disks import has_space_for_repair
from hostd.runtime.storage.volumes import VolumeStore
from hostd.types.conditions import Condition

CHECK_INTERVAL_S = 5.0


async def check(node_id: str, volumes: VolumeStore, jobs: JobManager, conditions: Conditions) -> None:
    """Update the `volume` condition and stop the affected jobs."""
    names = await asyncio.to_thread(volumes.failed_names)
    job_ids = sorted({job_id for name in names for job_id in volumes.users(name)})
    conditions.set("volume", _condition(node_id, names, job_ids) if job_ids else None)
    repairable_ids = job_ids if job_ids and has_space_for_repair(volumes.path) else []
    for job_id in (*repairable_ids, *volumes.readers_to_evict()):
        with contextlib.suppress(JobNotFound):
            if run := jobs.run_of(job_id):
                run.request_stop(prevent_restart=False)


def _condition(node_id: str, names: tuple[str, ...], job_ids: list[str]) -> Condition:
    return Condition(
        "volume",
        f"Volumes on node {node_id} are read-only after an I/O error: {', '.join(names)} "
        f"(used by {', '.join(job_ids)}).",
        f"Free disk space on {node_id}. hostd then stops these jobs, and repairs the volumes when they start again. "
        "If the disk is not full, check `dmesg` there.",
    )
