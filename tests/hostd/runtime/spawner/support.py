"""Shared helpers for the tests in tests/hostd/runtime/spawner."""

from __future__ import annotations

import asyncio
import errno
import os
from pathlib import Path

from hostd.runtime.spawner.messages import SpawnRequest
from tests.hostd.runtime.isolation import PATH, TIMEOUT_S
from tests.support.waiting import async_wait_until


def plain_request(job_id: str, command: str, **fields: object) -> SpawnRequest:
    settings: dict[str, object] = {"env": {"PATH": PATH}} | fields
    return SpawnRequest(id=job_id, args=("sh", "-c", command), **settings)  # type: ignore[arg-type]


async def remove_cgroup(cgroup: Path) -> None:
    """Remove a cgroup, retrying because it can stay busy briefly after its last process has exited."""

    def try_remove() -> bool:
        try:
            cgroup.rmdir()
        except OSError as error:
            if error.errno != errno.EBUSY:
                raise
            return False
        return True

    await async_wait_until(f"{cgroup} is removed", try_remove, TIMEOUT_S)


async def read_line(fd: int) -> str:
    """Read until a newline or end of file."""

    def read() -> bytes:
        data = b""
        while not data.endswith(b"\n") and (chunk := os.read(fd, 4096)):
            data += chunk
        return data

    return (await asyncio.wait_for(asyncio.to_thread(read), TIMEOUT_S)).decode()
