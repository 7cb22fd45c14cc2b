"""Describe the progress of deployments, scaling and resources, in the same words for a command and for a change."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from controller.model import legacy_text
from controller.model.errors import ChangeFailed
from controller.model.resources import DumpFailure
from discovery.wire.errors import DeadlineExceeded, Remedy

if TYPE_CHECKING:
    from controller.model.deployments import DeploymentEvent
    from controller.model.jobs import AppJob
    from controller.model.resources import BackupReport, ResourceInfo

TERMINAL_JOB_STATES = ("down", "crashed", "failed")
JOB_FAILURES_MAX = 5
BACKUP_KEYS_ADVICE = "Without a recovery kit, keep the output of `flynn resource backup-keys` outside the cluster."


def deployment_lines(event: DeploymentEvent) -> list[str]:
    lines = []
    if event.job_id:
        reason = f": {event.error}" if event.error else ""
        lines.append(f"{event.job_type} {event.job_id} {event.job_state}{reason}")
    elif event.error and event.status == "running":
        lines.append(f"rolling back: {event.reason or legacy_text.reason_in(event.error)}")
    if event.wait_reason:
        lines.append(f"{event.job_type} is waiting: {event.wait_reason}")
    return lines


def split_warning(remedies: Sequence[Remedy]) -> list[str]:
    """Return the lines that warn about the apps that stay behind after another one has switched its database."""
    if not remedies:
        return []
    warning = "Warning: apps that shared one database now write to different ones."
    return [warning, *(remedy.sentence() for remedy in remedies)]


def resource_not_ready(resource: ResourceInfo) -> ChangeFailed:
    hint = f"see `flynn resource info {resource.name}` and `flynn -a {resource.appliance} log`"
    if resource.state == "failed":
        hint += f"; to start over, run `flynn resource remove {resource.name}`"
    problem = "failed" if resource.state == "failed" else f"is {resource.state}"
    message = f"{resource.name} {problem}" + (f": {resource.message}" if resource.message else "")
    return ChangeFailed(message + (f". {resource.copy_notice}" if resource.copy_notice else ""), hint=hint)


def describe_dump_error(report: BackupReport) -> str:
    """Describe what a dump that failed its test restore means for a database that can be restored nevertheless."""
    failure = DumpFailure.decode(report.dump_error)
    if failure.is_unloadable:
        return (
            "Restores and forks use a dedicated server. Masked forks, `pg dump` and `hostd backup` need a dump, "
            f"which cannot be loaded: {failure.reason}"
        )
    return report.dump_error and f"A copy from a dump would fail: {report.dump_error}"


def format_destination(report: BackupReport) -> str:
    """Describe where backups are stored."""
    if report.shares_disk:
        return (
            f"{report.destination}, on the SAME DISK as the data. If that disk fails, both are lost. "
            "A second healthy node or an S3 bucket prevents that."
        )
    if report.is_in_bucket and not report.is_in_kit:
        return f"{report.destination}\n{BACKUP_KEYS_ADVICE}"
    return report.destination or "no destination yet"


def are_replaced(old_jobs: Sequence[AppJob], jobs: Iterable[AppJob]) -> bool:
    """Return whether each process type among `old_jobs` is up in a new job."""
    old_ids = {job.id for job in old_jobs}
    restarted_types = {job.type for job in jobs if job.state == "up" and job.id not in old_ids}
    return all(job.type in restarted_types for job in old_jobs if job.type)


def scale_not_reached(timeout_s: float) -> DeadlineExceeded:
    hint = "scaling continues in the background; see `flynn ps` and `flynn log`"
    return DeadlineExceeded(f"the scale was not reached in {timeout_s:g} s", hint=hint, retry=False)


class ScaleProgress:
    """Compares lists of an app's jobs, including ended ones, with the list before and with the wanted `counts`."""

    def __init__(
        self, release_id: str, counts: Mapping[str, int], global_types: Collection[str], jobs: Iterable[AppJob]
    ) -> None:
        self.counts = counts
        self._release_id = release_id
        self._global_types = global_types
        self._job_states = {job.id: job.state for job in jobs}
        self._failure_counts: Counter[str] = Counter()
        self._reasons: dict[str, str] = {}

    def job_lines(self, jobs: Iterable[AppJob]) -> list[str]:
        """Describe the jobs whose state has changed."""
        lines = []
        for job in sorted(jobs, key=lambda job: job.created_at):
            if job.type not in self.counts or self._job_states.get(job.id) == job.state:
                continue
            self._job_states[job.id] = job.state
            self._failure_counts[job.type] += job.state in ("crashed", "failed")
            has_status = job.state == "crashed" and job.exit_status is not None
            status = f" (exit status {job.exit_status})" if has_status else ""
            reason = f": {job.error}" if job.error else ""
            lines.append(f"{job.type} {job.id} {job.state}{status}{reason}")
        return lines

    def waiting_lines(self, reasons: Mapping[str, str]) -> list[str]:
        """Describe the new reasons why jobs cannot start."""
        new = {name: text for name, text in reasons.items() if name in self.counts and self._reasons.get(name) != text}
        self._reasons |= new
        return [f"{name} is waiting: {reason}" for name, reason in new.items()]

    def is_reached(self, jobs: Sequence[AppJob]) -> bool:
        active_counts = Counter(job.type for job in jobs if job.state not in TERMINAL_JOB_STATES)
        healthy_counts = Counter(job.type for job in jobs if job.state == "up" and job.release_id == self._release_id)
        for name, count in self.counts.items():
            expected_count = max(healthy_counts[name], 1) if count and name in self._global_types else count
            if not active_counts[name] == healthy_counts[name] == expected_count:
                return False
        return True

    @property
    def has_stopping_jobs(self) -> bool:
        return "stopping" in self._job_states.values()

    def check_failures(self) -> None:
        """Raise `ChangeFailed` for a crash loop."""
        for name, count in self._failure_counts.items():
            if count >= JOB_FAILURES_MAX:
                raise ChangeFailed(
                    f"{name} failed {count} times; the scheduler keeps restarting it with increasing delays",
                    hint=f"see `flynn log -t {name} -n 50`",
                )
