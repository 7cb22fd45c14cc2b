"""Decide which member of a backup store is the primary, and which ones have all its data.

One record, the `CopySet`, names the primary, its *term* and the members that are *in sync*. It changes only by
compare-and-swap. A change to a file is *acknowledged* when the client gets the reply to its close, rename or removal.

Invariant: every member that is in sync has every acknowledged change on its disk.

1. The primary acknowledges a change only after each other member in sync has stored it, or after it has removed that
   member from the record. That write fails once its term has ended.
2. It adds a member only after comparing all files, and sends it every change from before that comparison starts.
3. Only a member in sync starts a term. It first stops following, and from then on follows only later terms. The old
   primary can therefore neither get its reply nor remove it, and so acknowledges nothing more.
4. A member accepts changes, deletions included, only from the primary of the term that it has just read.

No step depends on a clock. Heartbeats only decide when a takeover is worth trying. A member whose volume was emptied
lacks `COMPLETE_MARKER`, and does not act as if it were in sync. The controller makes the only exception, in
`controller.state.resources.backup_stores.salvaged`, once no member in sync exists any more.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import secrets
from collections.abc import Callable, Collection
from pathlib import Path

import asyncssh
from msgspec.structs import replace

from controller import tables
from controller.appliances import store_keys
from controller.appliances.providers.base import LocalMember
from controller.appliances.providers.mirroring import COMPLETE_MARKER, MirrorSender, mark_complete
from controller.model.resources import CopySet
from discovery.client import compare_revision
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import Conflict, ServiceError

log = logging.getLogger(__name__)
_WATCH_LAG_S = 2.0
"""How long to wait for the watch to show a record. A term that it does not show is given up at once."""


def with_in_sync(copies: CopySet, in_sync: Collection[int], members: Collection[int]) -> CopySet:
    """Return the record with exactly these members in sync. The others that ever were become outdated."""
    outdated = [number for number in (*copies.outdated, *copies.in_sync) if number in members and number not in in_sync]
    return replace(copies, in_sync=tuple(sorted(in_sync)), outdated=tuple(outdated))


def claimed(
    copies: CopySet | None, number: int, *, members: Collection[int], alive: Collection[int], is_complete: bool
) -> CopySet | None:
    """Return the record that member `number` should write, without a term, or `None` if it should follow.

    `alive` are the members with a heartbeat. A store has no record if it is new, or was created by release 0.3.0.
    """
    if copies is None:
        return CopySet(primary=number, in_sync=(number,)) if set(members) == {number} else None
    is_vacant = copies.primary not in alive and number in alive
    if number not in members or number not in copies.in_sync or not (copies.primary == number or is_vacant):
        return None
    others = tuple(other for other in copies.in_sync if other != number)
    if is_complete or not (others or copies.outdated):
        return replace(copies, primary=number, term="")
    return replace(copies, primary=min(others, default=0), term="", in_sync=others)


class CopyElection:
    """A member's view of the record and the heartbeats. Their changes notify `member.notifier`."""

    def __init__(self, member: LocalMember, supervisor: Supervisor) -> None:
        self._member = member
        self._name = f"{member.config.id}/copies"
        # The tables are narrowed to the keys that the job's grant covers.
        record = dataclasses.replace(tables.BACKUP_COPIES, prefix=tables.BACKUP_COPIES.key(self._name))
        heartbeats = dataclasses.replace(
            tables.MEMBER_REPORTS, prefix=store_keys.heartbeat_key(member.config.id), name_pattern="[0-9]{1,9}"
        )
        informers = Informers(member.store, supervisor)
        informers.watch_together(record, heartbeats)
        self._record, self._heartbeats = informers.of(record), informers.of(heartbeats)
        self._record.subscribe(self._on_change)
        self._heartbeats.subscribe(self._on_change)

    def _on_change(self, _: str) -> None:
        copies = self._record.last_known.get("")
        if copies and copies.primary == self._member.number:
            revision = self._record.revisions.get("", 0)
            self._member.primary_guards = [compare_revision(self._record.table.key(), revision)]
        self._member.notifier.notify()

    def _claimed(self, copies: CopySet | None) -> CopySet | None:
        return claimed(
            copies,
            self._member.number,
            members=self._member.config.members,
            alive=[int(name) for name in self._heartbeats.revisions],
            is_complete=(self._member.data_dir / COMPLETE_MARKER).exists(),
        )

    def can_claim(self) -> bool:
        """Return whether `claim` is worth calling again."""
        return self._claimed(self._record.last_known.get("")) is not None

    def is_current(self, copies: CopySet) -> bool:
        """Return whether the term of `copies` is the newest one that this member knows."""
        return self._record.last_known.get("", copies).term == copies.term

    async def claim(self) -> tuple[CopySet, bool]:
        """Start a term if this member may. Return the record, and whether it did. Raises `ServiceError`."""
        member, term = self._member, secrets.token_hex(16)

        def change(stored: CopySet | None) -> CopySet | None:
            if (new := self._claimed(stored)) is None:
                return stored
            return replace(new, term=term if new.primary == member.number else "", sequence=new.sequence + 1)

        await self._record.synced.wait()
        copies = await tables.BACKUP_COPIES.update(member.store, self._name, change)
        if copies is None:
            raise Conflict(f"the record {self._record.table.key()} is missing, so no copy is known to be current")
        if copies.term == term:
            await asyncio.to_thread(mark_complete, member.data_dir)
        await member.notifier.wait_until(lambda: self._record.last_known.get("") == copies, _WATCH_LAG_S)
        return copies, copies.term == term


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
        config = self._member.config
        candidates = (self._listed & self._current_members() & config.members.keys()) - set(config.leaving_members)
        return min(candidates, default=None) if self._member.number in config.leaving_members else None

    async def hand_over(self, number: int) -> None:
        """Let another member start the next term, if it is still in sync. Call `end` first."""
        await self._update(
            lambda copies: replace(copies, primary=number, term="") if number in copies.in_sync else copies
        )

    async def _record_members(self) -> None:
        async with self._lock:
            if self._has_ended:
                raise Conflict("this member is no longer the primary")
            in_sync = self._current_members()
            self._listed |= in_sync
            await self._update(lambda copies: with_in_sync(copies, in_sync, self._member.config.members))
            self._listed = in_sync
        log.info("members in sync: %s", sorted(in_sync))
        self._member.notifier.notify()

    async def _update(self, change: Callable[[CopySet], CopySet]) -> None:
        def apply(stored: CopySet | None) -> CopySet:
            if stored is None or stored.term != self.id:
                raise Conflict("this member is no longer the primary")
            return replace(change(stored), sequence=stored.sequence + 1)

        await tables.BACKUP_COPIES.update(self._member.store, f"{self._member.config.id}/copies", apply)
