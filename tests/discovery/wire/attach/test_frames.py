"""The wire format of an attach connection, which clients and nodes of different versions share."""

from __future__ import annotations

import pytest

from discovery.wire.attach import frames
from discovery.wire.errors import Invalid

FRAMES: dict[bytes, frames.Frame] = {
    b"\0\2" + bytes(65536): frames.DataFrame(frames.STDERR, bytes(65536)),
    b"\0\0": frames.DataFrame(frames.STDIN, b""),
    b"\1\1": frames.SignalFrame(1),
    b"\1\x40": frames.SignalFrame(64),
    b"\2\0\x18\1\0": frames.ResizeFrame(rows=24, columns=256),
    b"\3\xff\xff\xff\xfe": frames.ExitFrame(-2),
}


def test_frames_have_the_documented_encoding() -> None:
    assert [frames.encode(frame) for frame in FRAMES.values()] == list(FRAMES)
    assert [frames.decode(message) for message in FRAMES] == list(FRAMES.values())


def test_malformed_frames_are_refused() -> None:
    for message in (b"", b"\0", b"\0\3", bytes(65539), b"\1\0", b"\1\x41", b"\1\1\1", b"\2\0", b"\3", b"\4{}", b"\5"):
        with pytest.raises(Invalid):
            frames.decode(message)
