"""Pack a built app, or the changes to it, into a zstd-compressed image layer, identified by its SHA-256.

The layer contains `app/` and the app's run-time Debian packages. All entries are owned by root and world-readable.
Sockets, pipes and devices are omitted. Modification times are preserved from the commit, because web servers derive
ETags from them.

Source of the whiteout format: OCI image-spec `layer.md`.
"""

from __future__ import annotations

import hashlib
import os
import re
import stat
import subprocess
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from buildpack.builder.debian import SYSTEM_DIR
from buildpack.builder.errors import BuildError, SlugTooLarge
from discovery.text import format_bytes_short

MEDIA_TYPE = "application/vnd.oci.image.layer.v1.tar+zstd"
MAX_BYTES = 1024**3
"""The limit for the compressed layers of a slug together."""
BYTES_PER_ENTRY = 16 * 1024
"""Hosts allow one tar entry per this many bytes of the size limit. Must match `rootfs.layers.stream.UnpackLimits`."""
TOO_LARGE_HINT = "List files that the app does not need at run time in .slugignore."
_READ_AHEAD_BYTES = 1024**2
_ENTRY_OVERHEAD_BYTES = 3072
"""The tar header and padding of an entry, with extra blocks for a long name and a long link target."""
_TAR_COMMAND = (
    *("tar", "-c", "--null", "--no-recursion", "--files-from=-", "--format=gnu"),
    *("--numeric-owner", "--owner=0", "--group=0", "--mode=u=rwX,go=rX"),
)
_MOVE_INTO_APP_OPTION = rf"--transform=flags=rhS;s,^\./\?,app/,;s,^app/{re.escape(str(SYSTEM_DIR))}/,,"


@dataclass(frozen=True)
class PackedLayer:
    """A compressed layer. The fields are those of `buildpack.types.BuiltLayer`."""

    digest: str
    size_bytes: int
    media_type: str
    unpacked_max_bytes: int


class FileState(NamedTuple):
    """The metadata that reveals a change to a file. A program can restore the mtime, but not the ctime."""

    mode: int
    size_bytes: int = 0
    mtime_ns: int = 0
    ctime_ns: int = 0


DIRECTORY = FileState(stat.S_IFDIR)
FileTree = Mapping[str, FileState]
"""The contents of a directory by relative path, each directory before its own contents."""


def state_of(path: str | Path) -> FileState | None:
    """Return the state of a file or symbolic link, or None if it does not exist."""
    try:
        status = os.lstat(path)
    except (FileNotFoundError, NotADirectoryError):
        return None
    return FileState(status.st_mode, status.st_size, status.st_mtime_ns, status.st_ctime_ns)


def scan(app: Path) -> FileTree:
    """List a directory's contents without reading any file."""
    return dict(_walk(str(app), ""))


def _walk(directory: str, prefix: str) -> Iterator[tuple[str, FileState]]:
    for entry in list(os.scandir(directory)):
        if entry.is_dir(follow_symlinks=False):
            yield prefix + entry.name, DIRECTORY
            yield from _walk(entry.path, f"{prefix}{entry.name}/")
        elif (entry.is_symlink() or entry.is_file()) and (state := state_of(entry.path)):
            yield prefix + entry.name, state


def changed_paths(base: FileTree, tree: FileTree) -> list[str]:
    """Return the paths that are new or modified in `tree`."""
    return [name for name, state in tree.items() if base.get(name) != state]


def deleted_paths(base: FileTree, tree: FileTree) -> list[str]:
    """Return the topmost paths that only `base` has."""
    parents = {name: name.rpartition("/")[0] for name in base.keys() - tree.keys()}
    return sorted(name for name, parent in parents.items() if not parent or tree.get(parent) == DIRECTORY)


def with_parents(names: Iterable[str]) -> list[str]:
    """Return relative paths and their parent directories, sorted."""
    paths = set[str]()
    for name in names:
        path = name
        while path and path not in paths:
            paths.add(path)
            path = path.rpartition("/")[0]
    return sorted(paths)


def pack(
    app: Path, destination: Path, unpacked_max_bytes: int, base: FileTree | None = None, tree: FileTree | None = None
) -> PackedLayer:
    """Write the layer that turns `base` into `tree`, which defaults to all of `app`.

    Raises `SlugTooLarge` if the layer exceeds the hosts' limits, `BuildError` or `OSError`.
    """
    base, tree = base or {}, scan(app) if tree is None else tree
    changed = changed_paths(base, tree)
    whiteouts = [path.with_name(f".wh.{path.name}") for path in map(Path, deleted_paths(base, tree))]
    members = ["", *(name for name in with_parents([*changed, *map(str, whiteouts)]) if name != str(SYSTEM_DIR))]
    tar_bytes = sum(tree[name].size_bytes for name in changed) + len(members) * _ENTRY_OVERHEAD_BYTES
    if len(members) > (entries_max := max(unpacked_max_bytes, 0) // BYTES_PER_ENTRY):
        raise SlugTooLarge(f"The slug has more than {entries_max} files and directories", TOO_LARGE_HINT)
    if tar_bytes > unpacked_max_bytes:
        raise SlugTooLarge(f"The slug is more than {format_bytes_short(unpacked_max_bytes)} unpacked", TOO_LARGE_HINT)
    try:
        for path in whiteouts:
            (app / path).touch()
        _write_archive(app, members, destination, [_MOVE_INTO_APP_OPTION], "-T0")
    finally:
        for path in whiteouts:
            (app / path).unlink(missing_ok=True)
    return from_file(destination, unpack_limit_bytes(tar_bytes, len(members)))


def pack_directory(root: Path, name: str, destination: Path, *, keeps_times: bool = True) -> PackedLayer:
    """Write a layer with the file or directory `name`, at the path that it has below `root`. Raises `BuildError`.

    Without `keeps_times`, equal files give equal layers. But Python would take its bytecode for outdated.
    """
    tree = scan(root / name) if (root / name).is_dir() else {}
    members = [name, *(f"{name}/{path}" for path in sorted(tree))]
    # A pull job must fit on a full node. With its threads, zstd needs 50 MiB more.
    _write_archive(root, members, destination, [] if keeps_times else ["--mtime=@0"], "--single-thread")
    tar_bytes = sum((root / member).lstat().st_size + _ENTRY_OVERHEAD_BYTES for member in members)
    return from_file(destination, unpack_limit_bytes(tar_bytes, len(members)))


def _write_archive(
    root: Path, members: Iterable[str], destination: Path, options: Iterable[str], thread_option: str
) -> None:
    names = b"".join(os.fsencode(f"./{name}") + b"\0" for name in members)
    with destination.open("wb") as file:
        with (
            subprocess.Popen([*_TAR_COMMAND, *options], cwd=root, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as tar,
            subprocess.Popen(["zstd", "-q3c", thread_option], stdin=tar.stdout, stdout=file) as compressor,
        ):
            assert tar.stdin is not None
            assert tar.stdout is not None
            tar.stdout.close()  # so that tar gets SIGPIPE if zstd exits
            with suppress(BrokenPipeError):
                tar.stdin.write(names)
                tar.stdin.close()
        if tar.returncode or compressor.returncode:
            raise BuildError("Failed to write the slug", "The builder's disk may be full.")


def from_file(layer: Path, unpacked_max_bytes: int) -> PackedLayer:
    """Describe an existing zstd-compressed layer."""
    with layer.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
    return PackedLayer(f"sha256:{digest}", layer.stat().st_size, MEDIA_TYPE, unpacked_max_bytes)


def unpack_limit_bytes(tar_bytes: int, entry_count: int) -> int:
    """Return a tight `LayerRef.unpacked_max_bytes` under which a host unpacks a tar of this size."""
    return max(tar_bytes, entry_count * BYTES_PER_ENTRY) + _READ_AHEAD_BYTES


def disk_usage_bytes(directory: Path) -> int:
    """Return a directory's disk usage in bytes. Hard-linked files count once."""
    return sum({entry.st_ino: entry.st_blocks * 512 for entry in map(os.lstat, directory.rglob("*"))}.values())
