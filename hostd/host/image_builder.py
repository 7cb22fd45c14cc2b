"""Build images in a subprocess, so that the build's code and memory stay out of hostd.

The subprocess runs this module. It writes one JSON value per line: a string for progress, or an `ErrorBody` if the
build fails. Killing it is safe at any time. Its mounts are in a namespace that ends with it (`rootfs.build.debian`),
and the next build removes its scratch files.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import AsyncGenerator, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Literal

import msgspec

from discovery.wire.errors import ErrorBody, ServiceError
from hostd.config import HostdConfig
from hostd.errors import HostFull, ImageBuildError
from rootfs.errors import OutOfSpace, RootfsError

_BUILD_TIMEOUT_S = 3600.0
_LINE_MAX_BYTES = 1024 * 1024
_NICE_INCREMENT = 10  # The node's jobs take precedence.


def run_build(config: HostdConfig, name: str, *, is_fresh: bool) -> AsyncGenerator[str]:
    """Build one image. See `run_builder`."""
    return run_builder(config, "fresh" if is_fresh else "build", [name])


async def run_builder(
    config: HostdConfig, action: Literal["build", "fresh", "patch", "cache"], names: Iterable[str]
) -> AsyncGenerator[str]:
    """Run the subprocess and yield progress lines. Closing the generator kills it, and so does hostd's exit.

    Raises:
        ImageBuildError: The build failed, was killed or timed out.
        HostFull: There is not enough disk space.
    """
    name = " ".join(names)
    arguments = (str(config.images_dir), str(config.cache_dir), config.image_suite, config.image_mirror, name, action)
    process = await asyncio.create_subprocess_exec(
        *("setpriv", "--pdeathsig", "KILL", sys.executable, "-P", "-m", __name__, *arguments),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        limit=_LINE_MAX_BYTES,
        cwd="/",
        start_new_session=True,
    )
    assert process.stdout is not None
    deadline_s = asyncio.get_running_loop().time() + _BUILD_TIMEOUT_S
    decoder = msgspec.json.Decoder(str | ErrorBody)
    try:
        while True:
            async with asyncio.timeout_at(deadline_s):
                if not (line := await process.stdout.readline()):
                    await process.wait()
                    break
            event = decoder.decode(line)
            if isinstance(event, ErrorBody):
                raise ServiceError.from_body(event)
            yield event
    except TimeoutError:
        message = f"cannot build image {name}: timed out after {_BUILD_TIMEOUT_S:g} s"
        raise ImageBuildError(message, hint="check that this host reaches Debian's archive") from None
    finally:
        if process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
    if process.returncode != 0:
        message = f"cannot build image {name}: the build process exited with status {process.returncode}"
        raise ImageBuildError(message, hint=f"see hostd's log, or run `hostd image build {name}` on {config.host_id}")


def _emit(event: str | ErrorBody) -> None:
    sys.stdout.buffer.write(msgspec.json.encode(event) + b"\n")
    sys.stdout.buffer.flush()


def main() -> None:
    """Run one action. The arguments are the store, cache, suite, mirror, image names and action."""
    from rootfs.build.images import build_images, cache_stored_packages
    from rootfs.build.patches import patch_images

    store_dir, cache_dir = map(Path, sys.argv[1:3])
    suite, mirror, name, action = sys.argv[3:]
    os.umask(0o022)  # With hostd's umask, only root could read the image's files.
    os.nice(_NICE_INCREMENT)
    try:
        if action == "patch":
            patch_images(store_dir, cache_dir, name.split(), _emit, suite=suite, mirror=mirror)
        elif action == "cache":
            cache_stored_packages(store_dir, cache_dir, name.split(), suite=suite)
        else:
            is_fresh = action == "fresh"
            build_images(
                store_dir, cache_dir, names=[name], progress=_emit, suite=suite, mirror=mirror, ignore_cache=is_fresh
            )
    except RootfsError as error:
        error_class = HostFull if isinstance(error, OutOfSpace) else ImageBuildError
        _emit(error_class(f"cannot build image {name}: {error}", hint=error.hint).to_body())
        sys.exit(1)


if __name__ == "__main__":
    main()
