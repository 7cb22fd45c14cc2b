"""Build and run apps in the real `build` and `stack` images, using a chroot in a private mount namespace."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import tomllib
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urljoin

import packaging
import pytest
import yaml

from controller.model.jobs import NewJob
from hostd.types.images import LayerRef
from rootfs.build.images import build_images
from rootfs.layers.stream import UnpackLimits
from rootfs.layers.unpack import unpack
from rootfs.oci.store import ImageStore
from tests.buildpack.fakes import PROJECT_ROOT
from tests.support.ports import free_port
from tests.support.waiting import async_wait_until
from tests.support.web import HttpSession

if TYPE_CHECKING:
    from tests.buildpack.conftest import GitTestServer

TIMEOUT_S = 400.0
BUILD_TIMEOUT_S = 1500.0
"""The deadline for a build in the real images.

The release gate runs clusters beside these tests, and their daemons have a higher priority. A build then gets about a
seventh of a core, and one that installs Java from Debian's packages can take more than 400 s.
"""
IMAGE_CACHE_DIR = Path(os.environ.get("HOSTD_IMAGE_CACHE", "/var/cache/hostd/images"))
CA_BUNDLE = "/etc/ssl/certs/ca-certificates.crt"

BUILD_ENV = {
    "PATH": "/usr/local/bin:/usr/bin:/bin",
    "PYTHONPATH": "/opt/hostd/code:/opt/hostd/deps",
    **tomllib.loads((PROJECT_ROOT / "rootfs/recipes/stack.toml").read_text())["env"],
}

# A minimal version of the root filesystem that hostd sets up for a job.
_JOB_ROOTFS_SCRIPT = """
set -e
lower=$1 scratch=$2 cache=$3 code=$4 packaging=$5 yaml=$6 images=$7; shift 7
mount --make-rprivate /
mount -t tmpfs t "$scratch"
mkdir "$scratch/upper" "$scratch/work" "$scratch/root"
mount -t overlay o -o "lowerdir=$lower,upperdir=$scratch/upper,workdir=$scratch/work" "$scratch/root"
cd "$scratch/root"
mount -t proc proc proc
mount --bind /dev dev
mkdir -p cache opt/hostd/code opt/hostd/deps/packaging opt/hostd/deps/yaml
mount --bind "$cache" cache
mount --bind -o ro "$code" opt/hostd/code
mount --bind -o ro "$packaging" opt/hostd/deps/packaging
mount --bind -o ro "$yaml" opt/hostd/deps/yaml
mkdir "$scratch/empty"
for image in $images; do
    mkdir -p "./${image%%=*}"
    mount -t overlay o -o "ro,lowerdir=${image#*=}:$scratch/empty" "./${image%%=*}"
done
cp /etc/resolv.conf /etc/hosts etc
[ ! -f "$CA_BUNDLE" ] || { touch "./$CA_BUNDLE"; mount --bind "$CA_BUNDLE" "./$CA_BUNDLE"; }
unset CA_BUNDLE
exec chroot . "$@"
"""


@dataclass(frozen=True)
class ImageChroot:
    """Unpacked image layers, top first, and a scratch directory for jobs."""

    layers: tuple[Path, ...]
    scratch_dir: Path

    def command(
        self,
        arguments: list[str],
        environment: Mapping[str, str],
        *layers: Path,
        images: Mapping[str, Sequence[Path]] = {},
    ) -> list[str]:
        """Return the command for a job. `layers` are added to the image, and `images` are mounted, both top first."""
        lower = ":".join(map(str, (*layers, *self.layers)))
        (self.scratch_dir / "root").mkdir(exist_ok=True)
        (self.scratch_dir / "cache").mkdir(exist_ok=True)
        script_args = [
            lower,
            str(self.scratch_dir / "root"),
            str(self.scratch_dir / "cache"),
            str(PROJECT_ROOT),
            *packaging.__path__,
            *yaml.__path__,
            " ".join(f"{target}={':'.join(map(str, paths))}" for target, paths in images.items()),
        ]
        job_command = ["env", "-i", *(f"{name}={value}" for name, value in environment.items()), *arguments]
        unshare_command = [
            "unshare",
            "-m",
            "-p",
            "-f",
            "--kill-child",
            "sh",
            "-c",
            _JOB_ROOTFS_SCRIPT,
            "job",
            *script_args,
            *job_command,
        ]
        return ["env", f"CA_BUNDLE={CA_BUNDLE}", *unshare_command]


@pytest.fixture(scope="session")
def image_chroot(tmp_path_factory: pytest.TempPathFactory) -> ImageChroot:
    directory = tmp_path_factory.mktemp("image_chroot")
    build_images(directory / "store", IMAGE_CACHE_DIR, PROJECT_ROOT, names=["stack"], progress=lambda text: None)
    store = ImageStore(directory / "store")
    layers: list[Path] = []
    for number, layer in enumerate(store.image("stack").layers):
        destination = directory / f"layer-{number}"
        destination.mkdir()
        unpack(store.blob(layer.digest), destination, digest=layer.digest)
        layers.insert(0, destination)
    return ImageChroot(tuple(layers), directory)


@pytest.fixture
def image_server(server: GitTestServer, image_chroot: ImageChroot) -> GitTestServer:
    """A git-receive whose builds run in the real images."""
    build_in(server, image_chroot)
    return server


def build_in(server: GitTestServer, image_chroot: ImageChroot) -> None:
    """Run the server's build jobs and pull jobs in these images."""
    environment = {**BUILD_ENV, "LANG": "C.UTF-8"}

    def command(new: NewJob) -> list[str]:
        layers = unpack_artifacts(server, new.artifact_ids[1:])
        images = {mount.path: unpack_layers(server, mount.layers) for mount in new.image_mounts or ()}
        return image_chroot.command(list(new.args), {**environment, **new.env}, *layers, images=images)

    server.controller.command = command


async def push(server: GitTestServer, files: Mapping[str, str], name: str = "example") -> tuple[int, str]:
    server.controller.add_app(name)
    git = server.git(name)
    await git.commit(dict(files))
    result = await git("push", server.url(name), "master", timeout_s=BUILD_TIMEOUT_S)
    return result.status, result.text


def example_files(name: str) -> dict[str, str]:
    directory = PROJECT_ROOT / "examples" / name
    excluded_dirs = {"node_modules", "__pycache__"}
    paths = [path for path in directory.rglob("*") if path.is_file() and not excluded_dirs & set(path.parts)]
    return {str(path.relative_to(directory)): path.read_text() for path in paths}


def unpack_artifacts(server: GitTestServer, ids: Sequence[str]) -> list[Path]:
    """Unpack the layers of artifacts that lie on top of each other. Return them top first."""
    return unpack_layers(server, [layer for id in ids for layer in server.controller.artifacts[id].layers])


def unpack_layers(server: GitTestServer, layers: Sequence[LayerRef]) -> list[Path]:
    """Unpack layers once and within their limits, as a host does. Return them top first."""
    directories: list[Path] = []
    for layer in layers:
        name = layer.digest.removeprefix("sha256:")
        directory = server.scratch_dir / "layers" / name
        if not directory.exists():
            directory.mkdir(parents=True)
            limits = UnpackLimits.from_disk_space(layer.unpacked_max_bytes)
            unpack(server.blobs_dir / "sha256" / name[:2] / name, directory, digest=layer.digest, limits=limits)
        directories.insert(0, directory)
    return directories


def unpack_slug(server: GitTestServer, destination: Path) -> Path:
    """Copy the files of the latest slug and its runtimes, as overlayfs merges their layers."""
    layers = unpack_artifacts(server, server.controller.releases[-1].artifact_ids[1:])
    empty_dir = server.scratch_dir / "layers/empty"
    empty_dir.mkdir(exist_ok=True)
    script = 'mount -t overlay o -o "lowerdir=$1:$2" "$2" && cp -a "$2" "$3"'
    arguments = [":".join(map(str, layers)), str(empty_dir), str(destination)]
    subprocess.run(["unshare", "-m", "sh", "-c", script, "sh", *arguments], check=True)
    return destination


@asynccontextmanager
async def running_web(image_chroot: ImageChroot, slug: Path, **variables: str) -> AsyncIterator[int]:
    """Run a slug's web process, and yield its port once it listens. Its output goes to that of the test."""
    port = free_port()
    environment = {"PATH": "/usr/local/bin:/usr/bin:/bin", "PORT": str(port), **variables}
    command = image_chroot.command(["/bin/sh", "/app/.hostd/start", "web"], environment, slug)
    # nginx opens /dev/stdout again, which fails for the deleted file in which pytest captures output.
    process = await asyncio.create_subprocess_exec(
        *command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT, start_new_session=True
    )

    async def print_output() -> None:
        assert process.stdout is not None
        while chunk := await process.stdout.read(2**16):
            print(chunk.decode(errors="replace"), end="")

    def listens_or_has_exited() -> bool:
        with socket.socket() as sock:
            return process.returncode is not None or sock.connect_ex(("127.0.0.1", port)) == 0

    printing = asyncio.ensure_future(print_output())  # A task group would wrap the failures of the test.
    try:
        await async_wait_until("the web process listens", listens_or_has_exited, TIMEOUT_S)
        assert process.returncode is None, "the web process has exited"
        yield port
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await printing
        await process.wait()


async def request_paths(
    image_chroot: ImageChroot, slug: Path, paths: list[str], **headers: str
) -> dict[str, tuple[int, str]]:
    """Start a slug's web process, request each path, and kill the process. Return status and body by path."""
    responses: dict[str, tuple[int, str]] = {}
    async with running_web(image_chroot, slug) as port:
        for path in paths:
            url = f"http://127.0.0.1:{port}{path}"
            async with HttpSession().get(url, headers=headers) as response:
                url = urljoin(url, response.headers.get("location", ""))  # follow one redirect
            async with HttpSession().get(url, headers=headers) as response:
                responses[path] = (response.status, (await response.text()).replace(str(port), "PORT"))
    return responses


async def run_in_slug(image_chroot: ImageChroot, slug: Path, *arguments: str) -> tuple[int | None, str]:
    command = image_chroot.command(
        ["/bin/sh", "/app/.hostd/start", "--", *arguments], {"PATH": "/usr/local/bin:/usr/bin:/bin"}, slug
    )
    process = await asyncio.create_subprocess_exec(
        *command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )
    stdout, _ = await asyncio.wait_for(process.communicate(), TIMEOUT_S)
    return process.returncode, stdout.decode()
