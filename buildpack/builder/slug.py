"""Pack a built app into a slug: one zstd-compressed image layer, identified by its SHA-256.

The layer contains `app/` and the app's run-time Debian packages. All entries are owned by root and world-readable.
Sockets, pipes and devices are omitted. Modification times are preserved from the commit, because web servers derive
ETags from them.
"""

from __future__ import annotations

import hashlib
import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from buildpack.builder.debian import SYSTEM_DIR
from buildpack.builder.errors import BuildError

MEDIA_TYPE = "application/vnd.oci.image.layer.v1.tar+zstd"
BYTES_PER_ENTRY = 16 * 1024
"""Hosts allow one tar entry per this many bytes of the size limit. Must match `rootfs.layers.stream.UnpackLimits`."""
TOO_LARGE_HINT = "List files that the app does not need at run time in .slugignore."
_SIZE_SUFFIXES = "BKMGT"
_TAR_COMMAND = [
    "tar",
    "-c",
    "--null",
    "--no-recursion",
    "--files-from=-",
    "--format=gnu",
    "--numeric-owner",
    "--owner=0",
]
_TAR_COMMAND += [
    "--group=0",
    "--mode=u=rwX,go=rX",
    rf"--transform=flags=rhS;s,^\./\?,app/,;s,^app/{re.escape(str(SYSTEM_DIR))}/,,",
]


@dataclass(frozen=True)
class Slug:
    """A packed slug. `digest` is `sha256:HEX` of the compressed file."""

    path: Path
    digest: str
    size_bytes: int


def pack(app: Path, destination: Path, unpacked_max_bytes: int) -> Slug:
    """Write the layer to `destination`. Raises `BuildError` if it exceeds the hosts' limits, or `OSError`."""
    names = b"".join(os.fsencode(f"./{name}") + b"\0" for name in _members(app, unpacked_max_bytes))
    with destination.open("wb") as file:
        with (
            subprocess.Popen(_TAR_COMMAND, cwd=app, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as tar,
            subprocess.Popen(["zstd", "-q", "-T0", "-3", "-c"], stdin=tar.stdout, stdout=file) as compressor,
        ):
            assert tar.stdin is not None
            assert tar.stdout is not None
            tar.stdout.close()  # so that tar gets SIGPIPE if zstd exits
            with suppress(BrokenPipeError):
                tar.stdin.write(names)
                tar.stdin.close()
        if tar.returncode or compressor.returncode:
            raise BuildError("Failed to write the slug", "The builder's disk may be full.")
    return from_file(destination)


def from_file(layer: Path) -> Slug:
    """Return the `Slug` for an existing layer file."""
    with layer.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
    return Slug(layer, f"sha256:{digest}", layer.stat().st_size)


def _members(app: Path, unpacked_max_bytes: int) -> Iterator[str]:
    """Yield the layer's paths, each directory before its contents. Raises `BuildError` if a limit is exceeded."""
    yield ""
    size_bytes = 512
    for count, (name, entry) in enumerate(_walk(str(app), ""), 2):
        if count > unpacked_max_bytes // BYTES_PER_ENTRY:
            raise _too_large_error(f"has more than {count - 1} files and directories")
        size_bytes += 512
        if entry.is_file(follow_symlinks=False):
            size_bytes += entry.stat(follow_symlinks=False).st_size
        if size_bytes > unpacked_max_bytes:
            raise _too_large_error(f"is more than {format_size(unpacked_max_bytes)} unpacked")
        if name != str(SYSTEM_DIR):
            yield name


def _too_large_error(problem: str) -> BuildError:
    return BuildError(f"The slug {problem}", TOO_LARGE_HINT)


def _walk(directory: str, prefix: str) -> Iterator[tuple[str, os.DirEntry[str]]]:
    for entry in sorted(os.scandir(directory), key=lambda entry: entry.name):
        is_directory = entry.is_dir(follow_symlinks=False)
        if is_directory or entry.is_symlink() or entry.is_file():  # skip pipes, sockets and devices
            yield prefix + entry.name, entry
        if is_directory:
            yield from _walk(entry.path, f"{prefix}{entry.name}/")


def disk_usage_bytes(directory: Path) -> int:
    """Return a directory's disk usage in bytes. Hard-linked files count once."""
    return sum({entry.st_ino: entry.st_blocks * 512 for entry in map(os.lstat, directory.rglob("*"))}.values())


def format_size(size_bytes: int) -> str:
    """Format a size as `5.2M`."""
    size = float(size_bytes)
    for suffix in _SIZE_SUFFIXES:
        if size < 1024 or suffix == _SIZE_SUFFIXES[-1]:
            break
        size /= 1024
    return f"{size:.0f}{suffix}" if suffix == "B" else f"{size:.1f}{suffix}"
