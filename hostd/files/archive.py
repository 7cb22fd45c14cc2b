"""Write a job's files to a tar archive, and select files from such an archive.

The name of an entry is its path in the job with a leading dot. An archive has only directories, regular files and
symbolic links. The directories above an added path have no entries of their own.
"""

from __future__ import annotations

import errno
import os
import stat
import tarfile
from collections.abc import Sequence
from itertools import chain
from typing import BinaryIO

from hostd.files.walk import BoundedWalk, UpperDirectory
from hostd.types.file_names import JOURNAL_SUFFIXES

_BUFFER_BYTES = 64 * 1024
_IDS_PER_JOB = 65536
"""A job's range of host IDs starts at a multiple of this. Through an ID-mapped mount, owners have those host IDs."""
_PADDING_MAX_BYTES = 32 * 1024
"""Room for the headers of a file and its journals, and for the end of the archive."""


def open_for_writing(output: BinaryIO) -> tarfile.TarFile:
    return tarfile.TarFile.open(fileobj=output, mode="w|", format=tarfile.GNU_FORMAT, bufsize=_BUFFER_BYTES)


class UpperArchiver:
    """Adds a job's files to an archive, each once. What would exceed a maximum is left out, and `walk.gap` says so."""

    def __init__(
        self, root: UpperDirectory, walk: BoundedWalk, archive: tarfile.TarFile, *, max_bytes: float, max_entries: int
    ) -> None:
        self._root = root
        self._walk = walk
        self._archive = archive
        self._max_bytes = max_bytes
        self._max_entries = max_entries
        self._added_paths: set[str] = set()

    def add(self, path: str) -> None:
        """Add a directory with all its content, or a file with its journals. A path that is absent is ignored."""
        if self._walk.is_exhausted():
            return
        if tree := self._root.open_below(path):
            with tree:
                for directory, names in self._walk.batches(tree):
                    self._add_directory(directory)
                    for name in names:
                        self._add_with_journals(directory, name)
            return
        parent_path, _, name = path.removesuffix("/").rpartition("/")
        if parent := self._root.open_below(parent_path):
            with parent:
                self._add_with_journals(parent, name)

    def is_empty(self) -> bool:
        return not self._added_paths

    def _add_directory(self, directory: UpperDirectory) -> None:
        if directory.path not in self._added_paths and self._has_room(0):
            self._added_paths.add(directory.path)
            self._archive.addfile(_header(directory.path, os.fstat(directory.fd), tarfile.DIRTYPE))

    def _has_room(self, size_bytes: int) -> bool:
        if len(self._added_paths) >= self._max_entries:
            self._walk.gap = f"there are more than {self._max_entries} files"
        elif self._archive.offset + size_bytes + _PADDING_MAX_BYTES > self._max_bytes:
            self._walk.gap = "the files were larger than the space for them"
        else:
            return True
        return False

    def _add_with_journals(self, directory: UpperDirectory, main_name: str) -> None:
        """Add an entry together with its journals, or none of them, because a database without them is damaged."""
        names = [main_name + suffix for suffix in ("", *JOURNAL_SUFFIXES)]
        names = [name for name in names if directory.path + name not in self._added_paths]
        statuses = {name: status for name in names if (status := directory.status_of(name))}
        if not statuses or not self._has_room(sum(status.st_size for status in statuses.values())):
            return
        for name, status in statuses.items():
            self._added_paths.add(directory.path + name)
            if stat.S_ISREG(status.st_mode):
                self._add_file(directory, name)
            elif stat.S_ISLNK(status.st_mode):
                header = _header(directory.path + name, status, tarfile.SYMTYPE)
                header.linkname = os.readlink(name, dir_fd=directory.fd)
                self._archive.addfile(header)

    def _add_file(self, directory: UpperDirectory, name: str) -> None:
        fd = directory.open_file(name)
        if fd is None:
            return
        with os.fdopen(fd, "rb") as file:
            if not _has_content_in_image(fd):
                self._archive.addfile(_header(directory.path + name, os.fstat(fd), tarfile.REGTYPE), file)


def _has_content_in_image(fd: int) -> bool:
    """With overlayfs's option `metacopy`, a file whose mode or owner has changed has only zeros in the upper layer."""
    try:
        os.getxattr(fd, "trusted.overlay.metacopy")
    except OSError as error:
        if error.errno in (errno.ENODATA, errno.ENOTSUP):
            return False
        raise
    return True


def _header(path: str, status: os.stat_result, kind: bytes) -> tarfile.TarInfo:
    header = tarfile.TarInfo("." + path)
    header.type = kind
    header.mode = status.st_mode & 0o777
    header.uid = status.st_uid % _IDS_PER_JOB
    header.gid = status.st_gid % _IDS_PER_JOB
    header.mtime = int(status.st_mtime)
    header.size = status.st_size if kind == tarfile.REGTYPE else 0
    return header


def _members_at(source: tarfile.TarFile, path: str) -> list[tarfile.TarInfo]:
    name = "." + path.removesuffix("/")
    return [member for member in source.getmembers() if member.name == name or member.name.startswith(f"{name}/")]


def select(source: tarfile.TarFile, output: BinaryIO, paths: Sequence[str]) -> bool:
    """Copy the entries at and below some paths, with their journals, to a new archive. False if a path is absent."""
    members: list[tarfile.TarInfo] = []
    for path in paths:
        if not (own_members := _members_at(source, path)):
            return False
        journals = (_members_at(source, path.removesuffix("/") + suffix) for suffix in JOURNAL_SUFFIXES)
        members += chain(own_members, *journals)
    with open_for_writing(output) as archive:
        for member in members:
            archive.addfile(member, source.extractfile(member) if member.isreg() else None)
    return True


def select_relative(source: tarfile.TarFile, output: BinaryIO, path: str) -> bool:
    """Like `select` for one path, but name a file `./NAME` and a directory `.`, and omit the journals of a file."""
    name = "." + path.removesuffix("/")
    members = _members_at(source, path)
    if not members:
        return False
    with open_for_writing(output) as archive:
        if members[0].name == name and not members[0].isdir():
            members[0].name = "./" + name.rpartition("/")[2]
            archive.addfile(members[0], source.extractfile(members[0]) if members[0].isreg() else None)
            return True
        added_directories: set[str] = set()
        for member in members:
            member.name = "." + member.name.removeprefix(name)
            parts = member.name.split("/")
            directory_count = len(parts) if member.isdir() else len(parts) - 1
            for count in range(1, directory_count + 1):
                directory = tarfile.TarInfo("/".join(parts[:count]))
                if directory.name not in added_directories:
                    added_directories.add(directory.name)
                    directory.type = tarfile.DIRTYPE
                    directory.mode = 0o755
                    archive.addfile(directory)
            if not member.isdir():
                archive.addfile(member, source.extractfile(member) if member.isreg() else None)
    return True
