"""Store the reports of rehearsals, and enforce the rule that requires them."""

from __future__ import annotations

from controller import tables
from controller.model.apps import App
from controller.model.errors import RehearsalRequired, ReleaseNotFound
from controller.model.projects import deployed_project, is_source_app
from controller.model.rehearsals import RehearsalReport, RehearsalRule
from controller.model.releases import NewRelease, Release
from controller.state.projects import project_members
from controller.state.store import ControllerStore, event_put, outcome_put
from discovery.kit.table import Transaction, transact


def code_ids(release: NewRelease) -> set[str]:
    """Return the artifacts that hold a release's code. The stack below a slug is updated by the platform."""
    return set(release.all_artifact_ids).difference(release.artifact_ids[:-1])


async def needs_rehearsal(store: ControllerStore, app: App, release: NewRelease) -> bool:
    """Return whether the app's rule forbids deploying a release until it has passed a rehearsal.

    A report covers every release with the same code, because a deploy copies its release if a setting has changed.
    """
    rule = await tables.REHEARSAL_RULES.get(store.raw, app.id)
    if rule is None:
        return False
    history = await store.history(app.id, skips_unreadable=True)
    deployed = [item for item in history if item.id == app.release_id or item.outcome == "served"]
    if not await store.is_deployed(app) and not any(item.artifact_ids for item in deployed):
        return False  # A first deploy has nothing to fork.
    reports = (await tables.REHEARSALS.list(store.raw, f"{app.id}/")).readable.values()
    passed_ids = {item.release_id for item in reports if not item.error and item.longest_lock_s <= rule.max_lock_s}
    rehearsed = [item for item in history if item.id in passed_ids]
    return not any(code_ids(release) <= code_ids(item) for item in (*deployed, *rehearsed))


async def project_rule(store: ControllerStore, app: App) -> RehearsalRule | None:
    """Return the rule of the source app of an app's project. It covers all services, including later ones."""
    if not deployed_project(app):
        return None
    holder = (await project_members(store, app))[0]
    return await tables.REHEARSAL_RULES.get(store.raw, holder.id) if is_source_app(holder) else None


async def check_rehearsed(store: ControllerStore, app: App, release: Release) -> None:
    """Raise `RehearsalRequired` if a release may neither run its release command nor become current."""
    if await needs_rehearsal(store, app, release):
        raise RehearsalRequired(
            f"{app.name} requires a rehearsal of new code, and v{release.number} has not passed one",
            hint=f"run `flynn -a {app.name} rehearsal run v{release.number}`, or deploy the code again",
        )


async def store_report(store: ControllerStore, app_id: str, report: RehearsalReport) -> None:
    """Store a report with its release, which counts as failed if the rehearsal has. Raises `ReleaseNotFound`."""
    name = f"{app_id}/{report.release_id}"

    async def write(transaction: Transaction) -> None:
        if not await transaction.exists(tables.RELEASES, name):
            raise ReleaseNotFound(f"v{report.release_number} was removed during its rehearsal", hint="deploy again")
        await transaction.put(tables.REHEARSALS, name, report)
        if report.error:
            transaction.add(outcome_put(app_id, report.release_id, "its rehearsal failed"))
        transaction.add(event_put("rehearsal", app_id, report.release_id, {"number": report.release_number}))

    await transact(store.raw, write)
