"""The file of a backup: a tar, packed by zstd, that can be written to a pipe and opened by anybody.

    store/000000                  JSON lines: a key of the store, and its value in base64
    volumes/APP/VOLUME/000000…    a tar of the volume: a folder `data`, or a file `data` that holds an ext4 file system
    blobs/HEX/000000…             a slug, or a git bundle of what was pushed, by its SHA-256
    index.json                    an `Index`; it comes last, so that a file without one is not whole

Each content is cut into pieces, since nobody knows its size before it was read: `cat` joins them.
"""

from __future__ import annotations

import hashlib
import io
import itertools
import tarfile
from collections.abc import AsyncIterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

import msgspec
import zstandard

from controller.admin.backup.encryption import decrypting
from discovery.wire import clock
from discovery.wire.errors import Invalid
from discovery.wire.version import VERSION
from hostd.types import Strict

FORMAT = 2
_OLDEST_FORMAT = 2
"""Format 1 was written by development versions before the first release."""
PIECE_BYTES = 16 * 1024 * 1024
_INDEX = "index.json"
_HINT = "take another backup"


class Piece(Strict, frozen=True):
    name: str
    size_bytes: int
    sha256: str


class Index(Strict, frozen=True, kw_only=True):
    """What a backup holds, and the `hostd` that wrote it."""

    format: int = FORMAT
    version: str = VERSION
    made_at: float
    missing: tuple[str, ...] = ()  # what could not be read, for people
    pieces: list[Piece]

    @property
    def id(self) -> str:
        return hashlib.sha256(msgspec.json.encode(self)).hexdigest()

    def __str__(self) -> str:
        names = {piece.name.rpartition("/")[0] for piece in self.pieces}
        return ", ".join(f"{kind}: {sum(name.startswith(kind) for name in names)}" for kind in ("volumes", "blobs"))


class Writer:
    """Writes a backup; it is whole after `finish`."""

    def __init__(self, file: IO[bytes]) -> None:
        self._packed: Any = zstandard.ZstdCompressor(write_checksum=True).stream_writer(file, closefd=False)
        self._tar = tarfile.open(fileobj=self._packed, mode="w|")
        self._pieces: list[Piece] = []
        self._missing: list[str] = []

    async def add(self, name: str, content: AsyncIterable[bytes]) -> None:
        """Write a content as it comes."""
        number, held = 0, bytearray()
        async for part in content:
            held += part
            while len(held) > PIECE_BYTES:
                self._put(f"{name}/{number:06}", bytes(held[:PIECE_BYTES]))
                del held[:PIECE_BYTES]
                number += 1
        self._put(f"{name}/{number:06}", bytes(held))

    def miss(self, what: str) -> None:
        """Note what is missing."""
        self._missing.append(what)

    def _put(self, name: str, piece: bytes) -> None:
        member = tarfile.TarInfo(name)
        member.size, member.mode, member.mtime = len(piece), 0o600, int(clock.now_s())
        self._tar.addfile(member, io.BytesIO(piece))
        self._pieces.append(Piece(name, len(piece), hashlib.sha256(piece).hexdigest()))

    def finish(self) -> Index:
        """Write the index, and return it."""
        index = Index(made_at=clock.now_s(), missing=tuple(self._missing), pieces=self._pieces)
        self._put(_INDEX, msgspec.json.format(msgspec.json.encode(index)))
        self._tar.close()
        self._packed.close()
        return index


@contextmanager
def _opened(path: Path, identity: Path | None) -> Iterator[Iterator[tuple[str, bytes]]]:
    """Yield the names and contents of the pieces, the index among them. Raises `Invalid`."""

    def pieces(tar: tarfile.TarFile) -> Iterator[tuple[str, bytes]]:
        for member in tar:
            file = tar.extractfile(member)
            yield member.name, file.read() if file else b""

    try:
        with (
            decrypting(path, identity) as file,
            zstandard.ZstdDecompressor().stream_reader(file, closefd=False) as plain,
            tarfile.open(fileobj=plain, mode="r|") as tar,
        ):
            yield pieces(tar)
    except (tarfile.TarError, zstandard.ZstdError, EOFError) as error:
        raise Invalid(f"{path} is damaged, or no backup: {error}", hint=_HINT) from error
    except OSError as error:
        raise Invalid(f"{path}: {error.strerror}") from error


class _FormatHeader(msgspec.Struct):
    """The one field that the index has in every format."""

    format: int = 0


def _check_format(path: Path, number: int) -> None:
    if number < _OLDEST_FORMAT:
        raise Invalid(
            f"{path} was written by a pre-release version of hostd and cannot be restored",
            hint="restore it with the version that wrote it, or extract its volumes with `tar --zstd -xf`",
        )
    if number > FORMAT:
        raise Invalid(
            f"{path} has backup format {number}, but this version of hostd supports only formats up to {FORMAT}",
            hint="install the version that wrote it, or a newer one",
        )


def check(path: Path, identity: Path | None = None) -> Index:
    """Read a backup from beginning to end, and return its index. Raises `Invalid`: it is not what was written."""
    found: list[Piece] = []
    last = b""
    with _opened(path, identity) as pieces:
        for name, last in pieces:
            found.append(Piece(name, len(last), hashlib.sha256(last).hexdigest()))
    if not found or found.pop().name != _INDEX:
        raise Invalid(f"{path} is not whole: its end is missing", hint=_HINT)
    try:
        _check_format(path, msgspec.json.decode(last, type=_FormatHeader).format)
        index = msgspec.json.decode(last, type=Index)
    except msgspec.MsgspecError as error:
        raise Invalid(f"{path} is of another version: {error}", hint="use the hostd that wrote it") from error
    if index.pieces != found:
        raise Invalid(f"{path} is not what its index says", hint=_HINT)
    return index


@contextmanager
def contents(path: Path, identity: Path | None = None) -> Iterator[Iterator[tuple[str, Iterator[bytes]]]]:
    """Yield each content's name and its pieces, which have to be read before the next."""
    with _opened(path, identity) as pieces:
        grouped = itertools.groupby(pieces, key=lambda piece: piece[0].rpartition("/")[0])
        yield ((name, (piece for _, piece in group)) for name, group in grouped if name)
