"""A member of the replicated store: the loop that connects the Raft core, the WAL and the transport.

Each iteration of the loop runs these steps:

    handle received messages → step the core (elect, commit, apply, append) → send new entries to the followers
    → sync the WAL → send acknowledgements → wait

This order guarantees that an acknowledged entry is durable. The leader syncs the entries of one iteration before the
next iteration can commit them. A follower acknowledges entries only after its own sync. Proposals and messages that
arrive during a sync share the next one (group commit).

Without a `RaftConfig` the member is *standalone* and opens no port.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from pathlib import Path

from discovery import clock
from discovery.keyring import Keyring
from discovery.raft.bootstrap import MembershipManager
from discovery.raft.core import LogConflict, RaftCore
from discovery.raft.fsm import StateMachine
from discovery.raft.membership import config as membership
from discovery.raft.membership.config import DEFAULT_RAFT_TIMEOUTS, Identity, MemberStatus, RaftConfig, RaftTimeouts
from discovery.raft.proposals import Proposals, not_leader
from discovery.raft.read_index import ReadIndexQueue
from discovery.raft.replica import Listeners
from discovery.raft.snapshotter import SnapshotLimits, Snapshotter
from discovery.raft.storage import snapshot, wal
from discovery.raft.storage.disk import DISK, DiskIO, lock_directory
from discovery.raft.storage.frames import CorruptFile
from discovery.raft.storage.wal import WriteAheadLog
from discovery.raft.timer import DeadlineTimer
from discovery.raft.transport.connections import MemberCredentials, PeerTransport, WriteBatch
from discovery.raft.transport.messages import (
    PROTOCOL_VERSION,
    ErrorReply,
    GetLeaseTtls,
    Join,
    LeaseTtls,
    MembershipChange,
    Message,
    OkReply,
    PeerHello,
    Probe,
    ProbeReply,
    Propose,
    ReadIndex,
    RenewLeases,
    RpcRequest,
    RpcResponse,
    RpcResult,
    SnapshotChunk,
    SnapshotChunkReply,
)
from discovery.raft.transport.rpc import RpcClient
from discovery.store.operations import ApplyResult, Operation, RangeRequest, RangeResult
from discovery.wire.errors import Conflict, NotLeader, ServiceError, Unavailable

log = logging.getLogger(__name__)

REQUEST_TIMEOUT_S = 8.0
"""How long a request waits for a quorum. This is below the clients' 10 s timeout, so that they receive the error."""
LOG_ENTRIES_MAX = 20_000
LOG_MAX_BYTES = 32 * 1024 * 1024
TRAILING_ENTRY_COUNT = 5_000
"""Number of entries retained in memory after a snapshot, for followers that lag slightly."""
REENCRYPTION_TIMEOUT_S = 60.0
_REENCRYPTION_POLL_S = 0.05
LeaseHandler = Callable[[list[int]], Awaitable[list[int]]]


class Member:
    """The local member of the store. Serves reads, accepts proposals and reports applied changes.

    Raises:
        CorruptFile: a file in `directory` is corrupt or missing.
        KeyUnavailable: the key file beside `directory` lacks a key that the files need.
        CodecError: the files were written by an incompatible version.
        Conflict: `directory` is in use or belongs to another member, or it belongs to a cluster and `cluster` is
            `None`.
    """

    def __init__(
        self,
        directory: Path,
        member_id: str,
        *,
        cluster: RaftConfig | None = None,
        disk: DiskIO = DISK,
        timeouts: RaftTimeouts = DEFAULT_RAFT_TIMEOUTS,
    ) -> None:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.member_id = member_id
        self.timeouts = timeouts
        self.keyring = Keyring.beside(directory)
        self._directory = directory
        self._disk = disk
        self._cluster = cluster
        self._inbox: list[tuple[str, PeerHello, Message]] = []
        self._hellos: dict[str, PeerHello] = {}
        self._deferred_callbacks: list[Callable[[], None]] = []
        self._lease_handlers: dict[type, LeaseHandler] = {}
        self.on_leader = Listeners[MemberStatus]()
        """Notified when the leader changes, and when this member becomes ready."""
        self.leader_change_count = 0
        self._applied_waiters: list[tuple[int, asyncio.Future[None]]] = []
        self._last_leader: tuple[int, str] = (0, "")
        self._last_membership: object = None
        self._applied_membership: object = None
        self._wakeup = asyncio.Event()
        self._timer = DeadlineTimer(self.wake)
        self._ready = asyncio.Event()
        self._failure: str = ""
        self.not_ready_reason = ""
        self._tasks: asyncio.TaskGroup | None = None
        with contextlib.ExitStack() as files:
            files.enter_context(lock_directory(directory))
            self._open(files, timeouts)
            self._files = files.pop_all()

    def _open(self, files: contextlib.ExitStack, timeouts: RaftTimeouts) -> None:
        """Load the snapshot and the WAL, and create the components that depend on them."""
        directory, disk, cluster = self._directory, self._disk, self._cluster
        state_machine = StateMachine(snapshot.load(directory, disk, self.keyring))
        has_log = wal.exists(directory, disk)
        if not has_log:
            self._check_missing_wal(state_machine)
        self.identity = Identity(self.member_id, 0)
        if cluster:
            self.identity = membership.load_identity(directory, self.member_id, disk, has_log=has_log)
        if not has_log:
            wal.clear(directory, disk)
        index, term = state_machine.position
        self._wal = WriteAheadLog(directory, snapshot_index=index, snapshot_term=term, disk=disk, keyring=self.keyring)
        files.callback(self._wal.close)
        self.core = RaftCore(
            self.member_id,
            self._wal,
            lambda payload, index: self.proposals.apply(payload, index),
            self.post,
            timeouts,
            applied_index=index,
            base_membership=state_machine.membership,
            incarnation=self.identity.incarnation,
        )
        if cluster is None and self.core.membership is not None:
            raise Conflict(f"{directory} belongs to a cluster", hint="set raft_address, initial_members and tls_*")
        self._transport: PeerTransport | None = None
        if cluster is not None:
            self._transport = PeerTransport(
                cluster.address, MemberCredentials(cluster.ca, cluster.certificate, cluster.key), self
            )
        self._batch = self._transport.batch if self._transport else WriteBatch()
        self.membership_manager = MembershipManager(self, cluster) if cluster else None
        self.state = state_machine.state
        self.on_applied = state_machine.on_applied
        self.on_reset = state_machine.on_reset
        self.on_grant = state_machine.on_grant
        self.rpc = RpcClient(self.post)
        self.proposals: Proposals = Proposals(self.core, state_machine, self.rpc, self.wake, directory, disk)
        self._reads = ReadIndexQueue(self.core, self.rpc, self.wake)
        limits = SnapshotLimits(LOG_ENTRIES_MAX, LOG_MAX_BYTES, TRAILING_ENTRY_COUNT)
        self.snapshotter = Snapshotter(self.core, state_machine, self.call_in_next_iteration, directory, disk, limits)
        files.callback(self.snapshotter.close)

    def _check_missing_wal(self, state_machine: StateMachine) -> None:
        """Check that a directory without a WAL is either new or can be recovered from other members.

        Raises:
            CorruptFile: the WAL was lost and there is no other member to recover it from.
        """
        directory, disk, index = self._directory, self._disk, state_machine.position[0]
        identity = membership.read_identity(directory, disk) if disk.exists(directory / "identity") else None
        was_in_cluster = state_machine.membership is not None or (identity is not None and bool(identity.cluster_id))
        if self._cluster is not None and (was_in_cluster or identity is not None):
            return
        if index or was_in_cluster or wal.ever_existed(directory, disk):
            snapshot_detail = f"only {snapshot.path_of(directory, index)} remains" if index else "there is no snapshot"
            raise CorruptFile(
                f"the log in {directory} is missing and {snapshot_detail}. To restore a snapshot, run"
                " `hostd discovery snapshot restore FILE --discard-current`. To start with an empty store, run"
                " `python -m discovery.raft.rebuild --force`."
            )

    # State

    @property
    def term(self) -> int:
        """Return the current Raft term."""
        return self.core.term

    @property
    def applied_index(self) -> int:
        """Return the index of the last applied entry."""
        return self.core.applied_index

    @property
    def is_leader(self) -> bool:
        """Return whether this member is the leader and is ready."""
        return self._ready.is_set() and self.core.is_leader and not self._failure

    @property
    def cluster_id(self) -> int:
        """Return the ID of the cluster that this member belongs to or is joining, or 0 if there is none."""
        current_membership = self.core.membership
        return current_membership.cluster_id if current_membership else self.identity.cluster_id

    def status(self) -> MemberStatus:
        """Return this member's view of the cluster."""
        core, current_membership = self.core, self.core.membership
        leader = current_membership.find(core.leader_id) if current_membership else None
        return MemberStatus(
            is_leader=self.is_leader,
            is_learner=not core.is_voter,
            term=core.term,
            last_index=core.last_index,
            applied_index=core.applied_index,
            leader_id="" if self._failure else core.leader_id,
            leader_address=leader.address if leader else "",
            members=list(current_membership.peers)
            if current_membership
            else [membership.Peer(self.member_id, "", 0, True, True)],
        )

    def disk_bytes(self) -> int:
        """Return the total size of the WAL and the snapshots."""
        total_bytes = 0
        for path in self._directory.iterdir():
            with contextlib.suppress(FileNotFoundError):  # a thread has renamed a new snapshot
                total_bytes += path.stat().st_size if path.is_file() else 0
        return total_bytes

    async def reencrypt(self) -> None:
        """Replace the files that lack the current key with a snapshot. Raises `Unavailable` or `OSError`."""
        deadline_s = clock.monotonic_s() + REENCRYPTION_TIMEOUT_S
        self.check_ready()
        while not self.snapshotter.advance_reencryption():
            if clock.monotonic_s() > deadline_s:
                raise Unavailable(
                    f"the files in {self._directory} were not encrypted within {REENCRYPTION_TIMEOUT_S:g} s",
                    hint="the store needs a quorum and free disk space; see `hostd doctor`",
                )
            self.wake()
            await asyncio.sleep(_REENCRYPTION_POLL_S)

    # Readiness

    def set_lease_handler(self, request_type: type[RenewLeases | GetLeaseTtls], handler: LeaseHandler) -> None:
        """Register the handler for a lease request that followers forward to the leader."""
        self._lease_handlers[request_type] = handler

    async def wait_ready(self) -> None:
        """Wait until a leader is known and this member has applied the log up to that leader's commit index."""
        await self._ready.wait()

    def check_ready(self) -> None:
        """Raise `Unavailable` unless this member is ready to serve requests."""
        if self._failure:
            raise Unavailable(self._failure, hint="see the discovery daemon's log")
        if not self._ready.is_set():
            raise Unavailable(self.not_ready_reason or "the store is starting", hint="try again in a moment")

    def _check_usable(self) -> None:
        """Raise `Unavailable` if this member has stopped, or is standalone and not ready yet."""
        if self._failure or self._cluster is None:
            self.check_ready()

    def _is_state_current(self) -> bool:
        """Return whether the local state is known to be current without contacting another member."""
        core = self.core
        return self._cluster is None or (
            core.is_sole_voter and core.is_membership_settled and core.applied_index >= core.commit_index
        )

    # Reads and writes

    async def read(
        self, request: RangeRequest, *, serializable: bool = False, timeout_s: float = REQUEST_TIMEOUT_S
    ) -> RangeResult:
        """Perform a linearizable read, or with `serializable` read the local state, which may be stale.

        Raises:
            RequestRefused: the revision is compacted or in the future.
            Unavailable: no quorum confirmed the read in time.
        """
        self._check_usable()
        if not serializable:
            await self.catch_up(timeout_s)
        return self.state.read(request)

    async def catch_up(self, timeout_s: float = REQUEST_TIMEOUT_S) -> None:
        """Wait until this member has applied every write that completed on any member before this call.

        Raises:
            Unavailable: no leader with a quorum was found in time.
        """
        self._check_usable()
        if self._is_state_current():
            return
        deadline_s = clock.monotonic_s() + timeout_s
        try:
            index = await self._reads.index(deadline_s)
            if self.core.applied_index < index:
                async with asyncio.timeout(deadline_s - clock.monotonic_s()):
                    await self.wait_applied(index)
        except TimeoutError as error:
            self._check_usable()
            raise Unavailable("timed out waiting for a leader with a quorum", hint="try again") from error

    async def wait_applied(self, index: int) -> None:
        """Wait until the log is applied up to an index."""
        self._check_usable()
        if self.core.applied_index >= index:
            return
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._applied_waiters.append((index, future))
        await future

    async def confirm_leadership(self, timeout_s: float = 5.0) -> None:
        """Wait until a quorum has confirmed this member as the leader and all earlier commits are applied.

        Raises:
            NotLeader: this member is not the leader.
            Unavailable: no quorum responded in time.
        """
        self._check_usable()
        if self._is_state_current():
            return
        confirmation: asyncio.Future[int | None] = asyncio.get_running_loop().create_future()
        self.core.request_read_index(lambda index: None if confirmation.done() else confirmation.set_result(index))
        self.wake()
        try:
            async with asyncio.timeout(timeout_s):
                index = await confirmation
                if index is None:
                    raise NotLeader("this member is no longer the leader", hint="try again")
                await self.wait_applied(index)
        except TimeoutError as error:
            raise Unavailable("timed out waiting for a quorum of store members", hint="try again") from error

    async def propose(
        self, operation: Operation, timeout_s: float = REQUEST_TIMEOUT_S, *, leader_term: int = 0
    ) -> ApplyResult:
        """Replicate an operation, and return its outcome once it is committed and applied on this member.

        If `leader_term` is not 0, the operation is submitted only while this member is the leader in that term.

        Raises:
            RequestRefused: the operation is invalid. Nothing was changed.
            Unavailable: no leader accepted the operation. Nothing was changed.
            DeadlineExceeded: the operation may or may not have been applied.
        """
        self._check_usable()
        return await self.proposals.propose(operation, timeout_s, leader_term)

    # Membership

    async def change_membership(self, change: MembershipChange, timeout_s: float = 10.0) -> None:
        """Change the membership, forwarding the request to the leader if necessary. Raises `ServiceError`."""
        if self.membership_manager is None:
            raise Conflict("this member is standalone", hint="start it with raft_address, initial_members and tls_*")
        await self.membership_manager.change(change, timeout_s)

    async def transfer_leadership(self, timeout_s: float = 2.0) -> None:
        """Transfer leadership to another voter if possible. Returns without an error after `timeout_s`."""
        core, is_leader = self.core, self.core.is_leader
        if not is_leader or core.is_sole_voter:
            return
        core.is_transferring_leadership = True
        try:
            async with asyncio.timeout(timeout_s):
                while core.is_leader:
                    if target := core.transfer_leadership():
                        log.info("transferring leadership to %s", target)
                    await asyncio.sleep(0.1)
                while not core.leader_id:
                    await asyncio.sleep(0.01)
        except TimeoutError:
            log.info("leadership transfer timed out")
        finally:
            core.is_transferring_leadership = False
            self.wake()

    # Running

    async def run(self) -> None:
        """Run the member until cancelled.

        Raises:
            OSError: a disk operation failed. The outcome of pending proposals is unknown.
            LogConflict: a member's disk has lost acknowledged entries.
            Conflict: this member has data that does not belong to the cluster.
            Unavailable: the Raft address cannot be bound.
        """
        try:
            async with asyncio.TaskGroup() as self._tasks:
                if self._transport is not None and self.membership_manager is not None:
                    self._update_peers()
                    self._tasks.create_task(self._transport.run())
                    self._tasks.create_task(self.membership_manager.run())
                while True:
                    await self._run_iteration(self._tasks)
        except* OSError as group:
            error = group.exceptions[0]
            self._failure = f"disk error: {error}"
            log.critical("stopping because the log cannot be written: %s", error)
            raise error from None
        except* (LogConflict, Conflict) as group:
            self._failure = str(group.exceptions[0])
            log.critical(
                "stopping: %s (run `python -m discovery.raft.rebuild` to recover this member from its peers)",
                self._failure,
            )
            raise group.exceptions[0] from None
        finally:
            self._on_stopped()

    def _on_stopped(self) -> None:
        self._failure = self._failure or "this member has stopped"
        self._ready.clear()
        self.snapshotter.retain_transfers(set())
        self.proposals.fail(self._failure)
        for _, future in self._applied_waiters:
            if not future.done():
                future.set_exception(Unavailable(self._failure))
        self._reads.fail(Unavailable(self._failure))

    def save_identity(self) -> None:
        """Persist this member's identity and announce it to the peers. Raises `OSError`."""
        membership.save_identity(self._directory, self.identity, self._disk)
        self._update_peers()

    def close(self) -> None:
        """Close the files. Call this only after `run` has ended."""
        self._files.close()

    async def _run_iteration(self, tasks: asyncio.TaskGroup) -> None:
        self._wakeup.clear()
        with self._batch:  # Send before the sync, so that the followers sync in parallel with the leader.
            callbacks, self._deferred_callbacks = self._deferred_callbacks, []
            for callback in callbacks:
                callback()
            inbox, self._inbox = self._inbox, []
            for id, hello, message in inbox:
                self._dispatch(id, hello, message)
            self.core.step()
            if self.core.is_leader:
                self.snapshotter.send()
            self._after_step()
        was_wal_dirty = self._wal.is_dirty
        if was_wal_dirty:
            await self._wal.sync()
        if self.core.outbox:
            self._send_acknowledgements()
        if was_wal_dirty and self.core.is_leader and self.core.is_sole_voter:
            return
        self.snapshotter.take_if_due(tasks)
        self._timer.set(self.core.next_step_s())
        await self._wakeup.wait()

    def _send_acknowledgements(self) -> None:
        outbox, self.core.outbox = self.core.outbox, []
        with self._batch:
            for id, message in outbox:
                self.post(id, message)

    def call_in_next_iteration(self, callback: Callable[[], None]) -> None:
        """Schedule `callback` for the start of the next iteration, when no WAL sync is in progress."""
        self._deferred_callbacks.append(callback)
        self._wakeup.set()

    def wake(self) -> None:
        """Start the next iteration now."""
        self._wakeup.set()

    def _after_step(self) -> None:
        """React to a new leader or membership, and wake the tasks that wait for an applied index."""
        core = self.core
        if core.proposals and not core.is_leader:
            core.proposals.clear()  # `_on_leader_changed` resubmits the proposals.
        if not self._ready.is_set() and core.leader_id and core.is_caught_up:
            self._ready.set()
            self.on_leader.notify(self.status())
        if (core.term, core.leader_id) != self._last_leader:
            self._on_leader_changed()
        if core.membership is not self._last_membership:
            self._last_membership = core.membership
            self._update_peers()
            if self.membership_manager is not None:
                self.membership_manager.wake()
        self._refuse_removed_members()
        if self._applied_waiters:
            waiters, self._applied_waiters = self._applied_waiters, []
            for index, future in waiters:
                if core.applied_index < index:
                    self._applied_waiters.append((index, future))
                elif not future.done():
                    future.set_result(None)

    def _refuse_removed_members(self) -> None:
        """Disconnect removed nodes. Wait until the removal is applied, because until then they can still be elected."""
        applied_membership = self.core.membership_at(self.core.applied_index)
        if (
            applied_membership is not self._applied_membership
            and applied_membership is not None
            and self._transport is not None
        ):
            self._applied_membership = applied_membership
            self._transport.refuse({peer.uuid for peer in applied_membership.removed_peers})

    def _on_leader_changed(self) -> None:
        core, previous_leader_id = self.core, self._last_leader[1]
        self._last_leader = (core.term, core.leader_id)
        if core.leader_id != previous_leader_id:
            self.leader_change_count += 1
            leader = "this member" if core.is_leader else core.leader_id
            summary = f"{leader} is the leader" if leader else "no leader"
            log.info(
                "%s: term %d, revision %d (%s)", summary, core.term, self.state.revision, core.leader_change_reason
            )
        self.proposals.resubmit_all()
        self._reads.resend()
        self.snapshotter.retain_transfers(core.ids_needing_snapshot)
        self.on_leader.notify(self.status())
        if self.membership_manager is not None:
            self.membership_manager.wake()

    # Messages

    def local_hello(self) -> PeerHello:
        """Return this member's `PeerHello`."""
        address, uuid = (self._cluster.address, self._cluster.uuid) if self._cluster else ("", "")
        return PeerHello(PROTOCOL_VERSION, self.cluster_id, self.identity.incarnation, address, uuid)

    def peer_connected(self, id: str, hello: PeerHello) -> None:
        """Handle a new connection to a peer."""
        self._hellos[id] = hello
        self._register_peer(id, hello)
        if id == self.core.leader_id:
            self.proposals.resubmit_all()
            self._reads.resend()
        self.wake()

    def _register_peer(self, id: str, hello: PeerHello) -> None:
        if hello.cluster_id == self.cluster_id != 0:
            self.core.on_peer_connected(id, hello.incarnation)

    def peer_disconnected(self, id: str) -> None:
        """Handle a lost connection to a peer. Messages sent to it may not have arrived."""
        self._hellos.pop(id, None)
        self.core.on_peer_disconnected(id)
        self.snapshotter.retain_transfers(self.core.ids_needing_snapshot)
        self.rpc.on_disconnected(id)

    def message_received(self, id: str, hello: PeerHello, message: Message) -> None:
        """Queue a message for the next iteration."""
        self._inbox.append((id, hello, message))
        self._wakeup.set()

    def post(self, id: str, message: Message) -> bool:
        """Queue a message for a peer. Return false if the peer is disconnected or its send buffer is full."""
        return self._transport is not None and self._transport.send(id, message)

    def _update_peers(self) -> None:
        if self._transport is None or self._cluster is None:
            return
        current_membership = self.core.membership
        addresses = (
            {peer.id: peer.address for peer in current_membership.peers}
            if current_membership
            else dict(self._cluster.initial_members)
        )
        addresses.pop(self.member_id, None)
        self._transport.set_peers(addresses)
        self._transport.resend_hello()
        for id, hello in self._hellos.items():
            self._register_peer(id, hello)

    def _dispatch(self, id: str, hello: PeerHello, message: Message) -> None:
        match message:
            case RpcRequest():
                self._handle_request(id, hello, message)
            case RpcResponse():
                self.rpc.handle_response(message)
            case _ if not hello.cluster_id or hello.cluster_id != self.cluster_id:
                log.debug("ignoring a message from %s, which is not in this cluster", id)
            case SnapshotChunk():
                self.snapshotter.handle_chunk(id, message, self._tasks)
            case SnapshotChunkReply():
                if progress := self.core.progress_of(id, hello.incarnation):
                    self.snapshotter.handle_chunk_reply(progress, message)
            case _:
                self.core.receive(id, hello.incarnation, message)  # type: ignore[arg-type]

    async def forward_to_leader(self, request: RenewLeases | GetLeaseTtls, timeout_s: float = 5.0) -> list[int]:
        """Forward a lease request to the leader, and return one TTL in seconds per lease. Raises `Unavailable`."""
        self.check_ready()
        leader = self.core.leader_id
        result = await self.rpc.call(leader, request, timeout_s) if leader else None
        if not isinstance(result, LeaseTtls):
            reason = result.message if isinstance(result, ErrorReply) else "no response"
            raise Unavailable(f"the lease request to the leader failed: {reason}", hint="try again in a moment")
        return result.values

    def _is_member(self, id: str, hello: PeerHello) -> bool:
        """Return whether a peer is authorized to read, write and renew leases through this member.

        Raft messages are exempt, because a lagging member must accept a leader that is not yet in its membership.
        """
        current_membership = self.core.membership
        return (
            current_membership is not None
            and hello.cluster_id in (0, current_membership.cluster_id)
            and current_membership.has_node(id, hello.uuid)
        )

    def _handle_request(self, id: str, hello: PeerHello, envelope: RpcRequest) -> None:
        def reply(result: RpcResult) -> None:
            self.post(id, RpcResponse(envelope.id, result))

        request = envelope.call
        if not isinstance(request, Probe) and not self._is_member(id, hello):
            reply(ErrorReply(Unavailable.code, f"{id} is not a member of the store of {self.member_id}"))
            return
        match request:
            case Propose():
                if refusal := self.proposals.accept_forwarded(request):
                    reply(refusal)
            case ReadIndex():
                self.core.request_read_index(
                    lambda index: reply(not_leader(self.core.leader_id) if index is None else OkReply(index))
                )
            case RenewLeases() | GetLeaseTtls():
                if self._tasks is not None:
                    self._tasks.create_task(self._handle_lease_request(request, reply))
            case Probe():
                current_membership = self.core.membership
                has_data = self.core.last_index > 1
                cluster_id, identity = current_membership.cluster_id if current_membership else 0, self.identity
                reply(ProbeReply(cluster_id, identity.incarnation, has_data, identity.lost_cluster_id))
            case Join() | MembershipChange():
                if self._tasks is not None and self.membership_manager is not None:
                    self._tasks.create_task(self.membership_manager.handle_request(id, hello.uuid, request, reply))

    async def _handle_lease_request(
        self, request: RenewLeases | GetLeaseTtls, reply: Callable[[RpcResult], None]
    ) -> None:
        handler = self._lease_handlers.get(type(request))
        try:
            if handler is None or not self.is_leader:
                raise NotLeader(not_leader(self.core.leader_id).message)
            reply(LeaseTtls(await handler(request.ids)))
        except ServiceError as error:
            reply(ErrorReply(error.code, error.message))
