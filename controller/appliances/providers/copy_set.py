"""Elect the primary of a backup store or of Valkey, and record which members may replace it.

One record, the `CopySet`, names the primary, its *term* and the members that are *in sync*. It changes only by
compare-and-swap. Only the primary of the current term changes who is in sync, and only a member in sync starts a term.
`mirror_term` and `valkey_replication` define what such a member is sure to have.

Heartbeats only decide when a takeover is worth trying. A member whose volume was emptied lacks `COMPLETE_MARKER`, and
does not act as if it were in sync. The controller makes the only exceptions, once no member in sync exists any more:
`controller.state.resources.backup_stores.salvaged` and `controller.state.resources.observed.for_sole_member`.
"""

from __future__ import annotations

import asyncio
import dataclasses
import secrets
from collections.abc import Callable, Collection
from pathlib import Path

from msgspec import UNSET
from msgspec.structs import replace

from controller import tables
from controller.appliances import store_keys
from controller.appliances.providers.base import LocalMember
from controller.model.resources import CopySet
from discovery import clock
from discovery.client import compare_revision
from discovery.fsync import sync_path
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import Conflict

COMPLETE_MARKER = ".complete"
"""The file that tells a volume that has had all data from an empty or partly filled one."""
_WATCH_LAG_S = 2.0
"""How long to wait for the watch to show a record. A term that it does not show is given up at once."""


def mark_complete(root: Path) -> None:
    """Create `COMPLETE_MARKER` durably. Blocks."""
    (root / COMPLETE_MARKER).touch()
    sync_path(root)


def with_in_sync(copies: CopySet, in_sync: Collection[int], members: Collection[int]) -> CopySet:
    """Return the record with exactly these members in sync. The others that ever were become outdated."""
    outdated = [number for number in (*copies.outdated, *copies.in_sync) if number in members and number not in in_sync]
    return replace(copies, in_sync=tuple(sorted(in_sync)), outdated=tuple(outdated))


def with_outdated_times(copies: CopySet, now_at: float) -> CopySet:
    """Return the record with a time for each outdated member, which is `now_at` for the new ones."""
    times_at = {number: (copies.outdated_at or {}).get(number, now_at) for number in copies.outdated}
    return replace(copies, outdated_at=times_at or UNSET)


def claimed(
    copies: CopySet | None, number: int, *, members: Collection[int], alive: Collection[int], is_complete: bool
) -> CopySet | None:
    """Return the record that member `number` should write, without a term, or `None` if it should follow.

    `alive` are the members with a heartbeat. A server has no record until its sole member has started once.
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
    """A member's view of the record and the heartbeats. Their changes notify `member.notifier`.

    With `starts_alone`, each term of this member starts without other members in sync. While `awaits_primary` is set,
    it does not replace a primary that has no heartbeat.
    """

    def __init__(self, member: LocalMember, supervisor: Supervisor, *, starts_alone: bool = False) -> None:
        self.awaits_primary = False
        self._member = member
        self._starts_alone = starts_alone
        self._name = f"{member.config.id}/copies"
        # The tables are narrowed to the keys that the job's grant covers.
        record = dataclasses.replace(tables.COPY_SETS, prefix=tables.COPY_SETS.key(self._name))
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
        awaited = [copies.primary] if copies and self.awaits_primary else []
        return claimed(
            copies,
            self._member.number,
            members=self._member.config.members,
            alive=[*awaited, *map(int, self._heartbeats.revisions)],
            is_complete=(self._member.data_dir / COMPLETE_MARKER).exists(),
        )

    def standbys(self) -> set[int]:
        """Return the members that report themselves as standbys."""
        return {int(name) for name, report in self._heartbeats.readable.items() if report.role == "standby"}

    async def own_term(self) -> CopySet | None:
        """Return the record if this member has a term in which no other one is in sync."""
        await self._record.synced.wait()
        copies = self._record.last_known.get("")
        return copies if copies and copies.term and copies.in_sync == (self._member.number,) else None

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
            if self._starts_alone and new.primary == member.number:
                new = with_outdated_times(with_in_sync(new, [member.number], member.config.members), clock.now_s())
            return replace(new, term=term if new.primary == member.number else "", sequence=new.sequence + 1)

        await self._record.synced.wait()
        copies = await tables.COPY_SETS.update(member.store, self._name, change)
        if copies is None:
            raise Conflict(f"the record {self._record.table.key()} is missing, so no copy is known to be current")
        if copies.term == term:
            await asyncio.to_thread(mark_complete, member.data_dir)
        await member.notifier.wait_until(lambda: self._record.last_known.get("") == copies, _WATCH_LAG_S)
        return copies, copies.term == term


def successor(member: LocalMember, in_sync: Collection[int]) -> int | None:
    """Return the member to hand over to, if this one should no longer be the primary."""
    config = member.config
    candidates = (config.members.keys() & set(in_sync)) - set(config.leaving_members)
    return min(candidates, default=None) if member.number in config.leaving_members else None


async def hand_over(member: LocalMember, term: str, number: int) -> None:
    """Let another member start the next term, if it is still in sync. The caller must acknowledge nothing more."""
    await _update(
        member, term, lambda copies: replace(copies, primary=number, term="") if number in copies.in_sync else copies
    )


async def record_in_sync(member: LocalMember, term: str, in_sync: Collection[int], *, has_times: bool = False) -> None:
    """Replace the members that are in sync. Raises `Conflict` if the term has ended, or another `ServiceError`."""

    def change(copies: CopySet) -> CopySet:
        copies = with_in_sync(copies, in_sync, member.config.members)
        return with_outdated_times(copies, clock.now_s()) if has_times else copies

    await _update(member, term, change)


async def _update(member: LocalMember, term: str, change: Callable[[CopySet], CopySet]) -> None:
    def apply(stored: CopySet | None) -> CopySet:
        if stored is None or stored.term != term:
            raise Conflict("this member is no longer the primary")
        return replace(change(stored), sequence=stored.sequence + 1)

    await tables.COPY_SETS.update(member.store, f"{member.config.id}/copies", apply)
