"""The interface to the local copy of the store, which is either a Raft member or a proxy's mirror."""

from __future__ import annotations

from typing import Protocol

from discovery.raft.membership.config import MemberStatus
from discovery.raft.transport.messages import MembershipChange
from discovery.store.operations import Operation, Outcome, RangeRequest, RangeResult
from discovery.store.state import State


class Replica(Protocol):
    """A local copy of the store. `member.Member` documents the methods and their errors."""

    state: State
    member_id: str

    @property
    def term(self) -> int: ...
    @property
    def cluster_id(self) -> int: ...

    def status(self) -> MemberStatus: ...
    async def change_membership(self, change: MembershipChange, /) -> None: ...

    def disk_bytes(self) -> int: ...
    def check_ready(self) -> None: ...
    async def wait_ready(self) -> None: ...
    async def read(self, request: RangeRequest, /, *, serializable: bool = False) -> RangeResult: ...
    async def propose(self, operation: Operation, /) -> Outcome: ...
