"""Assemble the records for a restore from the versions of a recovery kit. Nothing here performs I/O.

One version supplies the apps, users and settings of a time. Later ones know better where the backups are, and which
credentials were revoked.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, TypeVar

from msgspec.structs import replace

from controller import tables
from controller.admin.backup.inventory import readable_inventory
from controller.admin.bootstrap.command import MANIFEST_PATH, load_manifest
from controller.admin.bootstrap.steps import SecretStep
from controller.model.apps import App, is_system
from controller.model.deployments import Deployment
from controller.model.formations import Formation
from controller.model.history import EntryKind, HistoryEntry, StoredHistory
from controller.model.releases import Release, initial_counts
from controller.model.resources import format_time
from controller.state import declared_schedules, history_records
from controller.state.recovery_kit.records import ROTATION_KEY
from controller.state.resources import history_inference, records
from controller.state.resources.restore_plan import entries_until, serving
from controller.state.resources.windows import ready_at
from discovery.kit.table import Table
from discovery.text import join_first
from discovery.types import KeyValue
from hostd.tables import APP_LOG_DRAINS, CLUSTER_LOG_DRAINS, SUSPENSIONS
from router.tables import CERTIFICATES, ROUTES
from router.types import Route

T = TypeVar("T")
_NAMES_SHOWN_MAX = 10


def secret_keys() -> set[str]:
    """Return the store keys that `hostd rotate` replaces."""
    steps = (step for step in load_manifest(MANIFEST_PATH).steps if isinstance(step, SecretStep))
    return {tables.CLUSTER_CA.key(), *(tables.BOOTSTRAP_OUTPUTS.key(step.id) for step in steps)}


class KitState:
    """A working copy of one version's records. Unreadable ones are kept as they are."""

    def __init__(self, items: Iterable[KeyValue]) -> None:
        self._items = {item.key: item for item in items}

    @property
    def items(self) -> list[KeyValue]:
        return [item for _, item in sorted(self._items.items())]

    def read(self, table: Table[T]) -> dict[str, T]:
        """Return a table's readable records by name."""
        return table.decode_all(self._items.values()).readable

    def put(self, table: Table[T], name: str, record: T) -> None:
        key = table.key(name)
        value = table.encode(record, replacing=self._items[key].value if key in self._items else None)
        self._items[key] = KeyValue(key=key, value=value, create_revision=1, mod_revision=1, version=1)

    def delete(self, table: Table[Any], name: str) -> None:
        self._items.pop(table.key(name), None)

    def apps(self) -> dict[str, App]:
        """Return the apps that a restore starts."""
        return {id: app for id, app in self.read(tables.APPS).items() if not (app.fork or is_system(app))}

    def releases(self) -> dict[str, Release]:
        """Return all releases by ID, with their outcomes."""
        outcomes, releases = self.read(tables.RELEASE_OUTCOMES), {}
        for name, release in self.read(tables.RELEASES).items():
            outcome = next((item for item in ("served", "failed") if f"{name}/{item}" in outcomes), None)
            releases[release.id] = replace(release, outcome=outcome) if outcome else release
        return releases

    def histories(self) -> dict[str, StoredHistory]:
        """Return the whole history of each app."""
        stored, inventory = self.read(tables.HISTORIES), readable_inventory(self.items)
        releases, deployments = list(self.releases().values()), list(self.read(tables.DEPLOYMENTS).values())
        return {
            id: history_inference.completed(
                stored.get(id, StoredHistory()),
                app,
                [item for item in releases if item.app_id == id],
                [item for item in deployments if item.app_id == id],
                inventory,
                math.inf,
            )
            for id, app in self.apps().items()
        }

    def differences(self, reference: KitState, target_at: float) -> dict[str, float]:
        """Describe each app that had other code or another database at a time, with the time of its last change."""
        apps, inventory, found = self.apps(), readable_inventory(self.items), {}
        names = {id: app.name for id, app in reference.apps().items()}
        for id, history in reference.histories().items():
            entries = entries_until(history, target_at)
            release_id, database_ids = serving(entries)
            is_known = release_id not in ("", history_inference.UNKNOWN_RELEASE_ID) and history.since_at <= target_at
            has_release = id in apps and apps[id].release_id == release_id
            if is_known and not (has_release and database_ids.items() <= records.databases_of(inventory, id).items()):
                changed_at = max(item.at for item in entries if item.kind in (EntryKind.RELEASE, EntryKind.DATABASE))
                found[f"app {names[id]}: the kit has no version of its state after {format_time(changed_at)}"] = (
                    changed_at
                )
        return found

    # Later versions

    def adopt_releases(self, later: KitState, target_at: float) -> None:
        """Give each app the release that a later version's history names for a time, if it needs nothing else."""
        apps, later_apps, releases = self.apps(), later.apps(), later.releases()
        for id, history in later.histories().items():
            app, release = apps.get(id), releases.get(serving(entries_until(history, target_at))[0])
            if app is None:
                continue
            self._adopt(later, tables.HISTORIES, [id])
            has_same_rights = (app.name, app.grants) == (later_apps[id].name, later_apps[id].grants)
            if release and release.id != app.release_id and has_same_rights:
                self._adopt(later, tables.RELEASES, [f"{id}/{release.id}"])
                self._adopt(later, tables.RELEASE_OUTCOMES, [f"{id}/{release.id}/served"])
                self._adopt(later, tables.ARTIFACTS, release.all_artifact_ids)
                self.return_to(app, release)

    def adopt_backups(self, later: KitState, target_at: float) -> None:
        """Take the locations, lists and keys of the backups from a later version, and the databases' passwords."""
        apps, own, new = self.apps(), readable_inventory(self.items), readable_inventory(later.items)
        for name in own.appliances.keys() & new.appliances.keys():
            self._adopt(later, tables.APPLIANCES, [name])
            self._adopt(later, tables.BACKUP_HISTORIES, [f"{new.appliances[name].id}/backups"])
            self._adopt(later, tables.BACKUP_WINDOWS, [f"{new.appliances[name].id}/windows"])
        by_id = {records.database_id(item): item for item in new.resources.values() if records.is_visible(item)}
        for name, resource in own.resources.items():
            if (newer := by_id.get(records.database_id(resource))) and not (newer.source or resource.withheld_logins):
                is_filled = ready_at(newer) <= (target_at or math.inf)
                resource = replace(resource, source=None, ready_at=newer.ready_at) if is_filled else resource
                database = replace(resource.database, logins=newer.database.logins, reader=newer.database.reader)
                self.put(tables.RESOURCES, name, replace(resource, database=database, next_login=newer.next_login))
        repositories = [name for name, item in new.resources.items() if item.passphrase]
        self._adopt(later, tables.RESOURCES, repositories)
        self._adopt(
            later, tables.VOLUME_POLICIES, [key for key, item in new.volume_policies.items() if item.app_id in apps]
        )
        self._adopt(later, tables.REPOSITORIES, apps)  # It has all earlier commits, whose bundles may be deleted.
        self._adopt(later, tables.RELEASE_NUMBERS, apps)  # No number may name two releases in one history.
        self._adopt(later, tables.BLOB_KEYS, later.read(tables.BLOB_KEYS))
        own_states = self.read(tables.VOLUME_BACKUPS)
        for id, state in later.read(tables.VOLUME_BACKUPS).items():
            volumes = (own_states[id].volumes if id in own_states else {}) | state.volumes
            self.put(tables.VOLUME_BACKUPS, id, replace(state, volumes=volumes))

    def _adopt(self, later: KitState, table: Table[Any], names: Iterable[str]) -> None:
        self._items |= {key: later._items[key] for key in map(table.key, names) if key in later._items}

    def keep_revocations(self, newest: KitState) -> list[str]:
        """Replace or leave out the keys and tokens that were revoked later. Describe that, and what is valid again."""
        notes, keys = [], secret_keys()
        own, new = ({key: item.value for key, item in state._items.items() if key in keys} for state in (self, newest))
        if any(value != new.get(key) for key, value in own.items()):
            self._items = {key: item for key, item in self._items.items() if key not in keys}
            self._items |= {key: newest._items[key] for key in new}
            notes.append("The platform's keys were replaced after that time. The cluster gets the newest ones.")
        self._items.pop(ROTATION_KEY, None)
        self._items |= {key: item for key, item in newest._items.items() if key == ROTATION_KEY}
        revoked_names = {
            "Tokens": [item.name for item in self._drop_removed(newest, tables.TOKENS) if item.kind == "api"],
            "SSH keys": [item.comment or item.sha256 for item in self._drop_removed(newest, tables.SSH_KEYS)],
        }
        notes += [
            f"{kind} that were removed later stay revoked: {_listed(names)}."
            for kind, names in revoked_names.items()
            if names
        ]
        return notes + [f"Warning: {text}" for text in self._reinstated(newest)]

    def _drop_removed(self, newest: KitState, table: Table[T]) -> list[T]:
        removed = {name: item for name, item in self.read(table).items() if table.key(name) not in newest._items}
        for name in removed:
            self.delete(table, name)
        return list(removed.values())

    def _reinstated(self, newest: KitState) -> Iterator[str]:
        """These may have been removed by the mistake or the intruder that the restore undoes, so they return."""
        users, newest_users = self.read(tables.USERS), newest.read(tables.USERS)
        if names := [user.name for id, user in users.items() if id not in newest_users]:
            for id in users.keys() - newest_users.keys():
                self.delete(tables.CREDENTIALS, id)
            yield f"these users were removed later, and exist again without a way to sign in: {_listed(names)}."
        kept = {id: user for id, user in users.items() if id in newest_users}
        if names := [user.name for id, user in kept.items() if set(user.grants) - set(newest_users[id].grants)]:
            yield f"these users have roles again that were withdrawn later: {_listed(names)}. See `flynn user`."
        old_secrets, new_secrets = _sign_in_secrets(self), _sign_in_secrets(newest)
        if names := [user.name for id, user in kept.items() if old_secrets.get(id, set()) - new_secrets.get(id, set())]:
            yield f"these users have a password or a second factor again that was replaced later: {_listed(names)}."
        apps, newest_apps = self.apps(), newest.apps()
        for id in apps.keys() & newest_apps.keys():
            app, newer = apps[id], newest_apps[id]
            if withdrawn := {*(app.grants or ())} - {*(newer.grants or ())}:
                yield f"{app.name} has grants again that were withdrawn later: {_listed(withdrawn)}."
            if app.team_id != newer.team_id or {*(app.allowed_clients or ())} - {*(newer.allowed_clients or ())}:
                yield f"{app.name} has a team or a client again that lost access to it later."
        if suspended_ids := apps.keys() & newest.read(SUSPENSIONS).keys() - self.read(SUSPENSIONS).keys():
            yield f"these apps were suspended later, and run again: {_listed(apps[id].name for id in suspended_ids)}."
        newest_routes = newest.read(ROUTES)
        if names := [
            route.domain or f"port {route.port}"
            for name, route in self.read(ROUTES).items()
            if route.owner in apps and _lost_access(route, newest_routes.get(name))
        ]:
            yield f"these routes were later removed, restricted, or given other logins or keys: {_listed(names)}."
        newest_keys = {item.private_key for item in newest.read(CERTIFICATES).values()}
        uploaded = (item for item in self.read(CERTIFICATES).values() if item.source == "custom")
        if names := [item.name for item in uploaded if item.private_key not in newest_keys]:
            yield f"these uploaded certificates have a key again that was replaced or removed later: {_listed(names)}."
        for label, table in _SECRET_TABLES.items():
            newer_values = newest.read(table)
            if any(newer_values.get(name) != value for name, value in self.read(table).items()):
                yield f"{label} have their earlier values, although some were replaced or removed later."

    # Deploys

    def running_deployments(self) -> dict[str, Deployment]:
        """Return, by app ID, the unfinished deployments that replace a release."""
        return {
            item.app_id: item
            for item in self.read(tables.DEPLOYMENTS).values()
            if not (item.finished_at or item.restart or item.rename) and item.old_release_id
        }

    def return_to(self, app: App, release: Release) -> None:
        """Make a release current, with the counts that the app had before any unfinished deployment."""
        formations = {name: item for name, item in self.read(tables.FORMATIONS).items() if item.app_id == app.id}
        current = formations.get(f"{app.id}/{app.release_id}")
        counts = dict(current.processes) if current else {}
        if deployment := self.running_deployments().get(app.id):
            counts |= deployment.old_processes
            for name in self.read(tables.DEPLOYMENT_EVENTS):
                if name.startswith(f"{deployment.id}/"):
                    self.delete(tables.DEPLOYMENT_EVENTS, name)
            self.delete(tables.DEPLOYMENTS, deployment.id)
            self.delete(tables.DEPLOYMENT_LOCKS, app.id)
        for name in formations:
            self.delete(tables.FORMATIONS, name)
        counts = initial_counts(release, self.releases().get(app.release_id)) | counts
        counts = {type: count for type, count in counts.items() if type in release.processes}
        formation = Formation(app_id=app.id, release_id=release.id, processes=counts)
        self.put(tables.FORMATIONS, f"{app.id}/{release.id}", formation)
        self.put(tables.APPS, app.id, replace(app, release_id=release.id))
        schedules = [schedule for schedule in self.read(tables.SCHEDULES).values() if schedule.app_id == app.id]
        plan = declared_schedules.plan_switch(self.releases().get(app.release_id), release, schedules)
        for removed in plan.removed:
            self.delete(tables.SCHEDULES, f"{app.id}/{removed.name}")
        for name, record in plan.added_records(app.id).items():
            self.put(tables.SCHEDULES, name, record)

    def continued_histories(self, lost: Mapping[str, StoredHistory], now_at: float) -> dict[str, StoredHistory]:
        """Return each app's history in the lost cluster, followed by its return to this state."""
        inventory, histories = readable_inventory(self.items), {}
        for id, app in self.apps().items():
            history = lost.get(id, StoredHistory())
            database_ids = dict.fromkeys(serving(history.entries)[1], "") | records.databases_of(inventory, id)
            entries = [HistoryEntry(now_at, EntryKind.DATABASE, *item) for item in database_ids.items()]
            entries += [HistoryEntry(now_at, EntryKind.RELEASE, value=app.release_id)] if app.release_id else []
            histories[id] = history_records.extended(history, [HistoryEntry(now_at, EntryKind.RESTORE), *entries])
        return histories


_SECRET_TABLES: dict[str, Table[Any]] = {
    "the shared variables": tables.SHARED_VARIABLES,
    "the webhooks and their secrets": tables.SOURCES,
    "the tokens of forges": tables.FORGE_CONNECTIONS,
    "the variables of compose projects": tables.PROJECT_SETTINGS,
    "the registry logins": tables.REGISTRIES,
    "the settings of the identity provider": tables.OIDC_PROVIDER,
    "the alert channels": tables.ALERT_CHANNELS,
    "the apps' log drains": APP_LOG_DRAINS,
    "the cluster's log drains": CLUSTER_LOG_DRAINS,
}


def _lost_access(route: Route, newer: Route | None) -> bool:
    fields = ("basic_auth", "allowed_networks", "private_key", "proxy_token")
    return newer is None or any(getattr(route, name) != getattr(newer, name) for name in fields)


def _sign_in_secrets(state: KitState) -> dict[str, set[Any]]:
    return {
        id: {item.password_hash, item.totp_secret, item.oidc, *(passkey.id for passkey in item.passkeys)}
        - {"", b"", None}
        for id, item in state.read(tables.CREDENTIALS).items()
    }


def _listed(names: Iterable[str]) -> str:
    return join_first(sorted(names), _NAMES_SHOWN_MAX)
