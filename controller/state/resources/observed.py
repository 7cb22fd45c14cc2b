"""The observed state of an appliance's members."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from controller.appliances.providers.registry import server_provider
from controller.model.resources import (
    BACKUP_PROVIDER,
    Appliance,
    ApplianceStatus,
    CopySet,
    MemberReport,
    MemberRole,
    WriteFailure,
)
from controller.model.volumes import NodeState
from controller.state.fleet.hosts import HostTracker
from discovery.wire.errors import ErrorBody
from hostd.errors import VolumeCorrupt
from hostd.types.jobs import TERMINAL_JOB_STATUSES
from hostd.types.volumes import VolumeRecord


@dataclass(frozen=True, kw_only=True)
class ObservedMember:
    """A member, its node and its volume. `role` is a `MemberRole`, or `down` if it has no job that reports."""

    number: int
    host_id: str
    node_state: NodeState = "up"
    role: str = "down"
    has_volume: bool = True
    """False until the volume has been created."""
    is_volume_missing: bool = False
    is_volume_corrupt: bool = False
    is_draining: bool = False
    is_stalled: bool = False
    """Whether it has been unhealthy for longer than a restart should take. Only the resource manager tracks this."""
    is_unresponsive: bool = False
    """Whether it is a primary that has refused other members for some time. Only the resource manager tracks this."""
    volume_used_percent: int = 0
    is_promotable: bool = False
    requires_standby: bool = False
    is_in_sync: bool = True
    """False if the appliance's copy set says that this member lacks some of the data."""
    was_in_sync: bool = True
    outdated_at: float = 0
    """When a replica of Valkey fell behind, or 0."""
    write_failures: tuple[WriteFailure, ...] = ()
    start_error: str = ""
    """Why its job cannot be placed or started. Only problem reports have this."""

    @property
    def is_healthy(self) -> bool:
        """Whether it is the primary or is streaming from it."""
        return self.role in ("primary", "standby")

    @property
    def is_lost(self) -> bool:
        """Whether its data is gone or unreadable."""
        return self.is_volume_missing or self.is_volume_corrupt or self.node_state == "removed"

    @property
    def has_data(self) -> bool:
        """Whether it has a complete copy of the data, even if that is outdated."""
        return self.was_in_sync and not self.is_lost


def member_name(number: int) -> str:
    """Return the name of a member's process type and volume."""
    return f"member-{number}"


def observe_members(
    appliance: Appliance, status: ApplianceStatus, volumes: Mapping[str, VolumeRecord], hosts: HostTracker
) -> list[ObservedMember]:
    """Return an appliance's members. `volumes` are keyed by `APP_ID.NAME`. A member runs where its volume is."""
    members, copies = [], status.copies if server_provider(appliance.provider).has_copy_set else None
    if copies and appliance.provider != BACKUP_PROVIDER:
        copies = for_sole_member(copies, appliance)
    for number, initial_host_id in sorted(appliance.members.items()):
        volume = volumes.get(f"{appliance.id}.{member_name(number)}")
        host_id = volume.host_id if volume and volume.has_data else initial_host_id
        host, report = hosts.fleet.hosts.get(host_id), status.members.get(number, MemberReport(job_id=""))
        job = hosts.job(report.job_id)
        is_reporting = bool(report.job_id) and not (job and job.status in (*TERMINAL_JOB_STATUSES, "stopping"))
        error = last_start_error(appliance, number, hosts)
        members.append(
            ObservedMember(
                number=number,
                host_id=host_id,
                node_state=hosts.node_state(host_id),
                is_in_sync=copies is None or number in copies.in_sync,
                was_in_sync=copies is None or number in (*copies.in_sync, *copies.outdated),
                outdated_at=(copies.outdated_at or {}).get(number, 0) if copies else 0,
                role=_confirmed_role(report.role, number, copies) if is_reporting else "down",
                has_volume=volume is not None and volume.has_data,
                is_volume_missing=volume is not None and volume.state == "missing",
                is_volume_corrupt=not is_reporting and bool(error and error.code == VolumeCorrupt.code),
                is_draining=host is not None and host.info.is_draining,
                volume_used_percent=report.volume_used_percent,
                is_promotable=is_reporting and report.is_promotable and hosts.node_state(host_id) == "up",
                requires_standby=report.requires_standby,
                write_failures=report.write_failures or (),
            )
        )
    return members


def for_sole_member(copies: CopySet | None, appliance: Appliance) -> CopySet | None:
    """Return `None` instead of a Valkey's copy set that excludes its only member, which can then create a new one.

    The others were given up on purpose: by `promote` or `recover`, or because the server is a cache.
    """
    is_excluded = copies and len(appliance.members) == 1 and appliance.members.keys().isdisjoint(copies.in_sync)
    return None if is_excluded else copies


def _confirmed_role(role: MemberRole, number: int, copies: CopySet | None) -> MemberRole:
    """Return a reported role, unless the copy set contradicts it. A member learns of that late."""
    if copies is None or (number in copies.in_sync and (role != "primary" or number == copies.primary)):
        return role
    return "starting"


def last_start_error(appliance: Appliance, number: int, hosts: HostTracker) -> ErrorBody | None:
    """Return the error with which a member's last ended job failed to start, if it did."""
    labels = {"app": appliance.id, "type": member_name(number)}
    jobs = [
        job
        for job in hosts.jobs_of(appliance.id)
        if job.status in TERMINAL_JOB_STATUSES and labels.items() <= job.spec.labels.items()
    ]
    last_job = max(jobs, key=lambda job: hosts.times(job).changed_s, default=None)
    return last_job.error if last_job else None
