"""The synchronous client's reuse of connections and its handling of broken responses."""

from __future__ import annotations

import asyncio
import os
import ssl
from contextlib import closing, suppress
from pathlib import Path

import pytest

from discovery.wire.errors import Conflict, Invalid, ServiceError, Unauthorized, Unavailable
from discovery.wire.http import sync_client
from discovery.wire.http.sync_client import SyncHttpClient, certificate_pin
from discovery.wire.tls.certificates import create_self_signed

OK_HEAD = b"HTTP/1.1 200 OK\r\nContent-Length: 999\r\n\r\n"


@pytest.mark.parametrize(
    ("scheme", "has_context", "response", "error_class", "hint"),
    [
        ("http", False, OK_HEAD + b"data: 1\n\ndata: 2", Unavailable, ""),
        ("http", False, OK_HEAD + b'event: error\ndata: {"code": "conflict", "message": ""}\n', Conflict, ""),
        ("http", False, b'HTTP/1.1 400 X\r\n\r\n{"code": "invalid", "message": ""}', Invalid, ""),
        ("http", False, b"", Unavailable, ""),
        ("https", False, b"", Unavailable, "try again"),
        ("https", False, OK_HEAD, Unauthorized, "with its pin"),
        ("https", True, b"", Unauthorized, "check that the certificate"),
    ],
)
async def test_failure_is_classified_by_its_likely_cause(
    scheme: str, has_context: bool, response: bytes, error_class: type[ServiceError], hint: str
) -> None:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await reader.read(65536)
            writer.write(response)

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT) if has_context else None
    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        address = f"{scheme}://cluster.invalid:{server.sockets[0].getsockname()[1]}"
        client = SyncHttpClient(address, connect_to="127.0.0.1", pin="pin", tls=tls)
        with pytest.raises(error_class) as caught:
            await asyncio.to_thread(lambda: list(client.events("/", int)))
    assert hint in caught.value.hint if hint else not caught.value.hint


async def test_partly_read_close_delimited_response_is_closed() -> None:
    disconnected = asyncio.Event()

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            writer.write(b'HTTP/1.1 200 OK\r\n\r\nevent: error\ndata: {"code": "conflict", "message": ""}\n')
            await reader.read()
        disconnected.set()

    with closing(await asyncio.start_server(respond, "127.0.0.1", 0)) as server:
        client = SyncHttpClient(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
        with pytest.raises(Conflict) as _caught:  # The traceback keeps the response from being garbage collected.
            await asyncio.to_thread(lambda: list(client.events("/", int)))
        await asyncio.wait_for(disconnected.wait(), 10)


async def test_connection_is_reused_only_while_it_is_recent_open_and_fully_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    writers: list[asyncio.StreamWriter] = []

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        answer = b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n%d" % len(writers)
        with suppress(asyncio.IncompleteReadError, OSError):
            while request := await reader.readuntil(b"\r\n\r\n"):
                writer.write(OK_HEAD + b"data: 0\n\n" if b"/events" in request else answer)

    async def connection_number() -> int:
        number: int = await asyncio.to_thread(lambda: client.request("POST", "/", into=int))
        return number

    certificate, context = create_self_signed("server"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    (tmp_path / "cert.pem").write_bytes(certificate.pem)
    context.load_cert_chain(tmp_path / "cert.pem")
    pin = certificate_pin(ssl.PEM_cert_to_DER_cert(certificate.certificate_pem.decode()))
    monkeypatch.setattr(sync_client, "REUSE_WINDOW_S", 600)
    with closing(await asyncio.start_server(respond, "127.0.0.1", 0, ssl=context)) as server:
        client = SyncHttpClient(f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}", pin=pin)
        assert [await connection_number(), await connection_number()] == [1, 1]
        writers[0].transport.abort()
        await writers[0].wait_closed()
        assert await connection_number() == 2
        with closing(client.events("/events", int)) as events:
            await asyncio.to_thread(next, events)
        monkeypatch.setattr(sync_client, "REUSE_WINDOW_S", 0)
        assert [await connection_number(), await connection_number()] == [3, 4]
        for writer in writers:
            writer.transport.abort()


async def test_corrupted_connection_is_not_taken_for_a_refused_key(tmp_path: Path) -> None:
    """Otherwise nothing is retried, and `flynn logout` believes that the token has already been revoked."""

    async def corrupt(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        os.write(writer.get_extra_info("socket").fileno(), b"not a TLS record")
        writer.transport.abort()

    certificate, context = create_self_signed("server"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    (tmp_path / "cert.pem").write_bytes(certificate.pem)
    context.load_cert_chain(tmp_path / "cert.pem")
    pin = certificate_pin(ssl.PEM_cert_to_DER_cert(certificate.certificate_pem.decode()))
    with closing(await asyncio.start_server(corrupt, "127.0.0.1", 0, ssl=context)) as server:
        client = SyncHttpClient(f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}", pin=pin)
        with pytest.raises(Unavailable, match="connection lost"):
            await asyncio.to_thread(lambda: client.request("GET", "/"))
