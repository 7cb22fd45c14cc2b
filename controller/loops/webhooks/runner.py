"""Run the queued attempts to deploy in the leader, one at a time for each app and one for its review apps.

The two do not wait for each other, because the author of a pull request decides how long its deploy takes.
An attempt stays pending in the store until it has a result. If the leader or git-receive fails, it is run again.

For a single app, git-receive fetches, builds and deploys the code. For a compose project, it only fetches the code.
The project is then deployed by one change, as for `flynn compose up`, and the attempt follows that change.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from dataclasses import dataclass
from functools import cache, partial
from weakref import WeakValueDictionary

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from controller import tables
from controller.loops.webhooks.observer import AttemptObserver, ChangeAccess, follow_change
from controller.model.apps import App
from controller.model.builds import BuildEvent, BuildOutcome, DeployProgress, NewBuild
from controller.model.ci import Delivery, DeliveryQueue
from controller.model.errors import ApprovalRequired, ChangeCancelled
from controller.model.projects import APPROVAL_DETAIL, Approval, deployed_project, is_source_app
from controller.model.sources import failure_lines
from controller.state.audit.draft import AuditDraft
from controller.state.audit.recorder import AuditRecorder
from controller.state.builds import BuildClient
from controller.state.desired import DesiredState
from controller.state.resources.review import ensure_review_resources
from controller.state.resources.service import ResourceService
from controller.state.review_apps import ReviewApps
from controller.state.store import ControllerStore
from controller.state.webhooks.attempts import (
    AttemptLog,
    DeployAttempts,
    short_reason,
    with_failure,
    with_outcome,
    with_progress,
)
from controller.state.webhooks.queue import next_delivery, start_next
from controller.state.webhooks.service import WebhookService
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import Conflict, NotFound, ServiceError, Unavailable
from hostd import cluster_version
from hostd.tables import SUSPENSIONS
from router.routes import Routes
from router.tables import SETTINGS

log = logging.getLogger(__name__)

ATTEMPTS_MAX = 5
TEAM_DELIVERIES_MAX = 2
"""The limit for a team's apps, and again for its review apps. Each would otherwise get a turn in the build queue."""
RETRY_DELAY_S = 5.0
_REVIEW_SUFFIX = "/review"
"""Follows an app's ID in the work queue's key for its review apps."""


@dataclass
class _ActiveAttempt:
    """An attempt that this leader runs. `delivery` has what it has learned so far, and `deadline` aborts it."""

    app: App
    delivery: Delivery
    log: AttemptLog
    deadline: asyncio.Timeout


class DeliveryRunner:
    """The leader's part of sources and attempts."""

    def __init__(
        self,
        store: ControllerStore,
        webhooks: WebhookService,
        attempts: DeployAttempts,
        *,
        builds: BuildClient,
        changes: ChangeAccess,
        review_apps: ReviewApps,
        resources: ResourceService,
        routes: Routes,
        audit: AuditRecorder,
    ) -> None:
        self._store = store
        self._webhooks = webhooks
        self._attempts = attempts
        self._builds = builds
        self._changes = changes
        self._review_apps = review_apps
        self._resources = resources
        self._routes = routes
        self._audit = audit
        self._team_slots: WeakValueDictionary[tuple[str, bool], asyncio.Semaphore] = WeakValueDictionary()
        self._active: dict[tuple[str, bool], _ActiveAttempt] = {}

    def start(self, supervisor: Supervisor, informers: Informers, desired: DesiredState) -> None:
        """Run the attempts, and add the route for forges after a restore or a change of the domain."""
        sources = informers.of(tables.SOURCES)
        queues = informers.of(tables.WEBHOOK_QUEUES)
        start_forge_loops_once = cache(partial(self._start_forge_loops, supervisor, informers, desired))

        async def ensure_route() -> None:
            if sources.revisions:
                await self._webhooks.ensure_route()

        async def reconcile(key: str) -> None:
            app_id = key.removesuffix(_REVIEW_SUFFIX)
            is_review = key.endswith(_REVIEW_SUFFIX)
            queue = queues.get(app_id) or DeliveryQueue()
            if queue.status_error or any(item.forge for item in queue.deliveries):
                start_forge_loops_once()
            if next_delivery(queue, is_review=is_review):
                await desired.wait_synced()
                await self._run_next(app_id, desired, is_review=is_review)

        def app_changed(app_id: str) -> None:
            for key, is_review in ((app_id, False), (app_id + _REVIEW_SUFFIX, True)):
                if app_id in queues.revisions:
                    work.add(key)
                active = self._active.get((app_id, is_review))
                if active and _must_stop(active.delivery, queues.last_known.get(app_id)):
                    self._active.pop((app_id, is_review)).deadline.reschedule(0)

        route = supervisor.loop("webhook route", ensure_route)
        sources.subscribe(route.wake)
        informers.of(SETTINGS).subscribe(route.wake)
        # A pass lasts as long as a build, so a shared limit would let one team occupy every slot.
        work = supervisor.queue("webhook deliveries", reconcile, concurrency=sys.maxsize)
        queues.subscribe(app_changed)
        desired.subscribe(app_changed)
        AttemptObserver(self._store.raw, self._attempts, self._changes).start(supervisor, informers)

    def _start_forge_loops(self, supervisor: Supervisor, informers: Informers, desired: DesiredState) -> None:
        """Start them with the first delivery that needs them, so that other clusters do not load their code."""
        from controller.loops.webhooks.gate import DeliveryGate
        from controller.loops.webhooks.statuses import CommitStatusReporter
        from controller.state.webhooks.transport import ForgeTransport

        transport = ForgeTransport(self._store.raw)
        DeliveryGate(self._webhooks, self._attempts, transport, desired).start(supervisor, informers)
        CommitStatusReporter(self._store, self._attempts, transport, desired).start(supervisor, informers)

    async def _run_next(self, app_id: str, desired: DesiredState, *, is_review: bool) -> None:
        app = desired.apps.get(app_id)
        owner_id = (app and app.team_id) or app_id
        async with self._team_slots.setdefault((owner_id, is_review), asyncio.Semaphore(TEAM_DELIVERIES_MAX)):
            app = desired.apps.get(app_id)
            if app is None or desired.is_held(app_id):
                return
            await self._webhooks.find(app_id)  # An unreadable source raises here, before an attempt is counted.
            queue = await self._attempts.change_queue(app_id, partial(start_next, is_review=is_review))
            delivery = next_delivery(queue, is_review=is_review)
            if delivery is None:
                return
            async with self._attempts.logging(app_id, delivery.number) as attempt_log:
                result = await self._run(_ActiveAttempt(app, delivery, attempt_log, asyncio.timeout(None)))
            with suppress(NotFound):  # The app has been deleted.
                await self._attempts.update(app_id, delivery.number, partial(_with_result, result))
            if result.is_pending:
                await asyncio.sleep(RETRY_DELAY_S * result.attempt_count)

    async def _run(self, active: _ActiveAttempt) -> Delivery:
        """Return the attempt with its result. It is queued again if a service was unavailable."""
        delivery = active.delivery
        if delivery.attempt_count > ATTEMPTS_MAX:
            return replace(delivery, state="failed", message=f"interrupted {ATTEMPTS_MAX} times; retry it")
        key = (active.app.id, delivery.is_review)
        details = {"delivery": str(delivery.number), "branch": delivery.ref_name}
        audit = AuditDraft(
            actor=f"webhook:{active.app.name}", action=f"webhook_{delivery.action}", app=active.app, details=details
        )
        try:
            async with active.deadline, audit.recorded(self._audit):
                self._active[key] = active
                if _must_stop(delivery, await self._attempts.queue(active.app.id)):
                    raise ChangeCancelled("the deploy was cancelled")
                result = await (self._close if delivery.action == "close" else self._deploy)(active)
                audit.details |= {"commit": result.commit[:12], "result": result.attempt_state}
            return result
        except TimeoutError:
            if not active.deadline.expired():
                raise
            return with_failure(active.delivery, ChangeCancelled("the deploy was cancelled"))
        except ServiceError as error:
            log.info("deploy %d of app %s failed: %s", delivery.number, active.app.id, error.code)
            if isinstance(error, Unavailable) and delivery.attempt_count < ATTEMPTS_MAX:
                return replace(active.delivery, state="queued", message=f"retrying: {short_reason(error)}")
            active.log.add(failure_lines(error))
            return with_failure(active.delivery, error)
        finally:
            self._active.pop(key, None)

    async def _close(self, active: _ActiveAttempt) -> Delivery:
        delivery = active.delivery
        for review in await self._review_apps.list_review_apps(active.app):
            if review.branch == delivery.branch:
                if await self._store.raw.get(SUSPENSIONS.key(review.id)):
                    return replace(delivery, state="skipped", message=f"{review.name} is suspended")
                await self._review_apps.delete(review)
                await self._record_commit(active, review, "")
                return replace(delivery, state="deleted", message=review.name)
        return replace(delivery, state="skipped", message="the branch has no review app")

    async def _deploy(self, active: _ActiveAttempt) -> Delivery:
        app = target = await self._store.app(active.app.id)
        project = deployed_project(app)
        if project and active.delivery.uses_repository and not is_source_app(app):
            # Release 1.1.0 let the admin of one service add this webhook, who may have no rights on the others.
            raise Conflict(
                f"this webhook would deploy only one service of the project {project}",
                hint=f"connect the project: flynn -a {app.name} source remove && flynn -a {app.name} source set URL",
            )
        if active.delivery.action == "review":
            target = await self._review_apps.ensure(app, active.delivery.branch)
            await ensure_review_resources(self._resources, self._store, app, target)
        return await (self._deploy_project if project else self._deploy_app)(active, target)

    async def _deploy_app(self, active: _ActiveAttempt, target: App) -> Delivery:
        new = await self._new_build(active, target)
        try:
            events = self._builds.build(target, new, _requester(active), is_recorded=True)
            outcome = await self._follow_build(active, events)
        except ServiceError:
            # If the failed commit is running, a reset of the branch to the previous commit must not be skipped.
            if (await self._store.app(target.id)).release_id != target.release_id:
                await self._record_commit(active, target, "")
            raise
        await self._record_commit(active, target, outcome.commit)
        return with_outcome(_with_target(active.delivery, target.id), target.name, outcome)

    async def _deploy_project(self, active: _ActiveAttempt, target: App) -> Delivery:
        async def store_change_id(change_id: str) -> None:
            await self._store_progress(active, DeployProgress(change_id=change_id))

        earlier_change_id = active.delivery.attempt.change_id
        if earlier_change_id and await tables.CHANGES.get(self._store.raw, earlier_change_id):
            active.log.add(["Resuming after an interruption"])
        else:
            archive_digest = active.delivery.attempt.archive_digest
            if not archive_digest:
                events = self._builds.fetch(target, await self._new_build(active, target), _requester(active))
                fetched = await self._follow_build(active, events)
                if not fetched.archive_digest:
                    return with_outcome(_with_target(active.delivery, target.id), target.name, fetched)
                archive_digest = fetched.archive_digest
            await self._changes.submit_commit(target, active.delivery, archive_digest, active.log, store_change_id)
        error = await follow_change(self._changes, active.delivery.attempt.change_id, active.log)
        if isinstance(error, ApprovalRequired) and not target.fork:
            approval = msgspec.convert(error.detail[APPROVAL_DETAIL], Approval)
            waiting = active.delivery.with_details(approval=approval, approver=None, change_id="")
            # Release 1.1.0 must be able to read the queue, and has no state for waiting. See `Delivery.needs_approval`.
            return replace(waiting, state="skipped", message=f"waits for approval: {approval.reasons[0]}")
        await self._record_commit(active, target, "" if error else active.delivery.commit)
        if error:
            active.log.add(failure_lines(error))
            return with_failure(active.delivery, error)
        deployed = _with_target(active.delivery, await self._public_app_id(target))
        return replace(deployed, state="deployed", message=target.name if target.fork else deployed_project(target))

    async def _public_app_id(self, target: App) -> str:
        """Return the app of a project's review copy that a reviewer can open, or else the app itself."""
        copies = await self._store.forks_of(target.parent_id) if target.fork else []
        for app in sorted(copies, key=lambda app: app.name):
            if app.fork and app.fork.id == target.id and await self._routes.list(app.id):
                return app.id
        return target.id

    async def _new_build(self, active: _ActiveAttempt, target: App) -> NewBuild:
        delivery = active.delivery
        attempt = delivery.attempt
        new = NewBuild(is_rehearsed=attempt.is_rehearsed or UNSET, discards_files=attempt.discards_files or UNSET)
        if attempt.image_reference:
            return replace(new, image_reference=attempt.image_reference)
        _, git = await self._webhooks.get(active.app.id)
        # After an interruption, a plain delivery takes the latest commit again. A checked or approved one may not.
        follows_branch = attempt.trigger == "webhook" and not delivery.forge and not attempt.approval
        commit = "" if follows_branch else delivery.commit
        new = replace(new, git=replace(git, branch=delivery.ref_name), commit=commit or UNSET)
        if attempt.trigger != "webhook":  # A user who asks for the same commit again may have changed a variable.
            return new
        return replace(new, skip_commit=(await self._attempts.queue(active.app.id)).commits.get(target.id, ""))

    async def _follow_build(self, active: _ActiveAttempt, events: AsyncGenerator[BuildEvent, None]) -> BuildOutcome:
        async with aclosing(events):
            while True:
                event = await anext(events)
                active.log.add(event.lines)
                if event.progress:
                    await self._store_progress(active, event.progress)
                if event.outcome:
                    return event.outcome

    async def _store_progress(self, active: _ActiveAttempt, progress: DeployProgress) -> None:
        if await cluster_version.current(self._store.raw) >= cluster_version.RELEASE_1_2:
            active.delivery = with_progress(active.delivery, progress)
            await self._attempts.update(
                active.app.id, active.delivery.number, partial(with_progress, progress=progress)
            )

    async def _record_commit(self, active: _ActiveAttempt, target: App, commit: str) -> None:
        """Remember the commit that an app runs, so that a repeated delivery for it is skipped."""

        def change(queue: DeliveryQueue) -> DeliveryQueue:
            commits = queue.commits | {target.id: commit}
            return replace(queue, commits={id: value for id, value in commits.items() if value})

        if active.delivery.uses_repository:
            await self._attempts.change_queue(active.app.id, change)


def _must_stop(delivery: Delivery, queue: DeliveryQueue | None) -> bool:
    """Return whether a running attempt has to be aborted, because its app, its source or its user no longer wants it.

    A cancelled attempt that already has a change is not aborted. `AttemptObserver` cancels that change, and the attempt
    ends with the change's real outcome, after its undo.
    """
    if queue is None:
        return True
    stored = next((item for item in queue.deliveries if item.number == delivery.number), None)
    if stored is None or stored.needs_approval:  # The cache is behind the store.
        return False
    return not stored.is_pending or (stored.attempt.is_cancelled and not delivery.attempt.change_id)


def _with_result(result: Delivery, stored: Delivery) -> Delivery:
    """Keep what others have stored meanwhile: the end of an attempt whose source was changed, or a wish to cancel."""
    if not stored.is_pending:
        return stored
    if stored.attempt.is_cancelled and (result.is_pending or result.needs_approval):
        return with_failure(result.with_details(approval=None), ChangeCancelled("the deploy was cancelled"))
    return result


def _with_target(delivery: Delivery, app_id: str) -> Delivery:
    return replace(delivery, forge=replace(delivery.forge, target_id=app_id)) if delivery.forge else delivery


def _requester(active: _ActiveAttempt) -> str:
    return active.delivery.attempt.requester or f"webhook of {active.app.name}"
