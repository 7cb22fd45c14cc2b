"""The server side of the Git LFS SSH protocol: accept uploads before a push, and serve the last push's objects.

git-lfs 3.0 and later tries this protocol before HTTP. An object's ID is its SHA-256, which is also its name in the blob
store. A push references its objects in `BundleChain.lfs_digests`. Locking is not supported.

Source: docs/proposals/ssh_adapter.md in git-lfs.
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
from buildpack.receive.repositories import PUSH_MAX_BYTES
from controller.blobstore.client import BlobClient
from controller.blobstore.errors import BlobNotFound, BlobTooLarge
from discovery.wire.errors import Invalid, ServiceError
from hostd.types.limits import MIB

PACKET_BYTES = 32 * 1024
_FLUSH_PACKET, _DELIMITER_PACKET = b"0000", b"0001"
_VERBS_WITHOUT_CONTENT = ("version", "verify-object", "list-lock", "list-locks", "quit")
_BATCH_ENTRY = re.compile(rb"([0-9a-f]{64}) (\d+)")
_DIGEST_PATTERN = re.compile(r"sha256:[0-9a-f]{64}")
_SIZE_ARGUMENT_PATTERN = re.compile(rb"size=(\d{1,18})\n?")
BATCH_OBJECTS_MAX = 1000
"""The limit on objects in one batch request. git-lfs sends 100 by default."""


class LfsSession:
    """One client's `upload` or `download` session.

    `stored_digests` identify the objects of the app's last push. `scratch_dir` is a directory for staging downloads.
    `quota` limits and records uploads.
    """

    def __init__(
        self,
        process: asyncssh.SSHServerProcess[bytes],
        operation: str,
        blobstore: BlobClient,
        stored_digests: Collection[str],
        scratch_dir: Path,
        quota: LfsQuota,
    ) -> None:
        self._stdin, self._stdout = process.stdin, process.stdout
        self._operation = operation
        self._blobstore = blobstore
        self._stored_digests = stored_digests
        self._scratch_dir = scratch_dir
        self._quota = quota
        self._is_request_fully_read = True
        """Whether the current request has been read completely."""

    async def serve(self) -> int:
        """Answer requests until the client quits, and return the exit status."""
        self._write(b"version=1\n")
        self._stdout.write(_FLUSH_PACKET)
        try:
            while True:
                self._is_request_fully_read = False
                verb, _, id = ((await self._read_packet()) or b"").decode("utf-8", "replace").strip().partition(" ")
                try:
                    await self._dispatch(verb, f"sha256:{id}")
                except ServiceError as error:
                    await self._discard_request()
                    self._respond(error.http_status, f"{error.message} {error.hint}".strip())
                await self._stdout.drain()
                if verb == "quit":
                    return 0
        except (IncompleteReadError, ValueError):  # the client disconnected or violated the protocol
            return 1

    async def _dispatch(self, verb: str, digest: str) -> None:
        if verb == "batch":
            await self._batch()
        elif verb == "put-object":
            await self._put(digest)
        elif verb == "get-object":
            await self._discard_request()
            await self._get(digest)
        elif verb in _VERBS_WITHOUT_CONTENT:
            await self._discard_request()
            self._respond(200)
        else:
            raise Invalid("this server does not support locking")

    async def _batch(self) -> None:
        objects: list[tuple[str, int]] = []
        for _ in range(2):  # the arguments, then the objects
            async for packet in self._section_packets():
                if match := _BATCH_ENTRY.match(packet):
                    objects.append((match[1].decode(), int(match[2])))
                if len(objects) > BATCH_OBJECTS_MAX:
                    hint = "Run `git config lfs.transfer.batchSize 100`."
                    raise Invalid(f"the batch has more than {BATCH_OBJECTS_MAX} objects.", hint=hint)
        self._respond(200, *(self._batch_response_line(id, size_bytes) for id, size_bytes in objects))

    async def _put(self, digest: str) -> None:
        if self._operation != "upload":
            raise Invalid("a download session cannot upload")
        if not _DIGEST_PATTERN.fullmatch(digest):
            raise Invalid("an object ID must be 64 lowercase hex digits")
        size_bytes = -1
        async for packet in self._section_packets():
            if match := _SIZE_ARGUMENT_PATTERN.fullmatch(packet):
                size_bytes = int(match[1])
        if not 0 <= size_bytes <= PUSH_MAX_BYTES:
            raise BlobTooLarge(f"an upload must state a size of at most {PUSH_MAX_BYTES // MIB} MiB")
        async with self._quota.reserve(digest, size_bytes):
            await self._blobstore.store(digest, self._content(size_bytes), timeout_s=PUSH_TIMEOUT_S)
        self._respond(200)

    def _batch_response_line(self, id: str, size_bytes: int) -> str:
        """Return an object's line in a batch response: the session's operation, or `noop`."""
        if size_bytes > PUSH_MAX_BYTES:
            raise BlobTooLarge(f"a file is {size_bytes // MIB} MiB; the limit is {PUSH_MAX_BYTES // MIB} MiB")
        is_stored = f"sha256:{id}" in self._stored_digests
        return f"{id} {size_bytes} {self._operation if is_stored == (self._operation == 'download') else 'noop'}"

    async def _content(self, max_bytes: int) -> AsyncIterator[bytes]:
        size_bytes = 0
        async for packet in self._section_packets():
            size_bytes += len(packet)
            if size_bytes > max_bytes:
                raise BlobTooLarge("the file is larger than its declared size")
            yield packet

    async def _get(self, digest: str) -> None:
        if digest not in self._stored_digests:
            raise BlobNotFound("the last push has no such file")
        with tempfile.NamedTemporaryFile(dir=self._scratch_dir, prefix="new-") as file:
            await self._blobstore.fetch(digest, Path(file.name))
            self._write(b"status 200\n", f"size={Path(file.name).stat().st_size}\n".encode())
            self._stdout.write(_DELIMITER_PACKET)
            while content := file.read(PACKET_BYTES):
                self._write(content)
                await self._stdout.drain()
        self._stdout.write(_FLUSH_PACKET)

    # pkt-line framing

    async def _read_packet(self) -> bytes | None:
        """Return the next packet, or None at a flush or delimiter packet."""
        length = await self._stdin.readexactly(4)
        if length in (_FLUSH_PACKET, _DELIMITER_PACKET):
            self._is_request_fully_read = length == _FLUSH_PACKET
            return None
        return await self._stdin.readexactly(int(length, 16) - 4)

    async def _section_packets(self) -> AsyncIterator[bytes]:
        while not self._is_request_fully_read and (packet := await self._read_packet()) is not None:
            yield packet

    async def _discard_request(self) -> None:
        """Discard the rest of the request. The client reads the response only after sending all of it."""
        while not self._is_request_fully_read:
            await self._read_packet()

    def _write(self, *packets: bytes) -> None:
        for packet in packets:
            self._stdout.write(b"%04x" % (len(packet) + 4) + packet)

    def _respond(self, status: int, *lines: str) -> None:
        self._write(f"status {status}\n".encode())
        self._stdout.write(_DELIMITER_PACKET)
        self._write(*(f"{line}\n".encode() for line in lines))
        self._stdout.write(_FLUSH_PACKET)
