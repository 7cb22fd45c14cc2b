"""Decoding of a watch stream on the client's side."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from discovery.etcd.replies import iter_watch_replies
from discovery.wire.errors import Internal, Unavailable


@pytest.mark.parametrize(("last_line", "error_class"), [(b'{"error": {}}\n', Unavailable), (b"<html>\n", Internal)])
async def test_lines_are_reassembled_until_an_error(last_line: bytes, error_class: type[Exception]) -> None:
    async def chunks() -> AsyncIterator[bytes]:
        for chunk in (b'{"res', b'ult": {}}\n\n{"result":', b'{"compact_revision": "7"}}\n', last_line):
            yield chunk

    replies = iter_watch_replies(chunks())
    assert [(await anext(replies)).compact_revision for _ in range(2)] == [0, 7]
    with pytest.raises(error_class):
        await anext(replies)
