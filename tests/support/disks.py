"""Small file systems for tests that fill a disk."""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import machine

FILE_SYSTEMS = [
    "ext4",
    pytest.param("xfs", marks=pytest.mark.needs(machine.XFS)),
    pytest.param("btrfs", marks=pytest.mark.needs(machine.BTRFS)),
]


@contextlib.contextmanager
def mount_small_disk(directory: Path) -> Iterator[Path]:
    """Mount a tmpfs of 512 KiB on `directory`."""
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=512k", "none", str(directory)], check=True)
    try:
        yield directory
    finally:
        subprocess.run(["umount", "-l", str(directory)], check=True)


def fill(directory: Path, *, overwrite: bool = True) -> Path:
    """Fill the disk with one file and return its path. Without `overwrite`, append to the existing file."""
    filler_file = directory / "filler"
    with filler_file.open("wb" if overwrite else "ab", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            file.write(b"x" * 4096)
    return filler_file


def fill_completely(directory: Path) -> Path:
    """Allocate every free block of an ext4 file system to one file, and return its path."""
    filler_file = directory / "filler"
    with filler_file.open("wb", buffering=0) as file:
        for chunk_bytes in (2**20, 4096, 1024):
            with contextlib.suppress(OSError):
                while True:
                    os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, chunk_bytes)
            os.fsync(file.fileno())
    return filler_file


@contextlib.contextmanager
def mount_real_disk(directory: Path, size_bytes: int, file_system: str = "ext4") -> Iterator[Path]:
    """Mount a loop-backed file system of `size_bytes` on `directory`."""
    image = directory.with_name(f"{directory.name}.img")
    with image.open("wb") as file:
        file.truncate(size_bytes)
    options = ["-m", "0"] if file_system == "ext4" else []
    subprocess.run([f"mkfs.{file_system}", "-q", *options, str(image)], check=True)
    subprocess.run(["mount", "-o", "loop", str(image), str(directory)], check=True)
    try:
        yield directory
    finally:
        subprocess.run(["umount", str(directory)], check=True)
        image.unlink()
