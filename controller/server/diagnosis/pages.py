"""Look at a running app as a visitor would. It sends only GET requests, which change no data (RFC 9110, 9.2.1)."""

from __future__ import annotations

import asyncio
import zlib
from contextlib import suppress
from dataclasses import dataclass, replace
from html.parser import HTMLParser
from urllib.parse import urljoin, urlsplit

from controller.model.routes import RouteUrl
from hostd.types.jobs import Job
from hostd.visits import PageVisit, visit

TIMEOUT_S = 10.0
ASSETS_MAX = 6
_PARSED_BYTES_MAX, _DECOMPRESSED_BYTES_MAX = 32 * 1024, 1024 * 1024
_MISSING_PAGE = "/hostd-looks-for-debug-pages"
_DEBUG_SETTINGS_BY_PAGE_TEXT = {
    b"<code>DEBUG = True</code>": "Django's DEBUG",
    b"Rails.root:": "Rails' development environment",
    b"Werkzeug Debugger": "Flask's debug mode",
    b"/@vite/client": "Vite's development server",
    b"phpdebugbar": "Laravel's APP_DEBUG",
    b"sf-toolbar": "Symfony's dev environment",
}


@dataclass(frozen=True)
class PageFindings:
    """`debug_setting` names what shows visitors the app's internals. `missing_asset` is a path."""

    debug_setting: str = ""
    missing_asset: str = ""
    lacks_home_page: bool = False


class _AssetFinder(HTMLParser):
    def __init__(self) -> None:
        super().__init__()
        self.references: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        values = dict(attrs)
        is_stylesheet = tag == "link" and values.get("rel") == "stylesheet"
        if reference := values.get("href") if is_stylesheet else values.get("src") if tag == "script" else None:
            self.references.append(reference)


def _asset_paths(url: str, home: PageVisit) -> list[str]:
    finder, paths = _AssetFinder(), []
    with suppress(ValueError, AssertionError):  # `html.parser` asserts on some malformed declarations.
        finder.feed(home.page[:_PARSED_BYTES_MAX].decode(errors="replace"))
        for reference in finder.references:
            asset = urlsplit(urljoin(urljoin(url, home.path), reference))
            if asset.netloc == urlsplit(url).netloc and asset.path.endswith((".css", ".js")):
                paths.append(asset.path)
    return [] if b"<base " in home.page else list(dict.fromkeys(paths))[:ASSETS_MAX]


def _decompressed(page: bytes) -> bytes:
    """A request without Accept-Encoding accepts any coding (RFC 9110, 12.5.3), and some apps always use gzip."""
    with suppress(zlib.error):
        return zlib.decompressobj(16 + zlib.MAX_WBITS).decompress(page, _DECOMPRESSED_BYTES_MAX) or page
    return page


async def inspect_pages(job: Job, url: RouteUrl) -> PageFindings:
    """Request the home page, its first assets and a page that does not exist. Return what was seen in time."""
    pages, missing_asset, lacks_home_page = list[bytes](), "", False

    async def get(path: str) -> PageVisit:
        response = await visit(job.host_ip, job.ports[0], url.url, path, timeout_s=TIMEOUT_S)
        return replace(response, page=_decompressed(response.page))

    if not (job.ports and job.spec.ports[0].check.kind in ("http", "http-any")):
        return PageFindings()
    with suppress(OSError):
        async with asyncio.timeout(TIMEOUT_S):
            home = await get(urlsplit(url.url).path or "/")
            lacks_home_page = home.status == 404
            pages += [home.page, (await get(_MISSING_PAGE)).page]
            for path in _asset_paths(url.url, home) if home.status == 200 else ():
                if (await get(path)).status == 404:
                    missing_asset = path
                    break
    settings = (name for text, name in _DEBUG_SETTINGS_BY_PAGE_TEXT.items() if any(text in page for page in pages))
    return PageFindings(next(settings, ""), missing_asset, lacks_home_page)
