"""Keep the code in a backup in step with its data.

A backup can take hours. If an app migrates its database meanwhile, the release that was current at the start does not
belong to the dump. Locking every app for the whole time would stop all deploys. Instead, the backup locks one group of
apps at a time. Under that lock, it updates its copy of the group's records, and then saves the group's data.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from controller import tables
from controller.admin.backup.inventory import readable_inventory
from controller.admin.backup.selection import BackupRecord, portable_records, volumes_by_entry
from controller.model.apps import COMPOSE_PROJECT_META_KEY
from discovery.client import Store
from discovery.kit.table import Owner
from discovery.types import KeyValue
from discovery.wire.errors import Conflict


def data_groups(records: Sequence[BackupRecord]) -> list[set[str]]:
    """Return the IDs of the apps that have data, in groups that must be saved together.

    Apps are in one group if they share a database. So are the apps of a compose project, because one of them may run
    the database of the others on its volume.
    """
    users = [set(resource.attachments) for resource in readable_inventory(records).resources.values()]
    users += [{volume.app_id} for volume in volumes_by_entry(records).values()]
    projects: dict[tuple[str, str], set[str]] = {}
    for app in tables.APPS.decode_all(records).readable.values():
        if project_name := app.meta.get(COMPOSE_PROJECT_META_KEY):
            projects.setdefault((app.team_id or "", project_name), set()).add(app.id)
    ids_with_data = set[str]().union(*users)
    groups: list[set[str]] = []
    for app_ids in [*users, *projects.values()]:
        merged = app_ids.union(*(group for group in groups if group & app_ids))
        groups = [*(group for group in groups if not group & app_ids), merged]
    return [group for group in groups if group & ids_with_data]


class RecordsToSave:
    """The portable records of the store, as of the start of the backup or of the last `update` of their app."""

    def __init__(self, items: Sequence[KeyValue]) -> None:
        self.records = portable_records(items)
        self._revisions = {item.key: item.mod_revision for item in items if tables.APPS.name_of(item.key)}

    def describe(self, app_ids: Collection[str]) -> str:
        """Name these apps for a message."""
        apps = tables.APPS.decode_all(self.records).readable
        return ", ".join(sorted(f"app {apps[id].name if id in apps else id}" for id in app_ids))

    async def update(self, store: Store, app_ids: Collection[str]) -> None:
        """Replace the records of these apps if one has changed. Each deployment writes its app's record at its end.

        Raises:
            Conflict: The new records would not fit to those of the other apps, so the old ones are kept.
        """
        stored_apps = [await store.get(tables.APPS.key(id)) for id in app_ids]
        revisions = {item.key: item.mod_revision for item in stored_apps if item}
        if all(revisions.get(key) == self._revisions.get(key) for key in map(tables.APPS.key, app_ids)):
            return
        current = portable_records((await store.range("")).items)
        if _place_in_cluster(current, app_ids) != _place_in_cluster(self.records, app_ids):
            raise Conflict("a name, a team or a set of databases has changed since the backup began")
        outdated = _owned_values(self.records, app_ids)
        values = {record.key: record.value for record in self.records if record.key not in outdated}
        values |= _owned_values(current, app_ids)
        values |= _with_new_dependencies(self.records, current)
        self.records = [BackupRecord(key, value) for key, value in sorted(values.items())]


def _place_in_cluster(records: Sequence[BackupRecord], app_ids: Collection[str]) -> object:
    """Return what the records of other owners assume about these apps, such as a route that depends on a name."""
    apps = tables.APPS.decode_all(records).readable
    resources = readable_inventory(records).resources
    return (
        {id: (app.name, app.team_id) for id, app in apps.items() if id in app_ids},
        {name: item.attachments for name, item in resources.items() if not item.attachments.keys().isdisjoint(app_ids)},
    )


def _owned_values(records: Sequence[BackupRecord], app_ids: Collection[str]) -> dict[str, bytes]:
    """Return the records of these apps and of their deployments, by key."""
    deployments = tables.DEPLOYMENTS.decode_all(records).readable
    owner_ids = {*app_ids, *(id for id, deployment in deployments.items() if deployment.app_id in app_ids)}
    values = {}
    for record in records:
        table = tables.CATALOG.table_of(record.key)
        if table and table.owner in (Owner.APP, Owner.DEPLOYMENT):
            if table.owner_id(record.key.removeprefix(table.prefix)) in owner_ids:
                values[record.key] = record.value
    return values


def _with_new_dependencies(old: Sequence[BackupRecord], current: Sequence[BackupRecord]) -> dict[str, bytes]:
    """Return the artifacts and shared variables that a newer release may need. The older releases keep theirs."""
    values = {record.key: record.value for record in current if tables.ARTIFACTS.name_of(record.key)}
    old_variables = tables.SHARED_VARIABLES.decode_all(old).readable
    for team_id, variables in tables.SHARED_VARIABLES.decode_all(current).readable.items():
        merged = old_variables.get(team_id, {}) | variables
        values[tables.SHARED_VARIABLES.key(team_id)] = tables.SHARED_VARIABLES.encode(merged)
    return values
