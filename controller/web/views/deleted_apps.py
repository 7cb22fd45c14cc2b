"""Restore or purge deleted apps."""

from __future__ import annotations

from starlette.responses import Response

from controller.model.apps import AppRestored, DeletedApp, NewAppRestore
from controller.model.permissions import Permission
from controller.web.api import fill_path
from controller.web.pages import PageGroup, PageRequest

pages = PageGroup()


@pages.add("GET", "/deleted-apps", Permission.APP_LIST)
async def show_deleted_apps(request: PageRequest) -> Response:
    return request.render("deleted_apps.html", rows=await request.api.get("/deleted-apps", into=list[DeletedApp]))


@pages.add("POST", "/deleted-apps/{deleted_app}/restore", Permission.APP_RESTORE)
async def restore_app(request: PageRequest) -> Response:
    new = NewAppRestore(name=request.text("name"), skips_conflicts=bool(request.text("skips_conflicts")))
    restored = await request.api.call("POST", "/deleted-apps/{}/restore", request.app.id, into=AppRestored, body=new)
    skipped = f" Omitted routes: {', '.join(restored.skipped_routes)}" if restored.skipped_routes else ""
    return request.redirect(fill_path("/apps/{}", restored.app.name), f"{restored.app.name} restored.{skipped}")


@pages.add("POST", "/deleted-apps/{deleted_app}/purge", Permission.APP_PURGE)
async def purge_app(request: PageRequest) -> Response:
    await request.api.send("DELETE", "/deleted-apps/{}", request.app.id)
    return request.redirect("/deleted-apps", f"{request.app.name} purged.")
