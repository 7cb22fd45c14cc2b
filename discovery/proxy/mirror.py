"""An agent's copy of the store: it follows every change of the members, serves reads, and passes changes on.

    snapshot at revision R → watch from R+1 → (break: another member, watch from the present revision)
                           → (that is compacted, or the cluster is another: snapshot again)

A watch has every change in order, so the copy is always the store as it was at one revision. Every `PROBE_S` a
linearizable read, which only a member in touch with the majority answers, says how far it is behind. A member that does
not answer, or whose watch lags behind its own reads, is left for the next one. While no member answers, the copy stays
and serves DNS, services, serializable reads and watches of known revisions. A new snapshot ends local watches, as a
compaction would, because the changes before it were not seen.

`Mirror` is to `api`, `services` and `dns` what `raft.member.Member` is; `agent` makes it.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import random

from discovery.etcd import replies
from discovery.etcd.replies import Header, Reply, WatchReply
from discovery.proxy import encode
from discovery.proxy.upstream import Upstream
from discovery.raft.compactor import BYTES_MAX, EVENTS_MAX
from discovery.raft.membership.config import MemberStatus
from discovery.raft.replica import Listeners
from discovery.raft.transport.messages import MembershipChange
from discovery.store.operations import (
    OUT_OF_RANGE,
    Compact,
    DeleteRequest,
    KeyEvent,
    KeyVersion,
    Operation,
    Outcome,
    PutRequest,
    RangeRequest,
    RangeResult,
    RequestRefused,
    StateSnapshot,
    TxnRequest,
)
from discovery.store.state import State
from discovery.wire.errors import Invalid, ServiceError, Unavailable

log = logging.getLogger(__name__)

PROBE_S = 5.0
LAG_S = 5.0
"""How long the copy may lag behind the same member's answers."""
PAGE_S = 30.0
PAGE_KEYS_FIRST, PAGE_KEYS_MAX, PAGE_BYTES = 100, 5000, 2 * 1024 * 1024
"""The number of keys in a page of a snapshot is chosen for about `PAGE_BYTES`, from the size of the page before."""
OWN_WRITES_S = 2.0
"""How long a write waits until the copy has it."""
RETRY_FIRST_S, RETRY_MAX_S = 0.1, 5.0
_EVERYTHING = b"\0"


class Lost(Exception):
    """The copy cannot be updated by a watch: a snapshot is needed."""


class Mirror:
    """The copy; `run` keeps it up to date."""

    def __init__(self, upstream: Upstream, name: str) -> None:
        self.state = State()
        self.member_id = name
        self.resyncs = 0
        self.failures = 0
        self._upstream = upstream
        self._head = Header()
        self.is_connected = False
        """Whether the copy follows a member now."""
        self._ready = asyncio.Event()
        self._moved = asyncio.Event()
        self.on_applied = Listeners[list[KeyEvent]]()
        """Notified of the changes of every revision."""
        self.on_reset = Listeners[int]()
        """Notified after a new snapshot, with the last revision before it."""

    @property
    def term(self) -> int:
        """Return the term in the members' last answer."""
        return self._head.raft_term

    @property
    def cluster_id(self) -> int:
        """Return the number of the members' cluster."""
        return self._head.cluster_id

    def status(self) -> MemberStatus:
        """Return the cluster as clients see it; the member that is followed stands for the unknown leader."""
        at = self.state.revision
        leads = self._upstream.address if self.is_connected else ""
        return MemberStatus(False, True, self.term, at, at, leads, leads)

    async def change_membership(self, change: MembershipChange) -> None:
        """Refuse: an agent changes no membership. Raises `Invalid`."""
        raise Invalid(f"an agent cannot {change.verb} members", hint="ask on the host of a member")

    def disk_bytes(self) -> int:
        """Return 0: the copy is only in memory."""
        return 0

    async def wait_ready(self) -> None:
        """Wait until there is a copy."""
        await self._ready.wait()

    def is_ready(self) -> bool:
        """Return whether there is a copy."""
        return self._ready.is_set()

    def check_ready(self) -> None:
        """Check that there is a copy to read.

        Raises:
            Unavailable: there is none yet.
        """
        if not self._ready.is_set():
            raise Unavailable("no member of the store has answered yet", hint="try again in a moment")

    async def read(self, request: RangeRequest, *, serializable: bool = False) -> RangeResult:
        """Read the newest state from the members, or with `serializable` the copy.

        Raises:
            Refused: the revision is compacted, or still to come.
            Unavailable: no member can answer.
        """
        if serializable:
            self.check_ready()
            return self.state.read(request)
        path, body = encode.request(request)
        answer = replies.decode(await self._upstream.ask(path, body, is_change=False), Reply)
        return encode.range_result(answer)

    async def propose(self, body: Operation) -> Outcome:
        """Have a member make a change; wait a moment until the copy has it. The outcome has no events.

        Raises:
            Refused: the store refuses it; nothing was changed.
            Unavailable: no member took it; nothing was changed.
            DeadlineExceeded: it may or may not be done.
        """
        assert isinstance(body, PutRequest | DeleteRequest | TxnRequest), "`agent` passes on all else as it is"
        path, asked = encode.request(body)
        answer = replies.decode(await self._upstream.ask(path, asked, is_change=True), Reply)
        revision = answer.header.revision
        await self.wait_revision(revision, OWN_WRITES_S)
        return Outcome(encode.result(body, answer), revision or self.state.revision, [])

    async def wait_revision(self, revision: int, timeout_s: float) -> bool:
        """Wait until the copy has a revision; return whether it has."""
        try:
            async with asyncio.timeout(timeout_s):
                while self.state.revision < revision:
                    await self._moved.wait()
        except TimeoutError:
            return False
        return True

    async def catch_up(self) -> None:
        """Wait until the copy has all that the members have now. Raises `Unavailable`: it does not get there."""
        if not await self.wait_revision(await self._probe(), LAG_S):
            raise Unavailable("the copy is behind the members", hint="try again in a moment")

    async def run(self) -> None:
        """Follow the members, until cancelled."""
        pause_s, is_lost = RETRY_FIRST_S, True
        while True:
            member = self._upstream.address
            try:
                if is_lost:
                    await self._resync()
                    is_lost = False
                await self._follow()
            except Lost as lost:
                log.warning("a new snapshot is needed: %s", lost)
                is_lost, pause_s = True, self._next_pause(pause_s)
            except (ServiceError, RequestRefused) as error:
                if self.is_connected or not self.failures:
                    log.warning("member %s cannot be followed: %s; trying the others", member, error)
                pause_s = self._next_pause(pause_s)
                self.failures += 1
                self._upstream.leave(member)
            self.is_connected = False
            await asyncio.sleep(pause_s * (0.5 + random.SystemRandom().random()))

    def _next_pause(self, pause_s: float) -> float:
        return RETRY_FIRST_S if self.is_connected else min(pause_s * 2, RETRY_MAX_S)

    # Following

    async def _follow(self) -> None:
        """Apply the changes of one member's watch until it breaks.

        Raises:
            Lost: a snapshot is needed.
            ServiceError: the member cannot be followed any more.
        """
        await self._probe()
        create = {"key": _EVERYTHING, "range_end": _EVERYTHING, "start_revision": self.state.revision + 1}
        body = {"create_request": create | {"progress_notify": True}}
        failure: Exception = Unavailable("its watch has ended")
        try:
            async with asyncio.timeout(None) as scope, asyncio.TaskGroup() as tasks:
                probing = tasks.create_task(self._keep_probing(scope))
                try:
                    async with self._upstream.stream("/v3/watch", body) as parts:
                        async for answer in replies.iter_watch_replies(parts):
                            self._take(answer)
                except (Lost, ServiceError) as error:
                    failure = error
                finally:
                    probing.cancel()
        except TimeoutError:
            failure = probing.result()
        raise failure

    def _take(self, answer: WatchReply) -> None:
        if answer.canceled and not answer.compact_revision:
            raise Unavailable(f"it refuses the watch: {answer.cancel_reason}")
        if answer.canceled:
            raise Lost(f"revision {self.state.revision + 1} is compacted, members have from {answer.compact_revision}")
        if answer.header.cluster_id != self._head.cluster_id:
            raise Lost("the members are of another cluster")
        self._head = answer.header
        if answer.created and not self.is_connected:
            log.info("following member %s from revision %d", self._upstream.address, self.state.revision)
            self.is_connected = True
        for _, group in itertools.groupby(answer.events, key=lambda event: event.kv.mod_revision):
            self._apply([encode.record_of(event.kv) for event in group])

    def _apply(self, records: list[KeyVersion]) -> None:
        if records[0].mod_revision <= self.state.revision:
            return  # a watch may begin with known changes
        try:
            events = self.state.apply_mirrored(records)
        except ValueError as error:
            raise Lost(str(error)) from error
        self._tell(events)
        if self.state.history_events > EVENTS_MAX or self.state.history_bytes > BYTES_MAX:
            self.state.apply(Compact(revision=self.state.compaction_revision(EVENTS_MAX // 2, BYTES_MAX // 2)))

    def _tell(self, events: list[KeyEvent]) -> None:
        self.on_applied.notify(events)
        moved, self._moved = self._moved, asyncio.Event()
        moved.set()

    async def _keep_probing(self, scope: asyncio.Timeout) -> Exception:
        """Wait until the member cannot answer or its watch does not keep up; then end `scope` and return the reason."""
        while True:
            await asyncio.sleep(PROBE_S)
            try:
                revision = await self._probe()
                if await self.wait_revision(revision, LAG_S):
                    continue
                reason: Exception = Unavailable(f"its watch is behind revision {revision}")
            except (Lost, ServiceError, RequestRefused) as error:
                reason = error
            scope.reschedule(asyncio.get_running_loop().time())
            return reason

    async def _probe(self) -> int:
        """Ask the member for the newest revision; it can answer only with a majority.

        Raises:
            Lost: it has another store, or an older state of it.
        """
        body = {"key": _EVERYTHING, "range_end": _EVERYTHING, "count_only": True}
        known = self.state.revision  # before asking: the watch may be ahead of the answer
        head = replies.decode(await self._upstream.ask_here("/v3/kv/range", body), Reply).header
        if head.cluster_id != self._head.cluster_id:
            raise Lost("the members are of another cluster")
        if head.revision < known:
            raise Lost(f"the members are at revision {head.revision}, the copy was at {known}")
        return head.revision

    # Snapshots

    async def _resync(self) -> None:
        """Copy everything as of one revision; from a member without a majority only if there is no copy yet."""
        await self._upstream.check_guarded()
        try:
            image, head = await self._snapshot(is_serializable=False)
        except Unavailable:
            if self._ready.is_set():
                raise
            image, head = await self._snapshot(is_serializable=True)
        before = self.state.revision
        self.state.replace_with(State.from_snapshot(image))
        self._head = head
        self.resyncs += 1
        self._ready.set()
        self.on_reset.notify(min(before, image.revision))
        self._tell([])
        log.info("copied %d keys at revision %d from %s", len(image.base), image.revision, self._upstream.address)

    async def _snapshot(self, *, is_serializable: bool) -> tuple[StateSnapshot, Header]:
        records: list[KeyVersion] = []
        head: Header | None = None
        key, limit = _EVERYTHING, PAGE_KEYS_FIRST
        while True:
            at = head.revision if head else 0
            path, body = encode.request(RangeRequest(key=key, range_end=_EVERYTHING, limit=limit, revision=at))
            try:
                body["serializable"] = is_serializable or head is not None
                raw = await self._upstream.ask_here(path, body, PAGE_S)
            except RequestRefused as refused:
                if refused.code != OUT_OF_RANGE:
                    raise
                raise Unavailable(f"the snapshot took too long: {refused.message}") from refused
            answer = replies.decode(raw, Reply)
            head = head or answer.header
            records += [encode.record_of(kv) for kv in answer.kvs]
            if not answer.more:
                # Deletions at the revision itself are not known, so it counts as compacted.
                return StateSnapshot(head.revision, head.revision + 1, [], records, []), head
            key = records[-1].key + b"\0"
            limit = min(max(limit * PAGE_BYTES // len(raw), 1), PAGE_KEYS_MAX, limit * 10)
