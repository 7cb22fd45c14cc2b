"""Undo a deploy with its data, restore databases to a time, restore a volume, and undo each of these.

Each page shows a plan and changes nothing. Its form sends what identifies that plan, so that the controller refuses the
request if it would now do anything else.
"""

from __future__ import annotations

from typing import Any

from msgspec import UNSET
from msgspec.structs import replace
from starlette.responses import Response

from controller.model.apps import App
from controller.model.endpoints.history import PLAN_APP_RESTORE
from controller.model.endpoints.releases import PLAN_DATA_ROLLBACK, ROLL_BACK_DATA
from controller.model.endpoints.volumes import LIST_VOLUME_BACKUPS, REQUEST_VOLUME_RESTORE
from controller.model.history import RestorePart
from controller.model.permissions import Permission
from controller.model.resources import RETENTION_S
from controller.model.restore_points import DataRollbackPlan, NewDataRollback
from controller.model.volume_backups import NewVolumeRestore
from controller.web.changes import follow_change
from controller.web.pages import PageGroup, PageRequest, fill_path
from controller.web.recovery import (
    check_confirmation,
    confirmation_name,
    load_timelines,
    parse_past_time,
    service_apps,
    undoable_switch_at,
)
from discovery.wire.errors import Conflict, Invalid, NotFound, ServiceError

pages = PageGroup()


@pages.add("GET", "/apps/{app}/rollback-with-data", Permission.RESOURCE_ATTACH)
async def show_rollback(request: PageRequest) -> Response:
    """Show the plan of a rollback, or with `?undo` that of the undo of the last rollback or restore."""
    if request.http.query_flag("undo"):
        undo_plan = await _plan(request, NewDataRollback(is_undo=True))
        return _render_plan(request, "app/rollback.html", undo_plan, is_undo=True, switched_at=0)
    plan = await _plan(request, NewDataRollback(before=request.http.query.get("before", "")))
    switched_at = undoable_switch_at((await load_timelines(request)).values())
    return _render_plan(request, "app/rollback.html", plan, is_undo=False, switched_at=switched_at)


@pages.add("POST", "/apps/{app}/rollback-with-data", Permission.RESOURCE_ATTACH)
async def roll_back(request: PageRequest) -> Response:
    new = NewDataRollback(before=request.text("before"), is_undo=bool(request.text("undo")) or UNSET)
    return await _start(request, new, "/apps/{}/rollback-with-data")


@pages.add("GET", "/apps/{app}/history/restore", Permission.RESOURCE_ATTACH)
async def show_time_restore(request: PageRequest) -> Response:
    """Show the plan for the time `?at`. `?resource` limits it to one database."""
    query = request.http.query
    try:
        target_at = parse_past_time(query.get("at", "").strip())
    except Invalid as error:
        return _render_plan(request, "app/time_restore.html", error, target_at=0, volumes=[])
    resource = query.get("resource") or UNSET
    plan = await _plan(request, NewDataRollback(target_at=target_at, resource=resource))
    volumes = [] if resource else await _volume_parts(request, target_at)
    if volumes and isinstance(plan, NotFound):  # An app may keep all its data in volumes.
        return _render_plan(request, "app/time_restore.html", None, target_at=target_at, volumes=volumes)
    return _render_plan(request, "app/time_restore.html", plan, target_at=target_at, volumes=volumes)


@pages.add("POST", "/apps/{app}/history/restore", Permission.RESOURCE_ATTACH)
async def restore_to_time(request: PageRequest) -> Response:
    new = NewDataRollback(target_at=parse_past_time(request.text("at")), resource=request.text("resource") or UNSET)
    return await _start(request, new, "/apps/{}/history")


async def _plan(request: PageRequest, new: NewDataRollback) -> DataRollbackPlan | ServiceError:
    """Return the plan, or the reason why there is none. The page shows that beside the other ways to recover."""
    try:
        return await request.api.send(PLAN_DATA_ROLLBACK(request.app.id, body=new))
    except ServiceError as error:
        return error


async def _volume_parts(request: PageRequest, target_at: float) -> list[tuple[App, RestorePart]]:
    volumes = []
    for app in await service_apps(request):
        plan = await request.api.send(PLAN_APP_RESTORE(app.id, query={"at": repr(target_at)}))
        volumes += [(app, part) for part in plan.parts if part.kind == "volume"]
    return volumes


def _render_plan(
    request: PageRequest, template: str, result: DataRollbackPlan | ServiceError | None, **values: Any
) -> Response:
    return request.render(
        template,
        plan=result if isinstance(result, DataRollbackPlan) else None,
        error=result if isinstance(result, ServiceError) else None,
        name=confirmation_name(request.app),
        retention_s=RETENTION_S,
        **values,
    )


async def _start(request: PageRequest, new: NewDataRollback, next_path: str) -> Response:
    """Start the change that the form's plan describes."""
    check_confirmation(request.app, request.text("confirm"))
    confirmed = replace(
        new,
        request_id=request.request_id,
        base_id=request.text("base_id"),
        app_ids=tuple(request.form.getlist("app_id")),
        plan_digest=request.text("plan_digest"),
    )
    try:
        change = await request.api.send(ROLL_BACK_DATA(request.app.id, body=confirmed))
    except Conflict as error:
        raise Conflict(error.message, hint="Nothing was changed. Reload the page to see the current plan.") from error
    return follow_change(request, change, fill_path(next_path, request.app.name))


@pages.add("GET", "/apps/{app}/volumes/{name}/restore", Permission.VOLUME_WRITE)
async def show_volume_restore(request: PageRequest) -> Response:
    """Offer a volume's backups, of which `?backup` selects one. With `?undo`, offer the undo of its last restore."""
    reports = await request.api.send(LIST_VOLUME_BACKUPS(request.app.id))
    report = next((item for item in reports if item.name == request.http.path["name"]), None)
    if report is None:
        raise NotFound("This volume has no backups.", hint="Enable them on the Volumes tab.")
    backup_id = request.http.query.get("backup", "")
    if backup_id and all(backup.id != backup_id for backup in report.backups):
        raise NotFound("That backup has expired.", hint="Choose another one on the Volumes tab.")
    return request.render(
        "app/volume_restore.html",
        report=report,
        backup_id=backup_id,
        is_undo=request.http.query_flag("undo"),
        name=confirmation_name(request.app),
    )


@pages.add("POST", "/apps/{app}/volumes/{name}/restore", Permission.VOLUME_WRITE)
async def restore_volume(request: PageRequest) -> Response:
    check_confirmation(request.app, request.text("confirm"))
    new = NewVolumeRestore(backup_id=request.text("backup"), is_undo=bool(request.text("undo")) or UNSET)
    if not new.backup_id:  # The controller would choose the newest one, which the user may not have seen.
        raise Invalid("Choose a backup.")
    name = request.http.path["name"]
    await request.api.send(REQUEST_VOLUME_RESTORE(request.app.id, name, body=new))
    notice = f"{name} has its earlier files again." if new.is_undo else f"Restoring {name}. You can leave this page."
    return request.redirect(fill_path("/apps/{}/volumes", request.app.name), notice)
