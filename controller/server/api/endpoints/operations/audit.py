"""Handlers for the audit log."""

from __future__ import annotations

import math
from contextlib import suppress
from functools import cache
from typing import Annotated

import msgspec

from controller.model.apps import App
from controller.model.audit import ANONYMOUS_ACTOR, PAGE_ENTRIES_MAX, AuditEntry, AuditOutcome, AuditPage
from controller.model.auth import RoleChoice
from controller.model.builds import GitAccess
from controller.model.endpoints.audit import LIST_AUDIT_ENTRIES, REPORT_GIT_ACCESS
from controller.model.errors import AppNotFound, SshKeyNotFound
from controller.model.permissions import has_role
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.state.audit import storage
from discovery.wire.errors import Invalid
from discovery.wire.http.forwarded import normalize_address

endpoints = EndpointGroup()


class AuditQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The parameters that `LIST_AUDIT_ENTRIES` describes."""

    app_name: str = ""
    actor: str = ""
    action: str = ""
    outcome: AuditOutcome | None = None
    address: str = ""
    since: float = 0
    before: float = math.inf
    limit: Annotated[int, msgspec.Meta(ge=1, le=PAGE_ENTRIES_MAX)] = 100


@endpoints.add(LIST_AUDIT_ENTRIES)
async def list_audit_entries(request: ApiRequest[None]) -> AuditPage:
    """List the audit entries that the caller administers, newest first."""
    backend, parameters = request.backend, {name: value for name, value in request.http.query.items() if value}
    try:
        query = msgspec.convert(parameters, AuditQuery, strict=False)
    except msgspec.ValidationError as error:
        raise Invalid(f"query parameters: {error}", hint="see /openapi.json", is_unknown_request=True) from error
    apps = await backend.store.apps()
    app_ids = {query.app_name, *(app.id for app in apps if app.name == query.app_name)}

    apps_by_id = {app.id: app for app in apps}

    @cache
    def is_visible(app_id: str, team_id: str) -> bool:
        former_app = App(id=app_id or "(none)", name="", team_id=team_id or msgspec.UNSET)
        return has_role(request.principal, RoleChoice(role="admin"), apps_by_id.get(app_id, former_app))

    def matches(entry: AuditEntry) -> bool:
        return (
            (query.app_name in ("", entry.app) or entry.app_id in app_ids)
            and query.actor in ("", entry.actor)
            and query.action in entry.action
            and query.outcome in (None, entry.outcome)
            and query.address in ("", entry.address)
            and is_visible(entry.app_id, entry.team_id)
        )

    await backend.audit.flush()
    return await storage.read_page(backend.store.raw, matches, query.limit, since=query.since, before=query.before)


@endpoints.add(REPORT_GIT_ACCESS)
async def report_git_access(request: ApiRequest[GitAccess]) -> None:
    """Record what an SSH client did in git-receive."""
    store, audit, access = request.backend.store, request.audit, request.body
    actor = ANONYMOUS_ACTOR
    with suppress(SshKeyNotFound):
        if access.action != "git_sign_in":  # Offering a public key proves nothing.
            key = await store.ssh_key(access.fingerprint)
            user = (await request.backend.directory.read()).users.get(key.user_id or "")
            actor = user.name if user else f"ssh:{key.comment or key.sha256}"
    with suppress(AppNotFound):
        audit.app = await store.app(access.app)
    audit.actor, audit.credential, audit.address = actor, access.fingerprint, normalize_address(access.address)
    audit.action, audit.outcome, audit.error = access.action, access.outcome, access.error
    audit.details["commit"] = access.commit[:12]
