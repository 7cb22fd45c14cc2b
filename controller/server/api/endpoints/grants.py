"""Handlers for the grants of an app."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress

from controller.model.apps import App
from controller.model.endpoints.grants import EDIT_GRANTS, LIST_GRANTS
from controller.model.grants import AppGrant, GrantEdit, GrantKind, grant_kind, needed_grants
from controller.model.permissions import ROOT_GRANT, Permission, check_permission, has_role
from controller.server.api.fork_access import check_on_originals
from controller.server.api.references import check_can_grant_shared
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.state import grants
from controller.state.shared_variables import read_variables
from controller.state.store import ControllerStore
from discovery.wire.errors import Conflict, Forbidden, Invalid, NotFound, ServiceError
from hostd import cluster_version
from hostd.types.jobs import TERMINAL_JOB_STATUSES

endpoints = EndpointGroup()


@endpoints.add(LIST_GRANTS)
async def list_grants(request: ApiRequest[None]) -> list[AppGrant]:
    """List an app's grants, and those that its current release lacks."""
    store = request.backend.store
    held, needed = await grants.held_grants(store, request.app), await _needed_now(store, request.app)
    return [
        AppGrant(name=name, kind=grant_kind(name), is_granted=name in held, is_needed=name in needed)
        for name in sorted(held | needed)
    ]


@endpoints.add(EDIT_GRANTS)
async def edit_grants(request: ApiRequest[GrantEdit]) -> None:
    """Grant shared variables and ports to an app, or withdraw them from it and its forks."""
    edit = request.body
    request.audit.details |= {
        key: " ".join(names) for key, names in (("add", edit.add), ("remove", edit.remove)) if names
    }
    await admit_grants(request)
    await grants.edit_grants(request.backend.store, request.app, added=edit.add, removed=edit.remove)
    if any(grant_kind(name) is GrantKind.SHARED_VARIABLE for name in edit.remove):
        await _stop_builds(request)


async def admit_grants(request: ApiRequest[GrantEdit]) -> None:
    """Raise the error with which an edit is refused."""
    store, app, edit = request.backend.store, request.app, request.body
    await cluster_version.require(store.raw, cluster_version.RELEASE_1_1, "grants")
    if both := {*edit.add} & {*edit.remove}:
        raise Invalid(f"{min(both)} cannot be both granted and withdrawn")
    await _check_rights(request, edit.add)
    if not request.can(Permission.ROUTE_WRITE, app):  # An admin of the app may give up any of its rights.
        await _check_rights(request, edit.remove)
    names = {name for name in edit.add if grant_kind(name) is GrantKind.SHARED_VARIABLE}
    if names and (unknown := names - (await read_variables(store, app.team_id or "")).keys()):
        hint = "`flynn team env` lists the shared variables, and `flynn team env set` adds one"
        raise NotFound(f"the shared variable {min(unknown)} does not exist", hint=hint)
    if edit.add:
        request.check_stored_bytes(is_listed=True)
    if not edit.remove:
        return
    held, holders = set[str](), (app, *await store.forks_of(app.id))
    for holder in holders:  # An interrupted withdrawal can be repeated.
        held |= await grants.held_grants(store, holder)
    if absent := {*edit.remove} - held:
        raise NotFound(f"{min(absent)[:80]} is not granted to {app.name}", hint="`flynn grant` lists the grants")
    for holder in () if edit.stops_jobs else holders:
        if needed := await _needed_now(store, holder) & await grants.held_grants(store, holder) & {*edit.remove}:
            hint = "remove it from the settings first, or pass --force, which stops all jobs of that app until you do"
            raise Conflict(f"the current release of {holder.name} needs {min(needed)}", hint=hint)


async def _check_rights(request: ApiRequest[GrantEdit], names: Collection[str]) -> None:
    for kind, name in {grant_kind(name): name for name in names}.items():
        match kind:
            case GrantKind.SHARED_VARIABLE:
                check_can_grant_shared(request, request.app.team_id or "", name)
            case GrantKind.PUBLIC_PORT:  # It bypasses the rules of routes.
                check_permission(request.principal, Permission.ROUTE_WRITE, request.app)
                if request.app.fork:
                    await check_on_originals(request, Permission.ROUTE_WRITE)
            case GrantKind.FIXED_PORT if not has_role(request.principal, ROOT_GRANT):  # It can take a route's traffic.
                message = f"only a cluster admin with access to secrets can grant the fixed port {name}"
                raise Forbidden(message, hint="ask such an admin")


async def _needed_now(store: ControllerStore, app: App) -> set[str]:
    return needed_grants(await store.release(app.id, app.release_id)) if app.release_id else set()


async def _stop_builds(request: ApiRequest[GrantEdit]) -> None:
    """A build can have the values of a staged release, which its labels do not name."""
    hosts = request.backend.hosts
    for app in (request.app, *await request.backend.store.forks_of(request.app.id)):
        for job in hosts.jobs_of(app.id):
            if job.spec.labels.get("purpose") == "build" and job.status not in TERMINAL_JOB_STATUSES:
                with suppress(ServiceError):  # It has ended, or its node is down.
                    await hosts.stop(job.spec.id)
