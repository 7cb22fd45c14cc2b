"""Size-limited volumes: capacity, sharing, durability and cleanup."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from hostd.errors import HostFull, LaunchFailed, VolumeInUse
from hostd.runtime.storage import loopdev, volume_disks
from hostd.runtime.storage.volume_disks import DATA_DIR, VolumeDisk
from hostd.runtime.storage.volumes import VolumeStore
from hostd.types.limits import MIB
from hostd.types.volumes import VolumeMount, is_volume_smaller
from rootfs.files import sync_dir
from tests.hostd.runtime.storage.support import SIZE_BYTES, data_dir, loop_devices_in, mount_volume
from tests.support import machine
from tests.support.disks import fill_completely, mount_real_disk
from tests.support.waiting import wait_until

pytestmark = pytest.mark.needs_root


@pytest.fixture
def volumes(tmp_path: Path) -> Iterator[VolumeStore]:
    store = VolumeStore(tmp_path)
    store.open()
    yield store
    wait_until("all loop devices are detached", lambda: not loop_devices_in(tmp_path))  # udev may still probe one


@pytest.fixture
def small_store(tmp_path: Path) -> Iterator[VolumeStore]:
    """A store on its own disk, which a test can fill."""
    (tmp_path / "host").mkdir()
    with mount_real_disk(tmp_path / "host", 128 * MIB) as host_dir:
        store = VolumeStore(host_dir)
        store.open()
        yield store
        wait_until("all loop devices are detached", lambda: not loop_devices_in(host_dir))


def fill_volume(file: Path) -> int:
    """Write until the volume is full and return the number of bytes written."""
    output = subprocess.run(["cp", "/dev/zero", str(file)], capture_output=True, text=True, check=False).stderr
    assert "No space left" in output
    return file.stat().st_size


def test_full_volume_affects_only_its_job_and_deleting_frees_space(tmp_path: Path) -> None:
    host_dir = tmp_path / "host"
    host_dir.mkdir()
    with mount_real_disk(host_dir, 256 * MIB):
        volumes = VolumeStore(host_dir)
        volumes.open()
        full_disk, other_disk = mount_volume(volumes, "full"), mount_volume(volumes, "other")
        written_bytes = fill_volume(data_dir(full_disk) / "big")
        assert SIZE_BYTES // 2 < written_bytes <= SIZE_BYTES
        (data_dir(other_disk) / "file").write_bytes(b"y" * 8 * MIB)
        os.sync()
        host_stats = os.statvfs(host_dir)
        assert host_stats.f_bavail * host_stats.f_frsize > 128 * MIB
        (data_dir(full_disk) / "big").unlink()
        full_disk.close()
        assert (volumes.path_of("full").stat().st_blocks * 512) < 16 * MIB
        assert (data_dir(other_disk) / "file").read_bytes() == b"y" * 8 * MIB
        other_disk.close()
        volumes.remove("full")
        volumes.remove("other")


def test_inode_count_is_limited_per_volume(volumes: VolumeStore) -> None:
    disk = mount_volume(volumes, size_bytes=16 * MIB)
    result = subprocess.run(["sh", "-c", "seq 10000 | xargs touch"], cwd=data_dir(disk), capture_output=True, text=True)
    assert "No space left" in result.stderr
    # The host's count of free inodes is unusable here, because other tests change it.
    assert data_dir(disk).stat().st_dev != volumes.path.stat().st_dev
    assert len(list(volumes.path.rglob("*"))) < 10
    disk.close()


def test_all_mounts_see_same_files(volumes: VolumeStore) -> None:
    first, second = mount_volume(volumes), mount_volume(volumes)
    (data_dir(first) / "file").write_text("one")
    assert (data_dir(second) / "file").read_text() == "one"
    first.close()
    (data_dir(second) / "file").write_text("two")
    restarted_store = VolumeStore(volumes.path.parent)
    restarted_store.open()
    third = mount_volume(restarted_store)
    assert (data_dir(third) / "file").read_text() == "two"
    assert third.device == second.device, "two loop devices on one file would corrupt it"
    second.close()
    third.close()


def test_volume_grows_when_unmounted_and_never_shrinks(volumes: VolumeStore) -> None:
    disk = mount_volume(volumes)
    (data_dir(disk) / "file").write_text("kept")
    second_mount = mount_volume(volumes, size_bytes=2 * SIZE_BYTES)
    assert volumes.size_bytes("data") == SIZE_BYTES
    second_mount.close()
    disk.close()
    for requested_bytes in (2 * SIZE_BYTES, SIZE_BYTES):
        disk = mount_volume(volumes, size_bytes=requested_bytes)
        assert volumes.size_bytes("data") == 2 * SIZE_BYTES
        assert fill_volume(data_dir(disk) / "big") > SIZE_BYTES
        assert (data_dir(disk) / "file").read_text() == "kept"
        disk.close()


def capacity_bytes(disk: VolumeDisk) -> int:
    return shutil.disk_usage(data_dir(disk)).total


@pytest.mark.needs(machine.CAP_SYS_RESOURCE)
@pytest.mark.parametrize("size_mib", [100, 129, 200 * 1024])
def test_full_volume_grows_while_it_is_mounted(volumes: VolumeStore, size_mib: int) -> None:
    with contextlib.closing(mount_volume(volumes)) as disk:
        volumes.acquire("job", [VolumeMount(name="data", path="/data")])
        written_bytes = fill_volume(data_dir(disk) / "old")
        assert not is_volume_smaller(volumes.resize("data", size_mib * MIB), size_mib * MIB)
        assert capacity_bytes(disk) > 0.9 * size_mib * MIB
        (data_dir(disk) / "new").write_bytes(b"x" * 20 * MIB)
        assert (data_dir(disk) / "old").stat().st_size == written_bytes
    subprocess.run(["e2fsck", "-fn", volumes.path_of("data")], check=True, capture_output=True)


def test_mounted_volume_is_unchanged_if_the_kernel_refuses_to_enlarge_it(volumes: VolumeStore) -> None:
    program = "import sys, pathlib, hostd.runtime.storage.volume_disks as d; d.grow(pathlib.Path(sys.argv[1]), 2**30)"
    with contextlib.closing(mount_volume(volumes)):
        command = ["setpriv", "--bounding-set=-sys_resource", sys.executable, "-c", program, f"{volumes.path}/data"]
        error = subprocess.run(command, capture_output=True, text=True, check=False).stderr
    assert "VolumeInUse: the kernel refuses to enlarge a mounted file system (hostd lacks CAP_SYS_RESOURCE)" in error
    assert volumes.path_of("data").stat().st_size == volumes.size_bytes("data") == SIZE_BYTES


@pytest.mark.parametrize("size_mib", [129, 133, 140, 1025, 1100])
def test_size_that_ext4_rounds_down_counts_as_reached(volumes: VolumeStore, size_mib: int) -> None:
    mount_volume(volumes).close()
    assert is_volume_smaller(SIZE_BYTES, size_mib * MIB)
    assert not is_volume_smaller(volumes.resize("data", size_mib * MIB), size_mib * MIB)


def test_usage_is_that_of_df_whether_the_volume_is_mounted_or_not(volumes: VolumeStore) -> None:
    with contextlib.closing(mount_volume(volumes)) as disk:
        volumes.acquire("job", [VolumeMount(name="data", path="/data")])
        (data_dir(disk) / "file").write_bytes(b"x" * 30 * MIB)
        for number in range(7000):
            (data_dir(disk) / str(number)).touch()
        subprocess.run(["sync", "-f", data_dir(disk)], check=True)
        usage, df = volumes.usage("data"), shutil.disk_usage(data_dir(disk))
        assert usage is not None
        assert (usage.used_bytes, usage.available_bytes, usage.inodes_used_percent) == (df.used, df.free, 85)
    volumes.release("job")
    assert volumes.usage("data") == usage


def test_interrupted_resize_is_retried(volumes: VolumeStore) -> None:
    mount_volume(volumes).close()
    os.truncate(volumes.path_of("data"), 2 * SIZE_BYTES)
    assert volumes.size_bytes("data") == SIZE_BYTES
    mount_volume(volumes, size_bytes=2 * SIZE_BYTES).close()
    assert volumes.size_bytes("data") == 2 * SIZE_BYTES


def test_volume_grows_although_another_process_briefly_holds_its_device(volumes: VolumeStore) -> None:
    disk = mount_volume(volumes)
    probe_fd = loopdev.open_device(int(disk.device.partition(":")[2]), os.O_RDONLY)  # as udev does
    disk.close()
    probe = threading.Timer(0.5, os.close, [probe_fd])
    probe.start()
    assert volumes.resize("data", 2 * SIZE_BYTES) == 2 * SIZE_BYTES
    probe.join()


def test_synced_data_survives_power_failure(volumes: VolumeStore) -> None:
    disk = mount_volume(volumes)
    with (data_dir(disk) / "file").open("w") as file:
        file.write("synced")
        file.flush()
        os.fsync(file.fileno())
    shutil.copy(volumes.path_of("data"), volumes.path / "after")  # Capture the current on-disk state.
    disk.close()
    recovered = mount_volume(volumes, "after")
    assert (data_dir(recovered) / "file").read_text() == "synced"
    recovered.close()


def write_synced(file: Path, content: bytes) -> None:
    file.parent.mkdir(exist_ok=True)
    with file.open("wb") as stream:
        stream.write(content)
        stream.flush()
        os.fsync(stream.fileno())


@pytest.mark.parametrize("is_flag_lost", [False, True], ids=["as-unmounted", "recovery-flag-lost"])
def test_synced_files_survive_mount_attempts_on_a_full_host_disk(small_store: VolumeStore, is_flag_lost: bool) -> None:
    files = {f"{number}/file": os.urandom(5000) for number in range(40)}
    with contextlib.closing(mount_volume(small_store)) as disk:
        for name, content in files.items():  # The new directories and inodes are only in the journal so far.
            write_synced(data_dir(disk) / name, content)
        filler = fill_completely(small_store.path.parent)
        with pytest.raises(OSError, match=r"Input/output error|No space left|Read-only"):
            write_synced(data_dir(disk) / "unacknowledged", bytes(MIB))
    for _ in range(2):  # The job is restarted while the disk is still full.
        with pytest.raises(OSError, match="disk is full") as raised:
            mount_volume(small_store)
        assert raised.value.errno == errno.ENOSPC
    filler.unlink()
    os.sync()
    if is_flag_lost:  # Linux 6.1 leaves this state in some runs.
        script = b"feature -needs_recovery\nssv error_count 1\n"
        subprocess.run(["debugfs", "-w", "-n", "-f", "-", small_store.path_of("data")], input=script, check=True)
    with contextlib.closing(mount_volume(small_store)) as disk:
        assert [name for name, content in files.items() if (data_dir(disk) / name).read_bytes() != content] == []
        write_synced(data_dir(disk) / "new", b"writable")
    subprocess.run(["e2fsck", "-fn", small_store.path_of("data")], check=True)


def test_files_of_one_transaction_survive_if_fsync_succeeds_on_a_full_host_disk(small_store: VolumeStore) -> None:
    synced_names = set()
    with contextlib.closing(mount_volume(small_store)) as disk:
        filler = fill_completely(small_store.path.parent)
        with (data_dir(disk) / "one").open("w") as one, (data_dir(disk) / "two").open("w") as two:
            for file in (one, two):  # If the first commit fails, ext4 acknowledges the second call anyway.
                with contextlib.suppress(OSError):
                    os.fsync(file.fileno())
                    synced_names.add(Path(file.name).name)
    filler.unlink()
    os.sync()
    with contextlib.closing(mount_volume(small_store)) as disk:
        assert {path.name for path in data_dir(disk).iterdir()} == synced_names == {"one", "two"}


@pytest.mark.needs(machine.DATA_ERROR_ABORT)
def test_failed_writeback_fails_the_volume_and_leaves_no_file_of_zeros(small_store: VolumeStore) -> None:
    small_store.acquire("job", [VolumeMount(name="data", path="/data")])
    with contextlib.closing(mount_volume(small_store)) as disk:
        file, replacement = data_dir(disk) / "file", data_dir(disk) / "replacement"
        write_synced(file, b"old")
        filler = fill_completely(small_store.path.parent)
        with contextlib.suppress(OSError):  # Many programs replace a file without syncing it.
            replacement.write_bytes(b"new" * MIB)
            replacement.rename(file)
            sync_dir(file.parent)
        subprocess.run(["sync", file], capture_output=True, check=False)
        filler.unlink()
        with pytest.raises(OSError, match=r"Input/output error|Read-only"):
            (data_dir(disk) / "later").touch()
        wait_until("the volume has failed", lambda: small_store.failed_names() == ("data",))
    subprocess.run(["sync", "-f", small_store.path], check=True)
    with contextlib.closing(mount_volume(small_store)) as disk:
        assert (data_dir(disk) / "file").read_bytes()[:10] == b"old"


def test_existing_directory_volume_stays_a_directory(volumes: VolumeStore) -> None:
    (volumes.ensure("data") / "file").write_text("old")
    assert volumes.mount("data", SIZE_BYTES) is None
    assert (volumes.path_of("data") / "file").read_text() == "old"
    assert volumes.size_bytes("data") == 0


def test_resize_converts_directory_volume_and_keeps_content(volumes: VolumeStore) -> None:
    path = volumes.ensure("data")
    (path / "deep").mkdir(mode=0o750)
    (path / "deep/file").write_text("old")
    path.chmod(0o700)
    volumes.acquire("job", [VolumeMount(name="data", path="/data")])
    with pytest.raises(VolumeInUse):
        volumes.resize("data", SIZE_BYTES)
    volumes.release("job")
    (path / "big").write_bytes(b"x" * 20 * MIB)
    with pytest.raises(HostFull, match="more than 16 MiB"):
        volumes.resize("data", 16 * MIB)
    assert sorted(item.name for item in volumes.path_of("data").iterdir()) == ["big", "deep"]
    assert volumes.resize("data", SIZE_BYTES) == volumes.size_bytes("data") == SIZE_BYTES
    disk = mount_volume(volumes)
    assert (data_dir(disk) / "deep/file").read_text() == "old"
    assert [oct(item.stat().st_mode & 0o777) for item in (data_dir(disk), data_dir(disk) / "deep")] == [
        "0o700",
        "0o750",
    ]
    disk.close()
    assert volumes.resize("data", 2 * SIZE_BYTES) == 2 * SIZE_BYTES
    assert [item.name for item in volumes.path.iterdir()] == ["data"]


def test_snapshot_of_a_mounted_volume_can_be_restored(volumes: VolumeStore) -> None:
    disk = mount_volume(volumes)
    (data_dir(disk) / "file").write_text("one")
    volumes.snapshot("data", "first")
    (data_dir(disk) / "file").write_text("two")
    assert volumes.path_of("data", "first").stat().st_blocks * 512 < 16 * MIB
    disk.close()
    volumes.restore("data", "first")
    disk = mount_volume(volumes)
    assert (data_dir(disk) / "file").read_text() == "one"
    disk.close()


def test_crash_during_snapshot_leaves_no_volume_frozen(volumes: VolumeStore) -> None:
    disk = mount_volume(volumes)
    program = (
        "import signal, os; from pathlib import Path; from hostd.runtime.storage import pause, snapshots, volumes\n"
        "pause._WATCHDOG_SCRIPT = 'kill -9 $$'\n"
        "snapshots.copy = lambda *_: os.kill(os.getpid(), signal.SIGKILL)\n"
        f"volumes.VolumeStore(Path({str(volumes.path.parent)!r})).snapshot('data', 'first')"
    )
    result = subprocess.run([sys.executable, "-c", program], cwd=Path(__file__).parents[4], check=False)
    assert result.returncode == -signal.SIGKILL
    writer = subprocess.Popen(["touch", str(data_dir(disk) / "file")])
    with pytest.raises(subprocess.TimeoutExpired):  # Check that the volume really is frozen.
        writer.wait(0.3)
    restarted_store = VolumeStore(volumes.path.parent)
    restarted_store.open()
    assert writer.wait(10) == 0
    disk.close()
    assert restarted_store.snapshots() == ()


def test_corrupt_volume_is_reported_and_not_mounted(volumes: VolumeStore) -> None:
    mount_volume(volumes).close()
    with volumes.path_of("data").open("r+b") as file:
        file.write(b"\xff" * 8 * MIB)
    with pytest.raises(LaunchFailed, match="volume data is corrupt"):
        volumes.mount("data", SIZE_BYTES)


@pytest.mark.parametrize("program", ["exit 1", "kill -9 $$"])
def test_failed_creation_leaves_nothing(volumes: VolumeStore, monkeypatch: pytest.MonkeyPatch, program: str) -> None:
    monkeypatch.setattr(volume_disks, "_MKFS_COMMAND", ("sh", "-c", program))
    with pytest.raises(OSError, match="sh:"):
        volumes.mount("data", SIZE_BYTES)
    assert list(volumes.path.iterdir()) == []
    assert loopdev.find_attached(Path(__file__)) is None


def test_loop_device_belongs_to_its_image_and_needs_no_thaw(tmp_path: Path) -> None:
    image, other_file = tmp_path / "image", tmp_path / "other"
    other_file.touch()
    volume_disks.create_image(image, SIZE_BYTES)
    with pytest.raises(FileExistsError):
        volume_disks.create_image(image, SIZE_BYTES)
    assert image.stat().st_mode & 0o777 == 0o600
    volume_disks.thaw(image)
    with contextlib.closing(volume_disks.mount(image)) as disk:
        volume_disks.thaw(image)
        number = os.minor(os.fstat(disk.fd).st_dev)
        assert disk.device == f"7:{number}"
        assert (loopdev.is_attached(number), loopdev.is_mounted(number), loopdev.has_errors(number)) == (
            True,
            True,
            False,
        )
        assert [path for path in (image, other_file, tmp_path / "none") if loopdev.is_attached_to(number, path)] == [
            image
        ]
        assert loopdev.find_attached(other_file) is None


def test_volume_is_mounted_after_an_automatic_repair(volumes: VolumeStore, tmp_path: Path) -> None:
    with contextlib.closing(mount_volume(volumes)) as disk:
        (data_dir(disk) / "file").write_text("intact")
    wait_until("the loop device is detached", lambda: not loop_devices_in(tmp_path))
    damage = f"set_inode_field {DATA_DIR}/file links_count 2\nset_super_value error_count 1\n"
    subprocess.run(["debugfs", "-w", "-f", "-", volumes.path_of("data")], input=damage, text=True, check=True)
    with contextlib.closing(mount_volume(volumes)) as disk:
        file = data_dir(disk) / "file"
        assert (file.read_text(), file.stat().st_nlink) == ("intact", 1)


def test_journal_is_not_released_while_it_is_mounted_or_needs_a_replay(volumes: VolumeStore) -> None:
    image, crashed_image = volumes.path_of("data"), volumes.path_of("crashed")
    with contextlib.closing(mount_volume(volumes)) as disk:
        (data_dir(disk) / "synced").mkdir()
        sync_dir(data_dir(disk))
        volume_disks.release_journal(image)
        assert image.stat().st_blocks * 512 > 4 * MIB
        shutil.copyfile(image, crashed_image)
    volume_disks.release_journal(crashed_image)
    with contextlib.closing(mount_volume(volumes, "crashed")) as disk:
        assert (data_dir(disk) / "synced").exists()
