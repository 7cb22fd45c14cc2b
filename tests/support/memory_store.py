"""A discovery daemon in the current event loop, with memory in place of Raft and the disk.

The state machine, the leases, the watches, the service registry and the HTTP API are the product's.
`tests/discovery/test_store_contract.py` runs the same tests against this daemon and the real process.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import cast

from starlette.types import Receive, Scope, Send

from discovery import clock
from discovery.daemon import Daemon
from discovery.keyring import NO_KEYS
from discovery.raft.fsm import StateMachine
from discovery.raft.member import Member
from discovery.raft.membership.config import DEFAULT_RAFT_TIMEOUTS, MemberStatus, Peer
from discovery.raft.proposals import COMMAND_MAX_BYTES
from discovery.raft.replica import Listeners
from discovery.store import codec
from discovery.store.operations import (
    INVALID_ARGUMENT,
    ApplyResult,
    Operation,
    RangeRequest,
    RangeResult,
    RequestRefused,
    StoreCommand,
)
from discovery.wire.http.server import Application, listen_unix
from tests.support.supervised import run_supervised


class MemoryMember:
    """The part of `Member` that a standalone daemon uses. It replays `log`, and appends each command to it."""

    member_id = "memory"
    cluster_id = 0
    term = 1
    is_leader = True
    keyring = NO_KEYS
    reencrypt = None
    timeouts = DEFAULT_RAFT_TIMEOUTS

    def __init__(self, log: list[bytes]) -> None:
        self._log = log
        self.core = SimpleNamespace(wal=SimpleNamespace(entries=log))
        self._machine = StateMachine(None)
        for index, payload in enumerate(log, 1):
            self._machine.apply(payload, index)
        self.state = self._machine.state
        self.on_applied = self._machine.on_applied
        self.on_reset = self._machine.on_reset
        self.on_grant = self._machine.on_grant
        self.on_leader = Listeners[MemberStatus]()

    def status(self) -> MemberStatus:
        return MemberStatus(
            is_leader=True,
            is_learner=False,
            term=self.term,
            last_index=len(self._log),
            applied_index=len(self._log),
            leader_id=self.member_id,
            leader_address="",
            members=[Peer(self.member_id, "", 0, True, True)],
        )

    async def read(self, request: RangeRequest, *, serializable: bool = False) -> RangeResult:
        return self.state.read(request)

    async def propose(self, operation: Operation, *, leader_term: int = 0) -> ApplyResult:
        index = len(self._log) + 1
        command = StoreCommand(
            id=index, time_ms=int(clock.now_s() * 1000), operation=operation, proposer_index=index - 1
        )
        payload = codec.encode_command(command)
        if len(payload) > COMMAND_MAX_BYTES:
            raise RequestRefused(INVALID_ARGUMENT, "request is too large")
        self._log.append(payload)
        _, outcome = self._machine.apply(payload, index)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def disk_bytes(self) -> int:
        return sum(map(len, self._log))

    # A sole member is always ready and has no followers.

    def check_ready(self) -> None: ...
    async def wait_ready(self) -> None: ...
    async def confirm_leadership(self) -> None: ...
    def set_lease_handler(self, request_type: type, handler: object) -> None: ...


class PausableApplication:
    """Holds each new request while `is_running` is clear."""

    def __init__(self, application: Application, is_running: asyncio.Event) -> None:
        self._application = application
        self._is_running = is_running
        self.headers, self.on_stop = application.headers, application.on_stop

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await self._is_running.wait()
        await self._application(scope, receive, send)


class MemoryDiscovery:
    """A daemon that serves where a node with the run directory `directory` has it. Its data survives a restart."""

    def __init__(self, directory: Path, tasks: asyncio.TaskGroup) -> None:
        self.directory = directory
        self._socket = directory / "discovery" / "discovery.sock"
        self.address = f"unix://{self._socket}"
        self._tasks = tasks
        self._log: list[bytes] = []
        self._task: asyncio.Task[None] | None = None
        self._is_running = asyncio.Event()

    async def start(self) -> None:
        self._socket.parent.mkdir(exist_ok=True)
        self._is_running.set()
        started = asyncio.Event()
        self._task = self._tasks.create_task(self._serve(started))
        await started.wait()

    async def stop(self) -> None:
        """Close the socket and every connection."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
            self._task = None

    def erase(self) -> None:
        """Lose all data. Call this while the daemon is stopped."""
        self._log.clear()

    def pause(self) -> None:
        """Accept requests without answering them, like a process that received SIGSTOP."""
        self._is_running.clear()

    def resume(self) -> None:
        self._is_running.set()

    async def _serve(self, started: asyncio.Event) -> None:
        member = MemoryMember(self._log)
        daemon = Daemon.from_member(cast(Member, member))
        member.on_leader.notify(member.status())
        application = PausableApplication(daemon.application(), self._is_running)
        async with listen_unix(cast(Application, application), self._socket):
            started.set()
            await run_supervised(daemon.start)


@asynccontextmanager
async def memory_discovery(directory: Path) -> AsyncIterator[MemoryDiscovery]:
    """Run a daemon with an empty store until the block ends."""
    async with asyncio.TaskGroup() as tasks:
        discovery = MemoryDiscovery(directory, tasks)
        await discovery.start()
        try:
            yield discovery
        finally:
            await discovery.stop()
