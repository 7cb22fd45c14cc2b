"""What the client for untrusted servers refuses. Each caller's own tests cover its address checks."""

from __future__ import annotations

import asyncio
import base64
import os
import ssl
import traceback
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

import pytest

from discovery.wire.http import outbound
from discovery.wire.tls.certificates import create_self_signed

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
REDIRECT = b"HTTP/1.1 302 Found\r\nLocation: %b\r\n\r\n"


@pytest.fixture(autouse=True)
def no_proxies(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


@asynccontextmanager
async def serve(*responses: bytes, tls: ssl.SSLContext | None = None) -> AsyncIterator[tuple[int, list[bytes]]]:
    """Answer one request per connection, repeating the last response. Yield the port and the requests' heads."""
    heads: list[bytes] = []

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, EOFError):
            heads.append(await reader.readuntil(b"\r\n\r\n"))
            writer.write(responses[min(len(heads), len(responses)) - 1])
            await writer.drain()
            if not writer.can_write_eof():
                writer.transport.abort()
                return
            writer.write_eof()
            await reader.read()

    async with await asyncio.start_server(answer, "127.0.0.1", 0, ssl=tls) as server:
        yield server.sockets[0].getsockname()[1], heads


async def download(url: str) -> bytes:
    return await asyncio.to_thread(
        outbound.download, url, user_agent="test", max_bytes=1024, timeout_s=10, may_stay_on_http=True
    )


async def post(url: str, tls: ssl.SSLContext) -> None:
    await asyncio.to_thread(outbound.post, url, {}, b"{}", tls=tls, timeout_s=10)


async def get(port: int, token: str = "") -> bytes:
    async with (
        outbound.connect("127.0.0.1", port) as streams,
        outbound.send(streams, "http://a.test", {"Authorization": f"Bearer {token}"}, max_bytes=1024) as response,
    ):
        return await response.aread()


@pytest.mark.parametrize(
    ("response", "error_class"),
    [
        (b"secret\r\n\r\n", outbound.MalformedResponse),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nsecret", outbound.MalformedResponse),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nsecret\r\n", outbound.MalformedResponse),
        (b"HTTP/1.1 200 OK\r\n\r\n" + b"secret" * 200, outbound.OversizedResponse),
    ],
)
async def test_bad_response_is_refused_and_not_quoted(response: bytes, error_class: type[OSError]) -> None:
    async with serve(response) as (port, _):
        for request in (get(port), download(f"http://127.0.0.1:{port}")):
            with pytest.raises(error_class) as caught:
                await request
            assert "secret" not in "".join(traceback.format_exception(caught.value))


async def test_interim_responses_count_towards_the_limit() -> None:
    async with serve(b"HTTP/1.1 103 Early Hints\r\n\r\n" * 100 + OK) as (port, _):
        with pytest.raises(outbound.OversizedResponse):
            await get(port)


async def test_line_break_in_a_header_is_neither_sent_nor_quoted() -> None:
    token = "secret\r\nHost: other"
    async with serve(OK) as (port, heads):
        with pytest.raises(OSError, match="a header of the request is invalid") as caught:
            await get(port, token)
    assert "secret" not in "".join(traceback.format_exception(caught.value))
    assert not heads


async def test_redirects_are_limited_and_carry_no_credentials() -> None:
    async with serve(REDIRECT % b"/again") as (port, heads):
        with pytest.raises(outbound.UnexpectedStatus, match="302"):
            await download(f"http://me:secret@127.0.0.1:{port}")
    assert len(heads) == 11
    assert not [head for head in heads if b"secret" in head or b"authorization" in head.lower()]


async def test_only_downloads_use_the_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    denied = b"HTTP/1.1 407 secret\r\n\r\n"
    async with serve(OK, denied) as (proxy_port, proxied), serve(OK) as (port, direct):
        for scheme in ("http", "https"):
            monkeypatch.setenv(f"{scheme}_proxy", f"me:p%40@127.0.0.1:{proxy_port}")
        assert await download("http://a.test/x") == b"ok"
        with pytest.raises(ConnectionError, match=r"^the proxy refused the connection$"):
            await download("https://a.test/x")
        await post(f"http://127.0.0.1:{port}", ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        await get(port)
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        await download(f"http://127.0.0.1:{port}")
    assert [head.split(b" HTTP/")[0] for head in proxied] == [b"GET http://a.test/x", b"CONNECT a.test:443"]
    assert [base64.b64encode(b"me:p@") in head for head in proxied + direct] == [True] * 2 + [False] * 3


async def test_certificate_must_be_trusted_and_match(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "pem").write_bytes(create_self_signed("server", ["localhost"]).pem)
    server_tls, trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.create_default_context(cafile=tmp_path / "pem")
    server_tls.load_cert_chain(tmp_path / "pem")
    async with serve(OK, tls=server_tls) as (port, heads):
        with pytest.raises(ssl.SSLCertVerificationError, match=r"self.signed"):
            await download(f"https://localhost:{port}")
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "pem"))
        for request in (download(f"https://127.0.0.1:{port}"), post(f"https://127.0.0.1:{port}", trusting)):
            with pytest.raises(ssl.SSLCertVerificationError, match="mismatch"):
                await request
        with pytest.raises(ssl.SSLCertVerificationError, match=r"self.signed"):  # A private CA replaces the system's.
            await post(f"https://localhost:{port}", ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        assert not heads
        assert await download(f"https://localhost:{port}") == b"ok"
