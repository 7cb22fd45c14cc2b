"""An app's review apps and forks."""

from __future__ import annotations

from starlette.responses import Response

from controller.model.apps import (
    REVIEW_COPY_META_KEY,
    REVIEW_TEMPLATE_META_KEY,
    AppChange,
)
from controller.model.endpoints.apps import LIST_APP_STATUSES, UPDATE_APP
from controller.model.endpoints.forks import GET_FORK, LIST_FORKS
from controller.model.forks import ForkAllowance, ForkKind
from controller.model.permissions import Permission
from controller.web.pages import PageGroup, PageRequest, fill_path

_RESTRICTIONS = {
    ForkAllowance.OUTBOUND: "Internet access",
    ForkAllowance.WORKERS: "workers",
    ForkAllowance.CRON: "cron",
    ForkAllowance.PUBLIC: "access without a password",
    ForkAllowance.DRAINS: "drains",
    ForkAllowance.ALERTS: "alerts",
}

pages = PageGroup()


@pages.add("GET", "/apps/{app}/review-apps", Permission.REVIEW_APP_READ)
async def show_review_apps(request: PageRequest) -> Response:
    statuses, meta = await request.api.send(LIST_APP_STATUSES()), request.app.meta
    names = {"": ""} | {app.id: app.name for app in statuses}
    children = [app for app in statuses if app.parent_id == request.app.id]
    review_apps = [app for app in children if app.fork_kind is ForkKind.REVIEW]
    if request.app.fork:
        forks = [await request.api.send(GET_FORK(request.app.id, query={"redact": "1"}))]
    else:
        forks = await request.api.send(LIST_FORKS(request.app.id)) if len(children) > len(review_apps) else []
    copies = [app for app in statuses if app.id == request.app.id] if request.app.fork else children
    copies_by_fork = {app.fork.id: app for app in copies if app.fork}
    return request.render(
        "app/review_apps.html",
        rows=review_apps,
        forks=[(fork, copies_by_fork[fork.id]) for fork in forks if fork.id in copies_by_fork],
        restrictions=_RESTRICTIONS,
        is_enabled=REVIEW_TEMPLATE_META_KEY in meta,
        template_name=names.get(meta.get(REVIEW_TEMPLATE_META_KEY, ""), "another app"),
        copied_resource=meta.get(REVIEW_COPY_META_KEY, ""),
    )


@pages.add("POST", "/apps/{app}/review-apps/enable", Permission.APP_UPDATE)
async def enable_review_apps(request: PageRequest) -> Response:
    return await _set_meta(request, {REVIEW_TEMPLATE_META_KEY: ""} | request.app.meta, "Review apps enabled.")


@pages.add("POST", "/apps/{app}/review-apps/disable", Permission.APP_UPDATE)
async def disable_review_apps(request: PageRequest) -> Response:
    keys = (REVIEW_TEMPLATE_META_KEY, REVIEW_COPY_META_KEY)
    meta = {key: value for key, value in request.app.meta.items() if key not in keys}
    return await _set_meta(request, meta, "Review apps disabled.")


async def _set_meta(request: PageRequest, meta: dict[str, str], notice: str) -> Response:
    await request.api.send(UPDATE_APP(request.app.id, body=AppChange(meta=meta)))
    return request.redirect(fill_path("/apps/{}/review-apps", request.app.name), notice)
