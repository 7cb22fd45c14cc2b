"""Shared helpers for the tests in tests/controller/blobstore."""

from __future__ import annotations

from collections.abc import AsyncIterator

from discovery.wire.http.client import HttpClient


async def upload(url: str, content: bytes | AsyncIterator[bytes]) -> None:
    base_url, _, path = url.partition("/temp/")
    async with HttpClient(base_url) as job_client:
        await job_client.request("PUT", f"/temp/{path}", data=content)
