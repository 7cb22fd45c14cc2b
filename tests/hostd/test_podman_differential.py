"""Compare hostd with podman on images from other tools: output, user, working directory and exit status must match.

These tests need podman, runc, buildah, umoci and skopeo.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import tarfile
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.hostd.podman_support import base_rootfs
from tests.rootfs.ociimages import ImageFiles, manifest, oci_layout, write_layout
from tests.rootfs.tars import device, directory, file, link, tar_of
from tests.support.waiting import TIMEOUT_MULTIPLIER
from vagrant.lab.node import LabNode, node, sh

pytestmark = [pytest.mark.slow, pytest.mark.campaign, pytest.mark.needs_root]
# some hosts do not allow podman's higher defaults
ULIMITS = ("--ulimit", "nofile=1024:1024", "--ulimit", "nproc=1000:1000")
IGNORED_VARIABLES = re.compile(r"(HOSTNAME|container|TERM|[a-zA-Z_]*proxy|[A-Z_]*PROXY|PWD|OLDPWD|SHLVL|_)=")


class ImageFactory:
    """Builds images in a scratch directory, which also holds podman's storage."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._storage = ("--root", f"{path}/storage", "--runroot", f"{path}/run", "--storage-driver", "overlay")
        self._podman = ("--cgroup-manager", "cgroupfs", "--events-backend", "file", "--runtime", "runc")
        self.base = base_rootfs()
        (path / "base.tar").write_bytes(self.base)

    def run_podman(self, *args: str) -> subprocess.CompletedProcess[str]:
        command = ("podman", *self._storage, *self._podman, *args)
        return subprocess.run(command, capture_output=True, text=True, timeout=300 * TIMEOUT_MULTIPLIER)

    def podman(self, *args: str) -> str:
        result = self.run_podman(*args)
        assert result.returncode == 0, result
        return result.stdout.strip()

    def buildah(self, *args: str) -> str:
        return sh("buildah", *self._storage, *args).strip()

    def write_layout(self, *layers: bytes, **config: Any) -> str:
        """Write an OCI layout by hand, to imitate tools that Debian does not package."""
        files: ImageFiles = {}
        document = {"Entrypoint": ["/bin/sh", "/inspect"]} | config
        image_manifest = manifest(files, (self.base, *layers), config=document)
        return f"oci:{write_layout(self.path / 'crafted', oci_layout(image_manifest, files=files))}"


def podman_build(factory: ImageFactory) -> str:
    (factory.path / "Containerfile").write_text(
        "FROM scratch\nADD base.tar /\nENV A='x y' EMPTY=\nUSER app\nWORKDIR /new/here\nVOLUME /new/volume\n"
        'ENTRYPOINT ["/bin/sh", "/inspect"]\n'
    )
    factory.podman("build", "-q", "--isolation", "chroot", "-t", "localhost/built", str(factory.path))
    factory.podman("save", "-q", "--format", "oci-archive", "-o", f"{factory.path}/built.tar", "localhost/built")
    return f"oci-archive:{factory.path}/built.tar"


def docker_save(factory: ImageFactory) -> str:
    changes = ("-c", "USER 1001", "-c", 'CMD ["/bin/sh","/inspect"]', "-c", "WORKDIR /srv")
    factory.podman("import", "-q", *changes, f"{factory.path}/base.tar", "localhost/imported:1")
    factory.podman(
        "save", "-q", "--format", "docker-archive", "-o", f"{factory.path}/saved.tar", "localhost/imported:1"
    )
    return f"docker-archive:{factory.path}/saved.tar"


def buildah(factory: ImageFactory) -> str:
    container = factory.buildah("from", "scratch")
    factory.buildah("add", "-q", container, f"{factory.path}/base.tar", "/")
    factory.buildah("copy", "-q", "--chown", "7:8", container, f"{factory.path}/Containerfile", "/opt/new/file")
    factory.buildah(
        "config", "--user", "app:keys", "--env", "B=2", "--cmd", "/bin/sh /inspect", "--workingdir", "/opt", container
    )
    factory.buildah("commit", "-q", container, f"oci-archive:{factory.path}/buildah.tar")
    return f"oci-archive:{factory.path}/buildah.tar"


def umoci(factory: ImageFactory) -> str:
    layout_dir = factory.path / "umoci"
    sh("umoci", "init", "--layout", str(layout_dir))
    sh("umoci", "new", "--image", f"{layout_dir}:one")
    sh("umoci", "unpack", "--image", f"{layout_dir}:one", f"{layout_dir}-bundle")
    root = Path(f"{layout_dir}-bundle/rootfs")
    sh("tar", "-xf", f"{factory.path}/base.tar", "-C", str(root))
    sh("umoci", "repack", "--image", f"{layout_dir}:one", f"{layout_dir}-bundle")
    shutil.rmtree(f"{layout_dir}-bundle")
    sh("umoci", "unpack", "--image", f"{layout_dir}:one", f"{layout_dir}-bundle")
    shutil.rmtree(root / "opt/old")
    (root / "data/file").unlink()
    (root / "data/file").mkdir(mode=0o700)
    sh("umoci", "repack", "--image", f"{layout_dir}:one", f"{layout_dir}-bundle")
    (factory.path / "inserted").write_text("a layer without padding\n")
    sh("umoci", "insert", "--image", f"{layout_dir}:one", f"{factory.path}/inserted", "/newest")
    command = ("--config.cmd", "/bin/sh", "--config.cmd", "/inspect")
    sh("umoci", "config", "--image", f"{layout_dir}:one", "--config.user", "root", *command)
    return f"oci:{layout_dir}:one"


def skopeo_overwritten_tag(factory: ImageFactory) -> str:
    old_reference = factory.write_layout(tar_of(file("newest", b"old\n")))
    reference = f"oci:{factory.path}/twice:latest"
    sh("skopeo", "copy", "-q", old_reference, reference)
    shutil.rmtree(factory.path / "crafted")
    sh("skopeo", "copy", "-q", factory.write_layout(tar_of(file("newest", b"new\n"))), reference)
    return reference


def ko(factory: ImageFactory) -> str:
    """Imitate ko: absolute member names, a user without a passwd entry, and the program's directory in PATH."""
    app = tar_of(
        directory("/ko-app"), file("/ko-app/app", b"#!/bin/sh\n. /inspect\n", mode=0o555), link("/app", "/ko-app/app")
    )
    env = ["PATH=/bin:/ko-app", "KO_DATA_PATH=/var/run/ko"]
    return factory.write_layout(app, Entrypoint=["/ko-app/app"], Env=env, User="65532")


def buildpacks(factory: ImageFactory) -> str:
    """Imitate Cloud Native Buildpacks: a launcher, layers that share directories, and a repeated empty layer."""
    empty_layer = tar_of()
    launcher = tar_of(
        directory("/cnb/lifecycle"), file("/cnb/lifecycle/launcher", b'#!/bin/sh\nexec "$@"\n', mode=0o755)
    )
    app = tar_of(directory("/data", uid=1001), file("/data/procfile", b"web", uid=1001), link("/w", "/data"))
    config = {"Entrypoint": ["/cnb/lifecycle/launcher"], "Cmd": ["sh", "/inspect"], "User": "1001:1002"}
    return factory.write_layout(
        empty_layer, launcher, empty_layer, app, empty_layer, **config, Env=["CNB_APP_DIR=/data"], WorkingDir="/data"
    )


def debian_tree(factory: ImageFactory) -> str:
    """Imitate mmdebstrap, whose tar archives contain device nodes."""
    return factory.write_layout(
        tar_of(device("dev/console"), device("var/null"), device("dev/sda", tarfile.BLKTYPE)), User="app"
    )


def kaniko(factory: ImageFactory) -> str:
    """Imitate kaniko: a directory replaced by a symlink, whiteouts in a deleted directory, and overlay xattrs."""
    overlay = directory("srv")
    overlay[0].pax_headers = {"SCHILY.xattr.user.overlay.impure": "y"}
    layer = tar_of(file("opt/.wh.old"), file("opt/old/.wh.file"), file("data/.wh.file"), link("data", "/opt"), overlay)
    return factory.write_layout(layer, WorkingDir="/data")


def many_layers(factory: ImageFactory) -> str:
    layers = [tar_of(file("newest", b"%d\n" % number)) for number in range(60)]
    return factory.write_layout(*layers, layers[3], layers[3], User="root:keys")


BUILDERS: list[Callable[[ImageFactory], str]] = [
    podman_build,
    docker_save,
    buildah,
    umoci,
    skopeo_overwritten_tag,
    ko,
    buildpacks,
    debian_tree,
    kaniko,
    many_layers,
]


@pytest.fixture(scope="module")
def lab_node() -> Iterator[LabNode]:
    with node(8, has_discovery=False) as test_node:
        test_node.up()
        yield test_node


@pytest.fixture
def factory() -> Iterator[ImageFactory]:
    scratch = Path(tempfile.gettempdir(), f"pod{os.getpid()}")  # podman needs a short path with a simple name
    scratch.mkdir()
    (scratch / "Containerfile").touch()
    try:
        factory = ImageFactory(scratch)
        yield factory
        factory.podman("rmi", "-af")
    finally:
        subprocess.run(["umount", "-q", scratch / "storage/overlay"], check=False)
        shutil.rmtree(scratch)


def comparable_lines(output: str) -> list[str]:
    """Return the lines to compare. Unlike Docker, podman adds unknown users to /etc/passwd, so ignore those names."""
    return [re.sub(r"(\d+)\(\1\)", r"\1", line) for line in output.splitlines() if not IGNORED_VARIABLES.match(line)]


@pytest.mark.parametrize("build", BUILDERS, ids=lambda build: build.__name__)
def test_image_runs_as_under_podman(
    lab_node: LabNode, factory: ImageFactory, build: Callable[[ImageFactory], str]
) -> None:
    reference = build(factory)
    image = factory.podman("pull", "-q", reference).splitlines()[-1]
    podman_result = factory.run_podman("run", "--rm", "--network", "host", *ULIMITS, image)
    name = build.__name__.replace("_", "-")
    result = lab_node.hostd(
        "image", "import", re.sub(r"^[a-z-]+:|(?<=/twice|/umoci):.*", "", reference), "--name", name
    )
    assert result.returncode == 0, result.stderr
    hostd_result = lab_node.hostd("run", "--image", name)
    assert podman_result.returncode == 7, podman_result
    assert comparable_lines(hostd_result.stdout) == comparable_lines(podman_result.stdout), hostd_result.stderr
    assert hostd_result.returncode == podman_result.returncode, hostd_result.stderr
