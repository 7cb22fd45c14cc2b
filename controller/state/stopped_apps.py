"""Stop the apps that share a database while a rollback switches it, and start them again.

The record of a stopped app is written in the transaction that scales it to zero. Starting it is the same step whether
the switch has happened or not: the release that is current by then gets the saved process counts.
"""

from __future__ import annotations

from msgspec.structs import replace

from controller import tables
from controller.model.apps import App
from controller.model.deployments import NewDeployment
from controller.model.formations import Formation
from controller.model.releases import Release
from controller.model.restore_points import StoppedApp
from controller.state import rollout
from controller.state.deployments import DeploymentStore
from controller.state.store import ControllerStore, require_app, require_lock
from discovery import clock
from discovery.kit.table import Transaction, transact
from router.tables import SLEEP_STATES


async def stop_app(store: ControllerStore, app_id: str, change_id: str) -> None:
    """Scale an app to zero for a change, unless that change has done so. Raises `DeploymentInProgress`."""
    earlier = await tables.STOPPED_APPS.get(store.raw, app_id)
    if earlier and earlier.change_id != change_id:
        await start_app(store, app_id, earlier.change_id)

    async def stop(transaction: Transaction) -> None:
        if await transaction.exists(tables.STOPPED_APPS, app_id):
            return
        await require_lock(transaction, app_id, "")
        app = await require_app(transaction, app_id)
        counts = await current_counts(transaction, app)
        stopped = StoppedApp(change_id=change_id, release_id=app.release_id, processes=counts)
        await transaction.put(tables.STOPPED_APPS, app_id, stopped)
        await _put_formation(transaction, app_id, app.release_id, {})

    await transact(store.raw, stop)


async def start_app(store: ControllerStore, app_id: str, change_id: str) -> None:
    """Start an app again, if this change has stopped it. Raises `DeploymentInProgress`."""

    async def start(transaction: Transaction) -> None:
        stopped = await transaction.get(tables.STOPPED_APPS, app_id)
        app = await transaction.get(tables.APPS, app_id)
        if stopped is None or stopped.change_id != change_id or app is None:
            return
        await require_lock(transaction, app_id, "")
        app_when_stopped = replace(app, release_id=stopped.release_id)
        # Scaling takes no lock, so a user may have scaled the app while it was stopped. Those counts take precedence.
        counts = stopped.processes | await current_counts(transaction, app_when_stopped)
        counts |= await current_counts(transaction, app)
        if app.release_id == stopped.release_id:
            await _put_formation(transaction, app_id, app.release_id, counts)
        else:
            release = await store.release(app_id, app.release_id)
            await replace_release(store, transaction, app_when_stopped, release, counts)
        transaction.delete(tables.STOPPED_APPS, app_id)

    await transact(store.raw, start)


async def current_counts(transaction: Transaction, app: App) -> dict[str, int]:
    """Return the process counts of an app's release, and commit only if they are unchanged."""
    formation = await transaction.get(tables.FORMATIONS, f"{app.id}/{app.release_id}")
    return formation.processes if formation else {}


async def replace_release(
    store: ControllerStore, transaction: Transaction, app: App, release: Release, counts: dict[str, int]
) -> None:
    """Make a release current with these process counts, and end all jobs of the app's previous one at once."""
    now_s = clock.now_s()
    old_formation = Formation(app_id=app.id, release_id=app.release_id, processes=counts)
    new = NewDeployment(release_id=release.id)
    deployment = rollout.plan(app, release, [old_formation], new, id=release.id, now_s=now_s)
    # A finished deployment makes its release current, and removes the old formation.
    finished = replace(deployment, status="complete", finished_at=now_s)
    await DeploymentStore(store).record(transaction, app, finished, guards=())
    await _put_formation(transaction, app.id, release.id, finished.processes)
    transaction.delete(SLEEP_STATES, app.id)


async def _put_formation(transaction: Transaction, app_id: str, release_id: str, counts: dict[str, int]) -> None:
    formation = Formation(app_id=app_id, release_id=release_id, processes=counts, updated_at=clock.now_s())
    await transaction.put(tables.FORMATIONS, f"{app_id}/{release_id}", formation)
