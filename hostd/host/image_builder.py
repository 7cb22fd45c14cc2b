"""Build an on-demand image in a subprocess, so that the build's code and memory stay out of hostd.

The subprocess runs this module. It writes one JSON value per line: a string for progress, or an `ErrorBody` if the
build fails. Killing it is safe at any time. Its mounts are in a namespace that ends with it (`rootfs.build.debian`),
and the next build removes its scratch files.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import AsyncGenerator
from contextlib import suppress
from pathlib import Path

import msgspec

from discovery.wire.errors import ErrorBody, ServiceError
from hostd.config import HostdConfig
from hostd.errors import HostFull, ImageBuildError
from rootfs.errors import OutOfSpace, RootfsError

_BUILD_TIMEOUT_S = 3600.0
_LINE_MAX_BYTES = 1024 * 1024
_NICE_INCREMENT = 10  # The node's jobs take precedence.


async def run_build(config: HostdConfig, name: str, *, is_fresh: bool) -> AsyncGenerator[str]:
    """Build an image and yield progress lines. Closing the generator kills the build, and so does hostd's exit.

    Raises:
        ImageBuildError: The build failed, was killed or timed out.
        HostFull: There is not enough disk space.
    """
    arguments = (
        str(config.images_dir),
        str(config.cache_dir),
        config.image_suite,
        config.image_mirror,
        name,
        "fresh" if is_fresh else "",
    )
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
    """Build one image. The arguments are the store, cache, suite, mirror, image name, and `fresh` or nothing."""
    from rootfs.build.images import build_images

    store_dir, cache_dir, suite, mirror, name, fresh = sys.argv[1:]
    os.umask(0o022)  # With hostd's umask, only root could read the image's files.
    os.nice(_NICE_INCREMENT)
    try:
        build_images(
            Path(store_dir),
            Path(cache_dir),
            names=[name],
            progress=_emit,
            suite=suite,
            mirror=mirror,
            ignore_cache=bool(fresh),
        )
    except RootfsError as error:
        error_class = HostFull if isinstance(error, OutOfSpace) else ImageBuildError
        _emit(error_class(f"cannot build image {name}: {error}", hint=error.hint).to_body())
        sys.exit(1)


if __name__ == "__main__":
    main()
