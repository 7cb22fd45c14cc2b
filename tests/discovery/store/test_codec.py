from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.store import codec
from discovery.store.operations import KeyVersion, StateSnapshot


@given(st.binary(max_size=200))
def test_invalid_bytes_raise_codec_error(raw: bytes) -> None:
    with pytest.raises(codec.CodecError):
        codec.decode_command(b"\xc1" + raw)
    with pytest.raises(codec.CodecError):
        codec.decode_state([b"\xc1" + raw])


def test_snapshot_with_missing_records_raises_codec_error() -> None:
    record = KeyVersion(b"k", b"v", 2, 2, 1)
    chunks = list(codec.encode_state(StateSnapshot(2, 0, [], [], [record] * 2500)))
    assert len(chunks) == 4
    with pytest.raises(codec.CodecError):
        codec.decode_state(chunks[:-1])
    assert codec.decode_state(chunks).events == [record] * 2500


def test_snapshot_without_chunks_raises_codec_error() -> None:
    with pytest.raises(codec.CodecError):
        codec.decode_snapshot([])
