"""Instant copies of volumes on real file systems."""

from __future__ import annotations

import contextlib
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import pytest

from hostd.errors import VolumeInUse
from hostd.runtime.storage import cloning, snapshots, volume_disks
from hostd.runtime.storage.pause import FileSystemPause
from hostd.runtime.storage.volumes import VolumeStore
from hostd.types.limits import MIB
from hostd.types.volumes import VolumeMount
from netns.syscalls import closing
from tests.hostd.runtime.storage.support import data_dir, loop_devices_in, mount_volume
from tests.support import machine, sqlite_ledger
from tests.support.disks import FILE_SYSTEMS, mount_real_disk
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.needs_root, pytest.mark.needs(machine.LOOP_EXT4)]


@pytest.fixture
def file_system() -> str:
    return "ext4"


@pytest.fixture
def store(tmp_path: Path, file_system: str) -> Iterator[VolumeStore]:
    (tmp_path / "host").mkdir()
    with mount_real_disk(tmp_path / "host", 512 * MIB, file_system) as directory:
        store = VolumeStore(directory / "state")
        store.open()
        yield store
        wait_until("all loop devices are detached", lambda: not loop_devices_in(directory))


@pytest.fixture
def data(store: VolumeStore) -> Iterator[Path]:
    """The mounted volume `data`."""
    with contextlib.closing(mount_volume(store)) as disk:
        yield data_dir(disk)


def entries(store: VolumeStore) -> list[str]:
    return sorted(path.name for path in store.path.iterdir())


def leave_free(store: VolumeStore, free_bytes: int) -> None:
    snapshots.sync(store.path)  # Btrfs updates its figures at a commit.
    with (store.path.parent / f"filler-{free_bytes}").open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(store.path).free - free_bytes)
    snapshots.sync(store.path)


@pytest.mark.parametrize("file_system", FILE_SYSTEMS)
def test_databases_under_writes_are_intact_in_a_snapshot(store: VolumeStore, data: Path, tmp_path: Path) -> None:
    (tmp_path / "mount").mkdir()  # SQLite resolves links, so it needs a mount point.
    script = f'mount /dev/loop{os.minor(data.stat().st_dev)} mount && exec "$@" mount/data .'
    command = ["unshare", "--mount", "sh", "-c", script, "-", sys.executable, "-I", sqlite_ledger.__file__]
    with subprocess.Popen(command, cwd=tmp_path) as writer:
        try:
            wait_until("both commit", lambda: all(sqlite_ledger.acknowledged_counts(tmp_path).values()))
            for number in range(3):
                acknowledged = sqlite_ledger.acknowledged_counts(tmp_path)
                outcome = store.snapshot_for("job", "data", 60)
                assert (outcome.is_instant, outcome.pause_s > 0, outcome.error) == (True, True, "")
                with contextlib.closing(volume_disks.mount_snapshot(store.reader_path("job", "data"))) as disk:
                    copy = shutil.copytree(data_dir(disk), tmp_path / str(number))
                assert sqlite_ledger.find_damage(copy, acknowledged) == {}
                store.remove_snapshots_of("job")
                assert entries(store) == ["data"]
        finally:
            writer.kill()


@pytest.mark.parametrize("file_system", FILE_SYSTEMS)
def test_copy_has_the_bytes_of_the_pause(store: VolumeStore, data: Path) -> None:
    """The image changes after all preparation, including by a deletion, which punches holes."""
    image, target, frozen_contents = store.path / "data", store.path / ".copy", []

    class BusyPause(FileSystemPause):
        def _freeze(self) -> None:
            (data / "new").write_bytes(os.urandom(MIB))
            (data / "old").unlink()
            subprocess.run(["sync", "-f", data], check=True)
            super()._freeze()

        def _thaw(self) -> None:
            frozen_contents.append(image.read_bytes())
            super()._thaw()
            (data / "new").write_bytes(b"later")
            self.flush()

    (data / "old").write_bytes(os.urandom(MIB))
    with closing(os.open(data, os.O_RDONLY)) as fd:
        snapshots.copy_instant(image, target, BusyPause(fd, 60), 0)
    assert [content == target.read_bytes() for content in frozen_contents] == [True]


def test_unshared_ranges_agree_with_a_comparison_of_each_block() -> None:
    generator = random.Random(0)

    def random_file() -> set[cloning.DiskExtent]:
        edges = sorted(generator.sample(range(20), 8))
        extents = [(start, start + generator.choice((100, 200)), end - start) for start, end in pairwise(edges)]
        return set(generator.sample(extents, 5))

    for _ in range(500):
        files = random_file(), random_file()
        one, two = ({start + i: disk + i for start, disk, length in file for i in range(length)} for file in files)
        found = [block for blocks in cloning.unshared_ranges(*files) for block in blocks]
        assert found == [block for block in range(20) if one.get(block) != two.get(block)]


@pytest.mark.parametrize("file_system", FILE_SYSTEMS)
def test_only_a_copy_needs_space_and_no_snapshot_takes_the_reserve(
    store: VolumeStore, data: Path, file_system: str
) -> None:
    (data / "file").write_bytes(b"x" * 40 * MIB)
    snapshots.sync(data)
    reserve_bytes = snapshots.disk_reserve_bytes(store.path)
    leave_free(store, reserve_bytes + 20 * MIB)
    can_clone = file_system != "ext4"
    assert (store.snapshot_for("first", "data", 60).is_instant, store.readers_to_evict()) == (can_clone, [])
    leave_free(store, reserve_bytes // 3)
    outcome = store.snapshot_for("second", "data", 60)
    assert (outcome.is_instant, outcome.pause_s, "free disk space" in outcome.error) == (False, 0, True)
    assert store.readers_to_evict() == (["first"] if can_clone else [])


@pytest.mark.parametrize("file_system", FILE_SYSTEMS)
def test_snapshot_that_overruns_is_discarded(store: VolumeStore, data: Path) -> None:
    outcome = store.snapshot_for("job", "data", 0.001)
    assert (outcome.is_instant, outcome.error) == (False, "a snapshot needs a pause of more than 0.001 s")
    assert entries(store) == ["data"]
    subprocess.run(["touch", data / "file"], check=True, timeout=20)


def test_pause_ends_on_time_although_hostd_hangs(store: VolumeStore, data: Path) -> None:
    started_s = time.monotonic()
    with closing(os.open(data, os.O_RDONLY)) as fd, pytest.raises(TimeoutError), FileSystemPause(fd, 2).hold():
        subprocess.run(["touch", data / "file"], check=True)
    assert time.monotonic() - started_s >= 2


def test_job_can_start_and_read_during_a_pause(store: VolumeStore, data: Path) -> None:
    (data / "file").write_text("content")
    with (
        closing(os.open(data, os.O_RDONLY)) as fd,
        FileSystemPause(fd, 20).hold(),
        contextlib.closing(mount_volume(store)) as disk,
    ):
        assert (data_dir(disk) / "file").read_text() == "content"


@pytest.mark.parametrize("file_system", FILE_SYSTEMS)
def test_killed_hostd_leaves_no_pause_and_its_successor_no_snapshot(store: VolumeStore, data: Path) -> None:
    assert store.snapshot_for("running", "data", 60).is_instant
    program = (
        "import os, pathlib; from hostd.runtime.storage import volumes; from netns import syscalls\n"
        "syscalls.thaw = lambda _: os.kill(os.getpid(), 9)\n"
        f"volumes.VolumeStore(pathlib.Path({str(store.path.parent)!r})).snapshot_for('job', 'data', 60)"
    )
    assert subprocess.run([sys.executable, "-c", program], cwd=Path(__file__).parents[4]).returncode == -signal.SIGKILL
    subprocess.run(["touch", data / "file"], check=True, timeout=20)
    VolumeStore(store.path.parent).open({"running"})
    assert entries(store) == [".snapshot-running", "data"]


def test_reader_conflicts_with_no_exclusive_job_but_prevents_removal(tmp_path: Path) -> None:
    store, mounts = VolumeStore(tmp_path), [VolumeMount(name="data", path="/data", is_exclusive=True)]
    store.open()
    store.ensure("data")
    for job_id in ("first", "second"):
        store.acquire(job_id, mounts)
        store.acquire("backup", mounts, is_reader=True)
        with pytest.raises(VolumeInUse, match=f"by {job_id}$"):
            store.acquire("other", mounts)
        store.release(job_id)
    with pytest.raises(VolumeInUse):
        store.remove("data")
