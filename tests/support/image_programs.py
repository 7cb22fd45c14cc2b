"""Let a provider in the test's process run the real programs of its image. This needs root."""

from __future__ import annotations

import asyncio
import fcntl
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from controller.model.resources import JOB_UID
from hostd.types import INTERNAL_ROUTER_HOST
from rootfs.build.images import build_images
from rootfs.oci.store import ImageStore
from vagrant.lab.node import IMAGE_CACHE_DIR

_ENTER_SCRIPT = f'mount --bind -o ro "$0" /usr && exec unshare --map-user={JOB_UID} --map-group={JOB_UID} "$@"'


def _unpacked_usr(image_name: str) -> Path:
    """Return an image's /usr, which is cached."""
    (cache_dir := IMAGE_CACHE_DIR.with_name("unpacked-images")).mkdir(parents=True, exist_ok=True)
    with (cache_dir / "lock").open("w") as lock, tempfile.TemporaryDirectory(dir=cache_dir) as name:
        fcntl.flock(lock, fcntl.LOCK_EX)
        images = build_images(Path(name, "store"), IMAGE_CACHE_DIR, names=[image_name], progress=lambda _: None)
        layers = next(image.layers for image in images if image.name == image_name)
        directory = cache_dir / "-".join((image_name, *(layer.digest[-12:] for layer in layers)))
        if not directory.exists():
            for layer in layers:
                blob = ImageStore(Path(name, "store")).blob(layer.digest)
                subprocess.run(["tar", "--extract", "--file", blob, "--directory", name], check=True)
            Path(name, "usr").rename(directory)
    return directory


@contextmanager
def image_programs(image_name: str) -> Iterator[None]:
    """Run each subprocess of asyncio with the image's /usr, as a job's user who owns the test's files.

    In its environment, the internal router's address is replaced by the loopback address.
    """
    usr_dir, start_real = _unpacked_usr(image_name), asyncio.create_subprocess_exec

    async def start(*args: str | Path, env: dict[str, str], **options: Any) -> asyncio.subprocess.Process:
        env = {name: value.replace(INTERNAL_ROUTER_HOST, "127.0.0.1") for name, value in env.items()}
        env["PATH"] = "/usr/sbin:/usr/bin"
        return await start_real("unshare", "--mount", "sh", "-c", _ENTER_SCRIPT, usr_dir, *args, env=env, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio, "create_subprocess_exec", start)
        yield
