"""A failed proposal states correctly whether its change may have been applied."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from discovery.raft.fsm import StateMachine
from discovery.raft.proposals import Proposals
from discovery.raft.storage.disk import DISK
from discovery.raft.transport.messages import ErrorReply, RpcResponse
from discovery.raft.transport.rpc import RpcClient
from discovery.store.operations import PutRequest
from discovery.wire.errors import DeadlineExceeded, NotLeader, ServiceError, Unavailable
from tests.support.virtual_time import VirtualTimeLoop

REFUSAL = ErrorReply("unavailable", "the disk is full")


@pytest.mark.parametrize(
    ("replies", "error_class"),
    [
        ([], NotLeader),
        ([None], DeadlineExceeded),
        ([REFUSAL, REFUSAL], Unavailable),
        ([REFUSAL, None], DeadlineExceeded),
        ([ErrorReply("unavailable", "stopping", had_no_effect=False), REFUSAL], DeadlineExceeded),
    ],
)
def test_timeout_is_ambiguous_unless_the_leader_refused_every_attempt(
    tmp_path: Path, replies: list[ErrorReply | None], error_class: type
) -> None:
    """The leader answers each attempt with the next of `replies`, or not at all for `None`. Then it is unreachable."""
    remaining_replies = list(replies)

    def send(_: str, request: Any) -> bool:
        if not remaining_replies:
            return False
        if reply := remaining_replies.pop(0):
            asyncio.get_running_loop().call_soon(rpc.handle_response, RpcResponse(request.id, reply))
        return True

    follower: Any = SimpleNamespace(is_leader=False, leader_id="leader", applied_index=1)
    rpc = RpcClient(send)
    proposals = Proposals(follower, StateMachine(None), rpc, lambda: None, tmp_path, DISK)
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner, pytest.raises(ServiceError) as caught:
        runner.run(asyncio.wait_for(proposals.propose(PutRequest(key=b"k", value=b""), 5, 0), 6))
    assert (caught.type, remaining_replies, len(proposals), len(rpc)) == (error_class, [], 0, 0)
