"""A fresh Debian 13 on this kernel, in a network of its own: `python -m tests.e2e.debian13 make test`.

Its files come from the archive that this machine installs Debian from; they are cached, and so are the images that are
built there. This checkout lies in it at the same path, without its virtual environment; what is written there goes with
the machine. All that a command started ends with it. Needs root.
"""

from __future__ import annotations

import contextlib
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from rootfs.build import sources
from vagrant.lab.sandbox import ROOT, Sandbox, cgroups, make_sandbox, sh

SUITE = "trixie"
PACKAGES = ("ca-certificates", "curl", "git", "make", "openssh-client")
"""What the README wants to be there, and what a person who pushes has."""
CACHE = Path("/var/cache/hostd")
SETTINGS = (
    "/etc/resolv.conf",
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pip.conf",
    "/root/.config/pip/pip.conf",
)
"""How this machine reaches the archives of packages."""
ENTER = """
set -eu
folder=$1 cache=$2 checkout=$3
shift 3
cd "$folder/files"
mount --bind . .
cd "$folder/files"
mount --rbind /sys sys
mount --rbind /dev dev
mount -t proc proc proc
mount -t tmpfs -o mode=755 run run
mount --bind "$cache" "./$cache"
mount -t overlay -o "lowerdir=$checkout,upperdir=$folder/written,workdir=$folder/work" checkout "./$checkout"
mount --bind "$folder/venv" "./$checkout/.venv"
pivot_root . mnt
umount -l /mnt
cd "$checkout"
exec "$@"
"""


def archive_of_files() -> Path:
    """Return the system's files as a tar archive, which is made if it is not there."""
    done = CACHE / f"{'+'.join((SUITE, *PACKAGES))}.tar"
    if not done.exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=CACHE) as folder:
            new = Path(folder) / "files.tar"
            sh(
                "mmdebstrap", "--quiet", "--variant=minbase", "--mode=root", f"--include={','.join(PACKAGES)}",
                *(f"--aptopt={line}" for line in sources.apt_options()),
                SUITE, str(new), *(source.line() for source in sources.for_suite(SUITE)),
                timeout_s=1200,
            )  # fmt: skip
            new.rename(done)
    return done


@contextlib.contextmanager
def make_debian13() -> Iterator[Sandbox]:
    """Make the machine and remove it again; `inside` says how a command gets there."""
    with make_sandbox("-13") as sandbox:
        files = sandbox.directory / "files"
        for folder in (files, sandbox.directory / "written", sandbox.directory / "work", sandbox.directory / "venv"):
            folder.mkdir()
        sh("tar", "-C", str(files), "-xpf", str(archive_of_files()), timeout_s=300)
        for name in SETTINGS:
            if Path(name).exists():
                (files / name[1:]).parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(name, files / name[1:])
        for place in (CACHE, ROOT):
            (files / str(place)[1:]).mkdir(parents=True)
        ours = {name: value for name, value in sandbox.environment.items() if not name.startswith(("HOSTD_", "GIT_"))}
        sandbox.environment = {
            **ours,
            "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": "/root",
            "HOSTD_NO_SYSTEMD": "1",
            "HOSTD_CGROUP_PARENT": sandbox.name,
        }
        try:
            yield sandbox
        finally:
            for path in reversed(cgroups()):  # the deepest first
                if sandbox.name in path.parts:
                    path.rmdir()


def inside(sandbox: Sandbox, *command: str) -> tuple[str, ...]:
    """Return what runs a command on the machine, as root in the checkout."""
    namespaces = ("unshare", "--mount", "--pid", "--fork", "--kill-child")
    return (*namespaces, "sh", "-c", ENTER, "sh", str(sandbox.directory), str(CACHE), str(ROOT), *command)


if __name__ == "__main__":
    with make_debian13() as machine:
        sys.exit(machine.start(*inside(machine, *(sys.argv[1:] or ["bash"]))).wait())
