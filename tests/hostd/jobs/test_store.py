"""Durability of the job store, including corrupt files and full disks."""

from __future__ import annotations

import asyncio
import sqlite3
import threading
from pathlib import Path
from typing import Any

import pytest

from discovery.wire.errors import Unavailable
from hostd.errors import HostFull
from hostd.jobs.store import JobRecord, JobStore
from hostd.runtime.network.manager import NetworkState
from hostd.types.network import Port
from netns.syscalls import MS_REMOUNT, mount
from tests.hostd.jobs.support import make_record, reopen
from tests.support.disks import fill, mount_small_disk
from tests.support.waiting import async_wait_until


async def test_records_and_metadata_survive_reopening(tmp_path: Path) -> None:
    store = JobStore(tmp_path / "state" / "hostd.db")
    await store.open()
    state = NetworkState(netns_name="n", ip="100.100.0.2", host_ports=(55000,), ports=(Port(),))
    records = [
        make_record("b", 1),
        JobRecord(job=make_record("a").job, creation_index=2, network=state, first_job_id="b", is_stop_requested=True),
    ]
    await store.save(records, {"sequence": "7"})
    new_store = await reopen(store)
    assert await new_store.records() == records
    assert await new_store.get_metadata("sequence") == "7"
    assert await new_store.get_metadata("nothing", "default") == "default"
    await new_store.close()


async def test_save_replaces_and_removes_records(tmp_path: Path) -> None:
    store = JobStore(tmp_path / "hostd.db")
    await store.open()
    await store.save([make_record("a"), make_record("b", 2)])
    await store.save([JobRecord(job=make_record("a").job, creation_index=1, successor_id="c")], removed_ids=["b"])
    new_store = await reopen(store)
    assert [(record.job.spec.id, record.successor_id) for record in await new_store.records()] == [("a", "c")]
    await new_store.close()


async def test_undecodable_record_is_skipped(tmp_path: Path) -> None:
    store = JobStore(tmp_path / "hostd.db")
    await store.open()
    await store.save([make_record("good")])
    await store.close()
    with sqlite3.connect(store.path) as database:
        database.execute("INSERT INTO jobs VALUES ('odd', 2, x'c0')")
    database.close()
    new_store = JobStore(store.path)
    await new_store.open()
    assert [record.job.spec.id for record in await new_store.records()] == ["good"]
    await new_store.close()


@pytest.mark.parametrize("corruption", ["truncated", "zeroed", "zeroed after the schema"])
async def test_corrupt_file_is_quarantined(tmp_path: Path, corruption: str, caplog: pytest.LogCaptureFixture) -> None:
    path = tmp_path / "hostd.db"
    store = JobStore(path)
    await store.open()
    await store.save(metadata={"lease": "7"})
    await store.close()
    original_bytes = path.read_bytes()
    corrupt_bytes = (
        original_bytes[:6000]
        if corruption == "truncated"
        else original_bytes[: 0 if corruption == "zeroed" else 4096].ljust(len(original_bytes), b"\0")
    )
    path.write_bytes(corrupt_bytes)
    store = JobStore(path)
    await store.open()
    assert (await store.records(), await store.get_metadata("lease")) == ([], "")
    await store.save(metadata={"lease": "8"})
    await store.close()
    assert (tmp_path / "hostd.db.corrupt").read_bytes() == corrupt_bytes
    assert "is corrupt" in caplog.text


async def test_file_that_cannot_be_opened_is_not_quarantined(tmp_path: Path) -> None:
    path = tmp_path / "hostd.db"
    path.mkdir()
    store = JobStore(path)
    with pytest.raises(Unavailable, match=r"hostd\.db"):
        await store.open()
    await store.close()
    assert list(tmp_path.iterdir()) == [path]


async def test_only_root_can_read_the_file(tmp_path: Path) -> None:
    store = JobStore(tmp_path / "hostd.db")
    await store.open()
    assert store.path.stat().st_mode & 0o777 == 0o600
    await store.close()


@pytest.mark.needs_root
async def test_full_disk_rejects_new_jobs_and_defers_updates(tmp_path: Path) -> None:
    with mount_small_disk(tmp_path) as directory:
        await _check_reject_and_defer(directory)


async def _check_reject_and_defer(small_disk: Path) -> None:
    store = JobStore(small_disk / "hostd.db")
    await store.open()
    await store.save([make_record("old"), make_record("gone", 2)])
    filler_file = fill(small_disk)
    new_records = [make_record(f"new-{creation_index}", creation_index) for creation_index in range(3, 2000)]
    with pytest.raises(HostFull, match="disk"):
        await store.save(new_records)
    await store.save(
        [JobRecord(job=make_record("old").job, creation_index=1, successor_id="next")],
        removed_ids=["gone"],
        may_defer=True,
    )
    await store.save(metadata={"lease": "7"}, may_defer=True)
    filler_file.unlink()
    await async_wait_until("the deferred write is done", lambda: store.get_metadata("lease"))
    assert await store.get_metadata("lease") == "7"
    new_store = await reopen(store)
    assert (await new_store.records())[0].successor_id == "next"
    assert "gone" not in {record.job.spec.id for record in await new_store.records()}
    await new_store.close()


@pytest.mark.needs_root
async def test_store_opens_and_reads_on_a_full_disk(tmp_path: Path) -> None:
    with mount_small_disk(tmp_path) as directory:
        await _open_and_read(directory)


async def _open_and_read(small_disk: Path) -> None:
    store = JobStore(small_disk / "hostd.db")
    await store.open()
    await store.save([make_record("old")])
    await store.close()
    fill(small_disk)
    new_store = JobStore(store.path)
    await new_store.open()
    assert [record.job.spec.id for record in await new_store.records()] == ["old"]
    await new_store.save([JobRecord(job=make_record("old").job, creation_index=1, successor_id="next")], may_defer=True)
    await new_store.close()


async def test_saves_during_a_write_are_batched(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = JobStore(tmp_path / "hostd.db")
    await store.open()
    writes, unblocked, real_write = [], threading.Event(), store._write

    def blocking_write(rows: Any) -> None:
        writes.append(sorted(rows.jobs))
        assert unblocked.wait(30)
        real_write(rows)

    monkeypatch.setattr(store, "_write", blocking_write)
    first_save = store.save([make_record("a")])
    later_saves = [store.save([make_record(name, 2)]) for name in ("b", "c", "b")]
    removal = store.save(removed_ids=["c"])
    unblocked.set()
    await asyncio.gather(first_save, *later_saves, removal)
    assert writes in ([["a"], ["b", "c"]], [["a", "b", "c"]])
    assert {record.job.spec.id for record in await store.records()} == {"a", "b"}
    monkeypatch.undo()
    await store.close()


async def test_failing_save_does_not_fail_the_rest_of_its_batch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = JobStore(tmp_path / "hostd.db")
    await store.open()
    real_write = store._write

    def failing_write(rows: Any) -> None:
        if "bad" in rows.jobs:
            raise sqlite3.DatabaseError("malformed")
        real_write(rows)

    monkeypatch.setattr(store, "_write", failing_write)
    saves = [store.save([make_record(name)]) for name in ("a", "bad", "b")]
    results = await asyncio.gather(*saves, return_exceptions=True)
    assert results[0] is None
    assert results[2] is None
    assert isinstance(results[1], Unavailable)
    assert {record.job.spec.id for record in await store.records()} == {"a", "b"}
    monkeypatch.undo()
    await store.close()


async def test_wal_is_preallocated(tmp_path: Path) -> None:
    """A save that extends the file would have to wait for the file system's journal."""
    store = JobStore(tmp_path / "hostd.db")
    await store.open()
    wal_file = tmp_path / "hostd.db-wal"
    size_bytes = wal_file.stat().st_size
    for creation_index in range(40):
        await store.save([make_record(f"j{creation_index}", creation_index)], {"sequence": str(creation_index)})
    assert wal_file.stat().st_size == size_bytes
    await store.close()
    new_store = JobStore(tmp_path / "hostd.db")
    await new_store.open()
    assert len(await new_store.records()) == 40
    await new_store.close()


@pytest.mark.needs_root
@pytest.mark.parametrize("later_value", ["", "later"])
async def test_deferred_write_is_flushed_on_close_and_never_replaces_a_later_one(
    tmp_path: Path, later_value: str
) -> None:
    with mount_small_disk(tmp_path) as directory:
        store = JobStore(directory / "hostd.db")
        await store.open()
        await store.save(metadata={"padding": "x" * 2**20, "first": "kept", "key": "old"}, may_defer=True)
        await store.save(metadata={"key": "deferred"}, may_defer=True)
        assert await store.get_metadata("key") == ""
        mount(None, str(directory), None, MS_REMOUNT, "size=8m")
        if later_value:
            await store.save(metadata={"key": later_value})
        store = await reopen(store)
        values = [await store.get_metadata(name) for name in ("first", "key")]
        await store.close()
    assert values == ["kept", later_value or "deferred"]
