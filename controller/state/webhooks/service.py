"""Store webhooks and accept their deliveries. A delivery is acknowledged once it is in the store, before its build.

Forges post to `gitreceive.DOMAIN`, which is routed to the controller. The controller's own name always has the
certificate that clients pin, whereas this one gets a certificate like any app's name, and no app can claim it.
"""

from __future__ import annotations

import asyncio
import re
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from weakref import WeakValueDictionary

from msgspec.structs import replace

from controller import tables
from controller.model.apps import REVIEW_TEMPLATE_META_KEY, App
from controller.model.builds import GitBranch, check_git_branch
from controller.model.ci import (
    CHECKS_TIMEOUT_MAX_S,
    Delivery,
    DeliveryLog,
    DeliveryQueue,
    ForgeProgress,
    NewWebhook,
    Webhook,
    WebhookOptions,
)
from controller.model.errors import WebhookNotFound
from controller.model.routes import NewRoute
from controller.state import validation
from controller.state.provisioning import AppProvisioner
from controller.state.store import ControllerStore, event_put
from controller.state.webhooks import forges
from controller.state.webhooks.queue import enqueue
from discovery import clock
from discovery.client import compare_exists
from discovery.errors import RecordUnreadable
from discovery.kit.table import Transaction, transact
from discovery.types import Delete, Put, WriteOperation
from discovery.wire.errors import Conflict, DeadlineExceeded, Invalid, NotFound
from router.errors import RouteExists
from router.routes import Routes
from router.tables import ROUTES
from router.types import Route

ROUTE_APP = "gitreceive"
CONCURRENT_REQUESTS_MAX = 4
"""The limit for each webhook. A body must be read into memory before its signature can be checked."""
BODY_TIMEOUT_S = 8.0


def _not_found() -> WebhookNotFound:
    return WebhookNotFound("the app has no webhook", hint="to add one: flynn webhook add REPOSITORY_URL")


class WebhookService:
    """The webhooks of all apps, at most one for each."""

    def __init__(self, store: ControllerStore, routes: Routes, provisioner: AppProvisioner) -> None:
        self._store = store
        self._routes = routes
        self._provisioner = provisioner
        self._request_slots: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        self._write_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def get(self, app_id: str) -> Webhook:
        """Return an app's webhook. Raises `WebhookNotFound`."""
        if webhook := await tables.WEBHOOKS.get(self._store.raw, app_id):
            return webhook
        raise _not_found()

    async def put(self, app: App, new: NewWebhook) -> Webhook:
        """Add or update a webhook. The secret is kept. Another source of code starts with no deliveries."""
        git = GitBranch(url=new.url, branch=new.branch, token=new.token)
        check_git_branch(git)
        if new.options:
            _check_options(new.options, git)
        await self.ensure_route()

        async def put(transaction: Transaction) -> Webhook:
            if not await transaction.exists(tables.APPS, app.id):
                raise Conflict(f"{app.name} was modified concurrently", hint="try again")
            old = await transaction.get(tables.WEBHOOKS, app.id)
            webhook = Webhook(git=git, secret=old.secret if old else secrets.token_hex(32), options=new.options)
            await transaction.put(tables.WEBHOOKS, app.id, webhook)
            transaction.add(event_put("webhook", app.id, app.id))
            if old and (replace(old.git, token=git.token) != git or _tag_pattern(old) != _tag_pattern(webhook)):
                transaction.add(*_history_deletes(app.id))
            return webhook

        return await transact(self._store.raw, put)

    async def remove(self, app: App) -> None:
        """Remove a webhook and its deliveries, which cancels a running one. Raises `WebhookNotFound`."""
        with suppress(RecordUnreadable):
            await self.get(app.id)
        event = event_put("webhook_deleted", app.id, app.id)
        await self._store.raw.txn([], [Delete(tables.WEBHOOKS.key(app.id)), *_history_deletes(app.id), event])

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
        webhook = await self.get(app_id)
        slots = self._request_slots.setdefault(app_id, asyncio.Semaphore(CONCURRENT_REQUESTS_MAX))
        try:
            async with asyncio.timeout(BODY_TIMEOUT_S), slots:
                body = await read_body()
        except TimeoutError as error:
            raise DeadlineExceeded(f"the request body was not received within {BODY_TIMEOUT_S:g} s") from error
        forges.authenticate(headers, body, webhook.secret)
        charge(len(body))
        delivery, pull = forges.interpret(headers, body, webhook.git, _tag_pattern(webhook))
        delivery = replace(delivery, received_at=clock.now_s())
        if webhook.options and delivery.action in ("deploy", "review"):
            delivery = replace(delivery, forge=ForgeProgress())
        if delivery.action == "review" and REVIEW_TEMPLATE_META_KEY not in (await self._store.app(app_id)).meta:
            delivery = replace(delivery, state="ignored", message="review apps are disabled: flynn review enable")
        return (await self.change_queue(app_id, lambda queue: enqueue(queue, delivery, pull))).deliveries[-1]

    async def queue(self, app_id: str) -> DeliveryQueue:
        return await tables.WEBHOOK_QUEUES.get(self._store.raw, app_id) or DeliveryQueue()

    async def change_queue(self, app_id: str, change: Callable[[DeliveryQueue], DeliveryQueue]) -> DeliveryQueue:
        """Update a queue by compare-and-swap, and delete the output of dropped deliveries. Raises `WebhookNotFound`."""

        async def apply(transaction: Transaction) -> DeliveryQueue:
            before = await transaction.get(tables.WEBHOOK_QUEUES, app_id) or DeliveryQueue()
            if (after := change(before)) != before:
                if not await transaction.exists(tables.WEBHOOKS, app_id):
                    raise _not_found()
                await transaction.put(tables.WEBHOOK_QUEUES, app_id, after)
                for number in {item.number for item in before.deliveries} - {item.number for item in after.deliveries}:
                    transaction.delete(tables.WEBHOOK_OUTPUTS, f"{app_id}/{number}")
            return after

        async with self._write_locks.setdefault(app_id, asyncio.Lock()):  # A burst would otherwise exhaust the retries.
            return await transact(self._store.raw, apply)

    async def save_output(self, app_id: str, number: int, output: str) -> None:
        """Store a delivery's build output, unless the webhook has been removed."""
        write = Put(tables.WEBHOOK_OUTPUTS.key(f"{app_id}/{number}"), output.encode())
        await self._store.raw.txn([compare_exists(tables.WEBHOOK_QUEUES.key(app_id))], [write])

    async def delivery_log(self, app_id: str, number: str) -> DeliveryLog:
        """Return a delivery with its build output. Raises `NotFound`."""
        for delivery in (await self.queue(app_id)).deliveries:
            if str(delivery.number) == number:
                output = await tables.WEBHOOK_OUTPUTS.get(self._store.raw, f"{app_id}/{number}")
                return DeliveryLog(delivery=delivery, output=output or "")
        raise NotFound(f"there is no delivery {number[:20]}", hint="`flynn webhook` lists the recent ones")


def _history_deletes(app_id: str) -> Sequence[WriteOperation]:
    return Delete(tables.WEBHOOK_QUEUES.key(app_id)), Delete(tables.WEBHOOK_OUTPUTS.key(f"{app_id}/"), is_prefix=True)


def _tag_pattern(webhook: Webhook) -> str:
    return webhook.options.tag_pattern if webhook.options else ""


def _check_options(options: WebhookOptions, git: GitBranch) -> None:
    if options.checks_timeout_s and not options.forge:
        raise Invalid("waiting for checks needs the forge's API", hint="add --forge and --token-stdin")
    if options.checks_timeout_s > CHECKS_TIMEOUT_MAX_S:
        raise Invalid("the wait for checks is too long", hint=f"use at most {CHECKS_TIMEOUT_MAX_S // 3600}h")
    if options.forge and not git.token:
        raise Invalid("commit statuses need a token that may write them", hint="add --token-stdin")
    if not re.fullmatch(r"(?!refs/)[\w.@+/*?!\[\]-]{0,100}", options.tag_pattern, re.ASCII):
        raise Invalid(f"invalid tag pattern {options.tag_pattern[:100]!r}", hint="use a shell pattern, such as 'v*'")
