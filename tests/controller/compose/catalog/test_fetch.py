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


@pytest.mark.real_time
async def test_redirect_away_from_tls_is_not_followed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    port, locations = free_port(), ["/moved.json", f"http://localhost:{free_port()}/marker"]

    async def redirect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(f"HTTP/1.1 302 Found\r\nLocation: {locations.pop(0)}\r\nContent-Length: 0\r\n\r\n".encode())
        writer.transport.abort()

    (tmp_path / "pem").write_bytes(create_self_signed("catalog", ["localhost"]).pem)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "pem"))
    monkeypatch.setenv("no_proxy", "localhost")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "pem")
    server = await asyncio.start_server(redirect, "127.0.0.1", port, ssl=tls)
    with closing(server), pytest.raises(Invalid, match="without TLS"):
        await asyncio.to_thread(fetch_index, f"https://localhost:{port}/templates.json")
    assert not locations
