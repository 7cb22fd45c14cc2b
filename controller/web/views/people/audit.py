"""The audit log. The page is not live, because a filtered query may decompress the whole log."""

from __future__ import annotations

from typing import get_args

from starlette.responses import Response

from controller.model.audit import AuditOutcome
from controller.model.endpoints.audit import LIST_AUDIT_ENTRIES
from controller.model.permissions import Permission
from controller.web.pages import PageGroup, PageRequest
from discovery import clock
from discovery.wire.errors import Invalid

PAGE_ENTRIES = 50
PERIODS_S = {"hour": 3600, "day": 86400, "week": 7 * 86400, "month": 30 * 86400}
_FILTERS = ("actor", "app_name", "action", "address", "outcome", "period")

pages = PageGroup()


@pages.add("GET", "/audit", Permission.AUDIT_READ)
async def show_audit_log(request: PageRequest) -> Response:
    filters = {name: value for name in _FILTERS if (value := request.http.query.get(name, "").strip())}
    query = filters | {"before": request.http.query.get("before", ""), "limit": str(PAGE_ENTRIES)}
    if period := query.pop("period", ""):
        if period not in PERIODS_S:
            raise Invalid(f"period {period[:20]!r} is not allowed", hint=f"use one of {', '.join(PERIODS_S)}")
        query["since"] = str(clock.now_s() - PERIODS_S[period])
    return request.render(
        "people/audit.html",
        page=await request.api.send(LIST_AUDIT_ENTRIES(query=query)),
        filters=filters,
        is_first_page=not query["before"],
        outcomes=[(outcome, outcome.capitalize()) for outcome in get_args(AuditOutcome)],
        periods=[(name, f"Last {name}") for name in PERIODS_S],
    )
