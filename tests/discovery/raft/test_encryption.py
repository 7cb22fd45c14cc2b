"""The store's files are encrypted, a new key replaces the old one, and no fault on the way loses data."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest

from discovery.errors import DecryptionFailed, KeyUnavailable
from discovery.keyring import KEY_FILE, Keyring
from discovery.raft import offline
from discovery.raft.member import Member
from discovery.raft.storage import frames, snapshot
from discovery.raft.storage.disk import DISK, DiskIO
from discovery.raft.storage.frames import CorruptFile
from discovery.raft.storage.wal import WriteAheadLog
from discovery.raft.transport.messages import CHUNK_BYTES, SnapshotChunkReply
from discovery.raft.transport.snapshot_transfer import SnapshotReceiver, SnapshotSender
from tests.discovery.crash.disk.io_trace import _HEADER, read_trace
from tests.discovery.crash.disk.powercut import DiskModel
from tests.discovery.crash.disk.tracing_disk import TracingDisk
from tests.discovery.members import members
from tests.discovery.raft.support import assert_converged, put, read_value
from tests.support.keyring import add_key, uses_key
from tests.support.secret_scan import find_secrets, read_files

SECRET = b"planted-in-the-store"


@asynccontextmanager
async def running(directory: Path, disk: DiskIO = DISK) -> AsyncIterator[Member]:
    with closing(Member(directory, "test", disk=disk)) as member:
        async with asyncio.TaskGroup() as tasks:
            task = tasks.create_task(member.run())
            await member.wait_ready()
            yield member
            task.cancel()


async def test_power_cut_at_every_step_of_enabling_and_rotating_loses_nothing(tmp_path: Path) -> None:
    directory, trace, key_ids = tmp_path / "store", tmp_path / "trace", []
    async with running(directory, TracingDisk(trace)) as member:
        await member.propose(put("key", SECRET))
        assert find_secrets(read_files(directory), [SECRET])
        acknowledged_bytes = trace.stat().st_size
        for has_write in (True, False, True):  # Without a write, a snapshot replaces one of the same name.
            key_ids.append(add_key(member.keyring).current_id)
            if has_write:
                await member.propose(put("other", SECRET))
            await member.reencrypt()
            assert [id for id in key_ids if uses_key(read_files(directory), id)] == key_ids[-1:]
    cut_bytes = 0
    for *_, data in list(read_trace(trace)):
        cut_bytes += _HEADER.size + len(data)
        if cut_bytes < acknowledged_bytes:
            continue
        (tmp_path / "cut").write_bytes(trace.read_bytes()[:cut_bytes])
        model = DiskModel(directory)
        model.replay(tmp_path / "cut")
        model.cut_power(random.Random(cut_bytes))
        async with running(directory) as member:
            assert await read_value(member, "key") == SECRET
            await member.reencrypt()
        files = read_files(directory)
        assert not any(SECRET in content for content in files.values())
        assert [id for id in key_ids if uses_key(files, id)] == key_ids[-1:]


@pytest.mark.parametrize("has_snapshot", [False, True])
@pytest.mark.parametrize(
    ("content", "reason"), [(None, "is missing"), (b"ab" * 32, "does not have it"), (b"", "not a key file")]
)
async def test_missing_or_wrong_key_is_reported_and_changes_no_file(
    tmp_path: Path, content: bytes | None, reason: str, has_snapshot: bool
) -> None:
    directory, key_file = tmp_path / "store", tmp_path / KEY_FILE
    async with running(directory) as member:
        add_key(member.keyring)
        await member.propose(put("key", SECRET))  # the last record, where a torn tail would be
        if has_snapshot:
            await member.reencrypt()
    files, saved_file = read_files(directory), key_file.rename(tmp_path / "saved")
    if content is not None:
        key_file.write_bytes(content)
    with pytest.raises(KeyUnavailable, match=f"{key_file}.* {reason}"):
        Member(directory, "test")
    with pytest.raises(KeyUnavailable):
        offline.load_store(directory)
    assert read_files(directory) == files
    saved_file.replace(key_file)
    async with running(directory) as member:
        assert await read_value(member, "key") == SECRET


def test_old_entries_beyond_the_snapshot_need_another_snapshot(tmp_path: Path) -> None:
    with closing(WriteAheadLog(tmp_path, keyring=Keyring(tmp_path / "keys"))) as wal:
        for index in (1, 2, 3):
            wal.append(SECRET, index, 1)
        wal.sync_now()
        add_key(wal.keyring)
        assert wal.reencryption_index() == 0
        wal.rotate()
        wal.compact(2)
        assert wal.reencryption_index() == 3
        wal.compact(3)
        assert wal.reencryption_index() is None


async def test_cluster_rotates_under_writes_and_is_then_recovered_by_force(tmp_path: Path) -> None:
    old_id = add_key(Keyring(tmp_path / KEY_FILE)).current_id
    async with members(tmp_path) as cluster:
        leader = await cluster.wait_all_voting()
        add_key(leader.keyring)
        for member in cluster.live.values():
            member.keyring.reload()
        assert uses_key(read_files(tmp_path), old_id)
        rotation = asyncio.gather(*(member.reencrypt() for member in cluster.live.values()))
        while not rotation.done():
            await leader.propose(put("key", SECRET))
        await rotation
        await leader.propose(put("last", SECRET))
        await assert_converged(cluster)
    assert offline.force_new_cluster(leader._directory)["keys"] == 2
    offline.adopt_staged(leader._directory)
    assert offline.load_store(leader._directory)[0].state.key_count == 2
    assert not uses_key(read_files(tmp_path), old_id)
    assert find_secrets(read_files(tmp_path), [SECRET]) == []


@pytest.mark.parametrize("excess_bytes", [-1, 0, 1])
@pytest.mark.parametrize("encrypting", ["a", "b", "ab"])
def test_snapshot_is_sent_between_members_with_different_keys(
    tmp_path: Path, encrypting: str, excess_bytes: int
) -> None:
    keyrings = {name: Keyring(tmp_path / f"{name}.keys") for name in "ab"}
    for name, keyring in keyrings.items():
        (tmp_path / name).mkdir()
        if name in encrypting:
            add_key(keyring)
    framing_bytes = len(b"".join(snapshot.encode_file(5, 1, [b""])))
    content = SECRET.ljust(2 * CHUNK_BYTES - framing_bytes + excess_bytes)
    snapshot.save(tmp_path / "a", 5, 1, [content], keyring=keyrings["a"])
    sender = SnapshotSender(tmp_path / "a", DISK, keyrings["a"])
    receiver = SnapshotReceiver(tmp_path / "b", DISK, keyrings["b"])
    is_complete = False
    while not is_complete:
        chunk = sender.next_chunk("b", 1, (5, 1))
        assert chunk is not None
        is_complete = sender.acknowledge("b", SnapshotChunkReply(1, 5, receiver.write_chunk(chunk)))
        assert (SECRET in receiver.temp_path.read_bytes()) == ("b" not in encrypting)
    assert receiver.finish().chunks == [content]
    receiver.discard()


def test_damaged_snapshot_is_refused_and_does_not_stop_its_sender(tmp_path: Path) -> None:
    keyring, path = add_key(Keyring(tmp_path / "keys")), snapshot.path_of(tmp_path, 5)
    raw = b"".join(snapshot.encode_file(5, 1, [bytes(150_000)], keyring))
    first, second, third = (frames.encode(block.payload) for block in frames.decode_all(raw, "", may_be_torn=False))
    for body, error in ((first + second, CorruptFile), (second + first + third, DecryptionFailed)):
        path.write_bytes(raw[: frames.HEADER_BYTES] + body)
        with pytest.raises(error):
            snapshot.load_file(path, keyring=keyring)
    sender = SnapshotSender(tmp_path, DISK, keyring)
    assert sender.next_chunk("b", 1, (5, 1)) is None
    sender.cancel("b")
