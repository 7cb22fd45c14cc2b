"""The limits that a cluster admin sets: a quota for each team, and a maximum for every job."""

from __future__ import annotations

from typing import Annotated

import msgspec

from hostd.types.limits import MIB

Amount = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
AMOUNT_LABELS = {
    "memory_bytes": "memory",
    "cpu_millicores": "cpu",
    "disk_bytes": "disk",
    "process_count": "processes",
    "job_count": "jobs",
}
"""The name of each field of `Quota` in commands and messages."""


class JobMaximum(msgspec.Struct, frozen=True, kw_only=True):
    """The highest limits that one job of an app can be given. `None` means no maximum."""

    memory_bytes: Amount | None = None
    cpu_millicores: Amount | None = None
    disk_bytes: Amount | None = None
    process_count: Amount | None = None


DEFAULT_JOB_MAXIMUM = JobMaximum(process_count=16384)
"""Half of the kernel's default `pid_max`, so that one job cannot use all process IDs of a node."""


class Quota(JobMaximum, frozen=True, kw_only=True):
    """The highest sums of the limits of a team's jobs, volumes and dedicated databases. `None` means no quota."""

    job_count: Amount | None = None


class QuotaStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A team's quota, and its usage by the same field names."""

    quota: Quota
    usage: dict[str, int]


def format_amount(field: str, amount: int) -> str:
    """Format the value of a field of `Quota` as commands accept it. Sizes are rounded up to a MiB."""
    if field.endswith("_bytes"):
        size_mib = -(-amount // MIB)
        return f"{size_mib}M" if size_mib % 1024 else f"{size_mib // 1024}G"
    return f"{amount / 1000:g}" if field == "cpu_millicores" else str(amount)
