"""Volumes: shared and exclusive use, and atomic snapshots."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from discovery.wire.errors import AlreadyExists, Conflict, NotFound
from hostd.errors import HostFull, InvalidSpec, VolumeInUse, VolumeMissing
from hostd.runtime.storage import snapshots
from hostd.runtime.storage import volumes as volumes_module
from hostd.runtime.storage.volumes import VolumeStore
from hostd.types.volumes import VolumeMount


@pytest.fixture
def volumes(tmp_path: Path) -> VolumeStore:
    store = VolumeStore(tmp_path)
    store.open()
    return store


def read_files(path: Path) -> dict[str, str]:
    return {str(item.relative_to(path)): item.read_text() for item in path.rglob("*") if item.is_file()}


def volume_mount(name: str = "data", *, is_exclusive: bool = False) -> VolumeMount:
    return VolumeMount(name=name, path="/data", is_exclusive=is_exclusive)


def test_volume_is_shared_by_default_and_exclusive_on_request(volumes: VolumeStore) -> None:
    volumes.acquire("a", [volume_mount()])
    volumes.acquire("b", [volume_mount()])
    with pytest.raises(VolumeInUse, match="a, b"):
        volumes.acquire("c", [volume_mount(is_exclusive=True)])
    assert volumes.users("data") == ("a", "b")
    volumes.release("a")
    volumes.release("b")
    volumes.release("b")
    volumes.acquire("c", [volume_mount(is_exclusive=True)])
    volumes.acquire("c", [volume_mount(is_exclusive=True)])  # A retry by the same job.
    with pytest.raises(VolumeInUse, match="in use by c"):
        volumes.acquire("d", [volume_mount("other"), volume_mount()])
    assert volumes.users("other") == ()


def test_snapshot_and_restore_preserve_content_links_and_metadata(volumes: VolumeStore) -> None:
    path = volumes.ensure("data")
    (path / "deep").mkdir(mode=0o750)
    (path / "deep/file").write_text("one")
    os.link(path / "deep/file", path / "hard")
    (path / "soft").symlink_to("deep/file")
    with (path / "sparse").open("wb") as file:
        file.truncate(1 << 30)
    os.setxattr(path / "hard", "user.mark", b"x")
    snapshot = volumes.snapshot("data", "first")
    (path / "deep/file").write_text("two")
    (path / "new").write_text("new")
    volumes.restore("data", "first")
    restored_path = volumes.path_of("data")
    assert (restored_path / "deep/file").read_text() == "one"
    assert not (restored_path / "new").exists()
    assert (restored_path / "deep/file").stat().st_ino == (restored_path / "hard").stat().st_ino
    assert (restored_path / "soft").readlink() == Path("deep/file")
    assert (restored_path / "sparse").stat().st_blocks < 100
    assert os.getxattr(restored_path / "deep/file", "user.mark") == b"x"
    assert (restored_path / "deep").stat().st_mode & 0o777 == 0o750
    assert volumes.snapshots("data") == (snapshot,)
    volumes.remove("data")
    assert volumes.names() == ()
    volumes.restore("data", "first")  # A removed volume can be restored too.
    assert volumes.names() == ("data",)
    volumes.remove_snapshot("data", "first")
    assert volumes.snapshots() == ()
    assert [path.name for path in volumes.path_of("data").parent.parent.rglob(".*")] == []


def test_invalid_operations_are_rejected(volumes: VolumeStore) -> None:
    for operation in (
        lambda: volumes.snapshot("no", "x"),
        lambda: volumes.restore("no", "x"),
        lambda: volumes.remove("no"),
    ):
        with pytest.raises(NotFound):
            operation()
    volumes.ensure("data")
    volumes.snapshot("data", "x")
    with pytest.raises(AlreadyExists):
        volumes.snapshot("data", "x")
    for name in ("..", "a/b", ".new-x", ""):
        with pytest.raises(InvalidSpec):
            volumes.snapshot("data", name)
    volumes.acquire("job", [volume_mount()])
    for operation in (lambda: volumes.restore("data", "x"), lambda: volumes.remove("data")):
        with pytest.raises(VolumeInUse, match="job"):
            operation()


def test_job_cannot_acquire_volume_during_copy(volumes: VolumeStore, monkeypatch: pytest.MonkeyPatch) -> None:
    volumes.ensure("data")
    copy_started, release_copy = threading.Event(), threading.Event()

    def slow_copy(source: Path, target: Path, timeout_s: float) -> None:
        copy_started.set()
        assert release_copy.wait(10)
        shutil.copytree(source, target)

    monkeypatch.setattr(snapshots, "copy", slow_copy)
    copy_thread = threading.Thread(target=volumes.snapshot, args=("data", "x"))
    copy_thread.start()
    assert copy_started.wait(10)
    with pytest.raises(VolumeInUse, match="being copied"):
        volumes.acquire("job", [volume_mount()])
    release_copy.set()
    copy_thread.join()
    volumes.acquire("job", [volume_mount()])


@pytest.mark.needs_root
def test_full_disk_leaves_no_snapshot_and_volume_unchanged(tmp_path: Path) -> None:
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=3m", "none", str(tmp_path)], check=True)
    try:
        volumes = VolumeStore(tmp_path)
        volumes.open()
        (volumes.ensure("data") / "file").write_bytes(b"x" * (2 << 20))
        with pytest.raises(HostFull):
            volumes.snapshot("data", "x")
        assert volumes.snapshots() == ()
        assert list((tmp_path / "snapshots/data").iterdir()) == []
        assert volumes.path_of("data", "").joinpath("file").stat().st_size == 2 << 20
    finally:
        subprocess.run(["umount", "-l", str(tmp_path)], check=True)


@pytest.mark.parametrize("operation", ["snapshot", "restore"])
def test_operations_are_atomic_under_kill_9(tmp_path: Path, operation: str) -> None:
    volumes = VolumeStore(tmp_path)
    volumes.open()
    path = volumes.ensure("data")
    for number in range(3000):
        (path / f"f{number}").write_text("old")
    volumes.snapshot("data", "old")
    (path / "f0").write_text("new")
    before = read_files(path)
    program = (
        "import sys; from pathlib import Path; from hostd.runtime.storage.volumes import VolumeStore\n"
        f"v = VolumeStore(Path({str(tmp_path)!r})); print('go', flush=True)\n"
        + ("v.snapshot('data', 'second')" if operation == "snapshot" else "v.restore('data', 'old')")
    )
    for delay_s in (0.0, 0.02, 0.05):
        process = subprocess.Popen(
            [sys.executable, "-c", program], stdout=subprocess.PIPE, text=True, cwd=Path(__file__).parents[4]
        )
        assert process.stdout is not None
        assert process.stdout.readline() == "go\n"
        time.sleep(delay_s)  # The kill must be safe at any point.
        process.send_signal(signal.SIGKILL)
        process.wait()
        process.stdout.close()
        restarted_store = VolumeStore(tmp_path)
        restarted_store.open()
        assert [item.name for item in (*tmp_path.glob("*/.*"), *tmp_path.glob("snapshots/*/.*"))] == []
        after = read_files(restarted_store.path_of("data"))
        if operation == "snapshot":
            assert after == before
            for snapshot in restarted_store.snapshots("data"):
                if snapshot.name == "second":
                    assert read_files(restarted_store.path_of("data", "second")) == before
                    restarted_store.remove_snapshot("data", "second")
        else:
            assert after in (before, read_files(restarted_store.path_of("data", "old")))


def test_open_rolls_back_interrupted_restore(volumes: VolumeStore) -> None:
    (volumes.ensure("data") / "file").write_text("old")
    volumes.path_of("data").rename(volumes.path / ".old-data")
    (volumes.path / ".new-abc").mkdir()
    volumes.open()
    assert read_files(volumes.path_of("data")) == {"file": "old"}
    assert volumes.names() == ("data",)


NAME_WITH_ID = "shop.data+0123456789abcdef"


@pytest.mark.needs_root
def test_volume_with_an_id_is_initialized_once_and_never_created_by_a_mount(volumes: VolumeStore) -> None:
    def fill(path: Path) -> None:
        (path / "seed").write_text("image")

    with pytest.raises(VolumeMissing, match="volume data of app shop"):
        volumes.mount(NAME_WITH_ID, 0, fill)
    assert volumes.names() == ()
    volumes.reserve(NAME_WITH_ID)
    assert read_files(volumes.ensure(NAME_WITH_ID, 0, fill)) == {"seed": "image"}
    (volumes.path_of(NAME_WITH_ID) / "seed").write_text("changed")
    volumes.reserve(NAME_WITH_ID)
    assert read_files(volumes.ensure(NAME_WITH_ID, 0, fill)) == {"seed": "changed"}
    for _ in range(2):
        volumes.rename(NAME_WITH_ID, f"{NAME_WITH_ID}.{'f' * 16}")
    with pytest.raises(VolumeMissing):
        volumes.mount(NAME_WITH_ID)


def test_digest_ignores_holes_and_detects_one_changed_byte(tmp_path: Path) -> None:
    sparse, dense = tmp_path / "sparse", tmp_path / "dense"
    with sparse.open("wb") as file:
        file.seek(1_000_000)
        file.write(b"x")
    dense.write_bytes(bytes(1_000_000) + b"x")
    assert volumes_module.digest(sparse) == volumes_module.digest(dense)
    dense.write_bytes(b"x" + bytes(999_999) + b"x")
    assert volumes_module.digest(sparse) != volumes_module.digest(dense)


def test_rename_never_replaces_a_volume_or_moves_one_in_use(volumes: VolumeStore) -> None:
    (volumes.ensure("data") / "file").write_text("kept")
    volumes.ensure("other")
    with pytest.raises(AlreadyExists):
        volumes.rename("data", "other")
    with pytest.raises(NotFound):
        volumes.rename("missing", "new")
    volumes.acquire("job", [volume_mount()])
    volumes.acquire("neighbour", [volume_mount("other")])
    assert volumes.used_by("job") == {"data"}
    with pytest.raises(VolumeInUse):
        volumes.rename("data", "new")
    with pytest.raises(VolumeInUse):
        volumes.put("data", volumes.stage())
    volumes.release("job")
    with volumes.lock_unused("data"), pytest.raises(VolumeInUse):
        volumes.remove("data")
    volumes.rename("data", "new")
    assert (volumes.names(), read_files(volumes.path)) == (("new", "other"), {"new/file": "kept"})


def test_volume_stays_in_use_until_its_last_job_releases_it(volumes: VolumeStore) -> None:
    for job_id in "ab":
        volumes.acquire(job_id, [volume_mount()])
    volumes.release("a")
    assert volumes.users("data") == ("b",)


def test_open_removes_backups_and_exports_but_keeps_snapshots(volumes: VolumeStore, tmp_path: Path) -> None:
    kept = ["volumes/a", "snapshots/a/z", "snapshots/b/y", "snapshots/a/x"]
    for index, name in enumerate(
        [*kept, "volumes/.old-a", "volumes/.new-1", "snapshots/a/tmp-export-1", "snapshots/a/.new-1"]
    ):
        (tmp_path / name).mkdir(parents=True)
        (tmp_path / name / "file").write_text(name)
        os.utime(tmp_path / name, (index, index))
    assert ".new-1" not in [snapshot.name for snapshot in volumes.snapshots()]
    volumes.open()
    assert read_files(tmp_path) == {f"{name}/file": name for name in kept}
    assert [snapshot.name for snapshot in volumes.snapshots("a")] == ["z", "x"]
    assert [snapshot.volume for snapshot in volumes.snapshots()] == ["a", "b", "a"]


@pytest.mark.needs_root
def test_only_an_empty_reserved_directory_is_a_placeholder(volumes: VolumeStore) -> None:
    volumes.reserve("reserved")
    volumes.ensure("empty")
    (volumes.ensure("locked") / "file").touch()
    volumes.path_of("locked").chmod(0)
    assert [name for name in volumes.names() if volumes.is_placeholder(name)] == ["reserved"]
    with pytest.raises(Conflict, match="never been mounted"):
        volumes.resize("reserved", 2**25)


def test_digest_covers_names_modes_sizes_offsets_and_link_targets(tmp_path: Path) -> None:
    def digest(name: str = "f", mode: int = 0o600, content: bytes = b"", target: str = "t") -> str:
        root = tmp_path / str(len(os.listdir(tmp_path)))
        (root / "d").mkdir(parents=True)
        (root / "d" / name).write_bytes(content)
        (root / "d" / name).chmod(mode)
        (root / "link").symlink_to(target)
        return volumes_module.digest(root)

    data, hole = b"x" * 65536, bytes(65536)
    assert digest() == digest()
    digests = [digest(), digest(name="g"), digest(mode=0o700), digest(target="u")]
    digests += [digest(content=content) for content in (hole, data + hole, hole + data, data + data)]
    assert len(set(digests)) == len(digests)
