"""Write the archive of an app's source, and compute the digest by which unchanged source is recognized."""

from __future__ import annotations

import hashlib
import os
import stat
import tarfile
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import IO

from controller.model.builds import UPLOAD_MAX_BYTES, UploadInfo
from discovery.text import format_bytes
from discovery.wire.errors import Invalid

FILES_MAX = 200_000
UNPACKED_MAX_BYTES = 4 * 1024**3
"""The same limits as for a pushed commit."""
_TOO_LARGE_HINT = "omit generated files and dependencies; for a directory, list them in .gitignore"


@dataclass(frozen=True)
class SourceFile:
    """A regular file, whose `content` is open until the next file is requested, or a symlink to `target`."""

    name: str
    mode: int
    modified_at: float
    size_bytes: int = 0
    content: IO[bytes] | None = None
    target: str = ""


def pack(files: Iterable[SourceFile], destination: IO[bytes]) -> UploadInfo:
    """Write a tar archive with gzip compression. Raises `Invalid` if it is empty or too large.

    The digest covers names, content and the executable bit, but no timestamps or owners.
    """
    with tarfile.open(fileobj=destination, mode="w:gz", compresslevel=1, format=tarfile.GNU_FORMAT) as archive:
        return _add_files(files, archive, destination)


def describe(files: Iterable[SourceFile]) -> UploadInfo:
    """Return what `pack` would, without the work of compressing and writing the files."""
    with (
        Path(os.devnull).open("wb") as nowhere,
        tarfile.open(fileobj=nowhere, mode="w", format=tarfile.GNU_FORMAT) as archive,
    ):
        return _add_files(files, archive, None)


def _add_files(files: Iterable[SourceFile], archive: tarfile.TarFile, destination: IO[bytes] | None) -> UploadInfo:
    digest = hashlib.sha256()
    count = 0
    total_bytes = 0
    has_dockerfile = False
    for count, file in enumerate(files, 1):
        total_bytes += file.size_bytes
        if count > FILES_MAX or total_bytes > UNPACKED_MAX_BYTES:
            limit = f"{FILES_MAX} files" if count > FILES_MAX else format_bytes(UNPACKED_MAX_BYTES)
            raise Invalid(f"the source exceeds the limit of {limit} at {file.name}", hint=_TOO_LARGE_HINT)
        member = tarfile.TarInfo(file.name)
        member.type = tarfile.REGTYPE if file.content else tarfile.SYMTYPE
        member.mode = 0o755 if file.mode & stat.S_IXUSR else 0o644
        member.size = file.size_bytes
        member.linkname = file.target
        digest.update(member.tobuf(tarfile.GNU_FORMAT))
        member.mtime = int(file.modified_at)
        archive.addfile(member, _DigestedFile(file.content, digest) if file.content else None)
        has_dockerfile |= PurePosixPath(file.name).name in ("Dockerfile", "dockerfile")
        if destination and destination.tell() > UPLOAD_MAX_BYTES:
            limit = format_bytes(UPLOAD_MAX_BYTES)
            raise Invalid(f"the compressed source exceeds {limit} at {file.name}", hint=_TOO_LARGE_HINT)
    if not count:
        raise Invalid("there are no files to deploy", hint="check the path, and what .gitignore excludes")
    return UploadInfo(digest=digest.hexdigest(), has_dockerfile=has_dockerfile)


@dataclass
class _DigestedFile:
    file: IO[bytes]
    digest: hashlib._Hash

    def read(self, size_bytes: int = -1, /) -> bytes:
        data = self.file.read(size_bytes)
        self.digest.update(data)
        return data
