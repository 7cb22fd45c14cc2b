"""Build on-demand images in a subprocess and through the API.

Most of the slow tests use the shared cache, which `make images` fills.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, suppress
from pathlib import Path
from unittest.mock import ANY, AsyncMock, Mock

import pytest
from msgspec.structs import replace

from discovery.wire.errors import Unavailable
from hostd.client import HostClient
from hostd.config import HostdConfig, load
from hostd.errors import HostFull, ImageBuildError, ImageNotFound
from hostd.host import image_builder
from hostd.host.image_builder import run_build
from rootfs.build.images import CACHE_DIR, build_images
from rootfs.errors import OutOfSpace, RootfsError
from rootfs.layers.unpack import unpack
from rootfs.oci.store import ImageStore
from tests.support.waiting import async_wait_until, wait_until
from vagrant.lab.node import up_node

pytestmark = pytest.mark.timeout(600)

APT_STARTED = "running apt-get update"
FRESH_BUILD_SCRIPT = """
import asyncio, sys
from pathlib import Path
from hostd.config import load
from hostd.host.image_builder import run_build

async def main():
    config = load({"state_dir": sys.argv[1]}, file=Path(sys.argv[1], "none.toml"))
    async for line in run_build(config, "restic", is_fresh=True):
        print(line, flush=True)
asyncio.run(main())
"""


@pytest.fixture
def config(tmp_path: Path) -> HostdConfig:
    """Return the settings of a node whose store has only the `base` image."""
    settings = load({"state_dir": str(tmp_path), "cache_dir": str(CACHE_DIR)}, file=tmp_path / "none.toml")
    build_images(settings.images_dir, names=["base"], progress=lambda _: None)
    return settings


@pytest.fixture
def daemon_umask() -> Iterator[None]:
    previous_umask = os.umask(0o077)
    yield
    os.umask(previous_umask)


async def collect(lines: AsyncIterator[str]) -> list[str]:
    return [line async for line in lines]


def pids_with(file_name: str, text: str) -> list[int]:
    """Return the processes whose `/proc/PID/<file_name>` contains `text`."""
    pids = []
    for path in Path("/proc").glob(f"[0-9]*/{file_name}"):
        with suppress(OSError):
            if text.encode() in path.read_bytes():
                pids.append(int(path.parent.name))
    return pids


def builder_pid(config: HostdConfig) -> int:
    (pid,) = pids_with("cmdline", f"image_builder\0{config.images_dir}\0")
    return pid


def pids_with_mounts_of(pid: int) -> list[int]:
    """Return the processes that have the overlay of the builder `pid` mounted."""
    return pids_with("mounts", f"{CACHE_DIR}/tmp/{pid}-")


@pytest.mark.usefixtures("daemon_umask")
@pytest.mark.slow
@pytest.mark.needs_root
async def test_node_without_a_build_cache_builds_on_its_stored_base(config: HostdConfig, tmp_path: Path) -> None:
    store = ImageStore(config.images_dir)
    base = store.image("base")
    lines = await collect(run_build(replace(config, cache_dir=tmp_path / "cache"), "restic", is_fresh=True))
    assert "0/1 restic: installing packages..." in lines
    assert store.image("base") == base
    assert not list((tmp_path / "cache").glob("base-*"))
    base_layer, layer = store.image("restic").layers
    assert base_layer == base.layers[0]
    (root := tmp_path / "root").mkdir()
    unpack(store.blob(layer.digest), root, digest=layer.digest)
    assert [(root / name).stat().st_mode & 0o777 for name in (".", "usr/bin/restic")] == [0o755, 0o755]


@pytest.mark.slow
@pytest.mark.needs_root
async def test_failed_build_raises_its_reason_and_stores_nothing(config: HostdConfig) -> None:
    with pytest.raises(ImageBuildError, match=r"restic: the base image is Debian trixie, but .* is forky") as error:
        await collect(run_build(replace(config, image_suite="forky"), "restic", is_fresh=False))
    assert "image_suite" in error.value.hint
    assert [image.name for image in ImageStore(config.images_dir).images()] == ["base"]


@pytest.mark.parametrize("interruption", ["close", "kill"])
@pytest.mark.slow
@pytest.mark.needs_root
async def test_interrupted_build_leaves_no_process_or_mount(config: HostdConfig, interruption: str) -> None:
    async with aclosing(run_build(config, "restic", is_fresh=True)) as lines:
        while APT_STARTED not in await anext(lines):
            pass
        pid = builder_pid(config)
        assert pids_with_mounts_of(pid)
        if interruption == "kill":
            os.kill(pid, signal.SIGKILL)
            with pytest.raises(ImageBuildError, match="exited with status -9"):
                await collect(lines)
    await async_wait_until("the mounts are gone", lambda: not pids_with_mounts_of(pid))
    assert [image.name for image in ImageStore(config.images_dir).images()] == ["base"]


@pytest.mark.slow
@pytest.mark.needs_root
def test_build_ends_when_its_parent_is_killed(config: HostdConfig) -> None:
    command = [sys.executable, "-c", FRESH_BUILD_SCRIPT, str(config.state_dir)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as parent:
        assert parent.stdout is not None
        assert any(APT_STARTED in line for line in parent.stdout)
        pid = builder_pid(config)
        parent.kill()
    wait_until("the mounts are gone", lambda: not pids_with_mounts_of(pid))
    assert [image.name for image in ImageStore(config.images_dir).images()] == ["base"]


@pytest.mark.slow
@pytest.mark.needs_root
async def test_api_builds_only_on_demand_images(config: HostdConfig) -> None:
    build_images(config.images_dir, names=["restic"], progress=lambda _: None)  # The node below has no network.
    with up_node(8, has_discovery=False) as node:
        async with HostClient(f"unix://{node.run_dir}/api/hostd.sock") as host:
            for name in ("system", "--fresh"):
                with pytest.raises(ImageNotFound, match="not an on-demand image"):
                    await collect(host.build_image(name))
            outputs = await asyncio.gather(*(collect(host.build_image("restic")) for _ in range(2)))
            image = await host.image("restic")
            assert all(image.digest[:19] in lines[-1] for lines in outputs)
            node.start(node.spec("restic", "/usr/bin/restic", "version", image="restic", user="65534:65534"))
            assert node.wait_ended("restic").exit_status == 0
            ImageStore(node.state_dir / "images").remove_image("base")
            with pytest.raises(Unavailable, match="no base image"):
                await collect(host.build_image("restic"))


@pytest.fixture
def builder(monkeypatch: pytest.MonkeyPatch, capsysbinary: pytest.CaptureFixture[bytes]) -> Mock:
    """Run the subprocess's `main` in this process. The mock replaces `build_images` and the functions of `os`."""
    calls = Mock()

    async def spawn(*command: str, **_: object) -> AsyncMock:
        process = AsyncMock(stdout=asyncio.StreamReader(), returncode=0)
        with monkeypatch.context() as patch:
            patch.setattr("rootfs.build.images.build_images", calls.build_images)
            patch.setattr(image_builder, "os", calls)
            patch.setattr(sys, "argv", command[command.index(image_builder.__name__) :])
            try:
                image_builder.main()
            except SystemExit as error:
                process.returncode = error.code
        process.stdout.feed_data(capsysbinary.readouterr().out)
        process.stdout.feed_eof()
        return process

    monkeypatch.setattr(asyncio, "create_subprocess_exec", spawn)
    return calls


@pytest.mark.parametrize("is_fresh", [False, True])
async def test_only_a_fresh_build_ignores_the_cache(builder: Mock, tmp_path: Path, is_fresh: bool) -> None:
    config = load({"image_suite": "forky", "image_mirror": "default"}, file=tmp_path / "none.toml")
    builder.build_images.side_effect = lambda *_, progress, **__: progress("two\nlines")
    assert await collect(run_build(config, "restic", is_fresh=is_fresh)) == ["two\nlines"]
    builder.build_images.assert_called_once_with(
        config.images_dir,
        config.cache_dir,
        names=["restic"],
        progress=ANY,
        suite="forky",
        mirror="default",
        ignore_cache=is_fresh,
    )
    builder.umask.assert_called_once_with(0o022)


async def test_failure_of_the_subprocess_is_raised_with_its_class_and_hint(builder: Mock, tmp_path: Path) -> None:
    config = load({}, file=tmp_path / "none.toml")
    for failure, error_class, message, hint in (
        (OutOfSpace("disk full", hint="free space"), HostFull, "restic: disk full", "free space"),
        (RootfsError("no mirror", hint="check apt"), ImageBuildError, "restic: no mirror", "check apt"),
        (SystemExit(-9), ImageBuildError, "exited with status -9", "hostd image build restic"),
    ):
        builder.build_images.side_effect = failure
        with pytest.raises(error_class, match=message) as error:
            await collect(run_build(config, "restic", is_fresh=False))
        assert hint in error.value.hint
