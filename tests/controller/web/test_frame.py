"""Forms, dialogs and live regions in a browser, on a page that uses every component."""

from __future__ import annotations

import asyncio

import pytest
from playwright.async_api import Page, Route, expect
from starlette.responses import HTMLResponse, Response

from controller.model.apps import NewApp
from controller.model.endpoints.apps import CREATE_APP, LIST_APPS
from controller.model.permissions import Permission
from controller.web.pages import PageRequest, WebPage
from controller.web.views import overview
from tests.controller.client import FullControllerClient
from tests.support.browser import assert_accessible
from tests.support.dashboard_client import PageClient

TEMPLATE = """{% extends "layout.html" %}{% block title %}Components{% endblock %}{% block content %}
<section id="all" data-live>
  {% call ui.heading("Apps", "Run `flynn apps`.") %}<button data-open="help">Help</button>{% endcall %}
  {% call ui.table("Apps", ["Name", "Created|wide", "|actions"]) %}{% for row in apps %}
    <tr><td>{{ row.name }}</td><td class="wide">{{ ui.time(row.created_at) }}</td><td class="actions">
    {{ ui.action("/components", "Clone " ~ row.name, "danger", "Sure?", row.name, {"name": row.name ~ "2"}) }}</td></tr>
  {% endfor %}{% endcall %}
  {% call ui.form("/components", "Create") %}
    {{ ui.field("name", "Name", help="A `name`.", placeholder="shop") }}{{ ui.textarea("note", "Note", rows=2) }}
    {{ ui.select("size", "Size", ["s", ("m", "Medium")]) }}{{ ui.checkbox("on", "Enabled") }}
  {% endcall %}
  {% for tone in ("ok", "warn", "bad", "info", "neutral") %}
    {% call ui.callout("Message", "A `hint`.", tone) %}{{ ui.badge(tone, tone) }}{% endcall %}
  {% endfor %}
  {% call ui.dialog("help", "Help") %}{{ ui.empty("Nothing") }}{{ ui.command("flynn help") }}{% endcall %}
</section>{% endblock %}"""


@pytest.fixture(autouse=True)
def components_page(monkeypatch: pytest.MonkeyPatch) -> None:
    async def show(request: PageRequest) -> Response:
        apps = await request.api.send(LIST_APPS())
        template = request.templates.from_string(TEMPLATE)
        assert request.viewer is not None
        return HTMLResponse(template.render(request=request, me=request.viewer.me, app=None, notice="", apps=apps))

    async def create(request: PageRequest) -> Response:
        app = await request.api.send(CREATE_APP(body=NewApp(name=request.text("name"))))
        return request.redirect("/", f"Created {app.name}.")

    added = [
        WebPage("GET", "/components", Permission.APP_LIST, show),
        WebPage("POST", "/components", Permission.APP_CREATE, create),
    ]
    monkeypatch.setattr(overview, "pages", [*overview.pages, *added])


@pytest.mark.slow
async def test_update_keeps_input_and_errors_and_forms_still_work(page: Page, client: FullControllerClient) -> None:
    await page.goto("/components")
    await page.get_by_label("Size").select_option("m")
    await page.get_by_label("Enabled").check()
    await page.get_by_label("Name").fill("<img src=x>")
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("alert")).to_contain_text("use 1 to 40 lowercase letters")
    await page.get_by_label("Note").fill("half")

    await client.create_app(NewApp(name="added"))
    await expect(page.get_by_role("button", name="Clone added")).to_be_visible()
    await page.keyboard.type("/typed")
    for label, value in (("Note", "half/typed"), ("Name", "<img src=x>"), ("Size", "m")):
        await expect(page.get_by_label(label)).to_have_value(value)
    await expect(page.get_by_label("Enabled")).to_be_checked()
    await expect(page.get_by_role("alert")).to_contain_text("'<img src=x>' is not allowed")
    for theme in ("light", "dark"):
        await page.get_by_role("button", name="Theme").click()
        await expect(page.locator("html")).to_have_css("color-scheme", theme)
        await assert_accessible(page)

    await page.get_by_role("button", name="Clone dashboard").click()
    await page.get_by_role("button", name="Cancel").click()
    await page.get_by_role("button", name="Clone added").click()
    await expect(page.locator("#confirm-yes")).to_be_disabled()
    await page.keyboard.type("added\n")
    await expect(page.locator("#messages")).to_contain_text("Created added2.")
    assert [app.name for app in await client.apps()] == ["added", "added2", "dashboard"]


async def test_form_can_be_confirmed_after_its_question_was_cancelled(page: Page) -> None:
    await page.goto("/components")
    await page.get_by_role("button", name="Clone dashboard").click()
    await page.get_by_role("button", name="Cancel").click()
    await expect(page.locator("#confirm")).to_have_count(0)

    await page.get_by_role("button", name="Clone dashboard").click()
    await page.keyboard.type("dashboard\n")
    await expect(page.locator("#messages")).to_contain_text("Created dashboard2.")


async def test_double_click_sends_one_request_and_a_lost_connection_is_reported(page: Page) -> None:
    held_requests: asyncio.Queue[Route] = asyncio.Queue()
    await page.route("/components", lambda route: hold_post(route, held_requests))
    await page.goto("/components")
    await page.get_by_label("Name").fill("first")
    await page.get_by_role("button", name="Create", exact=True).dblclick()
    await (await held_requests.get()).abort()
    await expect(page.get_by_role("alert")).to_contain_text("The connection was lost.")

    # A queued second click would be the next request, and would create the app `first`.
    await page.get_by_label("Name").fill("second")
    await page.get_by_role("button", name="Create", exact=True).click()
    await (await held_requests.get()).continue_()
    await expect(page.locator("#messages")).to_contain_text("Created second.")


async def test_script_in_a_response_does_not_reach_the_page(page: Page) -> None:
    fragment = '<p id="answer">Done</p><script id="marker" src="/static/theme.js"></script>'
    held_requests: asyncio.Queue[Route] = asyncio.Queue()
    await page.route("/components", lambda route: hold_post(route, held_requests))
    await page.goto("/components")
    await page.get_by_role("button", name="Create", exact=True).click()
    request = await held_requests.get()
    await request.fulfill(content_type="text/html", body=fragment)
    await expect(page.locator("#answer")).to_be_visible()
    assert await page.locator("#marker").count() == 0


async def test_finder_does_not_say_that_no_app_matches_if_it_got_no_list(page: Page) -> None:
    await page.route("/find", lambda route: route.abort())
    await page.goto("/components")
    await page.keyboard.press("/")
    await expect(page.locator("#messages")).to_contain_text("The connection was lost.")
    await page.keyboard.type("dash")
    assert await page.locator("#finder-status").text_content() == ""


async def hold_post(route: Route, held_requests: asyncio.Queue[Route]) -> None:
    if route.request.method == "POST":
        held_requests.put_nowait(route)
    else:
        await route.continue_()


async def test_malformed_forms_are_refused(web: PageClient) -> None:
    for body in (b"name=a&b=" + b"c" * 66_000, b"name=a&b=%ff", b"name=a" + b"&b" * 5000):
        assert (await web.request("POST", "/components", body)).status == 400
    assert (await web.post("/components", {"name": "a"})).status == 303
