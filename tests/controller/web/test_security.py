"""The defenses that apply to every page."""

from __future__ import annotations

import gzip
import re
from pathlib import Path

import pytest

from controller.daemon import ControllerDaemon
from controller.web import rendering
from controller.web.pages import fill_path
from controller.web.security import local_url
from discovery.wire.errors import Invalid
from tests.support.dashboard_client import PageClient
from tests.support.users import sign_in

WEB_DIR = Path(rendering.__file__).parent


@pytest.mark.parametrize(
    "url", ["//a.test", "/\\a.test", "/\t/a.test", "https://a.test", "javascript:1", "", "/a\r\nb: c", "/a\n"]
)
def test_redirect_cannot_leave_the_dashboard(url: str) -> None:
    assert local_url(url) == "/"
    assert local_url("/apps/a/logs?q=%2F#line") == "/apps/a/logs?q=%2F#line"


def test_input_cannot_select_another_endpoint() -> None:
    assert fill_path("/apps/{}/jobs", "../keys?a#%2F") == "/apps/..%2Fkeys%3Fa%23%252F/jobs"
    for segment in ("", ".", "..", "a\r\n", "a" * 600):
        with pytest.raises(Invalid):
            fill_path("/apps/{}", segment)


def test_hint_is_escaped() -> None:
    assert rendering.format_prose("<b> `<i>`") == "&lt;b&gt; <code>&lt;i&gt;</code>"


def test_templates_neither_bypass_escaping_nor_contain_inline_code() -> None:
    pattern = re.compile(
        r"\|\s*safe\b|autoescape|<style|\s(?:style|on[a-z]+)=\"|hx-on|<script(?![^>]*(?:src=|application/json))"
    )
    assert not {path.name: found for path in WEB_DIR.rglob("*.html") if (found := pattern.findall(path.read_text()))}


async def test_host_and_cookie_must_match_exactly(web: PageClient) -> None:
    assert (await web.get("/")).status == 200
    for host in ("evil.test", "dashboard.localhost.evil.test", "dashboard.localhost:8443"):
        assert (await web.get("/", {"Host": host, "Origin": f"https://{host}"})).status == 404
    assert (await web.get("/ping", {"Host": "10.0.0.1"})).status == 200
    for name in ("session", "__host-session", "\xa0__Host-session"):
        reply = await web.get("/find?a=b", {"Cookie": f"a=b; {name}={web.token}"})
        assert reply.headers["Location"] == "/signin?next=%2Ffind%3Fa%3Db"


async def test_app_can_link_to_a_page_but_not_embed_or_measure_it(web: PageClient) -> None:
    assert (await web.get("/", {"Accept-Encoding": "gzip"})).headers["Content-Encoding"] == "gzip"
    for destination, status in (("document", 200), ("iframe", 403), ("script", 403), ("empty", 403)):
        reply = await web.get(
            "/", {"Origin": "", "Sec-Fetch-Site": "same-site", "Sec-Fetch-Dest": destination, "Accept-Encoding": "gzip"}
        )
        assert (reply.status, reply.headers["Content-Encoding"]) == (status, None)


async def test_static_files_are_cached_compressed_and_confined(web: PageClient) -> None:
    (url,) = re.findall(r"/static/dashboard.css\?v=\w+", (await web.get("/")).text)
    reply = await web.get(url, {"Accept-Encoding": "gzip"})
    assert gzip.decompress(reply.body) == (WEB_DIR / "static/dashboard.css").read_bytes()
    assert "immutable" in reply.headers["Cache-Control"]
    assert (await web.get("/static/dashboard.css?v=old")).headers["Cache-Control"] == "no-cache"
    for name in (
        "../static/live.js",
        "%2e%2e/static/live.js",
        f"vendor/{WEB_DIR}/static/live.js",
        "vendor/uplot/package.json",
    ):
        assert (await web.get(f"/static/{name}")).status == 404


async def test_notice_is_shown_once_and_errors_suit_their_client(web: PageClient) -> None:
    htmx = {"HX-Request": "true"}
    reply = await web.post("/teams", {"name": "shop"}, htmx)
    assert (reply.status, reply.headers["HX-Redirect"]) == (204, "/teams/shop")
    notice, *attributes = reply.headers["Set-Cookie"].split("; ")
    assert {"Secure", "HttpOnly", "SameSite=lax"} <= set(attributes)
    for headers in ({}, htmx, {"X-Live": "1"}):
        reply = await web.get("/teams", headers | {"Cookie": f"__Host-session={web.token}; {notice}"})
        assert ("shop created" in reply.text) == ("Max-Age=0" in reply.headers.get("Set-Cookie", "")) == (not headers)
    assert "unsafe-inline" not in reply.headers["Content-Security-Policy"]
    assert reply.headers["X-Frame-Options"] == "DENY"
    for headers in ({}, htmx, {"Accept": "application/json"}):
        assert ("<html" in (await web.get("/none", headers)).text) == (not headers)
    assert (await web.post("/teams", {"name": "a"}, {"Content-Type": "text/plain"})).status == 400
    assert (
        await web.post("/teams", {"name": "a"}, {"Origin": "https://a.test", "Sec-Fetch-Dest": "document"})
    ).status == 403
    for url, location in (("", "/signin"), (f"{web.origin}/a", "/signin?next=%2Fa")):
        assert (await web.post("/teams", {}, {"Cookie": "", "HX-Current-URL": url})).headers["Location"] == location
    etag = (await web.get("/static/live.js")).headers["ETag"]
    assert (await web.get("/static/live.js", {"If-None-Match": etag})).status == 304


async def test_ended_sessions_are_revoked(web: PageClient, controller: ControllerDaemon) -> None:
    directory, cookie = controller.backend.directory, {"Cookie": f"__Host-session={await sign_in(controller, 'ann')}"}
    for _ in range(2):
        token, _ = await directory.create_token((await directory.read()).user("ann").id, "cli")
    for path, count in (("/account/sessions/end", 2), ("/account/sessions/end-others", 1), ("/signout", 0)):
        await web.post(path, {"id": token.id}, cookie)
        assert len((await directory.read()).tokens) == count
    assert "was cancelled" in (await web.get("/signin/oidc/callback?code=a")).text
    assert "was cancelled" in (await web.get("/signin/oidc/callback", {"Cookie": "__Host-oidc=a"})).text
