"""Speaks Git LFS over SSH: takes large files before the push that needs them, and gives back those of the last push.

This is git-lfs's protocol without HTTP, which version 3.0 and newer tries first. A file's id is its SHA-256, as in the
blob store, where it is kept; the push that has it names it (`Recorded.files`). There are no locks. Called by `receive`.
Source: docs/proposals/ssh_adapter.md of git-lfs.
"""

from __future__ import annotations

import re
import tempfile
from asyncio import IncompleteReadError
from collections.abc import AsyncIterator, Collection
from pathlib import Path

import asyncssh

from buildpack.receive.lfs_quota import LfsQuota
from buildpack.receive.push import PUSH_TIMEOUT_S
from buildpack.receive.repositories import PUSH_BYTES_MAX
from controller.blobstore.client import Shelf
from controller.blobstore.errors import BlobNotFound, BlobTooLarge
from discovery.wire.errors import Invalid, ServiceError
from hostd.types import MIB

PACKET_BYTES = 32 * 1024
_FLUSH, _DELIMITER = b"0000", b"0001"
_WITHOUT_CONTENT = ("version", "verify-object", "list-lock", "list-locks", "quit")
_WISH = re.compile(rb"([0-9a-f]{64}) (\d+)")
_DIGEST = re.compile(r"sha256:[0-9a-f]{64}")
_SIZE = re.compile(rb"size=(\d{1,18})\n?")
BATCH_OBJECTS_MAX = 1000
"""git-lfs sends 100 by default."""


class Transfer:
    """One client's session for an `operation`, `upload` or `download`.

    `kept` are the digests of the files that the app's last push has, `scratch` is a folder for files on their way out.
    `quota` limits and records uploads.
    """

    def __init__(
        self,
        process: asyncssh.SSHServerProcess[bytes],
        operation: str,
        shelf: Shelf,
        kept: Collection[str],
        scratch: Path,
        quota: LfsQuota,
    ) -> None:
        self._in, self._out = process.stdin, process.stdout
        self._operation = operation
        self._shelf = shelf
        self._kept = kept
        self._scratch = scratch
        self._quota = quota
        self._is_complete = True
        """Whether the client's request was read to its end."""

    async def serve(self) -> int:
        """Answer requests until the client quits; return the exit status."""
        self._write(b"version=1\n")
        self._out.write(_FLUSH)
        try:
            while True:
                self._is_complete = False
                verb, _, id = ((await self._packet()) or b"").decode("utf-8", "replace").strip().partition(" ")
                try:
                    await self._answer(verb, f"sha256:{id}")
                except ServiceError as error:
                    await self._skip()
                    self._say(error.http_status, f"{error.message} {error.hint}".strip())
                await self._out.drain()
                if verb == "quit":
                    return 0
        except (IncompleteReadError, ValueError):  # it went away, or speaks something else
            return 1

    async def _answer(self, verb: str, digest: str) -> None:
        if verb == "batch":
            await self._batch()
        elif verb == "put-object":
            await self._put(digest)
        elif verb == "get-object":
            await self._skip()
            await self._give(digest)
        elif verb in _WITHOUT_CONTENT:
            await self._skip()
            self._say(200)
        else:
            raise Invalid("this server has no locks")

    async def _batch(self) -> None:
        objects: list[tuple[str, int]] = []
        for _ in range(2):  # the arguments, then the objects
            async for packet in self._part():
                if match := _WISH.match(packet):
                    objects.append((match[1].decode(), int(match[2])))
                if len(objects) > BATCH_OBJECTS_MAX:
                    hint = "git config lfs.transfer.batchSize 100"
                    raise Invalid(f"the batch has more than {BATCH_OBJECTS_MAX} objects;", hint=hint)
        self._say(200, *(self._action(id, size_bytes) for id, size_bytes in objects))

    async def _put(self, digest: str) -> None:
        if self._operation != "upload":
            raise Invalid("a download session cannot upload")
        if not _DIGEST.fullmatch(digest):
            raise Invalid("an object ID must be 64 lowercase hex digits")
        size_bytes = -1
        async for packet in self._part():
            if match := _SIZE.fullmatch(packet):
                size_bytes = int(match[1])
        if not 0 <= size_bytes <= PUSH_BYTES_MAX:
            raise BlobTooLarge(f"an upload must state a size of at most {PUSH_BYTES_MAX // MIB} MiB")
        async with self._quota.reserved(digest, size_bytes):
            await self._shelf.store(digest, self._content(size_bytes), timeout_s=PUSH_TIMEOUT_S)
        self._say(200)

    def _action(self, id: str, size_bytes: int) -> str:
        """Return what the client has to do for a file: what it came for, or nothing."""
        if size_bytes > PUSH_BYTES_MAX:
            raise BlobTooLarge(f"a file has {size_bytes // MIB} MiB, {PUSH_BYTES_MAX // MIB} are allowed")
        is_kept = f"sha256:{id}" in self._kept
        return f"{id} {size_bytes} {self._operation if is_kept == (self._operation == 'download') else 'noop'}"

    async def _content(self, bytes_max: int) -> AsyncIterator[bytes]:
        size_bytes = 0
        async for packet in self._part():
            size_bytes += len(packet)
            if size_bytes > bytes_max:
                raise BlobTooLarge("the file is larger than was said")
            yield packet

    async def _give(self, digest: str) -> None:
        if digest not in self._kept:
            raise BlobNotFound("the last push has no such file")
        with tempfile.NamedTemporaryFile(dir=self._scratch, prefix="new-") as file:
            await self._shelf.fetch(digest, Path(file.name))
            self._write(b"status 200\n", f"size={Path(file.name).stat().st_size}\n".encode())
            self._out.write(_DELIMITER)
            while content := file.read(PACKET_BYTES):
                self._write(content)
                await self._out.drain()
        self._out.write(_FLUSH)

    # packets

    async def _packet(self) -> bytes | None:
        """Return the next packet, none at the end of a part of the request."""
        length = await self._in.readexactly(4)
        if length in (_FLUSH, _DELIMITER):
            self._is_complete = length == _FLUSH
            return None
        return await self._in.readexactly(int(length, 16) - 4)

    async def _part(self) -> AsyncIterator[bytes]:
        while not self._is_complete and (packet := await self._packet()) is not None:
            yield packet

    async def _skip(self) -> None:
        """Read the rest of a request: the client listens only after that."""
        while not self._is_complete:
            await self._packet()

    def _write(self, *packets: bytes) -> None:
        for packet in packets:
            self._out.write(b"%04x" % (len(packet) + 4) + packet)

    def _say(self, status: int, *lines: str) -> None:
        self._write(f"status {status}\n".encode())
        self._out.write(_DELIMITER)
        self._write(*(f"{line}\n".encode() for line in lines))
        self._out.write(_FLUSH)
