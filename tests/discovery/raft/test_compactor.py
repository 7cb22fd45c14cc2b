from __future__ import annotations

import pytest

from discovery.daemon import Daemon
from discovery.raft import compactor
from discovery.store.operations import PutRequest
from tests.support.waiting import async_wait_until


@pytest.mark.parametrize(("events_max", "max_bytes"), [(20, 10**9), (10**9, 20_000)])
async def test_compactor_bounds_the_history_and_preserves_keys(
    daemon: Daemon, monkeypatch: pytest.MonkeyPatch, events_max: int, max_bytes: int
) -> None:
    monkeypatch.setattr(compactor, "HISTORY_EVENTS_MAX", events_max)
    monkeypatch.setattr(compactor, "HISTORY_MAX_BYTES", max_bytes)
    member = daemon.member
    for number in range(200):
        await member.propose(PutRequest(key=b"k%d" % (number % 10), value=bytes(900)))
    await async_wait_until("the history is compacted", lambda: member.state.history_event_count <= 25)
    assert member.state.compacted_revision > 0
    assert len(member.state._live_keys) == 10
