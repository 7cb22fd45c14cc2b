"""Tests for the image store: stored blobs are complete, and rejected ones leave nothing behind."""

import hashlib
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import msgspec
import pytest

from rootfs.errors import BlobMismatch, BlobMissing, ImageExists, ImageMissing, NameInvalid, StoreBusy
from rootfs.files import write_durably
from rootfs.oci.store import ImageStore
from rootfs.types import MEDIA_TAR, StoredImageConfig, StoredLayer
from tests.rootfs.tars import file, save_blob, tar_of


def digest(content: bytes) -> str:
    return "sha256:" + hashlib.sha256(content).hexdigest()


@pytest.fixture
def store(tmp_path: Path) -> ImageStore:
    return ImageStore(tmp_path / "images")


def add_layer(store: ImageStore, content: bytes) -> StoredLayer:
    return StoredLayer(digest=store.add_blob(content), size_bytes=len(content))


def test_blob_is_stored_under_its_digest(store: ImageStore) -> None:
    assert store.add_blob(b"hello") == digest(b"hello")
    assert store.read_blob(digest(b"hello")) == b"hello"
    assert store.blob(digest(b"hello")).stat().st_mode & 0o777 == 0o644


@pytest.mark.parametrize(
    ("expected", "size_bytes"), [(digest(b"other"), None), ("", 3), ("", 6), (digest(b"hello"), 4)]
)
def test_mismatched_content_is_rejected_and_removed(store: ImageStore, expected: str, size_bytes: int | None) -> None:
    with pytest.raises(BlobMismatch):
        store.add_blob(b"hello", expected, size_bytes)
    assert list(store.blobs.iterdir()) == []


def test_blob_whose_writer_fails_leaves_nothing(store: ImageStore) -> None:
    def write_half() -> None:
        with store.new_blob() as writer:
            writer.write(b"half")
            raise RuntimeError

    with pytest.raises(RuntimeError):
        write_half()
    assert list(store.blobs.iterdir()) == []


def test_file_on_the_same_file_system_is_hard_linked(store: ImageStore, tmp_path: Path) -> None:
    source = tmp_path / "layer"
    source.write_bytes(b"layer")
    stored_digest = store.add_blob(source, digest(b"layer"), 5)
    assert store.blob(stored_digest).stat().st_ino == source.stat().st_ino
    with pytest.raises(BlobMismatch):
        store.add_blob(source, digest(b"other"))


@pytest.mark.parametrize("name", ["", "sha256:", "sha256:../../etc/passwd", "md5:" + "a" * 32, "sha256:" + "A" * 64])
def test_invalid_digest_is_rejected(store: ImageStore, name: str) -> None:
    with pytest.raises(NameInvalid):
        store.blob(name)


def test_stored_image_keeps_its_layers_and_configuration(store: ImageStore) -> None:
    layers = [add_layer(store, b"base"), add_layer(store, b"top")]
    config = StoredImageConfig(env={"PATH": "/bin", "A": "b=c"}, working_dir="/app", cmd=("sh",))
    image = store.set_image("web", layers, config)
    stored_image = store.image("web")
    assert stored_image.config == config
    assert stored_image.digest == image.digest
    assert [(layer.digest, layer.size_bytes, layer.media_type) for layer in stored_image.layers] == [
        (layer.digest, layer.size_bytes, MEDIA_TAR) for layer in layers
    ]
    assert store.images() == (stored_image,)


def test_same_image_has_the_same_digest(store: ImageStore) -> None:
    layer = add_layer(store, b"base")
    first = store.set_image("web", [layer], StoredImageConfig())
    assert store.set_image("web", [layer], StoredImageConfig()).digest == first.digest
    assert len(store.images()) == 1


def test_image_with_a_missing_layer_is_rejected(store: ImageStore) -> None:
    with pytest.raises(BlobMissing):
        store.set_image("web", [StoredLayer(digest=digest(b"missing"), size_bytes=1)], StoredImageConfig())


def test_unknown_image_and_invalid_name_are_rejected(store: ImageStore) -> None:
    with pytest.raises(ImageMissing):
        store.image("nosuch")
    with pytest.raises(NameInvalid):
        store.set_image("../x", [], StoredImageConfig())


def test_garbage_collection_keeps_referenced_blobs_and_active_writes(store: ImageStore) -> None:
    layer = add_layer(store, b"base")
    store.set_image("web", [layer], StoredImageConfig())
    retained_digest, dropped_digest = store.add_blob(b"retained"), store.add_blob(b"dropped")
    (store.blobs / ".left-by-a-crash").write_bytes(b"x")
    with store.new_blob() as writer:
        writer.write(b"in progress")
        assert store.remove_unused_blobs([retained_digest]) == len(b"dropped") + 1
    assert store.has_blob(retained_digest)
    assert store.has_blob(layer.digest)
    assert not store.has_blob(dropped_digest)
    assert store.has_blob(digest(b"in progress"))
    assert store.image("web").layers[0].digest == layer.digest


@pytest.mark.needs_root
def test_full_disk_is_reported_and_leaves_nothing(tmp_path: Path) -> None:
    """The test uses a small tmpfs in a private mount namespace."""
    script = (
        "import sys; from pathlib import Path\n"
        "from rootfs.errors import OutOfSpace; "
        "from rootfs.oci.store import ImageStore; from rootfs.layers.unpack import unpack\n"
        "root = Path(sys.argv[1]); store = ImageStore(root / 'images')\n"
        "for attempt in ('store', 'unpack'):\n"
        "    try:\n"
        "        if attempt == 'store':\n"
        "            store.add_blob(bytes(3_000_000))\n"
        "        else:\n"
        "            (root / 'out').mkdir(); unpack(Path(sys.argv[2]), root / 'out')\n"
        "    except OutOfSpace as error:\n"
        "        print(error, error.hint)\n"
        "print(list(store.blobs.iterdir()))\n"
    )
    layer = save_blob(tmp_path, tar_of(file("big", bytes(3_000_000))))[0]
    (tmp_path / "small").mkdir()
    mount = 'mount -t tmpfs -o size=1m small "$1" && exec "$2" -c "$3" "$1" "$4"'
    result = subprocess.run(
        [
            "unshare",
            "--mount",
            "/bin/sh",
            "-ec",
            mount,
            "sh",
            str(tmp_path / "small"),
            sys.executable,
            script,
            str(layer),
        ],
        capture_output=True,
        text=True,
        check=False,
        cwd=Path(__file__).parents[3],
    )
    assert result.returncode == 0, result.stderr
    assert result.stdout.count("free some disk space") == 2
    assert result.stdout.endswith("[]\n")


def test_garbage_collection_is_refused_during_an_import(store: ImageStore) -> None:
    store.add_blob(b"layer of an image without a name yet")
    with store.prevent_gc(), store.prevent_gc():  # Several imports may run concurrently.
        with pytest.raises(StoreBusy):
            store.remove_unused_blobs()
    assert store.remove_unused_blobs() > 0


def test_partial_downloads_are_collected(store: ImageStore) -> None:
    store.create()
    (store.path / "partial/pull").mkdir(parents=True)
    (store.path / "partial/pull/blob").write_bytes(b"half")
    assert store.remove_unused_blobs() == 4


def test_file_must_match_both_its_digest_and_its_size(store: ImageStore, tmp_path: Path) -> None:
    path, _ = save_blob(tmp_path, b"layer")
    for content, size_bytes in ((b"other", 5), (b"layer", 4)):
        with pytest.raises(BlobMismatch):
            store.commit_file(path, digest(content), size_bytes)
        with pytest.raises(BlobMismatch):
            store.add_blob(path, digest(content), size_bytes)
    store.remove_blob(store.add_blob(path))
    with pytest.raises(BlobMissing):
        store.read_blob(digest(b"layer"))


def test_file_on_another_file_system_is_copied(store: ImageStore) -> None:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        assert store.read_blob(store.add_blob(*save_blob(Path(directory), b"layer"))) == b"layer"


def test_files_are_synced_before_their_directory(store: ImageStore, monkeypatch: pytest.MonkeyPatch) -> None:
    store.create()
    synced: list[os.stat_result] = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append(os.fstat(fd)))
    blob = store.blob(store.add_blob(b"blob"))
    write_durably(note := store.path / "note", b"new", mode=0o640)
    store.add_blob(note)
    expected = [path.stat().st_ino for path in (blob, store.blobs, note, store.path, store.blobs)]
    assert [status.st_ino for status in synced] == expected
    assert (synced[0].st_size, synced[2].st_size, note.stat().st_mode & 0o777) == (4, 3, 0o640)
    with pytest.raises(IsADirectoryError):
        write_durably(store.blobs, b"")
    assert list(store.blobs.parent.iterdir()) == [store.blobs]


def test_garbage_collection_spares_recent_blobs_and_a_dry_run_removes_nothing(store: ImageStore) -> None:
    blob = store.blob(store.add_blob(b"blob"))
    os.utime(blob, (0, 0))  # A hard link to an old file is still a recent addition.
    with store.download_directory() as directory:
        (directory / "half").write_bytes(b"12")
        assert store.remove_unused_blobs(is_dry_run=True) == 6
        assert store.remove_unused_blobs(unused_for_s=3600) == 2
        assert not directory.exists()
    assert store.has_blob(digest(b"blob"))
    assert blob.stat().st_mtime > 0


def test_image_is_updated_from_its_own_reference_and_needs_all_its_blobs(store: ImageStore) -> None:
    layer = msgspec.structs.replace(add_layer(store, b"base"), diff_id=digest(b"unpacked"))
    old, new = [store.set_image(name, [layer], StoredImageConfig(user=name, entrypoint=("e",))) for name in "za"]
    for image in (old, new):
        added = store.add_image("app", store.read_blob(image.digest), reference="r.test/app")
        assert added == msgspec.structs.replace(image, name="app", reference="r.test/app")
    with pytest.raises(ImageExists):
        store.add_image("app", store.read_blob(old.digest))
    assert [image.name for image in store.images()] == ["a", "app", "z"]
    store.remove_image("app")
    assert store.images() == (new, old)
    store.remove_blob(layer.digest)
    with pytest.raises(BlobMissing):
        store.add_image("app", store.read_blob(new.digest))
