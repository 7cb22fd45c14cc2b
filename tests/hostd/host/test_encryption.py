"""A node encrypts its job database and its store once its state format permits it, and rotates their key."""

from __future__ import annotations

import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from discovery.errors import KeyUnavailable
from discovery.keyring import KEY_FILE, Keyring
from discovery.raft import offline
from discovery.wire.errors import Invalid
from hostd.host.encryption import NodeEncryption
from hostd.jobs.store import JobRecord, JobStore
from hostd.node import state_format
from hostd.types.jobs import SecretFile
from tests.discovery.conftest import running_daemon
from tests.discovery.raft.support import put
from tests.hostd.jobs.support import make_record, reopen
from tests.hostd.stand_in import StandInNode
from tests.support.keyring import add_key, uses_key
from tests.support.secret_scan import find_secrets, read_files

SECRET = "planted-on-the-node"


def secret_record(index: int) -> JobRecord:
    return replace(make_record(f"job{index}", index), secrets=(SecretFile(path="a", content=f"{SECRET} " * 300),))


@pytest.fixture
async def database(stand_in: StandInNode) -> AsyncIterator[JobStore]:
    """A node's job database with secrets in one record and in free pages, and its store with another."""
    stand_in.configure(run_dir=stand_in.directory / "run", raft_address="127.0.0.1:4001")
    config = stand_in.config
    state_format.initialize(config.state_dir)
    config.discovery_socket.parent.mkdir(parents=True)
    store = JobStore(config.database)
    await store.open()
    await store._call_in_thread(lambda: store._connection().execute("PRAGMA secure_delete=OFF").fetchall())
    await store.save(map(secret_record, range(250)))
    await store.save(removed_ids=[f"job{index}" for index in range(1, 250)])
    async with running_daemon(config.discovery_state_dir, config.discovery_socket) as daemon:
        await daemon.member.propose(put("/key", SECRET.encode()))
        yield store
    await store.close()


async def test_plaintext_is_encrypted_and_the_old_key_goes_with_a_rotation(
    stand_in: StandInNode, database: JobStore
) -> None:
    state_dir, encryption = stand_in.config.state_dir, NodeEncryption(stand_in.config, database)
    assert len(find_secrets(read_files(state_dir), [SECRET])) == 3, "the database, its WAL and the store's WAL"

    await encryption.reconcile()
    await database.save([secret_record(1)])
    files, old_id = read_files(state_dir), database.keyring.current_id
    assert (find_secrets(files, [SECRET]), uses_key(files, old_id)) == ([], True)
    assert (state_dir / KEY_FILE).stat().st_mode & 0o077 == 0
    await encryption.reconcile()
    assert read_files(state_dir) == files, "an ordinary start rewrites nothing"

    await encryption.rotate()
    assert not uses_key(read_files(state_dir), old_id)
    interrupted_id = database.keyring.current_id
    add_key(database.keyring)
    await encryption.reconcile()
    assert not uses_key(read_files(state_dir), interrupted_id)
    assert await database.records() == [secret_record(0), secret_record(1)]


async def test_saved_snapshot_is_restored_on_another_machine_with_a_later_key_file(
    stand_in: StandInNode, database: JobStore, tmp_path: Path
) -> None:
    key_file, file = stand_in.config.state_dir / KEY_FILE, tmp_path / "snapshot"
    encryption = NodeEncryption(stand_in.config, database)
    await encryption.reconcile()
    assert str(key_file) in (await stand_in.hostd(f"discovery snapshot save {file}")).stderr
    assert find_secrets(read_files(file), [SECRET]) == []
    await encryption.rotate()

    stand_in.configure(state_dir=tmp_path / "other", run_dir=tmp_path / "stopped")
    refusal = await stand_in.hostd(f"discovery snapshot restore {file}")
    assert (refusal.status, "--key-file" in refusal.stderr) == (Invalid.exit_code, True)
    assert (await stand_in.hostd(f"discovery snapshot restore {file} --key-file {key_file}")).status == 0
    assert offline.load_store(tmp_path / "other/discovery")[0].state.key_count == 1


async def test_missing_key_stops_the_database_but_a_damaged_record_does_not(tmp_path: Path) -> None:
    add_key(Keyring(tmp_path / KEY_FILE))
    store = JobStore(tmp_path / "hostd.db")
    await store.open()
    await store.save(map(secret_record, range(2)))
    (tmp_path / KEY_FILE).rename(tmp_path / "saved")
    store = await reopen(store)
    with pytest.raises(KeyUnavailable, match=r"hostd\.db is encrypted with key .*keys is missing"):
        await store.records()
    await store.close()

    (tmp_path / "saved").rename(tmp_path / KEY_FILE)
    with closing(sqlite3.connect(store.path)) as connection, connection:
        connection.execute("UPDATE jobs SET record = substr(record, 1, 99) WHERE id = 'job1'")
    store = JobStore(store.path)
    await store.open()
    assert await store.records() == [secret_record(0)]
    await store.close()


async def test_deleted_key_file_is_reported_and_a_rotation_recovers_it(
    stand_in: StandInNode, database: JobStore
) -> None:
    key_file, encryption = stand_in.config.state_dir / KEY_FILE, NodeEncryption(stand_in.config, database)
    await encryption.check_key_file()
    await encryption.reconcile()
    old_keys = key_file.read_bytes()
    key_file.unlink()
    with pytest.raises(KeyUnavailable, match="hostd rotate"):
        await encryption.check_key_file()
    await encryption.rotate()
    await encryption.check_key_file()
    assert old_keys in key_file.read_bytes()
