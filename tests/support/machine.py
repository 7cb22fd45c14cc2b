"""The facts about the machine that may cause a test to be skipped.

A test declares what it needs with `@pytest.mark.needs(machine.IPV6)`, or calls `machine.require` if that depends on a
parameter. `tests.support.skips` turns every other skip into a failure.

A probe must not import or query the product. Otherwise a regression would skip the tests that should detect it.
Programs and libraries that `make deps` installs do not belong here. A test that lacks one of them fails.
"""

from __future__ import annotations

import ctypes  # noqa: TID251 — Python has no API for arbitrary system calls
import errno
import os
import platform
import re
import shutil
import socket
import stat
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest


@dataclass(frozen=True)
class MachineFact:
    """A property that a machine may lack. `reason` is reported for the tests that are skipped if `probe` is false."""

    reason: str
    probe: Callable[[], bool]


def require(*facts: MachineFact) -> None:
    """Skip the current test unless all facts hold."""
    for fact in facts:
        if not fact.probe():
            pytest.skip(fact.reason)


def _mount_points(file_system: str, option: str | None = None) -> list[Path]:
    mounts = (line.split() for line in Path("/proc/mounts").read_text().splitlines())
    return [
        Path(mount_point)
        for _, mount_point, kind, options, *_ in mounts
        if kind == file_system and (option is None or option in options.split(","))
    ]


def cgroup_version() -> int:
    """Return the version of the hierarchy that has the memory controller."""
    return 1 if _mount_points("cgroup", "memory") else 2


def _has_cgroup_controller(version: int, name: str) -> bool:
    if version == 2:
        name = "memory" if name == "swap" else name
        return any(name in (root / "cgroup.controllers").read_text().split() for root in _mount_points("cgroup2"))
    controller, file_name = {
        "swap": ("memory", "memory.memsw.limit_in_bytes"),
        "io": ("blkio", "blkio.throttle.read_bps_device"),
    }.get(name, (name, "cgroup.procs"))
    return any((root / file_name).exists() for root in _mount_points("cgroup", controller))


def _has_loop_devices_and_ext4() -> bool:
    return os.access("/dev/loop-control", os.W_OK) and "ext4" in Path("/proc/filesystems").read_text().split()


def _has_file_system(name: str) -> bool:
    module_dir = Path("/lib/modules", os.uname().release, "kernel/fs", name)
    return name in Path("/proc/filesystems").read_text().split() or module_dir.exists()


def _is_on_block_device(path: str) -> bool:
    source = subprocess.check_output(["findmnt", "--noheadings", "--nofsroot", "-o", "SOURCE", "-T", path], text=True)
    return source.startswith("/dev/")


def _has_capability(number: int) -> bool:
    effective = Path("/proc/self/status").read_text().partition("CapEff:")[2].split()[0]
    return bool(int(effective, 16) >> number & 1)


def _kernel_version() -> tuple[int, ...]:
    return tuple(int(number) for number in re.findall(r"\d+", os.uname().release)[:2])


def _has_ipv6_loopback() -> bool:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


def _has_socket(family: int, kind: int, protocol: int) -> bool:
    try:
        socket.socket(family, kind, protocol).close()
    except OSError as error:
        return error.errno not in (errno.EAFNOSUPPORT, errno.EPROTONOSUPPORT)
    return True


def _has_system_call(number: int) -> bool:
    invalid_arguments = [ctypes.c_long(-1)] * 6
    result = ctypes.CDLL(None, use_errno=True).syscall(ctypes.c_long(number), *invalid_arguments)
    return result != -1 or ctypes.get_errno() != errno.ENOSYS


def _can_unprivileged_user_enter_venv() -> bool:
    if os.geteuid() != 0:
        return True
    directories = {parent for path in (Path(sys.prefix), Path(sys.prefix).resolve()) for parent in path.parents}
    return all(directory.stat().st_mode & stat.S_IXOTH for directory in directories)


def _has_git_history() -> bool:
    git_dir = Path(__file__).parents[2] / ".git"
    command = ["git", f"--git-dir={git_dir}", "rev-parse", "--is-shallow-repository"]
    return git_dir.exists() and subprocess.check_output(command, text=True).strip() == "false"


def cgroup_controller(version: int, name: str) -> MachineFact:
    """A controller in this version's hierarchy. Use v2's name (`io`), or `swap` for the accounting of swap."""
    return MachineFact(
        f"needs the {name} controller of cgroup v{version}", lambda: _has_cgroup_controller(version, name)
    )


def kernel_file(path: str) -> MachineFact:
    """A kernel option that is enabled if this path in /proc or /sys exists."""
    return MachineFact(f"needs a kernel with {path}", Path(path).exists)


def kernel_socket(name: str, family: int, kind: int, protocol: int = 0) -> MachineFact:
    """A socket family or protocol that is a kernel option."""
    return MachineFact(f"needs a kernel with {name} sockets", lambda: _has_socket(family, kind, protocol))


def system_call(name: str, number: int) -> MachineFact:
    """A system call that is a kernel option. It must have no effect if all of its arguments are -1."""
    return MachineFact(f"needs a kernel with the {name} system call", lambda: _has_system_call(number))


ROOT = MachineFact("needs root", lambda: os.geteuid() == 0)
"""Use the `needs_root` marker instead of this fact, so that `-m` can select the tests."""
X86_64 = MachineFact("needs x86_64", lambda: os.uname().machine == "x86_64")
DEBIAN = MachineFact(
    "needs Debian, because the test VM runs this machine's release and virtual environment",
    lambda: platform.freedesktop_os_release()["ID"] == "debian",
)

CGROUP_V1 = MachineFact("needs cgroup v1", lambda: cgroup_version() == 1)
CGROUP_V2_MOUNT = MachineFact("needs a cgroup v2 mount", lambda: bool(_mount_points("cgroup2")))
LOOP_EXT4 = MachineFact("needs loop devices and ext4", _has_loop_devices_and_ext4)
CAP_SYS_RESOURCE = MachineFact("needs CAP_SYS_RESOURCE", lambda: _has_capability(24))
XFS = MachineFact("needs XFS in the kernel", lambda: _has_file_system("xfs"))
BTRFS = MachineFact("needs Btrfs in the kernel", lambda: _has_file_system("btrfs"))
VAR_TMP_ON_DISK = MachineFact("needs /var/tmp on a block device", lambda: _is_on_block_device("/var/tmp"))
DATA_ERROR_ABORT = MachineFact("needs Linux 7.3 to fail a volume on data errors", lambda: _kernel_version() >= (7, 3))
IDMAPPED_TMPFS = MachineFact("needs Linux 6.3 for idmapped mounts of tmpfs", lambda: _kernel_version() >= (6, 3))

IPV6 = MachineFact("needs IPv6", Path("/proc/net/if_inet6").exists)
IPV6_LOOPBACK = MachineFact("needs IPv6 on the loopback device", _has_ipv6_loopback)
BR_NETFILTER = MachineFact("needs br_netfilter", Path("/proc/sys/net/bridge/bridge-nf-call-iptables").exists)

CARGO = MachineFact("needs cargo, which is too large for make deps", lambda: shutil.which("cargo") is not None)
PYTHON_3_15 = MachineFact("needs python3.15 on the PATH", lambda: shutil.which("python3.15") is not None)
MICROMAMBA = MachineFact("needs micromamba, to download from conda-forge", lambda: bool(shutil.which("micromamba")))
HAPROXY_FLUSHES_GZIP = MachineFact(
    "needs a newer HAProxy than 2.6, which holds back the last bits of each compressed chunk; the router runs 3.0",
    lambda: b"version 2.6." not in subprocess.check_output(["haproxy", "-v"]),
)
HAPROXY_DETECTS_DISCONNECT = MachineFact(
    "needs an HAProxy other than 3.0, which does not notice that an HTTP/1 client has closed while a Lua action waits",
    lambda: b"version 3.0." not in subprocess.check_output(["haproxy", "-v"]),
)
PUBLIC_VENV = MachineFact(
    "needs a virtual environment that is not below a private directory, to run it as an unprivileged user",
    _can_unprivileged_user_enter_venv,
)
GIT_HISTORY = MachineFact(
    "needs an earlier release from git's history: use a full clone, or run git fetch --unshallow", _has_git_history
)

REQUIRED_FOR_RELEASE = (DEBIAN, GIT_HISTORY, MICROMAMBA, PUBLIC_VENV)
"""The release gate's record stays incomplete while a test is skipped for one of these. It only lists other skips."""

VM_FIRST_BOOT = MachineFact(
    "needs the test VM before its power cut: make test-vm", lambda: os.environ.get("VM_TESTS_BOOT") == "1"
)
VM_WITH_RELEASE = MachineFact(
    "needs a small VM with a release file: make test-vm PART=small-server",
    lambda: bool(os.environ.get("VM_RELEASE_FILE")),
)
VM_SECOND_BOOT = MachineFact(
    "needs the test VM after its power cut: make test-vm", lambda: os.environ.get("VM_TESTS_BOOT") == "2"
)
