"""Decide which release each app of a recovery kit starts with, and which deploy follows. Nothing here performs I/O.

The kit's state and a database's archive end at different times. If a disaster falls between them, the restore deploys
the newer release through the usual pipeline. That repeats its release command, and loses no archived commit.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from controller import tables
from controller.admin.backup.inventory import readable_inventory
from controller.admin.backup.kit_state import KitState
from controller.model.apps import App
from controller.model.changes import StoredChange
from controller.model.compose import UP_KIND
from controller.model.history import EntryKind, HistoryEntry
from controller.model.releases import Release
from controller.state.resources import records
from controller.state.resources.restore_plan import MIGRATED_PROVIDERS, migration_notes, serving, undeployed_migration
from hostd.tables import SUSPENSIONS


class CodePlan:
    """Changes `state` so that each app has the release that belongs to its data.

    `entries` are the histories up to the restored time. `saved_until_at` is, by appliance, a time that its backups
    certainly cover. Without `is_resumed`, no deploy is finished.

    Attributes:
        deploys: By app ID, the release to deploy once the app has started.
        lines: A description of each app's code.
    """

    def __init__(
        self,
        state: KitState,
        entries: Mapping[str, Sequence[HistoryEntry]],
        saved_until_at: Mapping[str, float],
        *,
        is_resumed: bool,
    ) -> None:
        self._state, self._saved_until_at = state, saved_until_at
        self._inventory, self._releases = readable_inventory(state.items), state.releases()
        self._deployments = state.running_deployments()
        changes = [item for item in state.read(tables.CHANGES).values() if not item.change.outcome]
        self._changing_ids = {id for item in changes for id in item.app_ids}
        project_bases: dict[str, Release] = {}
        for change in changes:
            project_bases |= self._bases_of_half_deployed_project(change, entries)
        self.deploys: dict[str, str] = {}
        self.lines: list[str] = []
        suspended_ids = state.read(SUSPENSIONS).keys()
        for app in sorted(state.apps().values(), key=lambda app: app.name):
            if app.release_id not in self._releases:
                continue
            if base := project_bases.get(app.id):
                state.return_to(app, base)
                self.lines.append(f"app {app.name}: v{base.number}, because its project's deploy had not finished")
            elif is_resumed and app.id not in suspended_ids:
                self._resume(app, entries[app.id])
            else:
                self._stop_at_current(app, entries[app.id])

    def _bases_of_half_deployed_project(
        self, stored: StoredChange, entries: Mapping[str, Sequence[HistoryEntry]]
    ) -> dict[str, Release]:
        """Return the previous release of each app, if a change has not yet rolled out all services of its project.

        A restore cannot continue that change, and the services must not stay on different commits. So they all return,
        as they do when a deploy fails. The change stores all new releases before its first rollout. The time at which
        it stored one is therefore a time at which every service still had its previous release.
        """
        if stored.change.kind != UP_KIND:
            return {}
        apps = [app for app in self._state.apps().values() if app.id in stored.app_ids]
        built = sorted((item for item in self._releases.values() if item.artifact_ids), key=lambda item: item.number)
        newest = {release.app_id: release for release in built if release.created_at >= stored.change.created_at}
        waiting = [newest[app.id] for app in apps if app.id in newest and newest[app.id].id != app.release_id]
        if not waiting:
            return {}
        before_at = max(release.created_at for release in waiting)
        base_ids = {app.id: serving(item for item in entries[app.id] if item.at <= before_at)[0] for app in apps}
        return {app_id: self._releases[id] for app_id, id in base_ids.items() if id in self._releases}

    def _stop_at_current(self, app: App, entries: Sequence[HistoryEntry]) -> None:
        release = self._releases[app.release_id]
        if app.id in self._deployments:
            self._state.return_to(app, release)
        self.lines.append(". ".join([f"app {app.name}: v{release.number}", *migration_notes(entries, self._releases)]))

    def _resume(self, app: App, entries: Sequence[HistoryEntry]) -> None:
        deployment, migration = self._deployments.get(app.id), undeployed_migration(entries)
        base = self._releases.get(self._release_before_lost_migration(app, entries))
        last_id = deployment.new_release_id if deployment else app.release_id
        last = self._releases.get(migration.value if migration and app.id in self._changing_ids else last_id)
        if last is None or last.outcome == "failed":
            last = self._releases[app.release_id]
        first = base or self._releases[app.release_id]
        if last.id == first.id:
            self._stop_at_current(app, entries)
            return
        if base or not deployment:
            self._state.return_to(app, first)
            self.deploys[app.id] = last.id
        reason = "the data may lack its release command" if base else "the disaster interrupted that"
        self.lines.append(f"app {app.name}: v{first.number}, and then v{last.number} is deployed, because {reason}")

    def _release_before_lost_migration(self, app: App, entries: Sequence[HistoryEntry]) -> str:
        """Return the release that served before the first release command that the backups may lack, or ""."""
        used = (item for item in records.used_by(self._inventory, app.id) if item.provider in MIGRATED_PROVIDERS)
        saved_until_at = min((self._saved_until_at.get(item.appliance, math.inf) for item in used), default=math.inf)
        earlier_id = ""
        for index, item in enumerate(entries):
            if item.kind in (EntryKind.ROLLBACK, EntryKind.RESTORE):  # The data from before it no longer matters.
                earlier_id = ""
            elif item.kind == EntryKind.MIGRATION_END and item.at > saved_until_at and not earlier_id:
                earlier_id = serving(entries[:index])[0]
        return earlier_id
