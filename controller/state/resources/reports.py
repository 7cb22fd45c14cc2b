"""Describe resources to users, and appliance problems to `hostd doctor`. All functions are pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile

import msgspec

from controller.model.deployments import NewRestart
from controller.model.endpoints.deployments import RESTART_JOBS
from controller.model.endpoints.resources import REQUEST_BACKUP, RESIZE_RESOURCE, RESTART_SERVER, UPDATE_PROVIDER_IMAGE
from controller.model.quotas import format_amount
from controller.model.remedies import remedy_with_call
from controller.model.resources import (
    BACKUP_PROVIDER,
    HOURLY_BACKUP_KIND,
    VALKEY_LOSS_MAX_S,
    Appliance,
    ApplianceResize,
    ApplianceSeed,
    ApplianceStatus,
    BackupHistory,
    DatabaseStatus,
    DumpFailure,
    ImageStatus,
    MemberInfo,
    Resource,
    ResourceInfo,
    ResourceState,
    WriteFailure,
    engine_command,
    recover_args,
)
from controller.state.resources.inventory import is_applied
from controller.state.resources.observed import ObservedMember, member_name
from discovery.text import join_first
from discovery.wire.errors import Remedy
from hostd.types.conditions import Condition, node_cause, restart_cause, server_cause

VOLUME_WARNING_PERCENT = 80
_VOLUME_FULL_PERCENT = 95
"""The smallest volume has no room for another WAL segment at little more than this."""
_WRITE_FAILURE_REASONS = {
    "closed": "its connection limit is 0",
    "connections": "all connections are in use",
    "memory-full": "its memory is full",
    "no-standby": "no standby confirms commits",
    "read-only": "it is read-only",
    "timeout": "a test write did not finish in time",
    "volume-full": "its volume is full",
}
_NAMES_SHOWN_MAX = 3
_DISPOSABLE_GUARANTEE = "One instance without backups. It is deleted with its fork."
_COPY_NOTICE = "{} got a dedicated server and a physical restore, because its dump cannot be loaded: {}"
_NO_BACKUP_ADVICE = "A fork has no backups. Delete it, and fork the original again."


@dataclass(frozen=True)
class NamedResource:
    """A resource as its users know it. `apps` are names, and `database` is its name in the server."""

    name: str
    apps: tuple[str, ...] = ()
    database: str = ""
    recovery_state: str = ""
    """Completes the sentence "Its recovery ...", until that has succeeded."""

    def __str__(self) -> str:
        return f"{self.name} of app{'s' * (len(self.apps) > 1)} {_listed(self.apps)}" if self.apps else self.name

    def command_line(self, args: str) -> str:
        """Return a `flynn` command that works in any directory. `{}` in `args` is the resource's name."""
        option = f"-a {self.apps[0]} " if self.apps else ""
        return f"flynn {option}{args.format(self.name)}"

    def command(self, args: str) -> str:
        """Return the `command_line`, quoted for a hint."""
        return f"`{self.command_line(args)}`"


@dataclass(frozen=True)
class _Advice:
    """The next step for a problem: the start of its hint, and the remedy that completes the hint."""

    text: str
    remedy: Remedy | None = None


def _listed(items: Sequence[object]) -> str:
    return join_first(items, _NAMES_SHOWN_MAX)


def _guarantee(resource: Resource, appliance: Appliance, members: Sequence[ObservedMember], members_max: int) -> str:
    if resource.is_cache:
        return "A cache. It evicts keys, has no backups, and restarts empty, on another node if its own is down."
    if appliance.is_disposable:
        return _DISPOSABLE_GUARANTEE
    if appliance.provider != "redis":
        return guarantee_of(members, members_max)
    if sum(member.is_healthy for member in members) > 1:
        return (
            "A primary and a replica. With three or more nodes, failover is automatic. "
            f"A crash loses at most {VALKEY_LOSS_MAX_S} s of writes, and a planned move none."
        )
    growth = "Its replica is down or catching up." if len(members) > 1 else "Three or more nodes give it a replica."
    return f"One current copy, without failover. If its disk is lost, restore its backups. {growth}"


def guarantee_of(members: Sequence[ObservedMember], members_max: int) -> str:
    """Describe the failures that an appliance tolerates with its currently healthy members."""
    healthy_count = sum(member.is_healthy for member in members)
    if members_max == 1:
        return "One instance. It is unavailable while its node is down. If its disk is lost, restore its backups."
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


def verified_at(appliance: Appliance, history: BackupHistory) -> float:
    """Return the time of the last successful test restore, or 0 if the tested backup is no longer usable."""
    last = appliance.verification
    is_gone = last.backup_id and all(backup.id != last.backup_id for backup in history.backups)
    return 0 if is_gone else last.verified_at


def is_verification_due(appliance: Appliance, history: BackupHistory) -> bool:
    """Return whether the newest backup has not been restored yet, or a user asked for a test restore."""
    last = appliance.verification
    is_backup_pending = history.request != appliance.backup_request
    if not history.backups or is_backup_pending:
        return False
    untested = takewhile(lambda backup: backup.id != last.backup_id, reversed(history.backups))
    needs_test = any(backup.kind != HOURLY_BACKUP_KIND or last.error for backup in untested)
    return needs_test or last.request != appliance.verification_request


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
    if resource.withheld_logins and not any(member.is_lost for member in members):
        return "provisioning", "starting a new server"
    if not report.digest and not any(member.is_lost for member in members):
        return "provisioning", "starting the server" if members else "waiting for a healthy node"
    message = "no member accepts writes: " + ", ".join(map(_describe_member, members))
    advice = _recovery_advice(members, NamedResource(resource.name), resource.provider)
    return "unavailable", f"{message}. {advice}" if advice else message


def _recover_command(resource: NamedResource, provider: str) -> str:
    return resource.command(recover_args(provider) + " -r {}")


def seeding_state(
    state: tuple[ResourceState, str], seed: ApplianceSeed, status: ApplianceStatus
) -> tuple[ResourceState, str]:
    """Refine the result of `resource_state` for an appliance that has a seed."""
    if state[0] != "provisioning":
        return state
    if status.seed and status.seed.error:
        return "failed", f"the {'copy' if seed.origin else 'restore'} failed: {status.seed.error}"
    progress = "copying the files of the original" if seed.origin else "restoring the backups"
    if status.seed:
        progress = "starting the server" if status.seed.is_done else status.seed.progress or progress
    return ("copying", progress) if status.members else state


def disposable_state(
    state: tuple[ResourceState, str], members: Sequence[ObservedMember], source_members: Sequence[ObservedMember]
) -> tuple[ResourceState, str]:
    """Refine the state of a fork's resource. A copy fails with its node or its source, instead of waiting for them."""

    def is_gone(member: ObservedMember) -> bool:
        return member.has_volume and (member.is_lost or member.node_state == "down")

    if state[0] in ("failed", "removed"):
        return state
    if any(member.is_lost for member in members if member.has_volume):
        return "failed", f"{_describe_member(members[0])}. {_NO_BACKUP_ADVICE}"
    for subject, group in (("its server", members), ("the original", source_members)):
        if state[0] in ("provisioning", "copying") and group and all(map(is_gone, group)):
            return "failed", f"the copy failed, because {subject} is unreachable: {_describe_member(group[0])}"
    return state


def _has_full_volume(members: Sequence[ObservedMember]) -> bool:
    return any(member.volume_used_percent >= _VOLUME_FULL_PERCENT for member in members)


def _recovery_advice(members: Sequence[ObservedMember], resource: NamedResource, provider: str) -> str:
    """Return the next step for an appliance without a primary, or "" if it is not known to need the operator."""
    remaining = [member for member in members if member.has_data]
    reachable = [member for member in remaining if member.node_state == "up"]
    restore = _recover_command(resource, provider)
    if members and not remaining:
        remove = resource.command("resource remove {}")
        ending = "Switch to the result, and then run" if provider == "postgres" else "To give it up instead, run"
        return f"Restore it from its backups with {restore}. {ending} {remove}."
    if _has_full_volume(reachable):
        return f"The volume is full. Enlarge it with {resource.command('resource resize {} --disk SIZE')}."
    last_members = reachable or remaining
    if len(last_members) != 1 or len(members) == 1:
        return ""
    if provider == "redis" and last_members[0].is_in_sync:  # It needs no vote of another member.
        return ""
    subject = f"The last member, {member_name(last_members[0].number)},"
    if not last_members[0].is_promotable:
        return f"{subject} is not running as a standby. If no member with data can be started, run {restore}."
    reason = f"{subject} may lack the newest commits."
    command = resource.command(engine_command(provider) + " promote -r {}")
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
    if member.start_error:
        return f"{member_name(member.number)} on node {member.host_id} cannot start ({member.start_error})"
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
    failure = _write_failure(members) or _write_failure(members, resource.database.name)
    return ResourceInfo(
        name=resource.name,
        provider=resource.provider,
        state=state[0],
        message=state[1] or appliance.waiting_reason,
        appliance=appliance.name,
        is_dedicated=not appliance.is_shared,
        is_cache=resource.is_cache,
        extensions=appliance.extensions,
        has_reader=bool(resource.database.published_reader) or msgspec.UNSET,
        attachments={app_names[id]: variable for id, variable in resource.attachments.items() if id in app_names},
        members=tuple(
            MemberInfo(
                number=member.number,
                host_id=member.host_id,
                role=_displayed_role(member, has_primary=has_primary),
                volume_used_percent=member.volume_used_percent,
                outdated_at=member.outdated_at if member.outdated_at and member.is_promotable else msgspec.UNSET,
            )
            for member in members
        ),
        guarantee=_guarantee(resource, appliance, members, members_max),
        memory_bytes=appliance.memory_bytes,
        volume_bytes=appliance.volume_bytes,
        connections_max=resource.database.connections_max,
        is_rotating=len(resource.database.logins) > 1,
        write_error=_describe_failure(failure) if failure else "",
        copy_notice=_COPY_NOTICE.format(resource.name, resource.load_error) if resource.load_error else msgspec.UNSET,
        expires_in_s=resource.expires_in_s,
        created_at=resource.created_at,
    )


def _write_failure(members: Sequence[ObservedMember], database: str = "") -> WriteFailure | None:
    """Return why the primary refuses writes to only this database, or by default to all."""
    failures = (failure for member in members if member.role == "primary" for failure in member.write_failures)
    return next((failure for failure in failures if failure.database == database), None)


def _describe_failure(failure: WriteFailure) -> str:
    return _WRITE_FAILURE_REASONS.get(failure.cause, failure.detail or failure.cause)


def _restart_remedy(appliance: Appliance, resource: NamedResource) -> Remedy:
    purpose = "restart the shared server" if appliance.is_shared else "restart its server"
    command = resource.command_line("resource restart {}")
    return remedy_with_call(purpose, command, RESTART_SERVER(resource.name), needs_cluster_role=appliance.is_shared)


def _disk_remedy(appliance: Appliance, resource: NamedResource) -> Remedy:
    size_bytes = 2 * appliance.volume_bytes
    size = format_amount("disk_bytes", size_bytes)
    command = resource.command_line(f"resource resize {{}} --disk {size}")
    call = RESIZE_RESOURCE(resource.name, body=ApplianceResize(volume_bytes=size_bytes))
    return remedy_with_call(f"enlarge its volume to {size}", command, call, needs_cluster_role=appliance.is_shared)


def _memory_remedy(appliance: Appliance, resource: NamedResource) -> Remedy:
    size_bytes = 2 * appliance.memory_bytes
    size = format_amount("memory_bytes", size_bytes)
    command = resource.command_line(f"resource resize {{}} --memory {size}")
    call = RESIZE_RESOURCE(resource.name, body=ApplianceResize(memory_bytes=size_bytes))
    return remedy_with_call(f"double its memory to {size}", command, call, needs_cluster_role=appliance.is_shared)


def _backup_remedy(appliance: Appliance, resource: NamedResource) -> Remedy:
    command = resource.command_line(engine_command(appliance.provider) + " backups create -r {}")
    return remedy_with_call("back it up now", command, REQUEST_BACKUP(resource.name))


def _restart_advice(appliance: Appliance, resource: NamedResource) -> _Advice:
    return _Advice(f"See {resource.command('resource log {}')}.", _restart_remedy(appliance, resource))


def _member_advice(appliance: Appliance, members: Sequence[ObservedMember], resource: NamedResource) -> _Advice:
    """Return the next step for a server with an unhealthy member."""
    if node := next((member.host_id for member in members if member.node_state == "down"), ""):
        return _Advice(f"Start node {node}. If it is permanently lost, run `hostd remove --force {node}`.")
    if _has_full_volume(members):
        return _Advice("A volume is full.", _disk_remedy(appliance, resource))
    return _restart_advice(appliance, resource)


def _failure_advice(
    appliance: Appliance, failure: WriteFailure, members: Sequence[ObservedMember], resource: NamedResource
) -> _Advice:
    match failure.cause:
        case "volume-full":
            return _Advice("", _disk_remedy(appliance, resource))
        case "memory-full":
            return _Advice("Delete keys, or give it more memory.", _memory_remedy(appliance, resource))
        case "connections":
            remedy = _restart_remedy(appliance, resource)
            if failure.database and resource.apps:
                call = RESTART_JOBS(resource.apps[0], body=NewRestart())
                remedy = remedy_with_call(f"restart {resource.apps[0]}", resource.command_line("restart"), call)
            return _Advice("Use smaller connection pools. A restart closes the connections.", remedy)
        case "closed":
            command = resource.command("resource rotate {}")
            return _Advice(f"To lift the limit, run {command}. It also replaces the password.")
        case "read-only" if failure.database:
            database = f"DATABASE {resource.database}"
            scopes = (database, "ROLE SESSION_USER", f"ROLE SESSION_USER IN {database}")
            resets = "".join(f"ALTER {scope} RESET default_transaction_read_only; " for scope in scopes)
            sql = f"BEGIN READ WRITE; SET ROLE NONE; {resets}COMMIT"
            command = resource.command(f"pg psql -r {{}} -- -c '{sql}'")
            return _Advice(f"To allow writes in new sessions, run {command}.")
    return _member_advice(appliance, members, resource)


def _condition(
    kind: str,
    text: str,
    advice: _Advice,
    *,
    resources: Sequence[NamedResource],
    subject: str,
    causes: Sequence[str] = (),
) -> Condition:
    """Describe a problem of some resources. It belongs to an app, whose members can read it, only if they all do."""
    title = "Database" if len(resources) == 1 else "The server of the databases"
    title = f"{title} {_listed(resources)}" if resources else "The backup store"
    apps = {app for resource in resources for app in resource.apps or ("",)}
    message, app = f"{title} {text.removesuffix('.')}.", min(apps) if len(apps) == 1 else ""
    condition = Condition(kind, message, advice.text, app=app, subject=subject, causes=tuple(causes) or msgspec.UNSET)
    return condition.offering(advice.remedy) if advice.remedy else condition


def _availability_problem(
    appliance: Appliance, members: Sequence[ObservedMember], resource: NamedResource
) -> tuple[str, str, _Advice, list[str]] | None:
    """Return the kind, text, advice and possible causes of a server's worst availability problem."""
    has_primary, failure = any(member.role == "primary" for member in members), _write_failure(members)
    unhealthy = [member for member in members if not member.is_healthy]
    states = ", ".join(_describe_member(member, has_primary=has_primary) for member in unhealthy)
    causes = [node_cause(member.host_id) for member in unhealthy if member.node_state == "down" or len(unhealthy) == 1]
    if all(member.node_state == "up" for member in members):
        causes.append(restart_cause(appliance.id))
    recovery = _recovery_advice(members, resource, appliance.provider)
    if appliance.is_disposable and any(member.is_lost for member in members):
        recovery = f"{_NO_BACKUP_ADVICE} To delete only this database, run {resource.command('resource remove {}')}."
    if members and not any(member.has_data for member in members):
        return "database-lost", f"has no data: {states}", _Advice(recovery), []
    is_starting = all(member.node_state == "up" and not member.start_error for member in members)
    if resource.recovery_state and (has_primary or is_starting):  # The problem of its loss continues.
        hint = f"To wait for it, or to repeat it after a failure, run {_recover_command(resource, appliance.provider)}."
        return "database-lost", f"has no data yet: its recovery {resource.recovery_state}", _Advice(hint), []
    if not has_primary:
        advice = _Advice(recovery) if recovery else _member_advice(appliance, members, resource)
        if _has_full_volume([member for member in members if member.has_data and member.node_state == "up"]):
            advice = _Advice("The volume is full.", _disk_remedy(appliance, resource))
        return "database-down", f"accepts no writes: {states or 'it has no member'}", advice, causes
    if failure:
        text = f"accepts no writes: {_describe_failure(failure)}" + (f" ({states})" if states else "")
        is_explained = failure.cause in ("error", "no-standby", "timeout")
        advice = _failure_advice(appliance, failure, members, resource)
        return "database-down", text, advice, causes if is_explained else []
    if unhealthy:
        advice = _member_advice(appliance, members, resource)
        advice = _Advice(f"{appliance.waiting_reason} {advice.text}".strip(), advice.remedy)
        return "database-degraded", f"is degraded: {states}", advice, causes
    return None


def _tenant_outages(
    appliance: Appliance, members: Sequence[ObservedMember], resources: Sequence[NamedResource]
) -> Iterator[Condition]:
    """Yield a problem for each database in use that refuses writes on a server that accepts them."""
    for resource in () if _write_failure(members) else resources:
        if resource.apps and (failure := _write_failure(members, resource.database)):
            text = f"accepts no writes: {_describe_failure(failure)}"
            advice = _failure_advice(appliance, failure, members, resource)
            yield _condition("database-down", text, advice, resources=[resource], subject=resource.name)


def dump_error(appliance: Appliance, database: str) -> str:
    """Return why the last test restore could not load a database's dump, or an empty string."""
    return (appliance.verification.database_errors or {}).get(database, "")


def restore_error(appliance: Appliance, database: str) -> str:
    """Return the `dump_error`, unless the database is restored physically anyway, or because of that error."""
    error = dump_error(appliance, database)
    return error if appliance.is_shared and not DumpFailure.decode(error).is_unloadable else ""


def _unrestorable_tenants(appliance: Appliance, resources: Sequence[NamedResource]) -> Iterator[Condition]:
    """Yield a problem for each database in use that `restore --at` fails for."""
    for resource in resources:
        if resource.apps and (error := restore_error(appliance, resource.database)):
            hint = (
                f"Fix the schema, and run {resource.command('pg backups verify -r {}')}. Or move it to a server that "
                f"is restored without a dump: run {resource.command('pg restore -r {} --at latest --dedicated')}, "
                f"switch to the result, and run {resource.command('resource remove {}')}."
            )
            text = f"cannot be forked or restored into the shared server: {error}"
            if DumpFailure.decode(error).is_unreadable:
                text = f"may be damaged, because its newest backup has {error}"
                hint = (
                    f"If {resource.command('pg dump -r {} -f FILE')} works, only the backup is damaged: run "
                    f"{resource.command('pg backups create -r {}')}. Otherwise, have the node's disk checked, run "
                    f"{resource.command('pg restore -r {} --at TIME')} with a time before the first damaged backup, "
                    f"switch to the result, and run {resource.command('resource remove {}')}."
                )
            yield _condition("database-unrestorable", text, _Advice(hint), resources=[resource], subject=resource.name)


def image_problems(appliance: Appliance, image: ImageStatus, resources: Sequence[NamedResource]) -> Iterator[Condition]:
    """Yield a problem if the last rebuild of an appliance's image has failed."""
    if image.artifact_id and image.error:
        text = "keeps its old image, which may lack fixes, because the build of a new one has failed"
        command = f"flynn resource update {appliance.provider}"
        purpose = "build it again, and restart its servers"
        remedy = remedy_with_call(purpose, command, UPDATE_PROVIDER_IMAGE(appliance.provider))
        advice = _Advice("Only the command shows the error.", remedy)
        yield _condition("database-image", text, advice, resources=resources, subject=appliance.id)


def appliance_problems(
    appliance: Appliance, members: Sequence[ObservedMember], status: ApplianceStatus, resources: Sequence[NamedResource]
) -> Iterator[Condition]:
    """Yield the current problems of an appliance, including those that a restart or failover causes for a moment."""
    resource = next(iter(resources), NamedResource("NAME"))
    log_advice = _Advice(f"See `flynn -a {appliance.name} log -n 100`.")
    if resources:
        log_advice = _restart_advice(appliance, resource)

    def problem(kind: str, text: str, advice: _Advice, causes: Sequence[str] = ()) -> Condition:
        causes = (server_cause(appliance.id), *causes)
        if advice.remedy and not resources:  # Its command has a placeholder for the name, so it cannot be a button.
            advice = _Advice(f"{advice.text} {advice.remedy.inline_sentence()}".strip())
        return _condition(kind, text, advice, resources=resources, subject=appliance.id, causes=causes)

    if appliance.seed and status.members:
        if status.seed and status.seed.error and not appliance.seed.database:  # A copy reports its own failure.
            yield problem("database-down", f"cannot be restored: {status.seed.error}", log_advice)
        return
    if appliance.provider != BACKUP_PROVIDER and (availability := _availability_problem(appliance, members, resource)):
        yield problem(*availability)
    yield from _tenant_outages(appliance, members, resources)
    yield from _unrestorable_tenants(appliance, resources)
    if (used_percent := max((m.volume_used_percent for m in members), default=0)) >= VOLUME_WARNING_PERCENT:
        advice = _Advice("Delete data, or enlarge the volume.", _disk_remedy(appliance, resource))
        if appliance.provider == BACKUP_PROVIDER:
            hint = "It cannot be enlarged. Move the backups to S3 with `hostd blobstore s3`."
            hint += " Until then, it refuses new backups for repositories that exceed an equal share."
            advice = _Advice(hint)
        yield problem("database-volume", f"has used {used_percent}% of its volume", advice)
    if error := next((report.error for report in status.databases.values() if report.error), ""):
        yield problem("database-change-failed", f"cannot create, change or delete a database: {error}", log_advice)
    if tasks := sorted({task for report in status.members.values() for task in report.failing_tasks or ()}):
        yield problem("task", f"has tasks that keep failing: {', '.join(tasks)[:200]}", log_advice)
    if error := current_history(appliance, status).error:
        advice = _Advice("Fix the cause.", _backup_remedy(appliance, resource))
        yield problem("backup-failed", f"is not being backed up: {error}", advice)
    if appliance.verification.error:
        advice = _Advice("Take a new full backup, which is then tested.", _backup_remedy(appliance, resource))
        yield problem("backup-unverified", f"failed its test restore: {appliance.verification.error}", advice)
    if error := appliance.verification.start_error:
        hint = "It is retried automatically. Until it runs, the newest backup is not verified."
        yield problem("backup-test-blocked", f"cannot start its test restore: {error}", _Advice(hint))
