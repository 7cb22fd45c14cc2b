"""A failed proposal states correctly whether its change may have been applied."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from discovery import clock
from discovery.raft.fsm import StateMachine
from discovery.raft.proposals import COMMAND_MAX_BYTES, DISK_RESERVE_BYTES, Proposals
from discovery.raft.storage.disk import DISK, DiskIO
from discovery.raft.transport.messages import ErrorReply, Propose, RpcResponse
from discovery.raft.transport.rpc import RpcClient
from discovery.store import codec
from discovery.store.operations import PutRequest, RequestRefused, StoreCommand
from discovery.wire.errors import DeadlineExceeded, NotLeader, ServiceError, Unavailable
from tests.discovery.raft.harness import CoreNode, FakeClock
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


PUT, OVERSIZED_PUT = PutRequest(key=b"k"), PutRequest(key=b"k", value=bytes(COMMAND_MAX_BYTES))


class SizedDisk(DiskIO):
    available_bytes = DISK_RESERVE_BYTES + 1

    def free_bytes(self, directory: Path) -> int:
        return self.available_bytes


class ProposingNode(CoreNode):
    def __post_init__(self) -> None:
        super().__post_init__()
        self.machine, self.disk, self.wakeup = StateMachine(None), SizedDisk(), asyncio.Event()
        rpc = RpcClient(lambda *_: False)
        self.proposals = Proposals(self.core, self.machine, rpc, self.wakeup.set, self.directory, self.disk)


@pytest.fixture
def leader(tmp_path: Path) -> Iterator[ProposingNode]:
    fake_clock = FakeClock()
    with clock.replaced(fake_clock, fake_clock):
        node = ProposingNode(tmp_path, "a", ["b", "c"], fake_clock)
        with closing(node.wal):
            node.become_leader()
            yield node


def forwarded(operation: PutRequest, entry_type: bytes = b"\x00") -> Propose:
    return Propose(entry_type + codec.encode_command(StoreCommand(id=1, time_ms=0, operation=operation)))


async def test_only_valid_commands_enter_the_log_and_only_on_the_leader(leader: ProposingNode) -> None:
    for request in (forwarded(PUT, b"\x02"), forwarded(OVERSIZED_PUT), Propose(b"\x00garbage")):
        assert leader.proposals.accept_forwarded(request) is not None
    with pytest.raises(RequestRefused):
        await leader.proposals.propose(OVERSIZED_PUT, 0, 0)
    assert leader.proposals.accept_forwarded(forwarded(PUT)) is None
    with pytest.raises(DeadlineExceeded):
        await leader.proposals.propose(PUT, 0, leader_term=9)
    leader.append("b", 2, (1, 0))
    with pytest.raises(DeadlineExceeded):
        await leader.proposals.propose(PUT, 0, leader_term=2)
    assert leader.proposals.accept_forwarded(forwarded(PUT)) == ErrorReply("not_leader", "the leader is b")
    assert (leader.core.proposals, leader.core.is_commit_urgent) == ([forwarded(PUT).command], True)


async def test_leader_refuses_writes_until_its_disk_has_space(leader: ProposingNode) -> None:
    (leader.directory / "reserve").unlink()
    for is_full in (True, False):
        leader.disk.available_bytes = DISK_RESERVE_BYTES + (-1 if is_full else 1)
        leader.clock.now_s += 1
        with pytest.raises(Unavailable) as caught:
            await leader.proposals.propose(PUT, 0, 0)
        assert caught.type is (Unavailable if is_full else DeadlineExceeded)
        assert bool(leader.proposals.accept_forwarded(forwarded(PUT))) == leader.core.is_low_on_disk == is_full
        assert (leader.directory / "reserve").exists() != is_full


async def test_proposal_that_a_snapshot_covers_is_reported_as_applied_and_not_resubmitted(
    leader: ProposingNode,
) -> None:
    outcomes = asyncio.gather(*(leader.proposals.propose(PUT, 5, 0) for _ in range(2)), return_exceptions=True)
    await asyncio.sleep(0)
    first, second = leader.core.proposals
    assert (leader.wakeup.is_set(), codec.decode_command(first[1:]).proposer_index) == (True, 1)
    source = StateMachine(None)
    source.apply(first[1:], 3)
    leader.machine.restore(source)
    leader.proposals.resubmit_all()
    leader.proposals.fail("stopping")
    for outcome, message in zip(await outcomes, ("was applied", "stopping"), strict=True):
        assert isinstance(outcome, DeadlineExceeded)
        assert message in outcome.message
    assert leader.core.proposals == [first, second, second]
