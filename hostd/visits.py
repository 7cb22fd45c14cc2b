"""Request a page directly from a job, as a router would for a visitor.

An app can answer a request for another host name, or one without the router's headers, in its middleware. Such a
response says nothing about its views.
"""

from __future__ import annotations

import asyncio
import string
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING
from urllib.parse import quote, urljoin, urlsplit

if TYPE_CHECKING:
    from discovery.wire.http.outbound import OutboundResponse


REDIRECTS_MAX = 5
_PAGE_BYTES_MAX, _PAGE_TIMEOUT_S = 1024 * 1024, 2.0
_HOST_SETTINGS_BY_PAGE_TEXT = {
    b"DisallowedHost": "Django's ALLOWED_HOSTS",
    b"<h1>Bad Request (400)</h1>": "Django's ALLOWED_HOSTS",
    b"Invalid host header": "TrustedHostMiddleware",
    b"Blocked request. This host": "Vite's allowedHosts",
    b"Blocked host": "Rails' config.hosts",
}
"""The default pages for a refused host name. The status alone proves nothing, as an API may answer `/` with 400."""


@dataclass(frozen=True, kw_only=True)
class PageVisit:
    """The last response to a request and its redirects. `status` is 0 if there was no valid response.

    `path` has no query, which can hold a token. `host_setting` names the setting that has refused the host name.
    """

    path: str
    status: int = 0
    is_redirect_loop: bool = False
    host_setting: str = ""
    page: bytes = field(default=b"", compare=False, repr=False)

    @property
    def is_error(self) -> bool:
        return not 0 < self.status < 500 or self.is_redirect_loop

    @property
    def is_refusal(self) -> bool:
        """Whether the app seems to refuse the host name."""
        return self.status in (400, 421) or bool(self.host_setting)

    @property
    def outcome(self) -> str:
        if self.is_redirect_loop:
            return f"reaches no page after {REDIRECTS_MAX} redirects"
        hint = f" (see {self.host_setting})" if self.host_setting else ""
        return f"responds with status {self.status}{hint}" if self.status else "gets no valid response"


async def visit(host: str, port: int, url: str, path: str, *, timeout_s: float) -> PageVisit:
    """Request a path and follow its redirects within `url`, also to another scheme.

    Raises `OSError`, which is a `TimeoutError` if a response does not begin within `timeout_s`.
    """
    base, has_cookie = urlsplit(url), False
    next_url = f"{base.scheme}://{base.netloc}{path}"
    for _ in range(REDIRECTS_MAX + 1):
        requested_url = next_url
        response = await _request(host, port, requested_url, timeout_s)
        has_cookie = has_cookie or b"set-cookie" in response.headers
        if not (next_url := _redirect_within(url, response, requested_url)):
            break
    page = bytes(response.partial_body)
    settings = (setting for text, setting in _HOST_SETTINGS_BY_PAGE_TEXT.items() if text in page)
    return PageVisit(
        path=urlsplit(requested_url).path,
        status=response.status,
        is_redirect_loop=bool(next_url) and not has_cookie,  # A browser would send the cookie back.
        host_setting=next(settings, "") if response.status in (400, 403) else "",
        page=page,
    )


def _redirect_within(url: str, response: OutboundResponse, requested_url: str) -> str:
    """Return the URL that a response redirects to, or an empty string unless that is below `url`."""
    location = response.headers.get(b"location")
    if not location or not 300 <= response.status < 400:
        return ""
    try:
        destination = urlsplit(urljoin(requested_url, quote(location, safe=string.punctuation)))
    except ValueError:
        return ""
    base, path = urlsplit(url), destination.path or "/"
    is_same_host = destination.scheme in ("http", "https") and destination.netloc.removesuffix(":443") == base.netloc
    if not is_same_host or not path.startswith(base.path.rstrip("/") + "/"):
        return ""
    return destination._replace(netloc=base.netloc, path=path, fragment="").geturl()


async def _request(host: str, port: int, url: str, timeout_s: float) -> OutboundResponse:
    """Send the request that a router would forward for `url`, and read as much of the body as arrives in time."""
    from discovery.wire.http import outbound

    parts = urlsplit(url)
    async with asyncio.timeout(timeout_s) as deadline, outbound.connect(host, port) as (reader, writer):
        headers = {
            "X-Forwarded-Proto": parts.scheme,
            "X-Forwarded-Host": parts.netloc,
            "X-Forwarded-Port": "443" if parts.scheme == "https" else "80",
            "Accept": "*/*",
            "User-Agent": "hostd",
        }
        headers |= dict.fromkeys(("X-Forwarded-For", "X-Real-IP"), writer.get_extra_info("sockname")[0])
        response = await outbound.send((reader, writer), url, headers, max_bytes=_PAGE_BYTES_MAX)
        deadline.reschedule(None)
        with suppress(OSError):  # Many servers log an error if a client disconnects before the end.
            async with asyncio.timeout(_PAGE_TIMEOUT_S):
                await response.read()
    return response
