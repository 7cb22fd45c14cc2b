"""Shared helpers for the tests in tests/controller/server/api."""

from __future__ import annotations

import asyncio
import base64
import re
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing

import pytest

from controller.daemon import ControllerDaemon
from controller.server.api.routing import ApiEndpoint
from tests.controller.server.api.access import connect

BODY = b'{"role": "admin"}'
APP = "/apps/apricot"
Refusals = list[tuple[str, object, type[Exception]]]


def object_kind(endpoint: ApiEndpoint) -> str:
    match = re.search(r"\{(app|team|deleted_app|deployment|change|resource)\}", endpoint.path)
    return match[1] if match else ""


@asynccontextmanager
async def held_request(
    controller: ControllerDaemon, request: str, key: str = ""
) -> AsyncIterator[tuple[bytes, asyncio.StreamReader, asyncio.StreamWriter]]:
    """Send only the head of a request. Yield the status, which is 100 if the controller now waits for `BODY`."""
    reader, writer = await asyncio.open_connection("127.0.0.1", controller.port)
    with closing(writer):
        headers = f"Host: a\r\nAuthorization: Bearer {key}\r\nExpect: 100-continue\r\nContent-Length: {len(BODY)}"
        writer.write(f"{request} HTTP/1.1\r\n{headers}\r\n\r\n".encode())
        yield (await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), 30)).split()[1], reader, writer


def public_key(size_bytes: int = 32) -> str:
    blob = b"".join(len(part).to_bytes(4) + part for part in (b"ssh-ed25519", secrets.token_bytes(size_bytes)))
    return f"ssh-ed25519 {base64.b64encode(blob).decode()}"


async def assert_refused(controller: ControllerDaemon, key: str, refusals: Refusals) -> None:
    async with connect(controller, key) as http:
        for request, body, error in refusals:
            print(request, body)
            method, path = request.split()
            with pytest.raises(error):
                await http.request(method, path, body=body)
