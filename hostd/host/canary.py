"""Determine whether the node causes job starts to fail, and set the `starts` condition.

An error alone does not show whether the app or the node is broken. After repeated failures, hostd therefore starts a
canary job that is known to work. The condition is set while the canary fails to start. It clears without any other job
being sent to the node.
"""

from __future__ import annotations

import asyncio
import secrets
from functools import partial

from discovery.kit.supervisor import Supervisor
from discovery.kit.workqueue import WorkQueue
from discovery.wire.errors import ServiceError
from hostd.conditions import Conditions
from hostd.errors import HostFull
from hostd.host.images import ImageService
from hostd.jobs.jobs import JobManager
from hostd.types.conditions import Condition
from hostd.types.jobs import Job, JobSpec

CANARY_INTERVAL_S = 3.0
START_FAILURES_MIN = 2
_CANARY_TIMEOUT_S = 30.0
_CANARY_LABELS = {"hostd": "canary"}


def _may_be_node_fault(job: Job) -> bool:
    """Return whether the job failed to start for a reason other than its spec or its command."""
    error = job.error
    if job.status != "failed" or error is None:
        return False
    return error.family in ("internal", "unavailable") and "exit_code" not in error.detail


class Canary:
    """Watches the job starts of one node."""

    def __init__(self, node_id: str, jobs: JobManager, images: ImageService, conditions: Conditions) -> None:
        self._node_id = node_id
        self._jobs = jobs
        self._images = images
        self._conditions = conditions
        self._failure_count = 0

    def start(self, supervisor: Supervisor) -> None:
        """Count failed starts, and run the canary while the node is suspect."""
        checks = supervisor.queue("canary", self._check)
        supervisor.start("start failure count", partial(self._count_failures, checks))

    async def _count_failures(self, checks: WorkQueue) -> None:
        async for event in self._jobs.records.watch({}):
            if event.kind == "started":
                self._failure_count = 0
            elif event.kind == "ended" and event.job and _may_be_node_fault(event.job):
                self._failure_count += 1
                if self._is_node_suspect():
                    checks.add_after("", CANARY_INTERVAL_S)

    def _is_node_suspect(self) -> bool:
        return self._failure_count >= START_FAILURES_MIN or self._conditions.has("starts")

    async def _check(self, _: str) -> float | None:
        if self._is_node_suspect():
            await self._update_condition()
        return CANARY_INTERVAL_S if self._is_node_suspect() else None

    async def _update_condition(self) -> None:
        try:
            reason = await self._start_canary()
        except HostFull as error:
            reason = error.message
        # The result is inconclusive if there is no base image yet, or if the host is shutting down or slow.
        except (ServiceError, TimeoutError):
            return
        if reason:
            message = f"Node {self._node_id} cannot start jobs: {reason}."
            hint = f"Check `hostd status` and hostd's log on {self._node_id}. It accepts jobs once a test job starts."
            self._conditions.set("starts", Condition("starts", message, hint, blocks_placement=True))
        else:
            self._conditions.set("starts", None)
            self._failure_count = 0

    async def _start_canary(self) -> str:
        """Run the canary and return the reason for its failure to start, or an empty string."""
        layers = (await self._images.get("base")).layers
        job_id = f"canary-{secrets.token_hex(4)}"
        await self._jobs.start(
            JobSpec(id=job_id, layers=layers, args=("/bin/true",), has_log=False, labels=_CANARY_LABELS)
        )
        try:
            async with asyncio.timeout(_CANARY_TIMEOUT_S):
                job = await self._jobs.wait(job_id)
        except TimeoutError:
            await self._jobs.stop(job_id, wait=True)
            await self._jobs.remove(job_id)
            raise
        await self._jobs.remove(job_id)
        return job.error.message if job.status == "failed" and job.error else ""
