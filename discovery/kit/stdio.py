"""Standard streams and terminals that behave alike on Linux, macOS and Windows.

Waiting uses `select`, because Windows has no `poll`, and that of macOS does not support terminals.
"""

from __future__ import annotations

import errno
import io
import os
import select
import socket
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

from discovery.kit.sanitize import sanitize_stdio

if sys.platform == "win32":
    from discovery.kit import win32
else:
    import termios
    import tty

_READ_BYTES = 64 * 1024


@contextmanager
def prepared_streams() -> Iterator[None]:
    """Print `?` for characters that the locale cannot encode, and escape control sequences on terminals.

    On Windows, also use UTF-8 and LF for files and pipes, and make the console interpret colours.
    """
    with ExitStack() as stack:
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper):
                if sys.platform == "win32":
                    stream.reconfigure(encoding="utf-8", newline="\n")
                    stack.enter_context(win32.changed_mode(stream.fileno(), enable=win32.VIRTUAL_TERMINAL_OUTPUT))
                stream.reconfigure(errors="replace")
        if sys.platform == "win32" and isinstance(sys.stdin, io.TextIOWrapper):
            sys.stdin.reconfigure(encoding="utf-8-sig", errors="surrogateescape")  # PowerShell may send a BOM.
        sanitize_stdio()
        yield


def is_terminal(descriptor: int) -> bool:
    """Return whether a descriptor is a terminal. On Windows, `os.isatty` is also true for NUL."""
    if sys.platform == "win32":
        return win32.console_mode(descriptor) is not None
    return os.isatty(descriptor)


def is_broken_pipe(error: BaseException) -> bool:
    """Return whether a write failed because the reader has gone. The C library of Windows reports that as EINVAL."""
    if sys.platform == "win32" and isinstance(error, OSError) and error.errno == errno.EINVAL:
        return error.filename is None and error.winerror is None
    return isinstance(error, BrokenPipeError)


def write_all(descriptor: int, payload: bytes) -> None:
    """Write all of `payload` without buffering. Raises `OSError`."""
    view = memoryview(payload)
    while view:
        try:
            view = view[os.write(descriptor, view) :]
        except BlockingIOError:  # Another process set O_NONBLOCK.
            select.select([], [descriptor], [])


@contextmanager
def utf8_output() -> Iterator[None]:
    """Make a Windows console decode the bytes of `write_all` as UTF-8. Other terminals have their own setting."""
    with ExitStack() as stack:
        if sys.platform == "win32":
            stack.enter_context(win32.utf8_output())
        yield


@contextmanager
def raw_mode(descriptor: int) -> Iterator[None]:
    """Make a terminal pass on every key, including Ctrl-C, without echo."""
    if sys.platform == "win32":
        with (
            win32.changed_mode(descriptor, enable=win32.VIRTUAL_TERMINAL_INPUT, disable=win32.COOKED_INPUT),
            win32.changed_mode(1, enable=win32.VIRTUAL_TERMINAL_OUTPUT | win32.DISABLE_NEWLINE_AUTO_RETURN),
        ):
            yield
    else:
        previous_attributes = termios.tcgetattr(descriptor)
        resume_raw_mode(descriptor)
        try:
            yield
        finally:
            # The terminal may be closed. TCSANOW avoids blocking on a terminal that accepts no output.
            with suppress(termios.error):
                termios.tcsetattr(descriptor, termios.TCSANOW, previous_attributes)


def resume_raw_mode(descriptor: int) -> None:
    """Return to raw mode, which a shell ends while the process is stopped."""
    if sys.platform != "win32":
        tty.setraw(descriptor, termios.TCSADRAIN)  # Not TCSAFLUSH, which would discard type-ahead.


def input_socket(descriptor: int) -> socket.socket:
    """Return a socket that receives the data of a file, pipe or terminal. Windows can wait only for sockets.

    A thread copies the data until its end, or until the socket is closed. A read error counts as the end: EIO means
    that the terminal was closed, and EBADF that there is no stdin. On Windows, a pending read outlives the socket.
    """
    try:
        duplicate = os.dup(descriptor)  # The caller may close its descriptor before the thread ends.
    except OSError:
        duplicate = os.open(os.devnull, os.O_RDONLY)
    reader, writer = socket.socketpair()

    def copy() -> None:
        with writer, suppress(OSError):
            for chunk in _read_chunks(duplicate, writer):
                writer.sendall(chunk)
        os.close(duplicate)

    threading.Thread(target=copy, name="stdin", daemon=True).start()
    return reader


def _read_chunks(descriptor: int, writer: socket.socket) -> Iterator[bytes]:
    if sys.platform == "win32" and is_terminal(descriptor):
        yield from win32.read_console(descriptor)
        return
    # Wait first where possible. A blocked read would stop a background process (SIGTTIN), and take later input.
    while sys.platform == "win32" or writer.fileno() not in select.select([descriptor, writer.fileno()], [], [])[0]:
        with suppress(BlockingIOError):
            chunk = os.read(descriptor, _READ_BYTES)
            if not chunk:
                return
            yield chunk
