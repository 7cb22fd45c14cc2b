"""What the router promises to an app and its visitors. Each check raises an error if the app's server undoes that."""

from __future__ import annotations

import http.client
import json
import socket
import time
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any
from urllib.parse import unquote

from router.haproxy.config import HEADERS_MAX_BYTES
from tests.buildpack.servers.conftest import VISITOR_ADDRESS, RoutedSite

COOKIE = "a=" + "x" * (HEADERS_MAX_BYTES - 1000)
UPLOAD_BYTES = 20 * 1024**2
TYPES_BY_FILE = {
    "module.mjs": ("text/javascript", "application/javascript"),
    "app.webmanifest": ("application/manifest+json",),
    "captions.vtt": ("text/vtt",),
    "code.wasm": ("application/wasm",),
    "photo.avif": ("image/avif",),
}
FILES = dict.fromkeys((*TYPES_BY_FILE, "video.mp4", "my café.txt", "vendor/panel/app.css"), "0123456789")
"""The files of each app that serves any, by their path below `/static/`."""

ContractCheck = Callable[[RoutedSite], None]


def describe(site: RoutedSite, path: str = "/", headers: Mapping[str, str] = {}) -> dict[str, Any]:
    """Return the probe's description of a request. The names of its headers are in lowercase, with dashes."""
    response = site.fetch(path, headers)
    assert response.status == 200, (path[:80], response.status)
    request = json.loads(response.body)
    return {**request, "headers": {name.lower().replace("_", "-"): text for name, text in request["headers"].items()}}


def large_cookie(site: RoutedSite) -> None:
    assert site.fetch("/", {"Cookie": COOKIE}).status == 200


def large_cookie_in_pieces(site: RoutedSite) -> None:
    """Between nodes, a request arrives in many packets. Some servers apply their limit only to an incomplete one."""
    with socket.create_connection(("127.0.0.1", site.port), 60) as sock, http.client.HTTPResponse(sock) as response:
        sock.sendall(f"GET / HTTP/1.1\r\nHost: {site.host}\r\nX-Forwarded-For: 192.0.2.1\r\nCookie: {COOKIE}".encode())
        time.sleep(0.5)  # Nothing shows when the server has read this.
        sock.sendall(b"\r\n\r\n")
        response.begin()
        assert response.status == 200


def many_headers(site: RoutedSite) -> None:
    assert site.fetch("/", {f"X-Header-{number}": "x" for number in range(97)}).status == 200


def long_url(site: RoutedSite) -> None:
    assert site.fetch("/?state=" + "x" * 9000).status == 200


def request_headers(site: RoutedSite) -> None:
    sent = {"authorization": "Bearer abc", "cookie": "a=b; c=d", "range": "bytes=2-4"}
    assert (
        describe(site, "/", sent)["headers"].items()
        >= {**sent, "host": f"{site.host}:{site.router.https_port}"}.items()
    )


def underscore_in_header(site: RoutedSite) -> None:
    assert describe(site, "/", {"api_key": "abc"})["headers"].get("api-key") == "abc"


def large_response_header(site: RoutedSite) -> None:
    assert len(site.fetch("/", {"X-Probe": "link"}).headers.get("Link", "")) == 30_000


def upload(site: RoutedSite) -> None:
    headers = {"X-Probe": "upload", "Content-Type": "application/octet-stream"}
    assert site.fetch("/", headers, bytes(UPLOAD_BYTES)).body == b"%d" % UPLOAD_BYTES


def chunked_upload(site: RoutedSite) -> None:
    headers = {"X-Probe": "upload", "Content-Type": "application/octet-stream"}
    assert site.fetch("/", headers, [bytes(100_000)] * 3).body == b"300000"


@contextmanager
def paused_stream(site: RoutedSite) -> Iterator[None]:
    """Receive the first line of a response, keep the app silent during the block, and then receive the rest."""
    file = site.shared_dir / uuid.uuid4().hex
    try:
        with site.open("/", {"X-Probe": "stream", "X-File": f"/cache/{file.name}"}) as response:
            assert response.readline() == b"first\n"
            yield
            file.touch()
            assert response.read() == b"last\n"
    finally:
        file.touch()  # This frees the server's worker for the next check.


def stream(site: RoutedSite) -> None:
    with paused_stream(site):
        pass


def paths(site: RoutedSite) -> None:
    for path in ("/vendor/42", "/caf%C3%A9/a%20b+c", "/users/ann@example.test", "/report.pdf"):
        request = describe(site, f"{path}?a=%26&b=1")
        assert (request["path"], request["query"]) == (unquote(path), "a=%26&b=1")


def path_is_decoded_once(site: RoutedSite) -> None:
    assert describe(site, "/my%2520file")["path"] == "/my%20file"


def path_is_not_forgeable(site: RoutedSite) -> None:
    """Otherwise a visitor could reach `/admin` through a route without its password."""
    assert describe(site, "/open/admin", {"SCRIPT_NAME": "/open", "PATH_INFO": "/admin"})["path"] == "/open/admin"


def _describe_forged_request(site: RoutedSite) -> dict[str, Any]:
    names = ("X-Forwarded-For", "X-Real-IP", "X_Forwarded_For", "X_Real_IP")
    return describe(site, "/", dict.fromkeys(names, "192.0.2.6") | {"X-Forwarded-Proto": "http"})


def forwarded_headers(site: RoutedSite) -> None:
    headers = _describe_forged_request(site)["headers"]
    assert (headers["x-forwarded-for"], headers["x-forwarded-proto"]) == (VISITOR_ADDRESS, "https")


def address(site: RoutedSite) -> None:
    assert _describe_forged_request(site)["address"] == VISITOR_ADDRESS


def scheme(site: RoutedSite) -> None:
    assert _describe_forged_request(site)["scheme"] == "https"


def ranges(site: RoutedSite) -> None:
    response = site.fetch("/static/video.mp4", {"Range": "bytes=2-4"})
    assert (response.status, response.body) == (206, b"234")


def content_types(site: RoutedSite) -> None:
    for name, types in TYPES_BY_FILE.items():
        assert site.fetch(f"/static/{name}").headers.get_content_type() in types, name


def file_names(site: RoutedSite) -> None:
    for name in ("my%20caf%C3%A9.txt", "vendor/panel/app.css"):
        assert site.fetch(f"/static/{name}").body == b"0123456789", name


PAGE_CHECKS = (large_cookie, large_cookie_in_pieces, many_headers, long_url)
"""These need only a page at `/`."""
PROBE_CHECKS = (
    *(request_headers, underscore_in_header, large_response_header, upload, chunked_upload, stream),
    *(paths, path_is_decoded_once, path_is_not_forgeable, forwarded_headers, address, scheme),
)
"""These need an app of `tests.buildpack.servers.probes`."""
FILE_CHECKS = (ranges, content_types, file_names)
"""These need `FILES`."""
