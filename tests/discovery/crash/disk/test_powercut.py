"""A simulated power cut keeps synced data, loses some unsynced data, and exposes missing syncs."""

from __future__ import annotations

import os
import random
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.discovery.crash.disk.powercut import DiskModel
from tests.discovery.crash.disk.tracing_disk import TracingDisk

CREATE_FLAGS = os.O_WRONLY | os.O_CREAT


class Rig:
    """A state directory with its trace and disk model."""

    def __init__(self, work_dir: Path) -> None:
        self.directory = work_dir / "state"
        self.directory.mkdir()
        self.trace = work_dir / "trace"
        self.disk_model = DiskModel(self.directory)
        self.disk = TracingDisk(self.trace)

    def write(self, name: str, raw: bytes, offset: int = 0, *, is_synced: bool = True) -> None:
        fd = self.disk.open(self.directory / name, CREATE_FLAGS)
        self.disk.write_all(fd, raw, offset)
        if is_synced:
            self.disk.fdatasync(fd)
        self.disk.close(fd)

    def cut(self, seed: int) -> dict[str, bytes]:
        self.disk_model.replay(self.trace)
        self.disk_model.cut(random.Random(seed))
        return self.contents()

    def contents(self) -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in self.directory.iterdir()}


def contents_after_cuts(work_dir: Path, work: Callable[[Rig], None], count: int = 60) -> list[dict[str, bytes]]:
    """Run `work` and cut the power once for each seed. Return the resulting directory contents."""
    results = []
    for seed in range(count):
        (work_dir / str(seed)).mkdir()
        rig = Rig(work_dir / str(seed))
        work(rig)
        results.append(rig.cut(seed))
    return results


def test_synced_data_survives(tmp_path: Path) -> None:
    def work(rig: Rig) -> None:
        rig.write("a", b"x" * 3000)
        rig.disk.sync_directory(rig.directory)

    assert all(files == {"a": b"x" * 3000} for files in contents_after_cuts(tmp_path, work))


def test_unsynced_write_is_kept_lost_or_torn_at_a_sector(tmp_path: Path) -> None:
    def work(rig: Rig) -> None:
        rig.write("a", b"x" * 1024)
        rig.disk.sync_directory(rig.directory)
        rig.write("a", b"y" * 1024, 512, is_synced=False)

    contents = {files["a"] for files in contents_after_cuts(tmp_path, work)}
    assert b"x" * 1024 in contents
    assert b"x" * 512 + b"y" * 1024 in contents
    assert b"x" * 1024 + b"y" * 512 in contents, "the second sector can survive without the first"
    assert all(content.startswith(b"x" * 512) for content in contents)


def test_later_writes_can_survive_without_earlier_ones(tmp_path: Path) -> None:
    def work(rig: Rig) -> None:
        rig.write("a", b"")
        rig.disk.sync_directory(rig.directory)
        rig.write("a", b"1" * 512, 0, is_synced=False)
        rig.write("a", b"2" * 512, 512, is_synced=False)

    assert bytes(512) + b"2" * 512 in {files["a"] for files in contents_after_cuts(tmp_path, work)}


def test_new_file_can_be_lost_until_the_directory_is_synced(tmp_path: Path) -> None:
    def work(rig: Rig) -> None:
        rig.write("a", b"x")

    results = contents_after_cuts(tmp_path, work)
    assert {} in results
    assert {"a": b"x"} in results


def test_rename_is_atomic_but_not_durable_without_a_directory_sync(tmp_path: Path) -> None:
    def work(rig: Rig) -> None:
        rig.write("a", b"old")
        rig.disk.sync_directory(rig.directory)
        rig.write("a.draft", b"new")
        rig.disk.rename(rig.directory / "a.draft", rig.directory / "a")

    contents = {files["a"] for files in contents_after_cuts(tmp_path, work)}
    assert contents == {b"old", b"new"}


def test_rename_before_fsync_can_leave_an_empty_file(tmp_path: Path) -> None:
    def work(rig: Rig) -> None:
        rig.write("a", b"old")
        rig.disk.sync_directory(rig.directory)
        rig.write("a.draft", b"new", is_synced=False)
        rig.disk.rename(rig.directory / "a.draft", rig.directory / "a")
        rig.disk.sync_directory(rig.directory)

    assert b"" in {files["a"] for files in contents_after_cuts(tmp_path, work)}


def test_unsynced_unlink_can_be_lost(tmp_path: Path) -> None:
    def work(rig: Rig) -> None:
        rig.write("a", b"x")
        rig.disk.sync_directory(rig.directory)
        rig.disk.unlink(rig.directory / "a")

    assert {"a": b"x"} in contents_after_cuts(tmp_path, work)


def test_unsynced_data_survives_a_kill_but_not_a_later_power_cut(tmp_path: Path) -> None:
    def work(rig: Rig) -> None:
        rig.write("a", b"x" * 100)
        rig.disk.sync_directory(rig.directory)
        rig.write("a", b"y" * 100, 100, is_synced=False)
        rig.disk_model.replay(rig.trace)
        assert rig.disk_model.reconcile() == []
        assert rig.contents() == {"a": b"x" * 100 + b"y" * 100}
        rig.disk = TracingDisk(rig.trace)  # The next process does not sync it either.

    assert {files["a"] for files in contents_after_cuts(tmp_path, work)} >= {b"x" * 100, b"x" * 100 + b"y" * 100}


@pytest.mark.parametrize("torn", ["write", "create", "rename", "unlink", "truncate"])
def test_reconcile_adopts_an_unrecorded_operation(tmp_path: Path, torn: str) -> None:
    """The process was killed between performing the operation and recording it."""
    rig = Rig(tmp_path)
    rig.write("a", b"x" * 100)
    rig.disk.sync_directory(rig.directory)
    path = rig.directory / "a"
    if torn == "write":
        path.write_bytes(b"x" * 100 + b"y")
    elif torn == "create":
        (rig.directory / "b").touch()
    elif torn == "rename":
        path.rename(rig.directory / "b")
    elif torn == "unlink":
        path.unlink()
    else:
        os.truncate(path, 50)
    expected = rig.contents()
    rig.disk_model.replay(rig.trace)
    assert rig.disk_model.reconcile() != []
    assert rig.disk_model.reconcile() == []
    rig.disk = TracingDisk(rig.trace)
    for name in expected:
        fd = rig.disk.open(rig.directory / name, os.O_RDWR)
        rig.disk.fsync(fd)
    rig.disk.sync_directory(rig.directory)
    assert rig.cut(1) == expected


def test_incomplete_last_trace_record_is_ignored(tmp_path: Path) -> None:
    rig = Rig(tmp_path)
    rig.write("a", b"x" * 100)
    rig.disk.sync_directory(rig.directory)
    with rig.trace.open("ab") as file:
        file.write(rig.trace.read_bytes()[:30])
    assert rig.cut(1) == {"a": b"x" * 100}
