"""A customer outside the cluster, who uses the apps over HTTPS all the time and records the results."""

from __future__ import annotations

import hashlib
import itertools
import json
import random
import re
import secrets
import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from http.client import HTTPConnection, HTTPException
from http.cookies import SimpleCookie
from pathlib import Path

from urllib3 import encode_multipart_formdata

from discovery import clock
from tests.production.history import PROJECT, PROJECT_APP, STORES, ProductionHistory, ShopPage, ShopState, Visit

DOMAIN = "apps.example.test"
CONNECT_TIMEOUT_S, RESPONSE_TIMEOUT_S = 2, 20
SHOP_PAUSE_S, BLOG_PAUSE_S = 0.4, 0.5
PROJECT_PAUSE_S = 0.5
ROUNDS_PER_SIGN_IN = 20
"""Hashing a password costs the shop more CPU time than this many rounds."""


class NoConnection(ConnectionError):
    """A new connection has failed."""


def _neighbours() -> dict[str, str]:
    """Return the MAC address of each IP address in the visitor's network."""
    rows = (line.split() for line in Path("/proc/thread-self/net/arp").read_text().splitlines()[1:])
    return {row[0]: row[3] for row in rows}


@dataclass(frozen=True)
class WebClient:
    """Like a browser, it verifies certificates, keeps cookies, and tries each address. It never repeats a request."""

    host: str
    resolve: Callable[[str], list[str]]
    tls: ssl.SSLContext
    cookies: dict[str, str] = field(default_factory=dict)
    headers: dict[str, str] = field(default_factory=dict)

    def get(self, path: str) -> str:
        return self._send("GET", path, None, {}, expected="200")

    def post(self, path: str, redirect: str = "/", **fields: str | tuple[str, bytes]) -> None:
        body, content_type = encode_multipart_formdata({"csrfmiddlewaretoken": self.cookies["csrftoken"], **fields})
        headers = {"Content-Type": content_type, "Origin": f"https://{self.host}"}
        self._send("POST", path, body, headers, expected=f"302 {redirect}")

    def submit(self, path: str, body: bytes = b"") -> str:
        return self._send("POST", path, body, {}, expected="200")

    def _send(self, method: str, path: str, body: bytes | None, headers: dict[str, str], *, expected: str) -> str:
        cookie = "; ".join(f"{name}={value}" for name, value in self.cookies.items())
        with closing(HTTPConnection(self.host)) as connection:
            connection.sock = self.tls.wrap_socket(self._connect(), server_hostname=self.host)
            try:
                connection.request(method, path, body, self.headers | headers | {"Cookie": cookie})
                response = connection.getresponse()
                text = response.read().decode()
            except HTTPException as error:
                raise ConnectionError(repr(error)) from error
        status = f"{response.status} {response.getheader('Location', '')}".strip()
        assert status == expected, f"status {status}"
        for header in response.headers.get_all("Set-Cookie", []):
            # Django deletes the session's cookie while Valkey is unreachable. Keep it, to see if the session survives.
            self.cookies.update({name: morsel.value for name, morsel in SimpleCookie(header).items() if morsel.value})
        return text

    def _connect(self) -> socket.socket:
        addresses = self.resolve(self.host)
        for address in random.sample(addresses, len(addresses)):
            with suppress(OSError):
                stream = socket.create_connection((address, 443), CONNECT_TIMEOUT_S)
                stream.settimeout(RESPONSE_TIMEOUT_S)
                return stream
        raise NoConnection("no address accepts a connection")


def _artwork(item: str) -> bytes:
    return random.Random(item).randbytes(20_000)


def _parse_page(html: str) -> ShopPage:
    assert "Export your data" in html, "signed out"
    products = ", ".join(re.findall(r"<option [^>]*>([^<]*)", html))
    return {**parse_code(html), "products": products}


def parse_code(html: str) -> ShopPage:
    """Return the parts of the home page that come from the release."""
    texts = dict(re.findall(r'id="(version|banner)">([^<]*)', html))
    banner, _, season = texts["banner"].partition("/")
    return {"version": texts["version"], "banner": banner, "season": season}


def write_item(client: WebClient, store: str, item: str) -> None:
    if store == "uploads":
        client.post("/uploads/", artwork=(item, _artwork(item)))
    else:
        client.post(f"/{store}/", product="1", text=item)


def read_state(client: WebClient) -> ShopState:
    """Read the shop or a fork. An upload with the wrong content counts as absent."""
    html, export = client.get("/"), json.loads(client.get("/export/"))
    orders = {order["text"]: order["status"] for order in export["orders"]}
    assert len(orders) == len(export["orders"]), "an order was placed twice"
    uploads = (name for name, sha in export["uploads"].items() if sha == hashlib.sha256(_artwork(name)).hexdigest())
    last_printed = max((item for item, status in orders.items() if status == "printed"), default="")
    report = re.search(r'datetime="([^"]+)', html)
    return ShopState(
        at=clock.now_s(),
        page=_parse_page(html),
        items={"orders": frozenset(orders), "drafts": frozenset(export["drafts"]), "uploads": frozenset(uploads)},
        last_printed=last_printed,
        overtaken={item: status for item, status in orders.items() if item < last_printed and status != "printed"},
        reported_at=datetime.fromisoformat(report[1]).timestamp() if report else 0,
    )


class Visitor:
    def __init__(self, history: ProductionHistory, resolve: Callable[[str], list[str]], root_pem: str) -> None:
        tls = ssl.create_default_context(cadata=root_pem)
        self.shop, self.blog = WebClient(f"shop.{DOMAIN}", resolve, tls), WebClient(f"blog.{DOMAIN}", resolve, tls)
        self.project = WebClient(f"{PROJECT_APP}.{DOMAIN}", resolve, tls)
        self._history = history
        self._password = secrets.token_urlsafe()
        self._write_lock = threading.Lock()
        self._ticket_lock = threading.Lock()
        self._stop = threading.Event()

    @contextmanager
    def visiting(self, *, has_project: bool) -> Iterator[None]:
        """Create an account, and use the apps until the block ends."""
        self.shop.get("/signup/")
        self.shop.post("/signup/", "/login/", username="ada", password1=self._password, password2=self._password)
        self._sign_in(self.shop)
        with ThreadPoolExecutor() as threads:
            loops = [threads.submit(self._use_shop), threads.submit(self._read_blog)]
            if has_project:
                loops.append(threads.submit(self._order_tickets))
            try:
                yield
            finally:
                self._stop.set()
                for loop in loops:
                    loop.result()

    def read_state(self) -> ShopState:
        """Read the shop between two writes."""
        with self._write_lock:
            return read_state(self.shop)

    def read_state_with_tickets(self) -> ShopState:
        """Read the shop and the compose project, both between two writes."""
        with self._ticket_lock:
            seats = frozenset(self.read_tickets())
            state = self.read_state()
        return replace(state, items={**state.items, PROJECT: seats})

    def read_tickets(self) -> dict[str, bool]:
        """Return each order of the compose project, and whether its worker has printed it."""
        return dict(json.loads(self.project.get("/cgi-bin/api/tickets")))

    def read_project_versions(self) -> dict[str, int]:
        """Return the versions of `web`, of the last `worker` that wrote to web's database, and of its `schema`."""
        return dict(json.loads(self.project.get("/cgi-bin/api/versions")))

    def _use_shop(self) -> None:
        def view_page() -> None:
            page = _parse_page(self.shop.get("/"))
            self._history.pages.append((clock.now_s(), page))

        for number in itertools.count(1):
            item = f"{number:06}"
            actions = {"page": view_page} | {store: partial(write_item, self.shop, store, item) for store in STORES}
            if number % ROUNDS_PER_SIGN_IN == 0:
                actions["sign-in"] = partial(self._sign_in, replace(self.shop, cookies={}))
            for name, action in actions.items():
                if self._stop.wait(SHOP_PAUSE_S):
                    return
                with self._write_lock:
                    self._record("shop", name, action, item)

    def _read_blog(self) -> None:
        def view_page() -> None:
            assert self.blog.get("/").startswith("Hello from Flynn"), "another app's page"

        while not self._stop.wait(BLOG_PAUSE_S):
            self._record("blog", "page", view_page)

    def _order_tickets(self) -> None:
        for number in itertools.count(1):
            item = f"{number:06}"
            order = partial(self.project.submit, f"/cgi-bin/api/order?{item}")
            for name, action in (("page", self.read_project_versions), (PROJECT, order)):
                if self._stop.wait(PROJECT_PAUSE_S):
                    return
                with self._ticket_lock:
                    self._record(PROJECT_APP, name, action, item)

    def _sign_in(self, client: WebClient) -> None:
        client.get("/login/")
        client.get("/static/shop/style.css")
        client.post("/login/", username="ada", password=self._password)

    def _record(self, app: str, name: str, action: Callable[[], object], item: str = "") -> None:
        started_at, message, neighbours, is_reset = clock.now_s(), "", _neighbours(), False
        try:
            action()
        except (OSError, AssertionError) as error:
            message = str(error) or repr(error)
            has_moved = any(_neighbours().get(address, mac) != mac for address, mac in neighbours.items())
            is_reset = has_moved and isinstance(error, OSError) and not isinstance(error, NoConnection)
        self._history.visits.append(Visit(app, name, started_at, clock.now_s(), message, item, is_reset))
