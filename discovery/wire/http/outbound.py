"""The HTTP client for servers outside the cluster: forges, log drains, catalogs, the release feed and alert receivers.

Every failure is an `OSError`, except that a malformed URL raises `ValueError`. No error quotes a request or a response,
because either can hold a secret. The caller decides which addresses it may reach, and sets the total deadline.
Importing httpcore2 costs a daemon over 3 MiB, so daemons import this module on first use.

These clients do not use this module. Libraries such as acme, authlib and obstore also have their own.

- `discovery.wire.http.client` and `sync_client` call the cluster's typed APIs. The CLI ships without httpcore2.
- `buildpack.builder.transfer` streams files to and from the blob store, and its image lacks httpcore2.
- `rootfs.artifacts` streams layers from the blob store or an artifact's URL, and rootfs cannot import discovery.
- `controller.appliances.idle` polls the store for a sleeping database, in a process that must stay small.
- `controller.cli.install` is a stand-alone script.
- `hostd.visits` requests pages from the cluster's own jobs, all the time, so every node would pay for the import.
- `hostd.jobs.health` must accept answers that are not HTTP, and `hostd.node.rotation` only tests a certificate.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
import string
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import aclosing, asynccontextmanager, contextmanager
from urllib.parse import quote, unquote_to_bytes, urljoin, urlsplit
from urllib.request import getproxies, proxy_bypass  # noqa: TID251

import httpcore2

_REDIRECTS_MAX = 10
_REDIRECT_STATUSES = (301, 302, 303, 307, 308)
_READ_BYTES = 4096

logging.getLogger("httpcore2").setLevel(logging.INFO)  # Its debug messages quote responses.


class UnusableResponse(OSError):
    """The server responded, but the response is refused."""


class MalformedResponse(UnusableResponse):
    """The response is incomplete or not HTTP/1."""


class OversizedResponse(UnusableResponse):
    """The response is larger than the caller allows."""

    def __init__(self, max_bytes: int) -> None:
        super().__init__(f"it is larger than {max_bytes // 1024} KiB")


class UnexpectedStatus(UnusableResponse):
    """The status is not 2xx."""

    def __init__(self, status: int) -> None:
        super().__init__(f"the server responded with status {status}")
        self.status = status


class _BoundedStream(httpcore2.AsyncNetworkStream):
    """Lends a connection to httpcore2 for one response of at most `max_bytes`."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, max_bytes: int) -> None:
        self._reader, self._writer, self._max_bytes = reader, writer, max_bytes
        self._received_bytes = 0

    async def read(self, max_bytes: int, timeout: float | None = None) -> bytes:
        await asyncio.sleep(0)  # With small reads, a flood of interim responses or chunks cannot block the event loop.
        data = await self._reader.read(min(max_bytes, _READ_BYTES))
        self._received_bytes += len(data)
        if not self._received_bytes:
            raise ConnectionError("the connection was closed")
        if self._received_bytes > self._max_bytes:
            raise OversizedResponse(self._max_bytes)
        return data

    async def write(self, buffer: bytes, timeout: float | None = None) -> None:
        self._writer.write(buffer)
        await self._writer.drain()

    async def aclose(self) -> None:
        self._writer.transport.abort()


@asynccontextmanager
async def connect(
    address: str, port: int, tls: ssl.SSLContext | None = None, server_name: str | None = None
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Connect to an IP address that the caller has checked. TLS sends `server_name` as SNI and verifies it."""
    reader, writer = await asyncio.open_connection(address, port, ssl=tls, server_hostname=server_name if tls else None)
    try:
        yield reader, writer
    finally:
        writer.transport.abort()


@asynccontextmanager
async def send(
    streams: tuple[asyncio.StreamReader, asyncio.StreamWriter],
    url: str,
    headers: Mapping[str, str],
    body: bytes = b"",
    *,
    max_bytes: int,
    method: str = "",
) -> AsyncIterator[httpcore2.Response]:
    """Send a request on an open connection. No name is resolved, and no redirect is followed.

    Without `method`, it is a POST, or a GET if `body` is empty.
    `aread()` returns the body. `max_bytes` includes the head. Afterwards the connection is reusable or closed.
    """
    request = _build_request(url, headers, body, method=method)
    connection = httpcore2.AsyncHTTP11Connection(request.url.origin, _BoundedStream(*streams, max_bytes))
    with _as_os_errors():
        async with aclosing(await connection.handle_async_request(request)) as response:
            yield response


def post(url: str, headers: Mapping[str, str], body: bytes, *, tls: ssl.SSLContext, timeout_s: float) -> None:
    """POST without a proxy or redirects, and ignore the response's body. Blocks for `timeout_s` per socket call."""
    with _as_os_errors(), httpcore2.ConnectionPool(ssl_context=tls) as pool:
        status = pool.handle_request(_build_request(url, headers, body, timeout_s)).status
    if not 200 <= status < 300:
        raise UnexpectedStatus(status)


def download(url: str, *, user_agent: str, max_bytes: int, timeout_s: float, may_stay_on_http: bool = False) -> bytes:
    """GET a document through the environment's proxy, if it has one. Blocks for `timeout_s` per socket call.

    Redirects must lead to HTTPS, so that they cannot reach an internal service. `may_stay_on_http` also allows those
    from HTTP to HTTP. The system's CAs verify the server.
    """
    tls, headers = ssl.create_default_context(), {"User-Agent": user_agent, "Accept-Encoding": "identity"}
    for _ in range(_REDIRECTS_MAX + 1):
        with _as_os_errors(), httpcore2.ConnectionPool(ssl_context=tls, proxy=_proxy_for(url, tls)) as pool:
            response = pool.handle_request(_build_request(url, headers, timeout_s=timeout_s))
            if 200 <= response.status < 300:
                content = bytearray()
                for chunk in response.iter_stream():
                    content += chunk
                    if len(content) > max_bytes:
                        raise OversizedResponse(max_bytes)
                return bytes(content)
        location = {name.lower(): value for name, value in response.headers}.get(b"location")
        if not location or response.status not in _REDIRECT_STATUSES:
            break
        allows_http = may_stay_on_http and url.startswith("http://")
        url = urljoin(url, quote(location, safe=string.punctuation))
        if not url.startswith(("https://", "http://") if allows_http else "https://"):
            raise UnusableResponse("it redirects to an address without TLS")
    raise UnexpectedStatus(response.status)


def _proxy_for(url: str, tls: ssl.SSLContext) -> httpcore2.Proxy | None:
    """Apply `http_proxy`, `https_proxy` and `no_proxy`."""
    target = urlsplit(url)
    setting = getproxies().get(target.scheme)
    if not setting or proxy_bypass(target.netloc.rpartition("@")[2]):
        return None
    proxy = urlsplit(setting if "://" in setting else f"http://{setting}")
    login = (unquote_to_bytes(proxy.username), unquote_to_bytes(proxy.password or "")) if proxy.username else None
    return httpcore2.Proxy(_parse_url(proxy.geturl()), login, ssl_context=tls if proxy.scheme == "https" else None)


def _parse_url(url: str) -> httpcore2.URL:
    parts = urlsplit(url)
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise ValueError("not an HTTP or HTTPS URL")
    target = quote((parts.path or "/") + (parts.query and f"?{parts.query}"), safe=string.punctuation)
    return httpcore2.URL(scheme=parts.scheme, host=parts.hostname.encode("idna"), port=parts.port, target=target)


def _build_request(
    url: str, headers: Mapping[str, str], body: bytes = b"", timeout_s: float | None = None, method: str = ""
) -> httpcore2.Request:
    """Credentials in `url` are not sent. `headers` override `Host` and `Content-Length`."""
    defaults = {"Host": urlsplit(url).netloc.rpartition("@")[2].encode("idna").decode()}
    if body:
        defaults["Content-Length"] = str(len(body))
    fields = {name.lower(): (name, value.strip(" \t")) for name, value in (*defaults.items(), *headers.items())}
    return httpcore2.Request(
        method or ("POST" if body else "GET"),
        _parse_url(url),
        headers=[(name.encode(), value.encode()) for name, value in fields.values()],
        content=body,
        extensions={"timeout": dict.fromkeys(("connect", "read", "write"), timeout_s)},
    )


@contextmanager
def _as_os_errors() -> Iterator[None]:
    """Replace httpcore2's errors, which quote headers and the server's bytes."""
    try:
        yield
    except httpcore2.RemoteProtocolError:
        raise MalformedResponse("the response is incomplete or invalid") from None
    except httpcore2.LocalProtocolError:
        raise OSError("a header of the request is invalid") from None
    except httpcore2.ProxyError:
        raise ConnectionError("the proxy refused the connection") from None
    except (httpcore2.NetworkError, httpcore2.TimeoutException) as error:
        causes = (cause for cause in error.args if isinstance(cause, OSError))
        raise next(causes, ConnectionError("the connection failed")) from None
