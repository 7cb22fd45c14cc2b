"""A standalone member: durability, snapshots and failure handling."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import shutil
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from discovery.raft import proposals
from discovery.raft.core import ENTRY_MEMBERSHIP
from discovery.raft.member import Member
from discovery.raft.membership.config import Membership, Peer, RaftConfig, encode
from discovery.raft.snapshotter import SnapshotLimits
from discovery.raft.storage import snapshot
from discovery.raft.storage.disk import DiskIO
from discovery.raft.storage.frames import CorruptFile
from discovery.raft.storage.wal import WriteAheadLog
from discovery.raft.transport.messages import SnapshotChunk
from discovery.store import codec
from discovery.store.codec import CodecError
from discovery.store.operations import (
    ApplyResult,
    Compact,
    DeleteRequest,
    KeyEvent,
    LeaseGrant,
    PutRequest,
    RangeRequest,
    RequestRefused,
    TxnRequest,
)
from discovery.store.state import KeyValueState
from discovery.wire.errors import Conflict, DeadlineExceeded, Internal, ServiceError, Unavailable
from hostd.node.ca import CertificateAuthority
from tests.discovery.conftest import TIMEOUT_S, running_daemon
from tests.discovery.crash.corruption import FailingDisk
from tests.discovery.members import write_member_certificate
from tests.support.waiting import async_wait_until


def put(key: str, value: bytes = b"v") -> PutRequest:
    return PutRequest(key=key.encode(), value=value)


async def read_value(member: Member, key: str) -> bytes | None:
    records = (await member.read(RangeRequest(key=key.encode()))).records
    return records[0].value if records else None


async def test_acknowledged_writes_survive_a_restart(tmp_path: Path) -> None:
    async with running_daemon(tmp_path) as daemon:
        await asyncio.gather(*(daemon.member.propose(put(f"k{n}", b"%d" % n)) for n in range(200)))
        await daemon.member.propose(DeleteRequest(key=b"k7"))
        snapshot_before = daemon.member.state.snapshot()
    async with running_daemon(tmp_path) as daemon:
        assert daemon.member.state.snapshot() == snapshot_before
        assert await read_value(daemon.member, "k199") == b"199"
        assert daemon.member.term == 2


async def test_write_is_acknowledged_after_its_sync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced_data = bytearray()
    write = WriteAheadLog._write_durably

    def record_write(wal: WriteAheadLog, raw: bytes, offset_bytes: int, *, is_disk_full: bool = False) -> None:
        write(wal, raw, offset_bytes, is_disk_full=is_disk_full)
        synced_data.extend(raw)

    async with running_daemon(tmp_path) as daemon:
        monkeypatch.setattr(WriteAheadLog, "_write_durably", record_write)
        for number in range(30):
            key = f"key-{number}-end"
            await daemon.member.propose(put(key))
            assert key.encode() in synced_data


async def test_concurrent_proposals_share_syncs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_daemon(tmp_path) as daemon:
        sync_count = 0
        write = WriteAheadLog._write_durably

        def count_sync(wal: WriteAheadLog, raw: bytes, offset_bytes: int, *, is_disk_full: bool = False) -> None:
            nonlocal sync_count
            sync_count += 1
            write(wal, raw, offset_bytes, is_disk_full=is_disk_full)

        monkeypatch.setattr(WriteAheadLog, "_write_durably", count_sync)
        await asyncio.gather(*(daemon.member.propose(put(f"k{n}")) for n in range(500)))
        assert sync_count < 20


async def test_disk_error_stops_the_member_and_reports_an_unknown_outcome(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    member = Member(tmp_path, "test")

    def fail(wal: WriteAheadLog, raw: bytes, offset_bytes: int, *, is_disk_full: bool = False) -> None:
        raise OSError(5, "Input/output error")

    with pytest.RaisesGroup(OSError, flatten_subgroups=True):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(member.run())
            await member.wait_ready()
            monkeypatch.setattr(WriteAheadLog, "_write_durably", fail)
            with pytest.raises(DeadlineExceeded, match="disk error"):
                await member.propose(put("a"))
            with pytest.raises(Unavailable, match="disk error"):
                await member.propose(put("b"))
    member.close()


async def test_full_disk_refuses_writes_but_serves_reads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_daemon(tmp_path) as daemon:
        await daemon.member.propose(put("a"))
        monkeypatch.setattr(proposals, "DISK_RESERVE_BYTES", 2**62)
        daemon.member.proposals._disk_checked_s = 0.0
        with pytest.raises(Unavailable, match="full"):
            await daemon.member.propose(put("b"))
        assert await read_value(daemon.member, "a") == b"v"


async def test_refused_command_does_not_block_the_next_one(tmp_path: Path) -> None:
    async with running_daemon(tmp_path) as daemon:
        with pytest.raises(RequestRefused, match="lease not found"):
            await daemon.member.propose(PutRequest(key=b"a", lease=99))
        await daemon.member.propose(put("a"))


async def test_command_that_raises_does_not_block_the_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In unmodified pysyncobj, one such command blocks the state machine forever."""
    async with running_daemon(tmp_path) as daemon:
        with monkeypatch.context() as patch:
            patch.setattr(KeyValueState, "_grant", lambda *_: 1 // 0)
            with pytest.raises(Internal):
                await daemon.member.propose(LeaseGrant(id=1, ttl_s=1))
        await daemon.member.propose(put("a"))


async def test_command_that_raises_halfway_changes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_daemon(tmp_path) as daemon:
        member = daemon.member
        await member.propose(LeaseGrant(id=1, ttl_s=600))
        for key in (b"a", b"b"):
            await member.propose(PutRequest(key=key, value=b"old", lease=1))
        before = member.state.snapshot()
        monkeypatch.setattr(KeyValueState, "_add_tombstone", lambda *_: 1 // 0)
        with pytest.raises(Internal):
            await member.propose(TxnRequest(success=(put("a"), put("new"), DeleteRequest(key=b"b"))))
        assert member.state.snapshot() == before
        assert [member.state.value(key) for key in (b"a", b"b", b"new")] == [b"old", b"old", None]
        assert (member.state.key_count, member.state.lease_keys(1)) == (2, [b"a", b"b"])


async def test_failing_listener_does_not_affect_other_listeners(tmp_path: Path) -> None:
    async with running_daemon(tmp_path) as daemon:
        events: list[KeyEvent] = []

        def fail(_: list[KeyEvent]) -> None:
            raise ValueError

        daemon.member.on_applied(fail)
        daemon.member.on_applied(events.extend)
        await daemon.member.propose(put("a"))
        assert [event.record.key for event in events] == [b"a"]


@pytest.mark.parametrize("kind", [0, 2, 3])
async def test_entry_in_a_foreign_encoding_is_refused_or_skipped(tmp_path: Path, kind: int) -> None:
    """Only the store's own codec may read an entry, whatever its kind."""
    wal = WriteAheadLog(tmp_path)
    wal.append(b"\x01", 1, 0)
    wal.append(bytes((kind,)) + b"arbitrary bytes", 2, 1)
    wal.sync_now()
    wal.close()
    if kind == 2:
        with pytest.raises(CodecError):
            Member(tmp_path, "test")
    else:
        member = Member(tmp_path, "test")
        if kind == 0:
            with pytest.raises(CodecError):
                member.core.step()
        else:
            member.core.step()
            assert member.state.revision == 1
        member.close()


async def test_no_port_is_opened(tmp_path: Path) -> None:
    def listening_sockets() -> set[str]:
        lines = Path("/proc/self/net/tcp").read_text().splitlines()[1:]
        inodes = {line.split()[9] for line in lines if line.split()[3] == "0A"}
        open_files = _open_files()
        return {inode for inode in inodes if f"socket:[{inode}]" in open_files}

    sockets_before = listening_sockets()
    async with running_daemon(tmp_path):
        assert listening_sockets() == sockets_before


async def wait_for_snapshot(member: Member) -> None:
    """Write until a snapshot is triggered, and wait for it to finish."""
    async with asyncio.timeout(TIMEOUT_S):
        while member.snapshotter.save_task is None:
            await member.propose(put("filler"))
        await member.snapshotter.save_task


async def test_log_compaction_preserves_the_state(tmp_path: Path) -> None:
    async with running_daemon(tmp_path) as daemon:
        member = daemon.member
        member.snapshotter.limits = SnapshotLimits(50, 2**40, 0)
        for round in range(6):
            await asyncio.gather(*(member.propose(put(f"k{round}-{n}", b"%d" % n)) for n in range(100)))
            await wait_for_snapshot(member)
        assert len(member.core.wal.entries) < 400
        assert len(list(tmp_path.glob("snapshot-*"))) == 1
        assert len(list(tmp_path.glob("journal-*"))) <= 3
        snapshot_before = member.state.snapshot()
    async with running_daemon(tmp_path) as daemon:
        assert daemon.member.state.snapshot() == snapshot_before
        await daemon.member.propose(put("after"))
    async with running_daemon(tmp_path) as daemon:
        assert await read_value(daemon.member, "after") == b"v"


async def test_crash_between_snapshot_and_log_compaction_loses_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In this case unmodified pysyncobj discards all acknowledged writes after the snapshot."""
    monkeypatch.setattr(WriteAheadLog, "compact", lambda self, index, *, trailing_entry_count: None)
    async with running_daemon(tmp_path) as daemon:
        daemon.member.snapshotter.limits.log_entries_max = 20
        await asyncio.gather(*(daemon.member.propose(put(f"k{n}")) for n in range(50)))
        await wait_for_snapshot(daemon.member)
        await asyncio.gather(*(daemon.member.propose(put(f"later{n}")) for n in range(50)))
        snapshot_before = daemon.member.state.snapshot()
    monkeypatch.undo()
    assert list(tmp_path.glob("snapshot-*"))
    async with running_daemon(tmp_path) as daemon:
        assert daemon.member.state.snapshot() == snapshot_before


async def test_failed_snapshot_leaves_the_log_intact(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise OSError(28, "No space left on device")

    async with running_daemon(tmp_path) as daemon:
        with monkeypatch.context() as patch:
            patch.setattr(snapshot, "save", fail)
            daemon.member.snapshotter.limits.log_entries_max = 20
            await asyncio.gather(*(daemon.member.propose(put(f"k{n}")) for n in range(50)))
            await wait_for_snapshot(daemon.member)
        snapshot_before = daemon.member.state.snapshot()
    async with running_daemon(tmp_path) as daemon:
        assert daemon.member.state.snapshot() == snapshot_before


async def test_history_is_compacted_through_the_log(tmp_path: Path) -> None:
    async with running_daemon(tmp_path) as daemon:
        for n in range(10):
            await daemon.member.propose(put("a", b"%d" % n))
        await daemon.member.propose(Compact(revision=9))
    async with running_daemon(tmp_path) as daemon:
        assert daemon.member.state.compacted_revision == 9
        assert await read_value(daemon.member, "a") == b"9"


async def test_two_daemons_cannot_share_a_directory(tmp_path: Path) -> None:
    async with running_daemon(tmp_path):
        with pytest.raises(Conflict, match="in use"):
            Member(tmp_path, "other")


async def test_corrupt_log_prevents_startup(tmp_path: Path) -> None:
    async with running_daemon(tmp_path) as daemon:
        for n in range(5):
            await daemon.member.propose(put(f"k{n}"))
    path = next(tmp_path.glob("journal-*"))
    raw = bytearray(path.read_bytes())
    raw[raw.find(b"k1")] ^= 1
    path.write_bytes(raw)
    with pytest.raises(CorruptFile):
        Member(tmp_path, "test")


async def test_member_that_is_not_ready_raises_a_retryable_error(tmp_path: Path) -> None:
    member = Member(tmp_path, "test")
    with pytest.raises(Unavailable, match="starting") as caught:
        await member.propose(put("a"))
    assert isinstance(caught.value, ServiceError)
    assert caught.value.retry
    member.close()


async def test_idle_member_writes_nothing(tmp_path: Path) -> None:
    async with running_daemon(tmp_path) as daemon:
        outcome = await daemon.member.propose(put("a"))
        assert isinstance(outcome, ApplyResult)
        size_bytes = daemon.member.disk_bytes()
        await asyncio.sleep(2.2)
        assert daemon.member.disk_bytes() == size_bytes


def _open_files() -> list[str]:
    """Return the targets of this process's file descriptors."""
    targets = []
    for link in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            targets.append(str(link.readlink()))
    return targets


@pytest.mark.parametrize("fault", ["log", "snapshot", "identity", "wrong id", "certificate", "cluster", "disk"])
def test_failed_constructor_releases_its_resources(tmp_path: Path, fault: str) -> None:
    """A leaked lock or WAL would make a second attempt in the same process fail."""
    ca, bundle = write_member_certificate(CertificateAuthority.create(), tmp_path / "tls", "a")
    cluster = RaftConfig("127.0.0.1:1", {"a": "127.0.0.1:1", "b": "127.0.0.1:2"}, ca, bundle, bundle)
    directory = tmp_path / "a"
    Member(directory, "a", cluster=cluster).close()
    backup_dir = tmp_path / "healthy"
    shutil.copytree(directory, backup_dir)
    options: dict[str, Any] = {"cluster": cluster}
    if fault == "log":
        segment = next(directory.glob("journal-*"))
        segment.write_bytes(b"nonsense" + (backup_dir / segment.name).read_bytes())
    elif fault == "snapshot":
        snapshot.path_of(directory, 5).write_bytes(b"nonsense")
    elif fault == "identity":
        (directory / "identity").write_bytes(b"nonsense")
    elif fault == "certificate":
        bundle.write_bytes(b"nonsense")
    elif fault == "cluster":
        wal = WriteAheadLog(directory)
        wal.append(bytes((ENTRY_MEMBERSHIP,)) + encode(Membership(7, (Peer("a", "127.0.0.1:1", 1, True),))), 1, 1)
        wal.sync_now()
        wal.close()
        options = {}
    elif fault == "disk":
        options["disk"] = FailingDisk(1, errno.EIO, is_permanent=True)
    thread_count = threading.active_count()
    with pytest.raises((CorruptFile, Conflict, OSError)) as caught:
        Member(directory, "b" if fault == "wrong id" else "a", **options)
    assert caught.value is not None
    assert [name for name in _open_files() if name.startswith(str(directory))] == []
    assert threading.active_count() == thread_count
    shutil.rmtree(directory)
    backup_dir.rename(directory)
    bundle.write_bytes(write_member_certificate(CertificateAuthority.create(), tmp_path / "again", "a")[1].read_bytes())
    Member(directory, "a", cluster=cluster).close()


class SlowDisk(DiskIO):
    """A disk whose syncs can be blocked. `overlaps` records WAL operations that started during a sync."""

    def __init__(self) -> None:
        self._wal_fds: set[int] = set()
        self._is_syncing = False
        self.overlaps: list[str] = []
        self.released = threading.Event()
        self.released.set()
        self.blocked = threading.Event()

    def _record(self, operation: str) -> None:
        if self._is_syncing:
            self.overlaps.append(operation)

    def open(self, path: Path, flags: int) -> int:
        fd = super().open(path, flags)
        if path.name.startswith("journal-"):
            self._record(f"open {path.name}")
            self._wal_fds.add(fd)
        return fd

    def write(self, fd: int, raw: bytes | memoryview, offset: int) -> int:
        if fd in self._wal_fds:
            self._record("write")
        return super().write(fd, raw, offset)

    def fdatasync(self, fd: int) -> None:
        self._record("sync")
        self._is_syncing = True
        if not self.released.is_set():
            self.blocked.set()
            assert self.released.wait(TIMEOUT_S)
        time.sleep(0.005)
        super().fdatasync(fd)
        self._is_syncing = False


async def test_snapshot_is_not_installed_during_a_sync(tmp_path: Path) -> None:
    """On a slow disk the sync runs in a thread, and the WAL must not be reset while that thread uses it."""
    disk = SlowDisk()
    member = Member(tmp_path, "test", disk=disk)
    async with asyncio.timeout(TIMEOUT_S), asyncio.TaskGroup() as tasks:
        member_task = tasks.create_task(member.run())
        await member.wait_ready()
        for n in range(3):
            await member.propose(put(f"k{n}"))
        state_snapshot, index, term = member.state.snapshot(), member.applied_index + 1000, member.term
        raw = b"".join(
            snapshot.encode_file(index, term, codec.encode_snapshot(codec.SnapshotMeta(b"", []), state_snapshot))
        )

        disk.released.clear()
        write_task = tasks.create_task(_propose_ignoring_errors(member))
        await asyncio.to_thread(disk.blocked.wait, TIMEOUT_S)
        snapshot_loaded = asyncio.Event()

        def on_loaded(callback: Callable[[], None]) -> None:
            snapshot_loaded.set()
            member.call_in_next_iteration(callback)

        member.snapshotter._call_in_next_iteration = on_loaded
        member.snapshotter.handle_chunk("leader", SnapshotChunk(term, index, term, 0, len(raw), raw), tasks)
        await snapshot_loaded.wait()
        assert member.applied_index < index
        disk.released.set()
        await async_wait_until("the snapshot is installed", lambda: member.applied_index >= index)
        assert disk.overlaps == []
        member_task.cancel()
        await write_task
    member.close()
    member = Member(tmp_path, "test")
    assert (member.applied_index, member.state.snapshot()) == (index, state_snapshot)
    member.close()


async def _propose_ignoring_errors(member: Member) -> None:
    with contextlib.suppress(ServiceError):
        await member.propose(put("superseded"))


async def test_waiters_resume_at_their_index_and_fail_when_the_member_stops(tmp_path: Path) -> None:
    async with running_daemon(tmp_path) as daemon, asyncio.timeout(60):
        member = daemon.member
        await member.wait_applied(member.applied_index)
        waiters = [asyncio.ensure_future(member.wait_applied(member.applied_index + n)) for n in (1, 2, 1, 2)]
        await asyncio.sleep(0)
        for abandoned in waiters[2:]:
            abandoned.cancel()
        await member.propose(PutRequest(key=b"k"))
        await waiters[0]
    assert (member.is_leader, member.status().leader_id) == (False, "")
    for attempt in (waiters[1], member.wait_applied(0), member.catch_up(), member.confirm_leadership()):
        with pytest.raises(Unavailable, match="has stopped"):
            await asyncio.wait_for(attempt, 60)
