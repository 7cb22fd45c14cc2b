"""Store the sources of apps, and accept their webhooks' deliveries. One is acknowledged before its build.

Forges post to `gitreceive.DOMAIN`, which is routed to the controller. The controller's own name always has the
certificate that clients pin, whereas this one gets a certificate like any app's name, and no app can claim it.
"""

from __future__ import annotations

import asyncio
import re
import secrets
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from weakref import WeakValueDictionary

from msgspec import UNSET
from msgspec.structs import replace

from controller import tables
from controller.model.apps import REVIEW_TEMPLATE_META_KEY, App
from controller.model.builds import GitBranch, check_git_branch
from controller.model.ci import (
    CHECKS_TIMEOUT_MAX_S,
    Delivery,
    ForgeProgress,
    StoredSource,
    WebhookOptions,
)
from controller.model.errors import WebhookNotFound
from controller.model.routes import NewRoute
from controller.state import validation
from controller.state.provisioning import AppProvisioner
from controller.state.store import ControllerStore, event_put
from controller.state.webhooks import forges
from controller.state.webhooks.attempts import DeployAttempts, with_end_times
from controller.state.webhooks.queue import enqueue, without_source
from discovery import clock
from discovery.errors import RecordUnreadable
from discovery.kit.table import Transaction, transact
from discovery.types import Delete
from discovery.wire.errors import Conflict, DeadlineExceeded, Invalid
from router.errors import RouteExists
from router.routes import Routes
from router.tables import ROUTES
from router.types import Route

ROUTE_APP = "gitreceive"
CONCURRENT_REQUESTS_MAX = 4
"""The limit for each webhook. A body must be read into memory before its signature can be checked."""
BODY_TIMEOUT_S = 8.0


def _not_found() -> WebhookNotFound:
    return WebhookNotFound("the app has no webhook", hint="to connect a repository: flynn source set URL")


class WebhookService:
    """The sources of all apps, at most one for each. Every source that is a repository has a webhook."""

    def __init__(
        self, store: ControllerStore, routes: Routes, provisioner: AppProvisioner, attempts: DeployAttempts
    ) -> None:
        self._store = store
        self._routes = routes
        self._provisioner = provisioner
        self._attempts = attempts
        self._request_slots: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    async def find(self, app_id: str) -> StoredSource | None:
        return await tables.SOURCES.get(self._store.raw, app_id)

    async def get(self, app_id: str) -> tuple[StoredSource, GitBranch]:
        """Return an app's source and its branch. Raises `WebhookNotFound` unless the source is a repository."""
        source = await self.find(app_id)
        if source is None or source.git is None:
            raise _not_found()
        return source, source.git

    async def put(self, app: App, source: StoredSource) -> None:
        """Store a source that `check_source` has accepted."""
        if source.git:
            await self.ensure_route()

        async def put(transaction: Transaction) -> None:
            if not await transaction.exists(tables.APPS, app.id):
                raise Conflict(f"{app.name} was modified concurrently", hint="try again")
            old = await transaction.get(tables.SOURCES, app.id)
            await transaction.put(tables.SOURCES, app.id, source)
            transaction.add(event_put("webhook", app.id, app.id))
            if old and _origin_of_code(old) != _origin_of_code(source):
                await _detach_attempts(transaction, app.id)

        await transact(self._store.raw, put)

    async def remove(self, app: App) -> None:
        """Remove a source, even an unreadable one, and stop the attempts that use it. Raises `WebhookNotFound`."""

        async def remove(transaction: Transaction) -> None:
            if not await transaction.exists(tables.SOURCES, app.id):
                raise _not_found()
            transaction.delete(tables.SOURCES, app.id)
            transaction.add(event_put("webhook_deleted", app.id, app.id))
            await _detach_attempts(transaction, app.id)

        await transact(self._store.raw, remove)

    async def ensure_route(self) -> Route:
        """Return the route for forges under the cluster's current domain, and add it if necessary."""
        owner, settings = await self._store.app(ROUTE_APP), await self._provisioner.edge_settings()
        new = NewRoute(domain=f"{ROUTE_APP}.{settings.domain}", path="/webhooks/", service="controller")
        if all(route.domain != new.domain for route in await self._routes.list(owner.id)):
            with suppress(RouteExists):  # Another request may have just added it.
                return await self._routes.add(validation.build_route(new, owner, clock.now_s()), is_default=True)
        for route in await self._routes.list(owner.id):
            if route.domain == new.domain:
                return route
        (await ROUTES.list(self._store.raw, f"http/{new.domain}/")).complete()  # The route itself may be unreadable.
        raise Conflict(f"webhooks need the name {new.domain}, which an app uses", hint="remove that app's route")

    async def receive(
        self,
        app_id: str,
        headers: Mapping[str, str],
        read_body: Callable[[], Awaitable[bytes]],
        charge: Callable[[int], None],
    ) -> Delivery:
        """Authenticate a request and queue it. Nothing is written if this raises `Unauthorized` or `Invalid`.

        `charge` gets the size of an authentic body before it is parsed, and may raise an error.
        """
        source, git = await self.get(app_id)
        slots = self._request_slots.setdefault(app_id, asyncio.Semaphore(CONCURRENT_REQUESTS_MAX))
        try:
            async with asyncio.timeout(BODY_TIMEOUT_S), slots:
                body = await read_body()
        except TimeoutError as error:
            raise DeadlineExceeded(f"the request body was not received within {BODY_TIMEOUT_S:g} s") from error
        forges.authenticate(headers, body, source.secret)
        charge(len(body))
        # Some forges test a new hook by sending a push of the latest commit. The first deploy already has that commit,
        # so the hook's first request must not deploy it again. A later push of the same commit is a real one.
        deployed_commit = ""
        if source.hook and not source.hook.is_confirmed:
            deployed_commit = source.hook.deployed_commit
            await tables.SOURCES.update(self._store.raw, app_id, _with_confirmed_hook)
        delivery, pull = forges.interpret(headers, body, git, _tag_pattern(source), deployed_commit)
        delivery = replace(delivery, received_at=clock.now_s())
        if source.options and delivery.action in ("deploy", "review"):
            delivery = replace(delivery, forge=ForgeProgress())
        app = await self._store.app(app_id)
        if delivery.action == "review" and REVIEW_TEMPLATE_META_KEY not in app.meta:
            message = f"review apps are disabled: flynn -a {app.name} review enable"
            delivery = replace(delivery, state="ignored", message=message)
        queue = await self._attempts.change_queue(app_id, lambda queue: enqueue(queue, delivery, pull))
        return queue.deliveries[-1]


def new_secret() -> str:
    return secrets.token_hex(32)


def latest_code(source: StoredSource) -> Delivery:
    """Return an attempt that deploys the latest version of a source, on the same conditions as a push to its forge."""
    if source.git is None:
        return Delivery(event="deploy", action="deploy").with_details(image_reference=source.image_reference)
    branch = _tag_pattern(source) or source.git.branch
    return Delivery(event="deploy", action="deploy", branch=branch, forge=ForgeProgress() if source.options else UNSET)


def check_source(source: StoredSource) -> None:
    """Raise `Invalid` unless a source can be stored."""
    if bool(source.git) == bool(source.image_reference):
        raise Invalid("a source is either a repository or an image", hint="pass a URL, or --image")
    if source.git:
        check_git_branch(source.git)
        _check_options(source.options or WebhookOptions(), source.git)
    elif source.options:
        raise Invalid("an image has no forge, checks or tags to follow", hint="omit those options")


async def _detach_attempts(transaction: Transaction, app_id: str) -> None:
    try:
        if queue := await transaction.get(tables.WEBHOOK_QUEUES, app_id):
            await transaction.put(tables.WEBHOOK_QUEUES, app_id, with_end_times(without_source(queue), queue))
    except RecordUnreadable:  # Removing the source is the way to get rid of such a record.
        transaction.delete(tables.WEBHOOK_QUEUES, app_id)
        transaction.add(Delete(tables.WEBHOOK_OUTPUTS.key(f"{app_id}/"), is_prefix=True))


def _with_confirmed_hook(source: StoredSource | None) -> StoredSource | None:
    if source is None or not source.hook:
        return source
    return replace(source, hook=replace(source.hook, is_confirmed=True))


def _origin_of_code(source: StoredSource) -> tuple[str, ...]:
    return (source.git.url, source.git.branch, _tag_pattern(source)) if source.git else ()


def _tag_pattern(source: StoredSource) -> str:
    return source.options.tag_pattern if source.options else ""


def _check_options(options: WebhookOptions, git: GitBranch) -> None:
    if options.checks_timeout_s and not options.forge:
        raise Invalid("waiting for checks needs the forge's API", hint="add --forge and --token-stdin")
    if options.checks_timeout_s > CHECKS_TIMEOUT_MAX_S:
        raise Invalid("the wait for checks is too long", hint=f"use at most {CHECKS_TIMEOUT_MAX_S // 3600}h")
    if options.forge and not git.token:
        raise Invalid("commit statuses need a token that may write them", hint="add --token-stdin")
    if not re.fullmatch(r"(?!refs/)[\w.@+/*?!\[\]-]{0,100}", options.tag_pattern, re.ASCII):
        raise Invalid(f"invalid tag pattern {options.tag_pattern[:100]!r}", hint="use a shell pattern, such as 'v*'")
