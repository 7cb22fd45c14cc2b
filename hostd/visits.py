"""Request a page directly from a job, as a router would for a visitor.

An app can answer a request for another host name, or one without the router's headers, in its middleware. Such a
response says nothing about its views.
"""

from __future__ import annotations

import asyncio
import string
from contextlib import closing, suppress
from dataclasses import dataclass, field
from urllib.parse import quote, urljoin, urlsplit

import h11

REDIRECTS_MAX = 5
_READ_BYTES = 65536
_PAGE_BYTES_MAX, _PAGE_TIMEOUT_S = 1024 * 1024, 2.0
_PARSER_STEPS_MAX = 500
"""For the head and for the body of a response. A job could otherwise use hostd's CPU by sending one byte at a time."""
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
        try:
            response, page = await _request(host, port, requested_url, timeout_s)
        except h11.ProtocolError:
            raise ConnectionError("no valid HTTP response") from None
        has_cookie = has_cookie or b"set-cookie" in dict(response.headers)
        if not (next_url := _redirect_within(url, response, requested_url)):
            break
    settings = (setting for text, setting in _HOST_SETTINGS_BY_PAGE_TEXT.items() if text in page)
    return PageVisit(
        path=urlsplit(requested_url).path,
        status=response.status_code,
        is_redirect_loop=bool(next_url) and not has_cookie,  # A browser would send the cookie back.
        host_setting=next(settings, "") if response.status_code in (400, 403) else "",
        page=page,
    )


def _redirect_within(url: str, response: h11.Response, requested_url: str) -> str:
    """Return the URL that a response redirects to, or an empty string unless that is below `url`."""
    location = dict(response.headers).get(b"location")
    if not location or not 300 <= response.status_code < 400:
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


async def _request(host: str, port: int, url: str, timeout_s: float) -> tuple[h11.Response, bytes]:
    """Send the request that a router would forward for `url`. Return the response's head and the start of its body."""
    parts, connection = urlsplit(url), h11.Connection(h11.CLIENT, max_incomplete_event_size=_READ_BYTES)
    deadline_s = asyncio.get_running_loop().time() + timeout_s
    async with asyncio.timeout_at(deadline_s):
        reader, writer = await asyncio.open_connection(host, port)
    with closing(writer):
        headers = {
            "Host": parts.netloc,
            "X-Forwarded-Proto": parts.scheme,
            "X-Forwarded-Host": parts.netloc,
            "X-Forwarded-Port": "443" if parts.scheme == "https" else "80",
            "Accept": "*/*",
            "User-Agent": "hostd",
        }
        headers |= dict.fromkeys(("X-Forwarded-For", "X-Real-IP"), writer.get_extra_info("sockname")[0])
        target = quote(parts.path + (parts.query and f"?{parts.query}"), safe=string.punctuation)
        writer.write(connection.send(h11.Request(method="GET", target=target, headers=list(headers.items()))))
        async with asyncio.timeout_at(deadline_s):
            for _ in range(_PARSER_STEPS_MAX):
                if isinstance(event := connection.next_event(), h11.Response):
                    break
                await asyncio.sleep(0)  # A job that floods interim responses must not block the event loop.
                if event is h11.NEED_DATA:
                    connection.receive_data(await reader.read(_READ_BYTES))
            else:
                raise ConnectionError("no valid HTTP response")
        return event, await _read_page(connection, reader)


async def _read_page(connection: h11.Connection, reader: asyncio.StreamReader) -> bytes:
    """Return as much of a body as arrives in time. Many servers log an error if a client disconnects early."""
    page = bytearray()
    with suppress(OSError, h11.ProtocolError):
        async with asyncio.timeout(_PAGE_TIMEOUT_S):
            for _ in range(_PARSER_STEPS_MAX):
                if len(page) >= _PAGE_BYTES_MAX:
                    break
                await asyncio.sleep(0)
                event = connection.next_event()
                if event is h11.NEED_DATA:
                    connection.receive_data(await reader.read(_READ_BYTES))
                elif isinstance(event, h11.Data):
                    page += event.data
                else:
                    break
    return bytes(page)
