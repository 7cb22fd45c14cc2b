"""Endpoints for the audit log."""

from __future__ import annotations

from controller.model.audit import PAGE_ENTRIES_MAX, AuditPage
from controller.model.builds import GitAccess
from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.permissions import Permission

_QUERY = {
    "app_name": "the name or ID of an app, which may have been renamed or deleted",
    "actor": "the name of a user or key",
    "action": "a part of the action's name",
    "outcome": "ok, started, refused, failed or interrupted",
    "address": "the client's IP address",
    "since": "the earliest Unix time",
    "before": "a Unix time, or the `next_cursor` of the previous page",
    "limit": f"the number of entries, up to {PAGE_ENTRIES_MAX}",
}

LIST_AUDIT_ENTRIES = JsonEndpoint("GET", UrlPath[()]("/audit"), Permission.AUDIT_READ, response=AuditPage, query=_QUERY)
REPORT_GIT_ACCESS = JsonEndpoint("POST", UrlPath[()]("/audit/git"), Permission.AUDIT_REPORT, body=GitAccess)
