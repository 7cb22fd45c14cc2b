"""Report the state of deliveries to the forge as commit statuses.

This loop only follows the stored deliveries, so a forge that is down delays no deploy. A status can be public, and
therefore never quotes a build's output or error.
"""

from __future__ import annotations

import sys
from functools import partial

from msgspec import UNSET
from msgspec.structs import replace

from controller import tables
from controller.model.apps import App
from controller.model.ci import Delivery, DeliveryQueue, WebhookOptions
from controller.model.errors import ForgeError
from controller.state import domains
from controller.state.dashboard import dashboard_origins
from controller.state.desired import DesiredState
from controller.state.store import ControllerStore
from controller.state.webhooks.attempts import DeployAttempts
from controller.state.webhooks.forge_client import CommitState, ForgeClient
from controller.state.webhooks.transport import ForgeTransport
from discovery import clock
from discovery.kit.backoff import Backoff
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from hostd.client import NodeRecords
from router.routes import Routes
from router.settings import read_settings

RETRY_BACKOFF = Backoff(min_s=5.0, max_s=300.0)
DELIVERY_AGE_MAX_S = 86400
"""The status of an older delivery is abandoned. Its commit may no longer exist."""


def status_of(app: App, delivery: Delivery) -> tuple[CommitState, str]:
    """Return the state and the description of a delivery's status."""
    if delivery.is_pending:
        return "pending", "The deploy is waiting or running"
    if delivery.needs_approval:
        return "pending", f"Waiting for approval: flynn -a {app.name} deploys approve {delivery.number}"
    if delivery.state == "failed":
        return "failure", f"Failed. See: flynn -a {app.name} deploys log {delivery.number}"
    if delivery.attempt_state == "cancelled":
        return "canceled", "Not deployed: cancelled"
    if delivery.state in ("deployed", "released"):
        return "success", f"{delivery.state.capitalize()}: {delivery.message}"
    if delivery.forge and delivery.forge.target_id:
        return "success", "This commit was deployed earlier"
    return "canceled", "Not deployed: superseded by a newer event"


def _reportable(queue: DeliveryQueue) -> list[Delivery]:
    """Return the last delivery of each commit to the app and to a review app, newest first."""
    latest = {(item.action, item.commit): item for item in queue.deliveries if item.forge and item.commit}
    recent = [item for item in latest.values() if clock.now_s() - item.received_at < DELIVERY_AGE_MAX_S]
    return sorted(recent, key=lambda item: -item.number)


class CommitStatusReporter:
    """Posts statuses during one leader term. After a failover, a status may be posted twice."""

    def __init__(
        self, store: ControllerStore, attempts: DeployAttempts, transport: ForgeTransport, desired: DesiredState
    ) -> None:
        self._store = store
        self._attempts = attempts
        self._transport = transport
        self._desired = desired
        self._failure_counts: dict[str, int] = {}

    def start(self, supervisor: Supervisor, informers: Informers) -> None:
        work = supervisor.queue("commit statuses", self._reconcile, concurrency=sys.maxsize)
        self._queues = informers.of(tables.WEBHOOK_QUEUES)
        self._queues.subscribe(work.add)
        informers.of(tables.SOURCES).subscribe(work.add)
        self._desired.subscribe(lambda app_id: work.add(app_id) if app_id in self._queues.revisions else None)

    async def _reconcile(self, app_id: str) -> float | None:
        failure_count = self._failure_counts.pop(app_id, 0)
        cached = self._queues.get(app_id) or DeliveryQueue()
        if not cached.status_error and not _reportable(cached):
            return None
        await self._desired.wait_synced()
        if self._desired.is_held(app_id) or (app := self._desired.apps.get(app_id)) is None:
            return None
        source = await tables.SOURCES.get(self._store.raw, app_id)
        if source is None or source.git is None:
            return None
        queue = await self._attempts.queue(app_id)
        forge = (source.options or WebhookOptions()).forge
        client = ForgeClient(partial(self._transport.send, app), source.git, forge)
        posted, error = await self._post(client, app, queue) if forge else ((), "")
        if error and queue.status_error and failure_count % 2:
            error = queue.status_error  # Each write causes a pass, so errors that alternate would defeat the backoff.
        await self._attempts.change_queue(
            app_id, lambda latest: replace(latest, posted_statuses=posted or UNSET, status_error=error or UNSET)
        )
        if not error:
            return None
        self._failure_counts[app_id] = failure_count + 1
        return RETRY_BACKOFF.delay_s(failure_count + 1)

    async def _post(self, client: ForgeClient, app: App, queue: DeliveryQueue) -> tuple[tuple[str, ...], str]:
        """Post the statuses that the forge lacks. Return the new `posted_statuses`, and the last error."""
        posted, message, is_reachable = [], "", True
        for delivery in _reportable(queue):
            state, description = status_of(app, delivery)
            key = f"{delivery.number} {delivery.commit} {state}" + (" approval" if delivery.needs_approval else "")
            if key in (queue.posted_statuses or ()):
                posted.append(key)
            elif is_reachable:
                name = f"{app.name}/review" if delivery.action == "review" else app.name
                try:
                    await client.set_status(delivery.commit, name, state, description, await self._link(app, delivery))
                    posted.append(key)
                except ForgeError as error:
                    message, is_reachable = str(error), error.status in (400, 404, 422)  # These can concern one commit.
        return tuple(posted), message

    async def _link(self, app: App, delivery: Delivery) -> str:
        """Return the attempt's page in the dashboard, if there is one. A review app that is up is linked directly."""
        store = self._store.raw
        if delivery.is_review and delivery.forge and delivery.forge.target_id:
            nodes, routes = await NodeRecords(store).list(), await Routes(store).list(delivery.forge.target_id)
            settings = domains.with_aliases(await read_settings(store), nodes)
            for url in await domains.route_urls(store, routes, settings, domains.choose_address(nodes, ())):
                if not url.is_wildcard:
                    return url.url
        origins = await dashboard_origins(self._store)
        return next((f"{origin}/apps/{app.name}/attempts/{delivery.number}" for origin in origins), "")
