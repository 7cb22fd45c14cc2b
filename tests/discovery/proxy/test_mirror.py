"""The mirror's reaction to a member whose history cannot be followed."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import pytest

from discovery.proxy.mirror import Mirror
from discovery.proxy.upstream import Upstream
from discovery.wire.errors import Unavailable
from tests.support.virtual_time import VirtualTimeLoop

HEADER = {"cluster_id": 7, "revision": 5}


class ScriptedUpstream(Upstream):
    """A member with no keys, whose watch sends the replies that are put into `watch_replies`."""

    def __init__(self) -> None:
        super().__init__(["http://a.test:1", "http://b.test:1"])
        self.header, self.has_quorum = dict(HEADER), True
        self.watch_replies = asyncio.Queue[object]()

    async def request_current(self, path: str, body: Any, timeout_s: float = 0) -> bytes:
        if not self.has_quorum and not body.get("serializable"):
            raise Unavailable("no leader")
        return msgspec.json.encode({"header": self.header})

    @asynccontextmanager
    async def stream(self, path: str, body: Any) -> AsyncIterator[AsyncIterator[bytes]]:
        async def lines() -> AsyncIterator[bytes]:
            reply: object = {"header": self.header, "created": True}
            while True:
                yield msgspec.json.encode({"result": reply}) + b"\n"
                reply = await self.watch_replies.get()

        yield lines()


def change_at(revision: int) -> dict[str, object]:
    return {"events": [{"kv": {"key": b"k", "create_revision": revision, "mod_revision": revision, "version": 1}}]}


@pytest.mark.parametrize(
    ("reply", "header", "expected_resets", "fails_over"),
    [
        (change_at(5), {}, [], False),
        (change_at(6), {"revision": 6}, [], False),
        ({"canceled": True}, {}, [], True),
        ({"canceled": True, "compact_revision": 8}, {"revision": 9}, [5], False),
        ({"header": {"cluster_id": 8}}, {}, [5], False),
        ({}, {"cluster_id": 8}, [5], False),
        ({}, {"revision": 4}, [4], False),
    ],
)
def test_mirror_takes_a_snapshot_only_if_the_history_is_broken(
    reply: dict[str, object], header: dict[str, int], expected_resets: list[int], fails_over: bool
) -> None:
    async def scenario() -> None:
        upstream, resets = ScriptedUpstream(), list[int]()
        mirror, address = Mirror(upstream, "agent"), upstream.address
        async with asyncio.TaskGroup() as tasks:
            task = tasks.create_task(mirror.run())
            await asyncio.sleep(1)
            mirror.on_reset(resets.append)
            upstream.header |= header
            upstream.watch_replies.put_nowait({"header": HEADER, **reply})
            await asyncio.sleep(12)
            assert (resets, upstream.address != address, mirror.failure_count) == (
                expected_resets,
                fails_over,
                int(fails_over),
            )
            assert {"cluster_id": mirror.cluster_id, "revision": mirror.state.revision} == upstream.header
            assert (mirror.status().leader_address, mirror.status().is_leader) == (upstream.address, False)
            task.cancel()

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))


def test_only_the_first_snapshot_may_come_from_a_member_without_a_quorum() -> None:
    async def scenario() -> None:
        upstream = ScriptedUpstream()
        mirror, upstream.has_quorum = Mirror(upstream, "agent"), False
        async with asyncio.TaskGroup() as tasks:
            task = tasks.create_task(mirror.run())
            await mirror.wait_ready()
            upstream.has_quorum = True
            await asyncio.sleep(1)
            upstream.has_quorum, upstream.header["revision"] = False, 9
            upstream.watch_replies.put_nowait({"canceled": True, "compact_revision": 8})
            await asyncio.sleep(10)
            assert (mirror.state.revision, mirror.state.compacted_revision, mirror.status().leader_id) == (5, 6, "")
            assert mirror.failure_count < 12, "the retries must back off"
            upstream.has_quorum = True
            assert await mirror.wait_revision(9, 10)
            task.cancel()
            upstream.header["revision"] = 10
            with pytest.raises(Unavailable):
                await mirror.catch_up()

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))
