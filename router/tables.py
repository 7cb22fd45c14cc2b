"""The store tables that the router and the ACME job read or write."""

from __future__ import annotations

import re

import msgspec

import hostd.tables
from discovery.kit.table import INCLUDE, OMIT, Owner, Table, TableCatalog, check_name
from router.types import (
    PAGE_MAX_BYTES,
    AcmeResult,
    AcmeSettings,
    AcmeStatus,
    AcmeTask,
    AppPages,
    AppPolicy,
    CertificateRecord,
    EdgeSettings,
    LoadReport,
    PendingOrder,
    Route,
    SleepState,
)

ROUTES_PREFIX = "/router/routes/"
ACME_WORK_PREFIX = "/router/acme/work/"
"""The only keys that the ACME job can access. It cannot read the routes or the keys of installed certificates."""

CATALOG = TableCatalog(hostd.tables.CATALOG)


class _StoredRoute(Route, frozen=True, kw_only=True, omit_defaults=True):
    """A route without its default values. Routers of older versions reject fields that they do not know."""


def _without_defaults(route: Route) -> Route:
    return _StoredRoute(**msgspec.structs.asdict(route))


def check_pages(pages: AppPages) -> None:
    """Raise `ValueError` if HAProxy could not send a page as it is meant. Its line breaks become spaces."""
    for kind, html in msgspec.structs.asdict(pages).items():
        if len(html.encode()) > PAGE_MAX_BYTES:
            raise ValueError(f"the {kind} page is larger than {PAGE_MAX_BYTES // 1024} KiB")
        if re.search(r"[\x00-\x08\x0b\x0e-\x1f\x7f]", html):
            raise ValueError(f"the {kind} page contains a control character")
        for tag in ("script", "pre", "textarea"):
            for element in html.lower().split(f"<{tag}")[1:]:
                if "\n" in element.partition(">")[2].partition(f"</{tag}")[0].strip():
                    raise ValueError(f"the {kind} page has a <{tag}> of several lines, which would be joined")


ROUTES = CATALOG.add(Table(ROUTES_PREFIX, Route, owner=Owner.CLUSTER, backup=INCLUDE, to_stored=_without_defaults))
"""By `http/DOMAIN/PATH` or `KIND/PORT[/DOMAIN]`. Only the value names the app."""
LAST_ADDED = CATALOG.add(Table("/router/last_added", bytes, owner=Owner.CLUSTER, backup=INCLUDE, is_json=False))
"""Its revision changes with every new route, so that two conflicting routes cannot be added concurrently."""
SETTINGS = CATALOG.add(Table("/router/settings", EdgeSettings, owner=Owner.CLUSTER, backup=INCLUDE))
POLICIES = CATALOG.add(Table("/router/policies/", AppPolicy, owner=Owner.APP, backup=INCLUDE))
"""An app with the default policy has no record."""
PAGES = CATALOG.add(Table("/router/pages/", AppPages, owner=Owner.APP, backup=INCLUDE, check=check_pages))
"""An app with the default pages has no record."""
SLEEP_STATES = CATALOG.add(Table("/controller/desired/sleep/", SleepState, owner=Owner.APP, backup=INCLUDE))
CERTIFICATES = CATALOG.add(Table("/router/certificates/", CertificateRecord, owner=Owner.CLUSTER, backup=INCLUDE))
"""By host name."""

LOAD_REPORTS = CATALOG.add(Table("/router/load/", LoadReport, owner=Owner.CLUSTER, backup=OMIT, is_derived=True))
"""One or two leased records for each router whose report is not empty."""
ROUTE_PROBLEMS = CATALOG.add(
    Table("/router/problems/", dict[str, str], owner=Owner.CLUSTER, backup=OMIT, is_derived=True)
)
"""By `ROUTER/APP_ID` and under a lease, the problems by route ID."""
PORTS_REQUEST = CATALOG.add(
    Table(
        "/router/ports_request", str, owner=Owner.CLUSTER, backup=OMIT, is_json=False, check=check_name, is_derived=True
    )
)
"""A random ID. When it changes, every router reports the ports of its backends."""
PORTS_REPLIES = CATALOG.add(
    Table("/router/ports_replies/", tuple[str, frozenset[int]], owner=Owner.CLUSTER, backup=OMIT, is_derived=True)
)
"""By host address, the request ID and the ports."""

ACME_SETTINGS = CATALOG.add(Table("/router/acme/settings", AcmeSettings, owner=Owner.CLUSTER, backup=INCLUDE))
ACME_STATUSES = CATALOG.add(
    Table("/router/acme/status/", AcmeStatus, owner=Owner.CLUSTER, backup=INCLUDE, is_derived=True)
)
"""By host name, like the tasks, results and orders."""
ACME_JOB = CATALOG.add(
    Table(
        "/router/acme/work/job", str, owner=Owner.CLUSTER, backup=OMIT, is_json=False, check=check_name, is_derived=True
    )
)
"""The ID of the current ACME job. Every write of a job is conditional on it."""
ACME_TASKS = CATALOG.add(Table("/router/acme/work/tasks/", AcmeTask, owner=Owner.CLUSTER, backup=OMIT, is_derived=True))
ACME_RESULTS = CATALOG.add(
    Table("/router/acme/work/results/", AcmeResult, owner=Owner.CLUSTER, backup=OMIT, is_derived=True)
)
ACME_ORDERS = CATALOG.add(
    Table("/router/acme/work/orders/", PendingOrder, owner=Owner.CLUSTER, backup=OMIT, is_derived=True)
)
