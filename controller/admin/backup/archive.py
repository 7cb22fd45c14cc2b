"""The backup file format: a zstd-compressed tar archive that can be written to a pipe and read with standard tools.

    databases/NAME/dump/000000…   a logical dump of a resource, in the format of its engine
    databases/NAME/complete/…     empty. It is written only if the dump succeeded.
    volumes/APP/VOLUME/000000…    a tar of the volume: a directory `data`, or an ext4 image named `data`
    store/000000                  JSON lines, each with a store key and its value in base64. First until format 5.
    blobs/HEX/000000…             a blob, such as a slug or a git bundle, named by its SHA-256
    index.json                    a `BackupIndex`. It is written last, so a file without it is incomplete.

A tar header needs the size in advance, which is unknown for a stream. Each entry is therefore split into numbered
chunks, which `cat` can join.
"""

from __future__ import annotations

import asyncio
import hashlib
import io
import itertools
import tarfile
from collections.abc import AsyncIterable, Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

import msgspec
import zstandard

from controller.admin.backup.encryption import decrypting
from controller.model.resources import format_time
from discovery import clock
from discovery.wire.errors import Invalid
from discovery.wire.version import VERSION

FORMAT_VERSION = 6
"""Format 6 holds the data of cluster version 4, which an older version would ignore or misread."""
_OLDEST_FORMAT_VERSION = 2
"""Format 1 was written by development versions before the first release."""
CHUNK_BYTES = 16 * 1024 * 1024
STORE_ENTRY = "store"
_INDEX_NAME = "index.json"
_NEW_BACKUP_HINT = "take another backup"


class ArchiveChunk(msgspec.Struct, frozen=True):
    name: str
    size_bytes: int
    sha256: str


class BackupIndex(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of a backup, and the version of hostd that wrote it."""

    format: int = FORMAT_VERSION
    version: str = VERSION
    created_at: float
    missing: tuple[str, ...] = ()  # descriptions of data that could not be read
    chunks: list[ArchiveChunk]
    partial: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET

    @property
    def partial_names(self) -> tuple[str, ...]:
        """The entries whose source failed after some of their chunks had been written."""
        return self.partial or ()

    @property
    def id(self) -> str:
        return hashlib.sha256(msgspec.json.encode(self)).hexdigest()

    @property
    def entry_names(self) -> set[str]:
        """The names of all complete entries."""
        return {chunk.name.rpartition("/")[0] for chunk in self.chunks}.difference(self.partial_names)

    def plan_lines(self) -> list[str]:
        """Describe the time of the contents, and what a restore leaves out."""
        return [
            f"apps, settings, databases and volumes: the backup of {format_time(self.created_at)}",
            *(f"missing: {description}" for description in self.missing),
            "earlier backups, restore points, forks and the trash: LEFT OUT",
        ]

    def __str__(self) -> str:
        names = self.entry_names
        counts = {kind: sum(name.startswith(kind) for name in names) for kind in ("volumes", "blobs")}
        if dump_count := sum(name.startswith("databases/") and name.endswith("/complete") for name in names):
            counts["databases"] = dump_count
        return ", ".join(f"{kind}: {count}" for kind, count in counts.items())


class BackupWriter:
    """Write a backup to a stream. The backup is complete only after `finish`."""

    def __init__(self, file: IO[bytes]) -> None:
        self._compressor: Any = zstandard.ZstdCompressor(write_checksum=True).stream_writer(file, closefd=False)
        self._tar = tarfile.open(fileobj=self._compressor, mode="w|")
        self._chunks: list[ArchiveChunk] = []
        self._partial_names: set[str] = set()
        self._missing_descriptions: list[str] = []

    def add_empty(self, name: str) -> None:
        """Add an entry without content."""
        self._write_member(f"{name}/000000", b"")

    async def add(self, name: str, content: AsyncIterable[bytes]) -> None:
        """Stream an entry into the archive. If `content` raises, the archive stays valid without the entry.

        A thread does the writing, so that a slow pipe does not keep the event loop from renewing a lock.
        """
        number, buffer = 0, bytearray()
        async for part in content:
            buffer += part
            while len(buffer) > CHUNK_BYTES:
                await asyncio.to_thread(self._write_member, f"{name}/{number:06}", bytes(buffer[:CHUNK_BYTES]))
                self._partial_names.add(name)
                del buffer[:CHUNK_BYTES]
                number += 1
        await asyncio.to_thread(self._write_member, f"{name}/{number:06}", bytes(buffer))
        self._partial_names.discard(name)

    def add_missing(self, description: str) -> None:
        """Record in the index that some data could not be backed up."""
        self._missing_descriptions.append(description)

    def _write_member(self, name: str, chunk: bytes) -> None:
        member = tarfile.TarInfo(name)
        member.size, member.mode, member.mtime = len(chunk), 0o600, int(clock.now_s())
        self._tar.addfile(member, io.BytesIO(chunk))
        self._chunks.append(ArchiveChunk(name, len(chunk), hashlib.sha256(chunk).hexdigest()))

    def finish(self) -> BackupIndex:
        """Write the index, close the archive, and return the index."""
        index = BackupIndex(
            format=FORMAT_VERSION,
            created_at=clock.now_s(),
            missing=tuple(self._missing_descriptions),
            chunks=self._chunks,
            partial=tuple(sorted(self._partial_names)) or msgspec.UNSET,
        )
        self._write_member(_INDEX_NAME, msgspec.json.format(msgspec.json.encode(index)))
        self._tar.close()
        self._compressor.close()
        return index


@contextmanager
def _read_members(path: Path, identity: Path | None) -> Iterator[Iterator[tuple[str, bytes]]]:
    """Yield an iterator over the name and content of each tar member, including the index. Raises `Invalid`."""

    def members(tar: tarfile.TarFile) -> Iterator[tuple[str, bytes]]:
        for member in tar:
            file = tar.extractfile(member)
            yield member.name, file.read() if file else b""

    try:
        with (
            decrypting(path, identity) as file,
            zstandard.ZstdDecompressor().stream_reader(file, closefd=False) as tar_stream,
            tarfile.open(fileobj=tar_stream, mode="r|") as tar,
        ):
            yield members(tar)
    except (tarfile.TarError, zstandard.ZstdError, EOFError) as error:
        raise Invalid(f"{path} is corrupt or is not a backup: {error}", hint=_NEW_BACKUP_HINT) from error
    except OSError as error:
        raise Invalid(f"{path}: {error.strerror}") from error


class _FormatHeader(msgspec.Struct):
    """The one field that the index has in every format."""

    format: int = 0


def _check_format(path: Path, number: int) -> None:
    if number < _OLDEST_FORMAT_VERSION:
        raise Invalid(
            f"{path} was written by a pre-release version of hostd and cannot be restored",
            hint="restore it with the version that wrote it, or extract its volumes with `tar --zstd -xf`",
        )
    if number > FORMAT_VERSION:
        raise Invalid(
            f"{path} has backup format {number}, but this version of hostd supports only formats up to "
            f"{FORMAT_VERSION}",
            hint="install the version that wrote it, or a newer one",
        )


def verify(path: Path, identity: Path | None = None) -> BackupIndex:
    """Verify every chunk of a backup and return its index. Raises `Invalid` if it is corrupt or unsupported."""
    index, _ = verify_and_read_store(path, identity)
    return index


def verify_and_read_store(path: Path, identity: Path | None = None) -> tuple[BackupIndex, bytes]:
    """Like `verify`, but also return `STORE_ENTRY`. A restore needs that before the data, which precedes it."""
    chunks: list[ArchiveChunk] = []
    store_content = bytearray()
    content = b""
    with _read_members(path, identity) as members:
        for name, content in members:
            chunks.append(ArchiveChunk(name, len(content), hashlib.sha256(content).hexdigest()))
            if name.startswith(f"{STORE_ENTRY}/"):
                store_content += content
    if not chunks or chunks.pop().name != _INDEX_NAME:
        raise Invalid(f"{path} is incomplete: its index is missing", hint=_NEW_BACKUP_HINT)
    try:
        _check_format(path, msgspec.json.decode(content, type=_FormatHeader).format)
        index = msgspec.json.decode(content, type=BackupIndex)
    except msgspec.MsgspecError as error:
        raise Invalid(f"{path} has an invalid index: {error}", hint="use the version of hostd that wrote it") from error
    if index.chunks != chunks:
        raise Invalid(f"{path} is corrupt: its contents do not match its index", hint=_NEW_BACKUP_HINT)
    return index, bytes(store_content)


@contextmanager
def read_entries(
    path: Path, identity: Path | None = None, skipped_names: Collection[str] = ()
) -> Iterator[Iterator[tuple[str, Iterator[bytes]]]]:
    """Yield an iterator over each entry's name and chunks. Advancing it discards the previous entry's unread chunks."""
    with _read_members(path, identity) as members:
        entry_groups = itertools.groupby(members, key=lambda chunk: chunk[0].rpartition("/")[0])
        yield (
            (name, (chunk for _, chunk in group)) for name, group in entry_groups if name and name not in skipped_names
        )
