"""Replicate Valkey, and fail over with a bounded loss. `copy_set` elects the primary.

Valkey replies before its replica has a write, so a crash can lose the last ones.

Invariant: a member that is in sync lacks at most `VALKEY_LOSS_MAX_S` seconds of acknowledged writes.

1. The primary's agent samples the replication offsets. A replica is *current* if it is connected, and has confirmed
   the offset that the primary had `LAG_MAX_S` ago. It confirms once a second, and syncs its AOF as the primary does.
2. While a member in sync is not current, the agent pauses all writes, until it has removed that member from the
   record. That write fails once its term has ended. A primary that is cut off or deposed therefore stays paused.
3. A term starts with only its primary in sync, so a member that is copying all data is never eligible. A replica is
   added once it is current and has reported that the copy is on its disk.
4. The term is the replicas' password. A replica cannot reconnect by itself to a server that has restarted, which
   might have lost its data.

A handover pauses writes until the successor has all of them, and so loses nothing.

Clients wait or lose their connection, but never get an error reply. Celery's worker exits on `READONLY` and on the
`NOREPLICAS` of `min-replicas-to-write`. That is why the agent pauses, and why only the primary has a TCP port.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import NoReturn

from controller.appliances.providers import copy_set
from controller.appliances.providers.base import URGENT_BACKOFF, LocalMember
from controller.appliances.providers.copy_set import COMPLETE_MARKER, CopyElection
from controller.appliances.providers.valkey_cli import AdminSession, ValkeyCli, parse_info
from controller.model.resources import CopySet
from discovery import clock
from discovery.kit.backoff import Backoff
from discovery.kit.supervisor import Supervisor, supervise
from hostd.types.limits import MIB
from hostd.types.network import INTERNAL_ROUTER_HOST

log = logging.getLogger(__name__)
REPLICA_USER = "replica"
SAMPLE_INTERVAL_S, LAG_MAX_S = 0.5, 2.5
"""The bound on the loss is the lag, two intervals and the time for the pause command."""
PRIMARY_WAIT_S = 60.0
"""How long a member that has just started waits for the primary. After a power cut, that one may have more writes."""
HANDOVER_TIMEOUT_S, HANDOVER_RETRY_DELAY_S = 3.0, 10.0
_PAUSE_MS = str(10 * 365 * 86400 * 1000)
_RETRY_BACKOFF = Backoff(min_s=0.25, max_s=2.0)
_REPLICA_PATTERN = re.compile(r"ip=member-(\d{1,9}),port=\d+,state=online,offset=(\d+),")


def replica_settings(number: int, server_memory_bytes: int) -> dict[str, object]:
    """Return the replication settings of a member's server."""
    return {
        "primaryuser": REPLICA_USER,
        "replica-announce-ip": f"member-{number}",  # Its address is hidden by NAT.
        "repl-ping-replica-period": 1,  # The offset then advances without writes, which reveals a silent replica.
        "repl-backlog-size": MIB,  # It counts toward `maxmemory`.
        "client-output-buffer-limit": f"replica {server_memory_bytes // 4} 0 0",
    }


def replica_offsets(info: Mapping[str, str]) -> dict[int, int]:
    """Return the offset that each connected member has confirmed, given the primary's INFO."""
    matches = (_REPLICA_PATTERN.match(value) for name, value in info.items() if name.startswith("slave"))
    return {int(match[1]): int(match[2]) for match in matches if match}


class OffsetHistory:
    """The recent offsets of a primary."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, int]] = deque()

    def required_offset(self, now_s: float, offset: int) -> int:
        """Add a sample. Return the newest offset that is at least `LAG_MAX_S` old, or else the oldest one."""
        self._samples.append((now_s, offset))
        while len(self._samples) > 1 and self._samples[1][0] <= now_s - LAG_MAX_S:
            self._samples.popleft()
        return self._samples[0][1]


class ValkeyTerm:
    """The primary's part in one term. Its changes notify `member.notifier`."""

    def __init__(self, member: LocalMember, admin: AdminSession, election: CopyElection, term: str) -> None:
        self._member, self._admin, self._election, self._term = member, admin, election, term
        self._listed: set[int] = set()
        """Every other member that the record may list as in sync, also after a write whose outcome is unknown."""
        self._recorded: set[int] | None = set()
        self._current: set[int] = set()
        self._is_handing_over = False
        self._is_paused: bool | None = False
        self._pause_lock = asyncio.Lock()

    def start(self, supervisor: Supervisor) -> None:
        """Start the tasks. The pause has its own, because a write to the store can take long."""
        supervisor.start("replica check", self._watch_replicas, backoff=_RETRY_BACKOFF)
        self._member.loop(supervisor, "write pause", self._apply_pause, URGENT_BACKOFF)
        self._member.loop(supervisor, "copy set", self._record_members, URGENT_BACKOFF)

    def successor(self) -> int | None:
        """Return the member to hand over to, if this one should no longer be the primary."""
        return copy_set.successor(self._member, (self._recorded or set()) & self._current)

    async def stop_writes_for(self, number: int) -> bool:
        """Pause writes until a member has all of them. Return whether it has, and otherwise resume them."""
        self._is_handing_over, deadline_s = True, clock.monotonic_s() + HANDOVER_TIMEOUT_S
        await self._apply_pause()
        while clock.monotonic_s() < deadline_s:
            info = parse_info(await self._admin.call("INFO", "replication"))
            if replica_offsets(info).get(number) == int(info["master_repl_offset"]):
                return True
            await asyncio.sleep(SAMPLE_INTERVAL_S / 10)
        self._is_handing_over = False
        await self._apply_pause()
        return False

    async def _watch_replicas(self) -> NoReturn:
        member, history = self._member, OffsetHistory()

        async def on_sample(info: dict[str, str]) -> bool:
            required = history.required_offset(clock.monotonic_s(), int(info["master_repl_offset"]))
            self._set_current({number for number, offset in replica_offsets(info).items() if offset >= required})
            return len(member.config.members) > 1

        while True:
            await member.notifier.wait_until(lambda: len(member.config.members) > 1, None)
            try:
                await ValkeyCli.for_admin(member).watch_info(on_sample, SAMPLE_INTERVAL_S)
            finally:
                self._set_current(set())

    def _set_current(self, numbers: set[int]) -> None:
        if numbers != self._current:
            self._current = numbers
            self._member.notifier.notify()

    async def _apply_pause(self) -> None:
        async with self._pause_lock:
            must_pause = self._is_handing_over or not self._listed <= self._current
            if must_pause != self._is_paused:
                self._is_paused = None
                await self._admin.call("CLIENT", *(("PAUSE", _PAUSE_MS, "WRITE") if must_pause else ("UNPAUSE",)))
                self._is_paused = must_pause

    async def _record_members(self) -> None:
        member = self._member
        in_sync = self._current & (self._listed | self._election.standbys()) & member.config.members.keys()
        if in_sync != self._recorded:
            self._listed, self._recorded = self._listed | in_sync, None
            await copy_set.record_in_sync(member, self._term, {member.number, *in_sync}, has_times=True)
            self._listed = self._recorded = in_sync
            log.info("replicas in sync: %s", sorted(in_sync))
            member.notifier.notify()


class ValkeyReplication:
    """Lead or follow, as the copy set says. `load_logins` admits the app, and the replicas of the given term."""

    def __init__(self, member: LocalMember, load_logins: Callable[[str], Awaitable[None]]) -> None:
        self._member = member
        self._admin = AdminSession(member)
        self._load_logins = load_logins
        self._is_resuming = member.resumed_server is not None
        self._may_be_open = False

    def start(self, supervisor: Supervisor) -> None:
        """Start the tasks. They leave the server as it is when they end, because its shutdown waits for its replica."""
        self._election = CopyElection(self._member, supervisor, starts_alone=True)
        self._election.awaits_primary = True
        supervisor.on_cancel(self._admin.close)
        supervisor.start("primary wait", self._end_primary_wait)
        supervisor.start("copies", self._take_part, backoff=_RETRY_BACKOFF)

    async def _end_primary_wait(self) -> None:
        await self._member.notifier.wait_until(lambda: self._member.role != "starting", PRIMARY_WAIT_S)
        self._election.awaits_primary = False
        self._member.notifier.notify()

    async def _take_part(self) -> NoReturn:
        if self._is_resuming:  # An idle primary keeps its term and its clients.
            copies, self._is_resuming, self._may_be_open = await self._election.own_term(), False, True
            if copies:
                await self._lead(copies)
        while True:
            await self._close()
            copies, is_primary = await self._election.claim()
            await (self._lead(copies) if is_primary else self._follow(copies))

    async def _close(self) -> None:
        """Stop serving. Paused clients are disconnected before the pause ends, so their writes are never run."""
        self._member.set_role("starting")
        if self._may_be_open:
            await self._admin.call("CONFIG", "SET", "port", "0")
            for user in ("default", REPLICA_USER):
                await self._admin.call("CLIENT", "KILL", "USER", user)
            await self._admin.call("CLIENT", "UNPAUSE")
            self._may_be_open = False

    async def _lead(self, copies: CopySet) -> None:
        member, election = self._member, self._election
        term, self._may_be_open = ValkeyTerm(member, self._admin, election, copies.term), True
        await self._admin.call("REPLICAOF", "NO", "ONE")
        await self._load_logins(copies.term)
        await self._admin.call("CONFIG", "SET", "port", str(member.ports[0]))
        member.set_role("primary")

        def has_ended() -> bool:
            return not election.is_current(copies)

        async with supervise(member.health) as supervisor:
            term.start(supervisor)
            while not has_ended():
                if (successor := term.successor()) is None:
                    await member.notifier.wait_until(lambda: has_ended() or term.successor() is not None, None)
                elif await term.stop_writes_for(successor):
                    log.info("handing over to member %d", successor)
                    await copy_set.hand_over(member, copies.term, successor)
                    return
                else:
                    log.warning("member %d did not catch up, so the handover is postponed", successor)
                    await member.notifier.wait_until(has_ended, HANDOVER_RETRY_DELAY_S)

    async def _follow(self, copies: CopySet) -> None:
        """Replicate the primary until its term ends, or this member can take over."""
        member, election = self._member, self._election
        member.is_promotable = (member.data_dir / COMPLETE_MARKER).exists()
        async with supervise(member.health) as supervisor:
            if copies.term:
                supervisor.start("replication", partial(self._replicate, copies.term), backoff=_RETRY_BACKOFF)
            await member.notifier.wait_until(lambda: not election.is_current(copies) or election.can_claim(), None)

    async def _replicate(self, term: str) -> None:
        member = self._member

        async def on_sample(info: dict[str, str]) -> bool:
            # After a full synchronization, the data is only in memory until the AOF has been rewritten.
            is_rewriting = "1" in (info["aof_rewrite_in_progress"], info["aof_rewrite_scheduled"])
            if info.get("master_link_status") != "up":
                member.set_role("starting")
            elif member.role != "standby" and not is_rewriting and info["aof_last_bgrewrite_status"] == "ok":
                await asyncio.to_thread(copy_set.mark_complete, member.data_dir)
                member.is_promotable = True
                member.set_role("standby")
            return True

        await self._admin.call("CONFIG", "SET", "primaryauth", term)
        await self._admin.call("REPLICAOF", INTERNAL_ROUTER_HOST, str(member.config.port))
        await ValkeyCli.for_admin(member).watch_info(on_sample, SAMPLE_INTERVAL_S)
