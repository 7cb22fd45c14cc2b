"""What the api, the services and DNS need of the store, whether this process is a member or an agent.

A member has the store in its own log (`member.Member`); an agent has a copy and asks members for the rest
(`follower.mirror.Mirror`).
"""

from __future__ import annotations

from typing import Protocol

from discovery.raft.membership.config import MemberStatus
from discovery.raft.transport.messages import Change
from discovery.store.operations import Body, Outcome, RangeRequest, RangeResult
from discovery.store.state import State


class Replica(Protocol):
    """The store as this process has it; see `member.Member` for what each raises."""

    state: State
    member_id: str

    @property
    def term(self) -> int: ...
    @property
    def cluster_id(self) -> int: ...

    def status(self) -> MemberStatus: ...
    async def change(self, change: Change, /) -> None: ...

    def disk_bytes(self) -> int: ...
    def check_ready(self) -> None: ...
    async def wait_ready(self) -> None: ...
    async def read(self, request: RangeRequest, /, *, serializable: bool = False) -> RangeResult: ...
    async def propose(self, body: Body, /) -> Outcome: ...
