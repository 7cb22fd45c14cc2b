"""Run a command in a fresh Debian 13 on the host's kernel: `python -m vagrant.lab.fresh_debian make test` (root).

The root file system comes from the host's Debian archive. It is cached, as are the images built inside it. The checkout
is mounted at the same path, without its virtual environment, and writes to it are discarded. All processes are killed
when the command exits.
"""

from __future__ import annotations

import argparse
import contextlib
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from rootfs.build import sources
from vagrant.lab.cluster import Lab, create_base_image
from vagrant.lab.machine import MACHINE_NAMES, Machine
from vagrant.lab.node import IMAGE_CACHE_DIR
from vagrant.lab.sandbox import ROOT, Sandbox, cgroups, open_sandbox, sh

SUITE = "trixie"
PACKAGES = ("ca-certificates", "curl", "git", "make", "openssh-client")
"""The README's prerequisites, and the tools needed to push an app."""
CACHE_DIR = Path("/var/cache/hostd")
HOST_CONFIG_FILES = (
    "/etc/resolv.conf",
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pip.conf",
    "/root/.config/pip/pip.conf",
)
"""Host files that configure access to package repositories."""
LOCAL_CA_DIR = Path("/usr/local/share/ca-certificates")
ENTER_SCRIPT = """
set -eu
directory=$1 cache=$2 checkout=$3
shift 3
cd "$directory/files"
mount --bind . .
cd "$directory/files"
mount --rbind /sys sys
mount --rbind /dev dev
mount -t proc proc proc
mount -t tmpfs -o mode=755 run run
[ -z "$cache" ] || mount --bind "$cache" "./$cache"
mount -t overlay -o "lowerdir=$checkout,upperdir=$directory/upper,workdir=$directory/work" checkout "./$checkout"
mkdir -p "./$checkout/.venv"
mount --bind "$directory/venv" "./$checkout/.venv"
pivot_root . mnt
umount -l /mnt
cd "$checkout"
exec "$@"
"""


def rootfs_archive(packages: tuple[str, ...] = PACKAGES, suite: str = SUITE) -> Path:
    """Return the path of the root file system's tar archive, and build it if it is missing."""
    archive = CACHE_DIR / f"{'+'.join((suite, *packages))}.tar"
    if not archive.exists():
        CACHE_DIR.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=CACHE_DIR) as directory:
            new_archive = Path(directory) / "files.tar"
            sh(
                "mmdebstrap", "--quiet", "--variant=minbase", "--mode=root",
                *(f"--include={name}" for name in packages),
                *(f"--aptopt={line}" for line in sources.apt_options()),
                suite, str(new_archive), *(source.line() for source in sources.suite_sources(suite)),
                timeout_s=1200,
            )  # fmt: skip
            new_archive.rename(archive)
    return archive


def _unpack_rootfs(rootfs_dir: Path, suite: str, packages: tuple[str, ...]) -> None:
    sh("tar", "-C", str(rootfs_dir), "-xpf", str(rootfs_archive(packages, suite)), timeout_s=300)
    for name in HOST_CONFIG_FILES:
        if Path(name).exists():
            (rootfs_dir / name[1:]).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(name, rootfs_dir / name[1:])
    for mount_point in (CACHE_DIR, ROOT):
        (rootfs_dir / str(mount_point)[1:]).mkdir(parents=True)


def add_debian_machine(lab: Lab, suite: str) -> Machine:
    """Boot a lab machine whose disk has a minimal Debian with systemd, and a copy of the host's image cache."""
    machine = next(item for item in map(lab.machine, MACHINE_NAMES) if not item.directory.exists())
    with tempfile.TemporaryDirectory(dir=lab.directory) as directory:
        (rootfs_dir := Path(directory, "own-root")).mkdir()
        _unpack_rootfs(rootfs_dir, suite, (*PACKAGES, "systemd-sysv"))
        (rootfs_dir / "var/lib/hostd").mkdir()
        if LOCAL_CA_DIR.exists():  # An upgrade of ca-certificates regenerates the bundle from these.
            shutil.copytree(LOCAL_CA_DIR, rootfs_dir / LOCAL_CA_DIR.relative_to("/"), dirs_exist_ok=True)
        cache_dir = rootfs_dir / IMAGE_CACHE_DIR.relative_to("/")
        shutil.copytree(IMAGE_CACHE_DIR, cache_dir, ignore=shutil.ignore_patterns("trees", "tmp"))
        create_base_image(base_image := lab.directory / "empty.img")
        machine.create_disk(base_image, has_systemd=True, files_dir=Path(directory))
    machine.power_on()
    return machine


@contextlib.contextmanager
def fresh_debian(suite: str = SUITE, packages: tuple[str, ...] = PACKAGES) -> Iterator[Sandbox]:
    """Create a sandbox with a minimal Debian root, and remove it on exit. Run commands in it with `debian_command`."""
    with open_sandbox("-fresh") as sandbox:
        # Reserve the uplink's number, so that a sandbox inside this one selects another subnet.
        sh("ip", "-n", sandbox.name, "link", "add", f"hte{sandbox.index}o", "type", "bridge")
        rootfs_dir = sandbox.directory / "files"
        for directory in (
            rootfs_dir,
            sandbox.directory / "upper",
            sandbox.directory / "work",
            sandbox.directory / "venv",
        ):
            directory.mkdir()
        _unpack_rootfs(rootfs_dir, suite, packages)
        inherited_environment = {
            name: value for name, value in sandbox.environment.items() if not name.startswith(("HOSTD_", "GIT_"))
        }
        sandbox.environment = {
            **inherited_environment,
            "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": "/root",
            "HOSTD_NO_SYSTEMD": "1",
            "HOSTD_CGROUP_PARENT": sandbox.name,
        }
        try:
            yield sandbox
        finally:
            for path in reversed(cgroups()):  # the deepest first
                if any(part.startswith(sandbox.name) for part in path.parts):  # on v1, CPU cgroups are not nested
                    path.rmdir()


def debian_command(sandbox: Sandbox, *command: str, has_cache: bool = True) -> tuple[str, ...]:
    """Return the command line that runs `command` as root in the checkout, by default with the host's image cache."""
    cache_dir = str(CACHE_DIR) if has_cache else ""
    namespaces = ("unshare", "--mount", "--pid", "--fork", "--kill-child")
    return (*namespaces, "sh", "-c", ENTER_SCRIPT, "sh", str(sandbox.directory), cache_dir, str(ROOT), *command)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m vagrant.lab.fresh_debian", description=__doc__)
    parser.add_argument("command", nargs=argparse.REMAINDER, help="default: bash")
    command = parser.parse_args().command or ["bash"]
    with fresh_debian() as debian_sandbox:
        sys.exit(debian_sandbox.start(*debian_command(debian_sandbox, *command)).wait())
