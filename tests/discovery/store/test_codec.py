from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.store import codec
from discovery.store.operations import KeyVersion, Lease, StateSnapshot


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


def key_version(revision: int, version: int = 1, lease: int = 0) -> KeyVersion:
    return KeyVersion(b"k", b"v", 2, revision, version, lease)


@pytest.mark.parametrize(
    ("base", "events"),
    [
        ([key_version(5)], []),
        ([key_version(3), key_version(4)], []),
        ([key_version(4, version=0)], []),
        ([], [key_version(4)]),
        ([], [key_version(10)]),
        ([], [key_version(7), key_version(6)]),
        ([key_version(4, lease=2)], []),
        ([], [key_version(6, lease=2)]),
    ],
)
def test_inconsistent_snapshot_is_refused(base: list[KeyVersion], events: list[KeyVersion]) -> None:
    with pytest.raises(codec.CodecError, match="inconsistent"):
        codec.decode_state(codec.encode_state(StateSnapshot(9, 5, [Lease(1, 60)], base, events)))


def test_only_the_latest_version_of_a_key_needs_its_lease() -> None:
    events = [key_version(5, lease=2), key_version(9, lease=1)]
    state = StateSnapshot(9, 5, [Lease(1, 60)], [key_version(4, lease=2)], events)
    meta = codec.SnapshotMeta(b"members", [(1, 2)])
    assert codec.decode_snapshot(list(codec.encode_snapshot(meta, state))) == (meta, state)
