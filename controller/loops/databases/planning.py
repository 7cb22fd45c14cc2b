"""Decide on the members, restarts, backup destinations and expiry of appliances. Uses no clock and no I/O."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

from msgspec import UNSET
from msgspec.structs import replace

from controller.appliances.providers.registry import server_provider
from controller.model.resources import (
    BACKUP_PROVIDER,
    RETENTION_S,
    Appliance,
    ApplianceStatus,
    BackupHistory,
    Inventory,
    Resource,
    Verification,
)
from controller.state.resources import records
from controller.state.resources.backup_stores import current_copies, salvaged
from controller.state.resources.inventory import is_applied
from controller.state.resources.observed import ObservedMember
from controller.state.resources.reports import VOLUME_WARNING_PERCENT, current_history
from controller.state.resources.windows import UNCONFIRMED_WAL_S, former_windows, windows_in

T = TypeVar("T")
_FORMER_WINDOWS_MAX = 32


@dataclass(frozen=True, kw_only=True)
class PlanningInput:
    """The observed state of the cluster.

    Attributes:
        members, statuses: By appliance name.
        frozen_appliances: The appliances whose members are unknown. They are not listed in `members`.
        scope: The names of the existing records that may change, or `None` for all.
        usable_hosts: The nodes that can take a new member, least loaded first.
        abandoned_hosts: The nodes that have been down for so long that their members are replaced.
        volume_hosts: The node of each app volume that is reachable, by `APP_ID.NAME`.
        retained_repositories: The repositories that hold a volume's backups, even if it has a new one.
            `None` if they are unknown.
        has_bucket: Whether new backups go to S3, or `None` if that is unknown.
        deleted_app_ids: The apps that records refer to and that no longer exist.
        node_count: The nodes of the cluster, whether they are up or not.
        can_replicate_valkey: False while a controller or an agent of release 1.0.0 may run.
        elapsed_s: The time to subtract from the retention of removed resources.
    """

    members: Mapping[str, Sequence[ObservedMember]] = field(default_factory=dict)
    statuses: Mapping[str, ApplianceStatus] = field(default_factory=dict)
    usable_hosts: Sequence[str] = ()
    abandoned_hosts: Collection[str] = ()
    volume_hosts: Mapping[str, str] = field(default_factory=dict)
    deleted_app_ids: Collection[str] = ()
    trashed_app_ids: Collection[str] = ()
    retained_repositories: Collection[str] | None = ()
    has_bucket: bool | None = False
    node_count: int = 1
    can_replicate_valkey: bool = True
    elapsed_s: float = 0
    now_s: float = 0
    frozen_appliances: Collection[str] = ()
    scope: Collection[str] | None = None

    def in_scope(self, table: Mapping[str, T]) -> list[tuple[str, T]]:
        """Return the items of a table that may change."""
        return [(name, item) for name, item in table.items() if self.scope is None or name in self.scope]


def plan(inventory: Inventory, observed: PlanningInput) -> None:
    """Change the inventory by one step toward its desired state."""
    _detach_deleted_apps(inventory, observed)
    _suspend_for_trashed_apps(inventory, observed)
    for name, members in observed.in_scope(observed.members):
        if name in inventory.appliances and should_run(inventory, inventory.appliances[name]):
            appliance = inventory.appliances[name]
            inventory.appliances[name] = plan_members(appliance, members, observed, inventory.resources_in(appliance))
    _finish_seeds(inventory, observed)
    _mark_ready(inventory, observed)
    _assign_repositories(inventory, observed)
    _expire(inventory, observed)


def _replication(appliance: Appliance, resources: Sequence[Resource], observed: PlanningInput) -> tuple[int, bool]:
    """Return the desired number of members, and whether another one can be added now, if only to replace one."""
    provider = server_provider(appliance.provider)
    members_max = 1 if appliance.is_disposable else provider.members_max
    if provider.has_copy_set and observed.statuses.get(appliance.name, ApplianceStatus()).copies is None:
        return 1, False  # Only a sole member can create the copy set.
    if appliance.provider != "redis":
        return members_max, members_max > 1
    # A failover must not cut off the end of a copy that has been reported as finished.
    can_replicate = observed.can_replicate_valkey and not any(resource.source for resource in resources)
    # A primary stops without both its replica and the store, and one of two nodes could take both with it.
    needs_replica = observed.node_count >= 3 and not any(resource.is_cache for resource in resources)
    return members_max if needs_replica else 1, can_replicate


def _is_cache_lost(members: Sequence[ObservedMember]) -> bool:
    # A member keeps its heartbeat while only its node's hostd restarts.
    running = [item for item in members if (item.node_state == "up" or item.role != "down") and not item.is_lost]
    return len(running) < len(members) and not any(member.is_in_sync for member in running)


def plan_members(
    appliance: Appliance, members: Sequence[ObservedMember], observed: PlanningInput, resources: Sequence[Resource] = ()
) -> Appliance:
    """Return the appliance with at most one member retired and one added.

    A retired member's volume is deleted. A member with data is therefore retired only while another one is the primary,
    which has every acknowledged commit. Unless its data is already lost, its replacement must be streaming first.
    A lost member is replaced in the same step, because a primary with fewer than three members commits on one disk.
    """
    members_max, can_replicate = _replication(appliance, resources, observed)
    if observed.usable_hosts and any(resource.is_cache for resource in resources) and _is_cache_lost(members):
        appliance, members = replace(appliance, members={}), []
    has_primary = any(member.role == "primary" and not member.is_lost for member in members)  # Reports outlive nodes.
    retained_members = [
        member for member in members if not member.is_draining and member.host_id not in observed.abandoned_hosts
    ]
    is_replaced = sum(member.is_healthy for member in retained_members) >= members_max
    for member in members:
        was_never_created = not member.has_volume and member.node_state != "up"
        can_retire = member.is_lost or (is_replaced and member not in retained_members)
        if was_never_created or (has_primary and member.role != "primary" and can_retire):
            remaining = {number: host_id for number, host_id in appliance.members.items() if number != member.number}
            appliance = replace(appliance, members=remaining)
            if not has_primary:
                return appliance
            members = [other for other in members if other != member]
            break
    spare_hosts = [id for id in observed.usable_hosts if all(member.host_id != id for member in members)]
    can_grow = can_replicate and has_primary and sum(member in members for member in retained_members) < members_max
    if not spare_hosts or (appliance.members and not can_grow):
        return appliance
    host_id = appliance.preferred_host_id if appliance.preferred_host_id in spare_hosts else spare_hosts[0]
    number = appliance.last_member + 1
    return replace(appliance, members=appliance.members | {number: host_id}, last_member=number)


def refuses_members(appliance: Appliance, member: ObservedMember) -> bool:
    """Return whether a member is a primary that a standby cannot connect to, according to its last write probe."""
    causes = {failure.cause for failure in member.write_failures if not failure.database}
    is_full = "connections" in causes and not server_provider(appliance.provider).has_reserved_connections
    return member.role == "primary" and (is_full or not causes.isdisjoint(("error", "timeout")))


def plan_restarts(
    members: Sequence[ObservedMember],
    outdated: Collection[int],
    growing: Collection[int] = (),
    *,
    is_failing_over: bool = False,
) -> tuple[set[int], set[int]]:
    """Return the members to restart with their new settings now, and those that should not be the primary.

    Unhealthy members restart at once. Healthy ones restart one at a time, unless there are `restart_blockers`. The
    primary is last, after a switchover. `growing` are the outdated members whose volume the restart enlarges.
    No member restarts during a failover, because all of them are briefly unhealthy then.

    An unresponsive primary restarts first. It cannot switch over, and a restarted standby cannot connect to it.
    """
    healthy = [member for member in members if member.is_healthy]
    draining = {member.number for member in members if member.is_draining}
    if is_failing_over:
        return set(), draining
    if restarts := {member.number for member in members if member.is_unresponsive} & set(outdated):
        return restarts, draining
    restarts = set(outdated) - {member.number for member in healthy}
    if restarts or restart_blockers(members, growing):
        return restarts, draining
    restartable = {member.number for member in healthy if member.role != "primary" or len(healthy) == 1}
    if restarts := restartable & set(outdated):
        return {min(restarts)}, draining
    leaving = draining | set(outdated)
    if all(member.number in leaving for member in healthy):  # Every other node is draining.
        leaving = set(outdated)
    return set(), leaving


def restart_blockers(members: Sequence[ObservedMember], growing: Collection[int]) -> list[ObservedMember]:
    """Return the unhealthy members that must recover before a healthy one restarts.

    A member that is only restarting always blocks, so a rolling restart never takes a healthy cluster's quorum. One
    that is stalled or on a node that is down does not block in these cases:

    - Two other members stay healthy.
    - The restart enlarges a volume, and there are too few members to require a quorum.
    - The restart enlarges a volume that is nearly full. Writes then pause, but a full volume would stop them.
    """
    unhealthy = [member for member in members if not member.is_healthy]
    must_grow = any(
        member.number in growing and (len(members) < 3 or member.volume_used_percent >= VOLUME_WARNING_PERCENT)
        for member in members
    )
    if must_grow or len(members) - len(unhealthy) >= 3:
        return [member for member in unhealthy if member.node_state == "up" and not member.is_stalled]
    return unhealthy


def _detach_deleted_apps(inventory: Inventory, observed: PlanningInput) -> None:
    for name, resource in observed.in_scope(inventory.resources):
        for app_id in resource.attachments.keys() & set(observed.deleted_app_ids):
            is_disposable = resource.review_app_id == app_id and len(resource.attachments) == 1
            resource = records.deleted(resource) if is_disposable else records.detached(resource, app_id)
        if records.is_left_by_fork(inventory, resource) and resource.last_app_id in observed.deleted_app_ids:
            resource = records.deleted(resource)
        inventory.resources[name] = resource
    for key, policy in observed.in_scope(inventory.volume_policies):
        if policy.app_id in observed.deleted_app_ids:
            del inventory.volume_policies[key]


def _suspend_for_trashed_apps(inventory: Inventory, observed: PlanningInput) -> None:
    """Disable a resource while all its apps are in the trash. It stays attached, which keeps it from expiring."""
    for name, resource in observed.in_scope(inventory.resources):
        if resource.attachments and all(id in observed.trashed_app_ids for id in resource.attachments):
            inventory.resources[name] = records.disabled(resource)
        elif resource.attachments and resource.database.state == "disabled":
            database = replace(resource.database, state="active")
            inventory.resources[name] = replace(resource, database=database, expires_in_s=0)


def _finish_seeds(inventory: Inventory, observed: PlanningInput) -> None:
    """Let a restored server start. A copy of one database fails with its first error. A whole server keeps trying."""
    reports = {
        name: status.seed
        for name, status in observed.statuses.items()
        if status.seed and name in inventory.appliances and inventory.appliances[name].seed
    }
    for name, resource in observed.in_scope(inventory.resources):
        report = reports.get(resource.appliance)
        if report and (seed := inventory.appliances[resource.appliance].seed) and seed.database:
            source = None if report.is_done else resource.source
            inventory.resources[name] = replace(resource, source=source, copy_error=report.error)
    for name, report in observed.in_scope(reports):
        appliance = inventory.appliances[name]
        # The copy must be marked as finished first, or a job would repeat it from a dump.
        is_unmarked = not any(item.source is None for item in inventory.resources_in(appliance))
        if report.is_done and not (appliance.seed and appliance.seed.database and is_unmarked):
            inventory.appliances[name] = replace(appliance, seed=UNSET)


def _mark_ready(inventory: Inventory, observed: PlanningInput) -> None:
    """Record when a new database first has its data. No earlier time of it can be restored."""
    for name, resource in observed.in_scope(inventory.resources):
        status = observed.statuses.get(resource.appliance, ApplianceStatus())
        if resource.ready_at == 0 and not resource.source and is_applied(resource, status):
            inventory.resources[name] = replace(resource, ready_at=observed.now_s)


def _assign_repositories(inventory: Inventory, observed: PlanningInput) -> None:
    """Choose the destination of backups. It does not change while the data is unavailable and may need a restore."""
    for name, members in observed.in_scope(observed.members):
        appliance = inventory.appliances.get(name)
        if (
            appliance is None
            or appliance.provider == BACKUP_PROVIDER
            or appliance.is_disposable
            or inventory.is_cache(appliance)
            or not appliance.members
        ):
            continue
        if not appliance.repository or any(member.role == "primary" for member in members):
            repository = _choose_repository(inventory, appliance.repository, appliance.members.values(), observed)
            history = current_history(appliance, observed.statuses.get(name, ApplianceStatus()))
            inventory.appliances[name] = _with_repository(appliance, repository, history, observed)
    for key, policy in observed.in_scope(inventory.volume_policies):
        if key in observed.volume_hosts:
            repository = _choose_repository(inventory, policy.repository, [observed.volume_hosts[key]], observed)
            inventory.volume_policies[key] = replace(policy, repository=repository)


def _with_repository(
    appliance: Appliance, repository: str, history: BackupHistory, observed: PlanningInput
) -> Appliance:
    """Return the appliance with a repository. Those with backups are kept until the new one has replaced them."""
    times_s = [backup.finished_at for backup in history.backups]
    if repository == appliance.repository:
        is_replaced = times_s and times_s[-1] - times_s[0] >= RETENTION_S - 86400 and not appliance.verification.error
        return replace(appliance, former_repository="", former_windows=UNSET) if is_replaced else appliance
    # A healthy primary archives its WAL up to now before it switches.
    until_at = min(observed.now_s, history.restorable_until_at + UNCONFIRMED_WAL_S) if history.error else observed.now_s
    ended = windows_in(history, until_at if history.restorable_until_at else 0)
    if ended:
        windows = former_windows(appliance) + ended
        appliance = replace(appliance, former_windows=tuple(windows[-_FORMER_WINDOWS_MAX:]))
    former = appliance.repository if ended or not appliance.former_repository else appliance.former_repository
    return replace(appliance, repository=repository, former_repository=former, verification=Verification())


def _choose_repository(inventory: Inventory, current: str, data_hosts: Collection[str], observed: PlanningInput) -> str:
    """Return the current repository if it is still suitable, and otherwise add one."""
    repository = inventory.resources.get(current)
    is_frozen = repository is not None and repository.appliance in observed.frozen_appliances
    if is_frozen or current in inventory.unreadable_resources or observed.has_bucket is None:
        return current
    if observed.has_bucket:
        return current if repository and not repository.appliance else records.add_repository(inventory, "")
    stores = _usable_stores(inventory, observed)
    if repository and repository.appliance in stores:
        return current
    if stores:
        emptiest = min(stores, key=lambda name: len(inventory.resources_in(inventory.appliances[name])))
        return records.add_repository(inventory, emptiest)
    if not observed.usable_hosts or records.free_port(inventory) is None:
        return current
    host_id = min(observed.usable_hosts, key=lambda id: id in data_hosts)
    store = records.add_appliance(inventory, BACKUP_PROVIDER, preferred_host_id=host_id)
    return records.add_repository(inventory, store.name)


def _usable_stores(inventory: Inventory, observed: PlanningInput) -> list[str]:
    """Return the names of the backup stores that are new, or have a current copy on a node that is not abandoned."""
    names = []
    for name, appliance in inventory.appliances.items():
        if appliance.provider == BACKUP_PROVIDER and not records.is_obsolete(inventory, appliance):
            members, copies = observed.members.get(name, ()), observed.statuses.get(name, ApplianceStatus()).copies
            has_copy = any(member.host_id not in observed.abandoned_hosts for member in current_copies(members))
            if not members or has_copy or salvaged(copies, appliance, members) != copies:
                names.append(name)
    return names


def _expire(inventory: Inventory, observed: PlanningInput) -> None:
    """Retire unused repositories, count down retention times, and drop the records of deleted databases."""
    used_repositories = {name for appliance in inventory.appliances.values() for name in appliance.repositories}
    used_repositories |= {appliance.seed.repository for appliance in inventory.appliances.values() if appliance.seed}
    used_repositories |= {policy.repository for policy in inventory.volume_policies.values()}
    used_repositories |= set(observed.retained_repositories or ())
    if inventory.unreadable_appliances or inventory.unreadable_policies or observed.retained_repositories is None:
        used_repositories |= inventory.resources.keys()
    for name, resource in observed.in_scope(inventory.resources):
        state = resource.database.state
        if state == "active" and resource.provider == BACKUP_PROVIDER and name not in used_repositories:
            inventory.resources[name] = records.disabled(resource)
        elif state == "disabled" and resource.expires_in_s <= observed.elapsed_s and not resource.attachments:
            inventory.resources[name] = records.deleted(resource)
        elif state == "disabled":
            expires_in_s = max(0.0, resource.expires_in_s - observed.elapsed_s)
            inventory.resources[name] = replace(resource, expires_in_s=expires_in_s)
        elif state == "deleted" and is_applied(resource, observed.statuses.get(resource.appliance, ApplianceStatus())):
            # The last records are the evidence for deleting the appliance, and are dropped together with it.
            if not records.is_obsolete(inventory, inventory.appliances[resource.appliance]):
                del inventory.resources[name]


def should_run(inventory: Inventory, appliance: Appliance) -> bool:
    """Return whether an appliance needs jobs. A dedicated one is stopped while its database is removed."""
    resources = inventory.resources_in(appliance)
    if appliance.seed and appliance.seed.database and any(resource.copy_error for resource in resources):
        return False
    return appliance.is_shared or any(resource.database.state == "active" for resource in resources)
