"""Run the dashboard in this process, and request its pages without a browser."""

from __future__ import annotations

import asyncio
import http.client
import ssl
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlencode

from controller.web.daemon import listen
from discovery.wire.tls.certificates import create_self_signed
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
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE

        def exchange() -> PageReply:
            with closing(http.client.HTTPSConnection(self.address, context=context, timeout=60)) as connection:
                connection.request(method, path, body, {name: value for name, value in fields.items() if value})
                with connection.getresponse() as response:
                    is_stream = response.headers.get_content_type() == "text/event-stream"
                    return PageReply(response.status, response.headers, b"" if is_stream else response.read())

        return await asyncio.to_thread(exchange)
