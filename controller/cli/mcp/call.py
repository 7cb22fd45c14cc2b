"""One call of a tool, which runs the CLI's blocking code in a thread of its own."""

from __future__ import annotations

import io
import socket
import threading
from collections import deque
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path
from typing import TextIO

import msgspec

from controller.cli.config import ClusterProfile
from controller.cli.session import ClusterClient, ClusterTransport, Session
from controller.model.masking import MASKED_PREFIX, SecretMask
from discovery.kit.sanitize import escape_controls
from discovery.wire.errors import Remedy

ANSWER_MAX_BYTES = 24_000
LINE_MAX_BYTES = 2000
_NOTE_MAX_BYTES = 100


class ToolCallCancelled(BaseException):
    """Ends the thread of a cancelled call. Like `KeyboardInterrupt`, it passes through the CLI's retries."""


class _MaskedTransport(ClusterTransport):
    """A transport that only requests masked responses, and that another thread can interrupt."""

    def __init__(self, cluster: ClusterProfile) -> None:
        super().__init__(cluster)
        self.prefix = MASKED_PREFIX + self.prefix
        self._is_cancelled = False
        self._sockets: list[socket.socket] = []
        self._sockets_lock = threading.Lock()

    def connect(self, *, limits_retransmission: bool = True) -> socket.socket:
        connection = super().connect(limits_retransmission=limits_retransmission)
        with self._sockets_lock:
            if self._is_cancelled:
                connection.close()
                raise ToolCallCancelled
            self._sockets = [*(item for item in self._sockets if item.fileno() >= 0), connection]
        return connection

    def cancel(self) -> None:
        with self._sockets_lock:
            self._is_cancelled = True
            for connection in self._sockets:
                # `SSLSocket.shutdown` would discard the TLS state while the call's thread is using it.
                with suppress(OSError):
                    socket.socket.shutdown(connection, socket.SHUT_RDWR)


class ToolCall:
    """The connection of one call, and the last `ANSWER_MAX_BYTES` of what it has printed."""

    def __init__(self, cluster: ClusterProfile, root: Path) -> None:
        self.root = root
        client = ClusterClient(cluster)
        self.transport = _MaskedTransport(cluster)
        self.transport.extra_headers = client.http.extra_headers
        client.http = self.transport
        self.session = Session()
        self.session.cluster, self.session.client = cluster, client
        self.last_line = ""
        self.remedies: tuple[Remedy, ...] = ()
        self._mask = SecretMask()
        self._mask.add("FLYNN_KEY", cluster.key)
        self._unfinished_line = ""
        self._lines: deque[bytes] = deque()
        self._size_bytes = 0
        self._omitted_count = 0

    def write(self, text: str) -> None:
        *lines, self._unfinished_line = (self._unfinished_line + text).split("\n")
        for line in lines:
            encoded = escape_controls(self._mask.apply(line)).encode(errors="replace")
            if len(encoded) > LINE_MAX_BYTES:
                encoded = encoded[:LINE_MAX_BYTES] + b" [truncated]"
            self._lines.append(encoded)
            self._size_bytes += len(encoded) + 1
            while self._size_bytes > ANSWER_MAX_BYTES - _NOTE_MAX_BYTES:
                self._size_bytes -= len(self._lines.popleft()) + 1
                self._omitted_count += 1
            self.last_line = encoded.decode(errors="ignore")

    def answer(self) -> str:
        note = f"[{self._omitted_count} earlier lines omitted]\n" if self._omitted_count else ""
        return note + b"\n".join(self._lines).decode(errors="ignore") or "(none)"

    def remedies_json(self) -> str:
        """Return the `remedies` as a JSON object. One that would need shortening or masking is omitted."""
        return msgspec.json.encode({"remedies": list(filter(self._is_presentable, self.remedies))}).decode()

    def _is_presentable(self, remedy: Remedy) -> bool:
        text = msgspec.json.encode(remedy).decode()
        return len(text.encode()) <= LINE_MAX_BYTES and self._mask.apply(text) == text


current_call: ContextVar[ToolCall | None] = ContextVar("current_call", default=None)


class ToolOutput(io.TextIOBase):
    """A replacement for stdout and stderr that passes text to the `current_call`, or else to `fallback`."""

    def __init__(self, fallback: TextIO) -> None:
        self._fallback = fallback

    def write(self, text: str, /) -> int:
        (current_call.get() or self._fallback).write(text)
        return len(text)
