"""Non-blocking message framing for both ends of the connection between hostd and the spawner.

`hostd.runtime.spawner.daemon` describes the format. A connection is closed if a message exceeds `MESSAGE_MAX_BYTES` or
if the peer falls too far behind in reading. This module runs in the spawner, so it imports only the standard library.
"""

from __future__ import annotations

import array
import contextlib
import json
import os
import socket
import struct
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

PROTOCOL_VERSION = 10
"""The protocol version that both ends exchange in `hello`."""
MESSAGE_MAX_BYTES = 16 * 1024 * 1024
BACKLOG_MAX_BYTES = 64 * 1024 * 1024  # A peer this far behind is considered stuck.
READ_BYTES = 64 * 1024  # Above 128 KiB, malloc would map and unmap the buffer on every read.
_LENGTH_HEADER = struct.Struct(">I")
_RIGHTS_BYTES = socket.CMSG_SPACE(16 * 4)


def close_fds(fds: Iterable[int]) -> None:
    """Close all fds, ignoring errors."""
    for fd in fds:
        with contextlib.suppress(OSError):
            os.close(fd)


def _duplicate(fds: list[int]) -> list[int]:
    """Duplicate all fds or none. Raises `OSError`."""
    copies: list[int] = []
    try:
        for fd in fds:
            copies.append(os.dup(fd))
    except OSError:
        close_fds(copies)
        raise
    return copies


def _encode(message: Any) -> bytes:
    return json.dumps(message).encode()


class SpawnerConnection:
    """A socket that carries JSON messages and fds.

    `is_open` becomes false when the owner should call `close`. `SpawnerServer` keeps its per-connection state in
    `is_watching` and `is_polling_write`.
    """

    def __init__(self, sock: socket.socket, encode: Callable[[Any], bytes] = _encode) -> None:
        self.sock = sock
        self.is_watching = False
        self.is_polling_write = False
        self.is_open = True
        self._encode = encode
        self._read_buffer = bytearray()
        self._fd_batches: deque[list[int]] = deque()
        """The fds of each unparsed message that has some. A batch is empty if the kernel dropped any of them."""
        self._backlog: deque[tuple[bytes, list[int]]] = deque()
        self._backlog_bytes = 0

    @property
    def has_backlog(self) -> bool:
        return bool(self._backlog)

    def messages(self) -> Iterator[dict[str, Any]]:
        """Read once and yield every complete message. End of file or an oversized message clears `is_open`.

        Each message's `fds` is replaced by the list of fds that came with it, which the caller must close. If
        either process had no room for them, the list is empty and `has_lost_fds` is set.

        Raises `ValueError` for invalid JSON or a wrong fd count.
        """
        try:
            data, rights, flags, _ = self.sock.recvmsg(READ_BYTES, _RIGHTS_BYTES, socket.MSG_CMSG_CLOEXEC)
        except BlockingIOError:
            return
        except OSError:
            data, rights, flags = b"", [], 0
        # A read ends after the first message that has fds. Source: unix(7), "Ancillary messages".
        fds = [fd for _, _, payload in rights for fd in array.array("i", payload[: len(payload) // 4 * 4])]
        if flags & socket.MSG_CTRUNC:
            close_fds(fds)
            self._fd_batches.append([])
        elif fds:
            self._fd_batches.append(fds)
        self._read_buffer += data
        self.is_open = bool(data)
        while self.is_open and len(self._read_buffer) >= _LENGTH_HEADER.size:
            (length_bytes,) = _LENGTH_HEADER.unpack_from(self._read_buffer)
            end = _LENGTH_HEADER.size + length_bytes
            self.is_open = length_bytes <= MESSAGE_MAX_BYTES
            if not self.is_open or len(self._read_buffer) < end:
                return
            message = json.loads(self._read_buffer[_LENGTH_HEADER.size : end])
            del self._read_buffer[:end]
            count = message.get("fds", 0)
            if count and (not self._fd_batches or len(self._fd_batches[0]) not in (0, count)):
                raise ValueError(f"invalid fd count in message: {count}")
            message["fds"] = self._fd_batches.popleft() if count else []
            if count and not message["fds"]:
                message["has_lost_fds"] = True
            yield message

    def send(self, message: dict[str, Any], fds: list[int]) -> None:
        """Send a message with `fds`, which remain the caller's. Queue it if the socket buffer is full."""
        if fds:
            message["fds"] = len(fds)
        body = self._encode(message)
        data = _LENGTH_HEADER.pack(len(body)) + body
        self.flush()
        sent_bytes = 0 if self._backlog else self._try_send(data, fds)  # Unlike the backlog, this needs no free fds.
        if self.is_open and sent_bytes < len(data):
            try:
                self._backlog.append((data[sent_bytes:], [] if sent_bytes else _duplicate(fds)))
            except OSError:
                self.send(message | {"fds": 0, "has_lost_fds": True}, [])
                return
            self._backlog_bytes += len(data) - sent_bytes
        if self._backlog_bytes > BACKLOG_MAX_BYTES:
            self.is_open = False

    def flush(self) -> None:
        """Send as much of the backlog as the socket accepts."""
        while self._backlog:
            data, fds = self._backlog[0]
            if not (sent_bytes := self._try_send(data, fds)):
                return
            close_fds(fds)  # They were sent with the first byte.
            self._backlog_bytes -= sent_bytes
            self._backlog.popleft()
            if sent_bytes < len(data):
                self._backlog.appendleft((data[sent_bytes:], []))

    def _try_send(self, data: bytes, fds: list[int]) -> int:
        """Return the number of bytes that the socket accepted."""
        rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", fds))] if fds else []
        try:
            return self.sock.sendmsg([data], rights) if self.is_open else 0
        except OSError as error:
            self.is_open = isinstance(error, BlockingIOError)
            return 0

    def close(self) -> None:
        """Close the socket and the duplicates that were never sent."""
        self.is_open = False
        for _, fds in self._backlog:
            close_fds(fds)
        while self._fd_batches:
            close_fds(self._fd_batches.pop())
        self._backlog.clear()
        self.sock.close()
