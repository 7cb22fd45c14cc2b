"""No page turns a tenant's text into markup, and no visitor can occupy the dashboard's connections."""

from __future__ import annotations

import asyncio
import ssl
from contextlib import ExitStack, closing
from urllib.parse import quote, urlencode

import pytest

from controller.daemon import ControllerDaemon
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, running_app
from tests.controller.fake_host import FakeHost
from tests.controller.server.api.access import connect
from tests.controller.server.api.support import public_key
from tests.controller.web.support import PAGES
from tests.support.dashboard_client import PageClient

MARKER = "<q>`<q>`\"'marker="


async def test_every_page_escapes_stored_and_reflected_text(
    web: PageClient, controller: ControllerDaemon, client: FullControllerClient, host: FakeHost
) -> None:
    app = await running_app(client, host, 1)
    path, meta = f"/apps/{app.id}", dict.fromkeys(("git.commit", "git.pusher", "image.reference", "source"), MARKER)
    async with connect(controller, KEY) as http:
        for method, target, body in (
            ("POST", path, {"meta": {"review.template": "", MARKER: MARKER}}),
            ("PUT", f"{path}/review-apps", {"branch": MARKER}),
            ("POST", f"{path}/releases", {"artifact_ids": [], "meta": meta, "processes": {"a": {"args": [MARKER]}}}),
            ("POST", f"{path}/jobs", {"args": [MARKER], "is_detached": True}),
            ("POST", f"{path}/schedules", {"name": "a", "cron_expression": "0 0 1 1 *", "args": [MARKER]}),
            ("POST", "/keys", {"public_key": f"{public_key()} {MARKER}"}),
        ):
            await http.request(method, target, body=body)
    query = "?" + urlencode(dict.fromkeys(("q", "job", "process", "next", "actor", "source", "type"), MARKER))
    showing = set()
    for page in (page for page in PAGES if (page.method, page.kind) == ("GET", "page")):
        parts = page.path.replace("{app}", app.name).split("/")
        url = "/".join(quote(MARKER) if part.startswith("{") else part for part in parts)
        for reply in (await web.get(url), await web.get(url + query)):
            if reply.headers.get_content_type() == "text/html":
                assert not any(text in reply.text for text in ("<q>", "'marker=")), page.path
                showing |= {page.path.rpartition("/")[2]} if "&lt;q&gt;" in reply.text else set()
    assert showing >= {"deploys", "cron", "review-apps", "tokens", "audit", "logs"}


async def test_visitor_cannot_hold_many_unfinished_forms(web: PageClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controller.model.client_limits.UNFINISHED_BODIES_MAX", 2)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    head = f"POST /signin HTTP/1.1\r\nHost: {web.origin.removeprefix('https://')}\r\nOrigin: {web.origin}\r\n"
    with ExitStack() as stack:
        for status in (b" 100 ", b" 100 ", b" 429 "):
            reader, writer = await asyncio.open_connection(*web.address.split(":"), ssl=context)
            stack.enter_context(closing(writer))
            writer.write(f"{head}Expect: 100-continue\r\nContent-Length: 9\r\n\r\n".encode())
            assert status in await asyncio.wait_for(reader.readline(), 30)
