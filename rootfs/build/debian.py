"""Install Debian packages into directory trees: the bottom tree with mmdebstrap, later trees with its apt.

A later tree is written through an overlay of the trees below it, so it holds only added and changed files.
Nothing is synced to disk, so a tree must not be reused after a power failure.

Source: mmdebstrap(1); the kernel's `filesystems/overlayfs.rst` (volatile mount).
"""

from __future__ import annotations

import collections
import os
import shutil
import subprocess
from collections.abc import Sequence
from functools import cached_property
from pathlib import Path

from rootfs.build.sources import KEYRING_DIR, apt_options, codename, suite_sources
from rootfs.errors import ImageBuildFailed, OutOfSpace
from rootfs.types import ReportProgress

# Run in new PID and mount namespaces, so that killing the build also removes its processes and mounts.
_ISOLATION_COMMAND = ("setpriv", "--pdeathsig", "KILL", "unshare", "--pid", "--fork", "--kill-child", "--mount-proc")
_APT_OPTIONS = ('Acquire::Languages "none"', 'APT::Install-Recommends "false"')
_BOOTSTRAP_COMMAND = (
    "mmdebstrap",
    "--variant=minbase",
    "--mode=root",
    "--format=directory",
    f"--keyring={KEYRING_DIR}",  # Later trees use the keyring that the bottom tree installs.
    "--skip=check/signed-by",
    "--skip=cleanup/apt/lists",  # The next trees need the package lists.
    # `--dpkgopt` would run a slow filter before every package. Files that dpkg still installs are excluded later.
    """--setup-hook=mkdir -p "$1/etc/dpkg/dpkg.cfg.d"; printf %s "$DPKG_SETTINGS" >"$1/etc/dpkg/dpkg.cfg.d/hostd" """,
)
_DPKG_SETTINGS = """\
path-exclude=/usr/share/man/*
path-exclude=/usr/share/locale/*
path-exclude=/usr/share/info/*
path-exclude=/usr/share/doc/*
path-include=/usr/share/doc/*/copyright
"""
# Arguments: mount point, lower directories, upper directory, work directory, then the command's own arguments.
_OVERLAY_SCRIPT = """
set -eu
root=$1
export LIBMOUNT_FORCE_MOUNT2=always # Debian 13's mount prefers fsconfig(2), which limits an option to 255 bytes
mount -t overlay overlay -o "lowerdir=$2,upperdir=$3,workdir=$4,volatile,redirect_dir=off,metacopy=off" "$root"
shift 4
"""
_INSTALL_SCRIPT = """
mount -t proc proc "$root/proc"
mount --rbind /dev "$root/dev"
rm -f "$root/etc/resolv.conf"
cat /etc/resolv.conf >"$root/etc/resolv.conf"
printf %s "$APT_SOURCES" >"$root/etc/apt/sources.list" # the lower tree may come from another host
printf %s "$APT_SETTINGS" >"$root/etc/apt/apt.conf.d/99mmdebstrap"
printf '#!/bin/sh\\nexit 101\\n' >"$root/usr/sbin/policy-rc.d" # do not start services
chmod 755 "$root/usr/sbin/policy-rc.d"
echo "I: running apt-get update..."
chroot "$root" apt-get update -qq
echo "I: installing packages..."
chroot "$root" apt-get install -qq "$@"
rm -f "$root"/var/cache/apt/archives/*.deb # the tree may stay in the build cache
chroot "$root" sh -euc "$POST_INSTALL"
rm "$root/usr/sbin/policy-rc.d"
"""


class DebianInstaller:
    """Installs packages of one Debian release. It looks for an archive only when it first builds a tree."""

    def __init__(self, suite: str, mirror: str = "") -> None:
        self.suite = suite
        self._mirror = mirror

    @cached_property
    def _source_lines(self) -> list[str]:
        return [source.line() for source in suite_sources(self.suite, self._mirror)]

    @cached_property
    def _apt_options(self) -> list[str]:
        return [*_APT_OPTIONS, *apt_options()]

    def build_tree(
        self,
        packages: Sequence[str],
        lower_trees: Sequence[Path],
        scratch: Path,
        progress: ReportProgress,
        *,
        post_install: str = "",
    ) -> Path:
        """Install `packages` on top of `lower_trees` (bottom first) and return the new tree, inside `scratch`.

        If there are lower trees, the shell script `post_install` then runs in the new root.

        Raises:
            ImageBuildFailed: The installation failed. The message ends with its last lines of output.
            OutOfSpace: The disk filled up.
        """
        root, tree, work_dir, empty_dir = (scratch / name for name in ("root", "tree", "work", "empty"))
        for directory in (root, tree, work_dir, empty_dir):
            directory.mkdir()
        lower_dirs = ":".join(map(str, reversed(lower_trees))) or str(empty_dir)
        overlay_arguments = [str(root), lower_dirs, str(tree), str(work_dir)]
        settings = "".join(f"{line};\n" for line in self._apt_options)
        if lower_trees:
            self._check_suite(lower_trees[0])
            script, arguments = _OVERLAY_SCRIPT + _INSTALL_SCRIPT, list(packages)
        else:
            if shutil.which("mmdebstrap") is None:
                raise ImageBuildFailed("mmdebstrap is not installed", hint="run `apt-get install mmdebstrap`")
            script, arguments = _OVERLAY_SCRIPT + 'exec "$@"', [*_BOOTSTRAP_COMMAND, f"--include={','.join(packages)}"]
            arguments += [
                *(f"--aptopt={line}" for line in self._apt_options),
                self.suite,
                overlay_arguments[0],
                *self._source_lines,
            ]
        environment = {name: value for name, value in os.environ.items() if name != "TMPDIR"}
        environment |= {"LC_ALL": "C.UTF-8", "DEBIAN_FRONTEND": "noninteractive"}
        environment |= {"APT_SETTINGS": settings, "DPKG_SETTINGS": _DPKG_SETTINGS, "POST_INSTALL": post_install}
        environment |= {"APT_SOURCES": "".join(f"{line}\n" for line in self._source_lines)}
        output_tail = _run_with_progress(
            [*_ISOLATION_COMMAND, "sh", "-c", script, "sh", *overlay_arguments, *arguments], environment, progress
        )
        if output_tail:
            text = "\n  ".join(["failed to install Debian packages:", *output_tail])
            if any("No space left" in line for line in output_tail):
                raise OutOfSpace(text, hint="free some disk space, then try again")
            if output_tail[0].startswith("mount: "):
                raise ImageBuildFailed(text, hint="set cache_dir to a directory on ext4, XFS or Btrfs")
            raise ImageBuildFailed(text, hint="check that this host reaches Debian's archive, or set image_mirror")
        return tree

    def _check_suite(self, base_tree: Path) -> None:
        """Refuse to mix two Debian releases. The base may have been built on a node with other settings."""
        if (base_suite := codename(base_tree / "usr/lib/os-release")) != self.suite:
            raise ImageBuildFailed(
                f"the base image is Debian {base_suite}, but the setting image_suite is {self.suite}",
                hint="use the same image_suite on all nodes",
            )


def _run_with_progress(command: list[str], environment: dict[str, str], progress: ReportProgress) -> list[str]:
    """Run a command and report its steps as progress. Return its last lines of output if it failed, else []."""
    output_tail: collections.deque[str] = collections.deque(maxlen=15)
    with subprocess.Popen(
        command,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
    ) as process:
        assert process.stdout is not None
        for line in process.stdout:
            output_tail.append(line.rstrip())
            if line.startswith("I: ") and line.rstrip().endswith("..."):
                progress(line.removeprefix("I: ").strip())
    return list(output_tail or ["(no output)"]) if process.returncode != 0 else []
