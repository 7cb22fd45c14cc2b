"""Let a provider in the test's process run the real programs of its image. This needs root."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from controller.model.resources import JOB_UID
from hostd.types.network import INTERNAL_ROUTER_HOST
from vagrant.lab.image_files import unpacked_usr

_ENTER_SCRIPT = f'mount --bind -o ro "$0" /usr && exec unshare --map-user={JOB_UID} --map-group={JOB_UID} "$@"'


@contextmanager
def image_programs(image_name: str) -> Iterator[None]:
    """Run each subprocess of asyncio with the image's /usr, as a job's user who owns the test's files.

    In its environment, the internal router's address is replaced by the loopback address.
    """
    usr_dir, start_real = unpacked_usr(image_name), asyncio.create_subprocess_exec

    async def start(*args: str | Path, env: dict[str, str], **options: Any) -> asyncio.subprocess.Process:
        env = {name: value.replace(INTERNAL_ROUTER_HOST, "127.0.0.1") for name, value in env.items()}
        env["PATH"] = "/usr/sbin:/usr/bin"
        return await start_real("unshare", "--mount", "sh", "-c", _ENTER_SCRIPT, usr_dir, *args, env=env, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio, "create_subprocess_exec", start)
        yield
