"""A member's snapshots: those that it takes of its own state, sends to followers, and gets from the leader.

Writing and reading them happens in a thread, beside further turns; changes of the log happen between two turns. A
snapshot is always on disk before the log is shortened. `member.Member` is the caller.
"""

from __future__ import annotations

import asyncio
import errno
import logging
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar, TypeVarTuple

from discovery.raft.core import Core
from discovery.raft.fsm import Machine
from discovery.raft.membership import config as membership
from discovery.raft.progress import Progress
from discovery.raft.storage import snapshot
from discovery.raft.storage.disk import Disk
from discovery.raft.storage.frames import Damaged
from discovery.raft.transport.messages import Chunk, ChunkReply
from discovery.raft.transport.snapshot_transfer import Receiver, Sender
from discovery.store import codec
from discovery.store.operations import Image
from discovery.wire import clock

log = logging.getLogger(__name__)

RETRY_S = 60.0
T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")


@dataclass
class Limits:
    """How long the log may get, and how many entries a snapshot leaves for followers that are a little behind."""

    entries: int
    bytes: int
    keep_entries: int


class Snapshots:
    """All snapshots of one member; `place` is index and term of the newest."""

    def __init__(
        self,
        core: Core,
        machine: Machine,
        between_turns: Callable[[Callable[[], None]], None],
        directory: Path,
        disk: Disk,
        limits: Limits,
    ) -> None:
        self.limits = limits
        self.place = machine.place
        self.taking: asyncio.Task[None] | None = None
        self._core = core
        self._machine = machine
        self._between_turns = between_turns
        self._directory = directory
        self._disk = disk
        self._journal = core.journal
        self._installing: asyncio.Task[None] | None = None
        self._after_s = 0.0
        self._worker = ThreadPoolExecutor(1, "snapshots")
        self._sender, self._receiver = Sender(directory, disk), Receiver(directory, disk)

    def close(self) -> None:
        """Wait for what is being written or read, and delete what is incomplete."""
        self._worker.shutdown(cancel_futures=True)
        self._receiver.forget()

    async def _beside(self, act: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
        """Call `act` in this member's own thread, so that nothing is written once `close` has returned."""
        return await asyncio.get_running_loop().run_in_executor(self._worker, act, *arguments)

    # Its own

    def take_if_due(self, tasks: asyncio.TaskGroup) -> None:
        """Take a snapshot if the log is long; it is written beside further turns.

        Raises:
            OSError: the disk fails for another reason than being full.
        """
        if not self._is_due():
            return
        index = self._core.applied
        term, current = self._core.term_at(index), self._core.membership_at(index)
        meta = codec.Meta(membership.encode(current) if current else b"", self._machine.requests.image())
        image = self._machine.state.image()
        try:
            self._journal.rotate()
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            self._later(error)
            return
        self.taking = tasks.create_task(self._save(index, term, meta, image))

    def _is_due(self) -> bool:
        if (self.taking is not None and not self.taking.done()) or self._installing is not None:
            return False
        entries = self._core.applied - self.place[0]
        is_long = entries > self.limits.entries or self._journal.bytes_since_snapshot > self.limits.bytes
        return is_long and entries > 0 and clock.monotonic_s() >= self._after_s

    async def _save(self, index: int, term: int, meta: codec.Meta, image: Image) -> None:
        try:
            chunks = codec.encode_snapshot(meta, image)
            await self._beside(snapshot.save, self._directory, index, term, chunks, self._disk)
        except OSError as error:
            self._later(error)
            return
        if self.place[0] >= index:
            return
        self.place = (index, term)
        pinned = self._sender.lowest_index()
        behind = 0 if pinned is None else index - pinned
        self._journal.forget_to(index, keep=max(self.limits.keep_entries, behind))
        log.info("snapshot at log index %d, revision %d", index, image.revision)

    def _later(self, error: OSError) -> None:
        log.error("no snapshot could be written, the log is not shortened: %s", error)
        self._after_s = clock.monotonic_s() + RETRY_S

    # To followers

    def send(self) -> None:
        """Send the next chunk to every follower that waits for one.

        Raises:
            OSError: it cannot be read.
        """
        core = self._core
        for id in list(core.needs_snapshot):
            chunk = self._sender.next_chunk(id, core.term, self.place)
            if chunk is not None:
                core.post(id, chunk)

    def send_only_to(self, ids: set[str]) -> None:
        """End all other transfers."""
        self._sender.keep_only(ids)

    def confirmed(self, follower: Progress, reply: ChunkReply) -> None:
        """Note how much a follower has."""
        core = self._core
        core.see_term(reply.term, follower.id)
        follower.heard_s = clock.monotonic_s()
        if self._sender.confirmed(follower.id, reply):
            core.snapshot_confirmed(follower, reply.index)

    # From the leader

    def take_chunk(self, id: str, chunk: Chunk, tasks: asyncio.TaskGroup | None) -> None:
        """Store a chunk of the leader's snapshot; the whole is checked beside further turns. Raises `OSError`."""
        core = self._core
        core.see_term(chunk.term, id)
        if chunk.term < core.term or self._installing is not None or tasks is None:
            return
        if self._has(chunk.index, chunk.place_term):
            self._receiver.forget()
            core.outbox.append((id, ChunkReply(core.term, chunk.index, chunk.size)))
            return
        got = self._receiver.take(chunk)
        if got < chunk.size:
            core.outbox.append((id, ChunkReply(core.term, chunk.index, got)))
        else:
            self._installing = tasks.create_task(self._install(id, chunk.size))

    def _has(self, index: int, term: int) -> bool:
        """Return whether the log already has everything that is in a snapshot."""
        if index <= self._core.applied:
            return True
        first, last = self._journal.entries[0][1], self._journal.entries[-1][1]
        return first <= index <= last and self._core.term_at(index) == term

    async def _install(self, id: str, size: int) -> None:
        try:
            found = await self._beside(self._read)
            if self.taking is not None:
                await asyncio.wait([self.taking])
        except (Damaged, codec.Unreadable) as error:
            log.error("the snapshot from %s cannot be used: %s", id, error)
            self._receiver.forget()
            self._installing = None
            return
        self._between_turns(lambda: self._finish(id, size, found))

    def _read(self) -> Machine:
        return Machine(self._receiver.finish())

    def _finish(self, id: str, size: int, found: Machine) -> None:
        """Continue from the snapshot, unless the log has caught up meanwhile."""
        self._installing = None
        if self._has(*found.place):
            self._receiver.forget()
            return
        self._receiver.publish()
        self.place = found.place
        self._journal.restart(*found.place)
        self._core.installed(found.place[0], found.membership)
        self._machine.become(found)
        log.info("snapshot at log index %d from %s: revision %d", found.place[0], id, self._machine.state.revision)
        self._core.post(id, ChunkReply(self._core.term, found.place[0], size))
