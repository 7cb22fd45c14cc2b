"""Run the dashboard in this process, and request its pages without a browser."""

from __future__ import annotations

import asyncio
import http.client
import select
import ssl
from collections.abc import AsyncIterator, Mapping
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from urllib.parse import urlencode

from controller.web.daemon import listen
from discovery.wire.tls.certificates import create_self_signed
from rootfs.build.guides import guides_dir
from tests.support.npm import assets_dir


@asynccontextmanager
async def running_dashboard(controller_url: str, key: str, directory: Path, ca_pem: bytes = b"") -> AsyncIterator[str]:
    """Serve the dashboard with a self-signed certificate, and yield its `IP:PORT`."""
    certificate = create_self_signed("dashboard", ["127.0.0.1"])
    (directory / "cert.pem").write_bytes(certificate.pem)
    (directory / "ca.pem").write_bytes(ca_pem or certificate.certificate_pem)
    environment = {
        "PORT": "0",
        "CONTROLLER_URL": controller_url,
        "DASHBOARD_KEY": key,
        "TLS_DIR": str(directory),
        "ASSETS_DIR": str(assets_dir()),
        "GUIDES_DIR": str(guides_dir()),
    }
    async with listen(environment, "127.0.0.1") as port:
        yield f"127.0.0.1:{port}"


@dataclass
class PageReply:
    """A response. The body of a stream or WebSocket is not read."""

    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def text(self) -> str:
        return self.body.decode()


@dataclass
class PageClient:
    """Sends requests as a browser with the session `token` does. It follows no redirects."""

    origin: str
    address: str
    token: str = ""
    idle_connections: list[http.client.HTTPSConnection] | None = None
    """With a list, connections are reused, and its owner must close those that remain in it."""

    async def get(self, path: str, headers: Mapping[str, str] = {}) -> PageReply:
        return await self.request("GET", path, headers=headers)

    async def post(self, path: str, form: Mapping[str, object] = {}, headers: Mapping[str, str] = {}) -> PageReply:
        return await self.request("POST", path, urlencode(form, doseq=True).encode(), headers)

    async def request(
        self, method: str, path: str, body: bytes | None = None, headers: Mapping[str, str] = {}
    ) -> PageReply:
        """Send a request. A header with an empty value is omitted."""
        fields = {
            "Host": self.origin.removeprefix("https://"),
            "Origin": self.origin,
            "Cookie": self.token and f"__Host-session={self.token}",
            "Content-Type": "application/x-www-form-urlencoded",
            **headers,
        }

        def exchange() -> PageReply:
            with ExitStack() as cleanup:
                connection = self._connection()
                cleanup.callback(connection.close)
                connection.request(method, path, body, {name: value for name, value in fields.items() if value})
                with connection.getresponse() as response:
                    is_stream = response.headers.get_content_type() == "text/event-stream"
                    reply = PageReply(response.status, response.headers, b"" if is_stream else response.read())
                if self.idle_connections is not None and connection.sock and not is_stream and "Upgrade" not in fields:
                    self.idle_connections.append(connection)
                    cleanup.pop_all()
                return reply

        return await asyncio.to_thread(exchange)

    def _connection(self) -> http.client.HTTPSConnection:
        while self.idle_connections:
            connection = self.idle_connections.pop()
            poller = select.poll()
            poller.register(connection.sock, select.POLLIN)
            if not poller.poll(0):
                return connection
            connection.close()  # The server has closed it.
        return http.client.HTTPSConnection(self.address, context=_unverified_context(), timeout=60)


@cache
def _unverified_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context
