"""Read index requests from a follower to its leader."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from discovery import clock
from discovery.raft import read_index
from discovery.raft.core import RaftCore
from discovery.raft.transport.messages import ErrorReply, Message, OkReply, RpcRequest, RpcResponse
from discovery.raft.transport.rpc import RpcClient
from discovery.wire.errors import Unavailable
from tests.support.virtual_time import VirtualTimeLoop


async def test_reads_complete_after_a_response_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    """The follower's own connection stays open, so no disconnect triggers a retry of the request."""
    monkeypatch.setattr(read_index, "_RESPONSE_TIMEOUT_S", 0.05)
    requests: list[Message] = []

    def send(leader_id: str, request: Message) -> bool:
        assert isinstance(request, RpcRequest)
        if requests:  # The response to the first request is lost.
            asyncio.get_running_loop().call_soon(rpc.handle_response, RpcResponse(request.id, OkReply(index=7)))
        requests.append(request)
        return True

    rpc = RpcClient(send)
    follower = cast(RaftCore, SimpleNamespace(is_leader=False, leader_id="a"))
    queue = read_index.ReadIndexQueue(follower, rpc, lambda: None)
    deadline_s = clock.monotonic_s() + 10
    in_flight_read, queued_read = queue.index(deadline_s), queue.index(deadline_s)
    assert (await in_flight_read, await queued_read) == (7, 7)
    assert len(rpc) == 0


def follower_queue() -> tuple[read_index.ReadIndexQueue, RpcClient, list[int]]:
    """Return a follower's queue, its RPC client, and a live list of the IDs of its requests."""
    ids: list[int] = []

    def send(_: str, request: Any) -> bool:
        ids.append(request.id)
        return True

    rpc, follower = RpcClient(send), cast(RaftCore, SimpleNamespace(is_leader=False, leader_id="a"))
    return read_index.ReadIndexQueue(follower, rpc, lambda: None), rpc, ids


def test_read_is_never_served_by_a_request_that_preceded_it() -> None:
    async def scenario() -> None:
        (queue, rpc, ids), deadline_s = follower_queue(), clock.monotonic_s() + 10
        first, second, abandoned = (queue.index(deadline_s) for _ in range(3))
        queue.resend()
        abandoned.cancel()
        third = queue.index(deadline_s)
        replies: list[OkReply | ErrorReply] = [OkReply(5), OkReply(6), ErrorReply("not_leader", ""), OkReply(7)]
        for position, reply in enumerate(replies):
            rpc.handle_response(RpcResponse(ids[position], reply))
            await asyncio.sleep(0.1)
        queue.resend()
        assert (first.result(), second.result(), third.result(), len(ids)) == (6, 6, 7, 4)

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))


def test_reads_fail_at_their_own_deadlines_while_requests_back_off() -> None:
    async def scenario() -> None:
        queue, _, ids = follower_queue()
        reads = [queue.index(clock.monotonic_s() + timeout_s) for timeout_s in (0.5, 0.7, 60)]
        await asyncio.sleep(0.8)
        assert [read.done() for read in reads] == [True, True, False]
        await asyncio.sleep(23)
        assert len(ids) == 6, "the timeouts are 1, 2, 4, 8 and 8 s"
        reads.append(queue.index(clock.monotonic_s() + 60))
        queue.index(clock.monotonic_s() + 60).cancel()
        queue.fail(Unavailable("stopping"))
        assert [type(read.exception()) for read in reads] == [TimeoutError, TimeoutError, Unavailable, Unavailable]

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))
