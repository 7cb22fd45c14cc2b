"""Handlers for webhooks. No response contains the repository's token."""

from __future__ import annotations

from functools import partial
from urllib.parse import urlsplit

from msgspec.structs import replace

from controller.model.apps import REVIEW_TEMPLATE_META_KEY, App
from controller.model.ci import Delivery, DeliveryLog, NewWebhook, Webhook, WebhookInfo
from controller.model.endpoints.webhooks import GET_DELIVERY, GET_WEBHOOK, PUT_WEBHOOK, RECEIVE_DELIVERY, REMOVE_WEBHOOK
from controller.model.errors import TooManyRequests
from controller.server.api.routing import ApiBackend, ApiRequest, EndpointGroup
from controller.state import domains
from discovery.wire.http.server import read_body
from hostd.client import NodeRecords

_DELIVERY_COST_MIN_BYTES = 8192
"""Even the smallest delivery rewrites its queue."""

endpoints = EndpointGroup()


@endpoints.add(GET_WEBHOOK)
async def get_webhook(request: ApiRequest[None]) -> WebhookInfo:
    """Get an app's webhook and its recent deliveries."""
    return await _describe(request.backend, request.app, await request.backend.webhooks.get(request.app.id))


@endpoints.add(PUT_WEBHOOK)
async def put_webhook(request: ApiRequest[NewWebhook]) -> WebhookInfo:
    """Add or update an app's webhook, and get its secret."""
    webhook = await request.backend.webhooks.put(request.app, request.body)
    request.audit.discloses_secrets = True
    return replace(await _describe(request.backend, request.app, webhook), secret=webhook.secret)


@endpoints.add(REMOVE_WEBHOOK)
async def remove_webhook(request: ApiRequest[None]) -> None:
    """Remove an app's webhook."""
    await request.backend.webhooks.remove(request.app)


@endpoints.add(GET_DELIVERY)
async def get_delivery(request: ApiRequest[None]) -> DeliveryLog:
    """Get a delivery and its build output."""
    return await request.backend.webhooks.delivery_log(request.app.id, request.http.path["number"])


@endpoints.add(RECEIVE_DELIVERY)
async def receive_delivery(request: ApiRequest[None]) -> Delivery:
    """Queue an event from GitHub, GitLab or Forgejo, which is authenticated by the webhook's secret."""
    backend, http, audit = request.backend, request.http, request.audit
    await backend.webhooks.get(http.path["app_id"])  # The error must not reveal whether the app exists.
    app = audit.app = await backend.store.app(audit.details.pop("app_id"))

    def charge(size_bytes: int) -> None:
        with backend.flows.open(f"webhook:{app.id}") as flow:
            if flow.balance_units() < 0:  # A waiting delivery would keep its body in memory.
                raise TooManyRequests("the webhook exceeds its share of the controller", hint="redeliver in a minute")
            flow.charge_body(max(size_bytes, _DELIVERY_COST_MIN_BYTES))

    delivery = await backend.webhooks.receive(app.id, http.raw.headers, partial(read_body, http.raw), charge)
    audit.actor = f"webhook:{app.name}"
    return delivery


async def _describe(backend: ApiBackend, app: App, webhook: Webhook) -> WebhookInfo:
    nodes = await NodeRecords(backend.store.raw).list()
    settings = domains.with_aliases(await backend.provisioner.edge_settings(), nodes)
    address = domains.choose_address(nodes, backend.hosts.by_id.keys())
    (url,) = await domains.route_urls(backend.store.raw, [await backend.webhooks.ensure_route()], settings, address)
    queue = await backend.webhooks.queue(app.id)
    return WebhookInfo(
        url=f"https://{urlsplit(url.url).netloc}/webhooks/{app.id}",
        has_public_certificate=url.url.startswith("https:"),
        repository_url=webhook.git.url,
        branch=webhook.git.branch,
        has_token=bool(webhook.git.token),
        has_review_apps=REVIEW_TEMPLATE_META_KEY in app.meta,
        deliveries=queue.deliveries,
        options=webhook.options,
        status_error=queue.status_error,
    )
