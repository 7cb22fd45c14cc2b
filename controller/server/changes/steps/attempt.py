"""List a change that deploys new code among the attempts of its app or project."""

from __future__ import annotations

from contextlib import suppress

from controller.model.apps import App
from controller.model.ci import AttemptDetails, Delivery
from controller.model.projects import deployed_project
from controller.server.changes.engine.run import ChangeRun
from controller.state.projects import project_members
from controller.state.webhooks.attempts import DeployAttempts
from discovery.wire.errors import Unavailable
from hostd import cluster_version


async def record_attempt(run: ChangeRun, app: App, image_reference: str = "") -> None:
    """Add the change's attempt, unless an earlier leader has. The leader then copies its output and its outcome."""
    store = run.api.store
    if await cluster_version.current(store.raw) < cluster_version.RELEASE_1_2:
        return
    holder = (await project_members(store, app))[0] if deployed_project(app) else app
    attempts = DeployAttempts(store.raw)
    if any(item.attempt.change_id == run.change.id for item in (await attempts.queue(holder.id)).deliveries):
        return
    details = AttemptDetails(
        trigger="deploy",
        requester=run.change.actor,
        runs_in="change",
        image_reference=image_reference,
        change_id=run.change.id,
    )
    with suppress(Unavailable):  # A full list of pending attempts is no reason to fail this one.
        await attempts.add(holder.id, Delivery(event="deploy", action="deploy", state="running", details=details))
