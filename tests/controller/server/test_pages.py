"""What a first deploy sees on the pages of a real HTTP server."""

from __future__ import annotations

import asyncio
import gzip

import pytest

from controller.model.routes import RouteUrl
from controller.server.diagnosis.pages import PageFindings, inspect_pages
from hostd.types.health import HealthCheck
from hostd.types.jobs import Job, JobSpec
from hostd.types.network import Port

HOME_PAGE = b'<link rel="stylesheet" href="/a.css">'


@pytest.mark.parametrize(
    ("home_page", "expected"),
    [
        (HOME_PAGE, PageFindings(missing_asset="/a.css")),
        (gzip.compress(HOME_PAGE), PageFindings(missing_asset="/a.css")),
        (b"Hello", PageFindings()),
        (b"", PageFindings(lacks_home_page=True)),
    ],
    ids=["plain", "compressed", "no assets", "no home page"],
)
async def test_missing_page_or_asset_is_noticed(home_page: bytes, expected: PageFindings) -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        is_home = (await reader.readuntil(b"\r\n\r\n")).startswith(b"GET / ")
        writer.write(b"HTTP/1.0 200 OK\r\n\r\n" + home_page if is_home and home_page else b"HTTP/1.0 404 No\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1") as server:
        spec = JobSpec(id="a", layers=(), args=(), ports=(Port(check=HealthCheck(kind="http-any")),))
        ports = (server.sockets[0].getsockname()[1],)
        job = Job(spec=spec, host_id="a", status="running", host_ip="127.0.0.1", ports=ports)
        assert await inspect_pages(job, RouteUrl(route_id="a", url="http://a.test")) == expected
