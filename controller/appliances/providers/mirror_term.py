"""Keep the standbys of a backup store in sync during one term of its primary (see `copy_set`).

A change to a file is *acknowledged* when the client gets the reply to its close, rename or removal.

Invariant: every member that is in sync has every acknowledged change on its disk.

1. The primary acknowledges a change only after each other member in sync has stored it, or after it has removed that
   member from the record. That write fails once its term has ended.
2. It adds a member only after comparing all files, and sends it every change from before that comparison starts.
3. Only a member in sync starts a term. It first stops following, and from then on follows only later terms. The old
   primary can therefore neither get its reply nor remove it, and so acknowledges nothing more.
4. A member accepts changes, deletions included, only from the primary of the term that it has just read.

No step depends on a clock.
"""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

import asyncssh

from controller.appliances.providers.base import LocalMember
from controller.appliances.providers.copy_set import record_in_sync, successor
from controller.appliances.providers.mirroring import MirrorSender
from controller.model.resources import CopySet
from discovery.wire.errors import Conflict, ServiceError

log = logging.getLogger(__name__)


class PrimaryTerm:
    """One term of a primary, and its streams to the standbys by member number."""

    def __init__(self, member: LocalMember, copies: CopySet) -> None:
        self.id = copies.term
        self.senders: dict[int, MirrorSender] = {}
        self._member = member
        self._listed = set(copies.in_sync)
        """Every member that the record may list as in sync, also after a write whose outcome is unknown."""
        self._lock = asyncio.Lock()
        self._has_ended = False

    def _current_members(self) -> set[int]:
        return {self._member.number, *(number for number, sender in self.senders.items() if sender.is_current)}

    def end(self) -> None:
        """Acknowledge nothing more."""
        self._has_ended = True
        for sender in self.senders.values():
            sender.close()

    async def serve_standby(
        self, number: int, reader: asyncssh.SSHReader[bytes], writer: asyncssh.SSHWriter[bytes]
    ) -> None:
        """Bring a standby in sync, and return when its stream ends. The standby retries after any failure."""
        if number in self.senders:
            self.senders[number].close()
        sender = self.senders[number] = MirrorSender(self._member.data_dir, reader, writer)
        async with asyncio.TaskGroup() as group:
            group.create_task(sender.read_replies(), name="replies")
            await sender.catch_up()
            try:
                if sender.is_current:
                    await self._record_members()
            except ServiceError as error:
                log.warning("failed to record that member %d is in sync: %s", number, error.message)
                sender.close()

    async def replicate(
        self, path: Path, *, source: Path | None = None, uploads: dict[MirrorSender, int] | None = None
    ) -> None:
        """Send a local change to the standbys, and then `confirm` it. `source` is the old path of a renamed file."""
        for sender in list(self.senders.values()):
            await sender.send_path(path, upload=(uploads or {}).get(sender, 0), source=source)
            if source:
                await sender.send_path(source)
        await self.confirm()

    async def confirm(self) -> None:
        """Remove the members that may have missed a change from the record. Raises `ServiceError`."""
        if self._has_ended or not self._listed <= self._current_members():
            await self._record_members()

    def successor(self) -> int | None:
        """Return the member to hand over to, if this one should no longer be the primary."""
        return successor(self._member, self._listed & self._current_members())

    async def _record_members(self) -> None:
        async with self._lock:
            if self._has_ended:
                raise Conflict("this member is no longer the primary")
            in_sync = self._current_members()
            self._listed |= in_sync
            await record_in_sync(self._member, self.id, in_sync)
            self._listed = in_sync
        log.info("members in sync: %s", sorted(in_sync))
        self._member.notifier.notify()
