"""Find the apps of a compose project, and store its settings. `controller.model.projects` defines the terms."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import msgspec
from msgspec.structs import replace

from controller import tables
from controller.model.apps import COMPOSE_PROJECT_META_KEY, App
from controller.model.projects import ProjectSettings, members_among
from controller.state.store import ControllerStore, require_app
from discovery.client import Store
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import Invalid

SETTINGS_MAX_BYTES = 256 * 1024
"""Every app of the project stores a copy, which counts against its budget in the store."""


async def project_members(store: ControllerStore, app: App) -> list[App]:
    """Return all apps of an app's project in the order of `members_among`, or only the app itself if it has none."""
    if not app.meta.get(COMPOSE_PROJECT_META_KEY):
        return [app]
    return members_among(await store.apps(), app) or [app]


async def read_settings(store: Store, members: Sequence[App]) -> ProjectSettings:
    """Return the newest copy. An unreadable one raises, because a deploy would otherwise blank or renew its secrets."""
    copies = [await tables.PROJECT_SETTINGS.get(store, app.id) for app in members]
    return max(filter(None, copies), key=lambda copy: copy.number, default=ProjectSettings())


def check_settings_size(settings: ProjectSettings) -> None:
    """Raise `Invalid` if settings are too large to be stored."""
    if len(msgspec.json.encode(settings)) > SETTINGS_MAX_BYTES:
        message = f"the project's variables and env files exceed {SETTINGS_MAX_BYTES // 1024} KiB"
        raise Invalid(message, hint="mount large values as files")


async def change_settings(
    store: Store, members: Sequence[App], change: Callable[[ProjectSettings], ProjectSettings]
) -> ProjectSettings:
    """Change a project's settings, and give each of its apps a copy. Raises `Invalid` if they become too large.

    The first app's copy is written in a transaction that has read it, so concurrent changes do not lose each other's
    edits. If the controller fails before the other copies are written, the next call writes them.
    """
    first, *others = members

    async def write_first(transaction: Transaction) -> ProjectSettings:
        await require_app(transaction, first.id)
        own_copy = await transaction.get(tables.PROJECT_SETTINGS, first.id)
        old = await read_settings(store, members)
        new = change(old)
        if new != old:
            new = replace(new, number=old.number + 1)
        check_settings_size(new)
        if new.number and new != own_copy:
            await transaction.put(tables.PROJECT_SETTINGS, first.id, new)
        return new

    async def write_copy(app: App, transaction: Transaction) -> None:
        copy = await transaction.get(tables.PROJECT_SETTINGS, app.id) or ProjectSettings()
        if copy.number < settings.number and await transaction.exists(tables.APPS, app.id):
            await transaction.put(tables.PROJECT_SETTINGS, app.id, settings)

    settings = await transact(store, write_first)
    for app in others:
        await transact(store, partial(write_copy, app))
    return settings
