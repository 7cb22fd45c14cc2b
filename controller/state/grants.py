"""Check, add and withdraw the grants of apps (`controller.model.grants`).

The API refuses a release that lacks a grant, the scheduler starts none of its jobs, and `controller.loops.grants` ends
those that run. No function here checks the rights of a caller.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import suppress
from functools import partial

from msgspec import UNSET
from msgspec.structs import replace

from controller import tables
from controller.model.apps import App, is_system
from controller.model.errors import AppNotFound, BudgetExceeded, GrantMissing, ReleaseNotFound
from controller.model.grants import GRANTS_MAX, grant_kind, needed_grants
from controller.model.releases import Release
from controller.state.store import ControllerStore, event_put, require_app
from discovery.kit.table import Transaction, transact

_NAMED_GRANTS_MAX = 10


async def held_grants(store: ControllerStore, app: App) -> set[str]:
    """Return an app's grants. An app of release 1.0.0 has those of the release that it runs or is deploying."""
    if app.grants is not UNSET:
        return set(app.grants)
    deployment_id = await tables.DEPLOYMENT_LOCKS.get(store.raw, app.id)
    deployment = await tables.DEPLOYMENTS.get(store.raw, deployment_id) if deployment_id else None
    names: set[str] = set()
    for release_id in filter(None, [app.release_id, deployment.new_release_id if deployment else ""]):
        with suppress(ReleaseNotFound):
            names |= needed_grants(await store.release(app.id, release_id))
    return names


async def check_held(store: ControllerStore, app: App, needed: Collection[str]) -> None:
    """Raise `GrantMissing` unless an app has these grants. A system app needs none."""
    if needed and not is_system(app) and (missing := sorted({*needed} - await held_grants(store, app))):
        first, names = missing[0], " ".join(missing[:_NAMED_GRANTS_MAX])
        raise GrantMissing(
            f"the {grant_kind(first)} {first} is not granted to {app.name}",
            hint=f"run `flynn -a {app.name} grant add {names}`, or pass --grant NAME to a command that shows a plan",
        )


async def check_release(store: ControllerStore, app: App, release: Release) -> None:
    """Raise `GrantMissing` unless a release may become current and start jobs."""
    await check_held(store, app, needed_grants(release))


async def edit_grants(
    store: ControllerStore, app: App, *, added: Iterable[str] = (), removed: Iterable[str] = ()
) -> None:
    """Add and withdraw grants. A withdrawal also applies to the app's forks. Raises `BudgetExceeded`."""
    await transact(store.raw, partial(_edit, store, app.id, {*added}, {*removed}))
    for fork in await store.forks_of(app.id) if removed else ():
        with suppress(AppNotFound):
            await transact(store.raw, partial(_edit, store, fork.id, set(), {*removed}))


async def withdraw_from_team(store: ControllerStore, team_id: str, names: Collection[str]) -> None:
    """Withdraw grants from all apps of a team. The deleted ones are included, because they can be restored."""

    async def withdraw(app_id: str, transaction: Transaction) -> None:
        if deleted := await transaction.get(tables.TRASH, app_id):
            kept = tuple(sorted(await held_grants(store, deleted.app) - {*names}))
            await transaction.put(tables.TRASH, app_id, replace(deleted, app=replace(deleted.app, grants=kept)))
        elif await transaction.exists(tables.APPS, app_id):
            await _edit(store, app_id, set(), {*names}, transaction)

    for app in (*await store.apps(), *(deleted.app for deleted in await store.trashed_apps())):
        if (app.team_id or "") == team_id and {*names} & await held_grants(store, app):
            await transact(store.raw, partial(withdraw, app.id))


async def _edit(
    store: ControllerStore, app_id: str, added: set[str], removed: set[str], transaction: Transaction
) -> None:
    app = await require_app(transaction, app_id)
    names = tuple(sorted((await held_grants(store, app) | added) - removed))
    if added and len(names) > GRANTS_MAX:
        raise BudgetExceeded(f"{app.name} can have at most {GRANTS_MAX} grants", hint="withdraw unused ones")
    if names != app.grants:
        await transaction.put(tables.APPS, app.id, replace(app, grants=names))
        transaction.add(event_put("app", app.id, app.id, replace(app, grants=names)))
