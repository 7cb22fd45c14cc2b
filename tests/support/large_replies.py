"""The fixture for `vagrant.lab.large_replies`."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from vagrant.lab.large_replies import LargeReplyServer, serve_large_replies


@pytest.fixture
def outside() -> Iterator[LargeReplyServer]:
    with serve_large_replies() as server:
        yield server
