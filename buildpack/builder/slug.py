"""Packs a built app as one image layer, compressed by zstd, named by its SHA-256.

It is a tar of `app/…`, and of the Debian packages that `debian` has installed for it. Everything in it belongs to root
and is readable by all; sockets and devices stay out. Times are the commit's, because web servers derive ETags from
them. Called by `compile`; standard library, tar and zstd only.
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

from buildpack.builder.debian import SYSTEM
from buildpack.builder.errors import BuildRefused

MEDIA_TYPE = "application/vnd.oci.image.layer.v1.tar+zstd"
BYTES_PER_ENTRY = 16 * 1024
"""Hosts unpack a file or folder for each so many of the bytes that a slug may have:
`rootfs.layers.stream.Limits.of`."""
_SUFFIXES = "BKMGT"
_TAR = ["tar", "-c", "--null", "--no-recursion", "--files-from=-", "--format=gnu", "--numeric-owner", "--owner=0"]
_TAR += ["--group=0", "--mode=u=rwX,go=rX", rf"--transform=flags=rhS;s,^\./\?,app/,;s,^app/{re.escape(str(SYSTEM))}/,,"]


@dataclass(frozen=True)
class Slug:
    """A packed slug; `digest` is `sha256:HEX` of the compressed file."""

    path: Path
    digest: str
    size_bytes: int


def pack(app: Path, destination: Path, unpacked_bytes_max: int) -> Slug:
    """Write the layer to `destination`. Raises `BuildRefused` if hosts would not unpack it, or `OSError`."""
    names = b"".join(os.fsencode(f"./{name}") + b"\0" for name in _members(app, unpacked_bytes_max))
    with destination.open("wb") as file:
        with (
            subprocess.Popen(_TAR, cwd=app, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as tar,
            subprocess.Popen(["zstd", "-q", "-T0", "-3", "-c"], stdin=tar.stdout, stdout=file) as compressor,
        ):
            assert tar.stdin is not None
            assert tar.stdout is not None
            tar.stdout.close()  # or tar would not hear that its reader has ended
            with suppress(BrokenPipeError):
                tar.stdin.write(names)
                tar.stdin.close()
        if tar.returncode or compressor.returncode:
            raise BuildRefused("the slug cannot be written: is the builder's disk full?")
    return packed(destination)


def packed(layer: Path) -> Slug:
    """Return a layer that is written already."""
    with layer.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
    return Slug(layer, f"sha256:{digest}", layer.stat().st_size)


def _members(app: Path, unpacked_bytes_max: int) -> Iterator[str]:
    """Yield what goes into the layer, folders before their files. Raises `BuildRefused` if it is too much."""
    yield ""
    size_bytes = 512
    for count, (name, entry) in enumerate(_below(str(app), ""), 2):
        if count > unpacked_bytes_max // BYTES_PER_ENTRY:
            raise _too_large(f"has more than {count - 1} files and folders")
        size_bytes += 512
        if entry.is_file(follow_symlinks=False):
            size_bytes += entry.stat(follow_symlinks=False).st_size
        if size_bytes > unpacked_bytes_max:
            raise _too_large(f"is more than {human_size(unpacked_bytes_max)} unpacked")
        if name != str(SYSTEM):
            yield name


def _too_large(how: str) -> BuildRefused:
    return BuildRefused(f"the slug {how}", "name what the running app does not need in .slugignore")


def _below(folder: str, place: str) -> Iterator[tuple[str, os.DirEntry[str]]]:
    for entry in sorted(os.scandir(folder), key=lambda entry: entry.name):
        is_folder = entry.is_dir(follow_symlinks=False)
        if is_folder or entry.is_symlink() or entry.is_file():  # no pipes, sockets and devices
            yield place + entry.name, entry
        if is_folder:
            yield from _below(entry.path, f"{place}{entry.name}/")


def disk_use(folder: Path) -> int:
    """Return how many bytes of the disk a folder takes; a file with several names counts once."""
    return sum({entry.st_ino: entry.st_blocks * 512 for entry in map(os.lstat, folder.rglob("*"))}.values())


def human_size(size_bytes: int) -> str:
    """Format a size as `5.2M`."""
    size = float(size_bytes)
    for suffix in _SUFFIXES:
        if size < 1024 or suffix == _SUFFIXES[-1]:
            break
        size /= 1024
    return f"{size:.0f}{suffix}" if suffix == "B" else f"{size:.1f}{suffix}"
