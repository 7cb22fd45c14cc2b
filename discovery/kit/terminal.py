"""Attach this process's stdin, stdout and stderr to a job.

On a terminal, stdin is put into raw mode so that every key, including Ctrl-C, reaches the job. Window size changes
are forwarded. Otherwise stdin is sent until EOF and the usual signals are forwarded.

This is a single `select` loop without asyncio, to keep the commands' startup fast. Only this loop uses the connection,
because a TLS socket is not thread-safe. It installs signal handlers, so it must run in the main thread.
"""

from __future__ import annotations

import os
import re
import select
import signal
import socket
import ssl
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from discovery import clock
from discovery.kit import stdio
from discovery.wire.attach import frames
from discovery.wire.attach.wsclient import WebSocketProtocol
from discovery.wire.errors import DeadlineExceeded, Invalid, ServiceError, Unavailable
from discovery.wire.http.sync_client import SyncHttpClient
from discovery.wire.keepalive import is_peer_dead

READ_BYTES = 32 * 1024
"""At least one TLS record (16 KiB), so that no data remains in the TLS layer where `select` cannot detect it."""
CONSECUTIVE_READS_MAX = 8
"""After this many reads, stdin and signals are polled, so that Ctrl-C reaches a job that floods its output."""
OUTGOING_MAX_BYTES = 256 * 1024
"""Above this amount of unsent data, stdin is not read. This applies the job's backpressure to the writer."""
PING_AFTER_S = 30.0
READ_TIMEOUT_S = 90.0
HANGUP_GRACE_S = 5.0
SIGNAL_TIMEOUT_S = 5.0
INTERRUPTS_TO_EXIT = 3
DETACHED_STATUS = 256
"""Returned by `attach` instead of an exit status when the user detaches and leaves the job running."""
BROKEN_PIPE_STATUS = 141  # 128 + SIGPIPE
RESIZE_POLL_S = 0.25
"""How often the window's size is read on Windows, which has no SIGWINCH."""

_JOB_SIGNALS = {"SIGHUP": 1, "SIGINT": 2, "SIGQUIT": 3, "SIGBREAK": 3, "SIGUSR1": 10, "SIGUSR2": 12, "SIGTERM": 15}
"""The number on Linux of each forwarded signal. macOS has other numbers, and SIGBREAK is Ctrl-Break on Windows."""
_WATCHED_SIGNALS: dict[int, str] = {
    getattr(signal, name): name for name in (*_JOB_SIGNALS, "SIGWINCH", "SIGCONT") if hasattr(signal, name)
}
_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


def window_size(descriptor: int = 1) -> tuple[int, int]:
    """Return the rows and columns of a terminal, or 24 by 80 if they are unknown."""
    try:
        columns, rows = os.get_terminal_size(descriptor)
    except OSError:
        return 24, 80
    return rows or 24, columns or 80


def attach(
    client: SyncHttpClient,
    path: str,
    *,
    has_tty: bool,
    stdin: int | None = 0,
    on_open: Callable[[], None] | None = None,
    first_message: str = "",
    detach_keys: bytes = b"",
    signal_path: str = "",
    write_output: Callable[[int, bytes], None] | None = None,
    on_input: Callable[[int], None] | None = None,
) -> int:
    """Attach to a job and block until it exits. Return its exit status (0 to 255), or `DETACHED_STATUS`.

    Args:
        client: Provides the server's address, key and pin.
        path: The path and query of the attach endpoint, already quoted.
        has_tty: Whether the job has a pseudo-terminal. If so, and `stdin` is a terminal, it is put into raw mode.
        stdin: The descriptor to send. `None` only shows the output and leaves the job's stdin open.
        on_open: Called after the server accepts the connection and before any output, for example to stop a spinner.
        first_message: A text message to send first, if the endpoint expects one.
        detach_keys: The key sequence that detaches in raw mode.
        signal_path: The endpoint to POST a signal to when a signal frame would queue behind unsent stdin.
        write_output: Receives the job's output and its stream number (1 or 2), instead of stdout and stderr. If it
            raises `OSError`, the job is hung up.
        on_input: Called with the number of bytes of each read from `stdin`, which is 0 at its end.

    Raises:
        ServiceError: The error that the server raised, before or during the session.
        Unavailable: The connection was lost.
    """
    with ExitStack() as stack:
        websocket = stack.enter_context(_AttachSocket.open(client, path))
        if on_open is not None:
            on_open()
        if first_message:
            websocket.send_message(first_message)
        session = _AttachSession(websocket, has_tty, stack.enter_context(_signal_socket()), _DetachScanner(detach_keys))
        session.write_output, session.on_input = write_output or stdio.write_all, on_input
        if signal_path:
            session.post_signal = lambda number: _post_signal(client, signal_path, number)
        stack.enter_context(stdio.utf8_output())
        if stdin is not None:
            session.terminal_fd = 1 if stdio.is_terminal(1) else stdin
            if has_tty and stdio.is_terminal(stdin):
                stack.enter_context(stdio.raw_mode(stdin))
                session.raw_fd = stdin
            session.stdin = stack.enter_context(stdio.input_socket(stdin))
        return session.run()


class _AttachSocket(WebSocketProtocol):
    """A WebSocket over a socket that is non-blocking after the handshake."""

    def __init__(self, sock: socket.socket, client: SyncHttpClient, path: str) -> None:
        super().__init__(client.address, client.prefix + path, client.headers())
        self.sock = sock
        self.last_active_s = clock.monotonic_s()

    @classmethod
    @contextmanager
    def open(cls, client: SyncHttpClient, path: str) -> Iterator[_AttachSocket]:
        """Connect and upgrade. Raises `ServiceError` if the server is unreachable or rejects the upgrade."""
        # A job may leave its stdin unread for any length of time.
        with client.connect(limits_retransmission=False) as sock:
            websocket = cls(sock, client, path)
            try:
                websocket.flush()
                while not websocket.is_open:
                    websocket.receive_data(sock.recv(READ_BYTES))
            except TimeoutError as error:
                raise DeadlineExceeded(f"{websocket.address}: attach timed out after {client.timeout_s:g} s") from error
            except OSError as error:
                raise Unavailable(f"{websocket.address}: cannot attach: {error}") from error
            sock.setblocking(False)
            yield websocket

    def send(self, frame: frames.Frame) -> None:
        """Queue a frame, unless the connection is closed."""
        if not self.is_closed:
            self.send_message(frames.encode(frame))

    def flush(self) -> None:
        """Send as much as the socket accepts without blocking. Raises `OSError` if the connection is lost."""
        with suppress(*_WOULD_BLOCK):
            while self.outgoing:
                # Always pass the whole buffer. TLS requires a retried write to be at least as long as the first.
                sent_bytes = self.sock.send(self.outgoing)
                del self.outgoing[:sent_bytes]

    def receive(self) -> Iterator[frames.Frame]:
        """Yield the frames that have arrived. Raises `OSError` or `Invalid`."""
        yield from self._frames()  # Frames may have arrived with the handshake.
        with suppress(*_WOULD_BLOCK):
            for _ in range(CONSECUTIVE_READS_MAX):
                if self.is_closed:
                    return
                data = self.sock.recv(READ_BYTES)
                self.last_active_s = clock.monotonic_s()
                self.receive_data(data)
                yield from self._frames()

    def _frames(self) -> Iterator[frames.Frame]:
        while self.messages:
            yield frames.decode(self.messages.popleft())


def parse_detach_keys(text: str) -> bytes:
    r"""Parse a detach key sequence such as `ctrl-p,ctrl-q`. An empty string disables detaching.

    Raises:
        Invalid: A key is neither an ASCII character nor `ctrl-` followed by one of a-z @ [ \ ] ^ _.
    """
    keys = bytearray()
    for key in text.split(",") if text else ():
        if re.fullmatch(r"ctrl-[a-z@\[\\\]^_]", key):
            keys.append(ord(key[-1].upper()) & 0x1F)
        elif len(key) == 1 and key.isascii():
            keys.append(ord(key))
        else:
            raise Invalid(f"invalid detach key {key!r}", hint="use a sequence such as ctrl-p,ctrl-q")
    return bytes(keys)


class _DetachScanner:
    """Scans input for the detach sequence, and holds back bytes that may be its prefix."""

    def __init__(self, keys: bytes) -> None:
        self.is_detached = False
        self._keys = keys
        self._partial_match = b""

    def filter(self, data: bytes) -> bytes:
        """Return the part of `data` to forward to the job."""
        if not self._keys:
            return data
        forwarded_input = bytearray()
        for byte in data:
            self._partial_match += bytes((byte,))
            while not self._keys.startswith(self._partial_match):
                forwarded_input.append(self._partial_match[0])
                self._partial_match = self._partial_match[1:]
            if self._partial_match == self._keys:
                self.is_detached = True
                break
        return bytes(forwarded_input)


class _AttachSession:
    """The event loop that connects the standard streams and signals to the WebSocket."""

    def __init__(
        self, websocket: _AttachSocket, has_tty: bool, signals: socket.socket, detach_scanner: _DetachScanner
    ) -> None:
        self.websocket = websocket
        self.has_tty = has_tty
        self.signals = signals
        self.stdin: socket.socket | None = None
        self.terminal_fd = 1
        self.detach_scanner = detach_scanner
        self.post_signal: Callable[[int], None] | None = None
        self.write_output: Callable[[int, bytes], None] = stdio.write_all
        self.on_input: Callable[[int], None] | None = None
        self.last_window_size: tuple[int, int] | None = None
        self.raw_fd: int | None = None
        self.interrupt_count = 0
        self.hung_up_at_s: float | None = None
        self.has_sent_ping = False

    def run(self) -> int:
        """Relay data until the job's exit status arrives, and return it."""
        self._resize()
        try:
            while True:
                status = self._step()
                if status is not None:
                    return status
        except OSError as error:
            raise Unavailable(
                f"{self.websocket.address}: connection lost: {error}", hint="the job may still be running"
            ) from error

    def _step(self) -> int | None:
        for frame in self.websocket.receive():
            status = self._on_frame(frame)
            if status is not None:
                return status
        if self.websocket.is_closed:
            raise OSError("the server closed it without sending the job's exit status")
        self.websocket.flush()
        ready_sockets = self._wait()
        self._resize()  # SIGWINCH only ends the wait.
        if self.websocket.sock in ready_sockets:  # Time spent blocked on stdout is not the server's silence.
            self.websocket.last_active_s = clock.monotonic_s()
        if self.signals in ready_sockets:
            for number in self.signals.recv(512):
                self._on_signal(_WATCHED_SIGNALS.get(number))
            if self.interrupt_count >= INTERRUPTS_TO_EXIT:
                return 128 + signal.SIGINT
        if self.stdin is not None and self.stdin in ready_sockets:
            self._read_stdin(self.stdin)
            if self.detach_scanner.is_detached:
                self.websocket.flush()
                return DETACHED_STATUS
        return self._check_timeouts()

    def _wait(self) -> list[socket.socket]:
        readers = [self.websocket.sock, self.signals]
        if self.stdin is not None and len(self.websocket.outgoing) < OUTGOING_MAX_BYTES:
            readers.append(self.stdin)
        writers = [self.websocket.sock] if self.websocket.outgoing else []
        timeout_s = 1.0 if self.hung_up_at_s is not None else 5.0
        if sys.platform == "win32" and self.has_tty:
            timeout_s = RESIZE_POLL_S
        readable, writable, _ = select.select(readers, writers, [], timeout_s)
        return readable + writable

    def _check_timeouts(self) -> int | None:
        now_s = clock.monotonic_s()
        if self.hung_up_at_s is not None and now_s - self.hung_up_at_s > HANGUP_GRACE_S:
            return BROKEN_PIPE_STATUS
        if is_peer_dead(self.websocket.sock):
            raise OSError("the server stopped responding")
        idle_s = now_s - self.websocket.last_active_s
        if idle_s > READ_TIMEOUT_S:
            raise OSError(f"no data from the server for {idle_s:.0f} s")
        if idle_s > PING_AFTER_S and not self.has_sent_ping:
            self.websocket.ping()
        self.has_sent_ping = idle_s > PING_AFTER_S
        return None

    def _read_stdin(self, stdin: socket.socket) -> None:
        data = stdin.recv(READ_BYTES)
        if self.on_input is not None:
            self.on_input(len(data))
        if not data:
            self.stdin = None
            if self.raw_fd is not None:  # The local terminal was closed. EOF on a pipe only ends the input.
                self.websocket.send(frames.SignalFrame(_JOB_SIGNALS["SIGHUP"]))
                return
        elif self.raw_fd is not None:
            data = self.detach_scanner.filter(data)
            if not data:
                return
        self._resize()  # The SIGWINCH of a resize that preceded this input may still be unread.
        self.websocket.send(frames.DataFrame(frames.STDIN, data))

    def _on_signal(self, name: str | None) -> None:
        if name == "SIGCONT" and self.raw_fd is not None:
            stdio.resume_raw_mode(self.raw_fd)
        elif name in _JOB_SIGNALS:
            number = _JOB_SIGNALS[name]
            if name == "SIGINT":
                self.interrupt_count += 1
            if self.websocket.outgoing and self.post_signal is not None:
                self.post_signal(number)
            else:
                self.websocket.send(frames.SignalFrame(number))

    def _resize(self) -> None:
        if self.has_tty:
            current_size = window_size(self.terminal_fd)
            if current_size != self.last_window_size:  # Dragging a window sends hundreds of signals.
                self.last_window_size = current_size
                self.websocket.send(frames.ResizeFrame(*current_size))

    def _on_frame(self, frame: frames.Frame) -> int | None:
        match frame:
            case frames.DataFrame(frames.STDOUT | frames.STDERR as stream, payload) if payload:
                self._write(stream, payload)  # Stream numbers equal the file descriptor numbers.
            case frames.ExitFrame(status):
                return status & 0xFF
            case frames.ErrorFrame(body):
                raise ServiceError.from_body(body)
        return None

    def _write(self, descriptor: int, payload: bytes) -> None:
        if self.hung_up_at_s is not None:
            return
        try:
            self.write_output(descriptor, payload)
        except OSError:
            # The reader has exited (`flynn run yes | head -1`). Hang up the job as a terminal would, then exit.
            self.hung_up_at_s = clock.monotonic_s()
            self.websocket.send(frames.SignalFrame(_JOB_SIGNALS["SIGHUP"]))


def _post_signal(client: SyncHttpClient, path: str, number: int) -> None:
    with suppress(ServiceError):  # The job may have just exited.
        client.request("POST", path, body={"number": number}, timeout_s=SIGNAL_TIMEOUT_S)


@contextmanager
def _signal_socket() -> Iterator[socket.socket]:
    """Yield a socket from which each watched signal can be read as one byte, its local number."""
    reader, writer = socket.socketpair()
    writer.setblocking(False)
    previous_handlers: dict[int, Any] = {number: signal.getsignal(number) for number in _WATCHED_SIGNALS}
    previous_wakeup_fd = signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)
    try:
        for number in _WATCHED_SIGNALS:
            if previous_handlers[number] is not signal.SIG_IGN:  # Respect nohup and similar wrappers.
                signal.signal(number, lambda *_: None)
        yield reader
    finally:
        for signum, handler in previous_handlers.items():
            signal.signal(signum, handler if handler is not None else signal.SIG_DFL)
        signal.set_wakeup_fd(previous_wakeup_fd)
        reader.close()
        writer.close()
