"""The frames of an attach connection (binary WebSocket messages).

The first byte is the frame type, which determines the rest:

    DATA    1 byte stream (0 stdin, 1 stdout, 2 stderr), then payload; an empty payload ends the stream
    SIGNAL  1 byte signal number                                   (client to server)
    RESIZE  2 bytes rows, 2 bytes columns, big-endian              (client to server)
    EXIT    4 bytes exit status, signed big-endian, 128+N for a signal (server to client, last)
    ERROR   JSON `ErrorBody`                                       (server to client, last)

Frames larger than `FRAME_MAX_BYTES` or of an unknown type are rejected with `Invalid`.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass

import msgspec

from discovery.wire.errors import ErrorBody, Invalid

FRAME_MAX_BYTES = 64 * 1024 + 2
CLOSE_SERVICE_RESTART = 1012
"""The WebSocket close code after which the controller leaves a job running. After any other, it stops the job."""

DATA, SIGNAL, RESIZE, EXIT, ERROR = range(5)
STDIN, STDOUT, STDERR = range(3)


@dataclass(frozen=True)
class DataFrame:
    stream: int
    payload: bytes


@dataclass(frozen=True)
class SignalFrame:
    number: int


@dataclass(frozen=True)
class ResizeFrame:
    rows: int
    columns: int


@dataclass(frozen=True)
class ExitFrame:
    status: int


@dataclass(frozen=True)
class ErrorFrame:
    body: ErrorBody


Frame = DataFrame | SignalFrame | ResizeFrame | ExitFrame | ErrorFrame


def encode(frame: Frame) -> bytes:
    """Encode a frame as one WebSocket message."""
    match frame:
        case DataFrame(stream, payload):
            return bytes((DATA, stream)) + payload
        case SignalFrame(number):
            return bytes((SIGNAL, number))
        case ResizeFrame(rows, columns):
            return struct.pack(">BHH", RESIZE, rows, columns)
        case ExitFrame(status):
            return struct.pack(">Bi", EXIT, status)
        case ErrorFrame(body):
            return bytes((ERROR,)) + msgspec.json.encode(body)


def decode(message: bytes) -> Frame:
    """Decode a frame. Raises `Invalid` if the message has the wrong length or an unknown type."""
    if not message or len(message) > FRAME_MAX_BYTES:
        raise Invalid(f"invalid attach frame of {len(message)} bytes", hint=f"send 1 to {FRAME_MAX_BYTES} bytes")
    kind, rest = message[0], message[1:]
    try:
        if kind == DATA and rest and rest[0] <= STDERR:
            return DataFrame(rest[0], rest[1:])
        if kind == SIGNAL and len(rest) == 1 and 1 <= rest[0] <= 64:
            return SignalFrame(rest[0])
        if kind == RESIZE:
            return ResizeFrame(*struct.unpack(">HH", rest))
        if kind == EXIT:
            return ExitFrame(*struct.unpack(">i", rest))
        if kind == ERROR:
            return ErrorFrame(msgspec.json.decode(rest, type=ErrorBody))
    except (struct.error, msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise Invalid(f"malformed attach frame of type {kind}: {error}") from error
    raise Invalid(f"unknown or malformed attach frame of type {kind}")
