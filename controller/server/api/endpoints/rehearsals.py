"""Handlers for rehearsals, and for the rule that requires them."""

from __future__ import annotations

from msgspec.structs import replace

from controller import tables
from controller.model.apps import COMPOSE_PROJECT_META_KEY
from controller.model.changes import Change
from controller.model.endpoints.rehearsals import (
    CREATE_REHEARSAL,
    GET_REHEARSAL_RULE,
    LIST_REHEARSALS,
    REMOVE_REHEARSAL_RULE,
    SET_REHEARSAL_RULE,
)
from controller.model.permissions import Permission, check_permission
from controller.model.rehearsals import REHEARSAL_KIND, NewRehearsal, RehearsalReport, RehearsalRule
from controller.server.api.endpoints.changes import submit
from controller.server.api.endpoints.releases import current_release
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.engine.records import NewChange
from controller.state.store import require_app
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import Invalid, NotFound

endpoints = EndpointGroup()


@endpoints.add(CREATE_REHEARSAL, takes_app_lock=True)
async def create_rehearsal(request: ApiRequest[NewRehearsal]) -> Change:
    """Start a change that tries a new release on a temporary fork of the app. It does not deploy the release."""
    store, app = request.backend.store, request.app

    async def prepare(api: CallerApi) -> NewChange:
        request.check_stored_bytes()
        release = await store.release(app.id, request.body.release_id)
        if not release.artifact_ids or release.number <= (await current_release(store, app)).number:
            hint = "only a release with code that is newer than the current one can be rehearsed"
            raise Invalid(f"v{release.number} cannot be rehearsed", hint=hint)
        # As for a fork, only the request holds the app's lock.
        new = replace(request.body, release_id=release.id)
        # A deploy then waits for at most one rehearsal of each user. No app can have this name.
        queues = (f"rehearsals of {app.meta.get(COMPOSE_PROJECT_META_KEY, app.id)}",)
        return NewChange(summary=f"rehearse v{release.number}", input=new, app=app, is_queued=False, queues=queues)

    return await submit(request, REHEARSAL_KIND, request.body.request_id, prepare)


@endpoints.add(LIST_REHEARSALS)
async def list_rehearsals(request: ApiRequest[None]) -> list[RehearsalReport]:
    """List the reports of an app's rehearsed releases, newest first."""
    listing = await tables.REHEARSALS.list(request.backend.store.raw, f"{request.app.id}/")
    reports = sorted(listing.readable.values(), key=lambda report: -report.release_number)
    if any(report.output for report in reports) and not request.disclose_secrets():
        return [replace(report, output=()) for report in reports]
    return reports


@endpoints.add(GET_REHEARSAL_RULE)
async def get_rehearsal_rule(request: ApiRequest[None]) -> RehearsalRule:
    """Get the rule with which an app requires rehearsals."""
    rule = await tables.REHEARSAL_RULES.get(request.backend.store.raw, request.app.id)
    if rule is None:
        raise NotFound(f"{request.app.name} requires no rehearsals", hint="run `flynn rehearsal require`")
    return rule


@endpoints.add(SET_REHEARSAL_RULE)
async def set_rehearsal_rule(request: ApiRequest[RehearsalRule]) -> RehearsalRule:
    """Require a rehearsal before every deploy of new code. Raising an existing limit needs the admin role."""
    store, app = request.backend.store.raw, request.app

    async def write(transaction: Transaction) -> None:
        await require_app(transaction, app.id)
        old = await transaction.get(tables.REHEARSAL_RULES, app.id)
        if old and request.body.max_lock_s > old.max_lock_s:
            check_permission(request.principal, Permission.REHEARSAL_WAIVE, app)
        await transaction.put(tables.REHEARSAL_RULES, app.id, request.body)

    await transact(store, write)
    return request.body


@endpoints.add(REMOVE_REHEARSAL_RULE)
async def remove_rehearsal_rule(request: ApiRequest[None]) -> None:
    """Stop requiring rehearsals."""
    await tables.REHEARSAL_RULES.delete(request.backend.store.raw, request.app.id)
