"""Send SIGKILL at each step of an import or an unpack. The state must stay consistent, and a retry must succeed."""

import asyncio
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from rootfs.layers.cache import LayerCache
from rootfs.oci.importer import import_images
from rootfs.oci.store import ImageStore
from tests.rootfs.ociimages import LAYER_ONE, LAYER_TWO, archive, image, sha256_digest
from tests.rootfs.tars import compress, directory, file, link, save_blob, tar_of

pytestmark = [pytest.mark.slow, pytest.mark.needs_root]

# Count the calls that change the disk, and kill the process just before or after the chosen one.
_KILL_POINTS_SCRIPT = """
import asyncio, os, pathlib, signal, sys
remaining_call_count, is_before = int(sys.argv[1]) // 2, int(sys.argv[1]) % 2
def with_kill_point(function):
    def wrapped(*args, **kwargs):
        global remaining_call_count
        remaining_call_count -= 1
        if remaining_call_count < 0 and is_before:
            os.kill(os.getpid(), signal.SIGKILL)
        result = function(*args, **kwargs)
        if remaining_call_count < 0:
            os.kill(os.getpid(), signal.SIGKILL)
        return result
    return wrapped
DISK_CALLS = "mkdir chmod chown setxattr mknod symlink mkfifo link unlink open write fsync rename replace utime"
DISK_CALLS += " fchmod rmdir"
def install_kill_points():
    for name in DISK_CALLS.split():
        setattr(os, name, with_kill_point(getattr(os, name)))
"""
_IMPORT_SCRIPT = """
from rootfs.oci.importer import import_images
from rootfs.oci.store import ImageStore
install_kill_points()
import_images(ImageStore(pathlib.Path(sys.argv[2])), pathlib.Path(sys.argv[3]))
print("done")
"""
_UNPACK_SCRIPT = """
from rootfs.layers.cache import LayerCache
layers = LayerCache(pathlib.Path(sys.argv[2]), boot_id="this-boot")
layers.open()
async def get_blob():
    return pathlib.Path(sys.argv[3])
install_kill_points()
asyncio.run(layers.ensure(sys.argv[4], get_blob))
print("done")
os._exit(0)
"""


def run_until_killed(script: str, point: int, *arguments: str) -> bool:
    """Run a script until the kill point. Return False if it finished before reaching that point."""
    result = subprocess.run(
        [sys.executable, "-c", _KILL_POINTS_SCRIPT + script, str(point), *arguments],
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert result.returncode in (0, -signal.SIGKILL), result.stderr
    return result.returncode != 0


def test_killed_import_can_be_retried(tmp_path: Path) -> None:
    path = tmp_path / "app.tar"
    path.write_bytes(archive(image()))
    kill_count = 0
    for point in range(0, 400, 3):
        store = ImageStore(tmp_path / f"images{point}")
        if not run_until_killed(_IMPORT_SCRIPT, point, str(store.path), str(path)):
            break
        kill_count += 1
        for blob in store.blobs.iterdir() if store.blobs.is_dir() else ():
            assert blob.name.startswith(".") or blob.name == sha256_digest(blob.read_bytes())[7:]
        for stored_image in store.images():
            assert all(store.has_blob(layer.digest) for layer in stored_image.layers)
        (stored_image,) = import_images(store, path)
        assert [layer.diff_id for layer in stored_image.layers] == [sha256_digest(LAYER_ONE), sha256_digest(LAYER_TWO)]
        store.remove_unused_blobs()
        assert not [entry for entry in store.blobs.iterdir() if entry.name.startswith(".")]
    assert kill_count > 10


async def test_killed_unpack_can_be_retried(tmp_path: Path) -> None:
    """The blob must compress well. A large one is unpacked by a subprocess, which has no kill points."""
    members = [directory("a", mode=0o750), file("a/b", b"x" * 2_500_000, uid=7), link("l", "a/b"), file("a/.wh.c")]
    members += [link("a/h", "a/b", is_hard=True), file("a/d/.wh..wh..opq"), file("z", b"last")]
    blob, digest = save_blob(tmp_path, compress(tar_of(*members), "gzip"))
    kill_count = complete_count = 0
    for point in range(400):
        path = tmp_path / f"layers{point}"
        if not run_until_killed(_UNPACK_SCRIPT, point, str(path), str(blob), digest):
            break
        kill_count += 1
        layers = LayerCache(path, boot_id="this-boot")
        layers.open()
        if layers.has(digest):
            complete_count += 1
        else:
            assert list(path.iterdir()) == []  # The partial layer was removed.

        async def get_blob() -> Path:
            return blob

        layer_dir = await layers.ensure(digest, get_blob)
        assert (layer_dir / "z").read_bytes() == b"last"
        assert (layer_dir / "a/b").stat().st_size == 2_500_000
        assert (layer_dir / "a/h").stat().st_ino == (layer_dir / "a/b").stat().st_ino
        await asyncio.to_thread(layers.close)
    assert kill_count > 30
    assert complete_count > 0
