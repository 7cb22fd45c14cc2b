"""How long a snapshot of a fragmented 5 GiB volume stalls a writer, compared with the time to copy the volume."""

from __future__ import annotations

import contextlib
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from bench.measure import Row, interleave, row
from hostd.runtime.storage import cloning, snapshots, volume_disks
from hostd.runtime.storage.volumes import VolumeStore
from hostd.types.limits import MIB
from netns.syscalls import closing

DATA_BYTES, PAGE_BYTES = 5120 * MIB, 4096
FRAGMENTING_WRITE_COUNT = 33_000
WRITER_PROGRAM = f"""
import os, random, select, sys, time
fd, longest_s = os.open(sys.argv[1], os.O_WRONLY | os.O_DSYNC), 0
print(flush=True)
while not select.select([0], [], [], 0.01)[0]:
    started_s = time.monotonic()
    os.pwrite(fd, os.urandom({PAGE_BYTES}), random.randrange(0, {DATA_BYTES}, {PAGE_BYTES}))
    longest_s = max(longest_s, time.monotonic() - started_s)
print(longest_s)
"""


@contextlib.contextmanager
def volume_store(file_system: str) -> Iterator[VolumeStore]:
    with tempfile.TemporaryDirectory(prefix=f"hostd-bench-{os.getpid()}-", dir="/var/tmp") as name:
        image, directory = Path(name, "disk"), Path(name, "state")
        directory.mkdir()
        subprocess.run(["truncate", "--size=18G", image], check=True)
        subprocess.run([f"mkfs.{file_system}", "-q", image], check=True, stdout=subprocess.DEVNULL)
        subprocess.run(["mount", "-o", "loop", image, directory], check=True)
        try:
            device = subprocess.check_output(["findmnt", "-no", "SOURCE", directory], text=True).strip()
            subprocess.run(["losetup", "--direct-io=on", device], check=True)  # A real disk has no second page cache.
            store = VolumeStore(directory)
            store.open()
            yield store
        finally:
            subprocess.run(["umount", "--lazy", directory], check=True)


def fill_and_fragment(store: VolumeStore, path: Path) -> None:
    """Fragment the image as backups do: by random writes while a snapshot exists."""
    block = os.urandom(MIB)
    with path.open("wb", buffering=0) as file:
        for _ in range(DATA_BYTES // MIB):
            file.write(block)
        assert store.snapshot_for("bench", "data", 600).is_instant
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)  # Large cached folios could be written whole.
        for offset_bytes in random.Random(0).sample(range(0, DATA_BYTES, PAGE_BYTES), FRAGMENTING_WRITE_COUNT):
            os.pwrite(file.fileno(), block[:PAGE_BYTES], offset_bytes)
        os.fsync(file.fileno())
    store.remove_snapshots_of("bench")


def longest_write_s(store: VolumeStore, path: Path) -> float:
    command = [sys.executable, "-c", WRITER_PROGRAM, str(path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as writer:
        assert writer.stdout is not None
        writer.stdout.readline()
        outcome = store.snapshot_for("bench", "data", 600)
        assert outcome.is_instant, outcome
        volume_disks.mount_snapshot(store.reader_path("bench", "data")).close()
        store.remove_snapshots_of("bench")
        longest_s = float(writer.communicate()[0])
    print(f"volume_pause: frozen for {outcome.pause_s:.2f} s, longest write {longest_s:.2f} s", flush=True)
    return longest_s


def copy_s(store: VolumeStore) -> float:
    image, copy, started_s = store.path_of("data"), store.path_of("copy"), time.monotonic()
    subprocess.run(["cp", "--reflink=never", image, copy], check=True)
    elapsed_s = time.monotonic() - started_s
    copy.unlink()
    with closing(os.open(image, os.O_RDONLY)) as fd:  # The image of a volume in use is not cached.
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    snapshots.sync(store.path)
    subprocess.run(["fstrim", store.path.parent], check=True)
    return elapsed_s


def measure_on(file_system: str, rounds: int) -> Row:
    with volume_store(file_system) as store:
        disk = store.mount("data", DATA_BYTES + 512 * MIB)
        assert disk is not None
        with contextlib.closing(disk):
            path = Path(disk.source, volume_disks.DATA_DIR, "file")
            fill_and_fragment(store, path)
            with closing(os.open(store.path_of("data"), os.O_RDONLY)) as fd:
                extent_count = len(cloning.extents(fd))
            assert extent_count > FRAGMENTING_WRITE_COUNT, extent_count
            times_s = interleave({"pause": lambda: longest_write_s(store, path), "copy": lambda: copy_s(store)}, rounds)
    baseline = f"cp of the image ({extent_count:,} extents)"
    return row(f"volume_pause_{file_system}", times_s["pause"], times_s["copy"], baseline, "s")


def measure(rounds: int) -> list[Row]:
    return [measure_on(file_system, rounds) for file_system in ("xfs", "btrfs")]
