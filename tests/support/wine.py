"""Run real Windows builds of Python under the Wine of Debian 13. Needs root, x86_64 and micromamba.

The downloads are cached in `WINE_DIR`. Each `Windows` starts from the same state, in its own mount and PID namespaces.
"""

from __future__ import annotations

import os
import pty
import re
import select
import subprocess
import sys
import tempfile
import termios
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path

from tests.support.downloads import cached
from tests.support.waiting import wait_until
from vagrant.lab.fresh_debian import CACHE_DIR, rootfs_archive
from vagrant.lab.sandbox import sh

WINE_DIR = CACHE_DIR / "wine"
TIMEOUT_S = 300
_WORK_DIR = "wine/drive_c/work"
_ENVIRONMENT = {
    "PATH": "/usr/lib/wine:/usr/sbin:/usr/bin",
    "LANG": "C.UTF-8",
    "WINEPREFIX": "/wine",
    "WINEDEBUG": "-all",
    "WINEDLLOVERRIDES": "mscoree,mshtml=",  # Do not offer to download .NET and a browser.
    "WINEPATH": r"C:\python;C:\uv\bin;C:\users\root\.local\bin",
}
_NAMESPACES = ("unshare", "--mount", "--pid", "--fork", "--kill-child")
_CREATE_PREFIX_SCRIPT = """
mount --rbind /dev "$1/dev"
mount -t proc proc "$1/proc"
chroot "$1" sh -ec 'wine64 wineboot --init; wineserver --wait; cd /wine/drive_c; mkdir python uv work'
"""
_BOOT_SCRIPT = """
mkdir root upper overlay
mount -t overlay -o "lowerdir=$1,upperdir=upper,workdir=overlay" wine root
mount --rbind /dev root/dev
mount -t proc proc root/proc
mount --bind "$2" root/wine/drive_c/python
mount --bind "$3" root/wine/drive_c/uv
exec chroot root sh -ec 'wineserver --persistent; wine64 wineboot >&2; echo ready; exec cat'
"""


def _create_root(root: str) -> None:
    Path(root).mkdir()
    sh("tar", "-C", root, "-xpf", str(rootfs_archive(("wine", "wine64"))), timeout_s=TIMEOUT_S)
    command = [*_NAMESPACES, "sh", "-ec", _CREATE_PREFIX_SCRIPT, "sh", root]
    subprocess.run(command, env=_ENVIRONMENT, check=True, timeout=3 * TIMEOUT_S)


def download(python_version: str) -> tuple[Path, Path, Path]:
    """Return the directories of Wine, Python and uv, and download those that are missing."""
    python = ("micromamba", "create", "-y", "--platform=win-64", "-c", "conda-forge", f"python={python_version}")
    uv = (sys.executable, "-m", "pip", "install", "--platform=win_amd64", "--no-deps", f"uv=={version('uv')}")
    return (
        cached(WINE_DIR / "root", _create_root),
        cached(WINE_DIR / f"python-{python_version}", lambda path: sh(*python, "--prefix", path, timeout_s=TIMEOUT_S)),
        cached(WINE_DIR / f"uv-{version('uv')}", lambda path: sh(*uv, "--target", path, timeout_s=TIMEOUT_S)),
    )


@dataclass
class WindowsConsole:
    """A program in a Windows console, which Wine draws on a pseudo-terminal."""

    process: subprocess.Popen[bytes]
    master_fd: int
    output: bytes = b""

    def type(self, keys: str) -> None:
        os.write(self.master_fd, keys.encode())

    def expect(self, pattern: str) -> re.Match[str]:
        """Wait for output that matches. Spaces and control sequences are removed, because Wine swaps the two."""

        def search() -> re.Match[str] | None:
            has_exited = self.process.poll() is not None
            with suppress(OSError):
                while select.select([self.master_fd], [], [], 1 if has_exited else 0)[0]:
                    self.output += os.read(self.master_fd, 65536)
            match = re.search(pattern, re.sub(r"\x1b\[[0-9;?]*[A-Za-z]| ", "", self.output.decode(errors="replace")))
            if has_exited and not match:
                raise EOFError(f"the program exited without printing {pattern!r}")
            return match

        return wait_until(f"the console shows {pattern!r}", search, TIMEOUT_S)


@dataclass(frozen=True)
class Windows:
    """A running Wine with `python` and `uv` on its path."""

    init_pid: int

    @property
    def work_dir(self) -> Path:
        r"""The working directory of every program, C:\work."""
        return Path(f"/proc/{self.init_pid}/root", _WORK_DIR)

    def command(self, *args: str) -> list[str]:
        """Return the Linux command line that runs a Windows program."""
        enter = ("nsenter", f"--target={self.init_pid}", "--mount", "--pid", "--root", f"--wd={self.work_dir}")
        return [*enter, "env", "-i", *(f"{name}={value}" for name, value in _ENVIRONMENT.items()), "wine64", *args]

    def run(self, *args: str, stdin: bytes = b"", status: int = 0) -> subprocess.CompletedProcess[bytes]:
        """Run a program with pipes, and check its exit status."""
        result = subprocess.run(self.command(*args), input=stdin, capture_output=True, timeout=TIMEOUT_S)
        assert result.returncode == status, (result.stdout[-2000:] + result.stderr).decode(errors="replace")
        return result

    @contextmanager
    def console(self, *args: str) -> Iterator[WindowsConsole]:
        """Start a program in a console of 40 rows and 200 columns."""
        master_fd, slave_fd = pty.openpty()
        termios.tcsetwinsize(master_fd, (40, 200))
        command = self.command(*args)
        command.insert(command.index("wine64"), "setsid")
        command.insert(command.index("wine64"), "--ctty")
        with subprocess.Popen(command, stdin=slave_fd, stdout=slave_fd, stderr=slave_fd) as process:
            os.close(slave_fd)
            console = WindowsConsole(process, master_fd)
            try:
                yield console
            finally:
                print(console.output[-4000:])
                os.close(master_fd)
                process.kill()


@contextmanager
def start_windows(python_version: str) -> Iterator[Windows]:
    """Start Wine in this thread's network namespace. All of its programs end with the block."""
    command = [*_NAMESPACES, "sh", "-ec", _BOOT_SCRIPT, "sh", *map(str, download(python_version))]
    with (
        tempfile.TemporaryDirectory(dir=WINE_DIR) as scratch,
        subprocess.Popen(command, cwd=scratch, env=_ENVIRONMENT, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as wine,
    ):
        assert wine.stdout is not None
        assert wine.stdout.readline() == b"ready\n"
        yield Windows(int(sh("pgrep", "--parent", str(wine.pid))))
