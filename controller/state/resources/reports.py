"""Describe resources to users, and appliance problems to `hostd doctor`. All functions are pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence

from controller.model.resources import (
    BACKUP_PROVIDER,
    Appliance,
    ApplianceStatus,
    BackupHistory,
    DatabaseStatus,
    ImageStatus,
    MemberInfo,
    Resource,
    ResourceInfo,
    ResourceState,
)
from controller.state.resources.inventory import is_applied
from controller.state.resources.observed import ObservedMember, member_name
from hostd.types import Condition

VOLUME_WARNING_PERCENT = 80
_VOLUME_FULL_PERCENT = 95
"""The smallest volume has no room for another WAL segment at little more than this."""
_LOST_DATA_ADVICE = "Recover the volume, or restore from the backups with `flynn pg|redis|mysql restore --at latest`."
_LOST_STORE_ADVICE = (
    "Its backups are lost unless you recover the volume. Running databases and volumes get another backup store "
    "automatically. Check their new backups with `flynn pg|redis|mysql backups` and `flynn volume backups`."
)


def guarantee_of(members: Sequence[ObservedMember], members_max: int) -> str:
    """Describe the failures that an appliance tolerates with its currently healthy members."""
    healthy_count = sum(member.is_healthy for member in members)
    if members_max == 1:
        return "One instance. It is unavailable while its node is down. If its disk is lost, restore the last backup."
    if healthy_count >= 3:
        return "Three members. Every commit is on two nodes, and failover is automatic if any one node fails."
    if healthy_count == 2 and len(members) >= 3:
        return "Two of three members are healthy. Every commit is on both. Writes stop if one of them fails."
    if healthy_count == 2:
        return (
            "Two members. Commits are on both nodes while both are up, and on one otherwise. "
            "Automatic failover after the loss of any node needs a third node."
        )
    if healthy_count == 1 and any(member.node_state == "down" for member in members):
        if any(member.is_healthy and member.requires_standby for member in members):
            return "Only one member is healthy. Writes wait until a second one is."
        if len(members) >= 3:
            return "Only one member is healthy. New commits are on one disk only, until a second one is."
        return "One of two members is healthy. New commits are on one disk only, until the other member returns."
    growth = "More members are starting or lagging." if len(members) > 1 else "Members are added as nodes join."
    return f"One member, without failover. If its disk is lost, restore the last backup. {growth}"


def current_history(appliance: Appliance, status: ApplianceStatus) -> BackupHistory:
    """Return the reported backups, unless the report is about a former repository."""
    return status.history if status.history.repository == appliance.repository else BackupHistory()


def oldest_restorable_at(history: BackupHistory) -> float:
    """Return the time of the oldest backup in a repository, or 0 if it has none."""
    return history.oldest_backup_at or next((backup.finished_at for backup in history.backups), 0)


def repository_for(appliance: Appliance, history: BackupHistory, target_at: float) -> str:
    """Return the repository to restore from: the former one, if the current one does not cover `target_at`."""
    first_at = oldest_restorable_at(history)
    is_covered = first_at and (not target_at or target_at >= first_at)
    return appliance.repository if is_covered else appliance.former_repository or appliance.repository


def is_verification_due(appliance: Appliance, history: BackupHistory) -> bool:
    """Return whether the newest backup has not been restored yet, or a user asked for a test restore."""
    last = appliance.verification
    is_backup_pending = history.request != appliance.backup_request
    return (
        bool(history.backups)
        and not is_backup_pending
        and (last.backup_id, last.request)
        != (
            history.backups[-1].id,
            appliance.verification_request,
        )
    )


def resource_state(
    resource: Resource, members: Sequence[ObservedMember], status: ApplianceStatus, image: ImageStatus
) -> tuple[ResourceState, str]:
    """Return the state of a resource, and the progress or reason."""
    report = status.databases.get(resource.database.name, DatabaseStatus())
    has_primary = any(member.role == "primary" for member in members)
    if resource.database.state != "active":
        return "removed", ""
    if resource.copy_error:
        return "failed", f"the copy failed: {resource.copy_error}"
    if has_primary and is_applied(resource, status):
        if resource.copy_start_error:
            return "copying", f"the copy cannot start, and is being retried: {resource.copy_start_error}"
        return ("copying", f"copying the data of {resource.source.resource}") if resource.source else ("ready", "")
    if has_primary:
        return ("unavailable", report.error) if report.error else ("provisioning", "creating the database")
    if not image.artifact_id and image.error:
        return "failed", image.error
    if not image.artifact_id and (image.progress or not report.digest):
        return "provisioning", f"building the image {image.progress}".strip()
    if not report.digest and not any(member.is_lost for member in members):
        return "provisioning", "starting the server" if members else "waiting for a healthy node"
    message = "no member accepts writes: " + ", ".join(map(_describe_member, members))
    advice = _recovery_advice(members, resource.name)
    return "unavailable", f"{message}. {advice}" if advice else message


def _recovery_advice(members: Sequence[ObservedMember], resource_name: str) -> str:
    """Return the next step for an appliance without a primary, or "" if it is not known to need the operator."""
    remaining = [member for member in members if not member.is_lost]
    reachable = [member for member in remaining if member.node_state == "up"]
    if members and not remaining:
        return _LOST_DATA_ADVICE
    if any(member.volume_used_percent >= _VOLUME_FULL_PERCENT for member in reachable):
        return f"The volume is full. Enlarge it with `flynn resource resize {resource_name} --disk SIZE`."
    last_members = reachable or remaining
    if len(last_members) != 1 or len(members) == 1:
        return ""
    subject = f"The last member, {member_name(last_members[0].number)},"
    if not last_members[0].is_promotable:
        command = f"`flynn pg restore -r {resource_name} --at latest`"
        return f"{subject} is not running as a standby. If no member with data can be started, run {command}."
    reason = f"{subject} may lack the newest commits."
    command = f"`flynn pg promote -r {resource_name}`"
    if len(remaining) == 1:
        return f"{reason} To accept their loss, run {command}."
    return f"{reason} Bring another node back, or run `hostd remove --force NODE` for each lost one and then {command}."


def _displayed_role(member: ObservedMember, *, has_primary: bool) -> str:
    """Return the role, or `lagging` for a running replica that does not keep up with the primary."""
    return "lagging" if has_primary and member.role == "starting" and member.is_promotable else member.role


def _describe_member(member: ObservedMember, *, has_primary: bool = False) -> str:
    if member.is_lost:
        state = "corrupt" if member.is_volume_corrupt else "lost"
        return f"the volume of {member_name(member.number)} on node {member.host_id} is {state}"
    if member.node_state == "down":
        return f"node {member.host_id} of {member_name(member.number)} is down"
    return (
        f"{member_name(member.number)} on node {member.host_id} is {_displayed_role(member, has_primary=has_primary)}"
    )


def describe_waiting_restart(waiting: Collection[int], blockers: Sequence[ObservedMember]) -> str:
    """Return why members keep their old settings, or an empty string if none waits for a blocker."""
    if not waiting or not blockers:
        return ""
    names = ", ".join(map(member_name, sorted(waiting)))
    # Only healthy members wait, so there is a primary.
    reasons = ", ".join(_describe_member(member, has_primary=True) for member in blockers)
    hint = (
        " If a node is lost, run `hostd remove --force NODE`." if any(m.node_state == "down" for m in blockers) else ""
    )
    return f"The restart of {names} with new settings is waiting, because {reasons}.{hint}"


def shares_disk(members: Sequence[ObservedMember], backup_host_id: str) -> bool:
    """Return whether the only current copy of the data is on the node of the backups."""
    current_members = [member for member in members if member.is_healthy] or members
    return {member.host_id for member in current_members} == {backup_host_id}


def resource_info(
    resource: Resource,
    appliance: Appliance,
    members: Sequence[ObservedMember],
    state: tuple[ResourceState, str],
    *,
    app_names: Mapping[str, str],
    members_max: int,
) -> ResourceInfo:
    """Return the representation of a resource in the API. `state` is the result of `resource_state`."""
    has_primary = any(member.role == "primary" for member in members)
    return ResourceInfo(
        name=resource.name,
        provider=resource.provider,
        state=state[0],
        message=state[1] or appliance.waiting_reason,
        appliance=appliance.name,
        is_dedicated=not appliance.is_shared,
        attachments={app_names[id]: variable for id, variable in resource.attachments.items() if id in app_names},
        members=tuple(
            MemberInfo(
                number=member.number,
                host_id=member.host_id,
                role=_displayed_role(member, has_primary=has_primary),
                volume_used_percent=member.volume_used_percent,
            )
            for member in members
        ),
        guarantee=guarantee_of(members, members_max),
        memory_bytes=appliance.memory_bytes,
        volume_bytes=appliance.volume_bytes,
        connections_max=resource.database.connections_max,
        is_rotating=len(resource.database.logins) > 1,
        expires_in_s=resource.expires_in_s,
        created_at=resource.created_at,
    )


def appliance_problems(
    appliance: Appliance, members: Sequence[ObservedMember], status: ApplianceStatus, resource_names: Sequence[str]
) -> Iterator[Condition]:
    """Yield the current problems of an appliance, including those that a restart or failover causes for a moment."""
    listed_names = ", ".join(resource_names[:3]) + (", ..." if len(resource_names) > 3 else "")
    subject = f"Database server {appliance.name} ({listed_names})" if listed_names else f"Backup store {appliance.name}"
    log_hint = f"See `flynn -a {appliance.name} log -n 100`."

    def problem(kind: str, text: str, hint: str) -> Condition:
        return Condition(kind, f"{subject} {text.removesuffix('.')}.", hint, app=appliance.name)

    has_primary = any(member.role == "primary" for member in members)
    unhealthy = ", ".join(
        _describe_member(member, has_primary=has_primary) for member in members if not member.is_healthy
    )
    if members and all(member.is_lost for member in members):
        hint = _LOST_STORE_ADVICE if appliance.provider == BACKUP_PROVIDER else _LOST_DATA_ADVICE
        yield problem("database-lost", f"has no data: {unhealthy}", hint)
    elif not has_primary:
        hint = _recovery_advice(members, next(iter(resource_names), "NAME")) or log_hint
        yield problem("database-down", f"accepts no writes: {unhealthy or 'it has no member'}", hint)
    elif unhealthy:
        yield problem(
            "database-degraded", f"is degraded: {unhealthy}", f"{appliance.waiting_reason} {log_hint}".strip()
        )
    if (used_percent := max((m.volume_used_percent for m in members), default=0)) >= VOLUME_WARNING_PERCENT:
        hint = "Delete data, or enlarge it with `flynn resource resize NAME --disk SIZE`."
        if appliance.provider == BACKUP_PROVIDER:
            hint = "It cannot be enlarged. Move the backups to S3 with `hostd blobstore s3`."
            hint += " Until then, it refuses new backups for repositories that exceed an equal share."
        yield problem("database-volume", f"has used {used_percent}% of its volume", hint)
    if error := next((report.error for report in status.databases.values() if report.error), ""):
        yield problem("database-change-failed", f"cannot create, change or delete a database: {error}", log_hint)
    if tasks := sorted({task for report in status.members.values() for task in report.failing_tasks or ()}):
        yield problem("task", f"has tasks that keep failing: {', '.join(tasks)[:200]}", log_hint)
    if error := current_history(appliance, status).error:
        yield problem("backup-failed", f"is not being backed up: {error}", log_hint)
    if appliance.verification.error:
        hint = "Take a new full backup with `flynn pg|redis|mysql backups create`. It is then restored as a test."
        yield problem("backup-unverified", f"failed its test restore: {appliance.verification.error}", hint)
    if error := appliance.verification.start_error:
        hint = "It is retried automatically. Until it runs, the newest backup is not verified."
        yield problem("backup-test-blocked", f"cannot start its test restore: {error}", hint)
