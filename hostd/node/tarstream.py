"""Sends a folder as a tar, while tar(1) reads it. Called by `hostd.node.self_update` and `hostd.host.volumes`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

from starlette.responses import Response

from discovery.wire.http.server import RequestContext, send_stream

_PART_BYTES = 1024 * 1024


async def send(call: RequestContext, folder: Path, name: str, *options: str) -> Response:
    """Answer with what is called `name` in a folder; the answer breaks off if tar fails."""
    tar = await asyncio.create_subprocess_exec(
        "tar", "-C", str(folder), *options, "-cf", "-", name, stdout=asyncio.subprocess.PIPE
    )

    async def parts() -> AsyncIterator[bytes]:
        assert tar.stdout is not None
        while part := await tar.stdout.read(_PART_BYTES):
            yield part
        if status := await tar.wait():
            raise ConnectionAbortedError(f"tar ended with status {status}")

    try:
        return await send_stream(call, parts(), "application/octet-stream", b"")
    finally:
        if tar.returncode is None:
            tar.kill()
        await tar.communicate()  # `wait` would never return while unread output keeps the pipe open
