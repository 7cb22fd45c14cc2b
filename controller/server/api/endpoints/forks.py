"""Handlers for forks. Their implementation is loaded on first use, to save memory."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from controller.model.apps import App
from controller.model.changes import Change
from controller.model.endpoints.forks import CREATE_FORK, GET_FORK, LIST_FORKS, PLAN_FORK, UPDATE_FORK
from controller.model.forks import (
    FORK_KIND,
    FORK_TTL_MAX_S,
    ForkAllowance,
    ForkChange,
    ForkInfo,
    ForkKind,
    ForkRequest,
    NewFork,
)
from controller.model.history import RestorePlan
from controller.model.permissions import Permission, check_permission
from controller.model.resources import format_time
from controller.server.api.endpoints.changes import submit
from controller.server.api.fork_access import check_on_originals
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.engine.records import NewChange
from discovery import clock
from discovery.wire.errors import Conflict, Forbidden, Invalid, NotFound

endpoints = EndpointGroup()


def _copies_live_data(request: ApiRequest[NewFork]) -> bool:
    return not request.body.is_from_backup


@endpoints.add(CREATE_FORK, takes_app_lock=_copies_live_data)
async def create_fork(request: ApiRequest[NewFork]) -> Change:
    """Start a change that copies an app, or its compose project, with its data."""
    from controller.server.changes.steps.fork import check_fork

    app, new = request.app, request.body

    async def prepare(api: CallerApi) -> NewChange:
        originals = await _checked_originals(request)
        _record_lists(request, allow=new.allowed, set=list(new.values), keep=new.kept, omit=new.omitted)
        request.audit.details |= {"ttl_s": f"{new.ttl_s:.0f}", "is_masked": str(bool(new.mask)).lower()}
        if new.is_from_backup:
            request.audit.details["at"] = format_time(new.target_at) if new.target_at else "latest"
        await check_fork(api, originals, new)
        # Only the request holds the original's lock, because its deploys must not wait for a long copy.
        summary = f"fork {app.name} as {new.name}"
        return NewChange(summary=summary, input=ForkRequest(app_id=app.id, fork=new), queues=(new.name,))

    try:
        return await submit(request, FORK_KIND, new.request_id, prepare)
    finally:
        request.audit.app = app


@endpoints.add(PLAN_FORK)
async def plan_fork(request: ApiRequest[NewFork]) -> list[RestorePlan]:
    """Check a fork. For one from the backups, show the time of each part of each app."""
    from controller.server.changes.steps.fork import check_fork

    request.audit.kind = "read"
    return await check_fork(request.as_caller(), await _checked_originals(request), request.body)


async def _checked_originals(request: ApiRequest[NewFork]) -> list[App]:
    forks, app, new = request.backend.forks, request.app, request.body
    _check_ttl(new.ttl_s)
    if new.target_at and not (new.is_from_backup and 0 < new.target_at <= clock.now_s()):
        raise Invalid("the time to fork from must be in the past, and needs `is_from_backup`")
    originals = await forks.originals_of(app)
    if not all(request.can(Permission.FORK_WRITE, original) for original in originals):
        hint = "this needs the deployer role with access to secrets on each of them"
        raise Forbidden(f"a fork of {app.name} copies all apps of its compose project", hint=hint)
    for original in originals if ForkAllowance.PUBLIC in new.allowed else ():
        check_permission(request.principal, Permission.ROUTE_WRITE, original)
    return originals


@endpoints.add(LIST_FORKS)
async def list_forks(request: ApiRequest[None]) -> list[ForkInfo]:
    """List the forks of an app, without their passwords."""
    forks = request.backend.forks
    groups = [await forks.apps_of(fork_id) for fork_id in await forks.forks_of(request.app.id)]
    return [replace(await _describe(request, apps), password="") for apps in groups if apps]


@endpoints.add(GET_FORK)
async def get_fork(request: ApiRequest[None]) -> ForkInfo:
    """Get the fork that an app belongs to. Its password needs access to the secrets of all its apps."""
    apps = await request.backend.forks.apps_of(_fork_id(request.app))
    info = await _describe(request, apps or [request.app])
    is_disclosed = all(request.can(Permission.SECRET_READ, app) for app in apps) and request.disclose_secrets()
    return info if is_disclosed else replace(info, password="")


@endpoints.add(UPDATE_FORK)
async def update_fork(request: ApiRequest[ForkChange]) -> ForkInfo:
    """Lift or restore restrictions of a fork, or set its remaining time. This needs the right to fork the original."""
    forks, change, fork_id = request.backend.forks, request.body, _fork_id(request.app)
    await check_on_originals(request, Permission.FORK_WRITE)
    if ForkAllowance.PUBLIC in change.allow:
        await check_on_originals(request, Permission.ROUTE_WRITE)
    if both := set(change.allow) & set(change.deny):
        raise Invalid(f"{min(both)} cannot be both allowed and denied")
    _record_lists(request, allow=change.allow, deny=change.deny)
    if change.ttl_s is not None:
        _check_ttl(change.ttl_s)
        if request.app.fork_kind is ForkKind.REVIEW:
            raise Invalid(f"{request.app.name} is a review app, which lasts as long as its branch")
        request.audit.details["ttl_s"] = f"{change.ttl_s:.0f}"
        await forks.update_record(fork_id, expires_in_s=change.ttl_s)
    if change.allow or change.deny:
        if await forks.record(fork_id) is None:
            hint = "delete it, and push its branch again"
            raise Conflict(
                f"{request.app.name} is a review app of release 1.0.0, which has no such settings", hint=hint
            )
        await forks.change_allowances(fork_id, allow=change.allow, deny=change.deny)
    return replace(await _describe(request, await forks.apps_of(fork_id) or [request.app]), password="")


def _fork_id(app: App) -> str:
    if not app.fork:
        raise NotFound(f"{app.name} is not a fork", hint=f"run `flynn -a {app.name} fork list` to list its forks")
    return app.fork.id


def _check_ttl(ttl_s: float) -> None:
    if not 1 <= ttl_s <= FORK_TTL_MAX_S:
        raise Invalid("the fork's lifetime is out of range", hint=f"use 1 second to {FORK_TTL_MAX_S / 86400:g} days")


def _record_lists(request: ApiRequest[Any], **lists: Collection[str]) -> None:
    request.audit.details |= {name: ",".join(values) for name, values in lists.items() if values}


async def _describe(request: ApiRequest[Any], apps: Sequence[App]) -> ForkInfo:
    first = apps[0]
    assert first.fork
    original = await request.backend.store.app(first.parent_id)
    info = ForkInfo(
        id=first.fork.id,
        name=first.name,
        original=original.name,
        apps=tuple(app.name for app in apps),
        allowed=first.fork.allowed,
        is_ready=first.fork.is_ready,
        created_at=first.created_at,
    )
    if (record := await request.backend.forks.record(first.fork.id)) is None:
        return info
    return replace(
        info,
        created_by=record.created_by,
        expires_in_s=None if first.fork_kind is ForkKind.REVIEW else record.expires_in_s,
        target_at=record.target_at,
        is_masked=record.is_masked and record.unmasked == (),
        unmasked=record.unmasked or UNSET,
        password=record.password,
    )
