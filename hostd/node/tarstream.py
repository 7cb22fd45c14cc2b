"""Stream a directory as an HTTP response, using tar(1)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

from starlette.responses import Response

from discovery.wire.http.server import RequestContext, send_stream
from rootfs.commands import LOW_PRIORITY

_CHUNK_BYTES = 1024 * 1024
_EXIT_FILES_CHANGED = 1


async def send(
    request: RequestContext,
    directory: Path,
    name: str,
    *options: str,
    headers: dict[str, str] | None = None,
    allows_changes: bool = False,
) -> Response:
    """Respond with a tar of the entry `name` in `directory`. The response is aborted if tar fails.

    With `allows_changes`, files may change or vanish while they are read.
    """
    tar = await asyncio.create_subprocess_exec(
        *LOW_PRIORITY, "tar", "-C", str(directory), *options, "-cf", "-", name, stdout=asyncio.subprocess.PIPE
    )

    async def chunks() -> AsyncIterator[bytes]:
        assert tar.stdout is not None
        while chunk := await tar.stdout.read(_CHUNK_BYTES):
            yield chunk
        status = await tar.wait()
        if status and not (allows_changes and status == _EXIT_FILES_CHANGED):
            raise ConnectionAbortedError(f"tar exited with status {status}")

    try:
        return await send_stream(request, chunks(), "application/octet-stream", b"", headers=headers)
    finally:
        if tar.returncode is None:
            tar.kill()
        await tar.communicate()  # `wait` would never return while unread output keeps the pipe open
