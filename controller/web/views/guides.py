"""The guides of this release, for every user who is signed in."""

from __future__ import annotations

import asyncio

from starlette.responses import Response

from controller.model.permissions import Permission
from controller.web.guides import INDEX_GUIDE
from controller.web.pages import PageGroup, PageRequest

pages = PageGroup()


@pages.add("GET", "/guides", Permission.CLUSTER_READ)
@pages.add("GET", "/guides/{name:path}", Permission.CLUSTER_READ)
async def show_guide(request: PageRequest) -> Response:
    name = request.http.path.get("name") or INDEX_GUIDE
    guide = await asyncio.to_thread(request.guides.guide, name)
    return request.render("guide.html", guide=guide, is_index=name == INDEX_GUIDE)


@pages.add("GET", "/guides/files/{name:path}", Permission.CLUSTER_READ, allows_inline_styles=True)  # SVG has styles.
async def send_file(request: PageRequest) -> Response:
    content, media_type = request.guides.file(request.http.path["name"])
    return Response(content, media_type=media_type)
