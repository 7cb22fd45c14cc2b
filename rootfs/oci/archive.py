"""Provide random access to the files of an untrusted image archive or directory.

A compressed archive (gzip, zstd) is decompressed into an anonymous temporary file, up to a size limit. Links in an
archive are resolved by name, never by the kernel. Files in a directory are opened with `openat2(RESOLVE_BENEATH)`.
As with tar, a later member replaces an earlier one. Sparse and special files are rejected.
"""

from __future__ import annotations

import os
import posixpath
import stat
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

from netns import syscalls
from netns.errors import KernelError
from rootfs.errors import ImageInvalid, LayerInvalid
from rootfs.layers.stream import READ_ERRORS, BoundedTarInfo, UnpackLimits, decompress
from rootfs.oci.documents import DOCUMENT_MAX_BYTES

_LIMITS = UnpackLimits(max_bytes=64 * 1024**3)
_ENTRIES_MAX = 20_000
_LINKS_MAX = 8
_CHUNK_BYTES = 1024 * 1024


def read(source: ImageSource, name: str) -> bytes:
    """Return the content of a JSON document. Raises `ImageInvalid`."""
    with source.open(name) as file:
        content = file.read(DOCUMENT_MAX_BYTES + 1)
    if len(content) > DOCUMENT_MAX_BYTES:
        raise ImageInvalid(f"{name} has more than {DOCUMENT_MAX_BYTES} bytes")
    return content


@contextmanager
def open_source(path: Path, scratch: Path) -> Iterator[ImageSource]:
    """Open an archive or a directory. A compressed archive is decompressed under `scratch`. Raises `ImageInvalid`."""
    if path.is_dir():
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            yield _DirectorySource(fd)
        finally:
            os.close(fd)
        return
    try:
        with path.open("rb") as file:
            if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
                raise ImageInvalid(f"{path} is neither a file nor a directory")
            with _open_decompressed(file, scratch) as tar_file:
                yield _ArchiveSource(tar_file)
    except READ_ERRORS as error:
        hint = "expected a tar archive, optionally compressed with gzip or zstd"
        raise ImageInvalid(f"{path} cannot be read: {error}", hint=hint) from error
    except FileNotFoundError as error:
        raise ImageInvalid(f"{path} does not exist") from error


@contextmanager
def _open_decompressed(file: Any, scratch: Path) -> Iterator[Any]:
    stream = decompress(file)
    if stream is file:
        yield file
        return
    max_bytes = _LIMITS.unpacked_max_bytes(os.fstat(file.fileno()).st_size)
    with tempfile.TemporaryFile(dir=scratch) as temp_file:
        size_bytes = 0
        while chunk := stream.read(_CHUNK_BYTES):
            size_bytes += len(chunk)
            if size_bytes > max_bytes:
                raise ImageInvalid(f"the archive unpacks to more than {max_bytes} bytes")
            temp_file.write(chunk)
        temp_file.seek(0)
        yield temp_file


class _DirectorySource:
    def __init__(self, fd: int) -> None:
        self._fd = fd

    def has(self, name: str) -> bool:
        try:
            self.open(name).close()
        except ImageInvalid:
            return False
        return True

    def open(self, name: str) -> IO[bytes]:
        flags = os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC  # Do not block on a FIFO.
        resolve = syscalls.RESOLVE_BENEATH | syscalls.RESOLVE_NO_MAGICLINKS
        try:
            fd = syscalls.openat2(self._fd, name, flags, 0, resolve)
        except (KernelError, ValueError) as error:
            raise ImageInvalid(f"the directory has no {name[:200]!r}") from error
        if not stat.S_ISREG(os.fstat(fd).st_mode):
            os.close(fd)
            raise ImageInvalid(f"{name[:200]!r} is not a regular file")
        return os.fdopen(fd, "rb")


class _ArchiveSource:
    """An uncompressed tar. Members are indexed once and read in place."""

    def __init__(self, file: Any) -> None:
        self._members: dict[str, tarfile.TarInfo] = {}
        self._links: dict[str, str] = {}
        try:
            self._tar = tarfile.open(fileobj=file, mode="r:", tarinfo=BoundedTarInfo, encoding="utf-8")
            for count, member in enumerate(self._tar, 1):
                if count > _ENTRIES_MAX:
                    raise ImageInvalid(f"the archive has more than {_ENTRIES_MAX} entries")
                # tarfile has already applied the PAX headers, and each member holds a copy of the global ones.
                member.pax_headers = {}
                self._add(member)
                self._tar.members.clear()  # type: ignore[attr-defined]  # tarfile would keep every member in memory.
        except LayerInvalid as error:
            raise ImageInvalid(f"invalid archive: {error}") from error

    def _add(self, member: tarfile.TarInfo) -> None:
        name = posixpath.normpath(member.name).lstrip("/")
        if member.isdir():
            return
        self._links.pop(name, None)
        if member.isreg():
            self._members[name] = member
        elif member.issym():
            self._links[name] = posixpath.normpath(posixpath.join(posixpath.dirname(name), member.linkname))
        elif member.islnk():
            self._links[name] = posixpath.normpath(member.linkname)
        else:
            raise ImageInvalid(f"{name[:200]!r} is not a regular file")

    def _find(self, name: str) -> tarfile.TarInfo | None:
        name = posixpath.normpath(name)
        for _ in range(_LINKS_MAX):
            if name not in self._links:
                break
            name = self._links[name]
        return self._members.get(name)

    def has(self, name: str) -> bool:
        return self._find(name) is not None

    def open(self, name: str) -> IO[bytes]:
        member = self._find(name)
        if member is None or (file := self._tar.extractfile(member)) is None:
            raise ImageInvalid(f"the archive has no {name[:200]!r}")
        return file


ImageSource = _DirectorySource | _ArchiveSource
"""An archive or directory whose files can be opened by name."""
