"""Copy a backup store's files from its primary to a standby, over one ordered stream.

A message describes the state that a path has when the message is sent, and every change of a path is followed by such
a message. The standby therefore converges, however the clients' changes interleave with the initial comparison. It
replaces files atomically, and replies once a change is on its disk.

A file's version is its size and modification time. The standby stores the primary's time, and never reads a clock.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import os
import re
import shutil
import stat
from collections import deque
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Literal

import asyncssh
import msgspec

from controller.appliances.providers.copy_set import mark_complete
from discovery.fsync import sync_path
from hostd.types.limits import MIB

log = logging.getLogger(__name__)
REPOSITORY_NAME = re.compile(r"[a-z0-9_]+")
REPLY_TIMEOUT_S = 10.0
"""How long a standby may delay a client. pgBackRest gives up after 15 s."""
STREAM_ERRORS = (OSError, EOFError, asyncssh.Error)
_LISTING_TIMEOUT_S = 300.0
_CHUNK_BYTES = MIB // 4
_UNSYNCED_MAX_BYTES = 16 * MIB
"""Keeps the last sync of a large file within `REPLY_TIMEOUT_S`."""

FileVersion = tuple[int, int]
"""The modification time in nanoseconds, and the size."""
_DIRECTORY: FileVersion = (0, -1)


class MirrorRequest(msgspec.Struct, frozen=True, omit_defaults=True):
    """A message to the standby. Paths are relative to the volume. Only `write` has no reply.

    `write` adds to the temporary file `upload`, which `commit` moves to `path` and `discard` deletes. `move` renames
    `source`. `list` returns the tree at `path`, or the repositories. `finish` ends the initial comparison.
    """

    operation: Literal["write", "commit", "discard", "move", "mkdir", "remove", "list", "finish"]
    path: bytes = b""
    version: FileVersion = _DIRECTORY
    source: bytes = b""
    upload: int = 0
    offset: int = 0
    data: bytes = b""


class MirrorReply(msgspec.Struct, frozen=True):
    """`is_applied` is false if the file to commit or move does not match the request's version."""

    is_applied: bool = True
    entries: dict[bytes, FileVersion] = {}


def _version_of(path: Path) -> FileVersion | None:
    try:
        status = path.lstat()
    except (FileNotFoundError, NotADirectoryError):
        return None
    return _DIRECTORY if stat.S_ISDIR(status.st_mode) else (status.st_mtime_ns, status.st_size)


def _list_entries(root: Path, top: Path) -> dict[bytes, FileVersion]:
    """Return `top` and everything below it, or only the repositories if it is `root`. Blocks."""
    if top == root:
        return {os.fsencode(path.name): _DIRECTORY for path in root.iterdir() if REPOSITORY_NAME.fullmatch(path.name)}
    entries, pending = {}, [top]
    while pending:  # not `rglob`, which would skip an unreadable directory
        path = pending.pop()
        if version := _version_of(path):
            entries[bytes(path.relative_to(root))] = version
        if version == _DIRECTORY:
            with contextlib.suppress(FileNotFoundError):
                pending += path.iterdir()
    return entries


def _write_frame(writer: asyncssh.SSHWriter[bytes], message: MirrorRequest | MirrorReply) -> None:
    body = msgspec.msgpack.encode(message)
    writer.write(len(body).to_bytes(4) + body)


async def _read_frame(reader: asyncssh.SSHReader[bytes]) -> bytes:
    return await reader.readexactly(int.from_bytes(await reader.readexactly(4)))


class MirrorSender:
    """The primary's end. Its methods do not raise: a failure closes the stream, which ends `is_current`."""

    def __init__(self, root: Path, reader: asyncssh.SSHReader[bytes], writer: asyncssh.SSHWriter[bytes]) -> None:
        self._root, self._reader, self._writer = root, reader, writer
        self._replies: deque[asyncio.Future[MirrorReply | None]] = deque()
        self._uploads = itertools.count(1)
        self._has_caught_up = self._is_closed = False

    @property
    def is_current(self) -> bool:
        """Whether the standby has every change, except those for which `send_path` has not returned yet."""
        return self._has_caught_up and not self._is_closed

    def close(self) -> None:
        """End the stream, and fail the requests that wait for a reply."""
        self._is_closed = True
        self._writer.channel.abort()
        while self._replies:
            self._replies.popleft().set_result(None)

    async def read_replies(self) -> None:
        """Run until the stream ends."""
        async with self._closing_on_error():
            while True:
                reply = msgspec.msgpack.decode(await _read_frame(self._reader), type=MirrorReply)
                if self._is_closed:
                    return
                self._replies.popleft().set_result(reply)

    async def catch_up(self) -> None:
        """Send all differences. Old files go first and deletions last, so that an interruption does the least harm."""
        async with self._closing_on_error():
            ours, theirs = await self._list_both(b"")
            for repository in sorted(ours | theirs):
                ours, theirs = await self._list_both(repository)
                changed = sorted((version, name) for name, version in ours.items() if theirs.get(name) != version)
                for name in (*(name for _, name in changed), *sorted(theirs.keys() - ours.keys(), reverse=True)):
                    await self._send_path(self._root / os.fsdecode(name))
            await self._request(MirrorRequest("finish"))
            self._has_caught_up = True

    def new_upload(self) -> int:
        """Return an unused number for `send_data`."""
        return next(self._uploads)

    async def send_data(self, upload: int, offset: int, data: bytes) -> None:
        """Forward a write to a new file, so that closing a large file does not have to wait for its transfer."""
        async with self._closing_on_error():
            await self._send_data(upload, offset, data)

    async def send_path(self, path: Path, *, upload: int = 0, source: Path | None = None) -> None:
        """Give a path its current state on the standby, which may have the content as `upload` or at `source`."""
        async with self._closing_on_error():
            await self._send_path(path, upload, source)

    @contextlib.asynccontextmanager
    async def _closing_on_error(self) -> AsyncIterator[None]:
        try:
            yield
        except STREAM_ERRORS as error:
            if not self._is_closed:
                log.warning("stopped copying to a standby: %s", str(error) or "it did not reply in time")
            self.close()
        except BaseException:  # A cancelled change is a missed one too.
            self.close()
            raise

    async def _list_both(self, name: bytes) -> tuple[dict[bytes, FileVersion], dict[bytes, FileVersion]]:
        reply = await self._request(MirrorRequest("list", name))
        return await asyncio.to_thread(_list_entries, self._root, self._root / os.fsdecode(name)), reply.entries

    async def _send_path(self, path: Path, upload: int = 0, source: Path | None = None) -> None:
        name, version = bytes(path.relative_to(self._root)), _version_of(path)
        if version is None or version == _DIRECTORY:
            request = MirrorRequest("mkdir" if version else "remove", name, upload=upload)
        elif source:
            request = MirrorRequest("move", name, version, source=bytes(source.relative_to(self._root)))
        elif upload:
            request = MirrorRequest("commit", name, version, upload=upload)
        else:
            request = await self._upload(path, name, version)
        if not (await self._request(request)).is_applied:
            await self._send_path(path)

    async def _upload(self, path: Path, name: bytes, version: FileVersion) -> MirrorRequest:
        """Send a file's content, and return the request that ends the upload."""
        upload, (_, size_bytes) = self.new_upload(), version
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            for offset in range(0, size_bytes, _CHUNK_BYTES):
                await self._send_data(upload, offset, await asyncio.to_thread(file.read, _CHUNK_BYTES))
        # A client that has changed the file in the meantime sends it itself.
        return MirrorRequest("commit" if _version_of(path) == version else "discard", name, version, upload=upload)

    async def _send_data(self, upload: int, offset: int, data: bytes) -> None:
        _write_frame(self._writer, MirrorRequest("write", upload=upload, offset=offset, data=data))
        async with asyncio.timeout(REPLY_TIMEOUT_S):
            await self._writer.drain()

    async def _request(self, request: MirrorRequest) -> MirrorReply:
        _write_frame(self._writer, request)
        self._replies.append(asyncio.get_running_loop().create_future())
        async with asyncio.timeout(_LISTING_TIMEOUT_S if request.operation == "list" else REPLY_TIMEOUT_S):
            reply = await asyncio.shield(self._replies[-1])
        if reply is None:
            raise ConnectionResetError("the stream was closed")
        return reply


class MirrorReceiver:
    """The standby's end."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._uploads_dir = root / ".uploads"

    async def run(
        self, reader: asyncssh.SSHReader[bytes], writer: asyncssh.SSHWriter[bytes], on_caught_up: Callable[[], None]
    ) -> None:
        """Apply requests until one of `STREAM_ERRORS` is raised. No change is in progress once this has ended."""
        _remove(self._uploads_dir)
        self._uploads_dir.mkdir(mode=0o700)
        while True:
            request = msgspec.msgpack.decode(await _read_frame(reader), type=MirrorRequest)
            change = asyncio.get_running_loop().run_in_executor(None, self._apply, request)
            try:
                reply = await asyncio.shield(change)
            except asyncio.CancelledError:
                await asyncio.wait([change])
                raise
            if request.operation != "write":
                _write_frame(writer, reply)
            if request.operation == "finish":
                on_caught_up()

    def _local_path(self, name: bytes) -> Path:
        path = Path(os.fsdecode(name))
        if not path.parts or not REPOSITORY_NAME.fullmatch(path.parts[0]) or ".." in path.parts:
            raise PermissionError(f"{name[:200]!r} is not in a repository")
        return self._root / path

    def _apply(self, request: MirrorRequest) -> MirrorReply:
        upload, reply = self._uploads_dir / str(request.upload), MirrorReply()
        match request.operation:
            case "write":
                _write_at(upload, request.offset, request.data)
                return reply
            case "commit":
                modified_ns, _ = request.version
                upload.touch(mode=0o600)
                os.utime(upload, ns=(modified_ns, modified_ns))
                sync_path(upload)
                reply = _move(upload, self._local_path(request.path), request.version)
            case "move":
                reply = _move(self._local_path(request.source), self._local_path(request.path), request.version)
            case "mkdir":
                _make_directory(self._local_path(request.path))
            case "remove":
                _remove(self._local_path(request.path))
            case "list":
                top = self._local_path(request.path) if request.path else self._root
                reply = MirrorReply(entries=_list_entries(self._root, top))
            case "finish":
                mark_complete(self._root)
        upload.unlink(missing_ok=True)
        return reply


def _write_at(path: Path, offset: int, data: bytes) -> None:
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
        file.seek(offset)
        file.write(data)
        if offset // _UNSYNCED_MAX_BYTES != file.tell() // _UNSYNCED_MAX_BYTES:
            os.fdatasync(file)


def _move(source: Path, path: Path, version: FileVersion) -> MirrorReply:
    if _version_of(source) != version:
        return MirrorReply(is_applied=False)
    _make_directory(path.parent)
    if path.is_dir():
        _remove(path)
    source.replace(path)
    sync_path(path.parent)
    return MirrorReply()


def _make_directory(path: Path) -> None:
    for directory in (*reversed(path.parents), path):
        if not directory.is_dir():
            directory.unlink(missing_ok=True)
            directory.mkdir(mode=0o700)
            sync_path(directory.parent)


def _remove(path: Path) -> None:
    if not path.exists():
        return
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink()
    sync_path(path.parent)
