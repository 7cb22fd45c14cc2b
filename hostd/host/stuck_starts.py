"""Report the jobs that stay in the state `starting`.

A launch has no deadline, because a large image or the check of a large volume can take any time. It can also wait
forever, for example for storage that does not respond. Only the operator can tell these cases apart.
"""

from __future__ import annotations

from discovery import clock
from hostd.conditions import Conditions
from hostd.jobs.records import JobRecords
from hostd.types.conditions import Condition

CHECK_INTERVAL_S = 30.0
STUCK_AFTER_S = 300.0


class StuckStartCheck:
    """Sets one `start-stuck` condition for each job that has been starting for `STUCK_AFTER_S`."""

    def __init__(self, node_id: str, records: JobRecords, conditions: Conditions) -> None:
        self._node_id = node_id
        self._records = records
        self._conditions = conditions
        self._ages = clock.AgeTracker()

    async def check(self) -> None:
        """Update the conditions. A job's time counts from the first call that finds it starting."""
        starting_ids = [record.job.spec.id for record in self._records.active() if record.job.status == "starting"]
        stuck_ids = self._ages.older_than(STUCK_AFTER_S, starting_ids)
        self._conditions.set_group("stuck starts", [self._condition(job_id) for job_id in sorted(stuck_ids)])

    def _condition(self, job_id: str) -> Condition:
        node = self._node_id
        message = f"Job {job_id} on node {node} has been starting for more than {STUCK_AFTER_S / 60:g} minutes."
        hint = (
            f"It may still be downloading its image or checking a volume. To cancel it, run `hostd stop {job_id}` on "
            f"{node}. If that does not end it, check `dmesg` there for storage that does not respond."
        )
        return Condition("start-stuck", message, hint, subject=job_id)
