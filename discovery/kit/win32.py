"""The Windows console. Source: "Console Functions" and "Console Virtual Terminal Sequences" in Microsoft's manual."""

from __future__ import annotations

import codecs
import ctypes  # noqa: TID251 — Python has no API for console modes
import msvcrt
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from ctypes import wintypes  # noqa: TID251

assert sys.platform == "win32"  # mypy skips the remainder on other systems.

COOKED_INPUT = 0x0001 | 0x0002 | 0x0004  # ENABLE_PROCESSED_INPUT, ENABLE_LINE_INPUT and ENABLE_ECHO_INPUT
VIRTUAL_TERMINAL_INPUT = 0x0200
VIRTUAL_TERMINAL_OUTPUT = 0x0001 | 0x0004  # ENABLE_PROCESSED_OUTPUT and ENABLE_VIRTUAL_TERMINAL_PROCESSING
DISABLE_NEWLINE_AUTO_RETURN = 0x0008
_CP_UTF8 = 65001
_READ_CHARACTERS = 4096

_kernel32 = ctypes.WinDLL("kernel32")


def _handle(descriptor: int) -> wintypes.HANDLE:
    return wintypes.HANDLE(msvcrt.get_osfhandle(descriptor))


def console_mode(descriptor: int) -> int | None:
    """Return the mode of a console, or `None` if the descriptor is closed or refers to anything else."""
    mode = wintypes.DWORD()
    try:
        return mode.value if _kernel32.GetConsoleMode(_handle(descriptor), ctypes.byref(mode)) else None
    except OSError:
        return None


@contextmanager
def changed_mode(descriptor: int, *, enable: int, disable: int = 0) -> Iterator[None]:
    """Change the mode of a console, and restore it on exit. Other descriptors are left alone."""
    previous_mode = console_mode(descriptor)
    if previous_mode is None:
        yield
        return
    _kernel32.SetConsoleMode(_handle(descriptor), previous_mode & ~disable | enable)
    try:
        yield
    finally:
        _kernel32.SetConsoleMode(_handle(descriptor), previous_mode)


@contextmanager
def utf8_output() -> Iterator[None]:
    """Make the console, if there is one, decode the bytes written to it as UTF-8."""
    previous_code_page = _kernel32.GetConsoleOutputCP()
    _kernel32.SetConsoleOutputCP(_CP_UTF8)
    try:
        yield
    finally:
        _kernel32.SetConsoleOutputCP(previous_code_page)


def read_console(descriptor: int) -> Iterator[bytes]:
    """Yield a console's input as UTF-8.

    `os.read` would use the legacy code page, and `sys.stdin` would take Ctrl-Z for the end even in raw mode.
    """
    decoder = codecs.getincrementaldecoder("utf-16-le")("replace")  # A read can split a surrogate pair.
    buffer, count = ctypes.create_string_buffer(2 * _READ_CHARACTERS), wintypes.DWORD()
    while _kernel32.ReadConsoleW(_handle(descriptor), buffer, _READ_CHARACTERS, ctypes.byref(count), None):
        text = decoder.decode(buffer.raw[: 2 * count.value])
        if (console_mode(descriptor) or 0) & COOKED_INPUT:
            if text.startswith("\x1a"):
                return
            text = text.replace("\r\n", "\n")
        yield text.encode()
