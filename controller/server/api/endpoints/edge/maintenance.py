"""Handlers for an app's maintenance mode and its own pages."""

from __future__ import annotations

from msgspec.structs import asdict, replace

from controller.model.endpoints.maintenance import GET_MAINTENANCE, GET_PAGES, SET_MAINTENANCE, UPDATE_PAGES
from controller.model.errors import BudgetExceeded
from controller.model.routes import Maintenance, PagesChange
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.state.store import event_put, require_app
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import Invalid
from hostd import cluster_version
from router.settings import read_policy, update_policy
from router.tables import PAGES, check_pages
from router.types import AppPages

TEAM_APPS_WITH_PAGES_MAX = 64
"""Every router keeps the pages in memory."""

endpoints = EndpointGroup()


@endpoints.add(GET_MAINTENANCE)
async def get_maintenance(request: ApiRequest[None]) -> Maintenance:
    """Get whether an app is in maintenance mode."""
    policy = await read_policy(request.backend.store.raw, request.app.id)
    return Maintenance(is_enabled=policy.is_in_maintenance)


@endpoints.add(SET_MAINTENANCE)
async def set_maintenance(request: ApiRequest[Maintenance]) -> Maintenance:
    """Turn an app's maintenance mode on or off."""
    store, app, maintenance = request.backend.store, request.app, request.body
    await update_policy(store.raw, app.id, lambda policy: replace(policy, is_in_maintenance=maintenance.is_enabled))
    await store.add_events([event_put("maintenance", app.id, app.id, maintenance)])
    return maintenance


@endpoints.add(GET_PAGES)
async def get_pages(request: ApiRequest[None]) -> AppPages:
    """Get an app's own error page and maintenance page."""
    return await PAGES.get(request.backend.store.raw, request.app.id) or AppPages()


@endpoints.add(UPDATE_PAGES)
async def update_pages(request: ApiRequest[PagesChange]) -> AppPages:
    """Set or remove an app's own error page or maintenance page."""
    store, app = request.backend.store.raw, request.app
    fields = {kind: html for kind, html in asdict(request.body).items() if html is not None}
    try:
        check_pages(AppPages(**fields))
    except ValueError as error:
        hint = "use a small HTML file in UTF-8, and load images and longer scripts from another site"
        raise Invalid(str(error), hint=hint) from None
    if any(fields.values()):
        await cluster_version.require(store, cluster_version.RELEASE_1_1, "an app's own pages")
        request.check_stored_bytes()

    async def update(transaction: Transaction) -> AppPages:
        await require_app(transaction, app.id)
        old = await transaction.get(PAGES, app.id)
        pages = replace(old or AppPages(), **fields)
        if pages == AppPages():
            transaction.delete(PAGES, app.id)
            return pages
        if old is None:
            await _check_team_limit(request)
        await transaction.put(PAGES, app.id, pages)
        return pages

    return await transact(store, update)


async def _check_team_limit(request: ApiRequest[PagesChange]) -> None:
    team_app_ids = await request.backend.admission.team_app_ids(request.app)
    if len(team_app_ids & (await PAGES.list(request.backend.store.raw)).names()) >= TEAM_APPS_WITH_PAGES_MAX:
        raise BudgetExceeded(
            f"{TEAM_APPS_WITH_PAGES_MAX} apps of the team already have their own pages, which is the limit",
            hint="run `flynn page remove` for another app, or purge deleted apps",
        )
