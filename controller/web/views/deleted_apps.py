"""Restore or purge deleted apps."""

from __future__ import annotations

from starlette.responses import Response

from controller.model.apps import NewAppRestore
from controller.model.endpoints.deletion import LIST_DELETED_APPS, PURGE_APP, RESTORE_APP
from controller.model.permissions import Permission
from controller.web.pages import PageGroup, PageRequest, fill_path

pages = PageGroup()


@pages.add("GET", "/deleted-apps", Permission.APP_LIST)
async def show_deleted_apps(request: PageRequest) -> Response:
    return request.render("deleted_apps.html", rows=await request.api.send(LIST_DELETED_APPS()))


@pages.add("POST", "/deleted-apps/{deleted_app}/restore", Permission.APP_RESTORE)
async def restore_app(request: PageRequest) -> Response:
    new = NewAppRestore(name=request.text("name"), skips_conflicts=bool(request.text("skips_conflicts")))
    restored = await request.api.send(RESTORE_APP(request.app.id, body=new))
    skipped = f" Omitted routes: {', '.join(restored.skipped_routes)}" if restored.skipped_routes else ""
    return request.redirect(fill_path("/apps/{}", restored.app.name), f"{restored.app.name} restored.{skipped}")


@pages.add("POST", "/deleted-apps/{deleted_app}/purge", Permission.APP_PURGE)
async def purge_app(request: PageRequest) -> Response:
    await request.api.send(PURGE_APP(request.app.id))
    return request.redirect("/deleted-apps", f"{request.app.name} purged.")
