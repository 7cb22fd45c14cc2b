"""The node's swap file, which only batch jobs may use. It exists only if the operator has asked for it.

hostd turns it on at each start, so /etc/fstab stays unchanged. All functions block. Source: swapon(8).
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from discovery.wire.errors import Conflict
from hostd.node.checks import DISK_RESERVE_BYTES
from hostd.types.limits import MIB
from rootfs import commands


def is_active(file: Path) -> bool:
    """Return whether the kernel swaps to a file."""
    names = commands.run("swapon", "--show=NAME", "--noheadings").stdout.splitlines()
    return file.exists() and any(Path(name).exists() and file.samefile(name) for name in names)


def enable(file: Path, size_bytes: int) -> None:
    """Create the file and turn it on. Raises `Conflict`, and then leaves no file behind."""
    if file.exists():
        raise Conflict(f"{file} already exists", hint="to change its size, run `hostd swap disable` first")
    partial_file = file.with_suffix(".partial")
    partial_file.unlink(missing_ok=True)
    free_bytes = shutil.disk_usage(file.parent).free
    if size_bytes > free_bytes - DISK_RESERVE_BYTES:
        raise Conflict(
            f"cannot add {size_bytes // MIB} MiB of swap: {file.parent} has {free_bytes // MIB} MiB free, "
            f"and the node needs {DISK_RESERVE_BYTES // MIB} MiB of that",
            hint="choose a smaller --size, or run `hostd gc`",
        )
    try:
        os.close(os.open(partial_file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
        commands.run("chattr", "+C", partial_file)  # btrfs swaps only without copy-on-write. Others refuse the flag.
        _run("fallocate", "--length", str(size_bytes), partial_file)
        _run("mkswap", partial_file)
        partial_file.rename(file)
        _run("swapon", file)
    except BaseException:
        partial_file.unlink(missing_ok=True)
        disable(file)
        raise


def resume(file: Path) -> None:
    """Turn the file on after a boot, if there is one. Raises `Conflict`."""
    if file.exists() and not is_active(file):
        _run("swapon", file)


def disable(file: Path) -> None:
    """Turn the file off and delete it. Raises `Conflict` if its pages do not fit into memory."""
    if is_active(file):
        _run("swapoff", file)
    file.unlink(missing_ok=True)


def _run(*command: str | Path) -> None:
    result = commands.run(*command)
    if result.returncode:
        raise Conflict(
            f"{command[0]} failed: {result.stderr.strip() or f'exit status {result.returncode}'}",
            hint="swap needs a virtual machine or a real one, and ext4, XFS or btrfs under the state directory",
        )
