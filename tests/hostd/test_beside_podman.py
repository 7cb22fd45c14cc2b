"""Images as other tools make them run on hostd as they do under podman: same output, user, directory, exit status.

Podman, buildah and umoci are no part of what `make test` installs: `apt-get install podman runc buildah umoci skopeo`.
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

from tests.rootfs.ociimages import Files, layout, manifest, write
from tests.rootfs.tars import device, directory, file, link, tar_of
from tests.support.waiting import SLOWNESS
from vagrant.lab.node import LabNode, node, sh

MISSING = [tool for tool in ("podman", "runc", "buildah", "umoci", "skopeo") if shutil.which(tool) is None]
pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.skipif(bool(MISSING), reason=f"needs {', '.join(MISSING)}"),
]
ULIMITS = ("--ulimit", "nofile=1024:1024", "--ulimit", "nproc=1000:1000")  # some machines let nobody raise them
TOOLS = ("cat", "env", "id", "ls", "sort", "stat")
LOOK = b"""
id; pwd; env | sort
cd / && stat -c '%n %F %a %u:%g' app data data/* srv opt opt/* made w w/* 2>/dev/null
cat /data/file /newest 2>/dev/null
exit 7
"""
NOT_COMPARED = re.compile(r"(HOSTNAME|container|TERM|[a-zA-Z_]*proxy|[A-Z_]*PROXY|PWD|OLDPWD|SHLVL|_)=")


def base() -> bytes:
    """Return a small root of this machine's own programs, with a user and what `LOOK` looks at."""
    members = [directory(name) for name in ("bin", "data", "opt", "opt/old", "srv")]
    wanted = {"/bin/sh": "bin/sh"} | {str(shutil.which(tool)): f"bin/{tool}" for tool in TOOLS}
    for program in list(wanted):
        for path in re.findall(r"(/\S+) \(0x", sh("ldd", program)):
            wanted[path] = path
    members += [file(name, Path(path).read_bytes(), mode=0o755) for path, name in wanted.items()]
    passwd = b"root:x:0:0::/root:/bin/sh\napp:x:1001:1002::/srv:/bin/sh\n"
    members += [file("etc/passwd", passwd), file("etc/group", b"root:x:0:\nown:x:1002:\nkeys:x:60:app,root\n")]
    members += [file("look", LOOK), file("data/file", b"file\n", uid=1001, mode=0o640), file("opt/old/file")]
    return tar_of(*members)


class Maker:
    """Makes images in a folder of its own, with podman's storage beside them."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._storage = ("--root", f"{path}/storage", "--runroot", f"{path}/run", "--storage-driver", "overlay")
        self._podman = ("--cgroup-manager", "cgroupfs", "--events-backend", "file", "--runtime", "runc")
        self.base = base()
        (path / "base.tar").write_bytes(self.base)

    def ran(self, *words: str) -> subprocess.CompletedProcess[str]:
        command = ("podman", *self._storage, *self._podman, *words)
        return subprocess.run(command, capture_output=True, text=True, timeout=300 * SLOWNESS)

    def podman(self, *words: str) -> str:
        done = self.ran(*words)
        assert done.returncode == 0, done
        return done.stdout.strip()

    def buildah(self, *words: str) -> str:
        return sh("buildah", *self._storage, *words).strip()

    def crafted(self, *layers: bytes, **config: Any) -> str:
        """Write an OCI layout by hand, as tools do that are not in Debian."""
        files: Files = {}
        document = {"Entrypoint": ["/bin/sh", "/look"]} | config
        made = manifest(files, (self.base, *layers), config=document)
        return f"oci:{write(self.path / 'crafted', layout(made, files=files))}"


def podman_build(make: Maker) -> str:
    (make.path / "Containerfile").write_text(
        "FROM scratch\nADD base.tar /\nENV A='x y' EMPTY=\nUSER app\nWORKDIR /made/here\nVOLUME /made/volume\n"
        'ENTRYPOINT ["/bin/sh", "/look"]\n'
    )
    make.podman("build", "-q", "--isolation", "chroot", "-t", "localhost/built", str(make.path))
    make.podman("save", "-q", "--format", "oci-archive", "-o", f"{make.path}/built.tar", "localhost/built")
    return f"oci-archive:{make.path}/built.tar"


def docker_save(make: Maker) -> str:
    changes = ("-c", "USER 1001", "-c", 'CMD ["/bin/sh","/look"]', "-c", "WORKDIR /srv")
    make.podman("import", "-q", *changes, f"{make.path}/base.tar", "localhost/imported:1")
    make.podman("save", "-q", "--format", "docker-archive", "-o", f"{make.path}/saved.tar", "localhost/imported:1")
    return f"docker-archive:{make.path}/saved.tar"


def buildah(make: Maker) -> str:
    box = make.buildah("from", "scratch")
    make.buildah("add", "-q", box, f"{make.path}/base.tar", "/")
    make.buildah("copy", "-q", "--chown", "7:8", box, f"{make.path}/Containerfile", "/opt/new/file")
    make.buildah("config", "--user", "app:keys", "--env", "B=2", "--cmd", "/bin/sh /look", "--workingdir", "/opt", box)
    make.buildah("commit", "-q", box, f"oci-archive:{make.path}/buildah.tar")
    return f"oci-archive:{make.path}/buildah.tar"


def umoci(make: Maker) -> str:
    place = make.path / "umoci"
    sh("umoci", "init", "--layout", str(place))
    sh("umoci", "new", "--image", f"{place}:one")
    sh("umoci", "unpack", "--image", f"{place}:one", f"{place}-bundle")
    root = Path(f"{place}-bundle/rootfs")
    sh("tar", "-xf", f"{make.path}/base.tar", "-C", str(root))
    sh("umoci", "repack", "--image", f"{place}:one", f"{place}-bundle")
    shutil.rmtree(f"{place}-bundle")
    sh("umoci", "unpack", "--image", f"{place}:one", f"{place}-bundle")
    shutil.rmtree(root / "opt/old")
    (root / "data/file").unlink()
    (root / "data/file").mkdir(mode=0o700)
    sh("umoci", "repack", "--image", f"{place}:one", f"{place}-bundle")
    (make.path / "inserted").write_text("a layer without padding\n")
    sh("umoci", "insert", "--image", f"{place}:one", f"{make.path}/inserted", "/newest")
    sh(
        "umoci",
        "config",
        "--image",
        f"{place}:one",
        "--config.user",
        "root",
        "--config.cmd",
        "/bin/sh",
        "--config.cmd",
        "/look",
    )
    return f"oci:{place}:one"


def skopeo_twice(make: Maker) -> str:
    old = make.crafted(tar_of(file("newest", b"old\n")))
    place = f"oci:{make.path}/twice:latest"
    sh("skopeo", "copy", "-q", old, place)
    shutil.rmtree(make.path / "crafted")
    sh("skopeo", "copy", "-q", make.crafted(tar_of(file("newest", b"new\n"))), place)
    return place


def ko(make: Maker) -> str:
    """Absolute names, a user that no file names, and the program's folder in front of the path."""
    app = tar_of(
        directory("/ko-app"), file("/ko-app/app", b"#!/bin/sh\n. /look\n", mode=0o555), link("/app", "/ko-app/app")
    )
    env = ["PATH=/bin:/ko-app", "KO_DATA_PATH=/var/run/ko"]
    return make.crafted(app, Entrypoint=["/ko-app/app"], Env=env, User="65532")


def buildpacks(make: Maker) -> str:
    """A launcher, layers of one build that name each other's folders, and the same empty layer in several places."""
    empty = tar_of()
    launcher = tar_of(
        directory("/cnb/lifecycle"), file("/cnb/lifecycle/launcher", b'#!/bin/sh\nexec "$@"\n', mode=0o755)
    )
    app = tar_of(directory("/data", uid=1001), file("/data/procfile", b"web", uid=1001), link("/w", "/data"))
    config = {"Entrypoint": ["/cnb/lifecycle/launcher"], "Cmd": ["sh", "/look"], "User": "1001:1002"}
    return make.crafted(empty, launcher, empty, app, empty, **config, Env=["CNB_APP_DIR=/data"], WorkingDir="/data")


def debian_tree(make: Maker) -> str:
    """Device nodes, as mmdebstrap leaves them in a tar that podman imports."""
    return make.crafted(
        tar_of(device("dev/console"), device("var/null"), device("dev/sda", tarfile.BLKTYPE)), User="app"
    )


def kaniko(make: Maker) -> str:
    """A folder that became a link, whiteouts of what was in one that is gone, and attributes of an overlay."""
    overlay = directory("srv")
    overlay[0].pax_headers = {"SCHILY.xattr.user.overlay.impure": "y"}
    changed = tar_of(
        file("opt/.wh.old"), file("opt/old/.wh.file"), file("data/.wh.file"), link("data", "/opt"), overlay
    )
    return make.crafted(changed, WorkingDir="/data")


def many_layers(make: Maker) -> str:
    layers = [tar_of(file("newest", b"%d\n" % number)) for number in range(60)]
    return make.crafted(*layers, layers[3], layers[3], User="root:keys")


MAKERS: list[Callable[[Maker], str]] = [
    *(podman_build, docker_save, buildah, umoci, skopeo_twice),
    *(ko, buildpacks, debian_tree, kaniko, many_layers),
]


@pytest.fixture(scope="module")
def machine() -> Iterator[LabNode]:
    with node(8, has_discovery=False) as found:
        found.up()
        yield found


@pytest.fixture
def maker() -> Iterator[Maker]:
    place = Path(tempfile.gettempdir(), f"pod{os.getpid()}")  # short, and a name that podman takes
    place.mkdir()
    (place / "Containerfile").touch()
    try:
        made = Maker(place)
        yield made
        made.podman("rmi", "-af")
    finally:
        subprocess.run(["umount", "-q", place / "storage/overlay"], check=False)
        shutil.rmtree(place)


def lines(said: str) -> list[str]:
    """Return what is compared; podman, other than Docker, writes users that the image lacks into its /etc/passwd."""
    return [re.sub(r"(\d+)\(\1\)", r"\1", line) for line in said.splitlines() if not NOT_COMPARED.match(line)]


@pytest.mark.parametrize("make", MAKERS, ids=lambda make: make.__name__)
def test_it_runs_as_podman_runs_it(machine: LabNode, maker: Maker, make: Callable[[Maker], str]) -> None:
    place = make(maker)
    image = maker.podman("pull", "-q", place).splitlines()[-1]
    theirs = maker.ran("run", "--rm", "--network", "host", *ULIMITS, image)
    name = make.__name__.replace("_", "-")
    done = machine.hostd("image", "import", re.sub(r"^[a-z-]+:|(?<=/twice|/umoci):.*", "", place), "--name", name)
    assert done.returncode == 0, done.stderr
    ours = machine.hostd("run", "--image", name)
    assert theirs.returncode == 7, theirs
    assert (lines(ours.stdout), ours.returncode) == (lines(theirs.stdout), theirs.returncode), ours.stderr
