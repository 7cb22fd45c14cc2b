"""Choose the pages that help with a problem whose next step needs input, a plan or a look at a log."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from controller.model.alerts import Problem
from controller.model.apps import App
from controller.model.endpoints.base import quote_segment
from controller.web.pages import PageRequest


class PageLink(NamedTuple):
    """A link that looks like a button. In `PROBLEM_PAGES`, `path` is the pattern of a page."""

    label: str
    path: str


_ALERTS = PageLink("View alerts", "/alerts")
_APP = PageLink("View app", "/apps/{app}")
_CLUSTER = PageLink("View cluster", "/cluster")
_DATABASES = PageLink("View databases", "/apps/{app}/databases")
_DEPLOYS = PageLink("View deploys", "/apps/{app}/deploys")
_HISTORY = PageLink("View history", "/apps/{app}/history")
_LOGS = PageLink("View logs", "/apps/{app}/logs")
_PROCESSES = PageLink("View processes", "/apps/{app}/processes")
_VOLUMES = PageLink("View volumes", "/apps/{app}/volumes")

PROBLEM_PAGES: dict[str, tuple[PageLink, ...]] = {
    "alert-channel": (_ALERTS,),
    "app-degraded": (_LOGS,),
    "app-down": (_LOGS,),
    "app-failing": (_LOGS,),
    "app-volume": (_VOLUMES,),
    "app-waiting": (_PROCESSES,),
    "backup-failed": (_DATABASES,),
    "backup-test-blocked": (_DATABASES,),
    "backup-unverified": (_DATABASES,),
    "certificate": (PageLink("View routes", "/apps/{app}/routes"),),
    "change-unfinished": (_DEPLOYS,),
    "commit-status": (PageLink("Replace the token", "/apps/{app}/source"),),
    "cron-failed": (_LOGS,),
    "database-change-failed": (_DATABASES,),
    "database-degraded": (_DATABASES,),
    "database-down": (_DATABASES,),
    "database-image": (_DATABASES,),
    "database-lost": (_DATABASES, _HISTORY),
    "database-unrestorable": (_DATABASES, _HISTORY),
    "database-volume": (_DATABASES,),
    "deploy-approval": (PageLink("Review the deploy", "/apps/{app}/deploys"),),
    "deploy-failed": (_DEPLOYS, _LOGS),
    "log_drain": (PageLink("View log drains", "/apps/{app}/settings"),),
    "migration-kept": (_HISTORY,),
    "route-target": (PageLink("Fix the route", "/apps/{app}/routes"),),
    "volume-backup-failed": (_VOLUMES,),
    "volume-backup-not-instant": (_VOLUMES,),
    "volume-backup-unverified": (_VOLUMES,),
    "volume-backup-waiting": (_VOLUMES,),
    "volume-failed-over": (_VOLUMES,),
    "volume-failover-failed": (_VOLUMES,),
    "volume-missing": (_VOLUMES,),
}
"""By kind of problem. Every other kind leads to its app's first page, or to the cluster's."""


def app_of_problem(request: PageRequest, problem: Problem, apps: Iterable[App]) -> App | None:
    """Return the app against which the user's rights are checked, or `None` for a problem of the cluster.

    If the page has not loaded that app, its team is unknown. Only a role on the app or on the cluster then counts.
    """
    if not problem.app_id:
        return None
    known_apps = [request.target_app, *apps]
    app = next((app for app in known_apps if app and app.id == problem.app_id), None)
    return app or App(id=problem.app_id, name=problem.app)


def problem_links(request: PageRequest, problem: Problem, app: App | None) -> list[PageLink]:
    """Return the links to a problem's pages, except those that the user may not open or is already on."""
    pages = [page for page in PROBLEM_PAGES.get(problem.kind, ()) if _can_open(request, page, app)]
    if not pages:
        pages = [page for page in [_APP if app else _CLUSTER] if _can_open(request, page, app)]
    links = []
    for page in pages:
        path = page.path.format(app=quote_segment(app.name)) if app else page.path
        if page is _LOGS and problem.log_at:
            path += f"?at={int(problem.log_at)}"
        if path != request.http.target:
            links.append(PageLink(page.label, path))
    return links


def _can_open(request: PageRequest, page: PageLink, app: App | None) -> bool:
    return (app is not None or "{app}" not in page.path) and request.can_open(page.path, app)
