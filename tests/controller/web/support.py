"""Shared helpers for the tests in tests/controller/web."""

from __future__ import annotations

import html
import re
from collections.abc import Mapping
from contextlib import aclosing
from urllib.parse import unquote

import pytest
from msgspec.json import encode

from controller import tables
from controller.appliances import store_keys
from controller.appliances.store_keys import INVENTORY_PREFIX
from controller.daemon import ControllerDaemon
from controller.model.apps import NewApp
from controller.model.permissions import Permission
from controller.model.resources import ImageStatus, MemberReport
from controller.state.resources.inventory import InventoryStore
from controller.state.store import ControllerStore
from controller.web.app import all_pages
from controller.web.pages import WebPage
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release
from tests.controller.state.resources.inventories import applied_status
from tests.support.dashboard_client import PageClient, PageReply
from tests.support.waiting import async_wait_until

PAGES = all_pages()
PRIVATE_PAGES = [page for page in PAGES if page.permission is not Permission.PUBLIC]
UPGRADE = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "A" * 22 + "==",
}


@pytest.fixture
async def postgres_image(client: FullControllerClient, store: ControllerStore) -> None:
    release = await new_release(client, await client.create_app(NewApp(name="platform")))
    await client.set_release("platform", release.id)
    await store.raw.put("/controller/app_names/controller", release.app_id.encode())
    await InventoryStore(store.raw).set_image("postgres", ImageStatus(artifact_id=release.artifact_ids[0]))


async def report_ready(store: ControllerStore) -> None:
    """Write the reports of the database server, which the fake host does not run."""
    inventory = await InventoryStore(store.raw).read()
    resource = inventory.resources["example-postgres"]
    server_id = inventory.appliances[resource.appliance].id
    await store.raw.put(store_keys.heartbeat_key(server_id, 1), encode(MemberReport(job_id="x", role="primary")))
    await store.raw.put(
        store_keys.appliance_prefix(server_id) + "databases", encode(applied_status(resource).databases)
    )


async def act_as_server(store: ControllerStore) -> None:
    async with aclosing(store.raw.watch(INVENTORY_PREFIX)) as changes:
        while not (await InventoryStore(store.raw).read()).resources:
            await anext(changes)
    await report_ready(store)


async def wait_for_text(web: PageClient, path: str, text: str) -> None:
    async def is_shown() -> bool:
        return text in (await web.get(path)).text

    await async_wait_until(f"{path} shows {text}", is_shown)


async def finish(web: PageClient, controller: ControllerDaemon, path: str, form: dict[str, str]) -> str:
    """Post a form, and return the page of its change once that has ended."""
    location = (await web.post(path, form)).headers["Location"]

    async def has_ended() -> bool:
        record = await tables.CHANGES.get(controller.store.raw, location.removeprefix("/new/"))
        return bool(record and record.change.outcome)

    await async_wait_until("the change has ended", has_ended, 60)
    return location


def plan_fields(fragment: str) -> dict[str, str]:
    """Return what a browser would post from the fields of a plan, for its Deploy button."""
    inputs = re.findall(r'<input [^>]*?name="([^"]+)"[^>]*? value="([^"]*)"', fragment)
    return {name: html.unescape(value) for name, value in inputs} | {"action": "deploy"}


def name_of(page: WebPage) -> str:
    return f"{page.method} {page.path}"


async def visit(web: PageClient, page: WebPage, headers: Mapping[str, str] = {}, **objects: str) -> PageReply:
    """Request a page with an empty form. A path parameter that is not in `objects` names nothing."""
    path = re.sub(r"\{(\w+)[^}]*\}", lambda match: objects.get(match[1], "1"), page.path)
    return await web.request(page.method, path, headers={**(UPGRADE if page.kind == "websocket" else {}), **headers})


def confirmation_fields(page: str) -> dict[str, object]:
    """Return the hidden fields of the form that confirms a page's plan."""
    form = page.partition(' id="plan"')[2].partition("</form>")[0]
    assert form, page
    fields: dict[str, list[str]] = {}
    for name, value in re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)"', form):
        fields.setdefault(name, []).append(html.unescape(value))
    return dict(fields)


async def confirm(web: PageClient, path: str, name: str) -> str:
    """Confirm the plan at `path` twice, as a double click does. Return the page that follows its change."""
    form = confirmation_fields((await web.get(path)).text) | {"confirm": name}
    (location,) = {(await web.post(path.partition("?")[0], form)).headers["Location"] for _ in range(2)}

    async def has_ended() -> bool:
        return "In progress" not in (await web.get(location)).text

    await async_wait_until("the change has ended", has_ended, 300)
    assert "Done." in (await web.get(location)).text
    return (await web.get(unquote(location.partition("?next=")[2]))).text
