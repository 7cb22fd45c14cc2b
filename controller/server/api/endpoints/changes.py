"""Endpoints that edit an app's settings, and that list, follow and cancel changes."""

from __future__ import annotations

import dataclasses
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

from controller import tables
from controller.model.auth import PrincipalKind
from controller.model.changes import Change, ChangeEvent
from controller.model.config_patch import ConfigPatch
from controller.model.endpoints.changes import (
    CANCEL_CHANGE,
    DISCARD_FILES_PARAMETER,
    GET_CHANGE,
    LIST_CHANGES,
    PATCH_CONFIG,
    WATCH_CHANGE,
)
from controller.model.errors import AppNotFound
from controller.model.permissions import Permission, check_permission
from controller.server.api.routing import ApiRequest, EndpointGroup, SentEvents
from controller.server.api.targets import can_see_change, is_own_change
from controller.server.changes.engine import records
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.engine.records import NewChange
from controller.server.changes.kinds import patch

LISTED_CHANGES_MAX = 200

endpoints = EndpointGroup()


async def submit(
    request: ApiRequest[Any],
    kind: str,
    request_id: str,
    prepare: Callable[[CallerApi], Awaitable[NewChange]],
    *,
    discards_files: bool = False,
) -> Change:
    """Validate a change with `prepare` and store it. A repeated request only returns the change of the first one."""
    store, submitter, app = request.backend.store.raw, request.submitter, request.target_app
    subaccount = "forks" if request.principal.is_for_fork else ""
    if app and request.principal.kind is PrincipalKind.PUSH_KEY:
        # git-receive acts for all teams and forks, and one of them must not use up the budget of the others.
        subaccount = (app.team_id or "") + (" forks" if app.fork else "")
    id = records.change_id(submitter, f"{kind} {app.id if app else ''}", request_id, subaccount=subaccount)
    if existing := await tables.CHANGES.get(store, id):
        request.audit.details["change"] = id
        return await records.with_whole_outcome(store, existing.change)
    new = await prepare(request.as_caller())
    request.audit.app = new.app
    request.audit.details["change"] = id
    queues = await _queues(request, id, new)
    if discards_files or request.http.query_flag(DISCARD_FILES_PARAMETER):
        new = dataclasses.replace(new, discards_files=True)
        request.audit.details[DISCARD_FILES_PARAMETER] = "true"
    return await records.store_change(store, id, new, kind=kind, submitter=submitter, queues=queues)


async def _queues(request: ApiRequest[Any], id: str, new: NewChange) -> list[str]:
    """A name is a queue only within one account, so that a tenant cannot delay another's app by naming it."""
    queues = {f"{records.account_of(id)} {name}" for name in new.queues}
    if new.app and new.is_queued:
        queues |= {new.app.id, f"{records.account_of(id)} {new.app.name}"}
    for name in new.queues:
        with suppress(AppNotFound):
            app = await request.backend.store.app(name)
            if request.can(Permission.DEPLOYMENT_CREATE, app):
                queues.add(app.id)
    return sorted(queues)


@endpoints.add(PATCH_CONFIG)
async def patch_config(request: ApiRequest[ConfigPatch]) -> Change:
    """Start a change that edits an app's settings and deploys them."""
    prepare = partial(patch.prepare_patch, request.app, request.body)
    return await submit(request, patch.KIND, request.body.request_id, prepare)


@endpoints.add(LIST_CHANGES)
async def list_changes(request: ApiRequest[None]) -> list[Change]:
    """List the running and recent changes that the caller may see, newest first and with shortened outcomes."""
    store, selected = request.backend.store, request.target_app
    apps = {app.id: app for app in await store.apps()}
    changes = [
        record.change
        for id, record in (await tables.CHANGES.list(store.raw)).readable.items()
        if can_see_change(request, record, apps.get(record.change.app_id))
        if not selected
        or selected.id == record.change.app_id
        or {selected.id, f"{records.account_of(id)} {selected.name}"} & {*record.queues}
    ]
    return sorted(changes, key=lambda change: -change.created_at)[:LISTED_CHANGES_MAX]


@endpoints.add(GET_CHANGE)
async def get_change(request: ApiRequest[None]) -> Change:
    """Get a change."""
    store = request.backend.store.raw
    record = await records.read_change(store, request.http.path["change"])
    return await records.with_whole_outcome(store, record.change)


@endpoints.add(WATCH_CHANGE)
async def watch_change(request: ApiRequest[None]) -> SentEvents[ChangeEvent]:
    """Stream the progress of a change until it ends."""
    id, after = request.http.path["change"], request.http.query_int("after", 0)
    return await request.send_events(records.watch_events(request.backend.store.raw, id, after))


@endpoints.add(CANCEL_CHANGE)
async def cancel_change(request: ApiRequest[None]) -> None:
    """Stop a change. A deploy that is not verified yet is undone. The completed steps of other changes remain."""
    store, id = request.backend.store.raw, request.http.path["change"]
    if not is_own_change(request, await records.read_change(store, id)):
        check_permission(request.principal, Permission.DEPLOYMENT_CREATE, request.target)
    if not (request.http.query_flag("if_harmless") and await records.has_effects(store, id)):
        await records.cancel_change(store, id)
