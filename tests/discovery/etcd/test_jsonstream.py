from __future__ import annotations

import json

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from discovery.etcd.jsonstream import MESSAGE_MAX_BYTES, JsonSplitter
from discovery.store.operations import RequestRefused

JSON_VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    max_leaves=5,
)
NO_DEADLINE = settings(deadline=None, max_examples=60, suppress_health_check=[HealthCheck.too_slow])


@NO_DEADLINE
@given(st.lists(st.dictionaries(st.text(), JSON_VALUES, max_size=3), max_size=4), st.data())
def test_objects_are_recovered_regardless_of_chunk_boundaries(
    objects: list[dict[str, object]], data: st.DataObject
) -> None:
    stream_bytes = b"".join(
        json.dumps(item, ensure_ascii=data.draw(st.booleans())).encode()
        + data.draw(st.sampled_from((b"", b"\n", b" \r\n\t")))
        for item in objects
    )
    splitter, decoded_objects = JsonSplitter(), []
    while stream_bytes:
        chunk_size_bytes = data.draw(st.integers(1, len(stream_bytes)))
        splitter.feed(stream_bytes[:chunk_size_bytes])
        decoded_objects += [json.loads(message) for message in splitter.take()]
        stream_bytes = stream_bytes[chunk_size_bytes:]
    assert decoded_objects == objects
    assert not splitter.has_partial_object


@pytest.mark.parametrize("stream_bytes", [b"[1]", b"x", b"}", b'"{}"', b"1{}"])
def test_non_object_is_rejected(stream_bytes: bytes) -> None:
    splitter = JsonSplitter()
    splitter.feed(stream_bytes)
    with pytest.raises(RequestRefused):
        list(splitter.take())


def test_unterminated_object_is_rejected_at_the_size_limit() -> None:
    splitter = JsonSplitter()
    splitter.feed(b'{"a":"')
    for _ in range(MESSAGE_MAX_BYTES // 1000 - 1):
        splitter.feed(b"x" * 1000)
        assert not list(splitter.take())
    splitter.feed(b"x" * 2000)
    with pytest.raises(RequestRefused):
        list(splitter.take())
    assert splitter.has_partial_object


@NO_DEADLINE
@given(st.binary())
def test_arbitrary_input_raises_no_other_error(stream_bytes: bytes) -> None:
    splitter = JsonSplitter()
    splitter.feed(stream_bytes)
    try:
        list(splitter.take())
    except RequestRefused:
        pass
