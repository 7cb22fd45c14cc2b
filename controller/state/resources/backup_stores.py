"""Interpret the members of a backup store, and find out which repositories can be read."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from controller import tables
from controller.model.resources import BACKUP_PROVIDER, Appliance, CopySet, Inventory
from controller.state.fleet.hosts import HostTracker
from controller.state.resources.configs import repository_access
from controller.state.resources.inventory import InventoryStore
from controller.state.resources.observed import ObservedMember, observe_members
from discovery.client import Store
from discovery.wire.errors import Conflict
from hostd.tables import VOLUMES
from hostd.types.conditions import Condition, node_cause, restart_cause


def current_copies(members: Sequence[ObservedMember]) -> list[ObservedMember]:
    """Return the members that have all backups, whether or not they are running."""
    return [member for member in members if member.is_in_sync and not member.is_lost]


def salvaged(copies: CopySet | None, appliance: Appliance, members: Sequence[ObservedMember]) -> CopySet | None:
    """Return the record with the newest outdated copy as the primary, if the nodes of all better ones were removed.

    That copy was complete once, and lacks only the later backups. A missing or corrupt volume is not enough for this,
    because it may come back.
    """
    remaining = {member.number for member in members if member.node_state != "removed"}
    if copies is None or any(number in remaining or number > appliance.last_member for number in copies.in_sync):
        return copies
    intact = {member.number for member in members if not member.is_lost}
    if not (candidates := [number for number in copies.outdated if number in intact]):
        return copies
    *older, newest = candidates
    return replace(copies, primary=newest, term="", in_sync=(newest,), outdated=tuple(older))


def _name_nodes(host_ids: Sequence[str]) -> str:
    return f"node{'s' if len(host_ids) > 1 else ''} {' and '.join(host_ids)}"


@dataclass(frozen=True, kw_only=True)
class RepositoryLocation:
    """Where a repository is. `destination` describes that for users, and is empty if it has no location.

    `host_ids` are the nodes that have all of it. `loss` completes the sentence "The backups ...", if they are gone.
    """

    destination: str = ""
    host_ids: tuple[str, ...] = ()
    is_in_bucket: bool = False
    is_in_kit: bool = False
    is_down: bool = False
    loss: str = ""

    @property
    def only_host_id(self) -> str:
        """The node that has the only copy, or an empty string."""
        return self.host_ids[0] if len(self.host_ids) == 1 else ""

    def check_readable(self, subject: str, hint: str) -> None:
        """Raise `Conflict` if a restore cannot work. `subject` names the backups, and `hint` applies to lost ones."""
        if self.loss:
            raise Conflict(f"{subject} {self.loss}", hint=hint)
        if self.is_down:
            message = f"{subject} are on {self.destination}, which cannot be reached"
            raise Conflict(message, hint=f"start node {self.host_ids[0]}, and try again")


async def locate(store: Store, hosts: HostTracker, inventory: Inventory, name: str) -> RepositoryLocation:
    """Return the location of the repository `name`. Raises `RecordUnreadable`."""
    repository = inventory.resource(name)
    if repository is None:
        return RepositoryLocation(loss="no longer exist")
    if not repository.appliance:
        access = repository_access(inventory, name, await InventoryStore(store).bucket())
        if access is None or access.bucket is None:
            return RepositoryLocation(is_in_bucket=True, loss="are in an S3 bucket that the cluster no longer uses")
        has_kit = await store.get(tables.RECOVERY_KIT.key()) is not None
        return RepositoryLocation(destination=f"S3 bucket {access.bucket.url}", is_in_bucket=True, is_in_kit=has_kit)
    appliance = inventory.appliances[repository.appliance]
    volumes = (await VOLUMES.list(store, f"{appliance.id}.")).complete()
    members = observe_members(appliance, await InventoryStore(store).status(appliance.id), volumes, hosts)
    copies = current_copies(members)
    if is_lost(appliance, members):
        return RepositoryLocation(loss=f"were lost with {_lost_nodes(members)}")
    host_ids = tuple(sorted(member.host_id for member in copies)) or (appliance.preferred_host_id,)
    is_down = bool(copies) and all(member.node_state == "down" for member in copies)
    return RepositoryLocation(destination=_name_nodes(host_ids), host_ids=host_ids, is_down=is_down)


def _lost_nodes(members: Sequence[ObservedMember]) -> str:
    return _name_nodes([member.host_id for member in members if member.is_lost] or [members[0].host_id])


def is_lost(appliance: Appliance, members: Sequence[ObservedMember]) -> bool:
    """Return whether an appliance is a backup store that has lost its data.

    Its users get another store by themselves, so it is not a problem that an operator could end. Its records expire as
    usual, in case its disk comes back.
    """
    return appliance.provider == BACKUP_PROVIDER and bool(members) and not current_copies(members)


def availability_problems(
    appliance: Appliance, members: Sequence[ObservedMember], *, can_mirror: bool
) -> Iterator[Condition]:
    """Yield a problem if a store is down, or has one copy although the cluster `can_mirror` it."""
    healthy = [member for member in members if member.is_healthy and not member.is_lost]
    missing = [member for member in members if not member.is_healthy and not member.is_lost]
    causes = (restart_cause(appliance.id), *(node_cause(member.host_id) for member in missing))
    if all(member.role != "primary" for member in healthy):
        hint = _down_node_advice(current_copies(members)) or f"See `flynn -a {appliance.name} log -n 100`."
        message = "The backups of databases and volumes can be neither written nor restored: their store is down."
        yield Condition("backup-store-down", message, hint, subject=appliance.id, causes=causes)
    elif can_mirror and len(healthy) == 1:
        hint = _down_node_advice(missing) or "No other node accepts jobs. Start one, or run `hostd undrain NODE`."
        if target := next((member.host_id for member in missing if member.node_state == "up"), ""):
            hint = f"They are being copied to node {target}. If it lacks the space, run `hostd drain {target}`."
        message = f"The backups of databases and volumes on node {healthy[0].host_id} have no second copy."
        yield Condition("backup-single-copy", message, hint, subject=appliance.id, causes=causes)


def _down_node_advice(members: Sequence[ObservedMember]) -> str:
    node = next((member.host_id for member in members if member.node_state == "down"), "")
    return f"Start node {node}. If it is permanently lost, run `hostd remove --force {node}`." if node else ""
