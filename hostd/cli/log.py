"""`hostd log`: print a job's log."""

from __future__ import annotations

import codecs
import os
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING

import click
import msgspec

from discovery import clock
from discovery.kit.cli import CliCommand
from discovery.kit.sanitize import escape_controls
from discovery.text import DURATION_UNITS_S
from discovery.wire.errors import Invalid, Unavailable
from hostd.cli.options import job_argument, json_option
from hostd.cli.target import DaemonTarget, job_path
from hostd.types.logs import LogLine

if TYPE_CHECKING:
    from hostd.logs.lines import LineBlock, LogFragment

_RECONNECT_TIMEOUT_S = 30.0
"""The time after its last output during which `--follow` reconnects to a restarting daemon."""


def _parse_since(text: str) -> dict[str, str]:
    """Convert `--since` to query parameters. A timestamp without a time zone is UTC. Raises `Invalid`."""
    if text.isdecimal():
        return {"since": text}
    if text[-1:] in DURATION_UNITS_S and text[:-1].isdecimal():
        since_s = clock.now_s() - int(text[:-1]) * DURATION_UNITS_S[text[-1]]
    else:
        try:
            start_time = datetime.fromisoformat(text)
        except ValueError as error:
            hint = "use a sequence number, a duration such as 90s, 15m, 2h or 3d, or an ISO 8601 timestamp"
            raise Invalid(f"invalid value for --since: {text!r}", hint=hint) from error
        since_s = start_time.replace(tzinfo=start_time.tzinfo or UTC).timestamp()
    return {"since_ms": str(max(int(since_s * 1000), 0))}


@click.command("log", cls=CliCommand, example="hostd log -f -n 20 run-0123456789ab")
@job_argument
@click.option("-f", "--follow", is_flag=True, help="Keep printing new output, even across a restart of hostd.")
@click.option("-n", "--lines", "line_count", type=int, metavar="COUNT", help="Print only the last COUNT lines.")
@click.option("-t", "--time", "--timestamps", "timestamps", is_flag=True, help="Prefix each line with its time (UTC).")
@click.option(
    "--since",
    metavar="WHEN",
    help="Print only output after a sequence number or a timestamp (UTC), or from the last 90s, 15m, 2h or 3d.",
)
@click.option(
    "--stream", type=click.Choice([0, 1, 2]), help="Print only stdout (1), stderr (2) or hostd's messages (0)."
)
@click.option("--raw", is_flag=True, help="Print only the job's own output. Files and pipes get it byte for byte.")
@json_option
@click.pass_obj
def show_log(
    target: DaemonTarget,
    job_id: str,
    follow: bool,
    line_count: int | None,
    timestamps: bool,
    since: str | None,
    stream: int | None,
    raw: bool,
    as_json: bool,
) -> None:
    """Print a job's log."""
    query = {"follow": "true"} if follow else {}
    query |= {"lines": str(line_count)} if line_count is not None else {}
    query |= _parse_since(since) if since else {}
    if as_json:
        for line in target.client().events(job_path(job_id) + "/log", LogLine, query):
            if stream is None or line.stream == stream:
                print(msgspec.json.encode(line).decode(), flush=follow)
    else:
        query |= {"stream": str(stream)} if stream is not None else {}
        _print_text(target, job_id, query, _LogPrinter(stream, timestamps=timestamps, raw=raw))


def _print_text(target: DaemonTarget, job_id: str, query: dict[str, str], printer: _LogPrinter) -> None:
    """Print a log as text. When following, resume after a daemon restart without losing or repeating output."""
    from hostd.logs.raw import decode

    last_received_s = clock.monotonic_s()
    while True:
        try:
            for fragment in decode(target.client().stream(job_path(job_id) + "/log/raw", query)):
                last_received_s = clock.monotonic_s()
                printer.feed(fragment)
            return
        except Unavailable:
            has_timed_out = clock.monotonic_s() - last_received_s > _RECONNECT_TIMEOUT_S
            if "follow" not in query or not printer.position or has_timed_out:
                raise
            time.sleep(0.2)
            printer.reset()
            query = {name: value for name, value in query.items() if name not in ("lines", "since_ms")}
            query["since"] = str(printer.position)


class _LogPrinter:
    """Prints log fragments as lines or as raw bytes. `position` is the log position after the last printed byte."""

    def __init__(self, stream: int | None, *, timestamps: bool, raw: bool) -> None:
        self._stream = stream
        self._timestamps = timestamps
        self._raw = raw
        self._tty_decoders = {fd: codecs.getincrementaldecoder("utf-8")("replace") for fd in (1, 2) if os.isatty(fd)}
        self.position = 0
        self.reset()

    def reset(self) -> None:
        """Discard incomplete lines. The daemon sends them again after a reconnect."""
        from hostd.logs.lines import LineAssembler

        self._assembler = LineAssembler()

    def feed(self, fragment: LogFragment) -> None:
        """Print the lines that a fragment completes, or in raw mode the fragment itself."""
        from hostd.logs.segments import KIND_OUTPUT

        if self._raw:
            # Stream 0 carries hostd's own messages, which raw mode prints only on request.
            if (
                fragment.kind == KIND_OUTPUT
                and self._is_selected(fragment.stream)
                and (fragment.stream or self._stream == 0)
            ):
                self._write(fragment.stream, fragment.end, [fragment.data])
            return
        for block in self._assembler.feed(fragment):
            if self._is_selected(block.stream):
                self._write(block.stream, block.end, _format_block(block, timestamps=self._timestamps))

    def _is_selected(self, stream: int) -> bool:
        return self._stream is None or stream == self._stream

    def _write(self, stream: int, end: int, buffers: Sequence[bytes | memoryview]) -> None:
        self.position = end
        fd = 2 if stream == 2 else 1
        if decoder := self._tty_decoders.get(fd):
            buffers = [escape_controls(decoder.decode(b"".join(buffers))).encode()]
        written_bytes, total_bytes = os.writev(fd, buffers), sum(map(len, buffers))
        if written_bytes < total_bytes:
            data = memoryview(b"".join(buffers))
            while written_bytes < total_bytes:
                written_bytes += os.write(fd, data[written_bytes:])


def _format_block(block: LineBlock, *, timestamps: bool) -> list[bytes | memoryview]:
    """Return a block's lines as buffers for `writev`. Each line ends with a newline and may start with a timestamp."""
    data = block.data
    if b"\r\n" in data:  # a pseudo-terminal ends lines with CRLF
        data = data.replace(b"\r\n", b"\n")
    buffers: list[bytes | memoryview] = [data]
    if timestamps:
        prefix = datetime.fromtimestamp(block.timestamp, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ ").encode()
        text = memoryview(data.replace(b"\n", b"\n" + prefix))
        buffers = [prefix, text[: -len(prefix)] if data.endswith(b"\n") else text]
    if not data.endswith(b"\n"):
        buffers.append(b"\n")
    return buffers
