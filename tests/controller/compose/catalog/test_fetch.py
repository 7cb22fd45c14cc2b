"""Downloading a catalog over HTTPS."""

from __future__ import annotations

import asyncio
import ssl
from contextlib import closing
from pathlib import Path

import pytest

from controller.compose.catalog.fetch import fetch_index
from discovery.wire.errors import Invalid
from discovery.wire.tls.certificates import create_self_signed
from tests.support.ports import free_port

pytestmark = pytest.mark.real_time


@pytest.fixture
def tls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ssl.SSLContext:
    """Return a server's context for localhost. Its self-signed certificate is in the file `pem`."""
    (tmp_path / "pem").write_bytes(create_self_signed("catalog", ["localhost"]).pem)
    monkeypatch.setenv("no_proxy", "localhost")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "pem")
    return context


async def test_untrusted_certificate_is_named(tls: ssl.SSLContext) -> None:
    port = free_port()
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", port, ssl=tls)
    with closing(server), pytest.raises(Invalid, match=r"certificate is not trusted \(self.signed certificate\)"):
        await asyncio.to_thread(fetch_index, f"https://localhost:{port}/templates.json")


async def test_redirect_away_from_tls_is_not_followed(
    tls: ssl.SSLContext, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    port, locations = free_port(), ["/moved.json", f"http://localhost:{free_port()}/marker"]

    async def redirect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(f"HTTP/1.1 302 Found\r\nLocation: {locations.pop(0)}\r\nContent-Length: 0\r\n\r\n".encode())
        writer.transport.abort()

    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "pem"))
    server = await asyncio.start_server(redirect, "127.0.0.1", port, ssl=tls)
    with closing(server), pytest.raises(Invalid, match="without TLS"):
        await asyncio.to_thread(fetch_index, f"https://localhost:{port}/templates.json")
    assert not locations
