"""Run queued webhook deliveries in the leader, one at a time for each app and one for its review apps.

The two do not wait for each other, because the author of a pull request decides how long its deploy takes.
A delivery stays pending in the store until it has a result. If the leader or git-receive fails, it is run again.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from contextlib import aclosing, suppress
from functools import cache, partial
from weakref import WeakValueDictionary

from msgspec import UNSET
from msgspec.structs import replace

from controller import tables
from controller.model.apps import App
from controller.model.builds import BuildOutcome, NewBuild
from controller.model.ci import Delivery, DeliveryQueue
from controller.model.masking import shorten_output
from controller.state.audit.draft import AuditDraft
from controller.state.audit.recorder import AuditRecorder
from controller.state.builds import BuildClient
from controller.state.desired import DesiredState
from controller.state.resources.review import ensure_review_resources
from controller.state.resources.service import ResourceService
from controller.state.review_apps import ReviewApps
from controller.state.store import ControllerStore
from controller.state.webhooks.queue import next_delivery, start_next, with_delivery
from controller.state.webhooks.service import WebhookService
from discovery import clock
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import ServiceError, Unavailable
from hostd.tables import SUSPENSIONS
from router.routes import Routes
from router.tables import SETTINGS

_REASON_CHARS_MAX = 300
log = logging.getLogger(__name__)

ATTEMPTS_MAX = 5
TEAM_DELIVERIES_MAX = 2
"""The limit for a team's apps, and again for its review apps. Each would otherwise get a turn in the build queue."""
RETRY_DELAY_S = 5.0
OUTPUT_CHARS_MAX = 16_000
SAVE_INTERVAL_S = 10.0
_REVIEW_SUFFIX = "/review"
"""Follows an app's ID in the work queue's key for its review apps."""


class DeliveryRunner:
    """The leader's part of webhooks."""

    def __init__(
        self,
        store: ControllerStore,
        webhooks: WebhookService,
        *,
        builds: BuildClient,
        review_apps: ReviewApps,
        resources: ResourceService,
        routes: Routes,
        audit: AuditRecorder,
    ) -> None:
        self._store = store
        self._webhooks = webhooks
        self._builds = builds
        self._review_apps = review_apps
        self._resources = resources
        self._routes = routes
        self._audit = audit
        self._team_slots: WeakValueDictionary[tuple[str, bool], asyncio.Semaphore] = WeakValueDictionary()
        self._running: dict[tuple[str, bool], asyncio.Timeout] = {}

    def start(self, supervisor: Supervisor, informers: Informers, desired: DesiredState) -> None:
        """Run the deliveries, and add the route after a restore or a change of the domain."""
        webhooks, queues = informers.of(tables.WEBHOOKS), informers.of(tables.WEBHOOK_QUEUES)
        start_forge_loops_once = cache(partial(self._start_forge_loops, supervisor, informers, desired))

        async def ensure_route() -> None:
            if webhooks.revisions:
                await self._webhooks.ensure_route()

        async def reconcile(key: str) -> None:
            start_forge_loops_once()
            app_id, is_review = key.removesuffix(_REVIEW_SUFFIX), key.endswith(_REVIEW_SUFFIX)
            if next_delivery(queues.get(app_id) or DeliveryQueue(), is_review=is_review):
                await desired.wait_synced()
                await self._run_next(app_id, desired, is_review=is_review)

        def app_changed(app_id: str) -> None:
            for key, is_review in ((app_id, False), (app_id + _REVIEW_SUFFIX, True)):
                if app_id in queues.revisions:
                    work.add(key)
                elif deadline := self._running.pop((app_id, is_review), None):
                    deadline.reschedule(0)  # Removing the webhook cancels its deliveries.

        route = supervisor.loop("webhook route", ensure_route)
        webhooks.subscribe(route.wake)
        informers.of(SETTINGS).subscribe(route.wake)
        # A pass lasts as long as a build, so a shared limit would let one team occupy every slot.
        work = supervisor.queue("webhook deliveries", reconcile, concurrency=sys.maxsize)
        queues.subscribe(app_changed)
        desired.subscribe(app_changed)

    def _start_forge_loops(self, supervisor: Supervisor, informers: Informers, desired: DesiredState) -> None:
        """Start them with the first delivery, so that a cluster without webhooks does not load their code."""
        from controller.loops.webhooks.gate import DeliveryGate
        from controller.loops.webhooks.statuses import CommitStatusReporter
        from controller.loops.webhooks.transport import ForgeTransport

        transport = ForgeTransport(self._store.raw)
        DeliveryGate(self._webhooks, transport, desired).start(supervisor, informers)
        CommitStatusReporter(self._store, self._webhooks, transport, desired).start(supervisor, informers)

    async def _run_next(self, app_id: str, desired: DesiredState, *, is_review: bool) -> None:
        app = desired.apps.get(app_id)
        owner_id = (app and app.team_id) or app_id
        slots = self._team_slots.setdefault((owner_id, is_review), asyncio.Semaphore(TEAM_DELIVERIES_MAX))
        deadline = self._running[app_id, is_review] = asyncio.timeout(None)
        try:
            async with deadline, slots:
                # An unreadable webhook raises here, before an attempt is counted.
                if desired.is_held(app_id) or not await tables.WEBHOOKS.get(self._store.raw, app_id):
                    return
                queue = await self._webhooks.change_queue(app_id, partial(start_next, is_review=is_review))
                if delivery := next_delivery(queue, is_review=is_review):
                    result = await self._attempt(app_id, delivery)
                    await self._webhooks.change_queue(app_id, partial(with_delivery, delivery=result))
                    if result.is_pending:
                        await asyncio.sleep(RETRY_DELAY_S * result.attempt_count)
        except TimeoutError:
            if not deadline.expired():
                raise
        finally:
            self._running.pop((app_id, is_review), None)

    async def _attempt(self, app_id: str, delivery: Delivery) -> Delivery:
        """Return the delivery with its result. It is queued again if a service was unavailable."""
        if delivery.attempt_count > ATTEMPTS_MAX:
            return replace(delivery, state="failed", message=f"interrupted {ATTEMPTS_MAX} times; redeliver it")
        try:
            app = await self._store.app(app_id)
            details = {"delivery": str(delivery.number), "branch": delivery.ref_name}
            audit = AuditDraft(
                actor=f"webhook:{app.name}", action=f"webhook_{delivery.action}", app=app, details=details
            )
            async with audit.recorded(self._audit):
                result = await (self._close if delivery.action == "close" else self._deploy)(app, delivery)
                audit.details |= {"commit": result.commit[:12], "result": result.state}
            return result
        except ServiceError as error:
            log.info("webhook delivery %d of app %s failed: %s", delivery.number, app_id, error.code)
            reason = shorten_output(" ".join(error.reason.split()), _REASON_CHARS_MAX)
            if isinstance(error, Unavailable) and delivery.attempt_count < ATTEMPTS_MAX:
                return replace(delivery, state="queued", message=f"retrying: {reason}")
            message = f"{error.message[:2000]}\n{error.hint[:500]}".strip()
            return replace(delivery, state="failed", message=message, reason=reason)

    async def _close(self, app: App, delivery: Delivery) -> Delivery:
        for review in await self._review_apps.list_review_apps(app):
            if review.branch == delivery.branch:
                if await self._store.raw.get(SUSPENSIONS.key(review.id)):
                    return replace(delivery, state="skipped", message=f"{review.name} is suspended")
                await self._store.delete_app(review)
                await self._routes.remove_owned(review.id)
                await self._record_commit(app, review, "")
                return replace(delivery, state="deleted", message=review.name)
        return replace(delivery, state="skipped", message="the branch has no review app")

    async def _deploy(self, app: App, delivery: Delivery) -> Delivery:
        target = app
        if delivery.action == "review":
            target = await self._review_apps.ensure(app, delivery.branch)
            await ensure_review_resources(self._resources, self._store, app, target)
        git = replace((await self._webhooks.get(app.id)).git, branch=delivery.ref_name)
        deployed_commit = (await self._webhooks.queue(app.id)).commits.get(target.id, "")
        new = NewBuild(git=git, commit=delivery.commit or UNSET, skip_commit=deployed_commit)
        try:
            outcome = await self._build(app, target, new, delivery.number)
        except ServiceError:
            # If the failed commit is running, a reset of the branch to the previous commit must not be skipped.
            if (await self._store.app(target.id)).release_id != target.release_id:
                await self._record_commit(app, target, "")
            raise
        await self._record_commit(app, target, outcome.commit)
        if delivery.forge:
            delivery = replace(delivery, forge=replace(delivery.forge, target_id=target.id))
        if not outcome.release_number:
            source = "the highest tag" if delivery.forge and delivery.forge.tag else "the branch"
            return replace(delivery, state="skipped", commit=outcome.commit, message=f"{source} has no new commit")
        message = f"{target.name} v{outcome.release_number}"
        if not outcome.is_running:
            return replace(delivery, state="released", commit=outcome.commit, message=f"{message} is not serving")
        return replace(delivery, state="deployed", commit=outcome.commit, message=message)

    async def _build(self, app: App, target: App, new: NewBuild, number: int) -> BuildOutcome:
        """Run a build, and store the end of its output periodically and when it has ended."""
        output, saved_output, next_save_s = "", "", 0.0
        try:
            async with aclosing(self._builds.build(target, new, f"webhook of {app.name}")) as events:
                while (event := await anext(events)).outcome is None:
                    output += "".join(f"{line}\n" for line in event.lines)
                    if event.lines and len(output) > OUTPUT_CHARS_MAX:
                        output = "[earlier output omitted]\n" + output[-OUTPUT_CHARS_MAX:].partition("\n")[2]
                    if output != saved_output and clock.monotonic_s() > next_save_s:
                        saved_output, next_save_s = output, clock.monotonic_s() + SAVE_INTERVAL_S
                        with suppress(Unavailable):
                            await self._webhooks.save_output(app.id, number, output)
        except ServiceError:
            await self._webhooks.save_output(app.id, number, output)
            raise
        await self._webhooks.save_output(app.id, number, output)
        return event.outcome

    async def _record_commit(self, app: App, target: App, commit: str) -> None:
        def change(queue: DeliveryQueue) -> DeliveryQueue:
            commits = queue.commits | {target.id: commit}
            return replace(queue, commits={id: value for id, value in commits.items() if value})

        await self._webhooks.change_queue(app.id, change)
