"""One member of the replicated store.

`core` decides who leads and what is committed; the member drives it, one turn after the other:

    messages that came → core (elections, commit, apply, append) → new entries to the followers
    → sync of the log → confirmations → wait

The order makes acknowledgements true: what a turn appends is synced before the next turn, which commits, applies and
answers it, and a follower confirms after its own sync. Whatever is proposed or arrives meanwhile shares the next sync.

Without a `Cluster` the member is alone and opens no port. The api, services, leases and DNS of this process are the
callers.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from pathlib import Path

from discovery.raft.core import Contradiction, Core
from discovery.raft.fsm import Machine
from discovery.raft.listeners import Listeners
from discovery.raft.membership import config as membership
from discovery.raft.membership.bootstrap import Forming
from discovery.raft.membership.config import TIMING, Cluster, Identity, MemberStatus, Timing
from discovery.raft.proposals import Proposals, not_leader
from discovery.raft.read_index import Reads
from discovery.raft.snapshotter import Limits, Snapshots
from discovery.raft.storage import snapshot, wal
from discovery.raft.storage.disk import DISK, Disk, locked
from discovery.raft.storage.frames import Damaged
from discovery.raft.storage.wal import Journal
from discovery.raft.timer import Alarm
from discovery.raft.transport.connections import Batch, Credentials, Peers
from discovery.raft.transport.messages import (
    VERSION,
    Answer,
    Ask,
    Change,
    Chunk,
    ChunkReply,
    Done,
    Hello,
    Join,
    KeepAlive,
    Message,
    Nature,
    Numbers,
    Probe,
    Propose,
    ReadIndex,
    Refusal,
    Reply,
    TimeToLive,
)
from discovery.raft.transport.rpc import Questions
from discovery.store.operations import Body, Outcome, RangeRequest, RangeResult
from discovery.wire import clock
from discovery.wire.errors import Conflict, NotLeader, ServiceError, Unavailable

log = logging.getLogger(__name__)

ANSWER_S = 8.0
"""How long reads and changes wait for a majority: clients wait 10 s, and are to hear what is wrong."""
COMPACT_ENTRIES = 20_000
COMPACT_BYTES = 32 * 1024 * 1024
KEEP_ENTRIES = 5_000
"""How many entries a snapshot leaves in memory, for followers that are a little behind."""
LeaderAnswer = Callable[[list[int]], Awaitable[list[int]]]


class Member:
    """The store in this process: read it, propose changes, listen to what is applied.

    Raises:
        Damaged: the files in `directory` are not what was written.
        Unreadable: they are of a version that this one cannot read.
        Conflict: another process has them open, or they belong to another member, or to a cluster (without `cluster`).
    """

    def __init__(
        self,
        directory: Path,
        member_id: str,
        *,
        cluster: Cluster | None = None,
        disk: Disk = DISK,
        timing: Timing = TIMING,
    ) -> None:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.member_id = member_id
        self._directory = directory
        self._disk = disk
        self._cluster = cluster
        self._inbox: list[tuple[str, Hello, Message]] = []
        self._hellos: dict[str, Hello] = {}
        self._between_turns: list[Callable[[], None]] = []
        self._answerers: dict[type, LeaderAnswer] = {}
        self.on_leader = Listeners[MemberStatus]()
        """Notified when the leader changes, and when this member becomes ready."""
        self.leader_changes = 0
        self._applied_waiters: list[tuple[int, asyncio.Future[None]]] = []
        self._seen_leader: tuple[int, str] = (0, "")
        self._seen_membership: object = None
        self._applied_membership: object = None
        self._wakeup = asyncio.Event()
        self._alarm = Alarm(self.wake)
        self._ready = asyncio.Event()
        self._failure: str = ""
        self.trouble = ""
        self._tasks: asyncio.TaskGroup | None = None
        with contextlib.ExitStack() as files:
            files.enter_context(locked(directory))
            self._open(files, timing)
            self._files = files.pop_all()

    def _open(self, files: contextlib.ExitStack, timing: Timing) -> None:
        """Read the files, and make the parts that depend on their contents."""
        directory, disk, cluster = self._directory, self._disk, self._cluster
        machine = Machine(snapshot.load(directory, disk))
        has_log = wal.is_there(directory, disk)
        if not has_log:
            self._check_others_know(machine)
        self.identity = Identity(self.member_id, 0)
        if cluster:
            self.identity = membership.load_identity(directory, self.member_id, disk, has_log=has_log)
        if not has_log:
            wal.clear(directory, disk)
        index, term = machine.place
        self._journal = Journal(directory, snapshot_index=index, snapshot_term=term, disk=disk)
        files.callback(self._journal.close)
        self.core = Core(
            self.member_id,
            self._journal,
            lambda payload, index: self.proposals.applied(payload, index),
            self.post,
            timing,
            applied_index=index,
            base=machine.membership,
            incarnation=self.identity.incarnation,
        )
        if cluster is None and self.core.membership is not None:
            raise Conflict(f"{directory} belongs to a cluster", hint="give raft_address, initial_members and tls_*")
        self._peers: Peers | None = None
        if cluster is not None:
            self._peers = Peers(cluster.address, Credentials(cluster.ca, cluster.certificate, cluster.key), self)
        self._batch = self._peers.batch if self._peers else Batch()
        self.forming = Forming(self, cluster) if cluster else None
        self.state, self.on_applied, self.on_reset, self.on_grant = (
            machine.state, machine.on_applied, machine.on_reset, machine.on_grant,
        )  # fmt: skip
        self.questions = Questions(self.post)
        self.proposals = Proposals(self.core, machine, self.questions, self.wake, directory, disk)
        self._reads = Reads(self.core, self.questions, self.wake)
        limits = Limits(COMPACT_ENTRIES, COMPACT_BYTES, KEEP_ENTRIES)
        self.snapshots = Snapshots(self.core, machine, self.between_turns, directory, disk, limits)
        files.callback(self.snapshots.close)

    def _check_others_know(self, machine: Machine) -> None:
        """Check that a directory without a log never had one, or that other members have what was in it.

        Raises:
            Damaged: nobody else has it.
        """
        directory, disk, index = self._directory, self._disk, machine.place[0]
        known = membership.read_identity(directory, disk) if disk.exists(directory / "identity") else None
        was_in_cluster = machine.membership is not None or (known is not None and bool(known.cluster_id))
        if self._cluster is not None and (was_in_cluster or known is not None):
            return
        if index or was_in_cluster or wal.was_there(directory, disk):
            found = f"only {snapshot.path_of(directory, index)} is" if index else "nothing is"
            raise Damaged(
                f"the log in {directory} is gone, {found} left: `hostd discovery snapshot restore FILE"
                " --discard-current` continues from a snapshot, `python -m discovery.raft.rebuild --even-alone` with an"
                " empty store"
            )

    # State

    @property
    def term(self) -> int:
        """Return Raft's current term."""
        return self.core.term

    @property
    def index(self) -> int:
        """Return the log index up to which the state is applied."""
        return self.core.applied

    @property
    def is_leader(self) -> bool:
        """Return whether this member leads and is ready."""
        return self._ready.is_set() and self.core.is_leader and not self._failure

    @property
    def cluster_id(self) -> int:
        """Return the number of the cluster that this member is in or wants to join (0: none)."""
        current = self.core.membership
        return current.cluster_id if current else self.identity.cluster_id

    def status(self) -> MemberStatus:
        """Return how this member sees the cluster."""
        core, current = self.core, self.core.membership
        leader = current.find(core.leader_id) if current else None
        return MemberStatus(
            is_leader=self.is_leader,
            is_learner=not core.is_voter,
            term=core.term,
            index=core.last_index,
            applied=core.applied,
            leader_id="" if self._failure else core.leader_id,
            leader_address=leader.address if leader else "",
            members=list(current.peers) if current else [membership.Peer(self.member_id, "", 0, True, True)],
        )

    def disk_bytes(self) -> int:
        """Return the size of the log and the snapshots."""
        return sum(path.stat().st_size for path in self._directory.iterdir() if path.is_file())

    # Readiness

    def answer_with(self, question: type[KeepAlive | TimeToLive], answer: LeaderAnswer) -> None:
        """Set who answers other members' questions about leases while this one leads."""
        self._answerers[question] = answer

    async def wait_ready(self) -> None:
        """Wait until this member can answer: the log is replayed, a leader known, and its commits are applied."""
        await self._ready.wait()

    def check_ready(self) -> None:
        """Check that this member can answer, by itself or by asking the leader. Raises `Unavailable`."""
        if self._failure:
            raise Unavailable(self._failure, hint="the daemon's log has the cause")
        if not self._ready.is_set():
            raise Unavailable(self.trouble or "the store is starting", hint="try again in a moment")

    def _check_usable(self) -> None:
        """Check that this member has not stopped; one that is alone has to be ready, too. Raises `Unavailable`."""
        if self._failure or self._cluster is None:
            self.check_ready()

    def _decides_alone(self) -> bool:
        """Return whether nobody has to be asked what the newest state is: this member has the only vote, and has it."""
        core = self.core
        return self._cluster is None or (
            core.is_sole_voter and core.is_membership_settled and core.applied >= core.commit
        )

    # Reading and changing

    async def read(
        self, request: RangeRequest, *, serializable: bool = False, timeout_s: float = ANSWER_S
    ) -> RangeResult:
        """Read the newest state, or with `serializable` the state that this member has.

        Raises:
            Refused: the revision is compacted, or still to come.
            Unavailable: no majority confirmed the newest state.
        """
        self._check_usable()
        if not serializable:
            await self.catch_up(timeout_s)
        return self.state.read(request)

    async def catch_up(self, timeout_s: float = ANSWER_S) -> None:
        """Wait until everything is applied here that any member answered before this call.

        Raises:
            Unavailable: no leader with a majority was found in time.
        """
        self._check_usable()
        if self._decides_alone():
            return
        due_s = clock.monotonic_s() + timeout_s
        try:
            index = await self._reads.index(due_s)
            if self.core.applied < index:
                async with asyncio.timeout(due_s - clock.monotonic_s()):
                    await self.wait_applied(index)
        except TimeoutError as error:
            self._check_usable()
            raise Unavailable("no majority of the members confirmed a leader in time", hint="try again") from error

    async def wait_applied(self, index: int) -> None:
        """Wait until the log is applied up to an index."""
        self._check_usable()
        if self.core.applied >= index:
            return
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._applied_waiters.append((index, future))
        await future

    async def confirm_leading(self, timeout_s: float = 5.0) -> None:
        """Wait until a majority has confirmed that this member leads, and everything committed before is applied.

        Raises:
            NotLeader, Unavailable: it does not lead, or no majority answers.
        """
        self._check_usable()
        if self._decides_alone():
            return
        confirmed: asyncio.Future[int | None] = asyncio.get_running_loop().create_future()
        self.core.ask_read_index(lambda index: None if confirmed.done() else confirmed.set_result(index))
        self.wake()
        try:
            async with asyncio.timeout(timeout_s):
                index = await confirmed
                if index is None:
                    raise NotLeader("this member does not lead any more", hint="try again")
                await self.wait_applied(index)
        except TimeoutError as error:
            raise Unavailable("no majority of the members answers", hint="try again") from error

    async def propose(self, body: Body, timeout_s: float = ANSWER_S, *, as_leader_in: int = 0) -> Outcome:
        """Put a change into the log; return its result once it is committed and applied here.

        With a term `as_leader_in`, the change is dropped unless this member leads in that term.

        Raises:
            Refused: the store refuses it; nothing was changed.
            Unavailable: no leader took it; nothing was changed.
            DeadlineExceeded: it may or may not be done.
        """
        self._check_usable()
        return await self.proposals.propose(body, timeout_s, as_leader_in)

    # Membership

    async def change(self, change: Change, timeout_s: float = 10.0) -> None:
        """Change the membership, here or at the leader. Raises `ServiceError`."""
        if self.forming is None:
            raise Conflict("this member is alone", hint="start it with raft_address, initial_members and tls_*")
        await self.forming.change(change, timeout_s)

    async def hand_over(self, timeout_s: float = 2.0) -> None:
        """Let another member lead, if one can: for an orderly stop."""
        core, is_leader = self.core, self.core.is_leader
        if not is_leader or core.is_sole_voter:
            return
        core.is_handing_over = True
        try:
            async with asyncio.timeout(timeout_s):
                while core.is_leader:
                    if chosen := core.hand_over():
                        log.info("handing over to %s", chosen)
                    await asyncio.sleep(0.1)
                while not core.leader_id:
                    await asyncio.sleep(0.01)
        except TimeoutError:
            log.info("no other member took over")
        finally:
            core.is_handing_over = False
            self.wake()

    # Running

    async def run(self) -> None:
        """Run the member until cancelled.

        Raises:
            OSError: the disk fails; the outcome of waiting proposals is unknown.
            Contradiction: some member's disk has lost acknowledged entries.
            Conflict: this member has data of another cluster.
            Unavailable: its address is taken.
        """
        try:
            async with asyncio.TaskGroup() as self._tasks:
                if self._peers is not None and self.forming is not None:
                    self._want_peers()
                    self._tasks.create_task(self._peers.run())
                    self._tasks.create_task(self.forming.run())
                while True:
                    await self._turn(self._tasks)
        except* OSError as group:
            error = group.exceptions[0]
            self._failure = f"the disk failed: {error}"
            log.critical("the log cannot be written, this member stops: %s", error)
            raise error from None
        except* (Contradiction, Conflict) as group:
            self._failure = str(group.exceptions[0])
            log.critical(
                "this member stops: %s (`python -m discovery.raft.rebuild` copies its peers)",
                self._failure,
            )
            raise group.exceptions[0] from None
        finally:
            self._stopped()

    def _stopped(self) -> None:
        self._failure = self._failure or "this member has stopped"
        self._ready.clear()
        self.snapshots.send_only_to(set())
        self.proposals.fail(self._failure)
        for _, future in self._applied_waiters:
            if not future.done():
                future.set_exception(Unavailable(self._failure))
        self._reads.fail(Unavailable(self._failure))

    def save_identity(self) -> None:
        """Store this member's identity, and send it to the others. Raises `OSError`."""
        membership.save_identity(self._directory, self.identity, self._disk)
        self._want_peers()

    def close(self) -> None:
        """Close the files; call after `run` has ended."""
        self._files.close()

    async def _turn(self, tasks: asyncio.TaskGroup) -> None:
        self._wakeup.clear()
        with self._batch:  # sent before the sync, so that the followers sync at the same time
            waiting, self._between_turns = self._between_turns, []
            for act in waiting:
                act()
            inbox, self._inbox = self._inbox, []
            for id, hello, message in inbox:
                self._take(id, hello, message)
            self.core.step()
            if self.core.is_leader:
                self.snapshots.send()
            self._settle()
        was_dirty = self._journal.is_dirty
        if was_dirty:
            await self._journal.sync()
        if self.core.outbox:
            self._send_confirmations()
        if was_dirty and self.core.is_leader and self.core.is_sole_voter:
            return
        self.snapshots.take_if_due(tasks)
        self._alarm.set(self.core.next_step_s())
        await self._wakeup.wait()

    def _send_confirmations(self) -> None:
        outbox, self.core.outbox = self.core.outbox, []
        with self._batch:
            for id, message in outbox:
                self.post(id, message)

    def between_turns(self, act: Callable[[], None]) -> None:
        """Call `act` before the next turn, when nothing else uses the log."""
        self._between_turns.append(act)
        self._wakeup.set()

    def wake(self) -> None:
        """Start the next turn now."""
        self._wakeup.set()

    def _settle(self) -> None:
        """After a step: note a new leader or membership, and wake whoever waits for an index."""
        core = self.core
        if core.proposals and not core.is_leader:
            core.proposals.clear()  # `_leader_changed` submits them again
        if not self._ready.is_set() and core.leader_id and core.is_caught_up:
            self._ready.set()
            self.on_leader.notify(self.status())
        if (core.term, core.leader_id) != self._seen_leader:
            self._leader_changed()
        if core.membership is not self._seen_membership:
            self._seen_membership = core.membership
            self._want_peers()
            if self.forming is not None:
                self.forming.wake()
        self._refuse_former_members()
        if self._applied_waiters:
            waiters, self._applied_waiters = self._applied_waiters, []
            for index, future in waiters:
                if core.applied < index:
                    self._applied_waiters.append((index, future))
                elif not future.done():
                    future.set_result(None)

    def _refuse_former_members(self) -> None:
        """Disconnect removed nodes once their removal is committed; until then one of them may still be elected."""
        applied = self.core.membership_at(self.core.applied)
        if applied is not self._applied_membership and applied is not None and self._peers is not None:
            self._applied_membership = applied
            self._peers.refuse({peer.uuid for peer in applied.former})

    def _leader_changed(self) -> None:
        core, before = self.core, self._seen_leader[1]
        self._seen_leader = (core.term, core.leader_id)
        if core.leader_id != before:
            self.leader_changes += 1
            who = "this member" if core.is_leader else core.leader_id
            log.info(
                "%s leads now: term %d, revision %d (%s)" if core.leader_id else "%s leads: term %d, revision %d (%s)",
                who or "nobody", core.term, self.state.revision, core.cause,
            )  # fmt: skip
        self.proposals.submit_again()
        self._reads.again()
        self.snapshots.send_only_to(core.needs_snapshot)
        self.on_leader.notify(self.status())
        if self.forming is not None:
            self.forming.wake()

    # Messages

    def own_hello(self) -> Hello:
        """Return this member's `Hello`."""
        address, uuid = (self._cluster.address, self._cluster.uuid) if self._cluster else ("", "")
        return Hello(VERSION, self.cluster_id, self.identity.incarnation, address, uuid)

    def peer_connected(self, id: str, hello: Hello) -> None:
        """Note that a member is connected."""
        self._hellos[id] = hello
        self._meet(id, hello)
        if id == self.core.leader_id:
            self.proposals.submit_again()
            self._reads.again()
        self.wake()

    def _meet(self, id: str, hello: Hello) -> None:
        if hello.cluster_id == self.cluster_id != 0:
            self.core.connected(id, hello.incarnation)

    def peer_disconnected(self, id: str) -> None:
        """Note that a member is not connected: what was sent may be lost."""
        self._hellos.pop(id, None)
        self.core.disconnected(id)
        self.snapshots.send_only_to(self.core.needs_snapshot)
        self.questions.lost(id)

    def peer_said(self, id: str, hello: Hello, message: Message) -> None:
        """Keep a message for the next turn."""
        self._inbox.append((id, hello, message))
        self._wakeup.set()

    def post(self, id: str, message: Message) -> bool:
        """Send a message; return whether it could be sent."""
        return self._peers is not None and self._peers.send(id, message)

    def _want_peers(self) -> None:
        if self._peers is None or self._cluster is None:
            return
        current = self.core.membership
        wanted = {peer.id: peer.address for peer in current.peers} if current else dict(self._cluster.initial)
        wanted.pop(self.member_id, None)
        self._peers.want(wanted)
        self._peers.greet_again()
        for id, hello in self._hellos.items():
            self._meet(id, hello)

    def _take(self, id: str, hello: Hello, message: Message) -> None:
        match message:
            case Ask():
                self._take_question(id, hello, message)
            case Reply():
                self.questions.replied(message)
            case _ if not hello.cluster_id or hello.cluster_id != self.cluster_id:
                log.debug("%s is of another cluster: ignored", id)
            case Chunk():
                self.snapshots.take_chunk(id, message, self._tasks)
            case ChunkReply():
                if other := self.core.counted(id, hello.incarnation):
                    self.snapshots.confirmed(other, message)
            case _:
                self.core.receive(id, hello.incarnation, message)  # type: ignore[arg-type]

    async def ask_leader(self, question: KeepAlive | TimeToLive, timeout_s: float = 5.0) -> list[int]:
        """Ask the leader about leases. Raises `Unavailable`."""
        self.check_ready()
        leader = self.core.leader_id
        answer = await self.questions.ask_for(leader, question, timeout_s) if leader else None
        if not isinstance(answer, Numbers):
            reason = answer.message if isinstance(answer, Refusal) else "no answer"
            raise Unavailable(f"the leader could not be asked: {reason}", hint="try again in a moment")
        return answer.values

    def _is_member(self, id: str, hello: Hello) -> bool:
        """Return whether a peer may read, write and renew leases here.

        Raft's own messages are not held to this: a member that lags must accept a leader that it has not heard of.
        """
        current = self.core.membership
        return current is not None and hello.cluster_id in (0, current.cluster_id) and current.has_node(id, hello.uuid)

    def _take_question(self, id: str, hello: Hello, ask: Ask) -> None:
        def reply(answer: Answer) -> None:
            self.post(id, Reply(ask.id, answer))

        question = ask.question
        if not isinstance(question, Probe) and not self._is_member(id, hello):
            reply(Refusal(Unavailable.code, f"{id} is not a member of the store of {self.member_id}"))
            return
        match question:
            case Propose():
                if refusal := self.proposals.take(question):
                    reply(refusal)
            case ReadIndex():
                self.core.ask_read_index(
                    lambda index: reply(not_leader(self.core.leader_id) if index is None else Done(index))
                )
            case KeepAlive() | TimeToLive():
                if self._tasks is not None:
                    self._tasks.create_task(self._answer_about_leases(question, reply))
            case Probe():
                current = self.core.membership
                has_data = self.core.last_index > 1
                cluster_id, own = current.cluster_id if current else 0, self.identity
                reply(Nature(cluster_id, own.incarnation, has_data, own.lost_cluster_id))
            case Join() | Change():
                if self._tasks is not None and self.forming is not None:
                    self._tasks.create_task(self.forming.answer(id, hello.uuid, question, reply))

    async def _answer_about_leases(self, question: KeepAlive | TimeToLive, reply: Callable[[Answer], None]) -> None:
        answer = self._answerers.get(type(question))
        try:
            if answer is None or not self.is_leader:
                raise NotLeader(f"{self.core.leader_id or 'nobody'} leads")
            reply(Numbers(await answer(question.ids)))
        except ServiceError as error:
            reply(Refusal(error.code, error.message))
