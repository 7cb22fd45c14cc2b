"""Blob storage in a local directory: digests, limits, expiry and full disks."""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from controller.blobstore.disk import BlobDisk, parse_hex_digest, parse_temp_name
from controller.blobstore.errors import BlobExists, BlobNotFound, BlobTooLarge, DigestMismatch, InsufficientStorage
from discovery.wire.errors import Invalid
from hostd.types.limits import MIB

CONTENT = b"content"
DIGEST_HEX = hashlib.sha256(CONTENT).hexdigest()


@pytest.fixture
def disk(tmp_path: Path) -> BlobDisk:
    return BlobDisk(tmp_path, reserve_bytes=0)


def _files(directory: Path) -> list[str]:
    return sorted(str(path.relative_to(directory)) for path in directory.rglob("*") if path.is_file())


def test_blob_is_stored_under_its_digest(disk: BlobDisk) -> None:
    with disk.begin_upload() as upload:
        upload.write(CONTENT)
        blob = disk.commit(upload, DIGEST_HEX)
    assert (blob.digest, blob.size_bytes) == (f"sha256:{DIGEST_HEX}", len(CONTENT))
    assert disk.find(DIGEST_HEX).read_bytes() == CONTENT
    assert disk.list() == [blob]


def test_listing_skips_stray_files_and_blobs_that_have_disappeared(disk: BlobDisk) -> None:
    with disk.begin_upload() as upload:
        upload.write(CONTENT)
        blob = disk.commit(upload, DIGEST_HEX)
    (disk.directory / "sha256/stray").touch()
    disk.find(DIGEST_HEX).with_name("0" * 64).symlink_to("deleted")
    assert disk.list() == [blob]


def test_digest_mismatch_leaves_no_file(disk: BlobDisk) -> None:
    with pytest.raises(DigestMismatch), disk.begin_upload() as upload:  # noqa: PT012
        upload.write(CONTENT + b"!")
        disk.commit(upload, DIGEST_HEX)
    assert _files(disk.directory) == []


def test_interrupted_upload_leaves_no_file(disk: BlobDisk) -> None:
    with pytest.raises(ConnectionResetError), disk.begin_upload() as upload:  # noqa: PT012
        upload.write(CONTENT)
        raise ConnectionResetError
    assert _files(disk.directory) == []


def test_size_limit_is_enforced_before_and_during_an_upload(disk: BlobDisk) -> None:
    with pytest.raises(BlobTooLarge):
        disk.begin_upload(size_bytes=10, max_bytes=9)
    with pytest.raises(BlobTooLarge), disk.begin_upload(max_bytes=9) as upload:
        upload.write(b"x" * 10)
    assert _files(disk.directory) == []


def test_temporary_blob_expires_unless_committed(disk: BlobDisk) -> None:
    for name, expires_at in (("first-name", 100.0), ("second-name", 200.0)):
        with disk.begin_upload() as upload:
            upload.write(CONTENT)
            disk.store_temp(upload, name, expires_at=expires_at)
    with pytest.raises(BlobExists), disk.begin_upload() as upload:
        disk.store_temp(upload, "first-name", expires_at=1)
    assert disk.delete_expired(150.0, 3600) == 1
    with pytest.raises(BlobNotFound):
        disk.find_temp("first-name")
    assert disk.commit_temp("second-name").digest == f"sha256:{DIGEST_HEX}"
    assert _files(disk.directory) == [f"sha256/{DIGEST_HEX[:2]}/{DIGEST_HEX}"]


def test_incomplete_uploads_are_deleted_at_startup(disk: BlobDisk) -> None:
    (disk.directory / "incoming" / "half").write_bytes(b"x")
    BlobDisk(disk.directory, reserve_bytes=0)
    assert _files(disk.directory) == []


def test_upload_cannot_use_the_reserve(tmp_path: Path) -> None:
    disk = BlobDisk(tmp_path, reserve_bytes=2**60)
    with pytest.raises(InsufficientStorage):
        disk.begin_upload(size_bytes=1)


@pytest.mark.parametrize(
    "text", ["", "..", DIGEST_HEX.upper(), DIGEST_HEX + "0", "../" + DIGEST_HEX, DIGEST_HEX[:-1] + "\n"]
)
def test_invalid_digest_is_refused(text: str) -> None:
    with pytest.raises(Invalid):
        parse_hex_digest(text)


@pytest.mark.parametrize("text", ["", "..", "short", "A" * 10, "a" * 64, "aaaaaaaa*", "aaaaaaaa/b", "aaaaaaaa.b"])
def test_invalid_temporary_name_is_refused(text: str) -> None:
    with pytest.raises(Invalid):
        parse_temp_name(text)


_FULL_DISK_SCRIPT = """
import sys
from pathlib import Path
from controller.blobstore.disk import BlobDisk
from controller.blobstore.errors import InsufficientStorage
directory = Path(sys.argv[1])
disk = BlobDisk(directory, reserve_bytes=0)
for attempt in range(2):
    try:
        with disk.begin_upload() as upload:
            for _ in range(64):
                upload.write(b"x" * 65536)
            upload.finish(should_sync=True)
        sys.exit("the upload unexpectedly fit")
    except InsufficientStorage as error:
        print(error.message)
print([path.name for path in directory.rglob("*") if path.is_file()])
"""


@pytest.mark.needs_root
def test_full_disk_is_reported_and_leaves_no_file(tmp_path: Path) -> None:
    """Uses a 1 MiB tmpfs in a private mount namespace."""
    script = tmp_path / "script.py"
    script.write_text(_FULL_DISK_SCRIPT)
    mount_point = tmp_path / "disk"
    mount_point.mkdir()
    repository = Path(__file__).parents[3]
    arguments = [str(mount_point), sys.executable, str(script)]
    result = subprocess.run(
        ["unshare", "-m", "sh", "-c", 'mount -t tmpfs -o size=1m t "$1" && exec "$2" "$3" "$1"', "sh", *arguments],
        cwd=repository,
        env={"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "PYTHONPATH": str(repository)},
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )
    assert result.returncode == 0, result.stderr
    assert result.stdout == "the blob store's disk is full\n" * 2 + "[]\n"
    assert _files(mount_point) == []


_NO_INODES_SCRIPT = """
import contextlib, itertools, sys
from pathlib import Path
from controller.blobstore.disk import BlobDisk
directory = Path(sys.argv[1])
disk = BlobDisk(directory)
assert disk.status().free_bytes > 0
with contextlib.suppress(OSError):
    for number in itertools.count():
        (directory / str(number)).touch()
assert disk.status().free_bytes <= 0
"""


@pytest.mark.needs_root
def test_disk_without_free_inodes_reports_no_space(tmp_path: Path) -> None:
    script = 'mount -t tmpfs -o size=1m,nr_inodes=100 t "$1" && exec "$2" -c "$3" "$1"'
    command = ["unshare", "-m", "sh", "-c", script, "sh", str(tmp_path), sys.executable, _NO_INODES_SCRIPT]
    subprocess.run(command, cwd=Path(__file__).parents[3], check=True, timeout=60)


def test_blob_keeps_its_latest_time_and_is_deleted_only_if_it_is_older(disk: BlobDisk) -> None:
    for stored_at in (100, 200, 150):
        with disk.begin_upload() as upload:
            upload.write(CONTENT)
            disk.commit(upload, DIGEST_HEX, stored_at=stored_at)
    disk.delete(DIGEST_HEX, stored_before_s=200)
    assert disk.find(DIGEST_HEX).stat().st_mtime == 200
    os.utime(disk.find(DIGEST_HEX), (4e9, 4e9))
    disk.delete(DIGEST_HEX, stored_before_s=200)
    assert 200 < disk.find(DIGEST_HEX).stat().st_mtime < 4e9


def test_idle_uploads_and_blobs_from_a_clock_that_was_ahead_expire(disk: BlobDisk) -> None:
    for name, time_s in {
        "incoming/a": 89,
        "incoming/b": 90,
        "temp/a": 99,
        "temp/b": 100,
        "temp/c": 120,
        "temp/d": 121,
    }.items():
        (disk.directory / name).touch()
        os.utime(disk.directory / name, (time_s, time_s))
    assert disk.delete_expired(100, 10) == 3
    assert _files(disk.directory) == ["incoming/b", "temp/b", "temp/c"]


@pytest.mark.parametrize("directory", ["incoming", "temp"])
def test_expiry_skips_a_file_that_is_gone_since_the_listing(disk: BlobDisk, directory: str) -> None:
    (disk.directory / directory / "stored-meanwhile").symlink_to("missing")  # It is listed, but has no status.
    (disk.directory / directory / "old").touch()
    os.utime(disk.directory / directory / "old", (1, 1))
    assert disk.delete_expired(100, 10) == 1


def test_permanent_blob_is_synced_before_it_is_visible_and_its_directory_afterwards(
    disk: BlobDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[Path] = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append(Path(f"/proc/self/fd/{fd}").readlink()))
    with disk.begin_upload() as upload:
        upload.write(CONTENT)
        disk.commit(upload, DIGEST_HEX)
        assert disk.find(DIGEST_HEX).read_bytes() == CONTENT
    directory = disk.find(DIGEST_HEX).parent
    assert synced == [upload.path, directory.parent, directory]
    with disk.begin_upload() as upload:
        upload.write(CONTENT)
        disk.store_temp(upload, "some-slug", expires_at=1)
    temporary = disk.find_temp("some-slug")
    disk.commit_temp("some-slug")
    assert synced[3:] == [temporary, directory]


def test_reserve_is_five_percent_up_to_2_gib_and_also_stops_a_running_upload(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk, status = BlobDisk(tmp_path), SimpleNamespace(f_frsize=MIB, f_bavail=3000)
    monkeypatch.setattr(os, "statvfs", lambda _: status)
    for status.f_blocks, status.f_files, status.f_favail, free_bytes in (
        (4000, 10**6, 999, -1),
        (4000, 0, 0, 2800 * MIB),
        (10**6, 10**6, 1000, 952 * MIB),
    ):
        assert disk.status().free_bytes == free_bytes
    with pytest.raises(InsufficientStorage):
        disk.begin_upload(size_bytes=952 * MIB + 1)
    with disk.begin_upload(size_bytes=952 * MIB) as upload:
        status.f_bavail = 2047
        with pytest.raises(InsufficientStorage):
            upload.write(bytes(9 * MIB))
