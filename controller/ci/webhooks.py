"""Store webhooks and accept their deliveries. A delivery is acknowledged once it is in the store, before its build.

Forges post to `gitreceive.DOMAIN`, which is routed to the controller. The controller's own name always has the
certificate that clients pin, whereas this one gets a certificate like any app's name, and no app can claim it.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from weakref import WeakValueDictionary

from msgspec.structs import replace

from controller.apps.provisioning import AppProvisioner
from controller.ci import forges
from controller.ci.builds import check_git_branch
from controller.ci.queue import enqueue
from controller.errors import WebhookNotFound
from controller.model.ci import Delivery, DeliveryLog, DeliveryQueue, Webhook
from controller.state import keyspace, validation
from controller.state.store import CAS_ATTEMPTS_MAX, ControllerStore, encode, event_put
from controller.types import REVIEW_TEMPLATE_META_KEY, App, GitBranch, NewRoute
from discovery.client import compare_exists, compare_revision
from discovery.types import Delete, Put, WriteOperation
from discovery.wire import clock
from discovery.wire.errors import Conflict, DeadlineExceeded, NotFound
from router.client import Routes
from router.errors import RouteExists
from router.types import Route

ROUTE_APP = "gitreceive"
CONCURRENT_REQUESTS_MAX = 4
"""The limit for each webhook. A body must be read into memory before its signature can be checked."""
BODY_TIMEOUT_S = 8.0
_ADD_HINT = "to add one: flynn webhook add REPOSITORY_URL"


class WebhookService:
    """The webhooks of all apps, at most one for each."""

    def __init__(self, store: ControllerStore, routes: Routes, provisioner: AppProvisioner) -> None:
        self._store = store
        self._routes = routes
        self._provisioner = provisioner
        self._request_slots: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        self._write_lock = asyncio.Lock()

    async def get(self, app_id: str) -> Webhook:
        """Return an app's webhook. Raises `WebhookNotFound`."""
        if stored := await self._store.get(keyspace.webhook(app_id), Webhook):
            return stored[0]
        raise WebhookNotFound("the app has no webhook", hint=_ADD_HINT)

    async def put(self, app: App, git: GitBranch) -> Webhook:
        """Add or update a webhook. The secret is kept. Another repository or branch starts with no deliveries."""
        check_git_branch(git)
        await self.ensure_route()
        key = keyspace.webhook(app.id)
        old, revision = await self._store.get(key, Webhook) or (None, 0)
        webhook = Webhook(git=git, secret=old.secret if old else secrets.token_hex(32))
        writes: list[WriteOperation] = [Put(key, encode(webhook)), event_put("webhook", app.id, app.id)]
        if old and replace(old.git, token=git.token) != git:
            writes += _history_deletes(app.id)
        guards = [compare_exists(keyspace.app(app.id)), compare_revision(key, revision)]
        if not (await self._store.raw.txn(guards, writes)).succeeded:
            raise Conflict(f"{app.name} was modified concurrently", hint="try again")
        return webhook

    async def remove(self, app: App) -> None:
        """Remove a webhook and its deliveries, which cancels a running one. Raises `WebhookNotFound`."""
        await self.get(app.id)
        event = event_put("webhook_deleted", app.id, app.id)
        await self._store.raw.txn([], [Delete(keyspace.webhook(app.id)), *_history_deletes(app.id), event])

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
        raise Conflict(f"webhooks need the name {new.domain}, which an app uses", hint="remove that app's route")

    async def receive(
        self, app_id: str, headers: Mapping[str, str], read_body: Callable[[], Awaitable[bytes]]
    ) -> Delivery:
        """Authenticate a request and queue it. Nothing is written if this raises `Unauthorized` or `Invalid`."""
        webhook = await self.get(app_id)
        slots = self._request_slots.setdefault(app_id, asyncio.Semaphore(CONCURRENT_REQUESTS_MAX))
        try:
            async with asyncio.timeout(BODY_TIMEOUT_S), slots:
                body = await read_body()
        except TimeoutError as error:
            raise DeadlineExceeded(f"the request body was not received within {BODY_TIMEOUT_S:g} s") from error
        forges.authenticate(headers, body, webhook.secret)
        delivery, pull = forges.interpret(headers, body, webhook.git)
        delivery = replace(delivery, received_at=clock.now_s())
        if delivery.action == "review" and REVIEW_TEMPLATE_META_KEY not in (await self._store.app(app_id)).meta:
            delivery = replace(delivery, state="ignored", message="review apps are disabled: flynn review enable")
        return (await self.change_queue(app_id, lambda queue: enqueue(queue, delivery, pull))).deliveries[-1]

    async def queue(self, app_id: str) -> DeliveryQueue:
        stored = await self._store.get(keyspace.webhook_queue(app_id), DeliveryQueue)
        return stored[0] if stored else DeliveryQueue()

    async def change_queue(self, app_id: str, change: Callable[[DeliveryQueue], DeliveryQueue]) -> DeliveryQueue:
        """Update a queue by compare-and-swap, and delete the output of dropped deliveries. Raises `WebhookNotFound`."""
        async with self._write_lock:  # A burst of deliveries would otherwise exhaust the attempts.
            return await self._change_queue(app_id, change)

    async def _change_queue(self, app_id: str, change: Callable[[DeliveryQueue], DeliveryQueue]) -> DeliveryQueue:
        key = keyspace.webhook_queue(app_id)
        for _ in range(CAS_ATTEMPTS_MAX):
            before, revision = await self._store.get(key, DeliveryQueue) or (DeliveryQueue(), 0)
            if (after := change(before)) == before:
                return after
            dropped = {item.number for item in before.deliveries} - {item.number for item in after.deliveries}
            deletes = [Delete(keyspace.webhook_output(app_id, number)) for number in dropped]
            guards = [compare_revision(key, revision), compare_exists(keyspace.webhook(app_id))]
            if (await self._store.raw.txn(guards, [Put(key, encode(after)), *deletes])).succeeded:
                return after
            await self.get(app_id)
        raise Conflict("too many deliveries arrived at once", hint="redeliver this one", retry=True)

    async def save_output(self, app_id: str, number: int, output: str) -> None:
        """Store a delivery's build output, unless the webhook has been removed."""
        write = Put(keyspace.webhook_output(app_id, number), output.encode())
        await self._store.raw.txn([compare_exists(keyspace.webhook_queue(app_id))], [write])

    async def delivery_log(self, app_id: str, number: str) -> DeliveryLog:
        """Return a delivery with its build output. Raises `NotFound`."""
        for delivery in (await self.queue(app_id)).deliveries:
            if str(delivery.number) == number:
                stored = await self._store.raw.get(keyspace.webhook_output(app_id, delivery.number))
                return DeliveryLog(delivery=delivery, output=stored.value.decode() if stored else "")
        raise NotFound(f"there is no delivery {number[:20]}", hint="`flynn webhook` lists the recent ones")


def _history_deletes(app_id: str) -> Sequence[WriteOperation]:
    return Delete(keyspace.webhook_queue(app_id)), Delete(keyspace.webhook_outputs(app_id), is_prefix=True)
