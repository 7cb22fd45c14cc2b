"""Terminal output: tables, timestamps, JSON, confirmation prompts and a progress spinner.

Results go to stdout. Progress and warnings go to stderr, so that the output can be piped.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any, Self

import msgspec

from discovery import clock
from discovery.kit.cli import print_table as print_table
from discovery.kit.sanitize import write_unescaped
from discovery.text import DURATION_UNITS_S
from discovery.wire.errors import Invalid

SPINNER_DELAY_S = 2.0
SPINNER_REPEAT_S = 9.0
SPINNER_FRAMES = "|/-\\"
_TIME_UNITS = (
    (86400 * 365, "year"),
    (86400 * 30, "month"),
    (86400, "day"),
    (3600, "hour"),
    (60, "minute"),
    (1, "second"),
)


def print_fields(fields: Mapping[str, str]) -> None:
    """Print aligned `Label: value` lines. Empty values are omitted, and a value may have several lines."""
    width = max((len(label) for label, value in fields.items() if value), default=0) + 3
    for label, value in fields.items():
        for index, line in enumerate(value.splitlines()):
            print(f"{'' if index else label + ':':<{width}}{line}")


def print_json(value: Any) -> None:
    """Print a value as indented JSON."""
    print(msgspec.json.format(msgspec.json.encode(value), indent=2).decode())


def format_duration(duration_s: float) -> str:
    """Format a duration as options take it, such as `90s` or `15m`."""
    unit = next((unit for unit, unit_s in DURATION_UNITS_S.items() if duration_s % unit_s == 0), "s")
    return f"{duration_s / DURATION_UNITS_S[unit]:g}{unit}"


def format_age(timestamp_s: float) -> str:
    """Format a Unix time as `3 minutes ago`. Return an empty string for 0, which means never."""
    if not timestamp_s:
        return ""
    elapsed_s = max(0, int(clock.now_s() - timestamp_s))
    for unit_s, name in _TIME_UNITS:
        if elapsed_s >= unit_s:
            count = elapsed_s // unit_s
            return f"{count} {name}{'s' if count > 1 else ''} ago"
    return "just now"


def format_time_of_day(timestamp_s: float) -> str:
    """Format a Unix time as `08:18:38.123`, in local time."""
    moment = datetime.fromtimestamp(timestamp_s, UTC).astimezone()
    return f"{moment:%H:%M:%S}.{moment.microsecond // 1000:03d}"


def format_utc(timestamp_s: float) -> str:
    """Format a Unix time as `2026-11-23T08:18:38.123Z`."""
    moment = datetime.fromtimestamp(timestamp_s, UTC)
    return f"{moment:%Y-%m-%dT%H:%M:%S}.{moment.microsecond // 1000:03d}Z"


def print_notice(text: str) -> None:
    """Print a message to stderr."""
    print(text, file=sys.stderr)


def confirm(question: str) -> bool:
    """Ask a yes-or-no question. Raises `Invalid` if stdin is not a terminal."""
    if not sys.stdin.isatty():
        raise Invalid("confirmation is required, but stdin is not a terminal", hint=f"{question} Pass -y to confirm")
    print(f"{question} (yes/no): ", end="", file=sys.stderr, flush=True)
    return sys.stdin.readline().strip().lower() in ("y", "yes")


class Spinner:
    """Show "waiting for `subject`" on stderr after `SPINNER_DELAY_S` without output.

    A terminal gets an animated line. A pipe or file gets a plain line after each `SPINNER_REPEAT_S` of silence.
    """

    def __init__(self, subject: str) -> None:
        self._subject = subject
        self._lock = threading.Lock()
        self._stop = threading.Event()
        self._is_drawn = False
        self._last_output_s = 0.0
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> Self:
        self._last_output_s = clock.monotonic_s()
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self) -> None:
        """Stop and erase the spinner. Idempotent."""
        self._stop.set()
        self._thread.join()
        self._clear()

    def print_line(self, text: str, *, is_notice: bool = False) -> None:
        """Erase the spinner and print a line to stdout, or with `is_notice` to stderr."""
        with self._lock:
            self._clear()
            print(text, file=sys.stderr if is_notice else sys.stdout, flush=True)
            self._last_output_s = clock.monotonic_s()

    def _clear(self) -> None:
        if self._is_drawn:
            write_unescaped(sys.stderr, "\r\x1b[K")
            self._is_drawn = False

    def _run(self) -> None:
        is_terminal = sys.stderr.isatty()
        started_s, frame, silence_max_s = clock.monotonic_s(), 0, SPINNER_DELAY_S
        while not self._stop.wait(0.1 if is_terminal else 0.25):
            now_s = clock.monotonic_s()
            message = f"waiting for {self._subject} ({now_s - started_s:.0f} s)"
            with self._lock:
                if now_s - self._last_output_s < SPINNER_DELAY_S:
                    continue
                if is_terminal:
                    frame = (frame + 1) % len(SPINNER_FRAMES)
                    write_unescaped(sys.stderr, f"\r{SPINNER_FRAMES[frame]} {message}\x1b[K")
                    self._is_drawn = True
                elif now_s - self._last_output_s >= silence_max_s:
                    print_notice(f"... {message}")
                    self._last_output_s, silence_max_s = now_s, SPINNER_REPEAT_S
